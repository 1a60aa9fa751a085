//! The identity of a cluster, by which stores tell its prepared transactions from those of others.
//!
//! Two clusters may have the same name, and stores on the same server. A cluster that this version
//! begins has a random number from its birth, and its identity is the name with that number.
//! Version 0.1.0 began clusters without one: their identity is the name, by which their prepared
//! transactions are found. A journal that is moved into a cluster keeps its identity.
//!
//! Invariants: all services of a cluster use one identity, because it is kept as the first decision
//! on an id that no coordination has; it never changes.

use std::sync::mpsc;

use crate::base::reply::Reply;
use crate::cluster::{ClusterError, ReplicatedLog};
use crate::model::ids::{ClusterId, CoordinationId, ID_CHARACTERS_MAX};
use crate::model::outcome::Decision;
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::protocol::replica::{Answer, Command, IDENTITY, Replica, Rules, StandingDecision};

/// Reads the identity of the cluster, or decides it. Blocks until the cluster has answered.
/// `None` while a journal is being moved here.
pub(super) fn of(log: &dyn ReplicatedLog) -> Result<Option<ClusterId>, ClusterError> {
    let mut known = None;
    log.read_local(&mut |replica| known = known_identity(replica));
    if known.is_some() {
        return Ok(known);
    }
    let read = |it: &Replica| (known_identity(it), it.is_arriving(), it.last_order() > 0);
    let (known, is_arriving, is_used) =
        wait_for(|reply| log.read(Box::new(move |it| reply(it.map(read)))))?;
    if known.is_some() || is_arriving {
        return Ok(known);
    }
    let id = CoordinationId::new(IDENTITY).expect("it has fewer characters than ids may have");
    // A cluster that was begun with a backup may have transactions prepared under its name.
    let (name, birth) = (log.cluster(), log.birth().filter(|_| !is_used));
    let own = birth.map_or_else(|| name.clone(), |birth| with_number(name, birth));
    let evidence = Value::from(own.as_str());
    let mut commands = vec![Command::Decide { id, decision: Decision::Commit, evidence }];
    if birth.is_some() {
        // Version 0.1.0 knows clusters by their name alone. It cannot read this, so none of its
        // nodes takes part.
        commands.push(Command::ForgetThese { ids: Vec::new(), before: Timestamp::default() });
    }
    if log.rules() >= Rules::EVENTS {
        // The leader would do it a moment later, and the first request may need it.
        commands.push(Command::Upgrade { rules: log.rules() });
    }
    let answers = wait_for(|reply| log.propose(commands, Reply::new(reply)))?;
    match answers.first() {
        Some(Answer::Standing(decision)) => Ok(Some(identity_in(decision).unwrap_or(own))),
        // A move has begun since the read.
        Some(Answer::No) => Ok(None),
        _ => {
            let message = "it does not say what identifies it".to_owned();
            Err(ClusterError::Unknown { message })
        }
    }
}

/// Sends a request to the cluster, and blocks until it is answered.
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

fn with_number(name: &ClusterId, birth: u64) -> ClusterId {
    let number = format!("@{birth:016x}");
    let most = ID_CHARACTERS_MAX - number.len();
    let name: String = name.as_str().chars().take(most).collect();
    ClusterId::new(&format!("{name}{number}")).expect("it is as long as an id may be")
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
    fn the_longest_name_has_room_for_the_number() {
        let name = ClusterId::new(&"\u{e9}".repeat(ID_CHARACTERS_MAX)).unwrap();
        let long = with_number(&name, u64::MAX);
        assert!(long.as_str().ends_with("@ffffffffffffffff"), "{long}");
    }
}
