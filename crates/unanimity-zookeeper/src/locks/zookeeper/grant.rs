//! Waits until a lock node is granted, or very likely is.
//!
//! A waiting node watches the nodes whose deletion could unblock it (`nodes_to_watch`). ZooKeeper
//! sends each event only once, so the queue is also polled after every session timeout that passes
//! without an event. A dead holder can block others for that long anyway.
//!
//! In a long queue only the next node wakes up, and all waiters in this process share one read
//! (`QueueReader`). Invariant: only `batch` grants a lock, so a wrong guess here costs a round
//! trip.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

use tokio::time::sleep;
use zookeeper_client::{Error, OneshotWatcher, WatchedEvent};

use super::lock_node::{AttemptError, LockNode, unless_transient};
use super::session::Session;
use crate::model::lock::LockMode;

/// Completes when the watched node is deleted or the session ends.
pub(super) type Watch = Pin<Box<dyn Future<Output = WatchedEvent> + Send>>;

impl LockNode {
    /// Waits until it is worth requesting the node's token. Calls `on_blocked` once another request
    /// is known to be ahead, with whether only kept nodes are. Even a request without time waits
    /// for those, because they yield. `own_watch` fires when the node is deleted.
    pub(super) async fn wait(
        &mut self,
        session: &Session,
        may_wait: bool,
        own_watch: &mut Option<Watch>,
        on_blocked: impl Fn(bool),
    ) -> Result<(), AttemptError> {
        while !self.is_granted {
            let index = self.index()?;
            if self.queue.has_lost_priority(index) {
                return Err(AttemptError::Retry);
            }
            if let Some(upgrade_move) = self.queue.upgrade_move(index) {
                *own_watch = None;
                // The move may have granted the lock, so even a non-waiting request checks once
                // more.
                return self.move_ahead(session, &upgrade_move).await;
            }
            let is_kept = self.queue.is_behind_kept_only(index);
            on_blocked(is_kept);
            if !may_wait && !is_kept {
                return Err(AttemptError::Blocked);
            }
            self.reader(session).count_as_waiter();
            if let Some(watchers) = self.watch(session, index, own_watch).await? {
                self.wait_for_change(session, watchers, own_watch).await?;
            }
            let is_next = self.mode == LockMode::Exclusive && self.queue.is_next(self.index()?);
            if is_next && !session.containers.is_long(&self.container) {
                return Ok(());
            }
            self.read_queue(session).await?;
            self.evaluate(session)?;
        }
        Ok(())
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
        let _permit = session.request_permit(1).await;
        let watching: Vec<_> =
            paths.iter().map(|path| client.list_and_watch_children(path)).collect();
        if let Some(path) = self.path.as_ref().filter(|_| own_watch.is_none()) {
            match client.list_and_watch_children(path).await {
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

    fn watched(&self) -> Result<Vec<String>, AttemptError> {
        let index = self.index()?;
        Ok(self.queue.nodes_to_watch(index).into_iter().map(str::to_owned).collect())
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
