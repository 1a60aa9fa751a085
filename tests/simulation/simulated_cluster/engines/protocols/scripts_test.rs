//! Single races on the model's stores, each scripted step by step without random faults.

use std::sync::Arc;
use std::time::Duration;

use super::super::clients::Told;
use super::super::log::LEASE;
use super::super::scripts_test::MOMENT;
use super::super::work::STORES;
use super::super::world::{TICK, World, simulate};
use super::model::{Flaw, Model, Protocol};
use super::requests::undo;
use super::rows;
use super::transactions::Store;
use crate::engine::planted::Bug;
use crate::model::ids::CoordinationId;
use crate::model::outcome::{CoordinationResult, OutcomeKind};
use crate::model::request::RequestParts;
use crate::model::value::Value;
use crate::participants::Abilities;
use crate::participants::last_resource::LastResourceUse;

/// Runs a script in one process whose stores never fail and can list their prepared transactions.
/// Returns the violated invariant with the trace.
fn script(
    protocol: Protocol,
    change: impl FnOnce(&mut Model) + Send + 'static,
    play: impl FnOnce(&mut World, &Arc<Model>) + Send + 'static,
) -> Result<(), String> {
    let report = simulate(0, (None, true), move |world| {
        let generated = Model::generate(world, protocol, None);
        let mut model = Model { processes: 1, has_consensus: false, has_locks: true, ..generated };
        model.is_calm.set(true);
        model.has_own_bus = false;
        model.journals.truncate(1);
        world.separate = None;
        for store in model.state().stores.values_mut() {
            *store = Store::default();
            store.abilities.lists_prepared = true;
        }
        change(&mut model);
        let model = model.start(world);
        world.run_for(MOMENT);
        play(world, &model);
    });
    report.failure.map_or(Ok(()), |failure| Err(format!("{failure}\n{}", report.trace.join("\n"))))
}

fn id(text: &str) -> CoordinationId {
    CoordinationId::new(text).unwrap()
}

fn submit(
    world: &World,
    model: &Arc<Model>,
    id: &str,
    key: Option<&str>,
) -> Told<CoordinationResult> {
    submit_parts(world, model, request(model, id, key))
}

fn submit_parts(
    world: &World,
    model: &Arc<Model>,
    parts: RequestParts,
) -> Told<CoordinationResult> {
    model.register(parts.clone());
    Arc::clone(model).submit(world, 0, parts, true)
}

/// A transaction or a saga over both stores, or other work for the first.
fn request(model: &Model, id: &str, key: Option<&str>) -> RequestParts {
    let (kind, consistency, stores) = match model.protocol {
        Protocol::Transaction => ("two_phase_commit", "strong", &STORES[..]),
        Protocol::Saga => ("saga_orchestration", "strong", &STORES[..]),
        Protocol::Route => ("saga_choreography", "strong", &STORES[..1]),
        _ => ("eventual_consistency", "eventual", &STORES[..1]),
    };
    let is_route = model.protocol == Protocol::Route;
    let is_saga = is_route || model.protocol == Protocol::Saga;
    let operation = |store: &&str| {
        let fields =
            [("store", *store), ("type", "do")].into_iter().chain(key.map(|it| ("key", it)));
        let fields = fields.map(|(name, text)| (name.into(), text.into()));
        Value::Map(fields.chain(is_saga.then(undo)).collect())
    };
    RequestParts {
        id: id.into(),
        kind: kind.into(),
        stores: stores.iter().map(|store| (*store).into()).collect(),
        operations: stores.iter().map(operation).collect(),
        timeout_seconds: if is_route { 1.0 } else { 30.0 },
        consistency: consistency.into(),
        metadata: Value::Map(vec![("variant".into(), 0.into())]),
    }
}

#[test]
fn an_operation_without_a_key_does_not_wait_for_a_parked_one() {
    let play = |world: &mut World, model: &Arc<Model>| {
        model.state().operations.entry("parked:0".to_owned()).or_default().is_doomed = true;
        submit(world, model, "parked", None);
        submit(world, model, "second", None);
        // Without the model in the world, the operator has no turn.
        world.model = None;
        world.run_until("the second", |_| {
            model.row(&id("second")).is_some_and(|it| rows::outcome(&it).is_some())
        });
        assert_eq!(model.open_rows().len(), 1);
        world.model = Some(Arc::clone(model));
    };
    script(Protocol::Eventual, |_| {}, play).unwrap();
}

