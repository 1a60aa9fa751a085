//! Compares replicas with an archive against one without. Entries, responses and states must match
//! regardless of when checkpoints are written or processes exit.

use std::path::Path;

use super::*;
use crate::consensus::raft::types::{SnapshotMeta as Meta, StoredMembership, log_id};
use crate::model::ids::CoordinationId;
use crate::model::workflow::census::CensusQuery;
use crate::model::workflow::run::RunState;
use crate::protocol::replica::test_kit::RandomHistory;
use crate::protocol::replica::{Answered, Archive, Effect, Entry, Position, RunKey};

/// A replica with an archive, and the entries since its last checkpoint.
struct Node {
    archive: Arc<NodeArchive>,
    replica: Replica,
    since: Vec<(Position, Entry)>,
    /// The replica at its last checkpoint, if that has not been evicted from memory yet.
    written: Option<Replica>,
}

fn checkpoint_of(replica: &Replica) -> Checkpoint {
    let Position { term, index } = replica.applied();
    let meta = Meta {
        last_log_id: Some(log_id(term, 0, index)),
        last_membership: StoredMembership::default(),
    };
    Checkpoint { meta, state: replica.open_state() }
}

fn open(folder: &Path) -> Arc<NodeArchive> {
    let archive = Arc::new(NodeArchive::open(folder).unwrap());
    // These tests do not simulate power failures.
    lock(&archive.writing).execute_batch("PRAGMA synchronous=OFF").unwrap();
    archive
}

#[test]
fn a_failed_read_is_an_error_and_not_an_empty_result() {
    let folder = tempfile::tempdir().unwrap();
    let (archive, mut replica) = (open(folder.path()), Replica::new());
    replica.set_archive(Arc::clone(&archive) as Arc<dyn Archive>);
    let id = CoordinationId::new("archived").unwrap();
    let read = || crate::cluster::query(Ok(&replica), |it| it.decision(&id).is_some());
    assert_eq!(read(), Ok(false));
    lock(&archive.writing).execute_batch("DROP TABLE decisions").unwrap();
    assert!(matches!(read(), Err(crate::cluster::ClusterError::Stopped { .. })));
}

#[test]
fn a_checkpoint_leaves_no_bytes_of_what_it_has_removed() {
    let folder = tempfile::tempdir().unwrap();
    let (archive, replica) = (open(folder.path()), Replica::new());
    let has_secret = || {
        let files = std::fs::read_dir(folder.path()).unwrap();
        let mut contents = files.map(|it| std::fs::read(it.unwrap().path()).unwrap());
        contents.any(|bytes| bytes.windows(8).any(|it| it == b"a secret"))
    };
    let secret = Checkpoint { state: b"a secret".to_vec(), ..checkpoint_of(&replica) };
    archive.write(&replica, &secret, false).unwrap();
    assert!(has_secret());
    archive.write(&replica, &checkpoint_of(&replica), false).unwrap();
    assert!(!has_secret());
}

impl Node {
    fn new(folder: &Path) -> Self {
        std::fs::create_dir(folder).unwrap();
        Self { archive: open(folder), replica: Replica::new(), since: Vec::new(), written: None }
    }

    fn apply(&mut self, position: Position, entry: &Entry) -> (Vec<Answered>, Vec<Effect>) {
        let mut effects = Vec::new();
        let answered = self.replica.apply(position, entry, &mut effects);
        if self.replica.needs_archive() {
            self.replica.set_archive(Arc::clone(&self.archive) as Arc<dyn Archive>);
        }
        self.since.push((position, entry.clone()));
        assert_eq!(self.archive.failure(), None);
        (answered, effects)
    }

    fn write_checkpoint(&mut self) {
        self.settle();
        let written = self.replica.clone();
        self.archive.write(&written, &checkpoint_of(&written), false).unwrap();
        self.since.clear();
        self.written = Some(written);
    }

    fn settle(&mut self) {
        if let Some(written) = self.written.take() {
            self.replica.settle(&written);
        }
    }

    fn open_last(&mut self) {
        let last = self.archive.checkpoint().unwrap().unwrap();
        self.replica = Replica::restore(&last.state).unwrap();
        self.replica.set_archive(Arc::clone(&self.archive) as Arc<dyn Archive>);
        self.written = None;
    }

