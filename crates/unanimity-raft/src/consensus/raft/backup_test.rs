//! Tests restoring a cluster from a backup, and continuing with a single surviving node.

use std::fs;
use std::path::Path;

use super::backup::{BackupFacts, BackupFile, ClusterBackup};
use super::test_kit::*;
use super::types::Metrics;
use crate::model::outcome::Decision::{Abort, Commit};

const ALL: [&str; 3] = ["a", "b", "c"];

fn bytes_of(backup: &ClusterBackup) -> Vec<u8> {
    let mut bytes = Vec::new();
    backup.write(&mut bytes).unwrap();
    bytes
}

/// Writes a backup to a file and verifies it.
fn save(file: &Path, bytes: &[u8]) -> Result<BackupFacts, String> {
    fs::write(file, bytes).unwrap();
    BackupFile::open(file)?.facts()
}

#[tokio::test(start_paused = true)]
async fn a_backup_of_a_running_cluster_begins_another_with_the_same_nodes() {
    let mut cluster = Cluster::on_disk().of_three().await;
    assert_eq!(decided(cluster.node("b"), "before", Commit).await, Ok(Commit));
    let backup = ClusterBackup::of_node(&cluster.node("c").inner).await.unwrap();
    assert_eq!(decided(cluster.node("b"), "after", Commit).await, Ok(Commit));
    let index = *cluster.node("b").inner.applied.index().borrow();
    // The archive receives the later decision while the backup is being written.
    level(cluster.node("c"), cluster.node("b")).await;
    let raft = &cluster.node("c").inner.raft;
    raft.trigger().snapshot().await.unwrap();
    let has_it = |now: &Metrics| now.snapshot.is_some_and(|id| id.index >= index);
    raft.wait(None).metrics(has_it, "a snapshot").await.unwrap();
    let (bytes, file) = (bytes_of(&backup), tempfile::NamedTempFile::new().unwrap());
    let file = file.path();
    drop(backup);
    for at in [0, bytes.len() / 2, bytes.len() - 20, bytes.len() - 2, bytes.len() - 1] {
        let mut changed = bytes.clone();
        changed[at] ^= 1;
        assert!(save(file, &changed).is_err(), "{at}");
        assert!(save(file, &bytes[..at]).is_err(), "{at}");
    }
    assert_eq!(save(file, &bytes).unwrap().members.len(), 3);

    let members: Vec<_> = ALL.iter().map(|id| address(id)).collect();
    for id in ALL {
        cluster.crash(id).await;
        let options = cluster.options(id, &ALL);
        let refused = BackupFile::open(file).unwrap().begin(&options, &members).await;
        assert!(refused.unwrap_err().to_string().contains("move it elsewhere first"));
        fs::remove_dir_all(cluster.data_dir(id).unwrap()).unwrap();
        BackupFile::open(file).unwrap().begin(&options, &members).await.unwrap();
    }
    for id in ALL {
        cluster.start(id, &ALL).await;
    }
    cluster.leader().await;
    assert_eq!(decided(cluster.node("c"), "before", Abort).await, Ok(Commit));
    assert_eq!(decided(cluster.node("c"), "after", Abort).await, Ok(Abort), "it came later");
    // Fencing tokens derive from the index, and stores reject lower ones.
    assert!(*cluster.node("c").inner.applied.index().borrow() > index);
    cluster.crash("a").await;
    cluster.start("a", &ALL).await;
    level(cluster.node("a"), cluster.node("c")).await;
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn one_node_goes_on_alone_and_grows_again() {
    let mut cluster = Cluster::on_disk().of_three().await;
    assert_eq!(decided(cluster.node("b"), "x", Commit).await, Ok(Commit));
    level(cluster.node("a"), cluster.node("b")).await;
    for id in ALL {
        cluster.crash(id).await;
    }
    let options = cluster.options("a", &ALL);
    let left = bytes_of(&ClusterBackup::of_folder(&options).await.unwrap());
    let file = tempfile::NamedTempFile::new().unwrap();
    assert_eq!(save(file.path(), &left).unwrap().members.len(), 3);
    fs::remove_dir_all(cluster.data_dir("a").unwrap()).unwrap();
    BackupFile::open(file.path()).unwrap().begin(&options, &[address("a")]).await.unwrap();
    cluster.start("a", &ALL).await;
    assert_eq!(cluster.leader().await, "a");
    assert_eq!(decided(cluster.node("a"), "x", Abort).await, Ok(Commit));
    let old = cluster.node("a").add_node(&address("b")).await.unwrap_err().to_string();
    assert!(old.contains("was removed"), "{old}");
    cluster.start("d", &["a", "d"]).await;
    cluster.node("a").add_node(&address("d")).await.unwrap();
    assert_eq!(decided(cluster.node("d"), "x", Abort).await, Ok(Commit));
    cluster.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_folder_without_a_node_is_refused_and_stays_empty() {
    let cluster = Cluster::on_disk();
    let options = cluster.options("a", &["a"]);
    let refused = ClusterBackup::of_folder(&options).await.err().unwrap().to_string();
    assert!(refused.contains("check data_dir"), "{refused}");
    assert!(!cluster.data_dir("a").unwrap().exists());
}
