//! Tells other processes about messages, published values, events and projections, with NOTIFY.
//!
//! A transaction that notifies holds a lock of the entire server until its commit is on disk. So
//! notifications follow their records in a transaction that writes nothing, and those that
//! accumulate in the meantime are merged. Invariant: a notification is only a hint. If the process
//! dies before it is sent, the receiver finds the record by polling.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::error::{Connection, Result, StorageError};
use crate::base::sync::lock;
use crate::journal::queue::Listener;
use crate::model::ids::{CoordinationId, InstanceId};

/// The channel, without its scope.
pub(crate) const CHANNEL: &str = "unanimity_runs";
/// The prefix of the notification that a run has published a value.
const PUBLISHED: &str = "published:";
/// The prefix of a [`StreamNews`].
const STREAMS: &str = "streams:";
const SEND: &str = "SELECT count(pg_notify($1, it)) FROM unnest($2::text[]) AS it";
/// Once the notifications of several runs have accumulated, those for readers wait this long for
/// others. A message never waits, because a run depends on it.
const READERS_WAIT: Duration = Duration::from_millis(10);
/// The number of woken runs that are remembered individually.
const WOKEN_IDS_MAX: usize = 256;

/// A change to the event streams.
#[derive(Clone, Copy)]
pub(crate) enum StreamNews {
    /// Events exist up to this position.
    Appended(u64),
    Advanced,
    Restarted,
}

/// What is known about the other processes.
#[derive(Default)]
pub(crate) struct Peers {
    exist: AtomicBool,
}

impl Peers {
    /// Takes from a heartbeat whether there are any.
    pub(crate) fn found(&self, exist: bool) {
        self.exist.store(exist, Ordering::Relaxed);
    }
}

/// The notifications that have not been sent, by their run and whether they are for its readers.
#[derive(Default)]
pub(crate) struct Outbox {
    payloads: Mutex<BTreeMap<(CoordinationId, bool), String>>,
    /// The latest notification of each kind of [`StreamNews`].
    of_streams: Mutex<BTreeMap<&'static str, String>>,
    pub(crate) peers: Arc<Peers>,
    added: Notify,
    readers_wait_until: Mutex<Option<Instant>>,
}

impl Outbox {
    pub(crate) fn message(&self, run: &CoordinationId, messages: u64, is_asleep: bool) {
        let payload = format!("{} {messages} {run}", u8::from(is_asleep));
        lock(&self.payloads).insert((run.clone(), false), payload);
        self.added.notify_one();
    }

    pub(crate) fn published(&self, run: &CoordinationId) {
        lock(&self.payloads).insert((run.clone(), true), format!("{PUBLISHED}{run}"));
        self.added.notify_one();
    }

    pub(crate) fn streams_changed(&self, own: &InstanceId, news: StreamNews) {
        if !self.peers.exist.load(Ordering::Relaxed) {
            return;
        }
        let (kind, through) = match news {
            StreamNews::Appended(through) => ("appended", through),
            StreamNews::Advanced => ("advanced", 0),
            StreamNews::Restarted => ("restarted", 0),
        };
        lock(&self.of_streams).insert(kind, format!("{STREAMS}{kind}:{through}:{own}"));
        self.added.notify_one();
    }

    /// Waits until there may be something to send.
    pub(crate) async fn wait(&self) {
        let has_streams = || !lock(&self.of_streams).is_empty();
        while lock(&self.payloads).is_empty() && !has_streams() {
            self.added.notified().await;
        }
        let Some(until) = *lock(&self.readers_wait_until) else { return };
        let has_message = || lock(&self.payloads).keys().any(|(_, is_for_readers)| !is_for_readers);
        while !has_message() && !has_streams() && Instant::now() < until {
            // The timeout is the usual case.
            let _ = timeout_at(until, self.added.notified()).await;
        }
    }

    /// Sends the notifications. If the connection is lost, those for runs wait for the next one.
    pub(crate) async fn send(&self, connection: &Connection, channel: &str) -> Result<()> {
        let taken = std::mem::take(&mut *lock(&self.payloads));
        let of_streams = std::mem::take(&mut *lock(&self.of_streams));
        if taken.is_empty() && of_streams.is_empty() {
            return Ok(());
        }
        let for_readers = taken.keys().filter(|(_, is_for_readers)| *is_for_readers).count();
        *lock(&self.readers_wait_until) = (for_readers > 1).then(|| Instant::now() + READERS_WAIT);
        let payloads: Vec<&str> =
            taken.values().chain(of_streams.values()).map(String::as_str).collect();
        let sent = connection.query_prepared(SEND, &[&channel, &payloads]).await;
        if matches!(sent, Err(StorageError::NoResponse(_))) {
            let mut unsent = lock(&self.payloads);
            for (key, payload) in taken {
                unsent.entry(key).or_insert(payload);
            }
            self.added.notify_one();
        }
        sent.map(drop)
    }
}

/// Passes a notification to the listener.
pub(crate) fn receive(
    payload: &str,
    (own, peers): (&InstanceId, &Peers),
    listener: &Listener,
    woken: &Woken,
) -> Option<()> {
    if let Some(news) = payload.strip_prefix(STREAMS) {
        let (kind, rest) = news.split_once(':')?;
        let (through, _) = rest.split_once(':').filter(|(_, sender)| *sender != own.as_str())?;
        // The sender may have started after the last heartbeat.
        peers.exist.store(true, Ordering::Relaxed);
        match kind {
            "appended" => listener.events_appended(through.parse().ok()?),
            _ => listener.projection_changed(kind == "restarted"),
        }
        return Some(());
    }
    if let Some(run) = payload.strip_prefix(PUBLISHED) {
        listener.published(&CoordinationId::new(run).ok()?);
        return Some(());
    }
    let (is_asleep, rest) = payload.split_once(' ')?;
    let (messages, run) = rest.split_once(' ')?;
    let (run, is_asleep) = (CoordinationId::new(run).ok()?, is_asleep == "1");
    if is_asleep {
        woken.add(run.as_str());
    }
    listener.message_arrived(&run, messages.parse().ok()?, is_asleep);
    Some(())
}

/// The suspended runs that were reported as woken, and that may not have been adopted. Finding them
/// by id costs the same however many dead entries the index of due runs has.
#[derive(Default)]
pub(crate) struct Woken(Mutex<BTreeSet<String>>);

impl Woken {
    pub(crate) fn add(&self, run: &str) {
        let mut ids = lock(&self.0);
        if ids.len() <= WOKEN_IDS_MAX {
            ids.insert(run.to_owned());
        }
    }

    /// Takes the ids. `None` if there were too many.
    pub(crate) fn take(&self) -> Option<Vec<String>> {
        let ids = std::mem::take(&mut *lock(&self.0));
        (ids.len() <= WOKEN_IDS_MAX).then(|| ids.into_iter().collect())
    }
}
