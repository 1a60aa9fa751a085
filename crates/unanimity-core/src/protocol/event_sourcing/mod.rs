//! Event sourcing: a request's events are appended atomically, and then applied by stores.
//!
//! # Theory of operation
//!
//! The events are the source of truth, and the data in the stores is a projection of them (Fowler,
//! "Event Sourcing", 2005; Young, "CQRS Documents", 2010). The begin record appends the events. The
//! journal accepts it only if every stream has the expected version, so a single forced record
//! serves as the start, the version check and the commit decision. There is nothing to prepare or
//! roll back. If the begin record is rejected, the coordination finishes without leaving a record.
//!
//! The machine then waits for the participating stores. Each store has a projection that runs
//! independently of this machine and delivers all of the journal's events in order, starting from a
//! stored position. `delivery` defines its retry rules. The machine is notified when a store has
//! applied this request's events.
//!
//! No locks are taken, even for strong coordinations. The expected version isolates concurrent
//! writers of a stream, and the journal checks it atomically with the append.
//!
//! # Invariants
//!
//! - No response leaves the process before the events are on disk.
//! - There is no decision record: the begin record is the decision, and it cannot be undone.
//! - The coordination finishes when every participating store has applied the events, or when an
//!   operator ends the wait. The remaining stores still receive the events.

mod delivery;
mod invariants;
mod rules;

pub use delivery::{EventDelivery, NextDelivery};
pub use rules::{Rule, State, TRANSITIONS, Transition};

use std::fmt::Write as _;

use crate::model::failure::{Failure, FailureKind};
use crate::model::ids::{StoreName, StreamId};
use crate::model::outcome::{Decision, Outcome, OutcomeKind, StoreSummary, TransactionState};
use crate::model::record::{Durability, Reason, Record};
use crate::model::request::ConsistencyLevel;
use crate::model::stream::EventDraft;
use crate::model::time::Timestamp;

use super::lifecycle::{self, Assignment, Header, Lifecycle, quoted};
use super::{Effect, Input, Machine, ProtocolError, View};

/// The state machine for event sourcing.
#[derive(Clone, Debug)]
pub struct EventSourcing {
    lifecycle: Lifecycle<Rule>,
    /// When each of the request's stores applied the events.
    projected_at: Vec<Option<Timestamp>>,
    /// Whether each store's projection has been parked.
    is_parked: Vec<bool>,
}

impl EventSourcing {
    /// Creates the machine for a newly accepted request. It takes no locks, because expected
    /// versions isolate writers.
    pub fn new(assignment: Assignment, now: Timestamp) -> Self {
        let projected_at = vec![None; assignment.request.stores.len()];
        let is_parked = vec![false; projected_at.len()];
        Self { lifecycle: Lifecycle::new(assignment, now), projected_at, is_parked }
    }

    /// Rebuilds a machine from its records. The stores' progress is reported to it again.
    pub fn from_records(assignment: Assignment, records: &[(Timestamp, Record)]) -> Self {
        let mut machine = Self::new(assignment, lifecycle::began_at(records));
        // The original caller died with the process, or will repeat its request.
        machine.lifecycle.respond_by = None;
        machine
    }

    fn begin(&mut self, now: Timestamp) -> Vec<Effect> {
        self.lifecycle.apply(Rule::Begin);
        let mut effects = self.lifecycle.begin(now, Vec::new(), Durability::Forced);
        if self.lifecycle.request().consistency == ConsistencyLevel::Eventual {
            self.answer(&mut effects);
        }
        effects.push(Effect::AwaitProjections);
        effects
    }

    fn version_refused(&mut self, reason: Reason) -> Vec<Effect> {
        self.lifecycle.apply(Rule::VersionRefused);
        self.lifecycle.end_unrecorded(reason)
    }

    fn projected(&mut self, now: Timestamp, participant: usize) -> Vec<Effect> {
        self.projected_at[participant].get_or_insert(now);
        if self.projected_at.iter().any(Option::is_none) {
            let mut effects = self.lifecycle.only(Rule::Projected);
            self.respond_if_parked(&mut effects);
            return effects;
        }
        self.lifecycle.apply(Rule::AllProjected);
        self.end(now, Durability::Lazy)
    }

