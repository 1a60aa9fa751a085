//! The invariants of runs: each attempt matches the journal when it starts, and the calls of a
//! finished run have exactly the effects that its outcome implies.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::super::checks::{Facts, Verdict, ensure};
use super::super::log::EPOCH;
use super::function::Function;
use super::worker::ERROR;
use super::{COMPENSATION_RETRIES, Sending, Workflows};
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::outcome::{Decision, TransactionState};
use crate::model::record::Record;
use crate::model::time::Timestamp;
use crate::model::value::{Text, Value};
use crate::model::workflow::history::{CallKind, CallNumber, Completion, Entry, Event, Failure};
use crate::model::workflow::run::{Message, MessageBody, RunStatus, call_id};
use crate::protocol::replica::Coordination;
use crate::protocol::workflow::{Call, History, Purpose, Task};

/// A process turn is not instantaneous, so a timer may fire this much early by the run's clock.
pub(super) const CLOCK_ERROR: Duration = Duration::from_millis(20);
/// The retries of a call that declares no limit.
const DEFAULT_RETRIES: u32 = 3;

pub(super) fn entries(row: &Coordination) -> impl Iterator<Item = &Entry> {
    row.records.iter().flat_map(|(_, record)| match record {
        Record::History { entries, .. } => &entries[..],
        _ => &[],
    })
}

pub(super) fn messages(row: &Coordination) -> Vec<Arc<Message>> {
    let message = |(_, record): &(Timestamp, Record)| match record {
        Record::Message { message, .. } => Some(Arc::clone(message)),
        _ => None,
    };
    row.records.iter().filter_map(message).collect()
}

pub(super) fn history(row: &Coordination) -> History {
    History::from_entries(entries(row), &messages(row))
}

pub(super) fn status(row: &Coordination) -> Arc<RunStatus> {
    let status = |(_, record): &(Timestamp, Record)| match record {
        Record::History { status, .. } => Some(Arc::clone(status)),
        _ => None,
    };
    row.records.iter().rev().find_map(status).unwrap_or_default()
}

pub(super) fn is_sealed(row: &Coordination) -> bool {
    row.records.iter().any(|(_, record)| matches!(record, Record::Sealed { .. }))
}

pub(super) fn is_compensation_in(row: &Coordination, call: CallNumber) -> bool {
    entries(row)
        .any(|it| matches!(it, Entry::Scheduled(it) if it.call == call && it.undoes.is_some()))
}

/// The value that a completed run has returned.
pub(super) fn returned(row: &Coordination) -> Option<&Value> {
    row.records.iter().find_map(|(_, record)| match record {
        Record::End { steps, .. } => steps[0].result.as_ref()?.get("value"),
        _ => None,
    })
}

/// The errors of a call since it was last redriven, and the earliest time of its next attempt.
fn errors_of(row: &Coordination, number: CallNumber) -> (u32, Option<Timestamp>) {
    entries(row).fold((0, None), |(errors, earlier), entry| match entry {
        Entry::Redriven { call, .. } if *call == number => (0, None),
        Entry::AttemptFailed { call, failure, due, .. } if *call == number => {
            (errors + u32::from(*failure == Failure::Error), *due)
        }
        _ => (errors, earlier),
    })
}

fn is_past_pivot(history: &History) -> bool {
    let mut calls = history.calls.values().filter(|it| !(it.is_reused() && history.is_stopped()));
    calls.any(|call| call.scheduled.target.is_pivot && call.has_succeeded())
}

impl Workflows {
    pub(super) fn is_owner(&self, run: &CoordinationId, instance: &InstanceId) -> bool {
        self.row(run).is_some_and(|row| row.owner == *instance)
    }

    fn replayed(&self, row: &Coordination, history: &History) -> Result<Function, String> {
        Function::start(self.program(&row.request.id), &row.request).replay(history)
    }

    fn retry_limit(&self, run: &CoordinationId, call: &Call) -> u32 {
        let declared = self.program(run).declaration(&call.scheduled.path).max_retries;
        match call.scheduled.undoes {
            Some(_) => COMPENSATION_RETRIES,
            None => declared.unwrap_or(DEFAULT_RETRIES),
        }
    }

