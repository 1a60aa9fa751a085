//! Requests several locks with one write and one pipelined read, so free locks cost one round trip.
//!
//! The write creates the nodes of all locks, with their companions. The read shows which are
//! granted. After a conflict, a second write keeps the nodes up to the blocked one and deletes the
//! later ones, so that a request waits only in lock order.
//!
//! **Tokens.** The fencing token is the transaction id (zxid) of a change to the lock's node that
//! was made when no conflicting lock could be granted before it any more. That is the first write,
//! if the container has not changed since, or if others have held the same intent lock throughout.
//! Otherwise it is a second write, which also proves that the node still exists. Transaction ids
//! increase, so a later grant always has a higher token, even after an upgrade has jumped the
//! queue. A batch has at most one lock of each resource, so tokens never repeat.
//!
//! Invariants: an error is never treated as a grant. While later locks of its request may have
//! nodes, a node's data says that it does not wait, so that no process sees a deadlock.

use std::sync::Arc;
use std::time::Instant;

use futures_util::future::{join, try_join_all};
use zookeeper_client::{
    CreateMode, Error, MultiReadResult, MultiWriteError, MultiWriteResult, MultiWriter,
};

use super::containers::{self, Parent};
use super::lock_node::{AttemptError, LockNode, attempt_error, rediscover, unless_transient};
use super::options::Server;
use super::queue::Queue;
use super::session::{REQUEST_BYTES_MAX, Session};

/// How many times to create containers that other clients keep deleting concurrently.
const CONTAINER_TRIES: usize = 5;

/// Nodes that must exist when a batch is written.
#[derive(Default)]
pub(super) struct Checks {
    /// The nodes of [`crate::locks::Terms::under`]. Cleared if one is missing.
    pub(super) under: Vec<String>,
    /// Nodes of the same request, which were granted before it had to wait.
    pub(super) earlier: Vec<String>,
}

/// What an operation of a write is for. The numbers are indexes into the batch.
#[derive(Clone, Copy)]
enum Purpose {
    Confirm,
    Check,
    Create(usize),
    Rewrite,
    Companion(usize),
    /// Writes a container, because only the result of a data write has the transaction id.
    Mark,
}

/// How a batch learns a lock's queue.
enum Read {
    /// By the read that directly follows the write, which also shows the container's last change.
    Own { changed: Option<i64> },
    /// By a read that it shares with the other requests for a busy intent lock. `earlier` was read
    /// before the write.
    Shared { earlier: Arc<Queue> },
    /// By a read after the response, if at all.
    Later,
}

pub(super) struct Batch<'a> {
    server: &'a Server,
    session: &'a Arc<Session>,
    nodes: &'a mut [LockNode],
    /// Whether the last lock will probably have to wait, so that it needs no companion yet.
    is_last_contended: bool,
}

impl<'a> Batch<'a> {
    /// Takes as many of the locks as one write should have. The first is in `session`.
    pub(super) fn of(
        server: &'a Server,
        session: &'a Arc<Session>,
        nodes: &'a mut [LockNode],
    ) -> Self {
        let (mut count, mut bytes, mut is_last_contended) = (0, 0, false);
        while count < nodes.len() && !is_last_contended {
            let is_repeated = count > 0 && nodes[count].container == nodes[count - 1].container;
            let node = &mut nodes[count];
            bytes += node.request_bytes();
            let is_left_out = is_repeated
                || bytes > REQUEST_BYTES_MAX
                || session.containers.is_exhausted(&node.container);
            if count > 0 && (is_left_out || !node.enter(session)) {
                break;
            }
            count += 1;
            is_last_contended =
                node.path.is_none() && session.queue_reads.has_waiters(&node.container);
        }
        Self { server, session, nodes: &mut nodes[..count], is_last_contended }
    }

    /// Returns how many of the locks now have their tokens. If not all do, the next one has a node.
    pub(super) async fn request(&mut self, checks: &mut Checks) -> Result<usize, AttemptError> {
        let (zxid, reads) = self.write_and_read(checks).await?;
        let mut count = 0;
        for (node, read) in self.nodes.iter_mut().zip(reads) {
            let mut is_certain = true;
            if !node.is_granted {
                is_certain = match read {
                    Read::Own { changed: Some(changed) } => changed <= zxid,
                    Read::Shared { earlier } => node.queue.is_held_since(&earlier, node.mode),
                    Read::Own { changed: None } | Read::Later => {
                        node.read_queue(self.session).await?;
                        false
                    }
                };
                node.evaluate(self.session)?;
            }
            if !node.is_granted || node.lacks_companion() {
                break;
            }
            node.token = is_certain.then_some(zxid);
            count += 1;
        }
        self.settle(count).await?;
        Ok(count)
    }

