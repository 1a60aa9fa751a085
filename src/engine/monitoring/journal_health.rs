//! Tracks whether the journal is writable, based on the errors that it reports and on the last
//! probe.
//!
//! An idle journal does not notice a full disk or a lost server, so callers that need to know probe
//! it. Invariant: only one probe runs at a time, and no caller waits for it indefinitely.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::engine::Coordinator;
use crate::journal::{JournalError, JournalReply};
use crate::model::time::Timestamp;

/// A journal that has not responded to a probe within this time is considered hung.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct JournalHealth(Mutex<Status>);

#[derive(Default)]
struct Status {
    /// The error that the journal reported.
    reported: Option<String>,
    /// The error from the last probe.
    tested: Option<String>,
    /// When the current probe started.
    testing_since: Option<Timestamp>,
}

impl JournalHealth {
    pub(crate) fn set_reported(&self, error: Option<&JournalError>) {
        lock(&self.0).reported = error.map(ToString::to_string);
    }

    /// Whether the journal itself reports an error. That of a probe lasts until the next probe.
    pub(crate) fn is_failing(&self) -> bool {
        lock(&self.0).reported.is_some()
    }

    /// The reason why the journal is not writable, if one is known.
    pub(crate) fn error(&self, now: Timestamp) -> Option<String> {
        let status = lock(&self.0);
        let hangs = status.testing_since.map(|since| now.since(since));
        let hangs = hangs.filter(|time| *time > PROBE_TIMEOUT).map(|time| {
            format!("it has not responded for {} s; check its disk or server", time.as_secs())
        });
        status.reported.clone().or_else(|| status.tested.clone()).or(hangs)
    }
}

impl Coordinator {
    /// The reason why the journal is not writable, or `None` if no problem is known.
    pub fn journal_error(&self) -> Option<String> {
        self.core.journal_health.error(self.core.clock.now())
    }

    /// The reason why the process must be restarted, if any.
    pub fn needs_restart(&self) -> Option<String> {
        if let Some(error) = self.core.broken.get() {
            return Some(error.to_string());
        }
        let has_ended = self.core.ports.journal.has_ended();
        has_ended.then(|| self.journal_error().unwrap_or_else(|| "the journal has stopped".into()))
    }

    /// Probes the journal. Responds when the result is known, or immediately if another probe is
    /// running.
    pub fn probe_journal(&self, reply: JournalReply<()>) {
        let core = &self.core;
        {
            let mut status = lock(&core.journal_health.0);
            if status.testing_since.is_some() {
                drop(status);
                return reply.send(Ok(()));
            }
            status.testing_since = Some(core.clock.now());
        }
        let health = Arc::clone(&core.journal_health);
        core.ports.journal.probe(Reply::new(move |tested: Result<(), JournalError>| {
            let mut status = lock(&health.0);
            status.tested = tested.as_ref().err().map(ToString::to_string);
            status.testing_since = None;
            drop(status);
            reply.send(tested);
        }));
    }
}
