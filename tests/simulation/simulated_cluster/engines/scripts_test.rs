//! Engine races, each scripted step by step without random faults.
//!
//! The invariants in `checks` also apply here, and each run must end with nothing open.

use std::sync::Arc;
use std::time::Duration;

use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::cluster::ReplicatedLog as _;
use crate::engine::EngineError;
use crate::engine::planted::Bug;
use crate::model::ids::StoreName;
use crate::model::outcome::{CoordinationResult, Decision, OutcomeKind, TransactionState};
use crate::participants::{Participant as _, PrepareCall};
use crate::protocol::replica::Command;

use super::clients::Told;
use super::log::LEASE;
use super::store::Connection;
use super::work::{Fate, Kind, Work, variant_of};
use super::world::{World, simulate};

pub(super) const MOMENT: Duration = Duration::from_millis(200);

/// Runs a script after starting the given number of processes.
pub(super) fn script(processes: usize, play: impl FnOnce(&mut World) + Send + 'static) {
    let report = simulate(0, (None, true), move |world| {
        (0..processes).for_each(|index| world.start(index));
        world.run_for(MOMENT);
        play(world);
    });
    assert_eq!(report.failure, None, "\n{}", report.trace.join("\n"));
}

impl World {
    pub(super) fn run_until(&mut self, what: &str, is_so: impl Fn(&Self) -> bool) {
        let until = self.network.now() + Duration::from_secs(60);
        while !is_so(self) {
            let trace = || self.network.take_report().trace.join("\n");
            assert!(self.network.now() <= until, "never: {what}\n{}", trace());
            self.tick();
        }
    }

    pub(super) fn answer<T: Clone>(&mut self, told: &Told<T>) -> Result<T, EngineError> {
        self.run_until("an answer", |_| told.get().is_some());
        told.get().unwrap()
    }

    pub(super) fn kind_of(&mut self, told: &Told<CoordinationResult>) -> OutcomeKind {
        self.answer(told).unwrap().outcome.kind
    }

    /// Runs work in process 0 until it has finished or is parked.
    fn finish(&mut self, work: &Work) {
        self.submit(0, work);
        let is_over = |world: &Self| {
            world.facts(&work.id).is_some_and(|it| it.end.is_some() || !it.parked.is_empty())
        };
        self.run_until("its end", is_over);
        self.run_for(MOMENT);
    }

    pub(super) fn stall(&mut self, process: usize, is_stalled: bool) {
        self.process(process).node.is_stalled.set(is_stalled);
    }
}

fn parking_saga() -> Work {
    Work { fate: Fate::Parks, ..Work::new("parked", Kind::Saga) }
}

#[test]
fn a_request_that_the_journal_will_reject_is_visible_to_nobody_else() {
    for kind in [Kind::Transaction, Kind::Saga, Kind::Delivery, Kind::Run] {
        script(1, move |world| {
            let work = Work::new("one", kind);
            world.finish(&work);
            world.stall(0, true);
            let other = world.submit(0, &work.other());
            let (found, status) = (world.describe(0, &work.id), world.status(0, &work.id));
            let (repeated, end) = (world.submit(0, &work), world.wait_for(0, &work.id));
            let (is_listed, is_aborted) = (world.is_listed(0, &work.id), world.abort(0, &work.id));
            world.run_for(MOMENT);
            world.stall(0, false);
            assert_eq!(world.kind_of(&other), OutcomeKind::Refused);
            assert_eq!(variant_of(&world.answer(&found).unwrap().unwrap().stored.request), 0);
            let state = world.answer(&status).unwrap().unwrap().outcome.state;
            assert_eq!(state, TransactionState::Committed);
            assert_eq!(
                [world.kind_of(&repeated), world.kind_of(&end)],
                [OutcomeKind::Committed; 2]
            );
            assert_eq!(
                [world.answer(&is_listed), world.answer(&is_aborted)],
                [Ok(false), Ok(false)]
            );
        });
    }
}

#[test]
fn a_repeated_request_is_not_acknowledged_before_the_first_is_recorded() {
    script(1, |world| {
        let work = Work::new("message", Kind::Delivery);
        world.stall(0, true);
        let both = [world.submit(0, &work), world.submit(0, &work)];
        world.run_for(MOMENT);
        assert!(both.iter().all(|told| told.get().is_none()));
        world.stall(0, false);
        assert!(both.iter().all(|told| world.kind_of(told) == OutcomeKind::Committed));
    });
}