    /// Checks a task at the moment when the engine starts it.
    pub(super) fn check_task(&self, run: &CoordinationId, task: &Task, by: &InstanceId) -> Verdict {
        const UNRECORDED: &str = "an attempt starts before its call is recorded";
        let row = self.row(run).ok_or(UNRECORDED)?;
        let history = history(&row);
        let call = history.calls.get(&task.call).ok_or(UNRECORDED)?;
        // A process can be replaced between the response of the journal and the attempt.
        if task.purpose != Purpose::Attempt || row.owner != *by {
            return Ok(());
        }
        let is_unsynced = self.cluster.leader().disk.is_unsynced(run, "history");
        ensure(!(self.has_disk.is_on() && is_unsynced), "an attempt starts before it is on disk")?;
        ensure(call.completed.is_none(), "a call that has ended is attempted")?;
        let original = &history.calls[&call.scheduled.undoes.unwrap_or(task.call)];
        self.check_rerun(&row, original, task)?;
        let arguments = history.values.get(&original.scheduled.arguments);
        ensure(arguments.as_ref() == Some(&*task.arguments), "an attempt has other arguments")?;
        let (errors, due) = errors_of(&row, task.call);
        ensure(errors <= self.retry_limit(run, call), "an attempt exceeds max_retries")?;
        let now = EPOCH + self.network.now() + CLOCK_ERROR;
        ensure(due.is_none_or(|due| due <= now), "an attempt starts before its delay has passed")?;
        let function = self.replayed(&row, &history)?;
        match &task.compensation {
            Some(compensated) => {
                let result = match history.completion_of(original) {
                    Some(Completion::Returned(value)) => Some(value),
                    Some(_) => None,
                    None => return Err("an open call is compensated".to_owned()),
                };
                ensure(result == compensated.result, "a compensation gets another result")?;
                check_compensation(&history, &function, original)
            }
            None => {
                ensure(!function.rejected.contains(&task.path), "an abandoned call is attempted")
            }
        }
    }

    /// Describes a run that has not finished.
    pub(in super::super) fn unfinished(&self) -> Option<String> {
        let ids: Vec<_> = self.state().runs.keys().cloned().collect();
        let open = ids.iter().filter_map(|id| self.row(id)).find(|row| row.ended_at().is_none())?;
        Some(format!("the run {} of {} is open: {:?}", open.request.id, open.owner, status(&open)))
    }

    /// Checks every run, once all have finished.
    pub(in super::super) fn check_final_state(&self) {
        let ids: Vec<_> = self.state().runs.keys().cloned().collect();
        for id in ids {
            let verdict = match self.row(&id) {
                Some(row) if row.request.is_withdrawn() => self.check_withdrawn(&id),
                Some(row) => self.check_finished(&row),
                None => ensure(!self.has_trace(&id), "a run that has started is lost"),
            };
            if let Err(invariant) = verdict {
                self.network.fail(format!("{invariant}: {id}"));
            }
        }
    }

    /// Checks a start that was aborted before its begin was recorded.
    fn check_withdrawn(&self, id: &CoordinationId) -> Verdict {
        self.network.count("withdrawn starts");
        let end = Facts::of(&self.cluster.leader(), id).unwrap().end;
        ensure(end == Some(TransactionState::Aborted), "a withdrawn start is not aborted")?;
        ensure(!self.has_trace(id), "a withdrawn start has had an effect")
    }

    /// Whether a client or a store has seen that the run exists.
    fn has_trace(&self, id: &CoordinationId) -> bool {
        self.with_run(id, |run| {
            let is_accepted = run.messages.values().any(|it| *it == Sending::Accepted);
            run.is_acknowledged || is_accepted || !run.calls.is_empty()
        })
    }

    fn check_finished(&self, row: &Coordination) -> Verdict {
        let (id, history) = (&row.request.id, history(row));
        let facts = Facts::of(&self.cluster.leader(), id).unwrap();
        let function = self.replayed(row, &history)?;
        let (is_aborted, value) = (history.abort_reason.is_some(), returned(row));
        let is_completed = facts.end == Some(TransactionState::Committed);
        self.network.count(match (is_completed, is_aborted) {
            (true, _) => "completed runs",
            (_, true) => "aborted runs",
            _ => "failed runs",
        });
        let is_decided =
            facts.decision == Some(if is_completed { Decision::Commit } else { Decision::Abort });
        ensure(is_decided, "the end of a run contradicts its decision")?;
        let is_expected = match &function.completion {
            _ if is_aborted => !is_completed,
            Some(Completion::Returned(own)) => value == Some(own),
            Some(_) => !is_completed,
            None => false,
        };
        ensure(is_expected, "the end of a run differs from that of its function")?;
        for (number, call) in &history.calls {
            let (_, completion) =
                call.completed.as_ref().ok_or("a finished run has an open call")?;
            if call.is_reused() {
                self.network.count("reused calls");
                continue;
            }
            let (errors, limit) = (errors_of(row, *number).0, self.retry_limit(id, call));
            ensure(errors <= limit + 1, "the errors of a call exceed max_retries")?;
            let has_given_up = completion.error_message() == Some(ERROR) && !is_aborted;
            let is_child = call.scheduled.target.kind == CallKind::Child;
            ensure(is_child || !has_given_up || errors > limit, "a call gives up too early")?;
            if is_child {
                self.check_child(&call_id(id, *number), history.completion_of(call))?;
            } else if call.scheduled.undoes.is_none() {
                self.check_effect(id, (&history, call), (&function, is_completed))?;
            }
        }
        if row.request.inheritance().unwrap().is_some() {
            // Its function also receives the messages of the original.
            self.network.count(if is_completed { "completed reruns" } else { "failed reruns" });
            return Ok(());
        }
        self.check_messages(row, &history, &function)
    }