#[test]
fn a_replaced_process_does_not_start_what_is_queued_behind_an_operation_that_was_taken_over() {
    let play = |bug: Option<Bug>| {
        move |world: &mut World, model: &Arc<Model>| {
            bug.into_iter().for_each(Bug::plant);
            model.state().operations.entry("first:0".to_owned()).or_default().is_doomed = true;
            submit(world, model, "first", Some("key"));
            submit(world, model, "second", Some("key"));
            // Without the model in the world, the operator has no turn.
            world.model = None;
            world.run_for(MOMENT);
            world.stall(0, true);
            world.run_until("the takeover", |world| world.driven(1).len() == 2);
            world.stall(0, false);
            world.run_until("that it lets go", |world| world.driven(0).is_empty());
            if model.state().operations.contains_key("second:0") {
                world.network.fail("the second operation was called".to_owned());
            }
            world.model = Some(Arc::clone(model));
        }
    };
    script(Protocol::Eventual, |it| it.processes = 2, play(None)).unwrap();
    let flawed =
        script(Protocol::Eventual, |it| it.processes = 2, play(Some(Bug::OvertakesReplaced)));
    assert!(flawed.unwrap_err().starts_with("the second operation was called"));
}

#[test]
fn recovered_operations_are_queued_before_new_requests() {
    let play = |world: &mut World, model: &Arc<Model>| {
        world.servers[0].is_down.set(true);
        submit(world, model, "old", Some("key"));
        world.run_for(MOMENT);
        world.crash(0);
        world.run_for(2 * LEASE);
        world.start(0);
        submit(world, model, "new", Some("key"));
        world.run_for(2 * LEASE);
    };
    script(Protocol::Eventual, |_| {}, play).unwrap();
    let flawed = script(Protocol::Eventual, |it| it.flaw = Some(Flaw::RecoveryComesLate), play);
    assert!(flawed.unwrap_err().starts_with("an operation overtakes the recovered old:0"));
}

#[test]
fn a_repeated_request_does_not_change_the_order_of_recovered_operations() {
    let play = |world: &mut World, model: &Arc<Model>| {
        world.servers[0].is_down.set(true);
        submit(world, model, "first", Some("key"));
        submit(world, model, "second", Some("key"));
        world.run_for(MOMENT);
        world.crash(0);
        world.run_for(2 * LEASE);
        world.servers[0].is_down.set(false);
        world.start(0);
        let repeated = submit(world, model, "first", Some("key"));
        assert_eq!(world.kind_of(&repeated), OutcomeKind::Committed);
    };
    script(Protocol::Eventual, |_| {}, play).unwrap();
}

#[test]
fn recovered_transactions_are_locked_before_new_requests() {
    let play = |world: &mut World, model: &Arc<Model>| {
        submit(world, model, "old", Some("key"));
        world.run_until("a prepare", |_| model.with_store(STORES[0], |it| !it.prepared.is_empty()));
        world.servers[0].is_down.set(true);
        world.run_for(MOMENT);
        model.cut_power(world);
        world.run_for(2 * LEASE);
        model.drop_locks();
        world.servers[0].is_down.set(false);
        world.restore_power();
        let new = submit(world, model, "new", Some("key"));
        assert_eq!(world.kind_of(&new), OutcomeKind::Committed);
    };
    script(Protocol::Transaction, |_| {}, play).unwrap();
    let flawed = script(Protocol::Transaction, |it| it.flaw = Some(Flaw::RecoveryComesLate), play);
    assert!(flawed.unwrap_err().starts_with("it conflicts with old"));
}

#[test]
fn a_transaction_that_loses_its_locks_before_the_decision_aborts() {
    let play = |world: &mut World, model: &Arc<Model>| {
        model.with_store(STORES[1], |store| {
            store.abilities = Abilities { lists_prepared: false, single_writer: true };
            store.prepared.insert(id("other"));
        });
        let told = submit(world, model, "one", Some("key"));
        world.run_for(MOMENT);
        world.stall(0, true);
        world.run_for(LEASE + Duration::from_secs(1));
        world.stall(0, false);
        world.run_for(MOMENT);
        model.with_store(STORES[1], |store| store.prepared.clear());
        let code = world.answer(&told).unwrap().outcome.code;
        assert_eq!(code.as_deref(), Some("transaction.aborted.lock_lost"));
    };
    script(Protocol::Transaction, |_| {}, play).unwrap();
}

