//! Writes and reads the nodes of kept locks, with one write and one read for all pending jobs.
//!
//! A kept lock is a single persistent node in the resource's queue. It is a holder of its own, so
//! it conflicts even with the other kept nodes of its process. A node that takes the place of
//! another is given that one's sequence number, so it has the same position, and its creation can
//! be repeated after a lost response.
//!
//! Invariants: jobs reach the server in their order. A kept node is created only while the presence
//! node of its session exists. If a job can neither finish nor safely fail, the session is ended.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use tokio::time::timeout;
use zookeeper_client::{CreateMode, Error, MultiReadResult, MultiWriteError, MultiWriter};

use super::{Borrowed, Keeper, Signals};
use crate::locks::LockRequest;
use crate::locks::client::{State, Wire};
use crate::locks::kept::HOLDER_PREFIX;
use crate::locks::zookeeper::containers::{self, Parent};
use crate::locks::zookeeper::lock_node::{NAME_BYTES, child_of};
use crate::locks::zookeeper::node_data::{Details, token_of};
use crate::locks::zookeeper::options::Server;
use crate::locks::zookeeper::path::{
    ChildName, READABLE_MAX, SEQUENCE_EXHAUSTED, container_name, kept_tag, persistent_tag,
    presence_name, requester_hash,
};
use crate::locks::zookeeper::presence;
use crate::locks::zookeeper::queue::Queue;
use crate::locks::zookeeper::session::{ErrorKind, REQUEST_BYTES_MAX, Session, describe};
use crate::locks::zookeeper::shared::{HeldLock, InFlight, SharedManager, Table};
use crate::model::lock::{RequesterId, ResourceId};
use crate::protocol::kept_locks::{Finding, Lock, Tenure};

/// How long releases wait for a job whose write they can share.
const RELEASE_DELAY: Duration = Duration::from_millis(1);
/// How many times to create the parents of a batch, which other clients may keep deleting.
const PARENT_TRIES: usize = 5;

pub(super) struct KeptNode {
    tenure: Tenure,
    lock: Lock,
    container: String,
    /// Unique to this node. It stands for the hash of a requester.
    holder: String,
    tag: String,
    /// Set once it is known whether the node was created.
    path: OnceLock<Option<String>>,
    _in_flight: InFlight,
}

pub(super) enum Task {
    /// Creates the node, at the end of the queue or in the place of a released lock.
    Take(Option<Arc<HeldLock>>),
    Check,
    /// Creates the nodes of a borrower in the same place.
    Name(Arc<HeldLock>),
    Release,
}

pub(super) struct Job {
    node: Arc<KeptNode>,
    task: Task,
    data: Vec<u8>,
    stage: Stage,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Unwritten,
    /// It has been written or, for a take, may have been.
    Written,
    /// It has had no effect, and will have none.
    Failed,
}

/// An upper bound on what a node of this resource takes of a session's room.
pub(super) fn path_bytes(server: &Server, resource: &ResourceId) -> usize {
    server.root.len() + READABLE_MAX.min(3 * resource.as_str().len()) + 1 + NAME_BYTES
}

/// The sequence number of a node that has not been moved ahead.
fn place_of(path: &str) -> Option<u32> {
    ChildName::parse(child_of(path)).filter(|name| name.before.is_none()).map(|it| it.sequence)
}

/// Whether a kept node can take the place of this lock.
pub(super) fn is_heritable(held: &HeldLock, keeper: &Keeper) -> bool {
    held.is_in(&keeper.session) && place_of(&held.path).is_some()
}

impl KeptNode {
    pub(super) fn new(
        shared: &SharedManager,
        session: &Session,
        tenure: Tenure,
        lock: Lock,
    ) -> Self {
        let holder = shared.next_tag(None);
        Self {
            tenure,
            container: shared.sessions.server.path(&container_name(&lock.resource)),
            tag: kept_tag(&holder, session.client.session_id().0, lock.owner),
            holder,
            lock,
            path: OnceLock::new(),
            _in_flight: shared.in_flight.clone(),
        }
    }

    pub(super) fn path(&self) -> Option<&str> {
        self.path.get()?.as_deref()
    }

    /// The path of a node in this queue. Without a place, the server appends one.
    fn sibling(&self, holder: &str, tag: &str, place: Option<u32>) -> String {
        let prefix = ChildName::prefix(self.lock.mode, holder, tag, None);
        let place = place.map_or_default(|place| format!("{place:010}"));
        format!("{}/{prefix}{place}", self.container)
    }

