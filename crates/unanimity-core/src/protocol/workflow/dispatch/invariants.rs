//! The invariants of queues and schedules, which debug builds check after every step.

use super::super::invariants::{check_batches, check_messages};
use super::queue::Queue;
use super::{Dispatcher, Kind, Phase, RunEffect};
use crate::model::record::Record;
use crate::model::workflow::history::Entry;
use crate::model::workflow::queue::{Member, QueueEntry, QueueLoad, Stage};
use crate::protocol::invariants::{Checked, ITEMS_MAX, Invariants, records, require};
use crate::protocol::{Effect, Input};

impl Invariants for Dispatcher {
    /// The number of batches, unless the step may load them.
    type Before = Option<u64>;

    fn before(&self, _input: &Input) -> Option<u64> {
        (self.phase != Phase::Loading).then_some(self.batches)
    }

    fn check(&self, before: &Option<u64>, effects: &[Effect]) -> Checked {
        if let Some(batches) = *before {
            check_batches(batches..self.batches, effects)?;
        }
        check_messages(effects)?;
        let sent = effects.iter().position(|it| matches!(it, Effect::Run(RunEffect::Send(_))));
        require(
            sent.is_none_or(|at| records(&effects[at..]).next().is_none()),
            "a decision is recorded before it is sent",
        )?;
        require(
            self.phase != Phase::Leaving
                || effects.is_empty()
                || self.handled == self.reads.received(),
            "a suspended dispatcher has handled the messages that it has read",
        )?;
        // The first batch has the changes. A later one may be a snapshot.
        let changes = records(effects).find_map(|record| match record {
            Record::History { entries, status, .. } => Some((entries, status.load.as_deref()?)),
            _ => None,
        });
        match (&self.kind, changes) {
            (Kind::Queue(queue), Some((entries, load))) => queue.check(entries, load),
            _ => Ok(()),
        }
    }
}

impl Queue {
    /// A queue may exceed a limit that was lowered, but then it grants nothing.
    fn check(&self, changes: &[Entry], load: &QueueLoad) -> Checked {
        let sample = || self.lanes.members().values().take(ITEMS_MAX);
        let running = sample().filter(|it| matches!(it.stage, Stage::Granted | Stage::Started));
        let is_complete = self.lanes.members().len() <= ITEMS_MAX;
        require(!is_complete || running.count() == load.running, "a queue counts its slots")?;
        for Member { claim, .. } in changes.windows(2).filter_map(granted) {
            require(
                load.limits.max_running.is_none_or(|most| load.running <= most),
                "a grant does not exceed the queue's limit",
            )?;
            if claim.is_resumption {
                continue;
            }
            require(!self.controls.is_paused(), "a paused queue starts no run")?;
            let holders = sample().filter(|it| {
                it.claim.key == claim.key && it.stage != Stage::Requested && !it.claim.is_resumption
            });
            let most = load.limits.max_per_key.filter(|_| !claim.key.is_empty());
            require(
                most.is_none_or(|most| holders.count() <= most),
                "a grant does not exceed the limit of its key",
            )?;
        }
        Ok(())
    }
}

/// The ticket that two consecutive entries grant, if they do.
fn granted(entries: &[Entry]) -> Option<&Member> {
    let [Entry::Queue(first), Entry::Queue(second)] = entries else { return None };
    match (&**first, &**second) {
        (QueueEntry::Served(_), QueueEntry::Member(_, member)) => member.as_ref(),
        _ => None,
    }
}
