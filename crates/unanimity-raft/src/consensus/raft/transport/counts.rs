//! Counts dropped connections. Each kind is logged at most once per second, so that unauthenticated
//! callers cannot fill the disk.

use std::fmt::Display;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::base::sync::lock;

const WARN_INTERVAL: Duration = Duration::from_secs(1);

/// A node's transport counters since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TransportCounts {
    /// Open inbound connections.
    pub connections: u64,
    /// Connections rejected because of a mismatched cluster, secret, certificate or release.
    pub refused: u64,
    /// Connections dropped because of unrecognized, corrupt or oversized data.
    pub garbage: u64,
    /// Connections dropped because too many were open.
    pub crowded: u64,
    /// Connections that were closed or timed out during the handshake.
    pub unfinished: u64,
    /// Outbound connection attempts that either side rejected.
    pub calls_refused: u64,
}

#[derive(Debug, Default)]
pub(super) struct Counts {
    pub(super) connections: AtomicU64,
    pub(super) refused: DropCounter,
    pub(super) garbage: DropCounter,
    pub(super) crowded: DropCounter,
    pub(super) unfinished: DropCounter,
    pub(super) calls_refused: DropCounter,
}

/// Counts one kind of dropped connection.
#[derive(Debug, Default)]
pub(super) struct DropCounter {
    count: AtomicU64,
    last_warning: Mutex<LastWarning>,
}

#[derive(Debug, Default)]
struct LastWarning {
    at: Option<Instant>,
    /// The number of drops since then that were not logged.
    suppressed: u64,
}

impl Counts {
    pub(super) fn read(&self) -> TransportCounts {
        let read = |counter: &DropCounter| counter.count.load(Ordering::Relaxed);
        TransportCounts {
            connections: self.connections.load(Ordering::Relaxed),
            refused: read(&self.refused),
            garbage: read(&self.garbage),
            crowded: read(&self.crowded),
            unfinished: read(&self.unfinished),
            calls_refused: read(&self.calls_refused),
        }
    }
}

impl DropCounter {
    /// Counts a dropped connection and logs the reason.
    pub(super) fn record(&self, peer: &dyn Display, reason: &dyn Display) {
        self.count.fetch_add(1, Ordering::Relaxed);
        let mut last = lock(&self.last_warning);
        if last.at.is_some_and(|at| at.elapsed() < WARN_INTERVAL) {
            last.suppressed += 1;
            return;
        }
        let suppressed = std::mem::take(&mut last.suppressed);
        last.at = Some(Instant::now());
        drop(last);
        tracing::warn!(%peer, %reason, suppressed, "dropped a cluster connection");
    }
}