    /// Restarts the process, which replays the log from the last checkpoint.
    fn restart(&mut self) {
        let path = self.archive.path.parent().unwrap().to_owned();
        if self.since.len() % 2 == 1 {
            // As if an older release had written the rows.
            let older = "DELETE FROM run_keys; DELETE FROM run_states; \
                         UPDATE run_keys_maintained SET start = start - 1";
            lock(&self.archive.writing).execute_batch(older).unwrap();
        }
        let closed = std::mem::replace(&mut self.archive, open(&path));
        // A write that the closed node still had in progress arrives too late.
        let late = closed.write(&self.replica, &checkpoint_of(&self.replica), false);
        assert!(late.unwrap_err().contains("has been restarted"));
        self.open_last();
        for (position, entry) in std::mem::take(&mut self.since) {
            self.apply(position, &entry);
        }
    }

    /// Receives a snapshot and the parts of it that this archive is missing.
    fn catch_up_with(&mut self, leader: &Node) {
        let last = leader.archive.checkpoint().unwrap().unwrap();
        let index = last.meta.last_log_id.unwrap().index;
        let (mark, id) = (self.archive.mark().unwrap(), &format!("at {index}"));
        let mut parts = Vec::new();
        let mut send = |part| {
            parts.push(part);
            true
        };
        leader.archive.read_after(mark, (id, index), &mut send).unwrap();
        let refused = leader.archive.read_after(mark, (id, index - 1), &mut |_| true);
        assert!(refused.unwrap_err().contains("newer snapshot"));
        let mut later = serde_json::to_value(&parts[0]).unwrap();
        later["is_first"] = false.into();
        self.archive.receive(&serde_json::from_value(later).unwrap()).unwrap();
        assert_eq!(self.archive.has_received(id), Ok(false), "its first part is missing");
        for part in &parts {
            // The first transfer was interrupted.
            self.archive.receive(part).unwrap();
        }
        assert!(self.archive.install(&last, "another transfer").is_err());
        for part in &parts {
            self.archive.receive(part).unwrap();
        }
        self.archive.install(&last, id).unwrap();
        self.since.clear();
        self.open_last();
    }
}

/// Checks that each key finds exactly the archived runs that have it. Returns the number of runs.
fn check_index(archive: &NodeArchive) -> usize {
    let found = |key| {
        let mut found = Vec::new();
        archive.visit_latest(key, None, true, &mut |it| {
            found.push(Arc::clone(&it.request));
            true
        });
        found
    };
    let mut runs = found(None);
    runs.retain(|request| request.is_workflow_run());
    for run in &runs {
        assert_eq!(found(Some(RunKey::Workflow(&run.stores[0]))), runs);
        assert_eq!(found(Some(RunKey::Label("name", run.id.as_str()))), [Arc::clone(run)]);
    }
    let query = CensusQuery { states: RunState::ALL.into(), limit: u32::MAX };
    let counts = archive.count_runs(&query, &|_| true);
    for it in &counts {
        assert_eq!(found(Some(RunKey::State(it.state, None))).len() as u64, it.count);
    }
    assert_eq!(counts.iter().map(|it| it.count).sum::<u64>(), runs.len() as u64);
    runs.len()
}

/// Returns how many runs were looked up in an index.
fn play(seed: u64) -> usize {
    let mut indexed = 0;
    let folder = tempfile::tempdir().unwrap();
    let mut history = RandomHistory::new(seed);
    let mut plain = Replica::new();
    let mut node = Node::new(&folder.path().join("node"));
    let mut follower = Node::new(&folder.path().join("follower"));
    for index in 1..260 {
        let position = Position { term: 1, index };
        let entry = history.next(index, &plain);
        let mut effects = Vec::new();
        let answered = plain.apply(position, &entry, &mut effects);
        assert_eq!(node.apply(position, &entry), (answered, effects), "seed {seed}, entry {index}");
        if !node.replica.has_archive() {
            continue;
        }
        match history.below(12) {
            0 | 1 => node.write_checkpoint(),
            2 => node.settle(),
            3 if node.archive.mark() != Ok(0) => node.restart(),
            4 if node.archive.mark().unwrap() > follower.archive.mark().unwrap() => {
                follower.catch_up_with(&node);
                for (position, entry) in node.since.clone() {
                    follower.apply(position, &entry);
                }
                assert_eq!(follower.replica.snapshot(), plain.snapshot(), "seed {seed}, {index}");
                indexed += check_index(&follower.archive).min(check_index(&node.archive));
            }
            _ => {}
        }
        if index % 7 == 0 {
            assert_eq!(node.replica.snapshot(), plain.snapshot(), "seed {seed}, entry {index}");
        }
    }
    assert_eq!(restored(&node.replica, folder.path()).snapshot(), plain.snapshot(), "seed {seed}");
    indexed
}

