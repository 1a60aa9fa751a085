//! The work that cannot proceed for a cause that the journal does not show.
//!
//! Whatever retries or polls notes its cause here each time. `stuck` lists the waits, and one that
//! lasts for [`THRESHOLD`] is logged once and counted in a metric. Invariant: a wait that is not
//! noted again expires, so work that moves to another process leaves nothing behind.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;

use super::sync::lock;

/// How long a wait lasts before it is logged and counted.
pub const THRESHOLD: Duration = Duration::from_secs(30);
/// The validity of a note by work that clears it when it proceeds.
pub const UNTIL_RETRY: Duration = Duration::from_secs(90);
/// The remedy for an outage.
pub const RETRIED: &str = "fix the cause; the service retries automatically";

/// Work that cannot proceed.
#[derive(Clone, Debug)]
pub struct Wait {
    /// A coordination's id, or a description of other work.
    pub subject: String,
    /// What it waits for.
    pub cause: String,
    /// What an operator can do.
    pub remedy: String,
    /// When it was first noted.
    pub since: Instant,
    expires: Instant,
    is_logged: bool,
}

/// The waits of an engine or an event bus.
#[derive(Default)]
pub struct Waits(Mutex<State>);

#[derive(Default)]
struct State {
    waits: BTreeMap<String, Wait>,
    included: Option<Arc<Waits>>,
    prune_at_size: usize,
}

impl Waits {
    /// Notes that `subject` is still waiting. The note expires after `validity`.
    pub fn note(&self, subject: &str, cause: &str, remedy: &str, validity: Duration) {
        self.note_logged_after(THRESHOLD, subject, (cause, remedy), validity);
    }

    /// Like [`Self::note`], for a wait that is not expected to end by itself after `threshold`.
    pub fn note_logged_after(
        &self,
        threshold: Duration,
        subject: &str,
        (cause, remedy): (&str, &str),
        validity: Duration,
    ) {
        let (now, mut state) = (Instant::now(), lock(&self.0));
        if state.waits.len() >= state.prune_at_size {
            state.waits.retain(|_, wait| wait.expires > now);
            state.prune_at_size = 100 + 2 * state.waits.len();
        }
        let earlier = state.waits.get(subject).filter(|wait| wait.expires > now);
        let (since, was_logged) = earlier.map_or((now, false), |it| (it.since, it.is_logged));
        // With such a validity, the wait is known to be long.
        let is_logged = was_logged || now - since >= threshold || validity > UNTIL_RETRY;
        let wait = Wait {
            subject: subject.to_owned(),
            cause: cause.to_owned(),
            remedy: remedy.to_owned(),
            since,
            expires: now + validity,
            is_logged,
        };
        state.waits.insert(subject.to_owned(), wait);
        drop(state);
        if is_logged && !was_logged {
            tracing::warn!("{subject} cannot proceed: {cause}; {remedy}");
        }
    }

    /// Ends the wait of `subject`, if it has one.
    pub fn clear(&self, subject: &str) {
        lock(&self.0).waits.remove(subject);
    }

    /// Lists the waits of a component together with these.
    pub fn include(&self, other: Arc<Self>) {
        lock(&self.0).included = Some(other);
    }

    /// The current waits, however short.
    pub fn list(&self) -> Vec<Wait> {
        let (now, state) = (Instant::now(), lock(&self.0));
        let own = state.waits.values().filter(|wait| wait.expires > now).cloned();
        own.chain(state.included.iter().flat_map(|other| other.list())).collect()
    }

    /// The number of waits that have been logged.
    pub fn count_long(&self) -> u64 {
        self.list().iter().filter(|wait| wait.is_logged).count() as u64
    }
}

/// The error of a dependency whose two latest calls failed. It expires, because no call may follow.
#[derive(Default)]
pub struct LatestError(Mutex<Option<Failure>>);

struct Failure {
    message: String,
    expires: Instant,
    is_repeated: bool,
}

impl LatestError {
    /// Notes the error of a call, or its success.
    pub fn set(&self, error: Option<String>) {
        let mut latest = lock(&self.0);
        let is_repeated = latest.is_some();
        *latest = error.map(|message| Failure {
            message,
            expires: Instant::now() + UNTIL_RETRY,
            is_repeated,
        });
    }

    /// Whether the latest call failed.
    pub fn has_failed(&self) -> bool {
        lock(&self.0).is_some()
    }

    /// The error, unless it is a single one or has expired.
    pub fn get(&self) -> Option<String> {
        let latest = lock(&self.0);
        let failure = latest.as_ref().filter(|it| it.is_repeated && Instant::now() < it.expires)?;
        Some(failure.message.clone())
    }
}
