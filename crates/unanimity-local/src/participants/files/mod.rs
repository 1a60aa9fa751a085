//! A key-value store backed by a folder: a key is a relative path, and its value is the file's
//! content.
//!
//! Readers see each file change atomically, but multiple files change one after another. Files are
//! untyped, so `put` accepts str (stored as UTF-8) or bytes, [`FileStore::get`] always returns
//! bytes, and a check compares contents. Symbolic links are not followed. Folders are created as
//! needed and never removed.
//!
//! Worker threads stage and sync the contents. A single thread handles all requests and syncs the
//! log once per batch. See `group_commit.rs` for what is durable at each point.
//!
//! Invariants: the calls for one transaction are handled in order, so an abort finds everything
//! that its prepare left behind. From prepare until commit or abort, a key is held by one
//! transaction across all stores and processes that use this root. Another transaction that uses
//! the key, or an ancestor or descendant of it, is rejected without waiting.

mod disk;
mod entry;
mod fence;
mod group_commit;
mod key;
mod ledger;
mod log;
mod plan;
mod prepare;
mod root_lock;
mod staging;
mod step;
mod step_rows;
mod takeover;

#[cfg(test)]
mod power_loss_test;
#[cfg(test)]
mod step_test;
#[cfg(test)]
mod store_test;

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use self::fence::FenceLog;
use self::group_commit::{GroupCommitter, Request};
use self::log::Log;
use self::staging::StagingArea;
use self::step_rows::Barrier;
use super::key_value;
use super::markers::{Marker, Markers};
use super::worker::Workers;
use super::{
    Abilities, DeliveryCall, EndedCoordination, ExecuteCall, NOT_OPEN, Participant,
    ParticipantError, PrepareCall,
};
use super::{StoreReply, barrier};
use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::model::ids::{ClusterId, CoordinationId, StoreName};
use crate::model::operation::Operation;
use crate::model::outcome::{Acknowledgement, Vote};
use crate::model::request::CoordinationType;
use crate::model::step::StepAnswer;
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::protocol::token_floor::TokenFloor;

/// The number of worker threads. They spend nearly all their time waiting for the disk.
const WORKERS: usize = 16;

/// A store backed by a folder of files.
pub struct FileStore {
    root: PathBuf,
    committer: Mutex<Option<Arc<GroupCommitter>>>,
    workers: Arc<Workers>,
    commit_thread: Arc<Workers>,
    sync_thread: Arc<Workers>,
}

impl FileStore {
    /// Creates a store for this folder without accessing the disk. The folder is created when the
    /// store is attached.
    pub fn new(root: impl Into<PathBuf>, name: impl Into<String>) -> Self {
        let (root, name): (PathBuf, String) = (root.into(), name.into());
        let workers = Arc::new(Workers::new(format!("unanimity-files-{name}"), WORKERS));
        let commit_thread = Arc::new(Workers::new(format!("unanimity-files-{name}-commit"), 1));
        let sync_thread = Arc::new(Workers::new(format!("unanimity-files-{name}-sync"), 1));
        Self { root, committer: Mutex::default(), workers, commit_thread, sync_thread }
    }

    /// Makes the next `starts` attempts to start the commit thread fail.
    #[cfg(test)]
    pub(super) fn fail_starts(&self, starts: usize) {
        self.commit_thread.failing_starts.store(starts, std::sync::atomic::Ordering::SeqCst);
    }

    fn committer(&self) -> Option<Arc<GroupCommitter>> {
        lock(&self.committer).clone()
    }

    fn submit(&self, request: Request) {
        match self.committer() {
            Some(committer) => committer.submit(request),
            None => request.fail(NOT_OPEN),
        }
    }

    fn change_tokens(
        &self,
        change: fn(&FenceLog, &root_lock::RootLock, &TokenFloor) -> io::Result<()>,
        floor: TokenFloor,
        reply: StoreReply<()>,
    ) {
        let Some(committer) = self.committer() else {
            return reply.send(Err(ParticipantError::new(NOT_OPEN)));
        };
        self.workers.run(queue_for("clear"), move || {
            let root = committer.area.root.display();
            let locked = committer.area.lock();
            let changed = locked.and_then(|guard| change(&committer.fences, &guard, &floor));
            reply.send(changed.map_err(|error| ParticipantError::new(format!("{root}: {error}"))));
        });
    }

    fn open(&self, cluster: &ClusterId, name: &StoreName) -> io::Result<GroupCommitter> {
        let area = StagingArea::open(&self.root, cluster, name)?;
        let barrier = Barrier::open(&area, cluster, name)?;
        let (fences, log) = (FenceLog::new(&area.root), Mutex::new(Log::new(&area.root)));
        let committer = GroupCommitter {
            area,
            barrier,
            fences,
            log,
            queue: Mutex::default(),
            workers: Arc::clone(&self.workers),
            commit_thread: Arc::clone(&self.commit_thread),
            sync_thread: Arc::clone(&self.sync_thread),
            is_disk_slow: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
        };
        committer.recover()?;
        Ok(committer)
    }
}

impl Drop for FileStore {
    fn drop(&mut self) {
        self.close();
    }
}

/// Returns the worker queue for a transaction's jobs.
pub(super) fn queue_for(text: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(text)
}

