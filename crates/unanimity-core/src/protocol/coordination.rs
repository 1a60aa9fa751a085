//! The state machine of a coordination of any type.
//!
//! This is an enum rather than a boxed trait object, so that the most common type needs no
//! allocation. The other types are boxed to keep the enum small.

use std::ops::{Deref, DerefMut};

use super::Machine;
use super::choreography::Choreography;
use super::event_sourcing::EventSourcing;
use super::eventual::Eventual;
use super::saga::Saga;
use super::two_phase::TwoPhase;
use super::workflow::dispatch::Dispatcher;
use super::workflow::{RunMachine, Workflow};

/// The state machine of one coordination.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "the large variant is the common one")]
pub enum Coordination {
    /// Atomic commit, using prepare and commit phases.
    TwoPhase(TwoPhase),
    /// Steps and compensations, driven by events.
    Choreography(Box<Choreography>),
    /// Steps that are compensated in reverse order if one fails.
    Saga(Box<Saga>),
    /// Events are appended with version checks and then projected.
    EventSourcing(Box<EventSourcing>),
    /// Operations are accepted durably and delivered later.
    Eventual(Box<Eventual>),
    /// A workflow run.
    Workflow(Box<Workflow>),
    /// A queue or a schedule.
    Dispatcher(Box<Dispatcher>),
}

impl Coordination {
    /// The machine, if this is a workflow run or a dispatcher.
    pub fn run(&self) -> Option<&dyn RunMachine> {
        match self {
            Self::Workflow(machine) => Some(&**machine),
            Self::Dispatcher(machine) => Some(&**machine),
            _ => None,
        }
    }

    /// Like [`Self::run`], for changes.
    pub fn run_mut(&mut self) -> Option<&mut dyn RunMachine> {
        match self {
            Self::Workflow(machine) => Some(&mut **machine),
            Self::Dispatcher(machine) => Some(&mut **machine),
            _ => None,
        }
    }

    /// Whether this is a queue or a schedule, which is not reported as a coordination.
    pub fn is_dispatcher(&self) -> bool {
        matches!(self, Self::Dispatcher(_))
    }
}

impl Deref for Coordination {
    type Target = dyn Machine;

    fn deref(&self) -> &Self::Target {
        match self {
            Self::TwoPhase(machine) => machine,
            Self::Choreography(machine) => machine.as_ref(),
            Self::Saga(machine) => &**machine,
            Self::EventSourcing(machine) => &**machine,
            Self::Eventual(machine) => &**machine,
            Self::Workflow(machine) => &**machine,
            Self::Dispatcher(machine) => &**machine,
        }
    }
}

impl DerefMut for Coordination {
    fn deref_mut(&mut self) -> &mut Self::Target {
        match self {
            Self::TwoPhase(machine) => machine,
            Self::Choreography(machine) => machine.as_mut(),
            Self::Saga(machine) => &mut **machine,
            Self::EventSourcing(machine) => &mut **machine,
            Self::Eventual(machine) => &mut **machine,
            Self::Workflow(machine) => &mut **machine,
            Self::Dispatcher(machine) => &mut **machine,
        }
    }
}