#[test]
fn an_agreed_commit_is_not_applied_to_a_later_attempt_after_a_power_failure() {
    let play = |world: &mut World, model: &Arc<Model>| {
        submit(world, model, "one", Some("key"));
        world.run_until("an agreement", |_| model.state().agreed.contains_key(&id("one")));
        model.cut_power(world);
        world.restore_power();
        world.run_for(4 * LEASE);
        model.with_store(STORES[1], |store| store.refuses = true);
        let repeated = submit(world, model, "one", Some("key"));
        let outcome = world.answer(&repeated).unwrap().outcome;
        assert_eq!(outcome.kind, OutcomeKind::Committed, "{outcome:?}");
    };
    script(Protocol::Transaction, |model| model.has_consensus = true, play).unwrap();
}

#[test]
fn a_slip_does_not_turn_back_while_another_delivery_runs_its_hop() {
    let run = |bug: Option<Bug>, ticks: u32| {
        let play = move |world: &mut World, model: &Arc<Model>| {
            if let Some(bug) = bug {
                bug.plant();
            }
            submit(world, model, "one", Some("key"));
            world.run_until("a slip", |_| model.state().bus.waiting().is_some());
            // The first delivery gives up on its locks and asks the journal. After three seconds,
            // the second one requests them. It must begin before the first gets its response.
            world.stall(0, true);
            world.run_for(Duration::from_millis(3_400));
            world.process(0).node.holds_reads.set(true);
            world.stall(0, false);
            world.run_for(TICK * ticks);
            world.process(0).node.holds_reads.set(false);
        };
        script(Protocol::Route, |_| {}, play)
    };
    let is_caught = |ticks| {
        run(None, ticks).unwrap();
        let flawed = run(Some(Bug::HopTurnsBackEarly), ticks);
        flawed.is_err_and(|it| it.starts_with("a store differs from the outcome"))
    };
    assert!((0..30).any(is_caught));
}

/// Submits a choreographed saga with a hop in each store.
fn submit_route(world: &World, model: &Arc<Model>) {
    let mut parts = request(model, "one", Some("key"));
    let fields = [("store", STORES[1]), ("type", "do"), ("key", "key")];
    let fields = fields.into_iter().map(|(name, text)| (name.into(), text.into()));
    parts.operations.push(Value::Map(fields.chain([undo()]).collect()));
    parts.stores.push(STORES[1].into());
    submit_parts(world, model, parts);
}

fn has_ended(model: &Model) -> bool {
    model.row(&id("one")).is_some_and(|it| rows::outcome(&it).is_some())
}

/// Runs a script with and without a bug, which must violate the invariant.
fn with_and_without(
    (bug, invariant): (Bug, &str),
    change: fn(&mut Model),
    play: impl Fn(&mut World, &Arc<Model>) + Copy + Send + 'static,
) {
    script(Protocol::Route, change, play).unwrap();
    let flawed = script(Protocol::Route, change, move |world, model| {
        bug.plant();
        play(world, model);
    });
    assert!(flawed.as_ref().is_err_and(|it| it.starts_with(invariant)), "{flawed:?}");
}

#[test]
fn local_hops_publish_only_their_events() {
    let play = |world: &mut World, model: &Arc<Model>| {
        submit_route(world, model);
        world.run_until("the end", |_| has_ended(model));
        let bus = &model.state().bus;
        assert_eq!((bus.messages(), bus.emitters("one").len()), (0, 2));
    };
    script(Protocol::Route, |it| it.has_own_bus = true, play).unwrap();
}

#[test]
fn a_saga_with_local_hops_survives_a_crash_of_its_owner_at_any_moment() {
    let run = |bug: Option<Bug>, ticks: u32| {
        let play = move |world: &mut World, model: &Arc<Model>| {
            bug.into_iter().for_each(Bug::plant);
            submit_route(world, model);
            world.run_until("the begin", |_| model.row(&id("one")).is_some());
            world.run_for(TICK * ticks);
            world.crash(0);
            // The heir must not need a restart of the owner, or a second attempt.
            world.run_for(3 * LEASE);
            if !has_ended(model) {
                world.network.fail("the saga has stopped".to_owned());
            }
        };
        script(Protocol::Route, |it| (it.has_own_bus, it.processes) = (true, 2), play)
    };
    for ticks in 0..40 {
        run(None, ticks).unwrap();
    }
    let flawed = run(Some(Bug::EndsBeforeEvents), 40);
    assert!(flawed.as_ref().is_err_and(|it| it.starts_with("the events of")), "{flawed:?}");
}