    fn projection_parked(&mut self, participant: usize) -> Vec<Effect> {
        self.is_parked[participant] = true;
        let mut effects = self.lifecycle.only(Rule::ProjectionParked);
        self.respond_if_parked(&mut effects);
        effects
    }

    /// A parked projection may not resume for a long time, so the caller waits only for the others.
    fn respond_if_parked(&mut self, effects: &mut Vec<Effect>) {
        let mut missing = self.projected_at.iter().zip(&self.is_parked);
        if missing.all(|(at, is_parked)| at.is_some() || *is_parked) {
            self.answer(effects);
        }
    }

    fn resolved(
        &mut self,
        now: Timestamp,
        decision: Decision,
        stated_reason: &str,
    ) -> Result<Vec<Effect>, ProtocolError> {
        if decision == Decision::Abort {
            return Err(ProtocolError::contradicts(Decision::Commit, decision));
        }
        self.lifecycle.apply(Rule::ResolvedCommit);
        let behind = quoted(self.behind());
        let message = format!("an operator ended the wait for {behind}: {stated_reason}");
        self.lifecycle.reason = Some(Reason::new(lifecycle::RESOLVED, message));
        // The operator receives a confirmation, so the record must survive a crash.
        Ok(self.end(now, Durability::Forced))
    }

    fn end(&mut self, now: Timestamp, durability: Durability) -> Vec<Effect> {
        let mut effects = Vec::new();
        self.lifecycle.end(now, self.view(), durability, &mut effects);
        effects
    }

    fn time_reached(&mut self, now: Timestamp) -> Vec<Effect> {
        if self.lifecycle.state != State::Projecting
            || self.lifecycle.respond_by.is_none_or(|at| now < at)
        {
            return self.lifecycle.ignored();
        }
        let mut effects = self.lifecycle.only(Rule::AnswerDue);
        self.answer(&mut effects);
        effects
    }

    /// The stores that have not applied the events and whose projection is parked.
    fn parked(&self) -> Vec<&StoreName> {
        let stores = self.lifecycle.request().stores.iter().zip(&self.projected_at);
        let parked =
            stores.zip(&self.is_parked).filter(|((_, at), parked)| at.is_none() && **parked);
        parked.map(|((store, _), _)| store).collect()
    }

    /// The stores that have not applied the events.
    fn behind(&self) -> Vec<&StoreName> {
        let stores = self.lifecycle.request().stores.iter().zip(&self.projected_at);
        stores.filter(|(_, at)| at.is_none()).map(|(store, _)| store).collect()
    }

    fn summaries(&self) -> Vec<StoreSummary> {
        let summary = |(store, projected_at): (&StoreName, &Option<Timestamp>)| StoreSummary {
            store: store.clone(),
            vote: None,
            note: None,
            prepare_asked_at: None,
            voted_at: None,
            delivery_asked_at: Some(self.lifecycle.began_at),
            contradiction: None,
            resolution: None,
            lock_wait_us: 0,
            acknowledged_at: *projected_at,
            attempts: 0,
        };
        self.lifecycle.request().stores.iter().zip(&self.projected_at).map(summary).collect()
    }

    fn public_state(&self) -> TransactionState {
        match self.lifecycle.state {
            State::New => TransactionState::Initiated,
            State::Projecting => TransactionState::Committing,
            State::Ended if self.lifecycle.is_unrecorded => TransactionState::Aborted,
            State::Ended => TransactionState::Committed,
        }
    }

