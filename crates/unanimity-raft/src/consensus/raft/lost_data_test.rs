//! Tests nodes that restart without their acknowledged data: with an empty, outdated or incomplete
//! folder.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use tokio::time::timeout;

use super::node::State;
use super::test_kit::*;
use super::{RaftNode, RaftOptions};
use crate::cluster::ClusterError;
use crate::model::outcome::Decision::{self, Abort, Commit};

const ALL: [&str; 3] = ["a", "b", "c"];

/// Waits until the cluster has recorded which data each node is using.
async fn recorded(cluster: &Cluster) {
    for one in cluster.nodes.values() {
        for other in cluster.nodes.values() {
            let (id, incarnation) = (other.inner.me, other.inner.incarnation);
            wait(one, |metrics| {
                let member = metrics.membership_config.membership().get_node(&id);
                member.is_some_and(|member| member.incarnation == incarnation)
            })
            .await;
        }
    }
}

async fn of_three() -> Cluster {
    let cluster = Cluster::on_disk().of_three().await;
    recorded(&cluster).await;
    cluster
}

fn empty(cluster: &Cluster, id: &str) {
    fs::remove_dir_all(cluster.data_dir(id).unwrap()).unwrap();
}

/// Returns why a node stopped itself.
async fn stopped(node: &RaftNode) -> String {
    let mut state = node.inner.state.subscribe();
    let stopped = timeout(BOUND, state.wait_for(State::has_ended)).await;
    match &*stopped.expect("it goes on").unwrap() {
        State::Stopped(reason) => reason.clone(),
        other => panic!("{other:?}"),
    }
}

/// Waits until `node` rejects `id`, and returns the reason.
async fn refused(node: &RaftNode, id: &str) -> String {
    let refused = async {
        loop {
            let members = node.status().await.unwrap().members;
            let member = members.into_iter().find(|member| member.node.id == id).unwrap();
            if let Some(reason) = member.trouble {
                return reason;
            }
            tokio::time::sleep(node.inner.retry_pause()).await;
        }
    };
    timeout(BOUND, refused).await.expect("it is never refused")
}

/// Returns the decision in effect after this proposal, retrying across leader changes.
async fn stands(node: &RaftNode, name: &str, decision: Decision) -> Decision {
    let stands = async {
        loop {
            if let Ok(decision) = decided(node, name, decision).await {
                return decision;
            }
            tokio::time::sleep(node.inner.retry_pause()).await;
        }
    };
    timeout(BOUND, stands).await.expect("nothing is decided")
}

/// Checks that node `id`, whose data has changed, is excluded, and replaces it with `by`.
async fn is_refused_and_replaced(cluster: &mut Cluster, id: &str, by: &str) {
    let others: Vec<String> = cluster.others(id).into_iter().map(str::to_owned).collect();
    let names: Vec<&str> = others.iter().map(String::as_str).collect();
    // A node without data only knows the nodes in its own list.
    let all = [names.as_slice(), &[id]].concat();
    let node = cluster.start(id, &all).await;
    let reason = stopped(&node).await;
    let command = format!("unanimity raft remove-node {id}");
    assert!(reason.contains(&command) && reason.contains("add-node"), "{reason}");
    assert_eq!(node.status().await.unwrap().trouble.map(|it| it.contains(&command)), Some(true));
    let leader = cluster.leader_among(&names).await;
    for other in &others {
        assert!(refused(cluster.node(other), id).await.contains(&command));
    }
    // Only one of three nodes still has its data, so there is no majority.
    let away = others.iter().find(|other| **other != leader).unwrap().clone();
    cluster.crash(&away).await;
    let alone = decided(cluster.node(&leader), &format!("{id} alone"), Commit).await;
    assert!(
        matches!(alone, Err(ClusterError::NoQuorum { .. } | ClusterError::Unknown { .. })),
        "{alone:?}"
    );
    cluster.start(&away, &all).await;
    let leader = cluster.leader_among(&names).await;
    cluster.crash(id).await;
    cluster.start(by, &["a", "b", "c", by]).await;
    cluster.node(&leader).remove_node(id).await.unwrap();
    cluster.node(&leader).add_node(&address(by)).await.unwrap();
    let members = cluster.node(&leader).status().await.unwrap().members;
    assert!(members.iter().all(|member| member.trouble.is_none()), "{members:?}");
    assert_eq!(stands(cluster.node(by), "x", Abort).await, Commit);
}

