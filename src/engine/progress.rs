//! Owns the question whether a coordination may proceed.
//!
//! Invariant: effects run in order, and only while no record is awaited and there is no [`Hold`].
//! A feature that must stop a coordination adds a hold.

use std::collections::VecDeque;

use crate::journal::Answer;
use crate::model::outcome::Decision;
use crate::model::record::{Durability, Record};
use crate::model::time::Timestamp;
use crate::protocol::Effect;

use super::workflows::outgoing::Sending;

/// What the journal knows about an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Standing {
    /// Nothing: the request is waiting for its locks or for a permit.
    #[default]
    Waiting,
    /// The begin record has been sent, but may still be rejected.
    Beginning,
    /// The begin record was accepted, so this entry is the coordination with its id.
    Recorded,
}

/// A record whose acknowledgement the coordination is waiting for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingRecord {
    pub(crate) durability: Durability,
    /// Whether this is the begin record. No store is called before it.
    pub(crate) is_begin: bool,
    /// Whether this is the end record.
    pub(crate) is_end: bool,
    /// Whether the record hands over the coordination, so that another process can adopt it.
    pub(crate) is_handover: bool,
    /// The decision in the record, if any.
    pub(crate) decision: Option<Decision>,
    /// The record's sequence number among this process's appends.
    pub(crate) sequence: u64,
    /// The record kind.
    pub(crate) kind: &'static str,
    /// When the record was sent to the journal.
    pub(crate) at: Timestamp,
}

/// What is left to do for an effect in a chain, once the previous ones are done.
pub(crate) enum Link {
    /// Execute it.
    Effect(Effect),
    /// Wait for the response to its record.
    Record(PendingRecord),
    /// Let the machine have the responses to its messages.
    Messages(Sending),
}

/// A reason, other than a record, for which effects must wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hold {
    /// The begin record waits until its blocks, or those of an earlier one, are confirmed.
    UnconfirmedBlock = 1,
    /// The journal has yet to show that there is no new owner.
    UnconfirmedOwner = 2,
    /// The machine is receiving results that are written together.
    GatheringResults = 4,
    /// The journal has yet to confirm the follow-ups of a commit.
    FollowUps = 128,
}

/// How far the journal and the stores have followed a state machine.
#[derive(Default)]
pub(crate) struct Progress {
    standing: Standing,
    pending_record: Option<PendingRecord>,
    /// The effects that have not been executed yet.
    pending_effects: VecDeque<Effect>,
    /// The effects that precede `pending_effects`, and whose writes have been submitted.
    chain: VecDeque<Link>,
    /// The number of calls to stores that are in flight.
    calls: u32,
    /// The set of holds, and when the first of them began.
    holds: u8,
    held_at: Timestamp,
    /// The response to the pending record, if it has arrived during a hold.
    kept: Option<Box<Answer>>,
}

impl Progress {
    pub(crate) fn standing(&self) -> Standing {
        self.standing
    }

    pub(crate) fn set_standing(&mut self, standing: Standing) {
        self.standing = standing;
    }

    /// Whether a write is in flight. A hold does not count.
    pub(crate) fn is_writing(&self) -> bool {
        self.pending_record.is_some()
    }

    /// Whether effects must wait, so that the machine may be ahead of the journal.
    pub(crate) fn is_waiting(&self) -> bool {
        self.is_writing() || self.holds != 0
    }

    /// Since when effects have had to wait.
    pub(crate) fn waiting_since(&self) -> Option<Timestamp> {
        self.pending_record.map(|it| it.at).or((self.holds != 0).then_some(self.held_at))
    }

    /// Whether nothing is in flight or left to do until the machine's next input.
    pub(crate) fn is_at_rest(&self) -> bool {
        !self.is_waiting() && !self.has_effects() && !self.has_calls()
    }

    pub(crate) fn is_writing_end(&self) -> bool {
        self.pending_record.is_some_and(|record| record.is_end)
    }

    /// Whether the machine has a decision that the journal has yet to confirm.
    pub(crate) fn awaits_decision(&self) -> bool {
        let is_decision = |effect: &Effect| {
            matches!(effect, Effect::Record { record: Record::Decision { .. }, .. })
        };
        self.pending_record.is_some_and(|record| record.decision.is_some())
            || self.pending_effects.iter().any(is_decision)
    }

    pub(crate) fn await_record(&mut self, record: PendingRecord) {
        self.pending_record = Some(record);
    }

    pub(crate) fn take_record(&mut self) -> Option<PendingRecord> {
        self.pending_record.take()
    }

    pub(crate) fn hold(&mut self, hold: Hold, now: Timestamp) {
        if self.holds == 0 {
            self.held_at = now;
        }
        self.holds |= hold as u8;
    }

    pub(crate) fn has_hold(&self, hold: Hold) -> bool {
        self.holds & hold as u8 != 0
    }

    /// Ends a hold. The caller must handle the returned response, or else pump the effects.
    pub(crate) fn release(&mut self, hold: Hold) -> Option<Answer> {
        self.holds &= !(hold as u8);
        self.kept.take_if(|_| self.holds == 0).map(|answer| *answer)
    }

    /// Keeps a response that would end a hold's wait, and returns any other. The record may have
    /// been written before a takeover, and only confirmed after it.
    pub(crate) fn unless_held(&mut self, answer: Answer) -> Option<Answer> {
        let continues =
            matches!(answer, Answer::Recorded | Answer::Appended { .. } | Answer::Decided(_));
        if self.holds == 0 || !continues || !self.is_writing() {
            return Some(answer);
        }
        self.kept = Some(Box::new(answer));
        None
    }

    pub(crate) fn has_effects(&self) -> bool {
        !self.pending_effects.is_empty() || !self.chain.is_empty()
    }

    /// The effects whose writes have not been submitted, for callers that withdraw or reorder them.
    pub(crate) fn effects_mut(&mut self) -> &mut VecDeque<Effect> {
        &mut self.pending_effects
    }

    pub(crate) fn add_effects(&mut self, effects: Vec<Effect>) {
        if self.pending_effects.is_empty() {
            // Reuse the vector's buffer.
            self.pending_effects = effects.into();
        } else {
            self.pending_effects.extend(effects);
        }
    }

    /// Drops the effects, and frees their buffers, because thousands of entries may be idle.
    pub(crate) fn clear_effects(&mut self) {
        (self.pending_effects, self.chain) = Default::default();
    }

    pub(crate) fn set_chain(&mut self, chain: VecDeque<Link>) {
        self.chain = chain;
    }

    /// Takes the next thing to do.
    pub(crate) fn next_link(&mut self) -> Option<Link> {
        self.chain.pop_front().or_else(|| self.pending_effects.pop_front().map(Link::Effect))
    }

    /// Makes an effect the next thing to do again.
    pub(crate) fn put_back(&mut self, effect: Effect) {
        if self.chain.is_empty() {
            self.pending_effects.push_front(effect);
        } else {
            self.chain.push_front(Link::Effect(effect));
        }
    }

    pub(crate) fn has_calls(&self) -> bool {
        self.calls > 0
    }

    pub(crate) fn call_started(&mut self) {
        self.calls += 1;
    }

    pub(crate) fn call_ended(&mut self) {
        self.calls = self.calls.saturating_sub(1);
    }
}
