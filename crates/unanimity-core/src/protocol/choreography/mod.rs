//! The state machine of a choreographed saga, in the process that started it.
//!
//! # Theory of operation
//!
//! The saga is a routing slip (Hohpe and Woolf, "Enterprise Integration Patterns", 2003) that
//! travels from store to store over a durable event bus. At each hop, one process that has the
//! store records the operation as a coordination in its own journal, runs it, and forwards the
//! slip. If an operation fails, the slip travels back and each hop compensates its operation. The
//! last hop publishes the outcome. This machine only records the start, sends the slip and records
//! the outcome, so the saga finishes even if the originating process dies.
//!
//! A slip can be lost when the process that received it dies, and the outcome can be published
//! while no process is listening. The slip is therefore resent with a new attempt number after a
//! takeover, and whenever no outcome has arrived for a long time. Completed hops find their result
//! in their journals and forward the new slip immediately, so it leads to the same outcome.
//!
//! # Invariants
//!
//! - Nothing is sent before the begin record is on disk.
//! - The outcome is recorded only once, and the first one wins.
//! - When the deadline passes, the caller receives an unknown outcome, because the slip cannot be
//!   stopped.

mod invariants;
#[cfg(test)]
mod machine_test;
mod route;
mod rules;

pub use route::Route;
pub use rules::{Rule, State, TRANSITIONS, Transition};

use std::time::Duration;

use crate::model::outcome::{Decision, Outcome, OutcomeKind, TransactionState};
use crate::model::record::{Durability, Record};
use crate::model::request::ConsistencyLevel;
use crate::model::step::StepSummary;
use crate::model::time::Timestamp;

use super::lifecycle::{self, Assignment, Header, Lifecycle};
use super::retry::Backoff;
use super::{Effect, Input, Machine, ProtocolError, RouteEnd, View};

/// The state machine for a choreographed saga.
#[derive(Clone, Debug)]
pub struct Choreography {
    lifecycle: Lifecycle<Rule>,
    /// The back-off for resending the slip while no outcome has arrived.
    backoff: Backoff,
    attempts: u32,
    send_again_at: Timestamp,
    steps: Vec<StepSummary>,
}

impl Choreography {
    /// Creates the machine for a newly accepted request. It takes no locks, because no process
    /// could hold them along the entire route.
    pub fn new(assignment: Assignment, backoff: Backoff, now: Timestamp) -> Self {
        let (lifecycle, steps) = (Lifecycle::new(assignment, now), Vec::new());
        Self { lifecycle, backoff, attempts: 0, send_again_at: Timestamp::PAST, steps }
    }

    /// Rebuilds a machine from its records.
    pub fn from_records(
        assignment: Assignment,
        backoff: Backoff,
        records: &[(Timestamp, Record)],
    ) -> Self {
        let mut machine = Self::new(assignment, backoff, lifecycle::began_at(records));
        machine.lifecycle.respond_by = None;
        for (_, record) in records {
            if let Record::Decision { decision, reason, .. } = record {
                machine.lifecycle.decision = Some(*decision);
                machine.lifecycle.reason.clone_from(reason);
            }
        }
        machine
    }

    fn send_slip(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        let wait = self.backoff.delay(self.attempts);
        self.attempts += 1;
        self.send_again_at = now + wait;
        let first = self.lifecycle.epoch().saturating_mul(ATTEMPTS_PER_EPOCH);
        let attempt = first.saturating_add(self.attempts);
        effects.push(Effect::SendSlip { attempt });
    }

    fn begin(&mut self, now: Timestamp) -> Vec<Effect> {
        self.lifecycle.apply(Rule::Begin);
        let mut effects = self.lifecycle.begin(now, Vec::new(), Durability::Forced);
        self.send_slip(now, &mut effects);
        if self.lifecycle.request().consistency == ConsistencyLevel::Eventual {
            self.answer(&mut effects);
        }
        effects
    }

    fn resume(&mut self, now: Timestamp) -> Vec<Effect> {
        self.lifecycle.apply(Rule::Resume);
        let mut effects = Vec::new();
        self.send_slip(now, &mut effects);
        effects
    }

