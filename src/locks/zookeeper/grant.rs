//! Waits until a lock node is granted, and determines its fencing token.
//!
//! **Watches.** A waiting node watches the nodes whose deletion could unblock it
//! (`nodes_to_watch`). ZooKeeper sends each event only once, so the queue is also polled after
//! every session timeout that passes without an event. A dead holder can block others for that long
//! anyway.
//!
//! **Round trips.** Creating the node and reading the queue are pipelined, so an uncontended lock
//! costs one round trip. So are reading the queue and writing the token after a holder releases the
//! lock. In a long queue only the next node wakes up, and all waiters in this process share one
//! read (`QueueReader`).
//!
//! **Tokens.** The fencing token is the transaction id (zxid) of a change to the request's node
//! that was made when the grant was certain. That is the node's creation, if the container has not
//! changed since. Otherwise it is a write of the node's data, which also proves that the node and
//! its session still exist. Transaction ids increase, so a later grant always has a higher token,
//! even after an upgrade has jumped the queue.
//!
//! Invariant: an error is never treated as a grant.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Instant;

use tokio::time::sleep;
use zookeeper_client::{Error, OneshotWatcher, WatchedEvent};

use super::lock_node::{AttemptError, LockNode, attempt_error, unless_transient};
use super::node_data::token_of;
use super::session::Session;

/// A grant that the server has confirmed.
pub(super) struct Granted {
    pub(super) token: u64,
    pub(super) path: String,
    /// Fires when the request's node is deleted. Set only if the request had to wait.
    pub(super) own_watch: Option<Watch>,
}

/// Completes when the watched node is deleted or the session ends.
pub(super) type Watch = Pin<Box<dyn Future<Output = WatchedEvent> + Send>>;

impl LockNode {
    /// Creates the node and waits until it is granted. Calls `on_waiting` once if it is blocked.
    pub(super) async fn acquire(
        &mut self,
        session: &Session,
        may_wait: bool,
        on_waiting: impl FnOnce(),
    ) -> Result<Granted, AttemptError> {
        if session.is_exhausted(&self.container) {
            self.is_blocked.send_replace(true);
            if !may_wait {
                return Err(AttemptError::Blocked);
            }
            session.recreate_container(&self.container).await.map_err(attempt_error)?;
        }
        let changed = self.join_queue(session).await?;
        let index = self.index()?;
        if index < self.queue.granted() {
            let czxid = self.node.as_ref().map_or(0, |node| node.czxid);
            if czxid != 0 && changed == czxid {
                return Ok(self.granted(czxid, None));
            }
            let token = self.write_token(session).await?;
            return Ok(self.granted(token, None));
        }
        on_waiting();
        self.wait(session, may_wait).await
    }

    async fn wait(&mut self, session: &Session, may_wait: bool) -> Result<Granted, AttemptError> {
        let mut own_watch: Option<Watch> = None;
        loop {
            let index = self.index()?;
            if self.queue.has_lost_priority(index) {
                return Err(AttemptError::Retry);
            }
            if let Some(upgrade_move) = self.queue.upgrade_move(index) {
                own_watch = None;
                self.move_ahead(session, &upgrade_move).await?;
                // The move may have granted the lock, so even a non-waiting request checks once
                // more.
            } else if !may_wait {
                self.is_blocked.send_replace(true);
                return Err(AttemptError::Blocked);
            } else {
                let watchers = self.watch(session, index, &mut own_watch).await?;
                if let Some(watchers) = watchers {
                    self.wait_for_change(session, watchers, &mut own_watch).await?;
                }
            }
            if let Some(token) = self.check(session).await? {
                return Ok(self.granted(token, own_watch));
            }
        }
    }

    /// Watches the nodes whose deletion could unblock this one and, on the first call, this node
    /// itself. Returns `None` if one of them is already gone. This uses child watches: on a
    /// childless node, they fire on deletion but not on data changes.
    async fn watch(
        &self,
        session: &Session,
        index: usize,
        own_watch: &mut Option<Watch>,
    ) -> Result<Option<Vec<OneshotWatcher>>, AttemptError> {
        let client = &session.client;
        let paths: Vec<String> =
            self.queue.nodes_to_watch(index).iter().map(|child| self.child_path(child)).collect();
        if paths.is_empty() {
            return Ok(None);
        }
        self.is_blocked.send_replace(true);
        let _permit = session.request_permit().await;
        let watching: Vec<_> =
            paths.iter().map(|path| client.list_and_watch_children(path)).collect();
        if own_watch.is_none() {
            match client.list_and_watch_children(&self.path()).await {
                Ok((_, watcher)) => *own_watch = Some(Box::pin(watcher.changed())),
                Err(error) => unless_transient(error)?,
            }
        }
        let mut watchers = Vec::with_capacity(watching.len());
        for watching in watching {
            match watching.await {
                Ok((_, watcher)) => watchers.push(watcher),
                Err(Error::NoNode) => return Ok(None),
                Err(error) => return unless_transient(error).map(|()| None),
            }
        }
        Ok(Some(watchers))
    }

