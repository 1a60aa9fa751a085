//! The nodes of one lock: an ephemeral sequential node and, for a coordination, a persistent
//! *companion* that keeps the lock if the session ends.
//!
//! `batch` creates them, and `grant` waits until they are granted. Invariants: `is_in_doubt` is set
//! before sending a request that may create or delete a node, and is cleared only by a response.
//! Nodes in doubt are looked up by their tags.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use zookeeper_client::{CreateMode, Error, MultiReadResult, MultiWriteError, MultiWriteResult};

use super::path::{
    ChildName, SEQUENCE_EXHAUSTED, SEQUENCE_LAST, container_name, owner_in, persistent_tag,
    requester_hash,
};
use super::queue::{Queue, UpgradeMove};
use crate::model::lock::{LockMode, ResourceId};
use crate::protocol::lock_table::owners::are_rivals;

use super::containers::Parent;
use super::node_data::Details;
use super::options::Server;
use super::session::{ErrorKind, QueueReader, Room, Session};

/// An upper bound on the length of a node's name, with the overhead of its operation.
pub(super) const NAME_BYTES: usize = 117;

/// Why an attempt ended without a grant.
#[derive(Debug)]
pub(super) enum AttemptError {
    /// Another request is ahead, and this one must not wait.
    Blocked,
    /// The session or the node is gone. A retry may succeed.
    Retry,
    /// The server rejected the request.
    Refused(Error),
}

pub(super) struct LockNode {
    server: Arc<Server>,
    pub(super) details: Details,
    pub(super) mode: LockMode,
    pub(super) container: String,
    requester_hash: String,
    pub(super) tag: String,
    /// Set while the node may exist.
    pub(super) room: Option<Room>,
    /// The path of the ephemeral node.
    pub(super) path: Option<String>,
    pub(super) companion: Option<String>,
    pub(super) is_in_doubt: bool,
    /// Whether a read of the queue has shown that the node is granted.
    pub(super) is_granted: bool,
    pub(super) token: Option<i64>,
    /// The most recently read queue.
    pub(super) queue: Arc<Queue>,
    /// Shares queue reads with other requests in this process.
    reader: Option<QueueReader>,
    data: Vec<u8>,
}

impl LockNode {
    pub(super) fn new(server: Arc<Server>, details: Details, mode: LockMode, tag: String) -> Self {
        Self {
            container: server.path(&container_name(&details.resource)),
            server,
            mode,
            requester_hash: requester_hash(&details.requester),
            tag,
            data: details.to_bytes(),
            details,
            room: None,
            path: None,
            companion: None,
            is_in_doubt: false,
            is_granted: false,
            token: None,
            queue: Arc::default(),
            reader: None,
        }
    }