    fn check_child(&self, id: &CoordinationId, received: Option<Completion>) -> Verdict {
        let is_same = match (self.row(id), received) {
            (Some(child), Some(Completion::Returned(value))) => returned(&child) == Some(&value),
            (Some(child), _) => {
                let is_told = |it: &Arc<Message>| {
                    matches!(it.body, MessageBody::ChildEnded { call, .. }
                        if child.request.parent().is_some_and(|run| call_id(&run, call) == *id))
                };
                let parent = child.request.parent().and_then(|parent| self.row(&parent));
                returned(&child).is_none()
                    && parent.is_some_and(|it| messages(&it).iter().any(is_told))
            }
            (None, received) => matches!(received, Some(Completion::Stopped { .. })),
        };
        ensure(is_same, &format!("a parent has not received the outcome of its child {id}"))
    }

    fn check_effect(
        &self,
        id: &CoordinationId,
        (history, call): (&History, &Call),
        (function, is_completed): (&Function, bool),
    ) -> Verdict {
        let path = &call.scheduled.path;
        let facts = self.with_run(id, |run| run.calls.get(path).copied().unwrap_or_default());
        let is_kept = if history.abort_reason.is_some() && is_past_pivot(history) {
            // The abort ends the compensations that the function has requested.
            if function.rejected.contains(path) {
                return Ok(());
            }
            true
        } else {
            is_completed && !function.rejected.contains(path)
        };
        ensure(facts.has_effect || !call.has_succeeded(), "a call succeeded without running")?;
        if is_kept {
            return ensure(!facts.is_undone, &format!("{path} is kept, but was compensated"));
        }
        let is_left = call.scheduled.target.is_compensable && facts.has_effect && !facts.is_undone;
        ensure(!is_left, &format!("the effect of {path} is not compensated"))
    }

    fn check_messages(
        &self,
        row: &Coordination,
        history: &History,
        function: &Function,
    ) -> Verdict {
        let is_value = |it: &Arc<Message>| matches!(it.body, MessageBody::Value { .. });
        let mut stored: Vec<Text> = Vec::new();
        for message in messages(row).into_iter().filter(is_value) {
            if !stored.contains(&message.id) {
                stored.push(message.id.clone());
            }
        }
        for (id, sending) in self.with_run(&row.request.id, |run| run.messages.clone()) {
            let is_stored = stored.contains(&id);
            ensure(is_stored || sending != Sending::Accepted, "an accepted message is lost")?;
            ensure(!is_stored || sending != Sending::Rejected, "a rejected message is stored")?;
        }
        let delivered = history.events.iter().filter_map(|(event, _)| match event {
            Event::Message(id) if stored.contains(id) => Some(id.clone()),
            _ => None,
        });
        let delivered: Vec<Text> = delivered.collect();
        ensure(stored.starts_with(&delivered), "messages are delivered twice or out of order")?;
        let waiting = function.inbox.len();
        let unread: u64 = status(row).unread.iter().map(|(_, count)| count).sum();
        if unread > 0 {
            self.network.count("unread messages");
        }
        let expected = (stored.len() - delivered.len() + waiting) as u64;
        ensure(unread == expected, "a message is neither received nor reported as unread")
    }
}

/// Checks that a call may be compensated now.
fn check_compensation(history: &History, function: &Function, original: &Call) -> Verdict {
    let open = || history.calls.values().filter(|call| call.completed.is_none());
    let undoing: BTreeSet<_> = open().filter_map(|call| call.scheduled.undoes).collect();
    ensure(undoing.len() == 1, "two compensations run at once")?;
    let is_aborted = history.abort_reason.is_some();
    if function.rejected.contains(&original.scheduled.path) {
        return Ok(());
    }
    let has_failed = function.completion.as_ref().is_some_and(|it| it.error_message().is_some());
    ensure(has_failed || is_aborted, "a call is compensated although the run has not failed")?;
    ensure(!is_past_pivot(history), "a call is compensated after the pivot")?;
    // An abort compensates a call that it has stopped as soon as no other is being stopped.
    let Some(position) = original.delivered_as else { return Ok(()) };
    ensure(open().count() == 1, "a run is compensated while a call is open")?;
    let is_skipped = |call: &Call| {
        call.delivered_as > Some(position)
            && call.has_succeeded()
            && !call.is_reused()
            && call.scheduled.target.is_compensable
            && call.undone_by.is_none()
    };
    ensure(!history.calls.values().any(is_skipped), "compensations are not in reverse order")
}
