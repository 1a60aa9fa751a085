//! The parent nodes of the locks: creating them, and deleting those that are no longer used.
//!
//! The server deletes only 10,000 empty containers per minute, and every audit reads them all.
//! Invariant: what a session knows about a container is only a hint. The server rejects a node
//! without a container, and the deletion of a container with nodes.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Mutex as AsyncMutex;
use tokio::time::sleep;
use zookeeper_client::{Client, CreateMode, Error, MultiReadResult, MultiWriteError};

use super::lock_node::{AttemptError, unless_transient};
use super::options::Server;
use super::queue::Queue;
use super::session::{ErrorKind, Session};
use super::snapshot::READS_MAX;
use crate::base::sync::lock;
use crate::model::lock::{LockMode, ResourceId};

const KNOWN_MAX: usize = 100_000;
/// A queue with more nodes is too expensive to read for each request.
const LONG_QUEUE: usize = 400;
/// With this many granted nodes, requests for intent locks share their reads.
const CROWD: usize = 24;
/// A container is deleted after it was unused for one to two of these intervals.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);
/// The delay between attempts to delete an exhausted container.
const RECREATE_PAUSE: Duration = Duration::from_millis(50);

/// The container of a lock in this mode.
pub(super) struct Parent<'a> {
    pub(super) path: &'a str,
    pub(super) resource: &'a ResourceId,
    pub(super) mode: LockMode,
}

/// The containers that a session has used recently.
#[derive(Default)]
pub(super) struct Containers {
    known: Mutex<HashMap<String, Known>>,
    /// Containers that must be recreated before they are used again.
    exhausted: Mutex<HashSet<String>>,
    recreating: AsyncMutex<()>,
}

struct Known {
    is_long: bool,
    /// The last queue that was read, if it had many granted nodes.
    crowd: Option<Arc<Queue>>,
    /// Whether it was used since the last sweep.
    is_recent: bool,
}

impl Containers {
    /// Notes the use of a container, which is assumed to exist from now on. Returns whether it was
    /// known.
    pub(super) fn touch(&self, container: &str) -> bool {
        let mut known = lock(&self.known);
        if let Some(known) = known.get_mut(container) {
            known.is_recent = true;
            return true;
        }
        if known.len() < KNOWN_MAX {
            let new = Known { is_long: false, crowd: None, is_recent: true };
            known.insert(container.to_owned(), new);
        }
        false
    }

    pub(super) fn note_queue(&self, container: &str, queue: &Arc<Queue>) {
        if let Some(known) = lock(&self.known).get_mut(container) {
            known.is_long = queue.entries().len() > LONG_QUEUE;
            known.crowd = (queue.granted() >= CROWD).then(|| Arc::clone(queue));
        }
    }

    pub(super) fn crowd(&self, container: &str) -> Option<Arc<Queue>> {
        lock(&self.known).get(container)?.crowd.clone()
    }

    pub(super) fn is_long(&self, container: &str) -> bool {
        lock(&self.known).get(container).is_some_and(|known| known.is_long)
    }

    fn take_unused(&self) -> Vec<String> {
        let mut known = lock(&self.known);
        let unused = known.extract_if(|_, known| !std::mem::take(&mut known.is_recent));
        unused.map(|(container, _)| container).collect()
    }

    pub(super) fn is_exhausted(&self, container: &str) -> bool {
        let exhausted = lock(&self.exhausted);
        // Avoids hashing in the common case.
        !exhausted.is_empty() && exhausted.contains(container)
    }

    /// Marks a container whose sequence counter is exhausted.
    pub(super) fn mark_exhausted(&self, container: &str) {
        tracing::info!(
            container,
            "the lock's parent node in ZooKeeper has run out of sequence numbers and will be \
             recreated once it is empty"
        );
        lock(&self.exhausted).insert(container.to_owned());
    }

    /// Deletes an exhausted container once it is empty. The next request recreates it.
    pub(super) async fn recreate(&self, client: &Client, container: &str) -> Result<(), Error> {
        let _one = self.recreating.lock().await;
        while self.is_exhausted(container) {
            match client.delete(container, None).await {
                Ok(()) | Err(Error::NoNode) => {
                    lock(&self.known).remove(container);
                    lock(&self.exhausted).remove(container);
                }
                Err(Error::NotEmpty) => sleep(RECREATE_PAUSE).await,
                Err(error) if ErrorKind::of(&error) == ErrorKind::Transient => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Sends the creation of the containers that the session does not know, without waiting for the
/// response: the request for the nodes shows whether they exist. Those of intent locks are created
/// separately, because they usually do, and one that exists fails the others too.
pub(super) fn create_unknown(
    server: &Server,
    session: &Session,
    parents: &[Parent<'_>],
) -> Result<(), Error> {
    let options = CreateMode::Container.with_acls(server.acls());
    let mut writers = [session.client.new_multi_writer(), session.client.new_multi_writer()];
    for Parent { path, resource, mode } in parents {
        if !session.containers.touch(path) {
            let writer = &mut writers[usize::from(mode.is_intent())];
            writer.add_create(path, resource.as_str().as_bytes(), &options)?;
        }
    }
    for writer in &mut writers {
        drop(writer.commit());
    }
    Ok(())
}

/// Creates the containers that are missing, or else the lock root.
pub(super) async fn create_each(
    server: &Server,
    session: &Session,
    parents: &[Parent<'_>],
) -> Result<(), AttemptError> {
    let options = CreateMode::Container.with_acls(server.acls());
    let _permit = session.request_permit(parents.len()).await;
    let mut creations = Vec::with_capacity(parents.len());
    for Parent { path, resource, .. } in parents {
        creations.push(session.client.create(path, resource.as_str().as_bytes(), &options));
    }
    for creating in creations {
        match creating.await {
            Ok(_) | Err(Error::NodeExists) => {}
            Err(Error::NoNode) => return create_root(server, &session.client).await,
            Err(error) => unless_transient(error)?,
        }
    }
    Ok(())
}

/// Creates the lock root and its ancestors. An ancestor may already exist and belong to a user who
/// does not allow us to create nodes there.
async fn create_root(server: &Server, client: &Client) -> Result<(), AttemptError> {
    let options = CreateMode::Persistent.with_acls(server.acls());
    let root = &server.root;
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

/// Deletes the empty containers that the session has stopped using. Runs until it is dropped.
pub(super) async fn sweep(session: &Session) {
    loop {
        sleep(SWEEP_INTERVAL).await;
        for unused in session.containers.take_unused().chunks(READS_MAX) {
            if let Err(error) = delete_empty(session, unused).await {
                tracing::debug!(%error, "left empty lock nodes for the server to delete");
            }
        }
    }
}

async fn delete_empty(session: &Session, containers: &[String]) -> Result<(), Error> {
    let mut reader = session.client.new_multi_reader();
    for container in containers {
        reader.add_get_data(container)?;
    }
    let mut empty = Vec::new();
    for (container, result) in containers.iter().zip(reader.commit().await?) {
        match result {
            MultiReadResult::Data { stat, .. } if stat.num_children == 0 => empty.push(container),
            _ => {}
        }
    }
    loop {
        let mut writer = session.client.new_multi_writer();
        for container in &empty {
            writer.add_delete(container, None)?;
        }
        match writer.commit().await {
            // It is in use again, or another process has deleted it.
            Err(MultiWriteError::OperationFailed {
                index,
                source: Error::NotEmpty | Error::NoNode,
            }) => _ = empty.remove(index),
            deleted => return Ok(deleted.map(drop)?),
        }
    }
}