    /// The lock that a loan becomes when it is named.
    pub(super) fn name(&self, shared: &SharedManager, loan: &mut Borrowed) -> Option<HeldLock> {
        let (place, room) = (Some(place_of(self.path()?)?), loan.room.take()?);
        let (holder, tag) =
            (requester_hash(&loan.request.requester), shared.next_tag(loan.request.owner));
        let path = self.sibling(&holder, &tag, place);
        let companion = Some(self.sibling(&holder, &persistent_tag(&tag), place));
        let mut grant = loan.grant.clone();
        grant.zk_path = Some(path.clone());
        let details = Details {
            token: Some(grant.fencing_token),
            sequence: grant.lock_id.parts().map(|(_, _, sequence)| sequence),
            ..shared.details_of(&loan.request)
        };
        Some(HeldLock { grant, details, path, companion, tag, room })
    }

    /// The data has no journal, or 0.5.0 would collect the paths of all kept nodes that it sees.
    fn details(&self, shared: &SharedManager, requester: &RequesterId) -> Details {
        shared.details_of(&LockRequest {
            resource: self.lock.resource.clone(),
            mode: self.lock.mode,
            requester: requester.clone(),
            // It never waits, so it is part of no deadlock.
            timeout: Some(Duration::ZERO),
            lease: None,
            working_since: None,
            is_protected: false,
            coordination: None,
            journal: None,
            owner: None,
        })
    }
}

impl Table {
    /// Forgets the ephemeral nodes of jobs whose session has ended.
    pub(super) fn forget_tags(&mut self, jobs: impl IntoIterator<Item = Job>) {
        for job in jobs {
            if let Task::Take(Some(held)) | Task::Name(held) = job.task {
                self.tags.remove(&held.tag);
            }
        }
    }
}

impl Job {
    pub(super) fn new(node: Arc<KeptNode>, task: Task) -> Self {
        Self { node, task, data: Vec::new(), stage: Stage::Unwritten }
    }

    /// An upper bound on what it adds to a write. JSON takes at most six bytes for one of a name.
    fn bytes(&self) -> usize {
        let requester = match &self.task {
            Task::Name(held) => 2 * held.details.requester.as_str().len(),
            Task::Take(_) | Task::Check | Task::Release => 0,
        };
        let data = 6 * (self.node.lock.resource.as_str().len() + requester) + 400;
        2 * data + 3 * (self.node.container.len() + 2 * NAME_BYTES)
    }

    /// Whether it has yet to create a node at the end of a queue.
    fn joins_queue(&self) -> bool {
        matches!(self.task, Task::Take(None)) && self.stage == Stage::Unwritten
    }

    fn reads(&self) -> bool {
        matches!(self.task, Task::Take(_) | Task::Check) && self.stage != Stage::Failed
    }

    /// Adds its operations to a write, and returns their number.
    fn compose(&self, server: &Server, writer: &mut MultiWriter<'_>) -> Result<usize, Error> {
        let Self { node, data, .. } = self;
        let mut create = |path: &str, mode: CreateMode| {
            writer.add_create(path, data, &mode.with_acls(server.acls()))
        };
        match (&self.task, node.path()) {
            (Task::Take(None), _) => {
                let prefix = node.sibling(&node.holder, &node.tag, None);
                create(&prefix, CreateMode::PersistentSequential).map(|()| 1)
            }
            (Task::Take(Some(held)), _) => {
                let path = node.sibling(&node.holder, &node.tag, place_of(&held.path));
                create(&path, CreateMode::Persistent)?;
                let paths: Vec<&String> = held.companion.iter().chain([&held.path]).collect();
                paths.iter().try_for_each(|path| writer.add_delete(path, None))?;
                Ok(1 + paths.len())
            }
            (Task::Name(held), Some(kept)) => {
                create(&held.path, CreateMode::Ephemeral)?;
                create(held.companion.as_deref().unwrap_or_default(), CreateMode::Persistent)?;
                writer.add_check_version(kept, -1).map(|()| 3)
            }
            (Task::Release, Some(kept)) => writer.add_delete(kept, None).map(|()| 1),
            (Task::Check, _) | (Task::Name(_) | Task::Release, None) => Ok(0),
        }
    }

    /// Handles the rejection of one of its operations.
    fn rejected(&mut self, error: Error) -> Result<(), Error> {
        self.stage = match (&self.task, &error) {
            // An earlier write has done it, whose response was lost.
            (Task::Name(_), Error::NodeExists) | (Task::Release, Error::NoNode) => Stage::Written,
            (Task::Take(_), _) | (Task::Name(_), Error::NoNode) => Stage::Failed,
            // Releasing a kept node without naming its borrower would leave that unprotected.
            _ => return Err(error),
        };
        Ok(())
    }

