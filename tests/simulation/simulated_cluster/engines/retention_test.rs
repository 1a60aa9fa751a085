//! Ids are used again as soon as they are free, while every process runs retention.
//!
//! Some calls that clear a store take seconds. The store checks that none of them reaches an open
//! coordination, and each request must leave exactly its own effect.

use std::time::Duration;

use crate::base::reply::Reply;
use crate::engine::planted::Bug;
use crate::model::outcome::TransactionState;

use super::network::{Report, Weather};
use super::work::{Fate, Kind, Work, variant_of};
use super::world::{World, simulate};

const PROCESSES: usize = 3;

fn reuse_ids(seed: u64, bug: Option<Bug>) -> Report {
    simulate(seed, (bug, false), |world| {
        world.options.retention = Some(Duration::from_millis(100));
        world.options.is_retention_configured = true;
        world.options.retention_interval = Duration::from_millis(100);
        world.network.set_weather(Weather { lost: 0, slow: 30 });
        (0..PROCESSES).for_each(|index| world.start(index));
        let kinds = [Kind::Transaction, Kind::Saga, Kind::Delivery];
        // Each id has its latest request, and whether the journal has had that.
        let mut latest = kinds.map(|kind| (Work::new(&format!("{kind:?}"), kind), true));
        while world.network.now() < Duration::from_secs(40) && !world.network.has_failed() {
            for (work, has_begun) in &mut latest {
                if world.facts(&work.id).is_some() {
                    *has_begun = true;
                    check_effect(world, work);
                } else if std::mem::take(has_begun) {
                    let fate = world.network.pick(&[Fate::Succeeds, Fate::IsRefused]);
                    *work = Work { fate, consistency: "session", ..work.other() };
                    world.network.count("reused ids");
                    let process = world.network.below(PROCESSES);
                    let submit = |it: &crate::engine::Coordinator| {
                        it.coordinate(work.parts(), None, Reply::new(drop));
                    };
                    world.process(process).call(submit);
                }
            }
            world.run_for(Duration::from_millis(20));
        }
    })
}

fn check_effect(world: &World, work: &Work) {
    let Some(end) = world.facts(&work.id).and_then(|it| it.end) else { return };
    let request = world.cluster.leader().replica.coordination(&work.id).unwrap().request.clone();
    for server in &world.servers {
        let has_effect = server.variant(&work.id) == Some(variant_of(&request));
        if has_effect != (end == TransactionState::Committed) {
            world.network.fail(format!("'{}' differs from the end of {work:?}", server.name));
        }
    }
}

#[test]
fn retention_never_reaches_a_later_request_with_the_same_id() {
    let mut reuses = 0;
    for seed in 0..4 {
        let report = reuse_ids(seed, None);
        assert_eq!(report.failure, None, "seed {seed}");
        reuses += report.counts["reused ids"];
    }
    assert!(reuses >= 40, "{reuses}");
}

#[test]
fn the_simulation_finds_a_round_that_clears_a_store_out_of_turn() {
    let failure = (0..20).find_map(|seed| reuse_ids(seed, Some(Bug::ClearsOutOfTurn)).failure);
    assert!(failure.as_ref().is_some_and(|it| it.contains("forgotten the open")), "{failure:?}");
}