    /// Waits until a watched node is deleted or the set of nodes to watch changes.
    async fn wait_for_change(
        &mut self,
        session: &Session,
        watchers: Vec<OneshotWatcher>,
        own_watch: &mut Option<Watch>,
    ) -> Result<(), AttemptError> {
        let mut changes: Vec<_> = watchers.into_iter().map(|it| Box::pin(it.changed())).collect();
        let mut any_change = poll_fn(|context| {
            let has_fired = changes.iter_mut().any(|it| it.as_mut().poll(context).is_ready());
            if has_fired { Poll::Ready(()) } else { Poll::Pending }
        });
        let watched = self.watched()?;
        loop {
            tokio::select! {
                () = &mut any_change => return Ok(()),
                () = node_deleted(own_watch) => return Ok(()),
                () = sleep(session.client.session_timeout()) => {
                    // A read this recent is newer than this wait, and therefore newer than the
                    // node.
                    self.read_queue_within(session, session.client.session_timeout() / 2).await?;
                    if self.watched()? != watched {
                        return Ok(());
                    }
                }
            }
        }
    }

    fn watched(&mut self) -> Result<Vec<String>, AttemptError> {
        let index = self.index()?;
        Ok(self.queue.nodes_to_watch(index).into_iter().map(str::to_owned).collect())
    }

    fn granted(&self, token: i64, own_watch: Option<Watch>) -> Granted {
        Granted { token: token_of(token), path: self.path(), own_watch }
    }

    /// Reads the queue. If the node is granted, writes its data and returns the token.
    async fn check(&mut self, session: &Session) -> Result<Option<i64>, AttemptError> {
        if self.is_next() {
            return self.check_and_write(session).await;
        }
        self.read_queue(session).await?;
        if self.index()? >= self.queue.granted() {
            return Ok(None);
        }
        self.write_token(session).await.map(Some)
    }

    /// Like [`Self::check`], for a node that is probably granted. Pipelines the read and the write.
    async fn check_and_write(&mut self, session: &Session) -> Result<Option<i64>, AttemptError> {
        let path = self.path();
        let (sent, listed, written) = {
            let _permit = session.request_permit().await;
            let sent = Instant::now();
            let reading = session.client.list_children(&self.container);
            let writing = session.client.set_data(&path, &self.data, None);
            (sent, reading.await, writing.await)
        };
        match listed {
            Ok(children) => self.set_queue(children),
            Err(error) => {
                unless_transient(error)?;
                return Ok(None);
            }
        }
        if self.index()? >= self.queue.granted() {
            return Ok(None);
        }
        match written {
            Ok(stat) if stat.ephemeral_owner == session.client.session_id().0 => {
                session.record_contact(sent);
                Ok(Some(stat.mzxid))
            }
            Ok(_) => Err(AttemptError::Retry),
            Err(error) => {
                unless_transient(error)?;
                self.write_token(session).await.map(Some)
            }
        }
    }

    /// Writes the node's data and returns the id of that transaction.
    async fn write_token(&mut self, session: &Session) -> Result<i64, AttemptError> {
        loop {
            let _permit = session.request_permit().await;
            let sent = Instant::now();
            match session.client.set_data(&self.path(), &self.data, None).await {
                Ok(stat) if stat.ephemeral_owner == session.client.session_id().0 => {
                    session.record_contact(sent);
                    return Ok(stat.mzxid);
                }
                Ok(_) => return Err(AttemptError::Retry),
                Err(error) => unless_transient(error)?,
            }
        }
    }
}

async fn node_deleted(own_watch: &mut Option<Watch>) {
    match own_watch {
        Some(watch) => {
            watch.await;
            // A completed future must not be polled again.
            *own_watch = None;
        }
        None => std::future::pending().await,
    }
}