#[test]
fn the_slip_of_a_local_hop_that_cannot_start_goes_to_the_bus() {
    let play = |world: &mut World, model: &Arc<Model>| {
        submit_route(world, model);
        world.run_until("the saga's locks", |_| model.row(&id("one")).is_some());
        // The first hop gives up on its locks.
        world.stall(0, true);
        world.run_for(Duration::from_secs(2));
        world.stall(0, false);
        world.run_for(3 * LEASE);
        if !has_ended(model) {
            world.network.fail("the saga has stopped".to_owned());
        }
    };
    let bug = (Bug::KeepsUnfinishedSlip, "the saga has stopped");
    with_and_without(bug, |it| it.has_own_bus = true, play);
}

#[test]
fn hops_do_not_skip_a_bus_that_other_journals_may_share() {
    let play = |world: &mut World, model: &Arc<Model>| {
        submit_route(world, model);
        world.run_until("the first hop", |_| model.state().operations.contains_key("one:0"));
        if model.state().bus.waiting().is_none() {
            world.network.fail("only its owner has the slip".to_owned());
        }
    };
    with_and_without((Bug::SkipsSharedBus, "only its owner has the slip"), |_| {}, play);
}

/// Stalls a process until another has released its locks, at each moment around its begin record.
/// Only the planted bug may violate the invariant.
fn lose_locks_around_begin(protocol: Protocol, change: fn(&mut RequestParts), invariant: &str) {
    let run = |bug: Option<Bug>, turns: u32| {
        let play = move |world: &mut World, model: &Arc<Model>| {
            if let Some(bug) = bug {
                bug.plant();
            }
            let mut parts = request(model, "one", Some("key"));
            change(&mut parts);
            submit_parts(world, model, parts);
            world.run_until("its locks", |it| {
                !it.cluster.leader().exclusive_locks(&id("one")).is_empty()
            });
            world.run_for(TICK * turns);
            model.state().faulty_until = world.network.now() + 2 * LEASE;
            world.stall(0, true);
            world.run_for(2 * LEASE);
            world.stall(0, false);
        };
        let configure = |model: &mut Model| {
            model.processes = 2;
            if let Some(store) = model.state().stores.get_mut(STORES[0]) {
                store.usage = LastResourceUse::Always;
            }
        };
        script(protocol, configure, play)
    };
    (0..4).for_each(|turns| run(None, turns).unwrap());
    let is_caught = |turns| {
        run(Some(Bug::CallsAfterLockLoss), turns).is_err_and(|it| it.starts_with(invariant))
    };
    assert!((0..4).any(is_caught));
}

#[test]
fn a_saga_that_loses_its_locks_while_it_begins_calls_no_step() {
    let start_with_pivot = |parts: &mut RequestParts| {
        let Value::Map(fields) = &mut parts.operations[0] else { unreachable!() };
        fields.retain(|(name, _)| name != "compensation");
        fields.push(("pivot".into(), Value::Bool(true)));
    };
    let invariant = "a step is called without its locks";
    lose_locks_around_begin(Protocol::Saga, |_| {}, invariant);
    lose_locks_around_begin(Protocol::Saga, start_with_pivot, invariant);
}

#[test]
fn a_last_resource_does_not_commit_if_the_locks_are_lost_while_its_transaction_begins() {
    let keep_one_store = |parts: &mut RequestParts| {
        parts.stores.truncate(1);
        parts.operations.truncate(1);
    };
    let invariant = "a last resource commits without fencing tokens";
    lose_locks_around_begin(Protocol::Transaction, keep_one_store, invariant);
}

#[test]
fn the_end_is_not_reported_before_the_last_result_is_recorded() {
    // The last result is that of a delivery, or that of the compensation of a saga's first step.
    for (protocol, work) in [(Protocol::Eventual, "execute"), (Protocol::Saga, "compensate")] {
        let run = |bug: Option<Bug>| {
            let play = move |world: &mut World, model: &Arc<Model>| {
                if let Some(bug) = bug {
                    bug.plant();
                }
                model.state().operations.entry("one:1".to_owned()).or_default().is_doomed = true;
                submit(world, model, "one", Some("key"));
                world.run_until("the last call", |_| {
                    let state = model.state();
                    state.operations.get("one:0").is_some_and(|it| it.told.contains_key(work))
                });
                world.stall(0, true);
                world.run_for(MOMENT);
                let repeated = submit(world, model, "one", Some("key"));
                let status = world.status(0, &id("one"));
                world.run_for(MOMENT);
                assert_eq!([repeated.get().is_some(), status.get().is_some()], [bug.is_some(); 2]);
                world.stall(0, false);
            };
            script(protocol, |_| {}, play)
        };
        run(None).unwrap();
        let flawed = run(Some(Bug::ReportsEndEarly)).unwrap_err();
        assert!(flawed.starts_with("the end was reported before the last result"), "{flawed}");
    }
}