/// Returns the replica of a node that was restored from a backup of `replica`.
fn restored(replica: &Replica, folder: &Path) -> Replica {
    let (archive, mut changes) = (open(folder), Changes::default());
    replica.visit_archived(&mut |archived| changes.add(archived));
    archive.fill(1, &changes).unwrap();
    check_index(&archive);
    let mut restored = Replica::restore(&replica.open_state()).unwrap();
    restored.set_archive(archive);
    restored
}

#[test]
fn an_archive_that_several_requests_create_at_once_is_opened_once() {
    for _ in 0..20 {
        let folder = tempfile::tempdir().unwrap();
        let slot = ArchiveSlot::open(Some(folder.path())).unwrap();
        let barrier = std::sync::Barrier::new(4);
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    barrier.wait();
                    slot.get_or_create().unwrap();
                });
            }
        });
        let (archive, replica) = (slot.get().unwrap(), Replica::new());
        archive.write(&replica, &checkpoint_of(&replica), false).unwrap();
    }
}

#[test]
fn a_sealed_archive_changes_no_file() {
    let folder = tempfile::tempdir().unwrap();
    let files = || {
        let entries = std::fs::read_dir(folder.path()).unwrap().map(Result::unwrap);
        let sizes = entries.map(|it| (it.file_name(), it.metadata().unwrap().len()));
        sizes.collect::<std::collections::BTreeMap<_, _>>()
    };
    let (archive, replica) = (NodeArchive::open(folder.path()).unwrap(), Replica::new());
    archive.write(&replica, &checkpoint_of(&replica), true).unwrap();
    archive.seal().unwrap();
    let sealed = files();
    assert!(archive.write(&replica, &checkpoint_of(&replica), true).is_err());
    assert!(archive.checkpoint().is_err());
    drop(archive);
    assert_eq!(files(), sealed);
    assert!(NodeArchive::open(folder.path()).unwrap().checkpoint().unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_complete_snapshot_fails_if_the_archive_cannot_be_read() {
    use crate::consensus::raft::state_machine::pack_complete;
    use crate::consensus::raft::test_kit::{Cluster, decided, wait};
    use crate::model::outcome::Decision::Commit;

    let mut cluster = Cluster::on_disk();
    let node = cluster.start("a", &["a"]).await;
    while !node.inner.applied.replica().has_archive() {
        tokio::time::sleep(node.inner.retry_pause()).await;
    }
    assert_eq!(decided(&node, "x", Commit).await, Ok(Commit));
    let index = *node.inner.applied.index().borrow();
    node.inner.raft.trigger().snapshot().await.unwrap();
    wait(&node, |metrics| metrics.snapshot.is_some_and(|id| id.index >= index)).await;
    let archive = node.inner.applied.archive().unwrap().unwrap();
    let meta = archive.checkpoint().unwrap().unwrap().meta;
    assert!(pack_complete(&meta, &archive).is_ok());

    lock(&archive.writing).execute_batch("DROP TABLE decisions").unwrap();
    let error = pack_complete(&meta, &archive).unwrap_err();
    assert!(error.contains("no such table"), "{error}");
    cluster.close().await;
}

mod long {
    use super::*;

    #[test]
    fn an_archive_makes_no_difference_to_random_histories_with_restarts_and_transfers() {
        assert!((0..20).map(play).sum::<usize>() > 0);
    }
}