    pub(super) fn parent(&self) -> Parent<'_> {
        Parent { path: &self.container, resource: self.resource(), mode: self.mode }
    }

    pub(super) fn resource(&self) -> &ResourceId {
        &self.details.resource
    }

    /// The node's data. A tentative node does not wait, like that of a request without time.
    pub(super) fn data(&self, is_tentative: bool) -> Cow<'_, [u8]> {
        if !is_tentative {
            return Cow::Borrowed(&self.data);
        }
        Cow::Owned(Details { timeout_ms: Some(0), ..self.details.clone() }.to_bytes())
    }

    /// An upper bound on what the lock adds to a write.
    pub(super) fn request_bytes(&self) -> usize {
        2 * (self.container.len() + 2 * NAME_BYTES + self.data.len())
    }

    /// Reserves room for the node in a session. Returns false if that is full.
    pub(super) fn enter(&mut self, session: &Arc<Session>) -> bool {
        if self.room.is_none() {
            self.room = session.reserve(self.container.len() + NAME_BYTES);
        }
        self.room.is_some()
    }

    /// Forgets the nodes, which have been deleted.
    pub(super) fn leave(&mut self) {
        (self.room, self.path, self.companion, self.reader) = (None, None, None, None);
        (self.is_in_doubt, self.is_granted, self.token) = (false, false, None);
    }

    /// Forgets the companion, which has been deleted.
    pub(super) fn forget_companion(&mut self) {
        self.is_in_doubt = false;
        if let Some(companion) = self.companion.take() {
            self.queue = Arc::new(self.queue.without(child_of(&companion)));
        }
    }

    pub(super) fn doubt(&mut self) {
        self.is_in_doubt = true;
    }

    pub(super) fn lacks_companion(&self) -> bool {
        self.details.journal.is_some() && self.companion.is_none()
    }

    pub(super) fn child_path(&self, child: &str) -> String {
        format!("{}/{child}", self.container)
    }

    fn position(&self) -> Option<usize> {
        self.queue.index_of(child_of(self.path.as_ref()?))
    }

    /// The node's index in the most recently read queue. Fails if another client has deleted it.
    pub(super) fn index(&self) -> Result<usize, AttemptError> {
        self.position().ok_or(AttemptError::Retry)
    }

    /// Whether another request was waiting for this node in the most recently read queue.
    pub(super) fn is_waited_for(&self) -> bool {
        self.position().is_some_and(|index| self.queue.is_waited_for(index))
    }

    /// Finds out from the most recently read queue whether the node is granted.
    pub(super) fn evaluate(&mut self, session: &Session) -> Result<(), AttemptError> {
        let index = self.index()?;
        let entry = &self.queue.entries()[index];
        let sequence = entry.name.sequence;
        if sequence >= SEQUENCE_EXHAUSTED {
            // A requester that already has a node in the container cannot wait for it to become
            // empty.
            let mut ahead = self.queue.entries()[..index].iter();
            let is_reentrant =
                entry.name.before.is_some() || ahead.any(|other| other.holder() == entry.holder());
            if sequence > SEQUENCE_LAST || !is_reentrant {
                session.containers.mark_exhausted(&self.container);
                return Err(AttemptError::Retry);
            }
        }
        self.is_granted = index < self.queue.granted();
        if self.is_granted {
            self.reader = None;
        }
        Ok(())
    }

    pub(super) fn prefix(&self, before: Option<u32>) -> String {
        self.child_path(&ChildName::prefix(self.mode, &self.requester_hash, &self.tag, before))
    }

    /// A companion that is created with its ephemeral node follows that directly. A later one names
    /// the position of that node.
    pub(super) fn companion_prefix(&self) -> String {
        let name = self.path.as_ref().and_then(|path| ChildName::parse(child_of(path)));
        let position = name.map(|name| name.before.unwrap_or(name.sequence));
        let tag = persistent_tag(&self.tag);
        self.child_path(&ChildName::prefix(self.mode, &self.requester_hash, &tag, position))
    }

    pub(super) fn set_queue(&mut self, session: &Session, queue: Arc<Queue>) {
        session.containers.note_queue(&self.container, &queue);
        self.queue = queue;
    }

    pub(super) fn reader(&mut self, session: &Session) -> &mut QueueReader {
        self.reader.get_or_insert_with(|| session.queue_reads.reader(&self.container))
    }

    /// Reads the queue, sharing the read with other requests in this process.
    pub(super) async fn read_queue(&mut self, session: &Session) -> Result<(), AttemptError> {
        self.read_queue_within(session, Duration::ZERO).await
    }

    /// Reads the queue, unless this process has read it within the last `age`.
    pub(super) async fn read_queue_within(
        &mut self,
        session: &Session,
        age: Duration,
    ) -> Result<(), AttemptError> {
        loop {
            match self.reader(session).queue(&session.client, age).await {
                Ok(queue) => {
                    self.set_queue(session, queue);
                    return Ok(());
                }
                Err(error) => unless_transient(error)?,
            }
        }
    }

    /// Moves the node ahead of the waiters, provided the server confirms that it overtakes no
    /// granted node.
    pub(super) async fn move_ahead(
        &mut self,
        session: &Session,
        to: &UpgradeMove,
    ) -> Result<(), AttemptError> {
        let prefix = self.prefix(Some(to.before));
        let options = CreateMode::EphemeralSequential.with_acls(self.server.acls());
        let mut writer = session.client.new_multi_writer();
        let added = writer
            .add_check_version(&self.child_path(&to.first), -1)
            .and_then(|()| writer.add_check_version(&self.child_path(&to.guard), -1))
            .and_then(|()| writer.add_create(&prefix, &self.data, &options))
            .and_then(|()| writer.add_delete(self.path.as_deref().unwrap_or_default(), None));
        added.map_err(attempt_error)?;
        self.is_in_doubt = true;
        let moved = writer.commit().await;
        if let Err(MultiWriteError::RequestFailed { source }) = moved {
            unless_transient(source)?;
            return rediscover(session, std::slice::from_mut(self)).await;
        }
        self.is_in_doubt = false;
        match moved {
            Ok(results) => {
                for result in results {
                    if let MultiWriteResult::Create { path, .. } = result {
                        self.path = Some(path);
                    }
                }
                Ok(())
            }
            // One of the two nodes is gone, so the queue has changed.
            Err(MultiWriteError::OperationFailed { source: Error::NoNode, .. }) => Ok(()),
            Err(error) => Err(attempt_error(error.into())),
        }
    }

    /// The paths of the companions that ended sessions have left to the same requester. A resumed
    /// coordination also owns those of live sessions, because their processes were replaced.
    pub(super) fn earlier_companions(&self) -> Vec<String> {
        let is_earlier = |(index, name): &(usize, &ChildName)| {
            name.requester_hash == self.requester_hash
                && !are_rivals(owner_in(&self.tag), name.owner())
                && name.companion_of().is_some_and(|tag| tag != self.tag)
                && (self.details.is_protected || self.queue.is_orphaned(*index))
        };
        let names = self.queue.entries().iter().map(|entry| &entry.name).enumerate();
        let path = |(index, _): (usize, _)| self.child_path(&self.queue.entries()[index].child);
        names.filter(is_earlier).map(path).collect()
    }

    /// Fetches the names of the blocking requesters from their nodes, for an error message.
    pub(super) async fn name_blockers(&self, most: usize) -> String {
        let (Some(index), Some(room)) = (self.position(), &self.room) else {
            return "other requesters".to_owned();
        };
        let mut names = Vec::new();
        let blockers = self.queue.blockers(index).filter(|at| !self.queue.is_doubled(*at));
        for blocker in blockers.take(most) {
            let path = self.child_path(&self.queue.entries()[blocker].child);
            if let Ok((data, _)) = room.session.client.get_data(&path).await
                && let Some(details) = Details::from_bytes(&data)
            {
                names.push(format!("'{}'", details.requester));
            }
        }
        if names.is_empty() { "other requesters".to_owned() } else { names.join(", ") }
    }
}