    fn outcome(&self) -> Outcome {
        let (state, request) = (self.public_state(), self.lifecycle.request());
        let (reason, parked) = (self.lifecycle.reason.as_ref(), self.parked());
        let message = reason.map(|reason| reason.message.clone());
        let build_outcome = |kind, code: Option<&str>, message| Outcome {
            code: code.map(str::to_owned),
            failure: self.lifecycle.failure(),
            message,
            ..Outcome::for_all_operations(kind, state, request.operations.len())
        };
        match state {
            TransactionState::Committed => build_outcome(OutcomeKind::Committed, None, message),
            TransactionState::Aborted => {
                let code = reason.map_or("transaction.aborted", |reason| &reason.code);
                build_outcome(OutcomeKind::Aborted, Some(code), message)
            }
            TransactionState::Committing => {
                let mut message = format!(
                    "the events were appended, but these stores have not applied them yet: {}; \
                     delivery continues until they have applied them",
                    quoted(self.behind())
                );
                if !parked.is_empty() {
                    let _ = write!(
                        message,
                        "; the projections for these stores are parked until \
                         they are redriven: {}",
                        quoted(parked)
                    );
                }
                build_outcome(OutcomeKind::Committed, Some("transaction.committing"), Some(message))
            }
            _ => build_outcome(OutcomeKind::Unknown, None, None),
        }
    }
}

impl EventSourcing {
    fn transition(&mut self, now: Timestamp, input: Input) -> Result<Vec<Effect>, ProtocolError> {
        if let Input::Projected { participant } | Input::ProjectionParked { participant } = input
            && participant >= self.projected_at.len()
        {
            return Err(ProtocolError::NoSuch("participant", participant));
        }
        self.lifecycle.check(&input)?;
        let is_over = self.lifecycle.state == State::Ended;
        Ok(match input {
            Input::Started => self.begin(now),
            Input::Resumed => {
                self.lifecycle.apply(Rule::Resume);
                vec![Effect::AwaitProjections]
            }
            Input::AbortRequested { .. } => self.lifecycle.only(Rule::AbortTooLate),
            Input::TimeReached => self.time_reached(now),
            Input::Projected { .. } | Input::ProjectionParked { .. } | Input::Resolved { .. }
                if is_over =>
            {
                self.lifecycle.ignored()
            }
            Input::ProjectionParked { participant } => self.projection_parked(participant),
            Input::Projected { participant } => self.projected(now, participant),
            Input::Resolved { decision, reason } => self.resolved(now, decision, &reason)?,
            Input::VersionRefused { stream, expected, actual } if !is_over => {
                let mut events = self.lifecycle.request().operations.iter();
                let event = events
                    .find(|it| EventDraft::of(it).is_ok_and(|it| it.stream == stream.as_str()));
                let failure = event.map(|it| Failure::from(FailureKind::Version).at(it));
                self.version_refused(version_reason(&stream, expected, actual).with(failure))
            }
            Input::LockLost { .. } | Input::Overruled(_) => self.lifecycle.ignored(),
            _ => return Err(self.lifecycle.impossible(input.name())),
        })
    }
}

impl Machine for EventSourcing {
    fn step(&mut self, now: Timestamp, input: Input) -> Result<Vec<Effect>, ProtocolError> {
        super::invariants::step(self, (now, input), Self::transition)
    }

    fn deadline(&self) -> Option<Timestamp> {
        self.lifecycle.respond_by.filter(|_| self.lifecycle.state == State::Projecting)
    }

    fn view(&self) -> View {
        let has_decided = self.lifecycle.state != State::New && !self.lifecycle.is_unrecorded;
        View {
            state: self.public_state(),
            decision: has_decided.then_some(Decision::Commit),
            outcome: self.outcome(),
            stores: self.summaries(),
            steps: Vec::new(),
        }
    }

    fn header(&self) -> Header<'_> {
        self.lifecycle.header()
    }

    fn is_aborting(&self) -> bool {
        self.lifecycle.is_unrecorded
    }
}

// Outcomes and messages. They report the actual version and every store that is lagging.

/// The abort reason for a version mismatch.
fn version_reason(stream: &StreamId, expected: u64, actual: u64) -> Reason {
    let found = match (expected, actual) {
        (_, 0) => format!("stream '{stream}' does not exist; expected version {expected}"),
        (0, _) => {
            format!("stream '{stream}' already exists at version {actual}; expected version 0")
        }
        _ => format!("stream '{stream}' is at version {actual}; expected version {expected}"),
    };
    let message = format!("{found}; nothing was appended: read the stream again and retry");
    Reason::new("transaction.aborted.version", message)
}
