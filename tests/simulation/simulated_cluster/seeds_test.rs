//! Runs the simulation with one process per seed, and checks that injected bugs are detected.
//!
//! `SEED=7` prints the trace of one run; `SEEDS=2000` runs that many.

use std::collections::BTreeMap;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use super::bugs::Bug;
use super::world::World;
use crate::base::seed::{first_seed, from_environment, sized};
use crate::base::simulated;

/// The minimum number of seeds for the gate and for the long suite. Both continue until all of
/// `HAPPENS` has occurred, the nightly suite only within `BUDGET`.
const SEEDS: (u64, u64) = (2, 12);
/// In the nightly suite, no seed starts after this time, even if an event has not occurred yet.
const BUDGET: Duration = Duration::from_secs(180);
/// From this seed, few runs are needed for all of `HAPPENS`.
const FIRST_IN_GATE: u64 = 9;
/// All of `HAPPENS` and `HAPPENS_RARELY` must occur within this many seeds.
const SEEDS_FOR_ALL: u64 = 400;
/// Each injected bug must be detected within this many seeds.
const SEEDS_FOR_A_BUG: u64 = 500;
/// So few seeds reveal these bugs that the search takes minutes. It only runs before a release.
const RARE_BUGS: [Bug; 2] = [Bug::LocksEndWithSession, Bug::AdoptionWithoutEpoch];
/// Events that must occur in at least one run for the runs to have the intended coverage.
const HAPPENS: &[&str] = &[
    "adopted",
    "crashes between calls",
    "cuts",
    "deadlocks",
    "deaths with lost writes",
    "granted",
    "lost",
    "reads",
    "sessions ended",
    "snapshots taken over",
    "stalls",
    "waits",
];
/// Only required if `SEEDS` exceeds `SEEDS_FOR_ALL`, because it occurs in one run out of forty.
const HAPPENS_RARELY: &[&str] = &["deposed"];
/// The environment variable with the arguments of a run.
const RUN: &str = "UNANIMITY_SIMULATED_RUN";

/// The last lines that a run prints.
#[derive(Debug, PartialEq, Eq)]
struct RunSummary {
    ended: String,
    counts: String,
}

/// Runs a seed in a separate process.
fn run(seed: u64, bug: Option<Bug>, is_traced: bool) -> Output {
    let itself = std::env::current_exe().expect("a program has a place");
    let bug = bug.map_or_else(String::new, |bug| format!("{bug:?}"));
    let mut command = Command::new(itself);
    command.args(["--exact", "simulated_cluster::seeds_test::one_run", "--nocapture"]);
    command.env(RUN, format!("{seed} {is_traced} {bug}"));
    command.output().expect("it can be started")
}

fn summary(output: &Output) -> RunSummary {
    let text = String::from_utf8_lossy(&output.stdout);
    let line = |name: &str| {
        let found = text.lines().find_map(|line| line.strip_prefix(name));
        found.map_or_else(
            || format!("the process ended: {}", String::from_utf8_lossy(&output.stderr)),
            |rest| rest.trim().to_owned(),
        )
    };
    RunSummary { ended: line("ended:"), counts: line("counts:") }
}

/// Performs a single run, if the environment requests one.
#[test]
fn one_run() {
    let Ok(asked) = std::env::var(RUN) else { return };
    let mut words = asked.split(' ');
    let mut next = || words.next().unwrap_or_default();
    let (seed, is_traced) = (next().parse().expect("a seed"), next() == "true");
    let bug = Bug::parse(next());
    // Use a new thread, which has not generated any random numbers yet.
    let done = std::thread::spawn(move || {
        simulated::begin(seed, bug.and_then(Bug::flaw));
        let mut world = World::new(seed, bug, is_traced);
        let ended = world.play();
        let monitor = world.monitor.lock();
        println!("{}", monitor.trace.as_deref().unwrap_or_default().join("\n"));
        println!("counts: {:?}", monitor.counts);
        println!("ended: {}", ended.err().unwrap_or_else(|| "well".to_owned()));
        drop(monitor);
        // `exit` runs no destructors.
        drop(std::fs::remove_dir_all(&world.folder));
        // This also stops the background threads of the simulated processes.
        std::process::exit(0);
    });
    assert!(done.join().is_ok(), "the run panicked");
}

#[test]
fn the_cluster_keeps_its_promises_under_crashes_partitions_stalls_and_loss() {
    if let Some(seed) = from_environment("SEED") {
        println!("{}", String::from_utf8_lossy(&run(seed, None, true).stdout));
        assert_eq!(summary(&run(seed, None, false)).ended, "well", "seed {seed}");
        return;
    }
    let asked = from_environment("SEEDS");
    let mut happened: BTreeMap<String, u64> = BTreeMap::new();
    let first = sized(FIRST_IN_GATE, first_seed());
    println!("seeds from {first}");
    let has_budget = sized(false, from_environment("UNANIMITY_TEST_ALL").is_none());
    let began = Instant::now();
    for (done, seed) in (0..).zip(first..) {
        let rare: &[&str] = if done < SEEDS_FOR_ALL { &[] } else { HAPPENS_RARELY };
        let awaited = HAPPENS.iter().chain(rare);
        let never: Vec<_> = awaited.filter(|what| !happened.contains_key(**what)).collect();
        let is_covered = done >= sized(SEEDS.0, SEEDS.1) && never.is_empty();
        let is_late = has_budget && began.elapsed() > BUDGET;
        if asked.map_or(is_covered || is_late, |seeds| done >= seeds) {
            println!("seeds {first}..{seed}: {happened:?}; in no run: {never:?}");
            return;
        }
        assert!(done < SEEDS_FOR_ALL || never.is_empty(), "in no run: {never:?}");
        let summary = summary(&run(seed, None, false));
        let counts: BTreeMap<String, u64> =
            serde_json::from_str(&summary.counts).unwrap_or_default();
        for (what, count) in counts {
            *happened.entry(what).or_default() += count;
        }
        if summary.ended != "well" {
            println!("{}", String::from_utf8_lossy(&run(seed, None, true).stdout));
            panic!("seed {seed}: {}; SEED={seed} tells it", summary.ended);
        }
    }
}

mod long {
    use super::*;

    #[test]
    fn a_seed_always_gives_the_same_run() {
        let (one, two) = (run(0, None, true).stdout, run(0, None, true).stdout);
        let (one, two) = (String::from_utf8_lossy(&one), String::from_utf8_lossy(&two));
        let changed = one.lines().zip(two.lines()).find(|(one, two)| one != two);
        assert_eq!(changed, None);
        assert_eq!(one.len(), two.len());
    }

    #[test]
    fn every_planted_bug_is_caught_by_the_expected_check() {
        let mut missed = Vec::new();
        let is_release = from_environment("UNANIMITY_TEST_ALL").is_some();
        for bug in Bug::ALL.into_iter().filter(|bug| is_release || !RARE_BUGS.contains(bug)) {
            let is_it = |ended: &str| bug.catches().iter().any(|words| ended.contains(words));
            let seeds = std::iter::once(bug.caught_at()).chain(0..SEEDS_FOR_A_BUG);
            let mut ends = seeds.map(|seed| (seed, summary(&run(seed, Some(bug), false)).ended));
            match ends.find(|(_, ended)| is_it(ended)) {
                Some((seed, ended)) => println!("{bug:?}: seed {seed}: {ended}"),
                None => missed.push(bug),
            }
        }
        assert!(missed.is_empty(), "not caught in {SEEDS_FOR_A_BUG} seeds: {missed:?}");
    }
}
