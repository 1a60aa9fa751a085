//! A protocol-aware ZooKeeper proxy that cuts or stalls connections and drops replies and events.
//!
//! It does not model slow networks. Invariant: a reply is only dropped after the server has sent
//! it, so the server has executed the request.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

/// The opcode of a create that returns a stat.
pub(crate) const CREATE: i32 = 15;
/// The opcode of a version check, with which the move of an upgrade begins.
pub(crate) const CHECK: i32 = 13;
/// The opcode of a data write.
pub(crate) const SET_DATA: i32 = 5;
/// The opcode of a delete.
pub(crate) const DELETE: i32 = 2;

/// The opcode of a transaction.
const MULTI: i32 = 14;
/// The opcode for listing children. The request's last byte is the watch flag.
const GET_CHILDREN: i32 = 8;
const GET_CHILDREN_AND_STAT: i32 = 12;
const PING: i32 = 11;
/// The manager's keep-alive requests: pings, and checks of a single node and of the session's
/// nodes.
const SIGNS_OF_LIFE: [i32; 3] = [PING, 3, 103];
/// The request id that the server uses for event notifications.
const EVENT: i32 = -1;

#[derive(Default)]
struct Faults {
    is_stalled: AtomicBool,
    holds_replies: AtomicBool,
    is_refusing: AtomicBool,
    /// The opcode whose next reply is dropped, or 0 for none.
    lose_reply_of: AtomicI32,
    lost: AtomicU32,
    /// The number of upcoming events to drop.
    lose_events: AtomicU32,
    /// The number of replies that confirmed a new watch.
    watches: AtomicU32,
    /// The number of requests, excluding keep-alives.
    requests: AtomicU32,
    /// How many of those requests listed children without a watch.
    lists: AtomicU32,
    streams: Mutex<Vec<TcpStream>>,
}

/// A proxy. Its threads exit when their connections close, and its listener when the process exits.
pub(crate) struct KeeperProxy {
    port: u16,
    faults: Arc<Faults>,
}

impl KeeperProxy {
    /// Starts a proxy for the local `port`.
    pub(crate) fn before(port: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let own = listener.local_addr().unwrap().port();
        let faults = Arc::new(Faults::default());
        let shared = faults.clone();
        thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                if shared.is_refusing.load(Ordering::SeqCst) {
                    continue;
                }
                if let Ok(server) = TcpStream::connect(("127.0.0.1", port)) {
                    connect(&shared, client, server);
                }
            }
        });
        Self { port: own, faults }
    }

    /// The address for reaching the server through the proxy.
    pub(crate) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Stalls traffic in both directions without closing connections. `false` resumes it.
    pub(crate) fn stall(&self, is_stalled: bool) {
        self.faults.is_stalled.store(is_stalled, Ordering::SeqCst);
    }

    /// Holds back the server's replies. `false` releases them.
    pub(crate) fn hold_replies(&self, holds_replies: bool) {
        self.faults.holds_replies.store(holds_replies, Ordering::SeqCst);
    }

    /// Closes all connections and immediately closes new ones. `false` accepts connections again.
    pub(crate) fn refuse(&self, is_refusing: bool) {
        self.faults.is_refusing.store(is_refusing, Ordering::SeqCst);
        if is_refusing {
            self.faults.cut();
        }
    }

    /// Cuts the connection instead of forwarding the next reply to this operation.
    pub(crate) fn lose_reply_of(&self, operation: i32) {
        self.faults.lose_reply_of.store(operation, Ordering::SeqCst);
    }

    /// Drops the next `count` events and forwards everything else.
    pub(crate) fn lose_events(&self, count: u32) {
        self.faults.lose_events.store(count, Ordering::SeqCst);
    }

    /// The number of watches that the server has confirmed.
    pub(crate) fn watches(&self) -> u32 {
        self.faults.watches.load(Ordering::SeqCst)
    }

    /// The number of requests excluding keep-alives, and how many of them listed children without a
    /// watch.
    pub(crate) fn requests(&self) -> (u32, u32) {
        let Faults { requests, lists, .. } = &*self.faults;
        (requests.load(Ordering::SeqCst), lists.load(Ordering::SeqCst))
    }

    /// How many replies and events were lost.
    pub(crate) fn lost(&self) -> u32 {
        self.faults.lost.load(Ordering::SeqCst)
    }
}