/// Lists the ids that a journal's store has prepared under a root, without opening the store or
/// changing anything.
/// The second list has those of other journals.
pub fn prepared_under(root: &Path, cluster: &str, store: &str) -> io::Result<[Vec<String>; 2]> {
    let folder = staging::folder_of(cluster, store);
    let journal = folder.split('/').next();
    let (mut own, mut others) = (Vec::new(), Vec::new());
    if Log::exists_under(root) {
        let (mut log, guard) = (Log::new(root), root_lock::lock(root)?);
        log.catch_up(&guard)?;
        for manifest in log.ledger()?.open() {
            if manifest.name.store == folder {
                own.push(manifest.name.transaction.clone());
            } else if manifest.name.store.split('/').next() != journal {
                others.push(manifest.name.transaction.clone());
            }
        }
    }
    Ok([own, others])
}

/// Every process holds all markers in memory, so the store does not keep them.
impl Markers for FileStore {
    fn find(&self, id: CoordinationId, reply: StoreReply<Vec<Marker>>) {
        let marker = Marker::new(id.clone(), Timestamp(0));
        let reply = reply.after(|is_there: bool, reply| {
            reply.send(Ok(is_there.then_some(marker).into_iter().collect()));
        });
        self.submit(Request::FindMarker { id, reply });
    }
}

impl Participant for FileStore {
    fn abilities(&self) -> Abilities {
        Abilities { lists_prepared: true, single_writer: false }
    }

    fn missing_for(&self, kind: CoordinationType) -> Option<&'static str> {
        barrier::missing_for(kind)
    }

    fn can_compensate(&self, operation: &Operation) -> bool {
        barrier::can_compensate(operation, &key_value::KINDS, "key")
    }

    fn check_operation(&self, operation: &Operation) -> Result<(), String> {
        let operation = key_value::parse_with_id(operation)?;
        plan::check_operation(&operation).map_err(|what| operation.refuse(what))
    }

    fn attach(&self, cluster: &ClusterId, name: &StoreName) -> Result<(), ParticipantError> {
        let explain = |error: io::Error| {
            let root = self.root.display();
            ParticipantError::new(format!("cannot open the folder {root}: {error}"))
        };
        let committer = Arc::new(self.open(cluster, name).map_err(explain)?);
        *lock(&self.committer) = Some(committer);
        Ok(())
    }

    fn created_at(&self) -> Option<Timestamp> {
        self.committer()?.area.created_at
    }

    fn prepare(&self, call: PrepareCall, reply: Reply<Vote>) {
        let Some(committer) = self.committer() else {
            return reply.send(Vote::Abort { reason: NOT_OPEN.into() });
        };
        self.workers.run_until_dropped(queue_for(call.id().as_str()), move |turn| {
            prepare::stage(&committer, call, reply, turn);
        });
    }

    fn commit(&self, call: DeliveryCall, reply: Reply<Acknowledgement>) {
        self.submit(Request::Commit { id: call.id, reply });
    }

    fn abort(&self, call: DeliveryCall, reply: Reply<Acknowledgement>) {
        let Some(committer) = self.committer() else {
            return reply.send(Acknowledgement::Unknown { message: NOT_OPEN.to_owned() });
        };
        // Queue behind the prepare, which may still be staging.
        self.workers.run(queue_for(call.id.as_str()), move || {
            committer.submit(Request::Abort { id: call.id, reply });
        });
    }

    fn execute(&self, call: ExecuteCall, reply: Reply<StepAnswer>) {
        self.submit(Request::Step { call, reply });
    }

    fn list_prepared(&self, reply: StoreReply<Vec<CoordinationId>>) {
        self.submit(Request::List { reply });
    }

    fn markers(&self) -> Option<&dyn Markers> {
        Some(self)
    }

    fn forget(&self, ids: Vec<CoordinationId>) {
        self.submit(Request::Forget { ids });
    }

    fn has_token_floor(&self) -> bool {
        true
    }

    fn raise_token_floor(&self, floor: TokenFloor, reply: StoreReply<()>) {
        self.change_tokens(FenceLog::raise_floor, floor, reply);
    }

    fn lower_tokens(&self, floor: TokenFloor, reply: StoreReply<()>) {
        self.change_tokens(FenceLog::lower_tokens, floor, reply);
    }

    fn clear(&self, ended: Vec<EndedCoordination>, reply: StoreReply<()>) {
        let Some(committer) = self.committer() else {
            return reply.send(Err(ParticipantError::new(NOT_OPEN)));
        };
        let ids: Vec<_> = ended.iter().map(|one| one.id.clone()).collect();
        // This needs the root lock, which the committer takes for each batch.
        self.workers.run(queue_for("clear"), move || {
            let root = committer.area.root.display();
            let explain = |error: io::Error| ParticipantError::new(format!("{root}: {error}"));
            let cleared =
                committer.area.lock().and_then(|guard| committer.barrier.clear(&guard, &ended));
            committer.submit(Request::Forget { ids });
            reply.send(cleared.map_err(explain));
        });
    }

    fn purge(&self, reply: StoreReply<()>) {
        self.submit(Request::Purge { reply });
    }

    /// The value is always bytes.
    fn get(&self, key: String, reply: StoreReply<Option<Value>>) {
        let root = self.root.clone();
        self.workers.run_unordered(move || {
            let explain = |what| ParticipantError::new(format!("the key '{key}': {what}"));
            let content = key::find_exact(&root, &key).and_then(|found| plan::read(&found));
            reply.send(content.map(|content| content.map(Value::Bytes)).map_err(explain));
        });
    }

    fn close(&self) {
        let committer = lock(&self.committer).take();
        if let Some(committer) = committer {
            committer.is_closed.store(true, Ordering::Relaxed);
        }
        // Workers submit requests to the committer, which in turn hands them files to close, so
        // they are closed twice.
        self.workers.close();
        self.commit_thread.close();
        self.sync_thread.close();
        self.workers.close();
    }
}