    /// Returns the id of the write, and how each queue was read.
    async fn write_and_read(
        &mut self,
        checks: &mut Checks,
    ) -> Result<(i64, Vec<Read>), AttemptError> {
        let (server, session) = (self.server, self.session);
        let mut tries = 0;
        loop {
            let permit = session.request_permit(self.nodes.len()).await;
            let (mut writer, mut reader) =
                (session.client.new_multi_writer(), session.client.new_multi_reader());
            let purposes = self.compose(&mut writer, checks).map_err(attempt_error)?;
            let mut reads: Vec<Read> = (0..self.nodes.len()).map(|at| self.read_for(at)).collect();
            for (node, read) in self.nodes.iter().zip(&reads) {
                if matches!(read, Read::Own { .. }) {
                    reader.add_get_children(&node.container).map_err(attempt_error)?;
                    reader.add_get_data(&node.container).map_err(attempt_error)?;
                }
            }
            self.nodes.iter_mut().for_each(LockNode::doubt);
            let sent = Instant::now();
            let (writing, reading) = {
                let _turn = session.turn();
                containers::create_unknown(server, session, &self.parents())
                    .map_err(attempt_error)?;
                (writer.commit(), reader.commit())
            };
            // A session's requests are served in order, so these reads see the write.
            let sharing = self.nodes.iter_mut().zip(&reads).filter_map(|(node, read)| {
                matches!(read, Read::Shared { .. }).then(|| node.read_queue(session))
            });
            let (written, shared) = join(writing, try_join_all(sharing.collect::<Vec<_>>())).await;
            let (index, error) = match written {
                Ok(results) => {
                    session.record_contact(sent);
                    let zxid = self.record(&purposes, results)?;
                    let results = match reading.await {
                        Ok(results) => results,
                        Err(error) => unless_transient(error).map(|()| Vec::new())?,
                    };
                    self.record_queues(&mut reads, results)?;
                    return shared.map(|_| (zxid, reads));
                }
                Err(MultiWriteError::OperationFailed { index, source }) => (index, source),
                Err(MultiWriteError::RequestFailed { source }) => {
                    drop(permit);
                    unless_transient(source)?;
                    rediscover(session, self.nodes).await?;
                    continue;
                }
            };
            drop(permit);
            self.nodes.iter_mut().for_each(|node| node.is_in_doubt = false);
            match purposes.get(index) {
                Some(Purpose::Confirm) => checks.under.clear(),
                Some(Purpose::Create(_) | Purpose::Mark)
                    if error == Error::NoNode && tries < CONTAINER_TRIES =>
                {
                    tries += 1;
                    containers::create_each(server, session, &self.parents()).await?;
                }
                _ => return Err(attempt_error(error)),
            }
        }
    }

