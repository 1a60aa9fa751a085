//! Detects a server that has vanished without closing its connections.
//!
//! Otherwise a request would wait for the timeouts of a statement, a connection and a lookup in
//! turn. Invariants: a server is silent only if it confirms no heartbeat or commit, and no
//! machine at its address responds to a TCP handshake either. So a stalled server is not silent,
//! and a failover is not cut short. Only the time during which this process was running counts. A
//! silence looks like broken connections, so it needs no separate recovery.

use std::future::pending;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use crate::db::postgres::{Server, close_links_to};
use crate::journal::postgres::error::{Result, StorageError};
use crate::journal::postgres::shared::Inner;

/// The number of heartbeat intervals without a response after which a new connection is tried.
const DOUBT_AFTER: u32 = 2;
/// The most that a suspension of this process adds to a silence.
const STEP: Duration = Duration::from_millis(500);
/// How often a handshake is begun, and how long each may take.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_MAX: Duration = Duration::from_secs(10);

/// Whether the server is silent.
#[derive(Default)]
pub(crate) struct Silence {
    heard: Notify,
    error: watch::Sender<Option<StorageError>>,
}

impl Silence {
    /// Notes that the server has responded.
    pub(crate) fn end(&self) {
        self.error.send_if_modified(|it| it.take().is_some());
        self.heard.notify_one();
    }

    /// The error for callers, while the server is silent.
    pub(crate) fn error(&self) -> Option<StorageError> {
        self.error.borrow().clone()
    }

    /// Opens a connection, unless the server is or becomes silent.
    pub(crate) async fn interrupts<T>(&self, open: impl Future<Output = Result<T>>) -> Result<T> {
        let mut errors = self.error.subscribe();
        let silent = async { errors.wait_for(Option::is_some).await.ok()?.clone() };
        tokio::select! {
            biased;
            Some(error) = silent => Err(error),
            opened = open => opened,
        }
    }
}

/// Watches the server until the writer exits.
pub(crate) async fn run(inner: &Inner) {
    let mut ended = inner.has_writer_exited.subscribe();
    loop {
        tokio::select! {
            biased;
            _ = ended.wait_for(|ended| *ended) => return,
            () = inner.silence.heard.notified() => {}
            () = investigate(inner) => inner.silence.end(),
        }
    }
}

/// Returns once the server's machine responds, and declares a silence if that is late.
async fn investigate(inner: &Inner) {
    let options = &inner.options;
    let doubt = options.heartbeat * DOUBT_AFTER;
    sleep(doubt).await;
    let cause = watch::Sender::new(String::new());
    let declare = async {
        let (mut silence, limit) = (doubt, options.patience.max(options.heartbeat_timeout));
        while silence < limit.max(doubt * 2) {
            sleep(STEP).await;
            silence += STEP;
        }
        let seconds = silence.as_secs();
        let message = format!("the server has not responded for {seconds} s{}", *cause.borrow());
        inner.silence.error.send_replace(Some(StorageError::Unavailable(message)));
        close_links_to(&inner.server);
        pending::<()>().await;
    };
    tokio::select! {
        biased;
        () = Box::pin(reach(&inner.server, &cause)) => {}
        () = declare => {}
    }
}

/// Returns once a machine responds. The attempts overlap, because the name may move to another one.
/// `cause` receives the last error, such as that of a name that no longer resolves.
async fn reach(server: &Server, cause: &watch::Sender<String>) {
    let mut attempts = FuturesUnordered::new();
    loop {
        attempts.push(timeout(PROBE_MAX, server.reach_machine()));
        let response = async {
            while let Some(attempt) = attempts.next().await {
                match attempt {
                    Ok(Ok(())) => return,
                    Ok(Err(error)) => drop(cause.send_replace(format!(": {error}"))),
                    Err(_elapsed) => {}
                }
            }
            pending::<()>().await;
        };
        if timeout(PROBE_INTERVAL, response).await.is_ok() {
            return;
        }
    }
}
