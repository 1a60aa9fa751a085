//! Tests a cluster's guarantees with three nodes in one process, under partitions and crashes.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, pending, ready};

use super::message;
use super::node::{State, read_index};
use super::test_kit::*;
use super::transport::{Handler, PeerAddress};
use super::types::{Metrics, Payload, Vote, number};
use crate::base::reply::answer_of;
use crate::cluster::{ClusterError, QuorumLost, ReplicaListener, ReplicatedLog};
use crate::consensus::{Consensus, DecisionStatus, Proposal};
use crate::model::outcome::Decision::{Abort, Commit};
use crate::model::value::Value;
use crate::protocol::replica::{Answer, Command, Effect, Replica};

#[tokio::test(start_paused = true)]
async fn the_first_decision_wins_on_every_node() {
    let cluster = Cluster::in_memory().of_three().await;
    assert_eq!(decided(cluster.node("a"), "x", Commit).await, Ok(Commit));
    for node in cluster.nodes.values() {
        assert_eq!(decided(node, "x", Abort).await, Ok(Commit));
        assert_eq!(read(node, "x").await.unwrap().unwrap().decision, Commit);
        assert_eq!(read(node, "nobody").await, Ok(None));
    }
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn concurrent_calls_share_a_proposal_and_get_their_own_answers() {
    let cluster = Cluster::in_memory().of_three().await;
    let leader = cluster.leader().await;
    let follower = Arc::clone(cluster.node(cluster.others(&leader)[0]));
    let before = *follower.inner.applied.index().borrow();
    let calls = (0..400).map(|number| {
        let node = Arc::clone(&follower);
        tokio::spawn(async move {
            let decision = if number % 3 == 0 { Abort } else { Commit };
            let (one, two) = (format!("x{number}"), format!("y{number}"));
            let commands = vec![decide(&one, decision), decide(&two, Commit)];
            let answers = propose(&node, commands).await.unwrap();
            let decisions: Vec<_> = answers
                .iter()
                .map(|answer| match answer {
                    Answer::Standing(standing) => standing.decision,
                    other => panic!("{other:?}"),
                })
                .collect();
            assert_eq!(decisions, [decision, Commit]);
        })
    });
    for call in calls.collect::<Vec<_>>() {
        call.await.unwrap();
    }
    let entries = *follower.inner.applied.index().borrow() - before;
    assert!(entries < 200, "{entries} entries for 400 calls");
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn consensus_reports_taken_only_for_the_standing_decision() {
    let cluster = Cluster::in_memory().of_three().await;
    let node = cluster.node("b");
    let votes = |vote: &str| Value::Map(vec![("left".into(), Value::from(vote))]);
    let evidence = Value::Map(vec![("votes".into(), votes("READ_ONLY"))]);
    let propose = async |decision| {
        answer_of(|reply| Consensus::propose(&**node, &id("x"), decision, evidence.clone(), reply))
            .await
    };
    assert_eq!(propose(Abort).await, Proposal::Taken);
    assert_eq!(propose(Commit).await, Proposal::NotTaken);
    assert_eq!(propose(Abort).await, Proposal::Taken);
    let read = async |name| {
        let node = cluster.node("c");
        answer_of(|reply| Consensus::read(&**node, &id(name), reply)).await
    };
    let read_only = vec![crate::model::ids::StoreName::new("left").unwrap()];
    assert_eq!(read("x").await, DecisionStatus::Decided { decision: Abort, read_only });
    assert_eq!(read("y").await, DecisionStatus::Open);
    cluster.close().await;
}

/// Records notifications about reaching or losing the majority.
#[derive(Default)]
struct Recorder {
    received: Mutex<Vec<bool>>,
    came: tokio::sync::Notify,
    replaced: Mutex<usize>,
    missing: Mutex<Vec<String>>,
}

impl ReplicaListener for Recorder {
    fn effects_applied(&self, _: &[Effect]) {}

    fn snapshot_installed(&self, _: &Replica) {
        *self.replaced.lock().unwrap() += 1;
    }

    fn quorum_changed(&self, lost: Option<&QuorumLost>) {
        if let Some(lost) = lost {
            self.missing.lock().unwrap().clone_from(&lost.unreachable);
        }
        self.received.lock().unwrap().push(lost.is_none());
        self.came.notify_one();
    }
}

impl Recorder {
    async fn hears(&self, is_well: bool) {
        let received = async {
            while self.received.lock().unwrap().last() != Some(&is_well) {
                self.came.notified().await;
            }
        };
        tokio::time::timeout(BOUND, received).await.expect("it hangs");
    }
}

#[tokio::test(start_paused = true)]
async fn a_minority_decides_nothing_and_reports_the_lost_quorum() {
    let cluster = Cluster::in_memory().of_three().await;
    assert_eq!(decided(cluster.node("a"), "before", Commit).await, Ok(Commit));
    for role in ["leader", "follower"] {
        let leader = cluster.leader().await;
        let alone = if role == "leader" { leader } else { cluster.others(&leader)[0].to_owned() };
        let listener = Arc::new(Recorder::default());
        cluster.node(&alone).listen(listener.clone());
        cluster.net.isolate(&alone);
        listener.hears(false).await;
        let name = format!("while {role} is alone");
        let refused = decided(cluster.node(&alone), &name, Abort).await;
        assert!(matches!(refused, Err(ClusterError::NoQuorum { .. })), "{role}: {refused:?}");
        assert!(matches!(
            read(cluster.node(&alone), "before").await,
            Err(ClusterError::NoQuorum { .. })
        ));
        let others = cluster.others(&alone);
        cluster.leader_among(&others).await;
        // The majority continues, unaffected by what was proposed to the minority.
        assert_eq!(decided(cluster.node(others[0]), &name, Commit).await, Ok(Commit));
        cluster.net.heal();
        listener.hears(true).await;
        assert_eq!(read(cluster.node(&alone), &name).await.unwrap().unwrap().decision, Commit);
    }
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_returns_deposes_no_leader() {
    let cluster = Cluster::in_memory().of_three().await;
    let leader = cluster.leader().await;
    let (follower, term) = (cluster.others(&leader)[0], cluster.node(&leader).status_now().term);
    cluster.net.isolate(follower);
    tokio::time::sleep(cluster.election_timeout * 20).await;
    assert_eq!(cluster.node(follower).status_now().leader, None);
    assert_eq!(decided(cluster.node(&leader), "meanwhile", Commit).await, Ok(Commit));
    cluster.net.heal();
    tokio::time::sleep(cluster.election_timeout * 5).await;
    assert_eq!(decided(cluster.node(follower), "meanwhile", Abort).await, Ok(Commit));
    for node in cluster.nodes.values() {
        let status = node.status_now();
        assert_eq!((status.term, status.leader.as_ref()), (term, Some(&leader)));
    }
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_hands_over_once_and_only_if_a_majority_cannot_call_it() {
    let cluster = Cluster::in_memory().of_three().await;
    let old = cluster.leader().await;
    let (others, term) = (cluster.others(&old), cluster.node(&old).status_now().term);
    let block = |from: &str, to: &str| {
        cluster.net.blocked.lock().unwrap().insert((from.to_owned(), to.to_owned()));
    };
    let leaders_later = async || {
        tokio::time::sleep(cluster.election_timeout * 20).await;
        let statuses = others.iter().map(|it| cluster.node(it).status_now());
        statuses.map(|it| (it.term, it.leader.unwrap())).collect::<Vec<_>>()
    };
    let unchanged = vec![(term, old.clone()); 2];
    block(others[0], &old);
    assert_eq!(leaders_later().await, unchanged);
    // Neither follower could be elected.
    block(others[0], others[1]);
    block(others[1], &old);
    assert_eq!(leaders_later().await, unchanged);

    cluster.net.blocked.lock().unwrap().retain(|(_, to)| *to == old);
    let new = leaders_later().await;
    assert_ne!(new[0].1, old);
    assert_eq!(new, vec![(term + 1, new[0].1.clone()); 2]);
    for other in &others {
        assert_eq!(decided(cluster.node(other), "x", Commit).await, Ok(Commit));
    }
    assert_eq!(leaders_later().await, new);
    cluster.net.blocked.lock().unwrap().clear();
    assert_eq!(leaders_later().await, new);
    assert_eq!(decided(cluster.node(&old), "x", Abort).await, Ok(Commit));
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_new_listener_is_notified_of_a_lost_quorum_and_the_missing_nodes() {
    let cluster = Cluster::in_memory().of_three().await;
    let alone = cluster.leader().await;
    let (early, late) = (Arc::new(Recorder::default()), Arc::new(Recorder::default()));
    cluster.node(&alone).listen(early.clone());
    cluster.net.isolate(&alone);
    early.hears(false).await;
    assert_eq!(*early.missing.lock().unwrap(), cluster.others(&alone));
    cluster.node(&alone).listen(late.clone());
    assert_eq!(*late.received.lock().unwrap(), [false]);
    assert_eq!(*late.missing.lock().unwrap(), cluster.others(&alone));
    cluster.net.heal();
    late.hears(true).await;
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn proposals_to_a_cut_off_leader_are_unknown_and_one_decision_stands() {
    let cluster = Cluster::in_memory().of_three().await;
    let old = cluster.isolate_leader().await;
    // This entry reaches no other node.
    let asked = decided(cluster.node(&old), "x", Abort);
    let others = cluster.others(&old);
    let meanwhile = async {
        cluster.leader_among(&others).await;
        decided(cluster.node(others[0]), "x", Commit).await
    };
    let (lost, stands) = tokio::join!(asked, meanwhile);
    assert_eq!(stands, Ok(Commit));
    assert!(matches!(lost, Err(ClusterError::Unknown { .. })), "{lost:?}");
    cluster.net.heal();
    for node in cluster.nodes.values() {
        let standing = loop {
            // The old leader may need a moment to learn about the new one.
            if let Ok(standing) = read(node, "x").await {
                break standing;
            }
            tokio::time::sleep(node.inner.retry_pause()).await;
        };
        assert_eq!(standing.unwrap().decision, Commit);
    }
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn acknowledged_decisions_survive_crashes_of_leaders() {
    let mut cluster = Cluster::on_disk().of_three().await;
    let mut acknowledged = Vec::new();
    for round in 0..4 {
        let leader = cluster.leader().await;
        for number in 0..5 {
            let name = format!("{round}-{number}");
            let node = cluster.nodes.values().nth(number % 3).unwrap();
            assert_eq!(decided(node, &name, Commit).await, Ok(Commit));
            acknowledged.push(name);
        }
        cluster.crash(&leader).await;
        let name = format!("{round} without {leader}");
        let other = cluster.others(&leader)[0].to_owned();
        // A proposal that was in flight when the leader crashed is retried.
        assert_eq!(decided(cluster.node(&other), &name, Commit).await, Ok(Commit));
        acknowledged.push(name);
        cluster.start(&leader, &["a", "b", "c"]).await;
    }
    for node in cluster.nodes.values() {
        for name in &acknowledged {
            assert_eq!(decided(node, name, Abort).await, Ok(Commit), "{name}");
        }
    }
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_cluster_restarts_from_its_disks_and_refuses_another_name() {
    let mut cluster = Cluster::on_disk().of_three().await;
    assert_eq!(decided(cluster.node("a"), "x", Commit).await, Ok(Commit));
    let term = cluster.node("a").status().await.unwrap().term;
    for id in ["a", "b", "c"] {
        cluster.crash(id).await;
    }
    for id in ["a", "b", "c"] {
        cluster.start(id, &["a", "b", "c"]).await;
    }
    cluster.leader().await;
    assert_eq!(decided(cluster.node("c"), "x", Abort).await, Ok(Commit));
    let status = cluster.node("c").status().await.unwrap();
    assert!(status.term >= term, "a vote was forgotten");
    assert_eq!(status.members.len(), 3);
    assert!(status.last_applied <= status.commit_index && status.trouble.is_none());
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_node_with_a_failed_disk_stops_and_the_others_continue() {
    let cluster = Cluster::on_disk().of_three().await;
    let leader = cluster.leader().await;
    let node = cluster.node(&leader);
    assert_eq!(decided(node, "before", Commit).await, Ok(Commit));
    node.inner.log.fail_disk();
    // Otherwise the two followers could commit the entry before the leader's sync has failed.
    cluster.net.isolate(&leader);
    let answer = decided(node, "x", Commit).await;
    cluster.net.heal();
    assert!(matches!(answer, Err(ClusterError::Unknown { .. } | ClusterError::Stopped { .. })));
    let stopped = decided(node, "y", Commit).await;
    assert!(matches!(stopped, Err(ClusterError::Stopped { .. })), "{stopped:?}");
    assert_eq!(node.status().await.unwrap().state, "shutdown");
    let others = cluster.others(&leader);
    let goes_on = decided(cluster.node(others[0]), "y", Abort).await;
    assert_eq!(goes_on, Ok(Abort));
    assert_eq!(read(cluster.node(others[1]), "before").await.unwrap().unwrap().decision, Commit);
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_lagging_node_receives_a_snapshot_and_logs_stay_short() {
    let mut cluster = Cluster::on_disk();
    cluster.threshold = 20;
    let cluster = cluster.of_three().await;
    let leader = cluster.leader().await;
    let late = cluster.others(&leader)[0].to_owned();
    let listener = Arc::new(Recorder::default());
    cluster.node(&late).listen(listener.clone());
    cluster.net.isolate(&late);
    for number in 0..80 {
        let name = format!("x{number}");
        assert_eq!(decided(cluster.node(&leader), &name, Commit).await, Ok(Commit));
    }
    let node = cluster.node(&leader);
    let compacted = wait(node, |metrics| metrics.purged.is_some_and(|id| id.index > 50)).await;
    assert!(compacted.snapshot >= compacted.purged);
    cluster.net.heal();
    level(cluster.node(&late), node).await;
    assert_eq!(read(cluster.node(&late), "x0").await.unwrap().unwrap().decision, Commit);
    assert!(*listener.replaced.lock().unwrap() > 0, "by a snapshot");
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_of_several_parts_arrives_after_an_interruption() {
    let cluster = Cluster::in_memory().of_three().await;
    let leader = cluster.leader().await;
    let (node, late) = (cluster.node(&leader), cluster.others(&leader)[0]);
    cluster.net.isolate(late);
    for number in 0..3 {
        let (id, evidence) = (id(&format!("x{number}")), Value::Text("x".repeat(800_000).into()));
        propose(node, vec![Command::Decide { id, decision: Commit, evidence }]).await.unwrap();
    }
    let last = *node.inner.applied.index().borrow();
    wait(node, |metrics| metrics.purged.is_some_and(|id| id.index >= last)).await;
    *cluster.net.time_per_byte.lock().unwrap() = Duration::from_nanos(100);
    cluster.net.heal();
    let has_part = async {
        while cluster.node(late).inner.partial_snapshot.lock().unwrap().is_none() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(BOUND, has_part).await.expect("it hangs");
    // As if the node had restarted.
    *cluster.node(late).inner.partial_snapshot.lock().unwrap() = None;
    level(cluster.node(late), node).await;
    assert_eq!(read(cluster.node(late), "x0").await.unwrap().unwrap().decision, Commit);
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn nodes_are_added_and_removed_and_ids_are_never_reused() {
    let mut cluster = Cluster::on_disk();
    cluster.start("a", &["a"]).await;
    assert_eq!(decided(cluster.node("a"), "x", Commit).await, Ok(Commit));
    for (id, list) in [("b", vec!["a", "b"]), ("c", vec!["a", "b", "c"])] {
        cluster.start(id, &list).await;
        assert_eq!(cluster.node("a").status().await.unwrap().members.len(), list.len() - 1);
        cluster.node("a").add_node(&address(id)).await.unwrap();
        // Adding a node is idempotent.
        cluster.node("a").add_node(&address(id)).await.unwrap();
        level(cluster.node(id), cluster.node("a")).await;
    }
    assert_eq!(decided(cluster.node("c"), "x", Abort).await, Ok(Commit));
    let voters = cluster.node("a").status().await.unwrap().members;
    assert!(voters.len() == 3 && voters.iter().all(|member| member.is_voter));
    // A cluster of three tolerates one failure.
    cluster.crash("a").await;
    cluster.leader_among(&["b", "c"]).await;
    assert_eq!(decided(cluster.node("b"), "y", Commit).await, Ok(Commit));
    cluster.start("a", &["a"]).await;
    level(cluster.node("a"), cluster.node("b")).await;

    cluster.leader().await;
    cluster.node("b").remove_node("c").await.unwrap();
    cluster.node("b").remove_node("c").await.unwrap();
    let members = cluster.node("b").status().await.unwrap().members;
    assert_eq!(members.len(), 2);
    let elsewhere = PeerAddress { port: 9, ..address("c") };
    let refused = cluster.node("a").add_node(&elsewhere).await.unwrap_err().to_string();
    assert!(refused.contains("was removed") && refused.contains("another id"), "{refused}");
    // One node runs as a separate cluster, and the other is not running.
    cluster.start("d", &["d"]).await;
    wait(cluster.node("d"), |metrics| metrics.current_leader.is_some()).await;
    let refused = cluster.node("a").add_node(&address("d")).await.unwrap_err().to_string();
    assert!(refused.contains("already belongs to a cluster"), "{refused}");
    let refused = cluster.node("a").add_node(&address("e")).await.unwrap_err().to_string();
    assert!(refused.contains("start it first"), "{refused}");
    let unknown = cluster.node("a").remove_node("nobody").await.unwrap_err().to_string();
    assert!(unknown.contains("not a member of the cluster"), "{unknown}");
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_change_that_would_cost_the_majority_changes_nothing() {
    let mut cluster = Cluster::on_disk().of_three().await;
    let leader = cluster.leader().await;
    let (one, two) = (cluster.others(&leader)[0].to_owned(), cluster.others(&leader)[1].to_owned());
    cluster.crash(&two).await;
    // The remaining two nodes would both be needed for a majority.
    let refused = cluster.node(&leader).remove_node(&one).await.unwrap_err().to_string();
    assert!(refused.contains("nothing was changed") && refused.contains(&two), "{refused}");
    cluster.crash(&one).await;
    for id in [&one, &two] {
        let refused = cluster.node(&leader).remove_node(id).await.unwrap_err().to_string();
        assert!(refused.contains("nothing was changed"), "{refused}");
    }
    // Either node is enough for a majority.
    cluster.start(&one, &["a", "b", "c"]).await;
    cluster.leader().await;
    assert_eq!(decided(cluster.node(&one), "x", Commit).await, Ok(Commit));
    assert_eq!(cluster.node(&one).status().await.unwrap().members.len(), 3);
    cluster.node(&one).remove_node(&two).await.unwrap();
    assert_eq!(decided(cluster.node(&one), "x", Abort).await, Ok(Commit));
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_removal_that_was_interrupted_is_completed() {
    let cluster = Cluster::in_memory().of_three().await;
    let leader = cluster.leader().await;
    let removed = cluster.others(&leader)[0];
    let node = cluster.node(&leader);
    node.inner.raft.client_write(Payload::Retire(number(removed))).await.unwrap();
    let is_gone = |metrics: &Metrics| {
        let membership = metrics.membership_config.membership();
        membership.get_node(&number(removed)).is_none() && membership.get_joint_config().len() == 1
    };
    wait(node, is_gone).await;
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_process_that_starts_as_a_new_node_waits_until_it_is_added() {
    let mut cluster = Cluster::on_disk().of_three().await;
    let new = cluster.start("d", &["a", "b", "c", "d"]).await;
    let mut admitted = Box::pin(new.admitted());
    // Longer than a call waits for a leader.
    let soon = tokio::time::timeout(cluster.election_timeout * 5, &mut admitted);
    assert!(soon.await.is_err(), "nobody has added it");
    cluster.node("a").add_node(&address("d")).await.unwrap();
    tokio::time::timeout(BOUND, admitted).await.expect("it is a member");
    assert_eq!(decided(&new, "x", Commit).await, Ok(Commit));
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn leadership_is_transferred_to_the_named_node() {
    let cluster = Cluster::on_disk().of_three().await;
    for _ in 0..2 {
        let old = cluster.leader().await;
        let others = cluster.others(&old);
        let target = others[1];
        // Send the request to a node that is neither the leader nor the target.
        cluster.node(others[0]).transfer_leadership(target).await.unwrap();
        assert_eq!(cluster.leader().await, target);
        assert_eq!(decided(cluster.node(&old), target, Commit).await, Ok(Commit));
    }
    let refused = cluster.node("a").transfer_leadership("nobody").await.unwrap_err().to_string();
    assert!(refused.contains("not a voting member"), "{refused}");
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_can_be_removed() {
    let cluster = Cluster::in_memory().of_three().await;
    let leader = cluster.leader().await;
    let others = cluster.others(&leader);
    cluster.node(others[0]).remove_node(&leader).await.unwrap();
    cluster.leader_among(&others).await;
    assert_eq!(decided(cluster.node(others[1]), "x", Commit).await, Ok(Commit));
    assert_eq!(cluster.node(others[0]).status().await.unwrap().members.len(), 2);
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_closing_node_answers_all_waiting_calls() {
    let mut cluster = Cluster::in_memory();
    // The other nodes never start.
    let node = cluster.start("b", &["a", "b", "c"]).await;
    let waits = decided(&node, "x", Commit);
    let (answer, ()) = tokio::join!(waits, node.close());
    assert!(
        matches!(answer, Err(ClusterError::Closed | ClusterError::NoQuorum { .. })),
        "{answer:?}"
    );
    assert_eq!(decided(&node, "x", Commit).await, Err(ClusterError::Closed));
    assert_eq!(read(&node, "x").await, Err(ClusterError::Closed));
}

#[test]
fn invalid_options_are_refused_with_a_reason() {
    let cluster = Cluster::in_memory();
    let refused = |id: &str, list: &[&str]| {
        cluster.options(id, list).check().expect_err("refused").to_string()
    };
    assert!(refused("d", &["a", "b"]).contains("d is not in cluster_nodes: a, b"));
    assert!(refused("a", &["a", "b", "a"]).contains("lists node a twice"));
    assert!(refused("ab", &["ab", "ba"]).contains("have the same address"));
    let mut options = cluster.options("a", &["a"]);
    options.heartbeat_interval = options.election_timeout;
    assert!(options.check().expect_err("refused").to_string().contains("heartbeat_interval_ms"));
    let mut options = cluster.options("a", &["a"]);
    options.log_compaction_threshold = 0;
    assert!(options.check().is_err());
}

#[tokio::test(start_paused = true)]
async fn a_process_renews_its_session_by_itself() {
    let mut cluster = Cluster::in_memory();
    cluster.lease = std::time::Duration::from_millis(300);
    let node = cluster.start("a", &["a"]).await;
    // The first is written immediately. The others follow while the node is idle.
    let before = wait(&node, |metrics| metrics.last_applied.is_some_and(|id| id.index >= 2)).await;
    let more = before.last_applied.unwrap().index + 3;
    wait(&node, |metrics| metrics.last_applied.is_some_and(|id| id.index >= more)).await;
    node.close().await;
    assert_eq!(node.status().await.unwrap().state, "shutdown");
}

#[tokio::test(start_paused = true)]
async fn few_large_entries_are_compacted_too() {
    let mut cluster = Cluster::on_disk();
    cluster.start("a", &["a"]).await;
    let node = cluster.node("a");
    for number in 0..40 {
        let evidence = Value::Text("x".repeat(10_000).into());
        let id = id(&format!("x{number}"));
        let command = Command::Decide { id, decision: Commit, evidence };
        propose(node, vec![command]).await.unwrap();
    }
    wait(node, |metrics| metrics.purged.is_some_and(|id| id.index > 20)).await;
    assert!(node.inner.log.bytes() < 300_000);
    cluster.crash("a").await;
    cluster.start("a", &["a"]).await;
    assert_eq!(decided(cluster.node("a"), "x0", Abort).await, Ok(Commit));
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn an_entry_that_takes_longer_than_a_heartbeat_to_send_is_committed() {
    let cluster = Cluster::in_memory().of_three().await;
    // Three heartbeat intervals for each entry.
    *cluster.net.time_per_byte.lock().unwrap() = Duration::from_micros(3);
    for (name, node) in &cluster.nodes {
        let evidence = Value::Text("x".repeat(60_000).into());
        let command = Command::Decide { id: id(name), decision: Commit, evidence };
        propose(node, vec![command]).await.unwrap();
    }
    for (name, node) in &cluster.nodes {
        assert_eq!(decided(node, name, Abort).await, Ok(Commit));
    }
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_catching_up_says_so_and_does_not_blame_the_majority() {
    let cluster = Cluster::in_memory().of_three().await;
    let leader = cluster.leader().await;
    let late = cluster.others(&leader)[0].to_owned();
    cluster.net.isolate(&late);
    for number in 0..40 {
        let (id, evidence) = (id(&format!("x{number}")), Value::Text("x".repeat(60_000).into()));
        let command = Command::Decide { id, decision: Commit, evidence };
        propose(cluster.node(&leader), vec![command]).await.unwrap();
    }
    *cluster.net.time_per_byte.lock().unwrap() = Duration::from_micros(1);
    cluster.net.heal();
    let mut errors = Vec::new();
    while let Err(error) = read(cluster.node(&late), "x39").await {
        errors.push(error.to_string());
        assert!(errors.len() < 100, "{errors:?}");
    }
    assert!(errors.last().is_some_and(|it| it.contains("it is catching up")), "{errors:?}");
    cluster.close().await;
}

/// A node becomes leader again after a snapshot replaced an entry from its earlier term.
#[tokio::test(start_paused = true)]
async fn issue_5_a_leader_whose_entry_was_replaced_by_a_snapshot_writes_when_it_leads_again() {
    let mut cluster = Cluster::on_disk();
    cluster.threshold = 8;
    let cluster = cluster.of_three().await;
    let old = cluster.isolate_leader().await;
    let node = Arc::clone(cluster.node(&old));
    let log = node.inner.metrics().last_log_index;
    let lost = {
        let node = Arc::clone(&node);
        tokio::spawn(async move { decided(&node, "lost", Commit).await })
    };
    wait(&node, |metrics| metrics.last_log_index > log).await;
    let others = cluster.others(&old);
    let new = cluster.leader_among(&others).await;
    for number in 0..40 {
        let name = format!("{number}");
        assert_eq!(decided(cluster.node(&new), &name, Commit).await, Ok(Commit));
    }
    wait(cluster.node(&new), |metrics| metrics.purged.is_some_and(|id| Some(id.index) > log)).await;
    cluster.net.heal();
    level(&node, cluster.node(&new)).await;
    let _ = lost.await;
    loop {
        // This fails while the other node is catching up, or if the leader has changed.
        let leader = cluster.leader().await;
        if leader == old || cluster.node(&leader).transfer_leadership(&old).await.is_ok() {
            break;
        }
        tokio::time::sleep(node.inner.retry_pause()).await;
    }
    assert_eq!(decided(&node, "after", Abort).await, Ok(Abort));
    cluster.close().await;
}

/// A restarted leader leads again at once, but its log lacks the last commit marker.
#[tokio::test(start_paused = true)]
async fn issue_5_a_restarted_leader_reads_what_it_has_acknowledged() {
    let mut cluster = Cluster::on_disk();
    // The other nodes must not hold an election before it is back.
    cluster.election_timeout = Duration::from_secs(5);
    let mut cluster = cluster.of_three().await;
    for number in 0..10 {
        let (name, old) = (format!("{number}"), cluster.leader().await);
        assert_eq!(decided(cluster.node(&old), &name, Commit).await, Ok(Commit));
        let acknowledged = *cluster.node(&old).inner.applied.index().borrow();
        cluster.node(&old).inner.log.lose_mark();
        cluster.crash(&old).await;
        let node = cluster.start(&old, &["a", "b", "c"]).await;
        let leads = wait(&node, |metrics| metrics.state.is_leader());
        tokio::time::timeout(cluster.election_timeout / 10, leads).await.expect("it leads again");
        let index = read_index(&node.inner).await.unwrap();
        assert!(index >= acknowledged, "it reads up to {index}, and acknowledged {acknowledged}");
    }
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_restarted_leader_does_not_depose_its_successor() {
    let mut cluster = Cluster::on_disk().of_three().await;
    // In some round, the old leader has the higher number, and so the higher vote in the next term.
    for _ in 0..4 {
        let old = cluster.leader().await;
        cluster.crash(&old).await;
        let new = cluster.leader().await;
        let vote = cluster.node(&new).inner.vote().leader_id;
        cluster.start(&old, &["a", "b", "c"]).await;
        tokio::time::sleep(cluster.election_timeout * 5).await;
        assert!(cluster.nodes.values().all(|node| node.inner.vote().leader_id == vote));
    }
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_continues_as_soon_as_its_majority_is_back() {
    let mut cluster = Cluster::on_disk().of_three().await;
    let leader = cluster.leader().await;
    let (node, listener) = (Arc::clone(cluster.node(&leader)), Arc::new(Recorder::default()));
    assert_eq!(decided(&node, "before", Commit).await, Ok(Commit));
    node.listen(listener.clone());
    let others: Vec<String> = cluster.others(&leader).into_iter().map(str::to_owned).collect();
    for id in &others {
        level(cluster.node(id), &node).await;
        cluster.crash(id).await;
    }
    listener.hears(false).await;
    cluster.start(&others[0], &["a", "b", "c"]).await;
    let soon = cluster.election_timeout / 2;
    tokio::time::timeout(soon, listener.hears(true)).await.expect("it needs no election");
    assert_eq!(decided(&node, "after", Commit).await, Ok(Commit));
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_stopped_node_does_not_become_healthy_again() {
    let mut cluster = Cluster::in_memory();
    let node = cluster.start("a", &["a"]).await;
    cluster.leader().await;
    assert!(node.inner.set_state(State::Stopped("a test stopped it".to_owned())));
    assert!(!node.inner.set_state(State::Healthy));
    assert!(matches!(read(&node, "x").await, Err(ClusterError::Stopped { .. })));
    cluster.close().await;
}

/// A follower that is silent, or that reports a higher vote before the leader can run again.
struct Follower(Option<Vote>);

impl Handler for Follower {
    fn handle(&self, _: String, _: Vec<u8>) -> BoxFuture<'static, Vec<u8>> {
        let Some(vote) = self.0 else { return pending().boxed() };
        ready(message::Answer::Append(message::Appended::HigherVote(vote)).encode()).boxed()
    }

    fn handle_client(&self, _: Vec<u8>) -> BoxFuture<'static, Vec<u8>> {
        pending().boxed()
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_keeps_running_if_it_is_deposed_by_a_node_that_needs_a_snapshot() {
    let cluster = Cluster::in_memory().of_three().await;
    let id = cluster.leader().await;
    let (leader, behind) = (cluster.node(&id), cluster.others(&id)[0]);
    decided(leader, "before", Commit).await.unwrap();
    level(cluster.node(behind), leader).await;
    // An append hangs, a heartbeat waits behind it, and the entries are purged when it fails.
    cluster.net.replace(behind, Arc::new(Follower(None)));
    decided(leader, "missed", Commit).await.unwrap();
    let last = *leader.inner.applied.index().borrow();
    leader.inner.raft.trigger().snapshot().await.unwrap();
    let term = wait(leader, |m| m.snapshot.is_some_and(|it| it.index >= last)).await.current_term;
    leader.inner.raft.trigger().purge_log(last).await.unwrap();
    cluster.net.replace(behind, Arc::new(Follower(Some(Vote::new(term + 1, number(behind))))));
    let ended = wait(leader, |m| m.current_term > term || m.running_state.is_err()).await;
    assert_eq!(ended.running_state, Ok(()));
    cluster.close().await;
}