    /// The containers of the locks that have no node yet. The others are noted as used.
    fn parents(&self) -> Vec<Parent<'_>> {
        let (new, old): (Vec<_>, Vec<_>) = self.nodes.iter().partition(|it| it.path.is_none());
        for node in old {
            self.session.containers.touch(&node.container);
        }
        new.into_iter().map(LockNode::parent).collect()
    }

    /// A long queue is read once for all requests.
    fn read_for(&self, at: usize) -> Read {
        let (node, containers) = (&self.nodes[at], &self.session.containers);
        if node.is_granted || self.is_last_contended && at + 1 == self.nodes.len() {
            return Read::Later;
        }
        match containers.crowd(&node.container).filter(|_| node.mode.is_intent()) {
            Some(earlier) => Read::Shared { earlier },
            None if containers.is_long(&node.container) => Read::Later,
            None => Read::Own { changed: None },
        }
    }

    fn compose(
        &self,
        writer: &mut MultiWriter<'_>,
        checks: &Checks,
    ) -> Result<Vec<Purpose>, Error> {
        let mut purposes = Vec::with_capacity(2 * self.nodes.len() + 1);
        for (paths, purpose) in
            [(&checks.under, Purpose::Confirm), (&checks.earlier, Purpose::Check)]
        {
            for path in paths {
                writer.add_check_version(path, -1)?;
                purposes.push(purpose);
            }
        }
        let acls = self.server.acls();
        let ephemeral = CreateMode::EphemeralSequential.with_acls(acls);
        let persistent = CreateMode::PersistentSequential.with_acls(acls);
        for (at, node) in self.nodes.iter().enumerate() {
            let is_last = at + 1 == self.nodes.len();
            let data = node.data(!is_last);
            if let Some(path) = &node.path {
                writer.add_set_data(path, &data, None)?;
                purposes.push(Purpose::Rewrite);
            } else {
                writer.add_create(&node.prefix(None), &data, &ephemeral)?;
                purposes.push(Purpose::Create(at));
            }
            if node.lacks_companion() && !(is_last && self.is_last_contended) {
                writer.add_create(&node.companion_prefix(), &data, &persistent)?;
                purposes.push(Purpose::Companion(at));
            }
        }
        if self.nodes.iter().all(|node| node.path.is_none()) {
            let first = &self.nodes[0];
            writer.add_set_data(&first.container, first.resource().as_str().as_bytes(), None)?;
            purposes.push(Purpose::Mark);
        }
        Ok(purposes)
    }

    /// Records the created nodes, and returns the id of the write.
    fn record(
        &mut self,
        purposes: &[Purpose],
        results: Vec<MultiWriteResult>,
    ) -> Result<i64, AttemptError> {
        let mut zxid = None;
        for (purpose, result) in purposes.iter().zip(results) {
            match (*purpose, result) {
                (Purpose::Create(at), MultiWriteResult::Create { path, .. }) => {
                    self.nodes[at].path = Some(path);
                }
                (Purpose::Companion(at), MultiWriteResult::Create { path, .. }) => {
                    self.nodes[at].companion = Some(path);
                }
                (Purpose::Rewrite | Purpose::Mark, MultiWriteResult::SetData { stat }) => {
                    zxid = Some(stat.mzxid);
                }
                _ => {}
            }
        }
        self.nodes.iter_mut().for_each(|node| node.is_in_doubt = false);
        zxid.ok_or_else(|| unexpected("a write without a transaction id"))
    }

    /// Sets the queues that were read. There are no results if the response was lost.
    fn record_queues(
        &mut self,
        reads: &mut [Read],
        results: Vec<MultiReadResult>,
    ) -> Result<(), AttemptError> {
        let mut results = results.into_iter();
        for (node, read) in self.nodes.iter_mut().zip(reads) {
            let Read::Own { changed } = read else { continue };
            *changed = match results.next().zip(results.next()) {
                None => None,
                Some((
                    MultiReadResult::Children { children },
                    MultiReadResult::Data { stat, .. },
                )) => {
                    node.set_queue(self.session, Arc::new(Queue::of(children)));
                    Some(stat.pzxid)
                }
                Some((MultiReadResult::Error { err }, _) | (_, MultiReadResult::Error { err })) => {
                    return Err(attempt_error(err));
                }
                Some(_) => return Err(unexpected("a read of another kind")),
            };
        }
        Ok(())
    }

    /// Gives tokens to those of the first `count` locks that lack one, and deletes all other nodes
    /// except the ephemeral one of the next lock.
    async fn settle(&mut self, count: usize) -> Result<(), AttemptError> {
        let session = self.session;
        let (granted, rest) = self.nodes.split_at_mut(count);
        loop {
            let mut writer = session.client.new_multi_writer();
            if !compose_settlement(&mut writer, granted, rest).map_err(attempt_error)? {
                break;
            }
            let permit = session.request_permit(granted.len() + rest.len()).await;
            rest.iter_mut().for_each(LockNode::doubt);
            let sent = Instant::now();
            let writing = {
                let _turn = session.turn();
                writer.commit()
            };
            let written = writing.await;
            drop(permit);
            match written {
                Ok(results) => {
                    session.record_contact(sent);
                    let zxid = results.iter().find_map(|result| match result {
                        MultiWriteResult::SetData { stat } => Some(stat.mzxid),
                        _ => None,
                    });
                    for node in granted.iter_mut() {
                        node.token = node.token.or(zxid);
                    }
                    break;
                }
                Err(MultiWriteError::OperationFailed { source, .. }) => {
                    return Err(attempt_error(source));
                }
                Err(MultiWriteError::RequestFailed { source }) => {
                    unless_transient(source)?;
                    rediscover(session, rest).await?;
                }
            }
        }
        if let Some((next, later)) = rest.split_first_mut() {
            next.forget_companion();
            later.iter_mut().for_each(LockNode::leave);
        }
        Ok(())
    }
}

/// Returns whether there is anything to write.
fn compose_settlement(
    writer: &mut MultiWriter<'_>,
    granted: &[LockNode],
    rest: &[LockNode],
) -> Result<bool, Error> {
    let waiting = rest.first().filter(|_| rest.len() > 1);
    let rewritten = granted.iter().filter(|node| node.token.is_none()).chain(waiting);
    let mut is_needed = false;
    for (node, path) in rewritten.filter_map(|node| Some((node, node.path.as_ref()?))) {
        writer.add_set_data(path, &node.data(false), None)?;
        is_needed = true;
    }
    let companions = rest.iter().filter_map(|node| node.companion.as_ref());
    for path in companions.chain(rest.iter().skip(1).filter_map(|node| node.path.as_ref())) {
        writer.add_delete(path, None)?;
        is_needed = true;
    }
    Ok(is_needed)
}

fn unexpected(what: &str) -> AttemptError {
    AttemptError::Refused(Error::UnexpectedError(format!("the server responded with {what}")))
}