    fn route_ended(&mut self, now: Timestamp, end: RouteEnd) -> Vec<Effect> {
        if self.lifecycle.state != State::Routing {
            return self.lifecycle.ignored();
        }
        let (decision, rule) = match end.undone {
            None => (Decision::Commit, Rule::RouteCompleted),
            Some(_) => (Decision::Abort, Rule::RouteUndone),
        };
        self.lifecycle.apply(rule);
        self.steps = end.steps;
        let mut effects =
            vec![self.lifecycle.decide(decision, end.undone, Vec::new(), Durability::Lazy)];
        self.lifecycle.end(now, self.view(), Durability::Forced, &mut effects);
        effects
    }

    fn time_reached(&mut self, now: Timestamp) -> Vec<Effect> {
        let mut effects = Vec::new();
        if self.lifecycle.state != State::Routing {
            return self.lifecycle.ignored();
        }
        if now >= self.send_again_at {
            self.lifecycle.apply(Rule::SendAgain);
            self.send_slip(now, &mut effects);
        }
        if self.lifecycle.respond_by.is_some_and(|at| now >= at) {
            self.lifecycle.apply(Rule::AnswerDue);
            self.answer(&mut effects);
        }
        if effects.is_empty() {
            self.lifecycle.apply(Rule::Ignored);
        }
        effects
    }
}

impl Choreography {
    fn transition(&mut self, now: Timestamp, input: Input) -> Result<Vec<Effect>, ProtocolError> {
        self.lifecycle.check(&input)?;
        Ok(match input {
            Input::Started => self.begin(now),
            Input::Resumed => self.resume(now),
            Input::RouteEnded(end) => self.route_ended(now, end),
            Input::TimeReached => self.time_reached(now),
            Input::AbortRequested { .. } => self.lifecycle.only(Rule::AbortTooLate),
            Input::LockLost { .. } | Input::Overruled(_) => self.lifecycle.ignored(),
            _ => return Err(self.lifecycle.impossible(input.name())),
        })
    }
}

impl Machine for Choreography {
    fn step(&mut self, now: Timestamp, input: Input) -> Result<Vec<Effect>, ProtocolError> {
        super::invariants::step(self, (now, input), Self::transition)
    }

    fn deadline(&self) -> Option<Timestamp> {
        if self.lifecycle.state != State::Routing {
            return None;
        }
        Some(self.lifecycle.respond_by.map_or(self.send_again_at, |at| at.min(self.send_again_at)))
    }

    fn view(&self) -> View {
        View {
            state: self.public_state(),
            decision: self.lifecycle.decision,
            outcome: self.outcome(),
            stores: Vec::new(),
            steps: self.steps.clone(),
        }
    }

    fn header(&self) -> Header<'_> {
        self.lifecycle.header()
    }

    fn is_aborting(&self) -> bool {
        self.lifecycle.decision == Some(Decision::Abort)
    }
}

impl Choreography {
    fn public_state(&self) -> TransactionState {
        match (self.lifecycle.state, self.lifecycle.decision) {
            (State::New, _) => TransactionState::Initiated,
            (State::Routing, _) | (State::Ended, None) => TransactionState::Preparing,
            (State::Ended, Some(Decision::Commit)) => TransactionState::Committed,
            (State::Ended, Some(Decision::Abort)) => TransactionState::Aborted,
        }
    }

    /// The outcome that a caller would receive now.
    fn outcome(&self) -> Outcome {
        let (state, reason) = (self.public_state(), self.lifecycle.reason.as_ref());
        let all = |kind| {
            Outcome::for_all_operations(kind, state, self.lifecycle.request().operations.len())
        };
        match state {
            TransactionState::Committed => all(OutcomeKind::Committed),
            TransactionState::Aborted => Outcome {
                code: Some(reason.map_or("transaction.aborted", |reason| &reason.code).to_owned()),
                message: reason.map(|reason| reason.message.clone()),
                failure: self.lifecycle.failure(),
                ..all(OutcomeKind::Aborted)
            },
            _ => {
                let message =
                    "the saga is still in progress; call wait_for() to wait for it to finish";
                all(OutcomeKind::Unknown).because("transaction.under_way", message.to_owned())
            }
        }
    }
}

/// Each epoch has its own range of numbers, because the previous owner's slip may still be in
/// flight.
const ATTEMPTS_PER_EPOCH: u32 = 1_000;

/// Whether this is the number of the first slip that an owner sends.
pub fn is_first_attempt(attempt: u32) -> bool {
    attempt % ATTEMPTS_PER_EPOCH == 1
}

/// The initial and maximum delay before the slip is resent while no outcome has arrived.
pub const RESEND_WAIT: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(600));