pub(super) fn child_of(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}

/// Looks for the nodes that are in doubt, because the response to a write was lost.
pub(super) async fn rediscover(
    session: &Session,
    nodes: &mut [LockNode],
) -> Result<(), AttemptError> {
    let mut doubted: Vec<&mut LockNode> = nodes.iter_mut().filter(|it| it.is_in_doubt).collect();
    if let [node] = &mut doubted[..] {
        // Thousands of requests for one lock may be in doubt at once, so they share their reads.
        node.reader(session);
    }
    let queues = loop {
        match read_current(session, &doubted).await {
            Ok(queues) => break queues,
            Err(error) => unless_transient(error)?,
        }
    };
    for (node, queue) in doubted.into_iter().zip(queues) {
        let path = |tag: &str| queue.tagged(tag).map(|entry| node.child_path(&entry.child));
        let (path, companion) = (path(&node.tag), path(&persistent_tag(&node.tag)));
        node.is_granted &= path.is_some() && path == node.path;
        (node.path, node.companion, node.is_in_doubt) = (path, companion, false);
    }
    Ok(())
}

async fn read_current(
    session: &Session,
    nodes: &[&mut LockNode],
) -> Result<Vec<Arc<Queue>>, Error> {
    let Some(first) = nodes.first() else { return Ok(Vec::new()) };
    // Another server may have made the write without this one knowing yet.
    session.client.sync(&first.container).await?;
    if let ([_], Some(reader)) = (nodes, &first.reader) {
        return match reader.queue(&session.client, Duration::ZERO).await {
            Err(Error::NoNode) => Ok(vec![Arc::default()]),
            queue => Ok(vec![queue?]),
        };
    }
    let mut reader = session.client.new_multi_reader();
    for node in nodes {
        reader.add_get_children(&node.container)?;
    }
    let queue_of = |result| match result {
        MultiReadResult::Children { children } => Ok(Arc::new(Queue::of(children))),
        MultiReadResult::Error { err } if err != Error::NoNode => Err(err),
        _ => Ok(Arc::default()),
    };
    reader.commit().await?.into_iter().map(queue_of).collect()
}

pub(super) fn attempt_error(error: Error) -> AttemptError {
    match ErrorKind::of(&error) {
        ErrorKind::Transient | ErrorKind::SessionEnded => AttemptError::Retry,
        // The node was deleted. The retry creates a new one.
        ErrorKind::Refused if error == Error::NoNode => AttemptError::Retry,
        ErrorKind::Refused => AttemptError::Refused(error),
    }
}

pub(super) fn unless_transient(error: Error) -> Result<(), AttemptError> {
    if ErrorKind::of(&error) == ErrorKind::Transient { Ok(()) } else { Err(attempt_error(error)) }
}