#[tokio::test(start_paused = true)]
async fn a_follower_and_then_a_leader_that_lost_their_folders_are_refused() {
    let mut cluster = of_three().await;
    assert_eq!(stands(cluster.node("b"), "x", Commit).await, Commit);
    let leader = cluster.leader().await;
    let follower = cluster.others(&leader)[0].to_owned();
    cluster.crash(&follower).await;
    empty(&cluster, &follower);
    is_refused_and_replaced(&mut cluster, &follower, "d").await;
    recorded(&cluster).await;
    let leader = cluster.leader().await;
    cluster.crash(&leader).await;
    empty(&cluster, &leader);
    is_refused_and_replaced(&mut cluster, &leader, "e").await;
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_late_node_that_loses_its_folder_before_it_is_recorded_is_refused() {
    let mut cluster = Cluster::on_disk();
    cluster.start("a", &ALL).await;
    cluster.start("b", &ALL).await;
    let leader = Arc::clone(cluster.node(&cluster.leader().await));
    // The leader records nothing during an operator's change.
    let changing = leader.inner.membership_changes.read().await;
    cluster.start("c", &ALL).await;
    assert_eq!(stands(cluster.node("c"), "x", Commit).await, Commit);
    assert_eq!(leader.inner.recorded("c"), None);
    cluster.crash("c").await;
    empty(&cluster, "c");
    let emptied = cluster.start("c", &ALL).await;
    assert!(stopped(&emptied).await.contains("remove-node c"));
    drop(changing);
    for other in ["a", "b"] {
        assert!(refused(cluster.node(other), "c").await.contains("remove-node c"));
    }
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_late_node_is_refused_even_if_the_others_restart_before_they_record_it() {
    let mut cluster = Cluster::on_disk();
    cluster.start("a", &ALL).await;
    cluster.start("b", &ALL).await;
    let head = cluster.leader().await;
    let (leader, other) = (Arc::clone(cluster.node(&head)), cluster.others(&head)[0].to_owned());
    let changing = leader.inner.membership_changes.read().await;
    // The late node's acknowledgement is needed for this decision.
    cluster.crash(&other).await;
    cluster.start("c", &ALL).await;
    assert_eq!(stands(&leader, "x", Commit).await, Commit);
    assert_eq!(leader.inner.recorded("c"), None);
    cluster.crash(&head).await;
    cluster.crash("c").await;
    drop(changing);
    empty(&cluster, "c");
    // The first restart gives the node a new incarnation, which must not erase what it knows.
    cluster.start(&head, &ALL).await;
    cluster.crash(&head).await;
    cluster.start(&head, &ALL).await;
    let emptied = cluster.start("c", &ALL).await;
    assert!(stopped(&emptied).await.contains("remove-node c"));
    cluster.start(&other, &ALL).await;
    assert_eq!(stands(cluster.node(&other), "x", Abort).await, Commit);
    cluster.close().await;
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_old_copy_of_one_node_is_refused_also_when_it_led() {
    let mut cluster = of_three().await;
    assert_eq!(stands(cluster.node("b"), "x", Commit).await, Commit);
    let id = cluster.leader().await;
    let (folder, backup) = (cluster.data_dir(&id).unwrap(), tempfile::tempdir().unwrap());
    cluster.crash(&id).await;
    copy(&folder, backup.path());
    cluster.start(&id, &ALL).await;
    recorded(&cluster).await;
    let leader = cluster.leader().await;
    assert_eq!(stands(cluster.node(&leader), "y", Commit).await, Commit);
    cluster.crash(&id).await;
    empty(&cluster, &id);
    copy(backup.path(), &folder);
    is_refused_and_replaced(&mut cluster, &id, "d").await;
    assert_eq!(stands(cluster.node("d"), "y", Abort).await, Commit);
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn all_nodes_restored_from_one_copy_go_on() {
    let mut cluster = of_three().await;
    assert_eq!(stands(cluster.node("b"), "x", Commit).await, Commit);
    let backup = tempfile::tempdir().unwrap();
    for id in ALL {
        cluster.crash(id).await;
        copy(&cluster.data_dir(id).unwrap(), &backup.path().join(id));
    }
    for id in ALL {
        cluster.start(id, &ALL).await;
    }
    recorded(&cluster).await;
    assert_eq!(stands(cluster.node("a"), "y", Commit).await, Commit);
    for id in ALL {
        cluster.crash(id).await;
        empty(&cluster, id);
        copy(&backup.path().join(id), &cluster.data_dir(id).unwrap());
    }
    for id in ALL {
        cluster.start(id, &ALL).await;
    }
    recorded(&cluster).await;
    assert_eq!(stands(cluster.node("c"), "x", Abort).await, Commit);
    assert_eq!(stands(cluster.node("c"), "y", Abort).await, Abort);
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn two_nodes_without_data_do_not_begin_a_second_cluster() {
    let mut cluster = of_three().await;
    assert_eq!(stands(cluster.node("b"), "x", Commit).await, Commit);
    // Two nodes suffice for a commit, so wait until the survivor has the decision too.
    assert!(read(cluster.node("c"), "x").await.unwrap().is_some());
    for id in ["a", "b"] {
        cluster.crash(id).await;
        empty(&cluster, id);
    }
    for id in ["a", "b"] {
        let node = cluster.start(id, &ALL).await;
        stopped(&node).await;
    }
    for id in ["a", "b"] {
        refused(cluster.node("c"), id).await;
    }
    let alone = decided(cluster.node("c"), "y", Commit).await;
    assert!(matches!(alone, Err(ClusterError::NoQuorum { .. })), "{alone:?}");

    // An operator accepts the loss.
    for id in ALL {
        cluster.crash(id).await;
    }
    let request = cluster.data_dir("c").unwrap().join("force-new-cluster");
    fs::write(&request, "").unwrap();
    cluster.start("c", &ALL).await;
    assert_eq!(cluster.leader().await, "c");
    assert!(!request.exists());
    assert_eq!(stands(cluster.node("c"), "x", Abort).await, Commit);
    let old = cluster.node("c").add_node(&address("a")).await.unwrap_err().to_string();
    assert!(old.contains("was removed"), "{old}");
    for id in ["d", "e"] {
        cluster.start(id, &["c", "d", "e"]).await;
        cluster.node("c").add_node(&address(id)).await.unwrap();
    }
    assert_eq!(stands(cluster.node("e"), "x", Abort).await, Commit);
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_cluster_that_two_lost_nodes_began_does_not_overwrite_the_third() {
    let mut cluster = of_three().await;
    assert_eq!(stands(cluster.node("b"), "x", Commit).await, Commit);
    for id in ALL {
        cluster.crash(id).await;
    }
    for id in ["a", "b"] {
        empty(&cluster, id);
        cluster.start(id, &ALL).await;
    }
    // No remaining node could have newer data.
    cluster.leader_among(&["a", "b"]).await;
    assert_eq!(stands(cluster.node("a"), "y", Commit).await, Commit);
    let third = cluster.start("c", &ALL).await;
    for id in ["a", "b"] {
        refused(&third, id).await;
    }
    assert_eq!(stands(cluster.node("a"), "z", Commit).await, Commit);
    assert!(third.inner.applied.replica().decision(&id("y")).is_none(), "it was overwritten");
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn data_of_version_0_1_0_gets_an_incarnation_and_is_protected_from_then_on() {
    let mut cluster = of_three().await;
    assert_eq!(stands(cluster.node("b"), "x", Commit).await, Commit);
    for id in ALL {
        cluster.crash(id).await;
        let file = cluster.data_dir(id).unwrap().join("node.json");
        let old = format!(r#"{{"format":1,"cluster":"tests","node":"{id}"}}"#);
        fs::write(file, old).unwrap();
    }
    for id in ALL {
        cluster.start(id, &ALL).await;
    }
    recorded(&cluster).await;
    cluster.crash("b").await;
    empty(&cluster, "b");
    is_refused_and_replaced(&mut cluster, "b", "d").await;
    cluster.close().await;
}

async fn start_alone(options: RaftOptions) -> Result<Arc<RaftNode>, String> {
    struct Nobody;
    impl super::transport::Transport for Nobody {
        fn call(
            &self,
            _: &super::transport::PeerAddress,
            _: Vec<u8>,
            _: std::time::Duration,
        ) -> futures_util::future::BoxFuture<
            'static,
            Result<Vec<u8>, super::transport::TransportError>,
        > {
            Box::pin(async { Err(super::transport::TransportError::Closed) })
        }
    }
    let started = RaftNode::start(options, Arc::new(Nobody)).await;
    started.map(Arc::new).map_err(|error| error.to_string())
}

#[tokio::test(start_paused = true)]
async fn half_a_folder_is_refused() {
    let mut cluster = Cluster::on_disk();
    cluster.threshold = 10;
    let node = cluster.start("a", &["a"]).await;
    // The archive is created when the leader's periodic check upgrades the rules.
    let upgraded = async {
        while !node.inner.applied.replica().has_archive() {
            tokio::time::sleep(node.inner.retry_pause()).await;
        }
    };
    timeout(BOUND, upgraded).await.expect("the node has no archive");
    for number in 0..40 {
        assert_eq!(stands(&node, &format!("{number}"), Commit).await, Commit);
    }
    wait(&node, |metrics| metrics.purged.is_some_and(|id| id.index > 10)).await;
    cluster.crash("a").await;
    let folder = cluster.data_dir("a").unwrap();
    for (part, what) in [("log", "the log is missing"), ("archive.db", "the snapshot that covers")]
    {
        let away = folder.join("away");
        fs::rename(folder.join(part), &away).unwrap();
        let error = start_alone(cluster.options("a", &["a"])).await.err().expect(part);
        assert!(error.contains(what) && error.contains("remove this node"), "{error}");
        if part == "log" {
            // The rejected start created a new one.
            fs::remove_dir_all(folder.join(part)).unwrap();
        }
        fs::rename(&away, folder.join(part)).unwrap();
    }
    let node = start_alone(cluster.options("a", &["a"])).await.unwrap();
    wait(&node, |metrics| metrics.current_leader.is_some()).await;
    assert_eq!(stands(&node, "0", Abort).await, Commit);
    node.end().await;
}
