//! Checks many threads on two journals that share a file against a model. The seed is printed.
//!
//! The model: for each id, exactly one begin and one decision win, and every caller is informed of
//! the winner.

use std::collections::HashMap;

use super::*;
use crate::db::segments::SegmentSizes;

const THREADS: u64 = 4;
const STEPS: u64 = 150;
const NAMES: u64 = 60;

/// A small custom generator, so that a seed always produces the same numbers.
pub(super) struct Rng(pub(super) u64);

impl Rng {
    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }
}

type Told = (CoordinationId, Record, Answer);

/// The work of one thread: appends random records and collects the responses.
fn play(journal: &SqliteJournal, seed: u64) -> Vec<Append> {
    let mut rng = Rng(seed);
    let mut sent = Vec::new();
    for step in 0..STEPS {
        let mut batch = Vec::new();
        for index in 0..=rng.below(3) {
            let name = format!("c{}", rng.below(NAMES));
            let record = match rng.below(5) {
                0..=1 => begin(journal, &name),
                2 => decide(Decision::Commit),
                3 => decide(Decision::Abort),
                _ => end(Decision::Commit),
            };
            let durability =
                if rng.below(4) == 0 { Durability::Accepted } else { Durability::Forced };
            // Two begins of one process with the same time would be one submission.
            let at = i64::try_from((step * THREADS + seed % THREADS) * 3 + index).unwrap();
            batch.push(append(&name, at, record, durability));
        }
        sent.extend(batch.clone());
        journal.append(&mut batch);
        match rng.below(40) {
            0 => drop(wait(|reply| journal.history(everything(), reply)).unwrap()),
            1 => drop(wait(|reply| journal.find(id("c1"), reply)).unwrap()),
            _ => {}
        }
    }
    sent
}

fn collect(client: &Client, sent: Vec<Append>) -> Vec<Told> {
    let mut waiting: HashMap<u64, Append> = sent.into_iter().map(|a| (a.token, a)).collect();
    let mut told = Vec::new();
    while !waiting.is_empty() {
        let (token, answer) = client.answer();
        let append = waiting.remove(&token).expect("one answer for each");
        told.push((append.id, append.record, answer));
    }
    told
}

fn check(told: &[Told], client: &Client) {
    let mut begun = HashMap::new();
    let mut decided = HashMap::new();
    for (id, record, answer) in told {
        match (record, answer) {
            (Record::Begin { owner, .. }, Answer::Recorded) => {
                assert!(begun.insert(id, owner).is_none(), "{id} began twice");
            }
            (Record::Decision { decision, .. }, Answer::Recorded) => {
                assert!(decided.insert(id, *decision).is_none(), "{id} was decided twice");
            }
            _ => {}
        }
    }
    for (id, record, answer) in told {
        match (record, answer) {
            (_, Answer::Exists(stored)) => assert_eq!(Some(&&stored.owner), begun.get(id)),
            (_, Answer::Decided(standing)) => assert_eq!(Some(standing), decided.get(id), "{id}"),
            (_, Answer::Recorded)
            | (Record::Decision { .. } | Record::End { .. }, Answer::Failed(_)) => {}
            other => panic!("{id}: {other:?}"),
        }
    }
    for (id, owner) in &begun {
        let stored = client.find(id.as_str()).expect("what began is found");
        assert_eq!((&&stored.owner, stored.decision), (owner, decided.get(*id).copied()), "{id}");
    }
    assert_eq!(client.history(everything()).len(), begun.len());
}

#[test]
fn whatever_threads_and_processes_append_the_first_stands_and_all_are_told() {
    let base = crate::base::seed::seed();
    for seed in base..base + crate::base::seed::sized(1, 4) {
        println!("seed {seed}");
        let (_folder, path) = folder();
        let options = JournalOptions {
            batch_size_max: 7,
            projection_due: 50,
            projection_backlog_max: 100,
            segments: SegmentSizes { first: 8 << 10, most: 32 << 10, total: None },
            projection_chunk: 11,
            projection_idle: Duration::from_millis(1),
            ..JournalOptions::default()
        };
        let clients = [0, 1].map(|_| Client::with(&path, options.clone()));
        let told = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..THREADS)
                .map(|thread| {
                    let journal = clients[usize::from(thread % 2 == 1)].journal.clone();
                    scope.spawn(move || play(&journal, seed.wrapping_mul(THREADS) + thread))
                })
                .collect();
            let sent: Vec<_> = threads.into_iter().map(|t| t.join().unwrap()).collect();
            let mut shares = [Vec::new(), Vec::new()];
            for (index, share) in sent.into_iter().enumerate() {
                shares[index % 2].extend(share);
            }
            let [first, second] = shares;
            let mut told = collect(&clients[0], first);
            told.extend(collect(&clients[1], second));
            told
        });
        for client in &clients {
            check(&told, client);
        }
        drop(clients);
        check(&told, &Client::open(&path));
    }
}
