//! The open calls of a run, indexed so that a step of the machine does not visit all of them.
//!
//! Invariant: every change keeps the indexes exact, and marks the call for the machine's attention.
//! An activity changes only by a [`Rule`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::model::workflow::history::CallNumber;
use crate::protocol::include;
use crate::protocol::workflow::boundary::{Obstacle, Purpose};
use crate::protocol::workflow::rules::call::{Rule, State};

/// What is happening to an open call in this machine.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum Activity {
    /// The next task can start.
    #[default]
    Ready,
    /// The next attempt is due at this time of the run.
    Delayed(Timestamp),
    /// The worker could not do a task, which is repeated at this time of the machine.
    Paused(Timestamp),
    /// A task is outstanding.
    Working { purpose: Purpose, is_interrupted: bool },
    /// The call may start its attempt without another isolation.
    Isolated,
    /// A child workflow is running.
    Delegated,
    /// The next attempt is waiting for a slot.
    Queued,
    /// The call is waiting for an operator.
    Parked,
    /// This code cannot make the call.
    Held {
        message: String,
        obstacle: Obstacle,
        /// When it is tried again, in the machine's time.
        retry_at: Option<Timestamp>,
    },
}

impl Activity {
    fn state(&self) -> State {
        match self {
            Self::Ready => State::Ready,
            Self::Delayed(_) => State::Delayed,
            Self::Paused(_) => State::Paused,
            Self::Working { .. } => State::Working,
            Self::Isolated => State::Isolated,
            Self::Delegated => State::Delegated,
            Self::Queued => State::Queued,
            Self::Parked => State::Parked,
            Self::Held { .. } => State::Held,
        }
    }
}

/// A call that has been scheduled and has not completed.
#[derive(Clone, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent of each other")]
pub(crate) struct OpenCall {
    pub(crate) activity: Activity,
    /// The arguments, unless they must be taken from the history.
    pub(crate) arguments: Option<Arc<Value>>,
    /// The number of the latest attempt.
    pub(crate) attempt: u32,
    /// The number of consecutive outages.
    pub(crate) outages: u32,
    /// When the attempt after the latest of them is due, in the run's time.
    pub(crate) outage_due: Option<Timestamp>,
    /// Whether that attempt was moved, because other calls have met the same outage.
    pub(crate) is_moved: bool,
    /// Whether its latest attempt has failed, and it is being retried.
    pub(crate) is_failing: bool,
    /// Whether the next attempt must be checked against earlier ones, and recorded as started.
    pub(crate) is_resumed: bool,
    /// Whether it keeps other suspects waiting. See [`Purpose::Isolate`].
    pub(crate) is_isolated: bool,
    /// Whether it is a transaction that an earlier owner may have committed.
    pub(crate) may_have_committed: bool,
    /// Whether an attempt that has failed in this machine may have succeeded.
    pub(crate) is_in_doubt: bool,
    /// Whether the latest error of an attempt in this machine was an outage.
    pub(crate) is_outage: bool,
    /// Whether it is the compensation of another call.
    pub(crate) is_compensation: bool,
    /// Whether nothing waits for it any more.
    pub(crate) is_abandoned: bool,
    /// Whether a child workflow has been asked to stop.
    pub(crate) is_stopping: bool,
    /// Whether its ticket is granted, and no attempt of an earlier owner can have used it.
    pub(crate) has_slot: bool,
}

impl OpenCall {
    pub(crate) fn has_task(&self) -> bool {
        matches!(self.activity, Activity::Working { .. })
    }

    fn is_in(&self, group: Group) -> bool {
        match group {
            Group::Working => self.has_task(),
            Group::Delegated => self.activity == Activity::Delegated,
            Group::Delayed => matches!(self.activity, Activity::Delayed(_)),
            Group::Queued => self.activity == Activity::Queued,
            Group::Parked => self.activity == Activity::Parked,
            Group::Held => matches!(self.activity, Activity::Held { .. }),
            Group::Failing => self.is_failing,
            Group::Uncertain => self.may_have_committed,
            Group::Settling => self.is_abandoned || self.is_compensation,
        }
    }
}

/// A subset of the open calls.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Group {
    Working,
    Delegated,
    Delayed,
    Queued,
    Parked,
    Held,
    Failing,
    /// Transactions that must be inspected.
    Uncertain,
    /// Calls that are being stopped, and compensations.
    Settling,
}

const GROUPS: [Group; 9] = [
    Group::Working,
    Group::Delegated,
    Group::Delayed,
    Group::Queued,
    Group::Parked,
    Group::Held,
    Group::Failing,
    Group::Uncertain,
    Group::Settling,
];

#[derive(Clone, Debug, Default)]
pub(crate) struct OpenCalls {
    /// See [`crate::protocol::workflow::Command::WithdrawPivots`].
    pub(crate) withdraws_pivots: bool,
    /// The rules that have been applied so far, as bits.
    pub(crate) applied: u64,
    calls: BTreeMap<CallNumber, OpenCall>,
    groups: [BTreeSet<CallNumber>; GROUPS.len()],
    /// The calls that have changed since the machine last looked at them.
    changed: BTreeSet<CallNumber>,
    /// The calls that are due, but may not start yet.
    blocked: BTreeSet<CallNumber>,
    /// The calls that wait for a time of the run, and those that wait for a time of the machine.
    delays: BTreeSet<(Timestamp, CallNumber)>,
    pauses: BTreeSet<(Timestamp, CallNumber)>,
}

