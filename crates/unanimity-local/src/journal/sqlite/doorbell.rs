//! Tells a process that another one has written a message, an event or a projection's position.
//!
//! On Linux, each process listens on an abstract socket that is named after its instance, and so
//! leaves no file behind. A ring carries no data, and only makes the process read the log. The log
//! is also read periodically, for other systems and for processes in another network namespace.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use super::instance::Instances;
use crate::base::tasks::spawn_thread;
use crate::model::ids::InstanceId;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The thread that waits for rings. It stops when this is dropped.
pub(crate) struct Doorbell {
    own: InstanceId,
    is_stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Doorbell {
    /// Calls `rung` after each ring, and periodically. Without a thread, messages are still noticed
    /// by the periodic recovery.
    pub(crate) fn start(own: &InstanceId, rung: impl Fn() + Send + 'static) -> Option<Self> {
        let (is_stopped, socket) = (Arc::new(AtomicBool::new(false)), socket::listen(own));
        let must_stop = Arc::clone(&is_stopped);
        let listen = move || {
            while !must_stop.load(Ordering::Acquire) {
                if !socket.as_ref().is_some_and(socket::wait) {
                    thread::park_timeout(POLL_INTERVAL);
                }
                rung();
            }
        };
        let thread = spawn_thread("unanimity-inbox", listen).ok()?;
        Some(Self { own: own.clone(), is_stopped, thread: Some(thread) })
    }
}

impl Drop for Doorbell {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Release);
        ring(&self.own);
        if let Some(thread) = self.thread.take() {
            thread.thread().unpark();
            // A panic has already been printed.
            drop(thread.join());
        }
    }
}

/// Makes a process read the log. Never blocks, and does nothing if the process is not listening.
pub(crate) fn ring(instance: &InstanceId) {
    socket::ring(instance);
}

pub(crate) fn ring_others(instances: &Instances) {
    instances.others().iter().for_each(ring);
}

#[cfg(target_os = "linux")]
mod socket {
    use std::io::{self, ErrorKind};
    use std::os::linux::net::SocketAddrExt as _;
    use std::os::unix::net::{SocketAddr, UnixDatagram};

    use super::{InstanceId, POLL_INTERVAL};

    fn address(instance: &InstanceId) -> io::Result<SocketAddr> {
        SocketAddr::from_abstract_name(format!("unanimity-{instance}"))
    }

    pub(crate) fn listen(own: &InstanceId) -> Option<UnixDatagram> {
        let socket = UnixDatagram::bind_addr(&address(own).ok()?).ok()?;
        socket.set_read_timeout(Some(POLL_INTERVAL)).ok()?;
        Some(socket)
    }

    /// Waits for a ring or for the interval. Returns false if the socket has failed.
    pub(crate) fn wait(socket: &UnixDatagram) -> bool {
        let is_timeout = |error: io::Error| {
            matches!(
                error.kind(),
                ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted
            )
        };
        socket.recv(&mut [0]).map_or_else(is_timeout, |_| true)
    }

    pub(crate) fn ring(instance: &InstanceId) {
        let send = |socket: UnixDatagram| {
            socket.set_nonblocking(true)?;
            socket.send_to_addr(&[0], &address(instance)?)
        };
        // The process reads the log periodically anyway.
        drop(UnixDatagram::unbound().and_then(send));
    }
}

#[cfg(not(target_os = "linux"))]
mod socket {
    use std::convert::Infallible;

    use super::InstanceId;

    pub(crate) fn listen(_: &InstanceId) -> Option<Infallible> {
        None
    }

    pub(crate) fn wait(_: &Infallible) -> bool {
        false
    }

    pub(crate) fn ring(_: &InstanceId) {}
}
