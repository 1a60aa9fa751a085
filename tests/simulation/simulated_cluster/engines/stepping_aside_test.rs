//! A process loses the journal, the consensus service or the lock server, and nothing else.
//!
//! Clients use a few keys in both processes. In addition to the usual checks, the healthy process
//! must be able to use every key again within 30 seconds, and the other must return by itself.

use std::time::Duration;

use crate::base::seed::{first_seed, from_environment, sized};
use crate::base::sync::lock;
use crate::engine::planted::Bug;
use crate::model::outcome::OutcomeKind;
use crate::protocol::stepping_aside::{Dependency, STEP_ASIDE_AFTER, TICK};

use super::network::Report;
use super::scripts_test::MOMENT;
use super::seeds_test::{check, is_caught};
use super::work::{Fate, Kind, Work};
use super::world::{World, simulate};

const BROKEN: usize = 0;
const HEALTHY: usize = 1;
const KEYS: [&str; 3] = ["ada", "bob", "eve"];
const WAIT_MAX: Duration = Duration::from_secs(30);
const BLOCKED: &str = "a key is still blocked";

impl World {
    /// Submits random work, with pauses of up to `pause_max` milliseconds. Returns when the broken
    /// process first got some.
    fn work_for(&mut self, time: Duration, pause_max: usize) -> Option<Duration> {
        let (until, mut first_use) = (self.network.now() + time, None);
        while self.network.now() < until && !self.network.has_failed() {
            let kind = self.network.pick(&[Kind::Transaction, Kind::Saga]);
            let work = Work {
                fate: self.network.pick(&[Fate::Succeeds, Fate::Succeeds, Fate::IsRefused]),
                resource: self.network.pick(&KEYS).to_owned(),
                ..Work::new(&format!("w{}", self.ids.len()), kind)
            };
            let process = self.network.pick(&[BROKEN, HEALTHY]);
            first_use = first_use.or((process == BROKEN).then(|| self.network.now()));
            self.submit(process, &work);
            let next = self.network.after(1, pause_max).min(until);
            self.run_for(next.saturating_sub(self.network.now()));
        }
        first_use
    }

    /// Checks that a process commits a change of each key within a few seconds.
    fn use_every_key(&mut self, process: usize, invariant: &str) {
        let told = KEYS.map(|key| {
            let id = format!("{key}-in-{process}");
            let work = Work { resource: key.to_owned(), ..Work::new(&id, Kind::Transaction) };
            (key, self.submit(process, &work))
        });
        self.run_for(Duration::from_secs(3));
        for (key, told) in told {
            let kind = told.get().and_then(Result::ok).map(|it| it.outcome.kind);
            if kind != Some(OutcomeKind::Committed) {
                self.network.fail(format!("{invariant}: {key}: {kind:?}"));
            }
        }
    }
}

fn play(world: &mut World, dependency: Dependency) {
    let dependencies = world.separate_dependencies();
    // Without the journal, a process cannot know how to finish what is tied to it.
    world.servers[1].is_untied.set(dependency == Dependency::Journal);
    world.start(HEALTHY);
    world.run_for(Duration::from_secs(2));
    world.start(BROKEN);
    world.run_for(Duration::from_secs(2));
    world.work_for(Duration::from_secs(1), 100);
    world.lose(BROKEN, dependency);
    let lost_at = world.network.now();
    if dependency == Dependency::Consensus && world.network.chance(20) {
        world.network.count("short outages");
        world.work_for(Duration::from_secs(15), 2_000);
    } else {
        if dependency == Dependency::Locks || world.network.chance(20) {
            // The half-broken process is the only one that can adopt this work.
            world.crash(HEALTHY);
            world.run_for(Duration::from_secs(5));
            world.start(HEALTHY);
        }
        let left = (lost_at + WAIT_MAX).saturating_sub(world.network.now());
        let first_use = world.work_for(left, 2_000);
        // An idle process blocks no key and does not call its journal, so its silence starts later.
        if let Some(at) = first_use.filter(|_| dependency == Dependency::Journal) {
            let due = at + STEP_ASIDE_AFTER + 2 * TICK;
            world.work_for(due.saturating_sub(world.network.now()), 2_000);
        }
        world.use_every_key(HEALTHY, BLOCKED);
    }
    world.end_faults();
    world.run_for(Duration::from_secs(15));
    world.use_every_key(BROKEN, "the process has not returned");
    if world.network.times("short outages") > 0 && world.network.times("adoptions") > 0 {
        world.network.fail("a short outage has moved work".to_owned());
    }
    for (id, decision) in lock(&dependencies.decisions).iter() {
        if world.facts(id).and_then(|it| it.decision).is_some_and(|it| it != *decision) {
            world.network.fail(format!("the journal contradicts the decision of {id}"));
        }
    }
}

fn run(dependency: Dependency, seed: u64, bug: Option<Bug>, is_traced: bool) -> Report {
    simulate(seed, (bug, is_traced), move |world| play(world, dependency))
}

fn check_loss_of(dependency: Dependency, happens: &[&str]) {
    let first = first_seed();
    let seeds = first..first + from_environment("SEEDS").unwrap_or(sized(30, 300));
    check(seeds, happens, |seed, is_traced| run(dependency, seed, None, is_traced));
    let run = |seed, bug, is_traced| run(dependency, seed, bug, is_traced);
    assert!(is_caught(Bug::NeverStepsAside, BLOCKED, 0..50, run));
}

#[test]
fn a_process_without_the_journal_blocks_nobody() {
    check_loss_of(Dependency::Journal, &["adoptions"]);
}

#[test]
fn a_process_that_is_idle_when_it_loses_the_journal_steps_aside_later() {
    assert_eq!(run(Dependency::Journal, 140_639_846, None, false).failure, None);
}

#[test]
fn a_process_without_the_consensus_service_blocks_nobody() {
    check_loss_of(Dependency::Consensus, &["adoptions", "short outages"]);
}

#[test]
fn a_process_without_the_lock_server_blocks_nobody() {
    check_loss_of(Dependency::Locks, &["adoptions"]);
}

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