impl Faults {
    fn cut(&self) {
        for stream in self.streams.lock().unwrap().drain(..) {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    fn loses_event(&self) -> bool {
        let less = |left: u32| left.checked_sub(1);
        self.lose_events.try_update(Ordering::SeqCst, Ordering::SeqCst, less).is_ok()
    }

    fn wait_while_stalled(&self) {
        wait_while(&self.is_stalled);
    }
}

fn wait_while(flag: &AtomicBool) {
    while flag.load(Ordering::SeqCst) {
        thread::sleep(Duration::from_millis(1));
    }
}

fn connect(faults: &Arc<Faults>, client: TcpStream, server: TcpStream) {
    let _ = (client.set_nodelay(true), server.set_nodelay(true));
    let ends = [&client, &server].map(|stream| stream.try_clone().unwrap());
    faults.streams.lock().unwrap().extend(ends);
    // The id of the reply to drop. No request has the initial value.
    let doomed = Arc::new(AtomicI32::new(i32::MIN));
    let (mut from, mut to) = (client.try_clone().unwrap(), server.try_clone().unwrap());
    // The watch requests that are awaiting a reply.
    let asked = Arc::new(Mutex::new(Vec::new()));
    let (shared, mark, watching) = (faults.clone(), doomed.clone(), asked.clone());
    thread::spawn(move || {
        let mut is_first = true;
        while let Some(frame) = read_frame(&mut from) {
            let wanted = shared.lose_reply_of.load(Ordering::SeqCst);
            if !is_first && wanted != 0 && operation(&frame) == wanted {
                mark.store(number(&frame, 4), Ordering::SeqCst);
                shared.lose_reply_of.store(0, Ordering::SeqCst);
            }
            if !is_first && number(&frame, 8) == GET_CHILDREN && frame.last() == Some(&1) {
                watching.lock().unwrap().push(number(&frame, 4));
            }
            if !is_first && !SIGNS_OF_LIFE.contains(&operation(&frame)) {
                let is_list = [GET_CHILDREN, GET_CHILDREN_AND_STAT].contains(&number(&frame, 8));
                shared.requests.fetch_add(1, Ordering::SeqCst);
                let counts = u32::from(is_list && frame.last() == Some(&0));
                shared.lists.fetch_add(counts, Ordering::SeqCst);
            }
            is_first = false;
            shared.wait_while_stalled();
            if to.write_all(&frame).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Both);
    });
    let (mut from, mut to, shared) = (server, client, faults.clone());
    thread::spawn(move || {
        let mut is_first = true;
        while let Some(frame) = read_frame(&mut from) {
            if !is_first && number(&frame, 4) == doomed.load(Ordering::SeqCst) {
                shared.lost.fetch_add(1, Ordering::SeqCst);
                break;
            }
            if !is_first && number(&frame, 4) == EVENT && shared.loses_event() {
                shared.lost.fetch_add(1, Ordering::SeqCst);
                continue;
            }
            is_first = false;
            shared.wait_while_stalled();
            wait_while(&shared.holds_replies);
            if to.write_all(&frame).is_err() {
                break;
            }
            if asked.lock().unwrap().extract_if(.., |it| *it == number(&frame, 4)).next().is_some()
            {
                shared.watches.fetch_add(1, Ordering::SeqCst);
            }
        }
        let _ = (to.shutdown(Shutdown::Both), from.shutdown(Shutdown::Both));
    });
}

/// Reads one length-prefixed frame.
fn read_frame(from: &mut TcpStream) -> Option<Vec<u8>> {
    let mut frame = vec![0; 4];
    from.read_exact(&mut frame).ok()?;
    let length = usize::try_from(number(&frame, 0)).ok()?;
    frame.resize(4 + length, 0);
    from.read_exact(&mut frame[4..]).ok()?;
    Some(frame)
}

/// The opcode of a request, or of a transaction's first operation. A check of "/" is a ping.
fn operation(frame: &[u8]) -> i32 {
    match (number(frame, 8), number(frame, 12)) {
        (MULTI, CHECK) if number(frame, 21) == 1 => PING,
        (MULTI, first) => first,
        (opcode, _) => opcode,
    }
}

fn number(frame: &[u8], at: usize) -> i32 {
    frame.get(at..at + 4).map_or(0, |bytes| i32::from_be_bytes(bytes.try_into().unwrap()))
}