    /// Learns from its queue whether the node exists, and whether it is granted.
    fn find(&self, read: Option<(Queue, i64)>) -> Option<Finding> {
        let Self { node, task, .. } = self;
        let (queue, changed) = read.unwrap_or_default();
        let at = queue.entries().iter().position(|entry| entry.name.tag == node.tag);
        node.path
            .get_or_init(|| Some(format!("{}/{}", node.container, queue.entries()[at?].child)));
        let at = at.filter(|at| *at < queue.granted())?;
        if let Task::Take(Some(held)) = task {
            // Another lock of that requester may have been granted behind the released one.
            let holder = requester_hash(&held.details.requester);
            if queue.entries().iter().any(|entry| entry.name.requester_hash == holder) {
                return None;
            }
        }
        // All earlier holders had their tokens before their nodes were deleted.
        let finding = Finding { counter: token_of(changed), is_wanted: queue.is_waited_for(at) };
        (queue.entries()[at].name.sequence < SEQUENCE_EXHAUSTED).then_some(finding)
    }
}

/// Does the jobs of a session's keeper. `batch` has those that are in progress.
pub(super) async fn run(
    shared: &Arc<SharedManager>,
    session: &Session,
    signals: &Signals,
    batch: &mut Vec<Job>,
) {
    let name = format!("{HOLDER_PREFIX}{:x}", session.client.session_id().0);
    let Ok(requester) = RequesterId::new(&name) else { return };
    loop {
        signals.has_jobs.notified().await;
        let _ = timeout(RELEASE_DELAY, signals.is_urgent.notified()).await;
        while shared.step_keeper(session, |keeper, _| fill(batch, keeper)) == Some(true) {
            // Closing waits for the releases that `finish` starts.
            let _in_flight = shared.in_flight.clone();
            for job in batch.iter_mut() {
                prepare(shared, session, &requester, job);
            }
            match write_and_read(&shared.sessions.server, session, batch).await {
                Ok(reads) => {
                    let count = batch.len() as u64;
                    finish(shared, session, std::mem::take(batch), reads);
                    signals.finished.send_modify(|it| *it = it.saturating_add(count));
                }
                Err(error) if ErrorKind::of(&error) == ErrorKind::SessionEnded => return,
                Err(error) => return shared.sessions.end_session(session, &describe(&error)),
            }
        }
    }
}

/// Takes as many jobs as one write should have. Returns false if there are none.
fn fill(batch: &mut Vec<Job>, keeper: &mut Keeper) -> bool {
    let mut bytes = 0;
    while let Some(job) = keeper.jobs.front() {
        bytes += job.bytes();
        // Its node is created in this batch, and has no name yet.
        let is_early = matches!(job.task, Task::Release) && job.node.path.get().is_none();
        if !batch.is_empty() && (is_early || bytes > REQUEST_BYTES_MAX) {
            break;
        }
        batch.extend(keeper.jobs.pop_front());
    }
    !batch.is_empty()
}

fn prepare(shared: &SharedManager, session: &Session, requester: &RequesterId, job: &mut Job) {
    let (node, containers) = (&job.node, &session.containers);
    match &job.task {
        Task::Take(None)
            if containers.is_long(&node.container) || containers.is_exhausted(&node.container) =>
        {
            job.stage = Stage::Failed;
        }
        Task::Take(_) => job.data = node.details(shared, requester).to_bytes(),
        Task::Name(held) => job.data = held.details.to_bytes(),
        // The container's time starts when it may have become empty.
        Task::Release => _ = containers.touch(&node.container),
        Task::Check => {}
    }
}

