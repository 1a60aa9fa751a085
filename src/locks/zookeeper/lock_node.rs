//! The ephemeral sequential node of a lock request: creating, finding, moving and deleting it.
//!
//! `grant` waits until the node is granted. Invariants: `may_exist` is set before sending a request
//! that may create a node, and is cleared only by a response. A node that may exist is looked up by
//! its tag.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use zookeeper_client::{Client, CreateMode, Error, MultiWriteError, MultiWriteResult};

use super::path::{
    ChildName, SEQUENCE_EXHAUSTED, SEQUENCE_LAST, container_name, persistent_tag, requester_hash,
};
use super::queue::{Queue, UpgradeMove};
use crate::model::lock::{LockMode, ResourceId};

use super::node_data::Details;
use super::options::Server;
use super::session::{ErrorKind, QueueReader, Session};
use super::shared::InFlight;

/// How many times to create a container that other clients keep deleting concurrently.
const CONTAINER_TRIES: usize = 5;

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

pub(super) struct CreatedNode {
    child: String,
    path: String,
    /// The transaction that created the node, or zero if unknown.
    pub(super) czxid: i64,
}

pub(super) struct LockNode {
    server: Arc<Server>,
    resource: ResourceId,
    mode: LockMode,
    pub(super) container: String,
    requester_hash: String,
    pub(super) tag: String,
    pub(super) data: Vec<u8>,
    pub(super) node: Option<CreatedNode>,
    may_exist: bool,
    /// The path of the persistent companion node, which outlives the session.
    pub(super) persistent: Option<String>,
    /// Set once the companion may exist.
    in_flight: Option<InFlight>,
    /// The most recently read queue.
    pub(super) queue: Arc<Queue>,
    /// Shares queue reads with other requests in this process.
    reader: Option<QueueReader>,
    /// Whether the server has confirmed that another request is ahead.
    pub(super) is_blocked: watch::Sender<bool>,
}

impl LockNode {
    pub(super) fn new(server: Arc<Server>, details: &Details, mode: LockMode, tag: String) -> Self {
        Self {
            container: server.path(&container_name(&details.resource)),
            server,
            resource: details.resource.clone(),
            mode,
            requester_hash: requester_hash(&details.requester),
            tag,
            data: details.to_bytes(),
            node: None,
            may_exist: false,
            persistent: None,
            in_flight: None,
            queue: Arc::default(),
            reader: None,
            is_blocked: watch::Sender::new(false),
        }
    }

    pub(super) fn path(&self) -> String {
        self.node.as_ref().map(|node| node.path.clone()).unwrap_or_default()
    }

    pub(super) fn child_path(&self, child: &str) -> String {
        format!("{}/{child}", self.container)
    }

    fn position(&self) -> Option<usize> {
        self.queue.index_of(&self.node.as_ref()?.child)
    }

    /// The node's index in the most recently read queue.
    pub(super) fn index(&mut self) -> Result<usize, AttemptError> {
        let index = self.position();
        if index.is_none() {
            // Another client deleted the node.
            self.node = None;
        }
        index.ok_or(AttemptError::Retry)
    }

    /// Whether this node alone is likely to be granted next. Otherwise, several requests wake up
    /// together and share one read of the queue.
    pub(super) fn is_next(&self) -> bool {
        let index = self.position();
        // A node that has just moved ahead is not in the most recently read queue.
        index.is_none_or(|index| self.mode == LockMode::Exclusive && self.queue.is_next(index))
    }

    /// Creates the node and reads the queue. Returns the id of the last transaction that changed
    /// the container, or zero if unknown.
    pub(super) async fn join_queue(&mut self, session: &Session) -> Result<i64, AttemptError> {
        let changed = self.create_node(session).await?;
        let index = self.index()?;
        let entry = &self.queue.entries()[index];
        let sequence = entry.name.sequence;
        if sequence >= SEQUENCE_EXHAUSTED {
            // A requester that already has a node in the container cannot wait for it to become
            // empty.
            let mut ahead = self.queue.entries()[..index].iter();
            let is_reentrant =
                ahead.any(|other| other.name.requester_hash == entry.name.requester_hash);
            if sequence > SEQUENCE_LAST || !is_reentrant {
                session.mark_exhausted(&self.container);
                return Err(AttemptError::Retry);
            }
        }
        Ok(changed)
    }