impl OpenCalls {
    pub(crate) fn get(&self, call: CallNumber) -> Option<&OpenCall> {
        self.calls.get(&call)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    pub(crate) fn numbers(&self) -> impl Iterator<Item = CallNumber> {
        self.calls.keys().copied()
    }

    pub(crate) fn of(&self, group: Group) -> impl Iterator<Item = CallNumber> {
        self.groups[group as usize].iter().copied()
    }

    pub(crate) fn count(&self, group: Group) -> usize {
        self.groups[group as usize].len()
    }

    pub(crate) fn has(&self, group: Group) -> bool {
        !self.groups[group as usize].is_empty()
    }

    /// Whether every call is in one of these groups, which must not overlap.
    pub(crate) fn are_all(&self, groups: &[Group]) -> bool {
        groups.iter().map(|group| self.groups[*group as usize].len()).sum::<usize>()
            == self.calls.len()
    }

    /// Opens a call that is new, or has the activity at which the history has left it.
    pub(crate) fn open(&mut self, number: CallNumber, call: OpenCall) {
        let rule = match call.activity {
            Activity::Parked => Rule::Park,
            Activity::Delegated => Rule::Delegate,
            Activity::Delayed(_) => Rule::Delay,
            _ => Rule::Open,
        };
        self.check(rule, State::Absent, call.activity.state());
        self.insert(number, call);
    }

    pub(crate) fn complete(&mut self, number: CallNumber) -> Option<OpenCall> {
        let call = self.remove(number)?;
        self.check(Rule::Complete, call.activity.state(), State::Absent);
        Some(call)
    }

    fn check(&mut self, rule: Rule, from: State, to: State) {
        debug_assert_eq!(rule.after(from), to, "{rule:?}");
        self.applied |= rule.bit();
    }

    fn insert(&mut self, number: CallNumber, call: OpenCall) {
        self.index(number, &call, true);
        self.calls.insert(number, call);
    }

    fn remove(&mut self, number: CallNumber) -> Option<OpenCall> {
        let call = self.calls.remove(&number)?;
        self.index(number, &call, false);
        self.blocked.remove(&number);
        Some(call)
    }

    fn index(&mut self, number: CallNumber, call: &OpenCall, is_added: bool) {
        for group in GROUPS.into_iter().filter(|group| call.is_in(*group)) {
            include(&mut self.groups[group as usize], number, is_added);
        }
        match call.activity {
            Activity::Delayed(at) => include(&mut self.delays, (at, number), is_added),
            Activity::Paused(at) | Activity::Held { retry_at: Some(at), .. } => {
                include(&mut self.pauses, (at, number), is_added);
            }
            _ => {}
        }
        include(&mut self.changed, number, is_added);
    }

    /// Changes anything but the activity of a call, if it is open.
    pub(crate) fn update(&mut self, number: CallNumber, change: impl FnOnce(&mut OpenCall)) {
        if let Some(mut call) = self.remove(number) {
            let state = call.activity.state();
            change(&mut call);
            debug_assert_eq!(call.activity.state(), state, "only a rule changes the activity");
            self.insert(number, call);
        }
    }

    /// Changes the activity of a call, if it is open.
    pub(crate) fn apply(&mut self, rule: Rule, number: CallNumber, activity: Activity) {
        if let Some(mut call) = self.remove(number) {
            self.check(rule, call.activity.state(), activity.state());
            call.activity = activity;
            self.insert(number, call);
        }
    }

    /// Makes the calls ready whose time has come.
    pub(crate) fn wake(&mut self, now: Timestamp, run_time: Timestamp) {
        let due = |times: &BTreeSet<(Timestamp, CallNumber)>, now| {
            times.first().filter(|(at, _)| *at <= now).map(|(_, call)| *call)
        };
        while let Some(call) = due(&self.delays, run_time).or_else(|| due(&self.pauses, now)) {
            self.apply(Rule::Wake, call, Activity::Ready);
        }
    }

    /// The next call that has changed.
    pub(crate) fn next_changed(&mut self) -> Option<CallNumber> {
        self.changed.pop_first()
    }

    pub(crate) fn block(&mut self, call: CallNumber) {
        self.blocked.insert(call);
    }

    pub(crate) fn unblock(&mut self) {
        self.changed.append(&mut self.blocked);
    }

    /// When the next attempt is due, in the run's time.
    pub(crate) fn next_attempt(&self) -> Option<(Timestamp, CallNumber)> {
        self.delays.first().copied()
    }

    /// When the next pause ends, in the machine's time.
    pub(crate) fn next_pause_end(&self) -> Option<Timestamp> {
        self.pauses.first().map(|(at, _)| *at)
    }
}
