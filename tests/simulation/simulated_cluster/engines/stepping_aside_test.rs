//! A process whose journal stops responding to reads, while its lock session stays alive.

use std::time::Duration;

use crate::engine::planted::Bug;

use super::network::Report;
use super::scripts_test::MOMENT;
use super::work::{Fate, Kind, Work};
use super::world::{World, simulate};

/// The number of a coordination's locks, and how many of them belong to the session of process 0.
fn locks_of(world: &mut World, work: &Work) -> (usize, usize) {
    let instance = world.process(0).host.instance.clone();
    let leader = world.cluster.leader();
    let locks = leader.exclusive_locks(&work.id);
    let ids = locks.iter().filter_map(|lock| lock.lock_id.as_ref());
    (locks.len(), ids.filter(|id| leader.replica.holder_of(id) == Some(&instance)).count())
}

fn lose_the_journal(bug: Option<Bug>) -> Report {
    simulate(0, (bug, true), move |world| {
        world.start(0);
        world.run_for(MOMENT);
        let work = Work { fate: Fate::Parks, ..Work::new("parked", Kind::Saga) };
        world.submit(0, &work);
        let is_parked =
            |world: &World| world.facts(&work.id).is_some_and(|it| !it.parked.is_empty());
        world.run_until("it parks", is_parked);
        world.run_for(MOMENT);
        let (count, _) = locks_of(world, &work);
        let mut seen = Vec::new();
        for (is_lost, seconds) in [(true, 15), (true, 10), (false, 5)] {
            world.process(0).node.holds_reads.set(is_lost);
            world.run_for(Duration::from_secs(seconds));
            seen.push(locks_of(world, &work));
        }
        if bug.is_none() {
            assert!(count > 0);
            assert_eq!(seen, [(count, count), (count, 0), (count, count)]);
        }
    })
}

#[test]
fn a_process_without_its_journal_orphans_its_locks_and_takes_them_back() {
    let report = lose_the_journal(None);
    assert_eq!(report.failure, None, "\n{}", report.trace.join("\n"));
}

#[test]
fn locks_that_are_freed_instead_of_orphaned_are_found() {
    let failure = lose_the_journal(Some(Bug::FreesLocksWhenAside)).failure.unwrap_or_default();
    assert!(failure.contains("without its lock"), "{failure}");
}
