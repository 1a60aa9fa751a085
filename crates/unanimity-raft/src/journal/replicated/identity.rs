//! The identity of a cluster, which stores use to distinguish its prepared transactions from those
//! of other clusters.
//!
//! Two clusters may have the same name and use stores on the same server. A cluster created by this
//! release therefore gets a random number when it is bootstrapped, and its identity is its name
//! plus that number. Clusters created by version 0.1.0 have no such number. Their identity is just
//! the name, under which their prepared transactions are stored. A journal that is moved into a
//! cluster keeps its identity.
//!
//! Invariants: all services of a cluster use the same identity, because it is stored as the first
//! decision on a reserved id; the identity never changes.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use crate::base::reply::Reply;
use crate::cluster::{self, ClusterError, ReplicatedLog};
use crate::model::ids::{ClusterId, CoordinationId, ID_CHARACTERS_MAX};
use crate::model::outcome::Decision;
use crate::model::value::Value;
use crate::protocol::replica::{Answer, Command, IDENTITY, Replica, StandingDecision};

/// How long a journal waits for a node that is catching up, how often it asks, and logs that.
const CATCH_UP_WAIT: Duration = Duration::from_secs(1_800);
const CATCH_UP_PAUSE: Duration = Duration::from_millis(10);
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Reads the cluster's identity, or proposes one if it has none. Blocks until the cluster responds.
/// Returns `None` while a journal is being moved here.
pub(super) fn of(log: &dyn ReplicatedLog) -> Result<Option<ClusterId>, ClusterError> {
    let mut known = None;
    log.read_local(&mut |replica| known = known_identity(replica));
    if known.is_some() {
        return Ok(known);
    }
    let read = |it: &Replica| (known_identity(it), it.is_arriving(), it.last_order() > 0);
    let (known, is_arriving, is_used) =
        wait_for(|reply| log.read(Box::new(move |it| reply(cluster::query(it, read)))))?;
    if known.is_some() || is_arriving {
        return Ok(known);
    }
    let id = CoordinationId::new(IDENTITY).expect("the reserved id is within the length limit");
    // A cluster restored from a backup may have transactions prepared under its plain name.
    let (name, birth) = (log.cluster(), log.birth().filter(|_| !is_used));
    let own = birth.map_or_else(|| name.clone(), |birth| with_random_suffix(name, birth));
    let evidence = Value::from(own.as_str());
    let commands = vec![Command::Decide { id, decision: Decision::Commit, evidence }];
    let answers = wait_for(|reply| log.propose(commands, Reply::new(reply)))?;
    match answers.first() {
        Some(Answer::Standing(decision)) => Ok(Some(identity_in(decision).unwrap_or(own))),
        // A move has started since the read above.
        Some(Answer::No) => Ok(None),
        _ => {
            let message = "the cluster did not report its identity".to_owned();
            Err(ClusterError::Unknown { message })
        }
    }
}

/// Blocks while the node is catching up with its cluster. The next request reports other errors.
pub(super) fn wait_while_behind(log: &dyn ReplicatedLog, is_cancelled: &dyn Fn() -> bool) {
    let began = Instant::now();
    let mut next_report = Duration::ZERO;
    while began.elapsed() < CATCH_UP_WAIT
        && !is_cancelled()
        && let Err(error @ ClusterError::Behind { .. }) =
            wait_for(|reply| log.read(Box::new(move |it| reply(it.map(drop)))))
    {
        if began.elapsed() >= next_report {
            next_report += REPORT_INTERVAL;
            tracing::warn!("the journal opens once the node has caught up; {error}");
        }
        std::thread::sleep(CATCH_UP_PAUSE);
    }
}

/// Sends a request to the cluster, and blocks until the response arrives.
fn wait_for<T: Send + 'static>(
    request: impl FnOnce(Box<dyn FnOnce(Result<T, ClusterError>) + Send>),
) -> Result<T, ClusterError> {
    let (sender, answer) = mpsc::channel();
    request(Box::new(move |result| drop(sender.send(result))));
    answer.recv().unwrap_or(Err(ClusterError::Closed))
}

fn known_identity(replica: &Replica) -> Option<ClusterId> {
    replica.identity().and_then(|decision| identity_in(&decision))
}

fn identity_in(decision: &StandingDecision) -> Option<ClusterId> {
    decision.evidence.as_text().and_then(|text| ClusterId::new(text).ok())
}

fn with_random_suffix(name: &ClusterId, birth: u64) -> ClusterId {
    let number = format!("@{birth:016x}");
    let most = ID_CHARACTERS_MAX - number.len();
    let name: String = name.as_str().chars().take(most).collect();
    ClusterId::new(&format!("{name}{number}")).expect("the name was truncated to fit an id")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::memory::MemoryCluster;

    #[test]
    fn clusters_of_one_name_differ_from_their_birth_and_older_ones_keep_their_name() {
        let of_born = |birth| {
            let cluster = MemoryCluster::new();
            cluster.set_birth(birth);
            let first = of(&*cluster.node("one")).unwrap().unwrap();
            // What a node believes later changes nothing.
            cluster.set_birth(Some(9));
            cluster.restart();
            assert_eq!(of(&*cluster.node("two")), Ok(Some(first.clone())));
            first.to_string()
        };
        assert_eq!(of_born(None), "memory");
        assert_eq!(of_born(Some(7)), "memory@0000000000000007");
        assert_ne!(of_born(Some(7)), of_born(Some(8)));
    }

    #[test]
    fn opening_waits_for_a_node_that_is_catching_up_unless_it_is_cancelled() {
        for cancels in [false, true] {
            let (cluster, checks) = (MemoryCluster::new(), std::cell::Cell::new(0));
            let node = cluster.node("late");
            cluster.set_behind(true);
            let opened = super::super::ReplicatedJournal::open_unless(node, &|| {
                checks.set(checks.get() + 1);
                cluster.set_behind(cancels || checks.get() < 3);
                cancels && checks.get() >= 3
            });
            assert_eq!((opened.is_err(), checks.get() >= 3), (cancels, true));
        }
    }

    #[test]
    fn the_longest_name_has_room_for_the_number() {
        let name = ClusterId::new(&"\u{e9}".repeat(ID_CHARACTERS_MAX)).unwrap();
        let long = with_random_suffix(&name, u64::MAX);
        assert!(long.as_str().ends_with("@ffffffffffffffff"), "{long}");
    }
}
