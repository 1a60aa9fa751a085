//! Requests that share a batch get the same responses as from the local manager, one at a time.

use unanimity::locks::LockMode::{Exclusive, IntentExclusive, IntentShared, Shared};
use unanimity::locks::local::LocalLockManager;
use unanimity::locks::{LockManager, LockRequest};

use super::{TestDatabase, answer, at_once, call, request};
use crate::support::random::Random;
use crate::support::seed::{budgeted, seed, sized};

#[test]
fn locks_postgres_bursts_of_requests_are_granted_as_by_the_local_manager() {
    let database = TestDatabase::open();
    let process = database.manager();
    let mut random = Random::new(seed());
    let modes = [IntentShared, IntentExclusive, IntentExclusive, IntentShared, Shared, Exclusive];
    for round in budgeted(0..sized(40, 1_000)) {
        let (local, name) = (LocalLockManager::new(), format!("store-{round}"));
        for burst in 0..3 {
            let mut draw = |_| {
                let by = format!("{round}-{}", random.below(5));
                at_once(&name, modes[random.below(modes.len())], &by)
            };
            let requests: Vec<LockRequest> = (0..6).map(&mut draw).collect();
            let answers: Vec<_> = requests.iter().map(|it| process.begin(it.clone()).1).collect();
            for (asked, got) in requests.iter().zip(&answers) {
                let expected = call(|reply| {
                    local.acquire(asked.clone(), reply);
                });
                let (got, expected) = (answer(got).is_ok(), expected.is_ok());
                assert_eq!(got, expected, "burst {burst} of round {round}: {requests:#?}");
            }
        }
    }
}

#[test]
fn locks_postgres_a_burst_of_intent_locks_does_not_overtake_a_waiting_writer() {
    let database = TestDatabase::open();
    let process = database.manager();
    process.acquire(request("store", IntentExclusive, "first")).unwrap();
    let _waiting = process.wait(&database, request("store", Exclusive, "writer"));
    let late = |number| process.begin(at_once("store", IntentExclusive, &format!("{number}"))).1;
    for got in (0..8).map(late).collect::<Vec<_>>() {
        assert!(answer(&got).is_err());
    }
}