#[test]
fn other_work_gets_the_id_of_a_request_whose_begin_fails() {
    script(1, |world| {
        let work = Work::new("message", Kind::Delivery);
        world.process(0).node.is_cut_off.set(true);
        let (first, second) = (world.submit(0, &work), world.submit(0, &work.other()));
        let end = world.wait_for(0, &work.id);
        for told in [first, second] {
            let code = world.answer(&told).unwrap().outcome.code;
            assert_eq!(code.as_deref(), Some("request.journal_unavailable"));
        }
        world.process(0).node.is_cut_off.set(false);
        assert!(matches!(world.answer(&end), Err(EngineError::NotFound { .. })));
    });
}

#[test]
fn a_request_that_waits_for_a_lock_is_initiated_and_can_be_withdrawn() {
    script(1, |world| {
        let holder = parking_saga();
        world.finish(&holder);
        let work = Work { resource: holder.resource, ..Work::new("behind", Kind::Transaction) };
        let result = world.submit(0, &work);
        world.run_for(MOMENT);
        let (status, found) = (world.status(0, &work.id), world.describe(0, &work.id));
        let is_listed = world.is_listed(0, &work.id);
        let state = world.answer(&status).unwrap().unwrap().outcome.state;
        assert_eq!((state, world.answer(&is_listed)), (TransactionState::Initiated, Ok(true)));
        assert!(world.answer(&found).unwrap().is_none());
        let is_aborted = world.abort(0, &work.id);
        assert_eq!(world.answer(&is_aborted), Ok(true));
        assert_eq!(world.kind_of(&result), OutcomeKind::Aborted);
    });
}

#[test]
fn a_redrive_right_after_an_adoption_is_carried_out() {
    for names_id in [true, false] {
        script(1, move |world| {
            let work = parking_saga();
            world.finish(&work);
            world.crash(0);
            world.run_for(LEASE * 2);
            world.start(0);
            // At that point, its lock request is in flight.
            world.run_until("the adoption", |world| world.driven(0).contains(&work.id));
            world.stall(0, true);
            lock(&world.by_hand).repaired.insert(work.id.clone());
            let is_redriven = world.redrive(0, (&work.id, 1), names_id);
            world.run_for(MOMENT);
            world.stall(0, false);
            assert_eq!(world.answer(&is_redriven), Ok(true));
            let end = world.wait_for(0, &work.id);
            assert_eq!(world.answer(&end).unwrap().outcome.state, TransactionState::Aborted);
        });
    }
}

#[test]
fn a_replaced_process_passes_commands_to_its_successor_and_lets_go() {
    script(2, |world| {
        let works = ["redriven", "resolved", "left"]
            .map(|id| Work { fate: Fate::Parks, ..Work::new(id, Kind::Saga) });
        for work in &works {
            world.finish(work);
        }
        world.stall(0, true);
        world.run_until("the takeover", |world| world.driven(1).len() == works.len());
        let redriven = world.redrive(0, (&works[0].id, 1), true);
        let resolved = world.resolve(0, &works[1].id, Decision::Abort);
        world.run_for(MOMENT);
        world.stall(0, false);
        // The world checks that an acknowledged command is recorded.
        assert_eq!(world.answer(&redriven), Ok(true));
        assert!(world.answer(&resolved).is_ok());
        world.run_until("that it lets go", |world| world.driven(0).is_empty());
    });
}

#[test]
fn a_replaced_process_leaves_the_markers_that_its_successor_needs() {
    script(2, |world| {
        let work = Work::new("one", Kind::Transaction);
        world.submit(0, &work);
        world.run_until("the prepare", |world| !world.servers[1].prepared().is_empty());
        world.servers[1].is_down.set(true);
        world.run_for(MOMENT);
        world.process(0).is_paused = true;
        world.run_until("the takeover", |world| world.driven(1).contains(&work.id));
        world.run_for(MOMENT);
        world.process(1).is_paused = true;
        world.servers[1].is_down.set(false);
        world.process(0).is_paused = false;
        world.run_until("its delivery", |world| world.driven(0).is_empty());
        // Markers are removed when a later record is on disk.
        world.finish(&Work::new("later", Kind::Transaction));
        world.process(1).is_paused = false;
        let end = world.wait_for(1, &work.id);
        assert_eq!(world.answer(&end).unwrap().outcome.state, TransactionState::Committed);
    });
}

