//! Deadlocks across processes: each is found in time, has one victim, and harms no other requester.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use unanimity::locks::LockMode::{Exclusive, Shared};
use unanimity::locks::{LockError, LockManager, LockRequest, RequesterId};
use unanimity::model::time::Timestamp;

use super::{Answer, PATIENCE, TestDatabase, now, request, requester};

#[test]
fn locks_postgres_a_deadlock_of_three_processes_has_one_victim() {
    let database = TestDatabase::open();
    let processes = [database.manager(), database.manager(), database.manager()];
    let names = ["a", "b", "c"];
    let start = now();
    let aged = |index: usize, request: LockRequest| {
        let age = Duration::from_secs([1, 3, 2][index]);
        LockRequest { working_since: Some(start + age), ..request }
    };
    for (index, process) in processes.iter().enumerate() {
        process.acquire(aged(index, request(names[index], Exclusive, names[index]))).unwrap();
    }
    let mut waits = Vec::new();
    for (index, process) in processes.iter().enumerate() {
        let wanted = names[(index + 1) % 3];
        waits.push(process.begin(aged(index, request(wanted, Exclusive, names[index]))).1);
    }
    let victim = waits[1].recv_timeout(PATIENCE).unwrap();
    let Err(LockError::Deadlock(deadlock)) = victim else { panic!("{victim:?}") };
    assert_eq!(deadlock.victim, requester("b"), "the youngest");
    assert_eq!(deadlock.cycle, ["b", "c", "a"].map(requester));
    assert_eq!(deadlock.resource.as_str(), "c");
    // The victim releases its locks, and the others proceed one by one.
    assert_eq!(processes[1].release_all("b"), 1);
    waits[0].recv_timeout(PATIENCE).unwrap().unwrap();
    assert_eq!(processes[0].release_all("a"), 2);
    waits[2].recv_timeout(PATIENCE).unwrap().unwrap();
    let reported: usize =
        processes.iter().map(|process| process.deadlocks.lock().unwrap().len()).sum();
    let listed: usize = processes.iter().map(|process| process.manager.deadlocks().len()).sum();
    assert_eq!((reported, listed), (1, 1), "the deadlock is reported once");
    database.wait_for("waits", "lock_wait_queue", 0);
}

#[test]
fn locks_postgres_two_upgraders_are_a_deadlock_and_the_protected_one_is_spared() {
    let database = TestDatabase::open();
    let (one, other) = (database.manager(), database.manager());
    let protected = |request: LockRequest| LockRequest { is_protected: true, ..request };
    one.acquire(request("r", Shared, "old")).unwrap();
    other.acquire(protected(request("r", Shared, "young"))).unwrap();
    let (_, first) = one.wait(&database, request("r", Exclusive, "old"));
    let (_, second) = other.begin(protected(request("r", Exclusive, "young")));
    let refused = first.recv_timeout(PATIENCE).unwrap();
    assert!(matches!(refused, Err(LockError::Deadlock(_))), "{refused:?}");
    one.release_all("old");
    second.recv_timeout(PATIENCE).unwrap().unwrap();
}

/// Pseudo-random numbers from a seed that is printed on failure.
struct Random(u64);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        usize::try_from(self.0 % end as u64).unwrap()
    }
}

/// A random permutation, in which each requester waits for the one at its index. A fixed point
/// waits for nobody. Each resource has at most one waiter, so cycles do not overlap.
fn shuffled(count: usize, random: &mut Random) -> Vec<usize> {
    let mut order: Vec<usize> = (0..count).collect();
    for at in (1..count).rev() {
        order.swap(at, random.below(at + 1));
    }
    order
}

/// The cycles of the permutation that are longer than one.
fn cycles_of(next: &[usize]) -> BTreeSet<BTreeSet<usize>> {
    let cycle = |start: usize| {
        let members =
            std::iter::successors(Some(start), |at| Some(next[*at]).filter(|at| *at != start));
        members.collect::<BTreeSet<usize>>()
    };
    (0..next.len()).map(cycle).filter(|cycle| cycle.len() > 1).collect()
}

#[test]
fn locks_postgres_random_graphs_have_one_victim_for_each_cycle() {
    let database = TestDatabase::open();
    let processes = [database.manager(), database.manager(), database.manager()];
    let mut victims_of_all = 0;
    for seed in 1..=20 {
        println!("seed {seed}");
        let mut random = Random(seed * 0x9e37_79b9);
        let count = 3 + random.below(6);
        let next = shuffled(count, &mut random);
        let name = |at: usize| format!("graph{seed}/{at}");
        let base = Timestamp(1_000_000);
        let ages: Vec<usize> = (0..count).map(|at| random.below(1_000) * 16 + at).collect();
        let aged = |at: usize, request: LockRequest| LockRequest {
            working_since: Some(base + Duration::from_micros(ages[at] as u64)),
            ..request
        };
        let process = |at: usize| &processes[at % 3];
        for at in 0..count {
            process(at).acquire(aged(at, request(&name(at), Exclusive, &name(at)))).unwrap();
        }
        let waiters = (0..count).filter(|at| next[*at] != *at);
        let waits: BTreeMap<usize, Answer> = waiters
            .map(|at| {
                let request = aged(at, request(&name(next[at]), Exclusive, &name(at)));
                (at, process(at).begin(request).1)
            })
            .collect();
        (0..count).filter(|at| next[*at] == *at).for_each(|at| {
            process(at).release_all(&name(at));
        });
        let expected: BTreeSet<usize> = cycles_of(&next)
            .into_iter()
            .map(|cycle| cycle.into_iter().max_by_key(|at| ages[*at]).unwrap())
            .collect();
        let mut victims = BTreeSet::new();
        let mut open: BTreeSet<usize> = waits.keys().copied().collect();
        let until = Instant::now() + PATIENCE;
        while !open.is_empty() {
            assert!(Instant::now() < until, "seed {seed}: stuck {open:?} of {next:?}");
            for at in open.clone() {
                let Ok(answer) = waits[&at].try_recv() else { continue };
                if let Err(error) = answer {
                    let LockError::Deadlock(deadlock) = error else {
                        panic!("seed {seed}: {error}")
                    };
                    assert_eq!(deadlock.victim, RequesterId::new(&name(at)).unwrap());
                    victims.insert(at);
                }
                open.remove(&at);
                process(at).release_all(&name(at));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        assert_eq!(victims, expected, "seed {seed}: {next:?} {ages:?}");
        victims_of_all += victims.len();
    }
    let reported: usize =
        processes.iter().map(|process| process.deadlocks.lock().unwrap().len()).sum();
    assert_eq!(reported, victims_of_all, "each deadlock is reported once");
    assert_eq!(database.count("distributed_locks") + database.count("lock_wait_queue"), 0);
}