/// Returns, once no job is unwritten, the children and the stat of each job that reads.
async fn write_and_read(
    server: &Server,
    session: &Session,
    batch: &mut [Job],
) -> Result<Vec<MultiReadResult>, Error> {
    let (client, mut tries) = (&session.client, 0);
    let anchor = server.path(&presence_name(client.session_id().0));
    loop {
        let (mut writer, mut reader) = (client.new_multi_writer(), client.new_multi_reader());
        // The job of each operation. The check of the presence node belongs to the first take.
        let (mut owners, mut anchor_at) = (Vec::new(), None);
        for (at, job) in batch.iter().enumerate() {
            if job.stage == Stage::Unwritten {
                if matches!(job.task, Task::Take(_)) && anchor_at.is_none() {
                    writer.add_check_version(&anchor, -1)?;
                    anchor_at = Some(owners.len());
                    owners.push(at);
                }
                owners.extend(std::iter::repeat_n(at, job.compose(server, &mut writer)?));
            }
            if job.reads() {
                reader.add_get_children(&job.node.container)?;
                reader.add_get_data(&job.node.container)?;
            }
        }
        let sent = Instant::now();
        let (writing, reading) = {
            let _turn = session.turn();
            containers::create_unknown(server, session, &parents(batch))?;
            (writer.commit(), reader.commit())
        };
        match writing.await {
            Ok(results) => {
                if !results.is_empty() {
                    session.record_contact(sent);
                }
                mark_written(batch, |_| true);
                match reading.await {
                    Err(error) if ErrorKind::of(&error) == ErrorKind::Transient => {}
                    read => return read?.into_iter().map(unless_unreadable).collect(),
                }
            }
            Err(MultiWriteError::OperationFailed { index, source }) => {
                let Some(&at) = owners.get(index) else { return Err(source) };
                let is_missing = source == Error::NoNode && tries < PARENT_TRIES;
                // The next write shows whether these have succeeded.
                if is_missing && anchor_at == Some(index) {
                    tries += 1;
                    drop(presence::renew(session, server).await);
                } else if is_missing && batch[at].joins_queue() {
                    tries += 1;
                    drop(containers::create_each(server, session, &parents(batch)).await);
                } else {
                    batch[at].rejected(source)?;
                }
            }
            Err(MultiWriteError::RequestFailed { mut source }) => {
                // A take must not be repeated, so the read shows whether its node exists.
                mark_written(batch, |job| matches!(job.task, Task::Take(_)));
                loop {
                    if ErrorKind::of(&source) != ErrorKind::Transient {
                        return Err(source);
                    }
                    // Another server may have made the write without this one knowing yet.
                    match client.sync(&server.root).await {
                        Ok(()) => break,
                        Err(error) => source = error,
                    }
                }
            }
        }
    }
}

/// A node in a queue that cannot be read could never be released.
fn unless_unreadable(result: MultiReadResult) -> Result<MultiReadResult, Error> {
    match result {
        MultiReadResult::Error { err } if err != Error::NoNode => Err(err),
        result => Ok(result),
    }
}

fn mark_written(batch: &mut [Job], is_written: impl Fn(&Job) -> bool) {
    for job in batch.iter_mut().filter(|job| job.stage == Stage::Unwritten && is_written(job)) {
        job.stage = Stage::Written;
    }
}

fn parents(batch: &[Job]) -> Vec<Parent<'_>> {
    let nodes = batch.iter().filter(|job| job.joins_queue()).map(|job| &job.node);
    let parents = nodes.map(|it| Parent {
        path: &it.container,
        resource: &it.lock.resource,
        mode: it.lock.mode,
    });
    parents.collect()
}

/// Reports the results of a batch.
fn finish(
    shared: &Arc<SharedManager>,
    session: &Session,
    batch: Vec<Job>,
    reads: Vec<MultiReadResult>,
) {
    let mut reads = reads.into_iter();
    let mut find = |job: &Job| {
        if matches!(job.task, Task::Name(_) | Task::Release) {
            return None;
        }
        job.find(match job.reads().then(|| reads.next().zip(reads.next())).flatten() {
            Some((MultiReadResult::Children { children }, MultiReadResult::Data { stat, .. })) => {
                Some((Queue::of(children), stat.pzxid))
            }
            _ => None,
        })
    };
    let findings: Vec<Option<Finding>> = batch.iter().map(&mut find).collect();
    let (mut released, mut left) = (Vec::new(), Vec::new());
    shared.step_keeper(session, |keeper, State { client, wire, .. }| {
        for (Job { node, task, stage, .. }, finding) in batch.into_iter().zip(findings) {
            if matches!(task, Task::Take(_) | Task::Check) {
                keeper.machine.answered(shared.now(), (node.tenure, &node.lock), finding);
            }
            match task {
                Task::Take(Some(held)) if node.path().is_some() => _ = wire.tags.remove(&held.tag),
                Task::Take(Some(held)) => released.push(held),
                Task::Name(held) => match keeper.loans.remove(&held.grant.lock_id) {
                    _ if stage == Stage::Failed => {
                        wire.tags.remove(&held.tag);
                        client.lose(&held.grant.lock_id, "its node was deleted");
                    }
                    Some(loan) if loan.is_left => left.push(held),
                    Some(loan) => client.set_data(&loan.grant.lock_id, Some(held)),
                    None => released.push(held),
                },
                Task::Take(None) | Task::Check | Task::Release => {}
            }
        }
    });
    for held in left {
        shared.orphan(held);
    }
    if !released.is_empty() {
        let release = shared.release(released);
        shared.start(async move { drop(release.await) });
    }
}
