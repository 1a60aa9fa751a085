//! Random deadlocks: each requester holds a resource and requests another's. Each cycle has one
//! victim, and all other requests are granted.

use unanimity_core::model::lock::LockMode;

use super::action::{Action, Notice};
use super::{Comparison, RealTable};
use crate::random::Random;

const GRAPHS: u64 = 200;

/// The requester whose resource each one requests, never its own.
fn targets(random: &mut Random, requesters: usize) -> Vec<usize> {
    let other =
        |random: &mut Random, who: usize| (who + 1 + random.below(requesters - 1)) % requesters;
    (0..requesters).map(|who| other(random, who)).collect()
}

/// The youngest member of each cycle, where each requester waits for one other.
fn youngest_of_cycles(targets: &[usize]) -> Vec<usize> {
    let mut victims = Vec::new();
    for start in 0..targets.len() {
        let mut path = vec![start];
        let mut at = targets[start];
        while !path.contains(&at) {
            path.push(at);
            at = targets[at];
        }
        if at == start {
            victims.extend(path.iter().max());
        }
    }
    victims.sort_unstable();
    victims.dedup();
    victims
}

fn shuffled(random: &mut Random, count: usize) -> Vec<usize> {
    let mut order: Vec<usize> = (0..count).collect();
    for at in (1..count).rev() {
        order.swap(at, random.below(at + 1));
    }
    order
}

/// Victims release everything; then every requester that has both locks does.
fn release_everything(
    comparison: &mut Comparison<RealTable>,
    victims: &[usize],
    requesters: usize,
) -> Result<Vec<Notice>, String> {
    let mut notices = Vec::new();
    for who in victims {
        notices.extend(comparison.play(&Action::ReleaseAll { who: *who })?);
    }
    for _ in 0..requesters {
        let waiting: Vec<usize> =
            comparison.oracle.claims.iter().filter(|it| !it.is_held).map(|it| it.who).collect();
        let done = comparison.oracle.claims.iter().find(|it| !waiting.contains(&it.who));
        let Some(who) = done.map(|claim| claim.who) else { break };
        notices.extend(comparison.play(&Action::ReleaseAll { who })?);
    }
    Ok(notices)
}

mod long {
    use super::*;

    #[test]
    fn in_200_random_graphs_every_cycle_has_exactly_one_victim() {
        let mut cycles = 0;
        for seed in 0..GRAPHS {
            let mut random = Random::new(seed);
            let requesters = 2 + random.below(15);
            let targets = targets(&mut random, requesters);
            let mut comparison: Comparison<RealTable> = Comparison::of_real_table(Vec::new());
            let mode = LockMode::Exclusive;
            let request = |number: usize, who, on| {
                let (number, timeout, lease) = (number as u64, None, None);
                Action::Acquire { number, who, on, mode, timeout, lease }
            };
            let mut notices = Vec::new();
            for who in 0..requesters {
                notices
                    .extend(comparison.play(&request(who, who, who)).expect("nobody is there yet"));
            }
            for who in shuffled(&mut random, requesters) {
                let action = request(requesters + who, who, targets[who]);
                notices.extend(
                    comparison.play(&action).unwrap_or_else(|error| panic!("seed {seed}: {error}")),
                );
            }
            let mut victims: Vec<usize> = notices
                .iter()
                .filter_map(|line| match line {
                    Notice::Cycle { members, .. } => members.first().copied(),
                    _ => None,
                })
                .collect();
            victims.sort_unstable();
            assert_eq!(victims, youngest_of_cycles(&targets), "seed {seed}: {targets:?}");
            cycles += victims.len();
            let rest = release_everything(&mut comparison, &victims, requesters);
            notices.extend(rest.unwrap_or_else(|error| panic!("seed {seed}: {error}")));
            let granted = notices.iter().filter(|line| matches!(line, Notice::Granted(_))).count();
            assert_eq!(granted, 2 * requesters - victims.len(), "seed {seed}: all but the victims");
            assert!(comparison.subject.is_empty(), "seed {seed}");
        }
        println!("{cycles} circles in {GRAPHS} graphs");
        assert!(cycles >= 200);
    }
}
