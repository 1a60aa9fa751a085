//! Lists coordinations that have been open for too long: in doubt, decided but undelivered, or
//! parked.
//!
//! This reads only the in-memory state of this process. Invariants: a coordination whose stores
//! still have time to vote is not listed, and none is listed more than once.

use std::time::Duration;

use crate::base::reply::Reply;
use crate::model::ids::CoordinationId;
use crate::model::outcome::OutcomeKind;
use crate::model::request::CoordinationType::{EventSourcing, EventualConsistency};
use crate::model::time::Timestamp;

use crate::engine::Coordinator;
use crate::engine::core::Core;
use crate::engine::drive::EngineState;
use crate::engine::error::EngineReply;
use crate::engine::progress::Standing;
use crate::engine::table::Entry;

/// The maximum number of ids listed.
const IDS_MAX: usize = 5;
/// The maximum number of views to build, because each takes a few microseconds of engine time.
const VIEWS_MAX: usize = 10_000;

/// The coordinations that are open for the same reason.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    /// The number of coordinations.
    pub count: u64,
    /// The age of the oldest one.
    pub oldest: Duration,
    /// The ids of the oldest few, oldest first.
    pub ids: Vec<CoordinationId>,
}

/// The coordinations that have been open for too long.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OpenWork {
    /// It is unknown whether the decision was recorded.
    pub in_doubt: Backlog,
    /// Decided, but not yet delivered to every store.
    pub undelivered: Backlog,
    /// Waiting for an operator, regardless of age.
    pub parked: Backlog,
    /// The reason why the journal is not writable, if one is known.
    pub journal_error: Option<String>,
}

/// The reason why a coordination has been open for too long.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    InDoubt,
    Undelivered,
    Parked,
}

/// Classifies an entry. `views_left` is the remaining budget for building views.
fn cause_of(entry: &Entry, is_old: bool, views_left: &mut usize) -> Option<Cause> {
    let machine = &entry.machine;
    // The states of runs come from the journal's census, whichever process owns them.
    if machine.request().is_workflow_run() {
        return None;
    }
    if machine.is_parked() {
        return Some(Cause::Parked);
    }
    if !is_old || entry.progress.standing() == Standing::Waiting {
        return None;
    }
    // For an eventual request, the begin record is the decision.
    let is_unaccepted = !entry.is_recorded() && machine.request().kind == EventualConsistency;
    if is_unaccepted || entry.progress.awaits_decision() {
        return Some(Cause::InDoubt);
    }
    // Their begin record is the decision. Skip the view, because there may be very many of them.
    let is_begun = !entry.progress.is_waiting();
    if is_begun && matches!(machine.request().kind, EventSourcing | EventualConsistency) {
        return Some(Cause::Undelivered);
    }
    *views_left = views_left.checked_sub(1)?;
    let view = machine.view();
    // An unknown outcome has a code only if the coordination is in doubt.
    if view.outcome.kind == OutcomeKind::Unknown && view.outcome.code.is_some() {
        return Some(Cause::InDoubt);
    }
    view.decision.map(|_| Cause::Undelivered)
}

/// When its decision was proposed, so that the time for locks and steps does not count.
fn waits_since(entry: &Entry) -> Timestamp {
    let begun =
        entry.recorded_at.or(entry.progress.waiting_since().filter(|_| !entry.is_recorded()));
    entry.decided_at.or(begun).unwrap_or(entry.machine.began_at())
}

fn backlog(mut open: Vec<(Timestamp, &CoordinationId)>, now: Timestamp) -> Backlog {
    open.sort_unstable_by_key(|(began_at, _)| *began_at);
    Backlog {
        count: open.len() as u64,
        oldest: open.first().map_or(Duration::ZERO, |(began_at, _)| now.since(*began_at)),
        ids: open.into_iter().take(IDS_MAX).map(|(_, id)| id.clone()).collect(),
    }
}

impl EngineState {
    /// Lists parked coordinations, and others that began to be decided more than `age` ago.
    pub(crate) fn open_work(&self, core: &Core, age: Duration) -> OpenWork {
        let now = core.clock.now();
        let mut open = [Vec::new(), Vec::new(), Vec::new()];
        let mut views_left = VIEWS_MAX;
        for entry in self.table.entries() {
            let since = waits_since(entry);
            if let Some(cause) = cause_of(entry, now.since(since) >= age, &mut views_left) {
                open[cause as usize].push((since, entry.id()));
            }
        }
        let [in_doubt, undelivered, parked] = open.map(|open| backlog(open, now));
        OpenWork { in_doubt, undelivered, parked, journal_error: None }
    }
}

impl Coordinator {
    /// Lists parked coordinations, and others that have been open for longer than `age`. Also
    /// starts a journal probe, whose result the next call reports.
    pub fn open_work(&self, age: Duration, reply: EngineReply<OpenWork>) {
        let journal_error = self.journal_error();
        self.probe_journal(Reply::new(drop));
        self.core.post_request(reply, move |state, core, reply| {
            reply.send(Ok(OpenWork { journal_error, ..state.open_work(core, age) }));
        });
    }
}