    async fn create_node(&mut self, session: &Session) -> Result<i64, AttemptError> {
        let _permit = session.request_permit().await;
        let client = &session.client;
        let container = self.container.clone();
        let reader = session.queue_reads.reader(&container);
        // The first request pipelines its read with the create. Other requests in this process
        // share one read instead.
        let reads_queue = reader.is_first;
        self.reader = Some(reader);
        let prefix = self.prefix(None);
        for _ in 0..CONTAINER_TRIES {
            self.may_exist = true;
            let sent = Instant::now();
            let acls = self.server.acls();
            let resource = self.resource.as_str().as_bytes();
            let container_options = CreateMode::Container.with_acls(acls);
            let creating_container = (!session.has_container(&container))
                .then(|| client.create(&container, resource, &container_options));
            let node_options = CreateMode::EphemeralSequential.with_acls(acls);
            let creating = client.create(&prefix, &self.data, &node_options);
            let reading = reads_queue.then(|| client.get_children(&container));
            let mut is_forbidden = false;
            if let Some(creating) = creating_container {
                match creating.await {
                    Ok(_) | Err(Error::NodeExists) => session.add_container(&container),
                    Err(error) => is_forbidden = error == Error::NoAuth,
                }
            }
            match creating.await {
                Ok((stat, sequence)) => {
                    session.record_contact(sent);
                    self.set_node(format!("{prefix}{sequence}"), stat.czxid);
                }
                Err(Error::NoNode) => {
                    self.may_exist = false;
                    session.remove_container(&container);
                    self.create_root(client).await?;
                    if is_forbidden {
                        return Err(AttemptError::Refused(Error::NoAuth));
                    }
                    continue;
                }
                Err(error) if ErrorKind::of(&error) == ErrorKind::Transient => {
                    if !self.find_by_tag(session).await? {
                        continue;
                    }
                }
                Err(error) => {
                    self.may_exist = false;
                    return Err(attempt_error(error));
                }
            }
            if let Some(reading) = reading {
                match reading.await {
                    Ok((children, stat)) => {
                        self.set_queue(children);
                        return Ok(stat.pzxid);
                    }
                    Err(error) => unless_transient(error)?,
                }
            }
            self.read_queue(session).await?;
            return Ok(0);
        }
        Err(AttemptError::Retry)
    }

    fn prefix(&self, before: Option<u32>) -> String {
        let name = ChildName::prefix(self.mode, &self.requester_hash, &self.tag, before);
        format!("{}/{name}", self.container)
    }

    fn set_node(&mut self, path: String, czxid: i64) {
        let child = path.rsplit('/').next().unwrap_or_default().to_owned();
        self.node = Some(CreatedNode { child, path, czxid });
        self.may_exist = false;
    }

    /// Creates the lock root and its ancestors. An ancestor may already exist and belong to a user
    /// who does not allow us to create nodes there.
    async fn create_root(&self, client: &Client) -> Result<(), AttemptError> {
        let options = CreateMode::Persistent.with_acls(self.server.acls());
        let root = &self.server.root;
        let ends = root.match_indices('/').map(|(at, _)| at).skip(1).chain([root.len()]);
        let mut refused = None;
        for end in ends {
            match client.create(&root[..end], b"", &options).await {
                Ok(_) | Err(Error::NodeExists) => refused = None,
                Err(Error::NoAuth) => refused = Some(Error::NoAuth),
                // Expected below a node that could not be created.
                Err(Error::NoNode) if refused.is_some() => {}
                Err(error) => unless_transient(error)?,
            }
        }
        match refused {
            Some(error) if client.check_stat(root).await == Ok(None) => {
                Err(AttemptError::Refused(error))
            }
            _ => Ok(()),
        }
    }

    /// Looks for a node whose create request got no response. Returns whether it exists.
    async fn find_by_tag(&mut self, session: &Session) -> Result<bool, AttemptError> {
        loop {
            let Some(reader) = &self.reader else { return Err(AttemptError::Retry) };
            // Sync first: another server may have created the node without this one knowing yet.
            let listed = match session.client.sync(&self.container).await {
                Ok(()) => reader.queue(&session.client, Duration::ZERO).await,
                Err(error) => Err(error),
            };
            match listed {
                Ok(queue) => {
                    self.may_exist = false;
                    let found = queue.tagged(&self.tag).map(|entry| entry.child.clone());
                    if let Some(child) = &found {
                        self.set_node(self.child_path(child), 0);
                    }
                    return Ok(found.is_some());
                }
                Err(Error::NoNode) => {
                    self.may_exist = false;
                    return Ok(false);
                }
                Err(error) => unless_transient(error)?,
            }
        }
    }

