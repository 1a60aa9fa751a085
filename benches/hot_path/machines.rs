//! Whole coordinations by the rules alone: from the new machine to its last effect.
//!
//! Not the driver (`engine`), which carries effects out. Each operation is the making of a machine,
//! one step for each fact that a good end takes, and the question for the next deadline that the
//! driver owes after each. Invariant: a path that does not come to its end fails.

use std::sync::Arc;
use std::time::Duration;

use unanimity::model::ids::InstanceId;
use unanimity::model::outcome::{Acknowledgement, Vote};
use unanimity::model::request::CoordinationRequest;
use unanimity::model::step::{StepAnswer, StepState, StepSummary, Work};
use unanimity::model::time::Timestamp;
use unanimity::protocol::choreography::Choreography;
use unanimity::protocol::event_sourcing::EventSourcing;
use unanimity::protocol::eventual::{self, Eventual};
use unanimity::protocol::retry::Backoff;
use unanimity::protocol::saga::{self, Saga};
use unanimity::protocol::two_phase::{self, ParticipantPlan, TwoPhase};
use unanimity::protocol::{Assignment, Effect, Input, Machine, RouteEnd};

use super::Ready;
use super::requests::{checked, events, puts, steps};

const NOW: Timestamp = Timestamp(1_700_000_000_000_000);
const WAIT: Duration = Duration::from_secs(30);

fn owner() -> InstanceId {
    InstanceId::new("instance").expect("a short name")
}

fn backoff(number: u64) -> Backoff {
    Backoff { base: Duration::from_millis(50), cap: Duration::from_secs(5), seed: number }
}

fn assigned(request: Arc<CoordinationRequest>) -> Assignment {
    Assignment { request, owner: owner(), epoch: 1, locks: [].into() }
}

/// Plans and facts are made before, the machines and all that they do inside.
fn ready<P: Clone + 'static, M: Machine + 'static>(
    count: u64,
    plan: fn(u64) -> P,
    machine: fn(P, Timestamp) -> M,
    facts: fn() -> Vec<Input>,
) -> Ready {
    let plans: Vec<_> = (0..count).map(|number| (plan(number), facts())).collect();
    // Requests live on, as they do in the journal: taking them apart is not the machine's work.
    let kept: Vec<P> = plans.iter().map(|(plan, _)| plan.clone()).collect();
    Box::new(move || {
        for (plan, facts) in plans {
            go_through(machine(plan, NOW), facts);
        }
        Box::new(kept)
    })
}

fn go_through(mut machine: impl Machine, facts: Vec<Input>) {
    let mut is_closed = false;
    for (milliseconds, fact) in (0..).zip(facts) {
        let now = NOW + Duration::from_millis(milliseconds);
        let effects = machine.step(now, fact).expect("a fact that can be");
        is_closed = matches!(effects.last(), Some(Effect::Close));
        std::hint::black_box(machine.deadline());
    }
    assert!(is_closed, "it ends with the last fact: {:?}", machine.view());
}

pub(crate) fn two_phase(count: u64) -> Ready {
    let plan = |number| {
        let request = checked(puts(number, "two_phase_commit"));
        let participant = |store: &_| ParticipantPlan {
            store: Clone::clone(store),
            lists_prepared: true,
            single_writer: false,
        };
        let plan = two_phase::Plan {
            participants: request.stores.iter().map(participant).collect(),
            consensus: false,
            records_votes: false,
            lock_timeout: WAIT,
            prepare_timeout: WAIT,
            commit_timeout: WAIT,
            abort_wait: WAIT,
            backoff: backoff(number),
        };
        (assigned(request), plan)
    };
    let machine = |(assignment, plan), now| TwoPhase::new(assignment, plan, now);
    ready(count, plan, machine, || {
        let voted = |participant| Input::Voted { participant, vote: Vote::Commit };
        let done = |participant| Input::Acknowledged { participant, answer: Acknowledgement::Done };
        vec![Input::Started, voted(0), voted(1), done(0), done(1)]
    })
}

fn answered(step: usize) -> Input {
    let answer = StepAnswer::Done { result: "a receipt".into() };
    Input::StepAnswered { step, work: Work::Execute, attempt: 1, answer }
}

pub(crate) fn saga(count: u64) -> Ready {
    let plan = |number| {
        let request = checked(steps(number, "saga_orchestration"));
        let plan = saga::Plan {
            steps: saga::check(&request, |_| false).expect("steps that can be undone"),
            consensus: false,
            lock_timeout: WAIT,
            step_timeout: WAIT,
            abort_wait: WAIT,
            backoff: backoff(number),
        };
        (assigned(request), plan)
    };
    let machine = |(assignment, plan), now| Saga::new(assignment, plan, now);
    ready(count, plan, machine, || vec![Input::Started, answered(0), answered(1), answered(2)])
}

/// What the last stop tells of an operation.
fn summary(number: u32) -> StepSummary {
    StepSummary {
        failure: None,
        lock_wait_us: 0,
        operation_id: format!("0190a5f2-c3d4-7e8f-9a0b-000000000000:{number}"),
        state: StepState::Completed,
        attempts: 1,
        compensation_attempts: 0,
        result: Some("a receipt".into()),
        note: None,
        started_at: Some(NOW),
        completed_at: Some(NOW),
        compensation_started_at: None,
        compensated_at: None,
        parked_at: None,
        redrives: Vec::new(),
        tracebacks: Vec::new(),
        intervention: None,
    }
}

pub(crate) fn choreography(count: u64) -> Ready {
    let plan = |number| (assigned(checked(steps(number, "saga_choreography"))), backoff(number));
    let machine = |(assignment, backoff), now| Choreography::new(assignment, backoff, now);
    ready(count, plan, machine, || {
        let steps = (0..3).map(summary).collect();
        vec![Input::Started, Input::RouteEnded(RouteEnd { undone: None, steps })]
    })
}

pub(crate) fn event_sourcing(count: u64) -> Ready {
    let plan = |number| assigned(checked(events(number)));
    ready(count, plan, EventSourcing::new, || {
        vec![
            Input::Started,
            Input::Projected { participant: 0 },
            Input::Projected { participant: 1 },
        ]
    })
}

pub(crate) fn eventual(count: u64) -> Ready {
    let plan = |number| {
        let request = checked(puts(number, "eventual_consistency"));
        let plan = eventual::Plan {
            steps: eventual::check(&request).expect("operations without sagas' keys"),
            lock_timeout: WAIT,
            step_timeout: WAIT,
            backoff: backoff(number),
        };
        (assigned(request), plan)
    };
    let machine = |(assignment, plan), now| Eventual::new(assignment, plan, now);
    ready(count, plan, machine, || {
        let turn = |turn| Input::TurnCame { turn };
        vec![Input::Started, turn(0), turn(1), answered(0), answered(1)]
    })
}