#[test]
fn an_abort_is_acknowledged_when_its_decision_is_recorded() {
    for kind in [Kind::Saga, Kind::Run] {
        script(1, move |world| {
            let work = Work::new("long", kind);
            world.servers[0].is_slow.set(true);
            world.submit(0, &work);
            world.run_for(MOMENT);
            world.servers[0].is_slow.set(false);
            world.stall(0, true);
            let is_aborted = world.abort(0, &work.id);
            world.run_for(MOMENT);
            assert_eq!(is_aborted.get(), None);
            world.stall(0, false);
            assert_eq!(world.answer(&is_aborted), Ok(true));
        });
    }
}

#[test]
fn a_replaced_process_ends_what_only_it_can_end() {
    script(2, |world| {
        let work = Work::new("one", Kind::Transaction);
        let result = world.submit(0, &work);
        world.run_until("the prepare", |world| !world.servers[1].prepared().is_empty());
        world.process(0).is_paused = true;
        world.run_for(LEASE * 3);
        assert_eq!(world.owner_of(&work.id), Some(1));
        assert_eq!(world.servers[1].prepared(), std::slice::from_ref(&work.id));
        world.process(0).is_paused = false;
        assert_eq!(world.kind_of(&result), OutcomeKind::Aborted);
        assert_eq!(world.servers[1].prepared(), []);
    });
}

/// Process 0 aborts a transaction and is replaced before it records the end. Its prepare then
/// arrives, at the store that ties transactions to processes.
fn prepare_after_the_abort(world: &mut World) {
    let work = Work { fate: Fate::IsRefused, ..Work::new("one", Kind::Transaction) };
    world.submit(0, &work);
    world.run_until("the prepare", |world| !world.servers[1].prepared().is_empty());
    world.run_until("the abort", |world| world.servers[1].prepared().is_empty());
    world.stall(0, true);
    let found = world.describe(1, &work.id);
    let request = world.answer(&found).unwrap().unwrap().stored.request;
    let (server, host) = (Arc::clone(&world.servers[1]), Arc::clone(&world.process(0).host));
    let store = StoreName::new(server.name).unwrap();
    let fences = Arc::default();
    let call =
        PrepareCall { request, store, timeout: MOMENT, attachment: None, fences, attempt: None };
    world.run_for(MOMENT);
    Connection { server, host }.prepare(call, Reply::new(drop));
    world.run_until("the takeover", |world| world.driven(1).contains(&work.id));
    assert_eq!(world.servers[1].prepared(), std::slice::from_ref(&work.id));
    world.stall(0, false);
}

#[test]
fn a_replaced_process_rolls_back_a_prepare_that_arrived_after_its_abort() {
    script(2, prepare_after_the_abort);
    let report = simulate(0, (Some(Bug::KeepsLatePrepare), false), |world| {
        (0..2).for_each(|index| world.start(index));
        world.run_for(MOMENT);
        prepare_after_the_abort(world);
    });
    assert!(report.failure.is_some_and(|it| it.contains("does not end without faults")));
}

#[test]
fn a_repeated_request_does_not_release_the_locks_of_a_dead_process() {
    script(2, |world| {
        let work = parking_saga();
        world.finish(&work);
        world.crash(0);
        // Its requests reach the leader just after the other process's session has ended.
        world.run_for(LEASE / 2);
        world.process(1).is_paused = true;
        world.run_for(LEASE);
        let repeated = world.submit(1, &work);
        world.process(1).is_paused = false;
        for _ in 0..400 {
            world.tick();
            assert!(!world.cluster.leader().exclusive_locks(&work.id).is_empty());
        }
        assert_eq!(world.kind_of(&repeated), OutcomeKind::Heuristic);
    });
}