    pub(super) fn set_queue(&mut self, children: Vec<String>) {
        self.queue = Arc::new(Queue::of(children));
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
        let Some(reader) = &self.reader else { return Err(AttemptError::Retry) };
        loop {
            match reader.queue(&session.client, age).await {
                Ok(queue) => {
                    self.queue = queue;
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
            .and_then(|()| writer.add_delete(&self.path(), None));
        added.map_err(attempt_error)?;
        self.may_exist = true;
        match writer.commit().await {
            Ok(results) => {
                let created = results.into_iter().find_map(|result| match result {
                    MultiWriteResult::Create { path, .. } => Some(path),
                    _ => None,
                });
                if let Some(path) = created {
                    self.set_node(path, 0);
                    let name = self.node.as_ref().and_then(|node| ChildName::parse(&node.child));
                    if name.is_none_or(|name| name.sequence > SEQUENCE_LAST) {
                        session.mark_exhausted(&self.container);
                        return Err(AttemptError::Retry);
                    }
                }
            }
            // One of the two nodes is gone, so the queue has changed.
            Err(MultiWriteError::OperationFailed { source: Error::NoNode, .. }) => {
                self.may_exist = false;
            }
            Err(MultiWriteError::OperationFailed { source, .. }) => {
                self.may_exist = false;
                return Err(attempt_error(source));
            }
            Err(MultiWriteError::RequestFailed { source }) => {
                unless_transient(source)?;
                self.find_by_tag(session).await?;
            }
        }
        Ok(())
    }

    /// Creates a persistent companion for the granted node, so that the coordination keeps the lock
    /// if the session ends.
    pub(super) async fn create_persistent(
        &mut self,
        session: &Session,
        in_flight: InFlight,
    ) -> Result<(), AttemptError> {
        let name = self.node.as_ref().and_then(|node| ChildName::parse(&node.child));
        let Some(ChildName { before, sequence, .. }) = name else {
            return Err(AttemptError::Retry);
        };
        let tag = persistent_tag(&self.tag);
        let place = Some(before.unwrap_or(sequence));
        let name = ChildName::prefix(self.mode, &self.requester_hash, &tag, place);
        let prefix = format!("{}/{name}", self.container);
        let options = CreateMode::PersistentSequential.with_acls(self.server.acls());
        self.in_flight = Some(in_flight);
        while self.persistent.is_none() {
            match session.client.create(&prefix, &self.data, &options).await {
                Ok((_, sequence)) => self.persistent = Some(format!("{prefix}{sequence}")),
                Err(error) => {
                    unless_transient(error)?;
                    self.find_persistent(session).await?;
                }
            }
        }
        Ok(())
    }

    /// Looks for a companion whose create request got no response.
    async fn find_persistent(&mut self, session: &Session) -> Result<(), AttemptError> {
        self.read_queue(session).await?;
        let found = self.queue.tagged(&persistent_tag(&self.tag));
        self.persistent = found.map(|entry| self.child_path(&entry.child));
        Ok(())
    }

    /// The paths of the companions that ended sessions have left to the same requester.
    pub(super) fn orphaned_companions(&self) -> Vec<String> {
        let entries = self.queue.entries().iter().enumerate();
        let own = entries.filter(|(_, entry)| entry.name.requester_hash == self.requester_hash);
        let orphaned = own.filter(|(index, _)| self.queue.is_orphaned(*index));
        orphaned.map(|(_, entry)| self.child_path(&entry.child)).collect()
    }

    /// Fetches the names of the blocking requesters from their nodes, for an error message.
    pub(super) async fn name_blockers(&self, session: &Session, most: usize) -> String {
        let Some(index) = self.position() else { return "other requesters".to_owned() };
        let mut names = Vec::new();
        for blocker in self.queue.blockers(index).take(most) {
            let path = self.child_path(&self.queue.entries()[blocker].child);
            if let Ok((data, _)) = session.client.get_data(&path).await
                && let Some(details) = Details::from_bytes(&data)
            {
                names.push(format!("'{}'", details.requester));
            }
        }
        if names.is_empty() { "other requesters".to_owned() } else { names.join(", ") }
    }

    /// Deletes the node after a failed attempt. Returns once the server has confirmed the deletion
    /// or the node's session has ended.
    pub(super) async fn delete(mut self, session: &Session) {
        let is_in_doubt = self.in_flight.is_some() && self.persistent.is_none();
        if is_in_doubt && let Err(error) = self.find_persistent(session).await {
            tracing::warn!(?error, path = self.container, "could not look for a lock node");
        }
        if let Some(path) = self.persistent.take()
            && let Err(error) = session.delete(&path).await
        {
            tracing::warn!(%error, path, "could not delete a persistent lock node");
        }
        if self.may_exist && self.find_by_tag(session).await.is_err() {
            return;
        }
        if let Some(node) = self.node
            && let Err(error) = session.delete(&node.path).await
        {
            tracing::warn!(%error, path = node.path, "could not delete a lock node");
        }
    }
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