#[test]
fn a_grant_that_nobody_uses_keeps_the_locks_of_a_dead_process() {
    for loses_response in [false, true] {
        script(2, move |world| {
            let work = parking_saga();
            world.finish(&work);
            world.crash(0);
            world.run_for(LEASE / 2);
            world.process(1).is_paused = true;
            world.run_for(LEASE);
            let orphaned = world.cluster.leader().exclusive_locks(&work.id);
            world.submit(1, &work);
            world.process(1).is_paused = false;
            world.tick();
            world.process(1).is_paused = true;
            world.run_for(MOMENT);
            let held = world.cluster.leader().exclusive_locks(&work.id);
            assert!(held.iter().all(|new| orphaned.iter().all(|old| old.lock_id != new.lock_id)));
            if loses_response {
                world.process(1).node.is_cut_off.set(true);
            } else {
                world.abort(1, &work.id);
            }
            world.process(1).is_paused = false;
            world.tick();
            world.process(1).node.is_cut_off.set(false);
            world.run_for(LEASE * 2);
            assert!(!world.cluster.leader().unlocked.contains_key(&work.id));
        });
    }
}

#[test]
fn a_coordination_is_not_listed_once_the_journal_has_its_end() {
    script(1, |world| {
        let work = Work::new("one", Kind::Transaction);
        world.submit(0, &work);
        let has_committed =
            |world: &World| world.servers.iter().any(|it| it.variant(&work.id).is_some());
        world.run_until("the first commit", has_committed);
        world.resolve(0, &work.id, Decision::Commit);
        world.tick();
        world.process(0).is_paused = true;
        world
            .run_until("the end", |world| world.facts(&work.id).is_some_and(|it| it.end.is_some()));
        assert_eq!(world.driven(0), std::slice::from_ref(&work.id));
        let is_listed = world.is_listed(0, &work.id);
        world.process(0).is_paused = false;
        assert_eq!(world.answer(&is_listed), Ok(false));
    });
}

#[test]
fn wait_for_does_not_return_the_rejection_of_another_caller() {
    script(0, |world| {
        (world.options.concurrent_max, world.options.queued_max) = (1, 1);
        world.start(0);
        world.run_for(MOMENT);
        let holder = parking_saga();
        world.finish(&holder);
        let behind =
            |id| Work { resource: holder.resource.clone(), ..Work::new(id, Kind::Transaction) };
        for id in ["first", "second"] {
            world.submit(0, &behind(id));
        }
        let work = behind("third");
        let (result, end) = (world.submit(0, &work), world.wait_for(0, &work.id));
        let code = world.answer(&result).unwrap().outcome.code;
        assert_eq!(code.as_deref(), Some("request.overloaded"));
        assert!(matches!(world.answer(&end), Err(EngineError::NotFound { .. })));
    });
}

#[test]
fn a_lock_that_expired_only_by_the_local_clock_is_released() {
    script(0, |world| {
        world.options.concurrent_max = 1;
        world.start(0);
        world.run_for(MOMENT);
        let [running, queued] = ["running", "queued"].map(|id| Work::new(id, Kind::Transaction));
        world.submit(0, &running);
        let result = world.submit(0, &queued);
        world.run_until("the prepare", |world| !world.servers[1].prepared().is_empty());
        world.process(0).is_paused = true;
        for _ in 0..4 {
            let keep_alive = vec![Command::KeepAlive { lease: LEASE }];
            world.process(0).node.propose(keep_alive, Reply::new(drop));
            world.run_for(LEASE / 2);
        }
        world.process(0).is_paused = false;
        let code = world.answer(&result).unwrap().outcome.code;
        assert_eq!(code.as_deref(), Some("transaction.aborted.locks_unavailable"));
        assert!(world.facts(&queued.id).is_none());
        let locks = |world: &World| world.cluster.leader().replica.lock_table().status(None);
        world.run_until("the release", |world| locks(world).is_empty());
    });
}

#[test]
fn every_process_reports_a_parked_delivery_with_the_same_code() {
    script(2, |world| {
        let work = Work { fate: Fate::Parks, ..Work::new("message", Kind::Delivery) };
        world.finish(&work);
        for process in 0..2 {
            let end = world.wait_for(process, &work.id);
            let code = world.answer(&end).unwrap().outcome.code;
            assert_eq!(code.as_deref(), Some("eventual.parked"));
        }
    });
}
