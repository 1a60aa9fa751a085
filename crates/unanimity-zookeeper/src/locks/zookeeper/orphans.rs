//! The nodes of other sessions: those of exited processes, and the companions that they leave.
//!
//! Invariants: another session's ephemeral node is deleted only if this machine's kernel shows that
//! its process has exited. A frozen process could still write to a store, so neither a takeover nor
//! a lost connection is proof. A companion is deleted only when an engine says that its
//! coordination is over. `kept::orphans` turns the kept nodes of ended sessions into companions.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use tokio::sync::Notify;
use zookeeper_client::Error;

use super::lock_node::child_of;
use super::node_data::{Details, Owner};
use super::path::{ChildName, INSTANCE_DIGITS, presence_name};
use super::queue::Queue;
use super::session::Session;
use super::shared::SharedManager;
use super::snapshot;
use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed;
use crate::locks::OrphanedLocks;
use crate::locks::client::Wire;
use crate::model::ids::ClusterId;
use crate::model::lock::{LockId, Owner as LockOwner, RequesterId};
use crate::protocol::lock_table::owners::are_rivals;

#[derive(Default)]
pub(super) struct Orphans {
    /// The companions of other sessions that this manager has seen, by requester.
    companions: Mutex<HashMap<RequesterId, HashSet<String>>>,
    /// The process of each manager that had nodes at the last audit. Older releases name none.
    owners: Mutex<HashMap<String, Option<Arc<Owner>>>>,
    pub(super) audit_due: Arc<Notify>,
}

fn is_kept(path: &str) -> bool {
    ChildName::parse(child_of(path)).is_some_and(|name| name.kept_by().is_some())
}

impl SharedManager {
    /// Looks for orphaned locks now. The audits of the session continue to do so.
    pub(super) fn find_orphaned(self: &Arc<Self>) {
        let shared = Arc::clone(self);
        let until = Instant::now() + self.sessions.server.options.session_timeout;
        self.handle.spawn_boxed(async move {
            if let Ok(session) = shared.sessions.session(until).await {
                session.until_ended(shared.notify_orphaned(&session)).await;
            }
        });
    }

    /// Notes companions for [`Self::release_orphaned`].
    pub(super) fn remember_paths(&self, requester: &RequesterId, paths: Vec<String>) {
        if !paths.is_empty() {
            lock(&self.orphans.companions).entry(requester.clone()).or_default().extend(paths);
        }
    }

    /// Deletes the companions that other sessions have left to a requester, except those of another
    /// journal than `owner`. If `only` is given, deletes only the companions at those paths.
    pub(super) fn release_orphaned(
        &self,
        requester: &RequesterId,
        owner: Option<LockOwner>,
        only: Option<&[LockId]>,
    ) {
        let only: Option<HashSet<&str>> = only.map(|ids| ids.iter().map(LockId::as_str).collect());
        let mut companions = lock(&self.orphans.companions);
        let Some(paths) = companions.remove(requester) else { return };
        let is_own = |path: &String| {
            let name = path.rsplit('/').next().and_then(ChildName::parse);
            !are_rivals(owner, name.and_then(|name| name.owner()))
        };
        let (own, others): (HashSet<_>, HashSet<_>) = paths.into_iter().partition(is_own);
        if !others.is_empty() {
            companions.insert(requester.clone(), others);
        }
        drop(companions);
        // The next audit finds the unlisted ones again, such as those of a lock that was just lost.
        let is_listed = |path: &String| only.as_ref().is_none_or(|it| it.contains(path.as_str()));
        self.delete_companions(own.into_iter().filter(is_listed).collect());
        // Their process may have exited, and still have its ephemeral nodes.
        self.orphans.audit_due.notify_one();
    }

    /// Deletes companions in the background, through any session.
    pub(super) fn delete_companions(&self, paths: Vec<String>) {
        if paths.is_empty() {
            return;
        }
        let (sessions, in_flight) = (Arc::clone(&self.sessions), self.in_flight.clone());
        let until = Instant::now() + sessions.server.options.session_timeout;
        self.handle.spawn_boxed(async move {
            // Anything that fails here is found again by the next audit.
            let Ok(session) = sessions.session(until).await else { return };
            let paths: Vec<&str> = paths.iter().map(String::as_str).collect();
            if let Some(Err(error)) = session.until_ended(session.delete_all(&paths)).await {
                tracing::warn!(%error, ?paths, "could not release an orphaned lock");
            }
            drop(in_flight);
        });
    }

    /// Notifies the engines of the coordinations in their journals that hold orphaned locks.
    pub(super) async fn notify_orphaned(self: &Arc<Self>, session: &Arc<Session>) {
        let Ok(found) = self.read_orphaned(session).await else { return };
        let (kept, found) = found.into_iter().partition(|(_, path)| is_kept(path));
        self.replace_kept(session, kept);
        let mut by_journal: HashMap<ClusterId, OrphanedLocks> = HashMap::new();
        for (details, path) in found {
            let Some(journal) = details.journal else { continue };
            let id = LockId::from_text(&path);
            self.remember_paths(&details.requester, vec![path]);
            by_journal.entry(journal).or_default().entry(details.requester).or_default().push(id);
        }
        for listener in self.driver().listeners() {
            if let Some(left) = listener.journal().and_then(|journal| by_journal.get(&journal)) {
                listener.left(left);
            }
        }
    }

    async fn read_orphaned(&self, session: &Session) -> Result<Vec<(Details, String)>, Error> {
        let server = &self.sessions.server;
        let mut queues = snapshot::read_queues(session, server, None, false).await?;
        let exited = self.nodes_of_exited(session, &queues).await?;
        if !exited.is_empty() {
            tracing::info!(count = exited.len(), "deleting the lock nodes of an exited process");
            session.delete_all(&exited.iter().map(String::as_str).collect::<Vec<_>>()).await?;
            queues = snapshot::read_queues(session, server, None, false).await?;
        }
        self.note_stalled(session, &queues).await?;
        let ended = self.ended_keepers(session, &queues).await?;
        let is_left = |queue: &Queue, at: usize| match queue.entries()[at].name.kept_by() {
            Some(keeper) => ended.contains(&keeper),
            None => queue.is_orphaned(at),
        };
        snapshot::read_nodes(session, server, queues, is_left).await
    }

    /// The sessions that have kept nodes in these queues, and can no longer lend them.
    async fn ended_keepers(
        &self,
        session: &Session,
        queues: &[(String, Queue)],
    ) -> Result<HashSet<i64>, Error> {
        let names = queues.iter().flat_map(|(_, queue)| queue.entries()).map(|it| &it.name);
        let keepers: HashMap<i64, &str> =
            names.filter_map(|it| it.kept_by().zip(it.tag.get(..INSTANCE_DIGITS))).collect();
        let mut ended = HashSet::new();
        for (keeper, instance) in keepers {
            let owner = lock(&self.orphans.owners).get(instance).cloned().flatten();
            let has_exited =
                owner.zip(self.owner.as_ref()).is_some_and(|(it, this)| it.has_exited(this));
            // The presence node was there before the kept one, so it is read after it.
            let presence = self.sessions.server.path(&presence_name(keeper));
            if has_exited || session.client.check_stat(&presence).await?.is_none() {
                ended.insert(keeper);
            }
        }
        Ok(ended)
    }

    /// The paths of the ephemeral nodes whose processes are known to have exited.
    async fn nodes_of_exited(
        &self,
        session: &Session,
        queues: &[(String, Queue)],
    ) -> Result<Vec<String>, Error> {
        let Some(this) = &self.owner else { return Ok(Vec::new()) };
        let mut by_instance: HashMap<&str, Vec<(&str, &str)>> = HashMap::new();
        for (container, queue) in queues {
            for entry in queue.entries().iter().filter(|it| it.name.companion_of().is_none()) {
                let instance = entry.name.tag.get(..INSTANCE_DIGITS);
                if let Some(instance) = instance.filter(|it| *it != self.instance) {
                    by_instance.entry(instance).or_default().push((container, &entry.child));
                }
            }
        }
        let path = |(container, child): &(&str, &str)| {
            format!("{}/{child}", self.sessions.server.path(container))
        };
        let mut known = lock(&self.orphans.owners).clone();
        known.retain(|instance, _| by_instance.contains_key(instance.as_str()));
        let mut exited = Vec::new();
        for (instance, nodes) in &by_instance {
            if !known.contains_key(*instance) {
                let data = match session.client.get_data(&path(&nodes[0])).await {
                    // Its process is busy, so it is alive.
                    Err(Error::NoNode) => continue,
                    read => read?.0,
                };
                let owner = Details::from_bytes(&data).and_then(|details| details.owner);
                known.insert((*instance).to_owned(), owner);
            }
            if known[*instance].as_ref().is_some_and(|owner| owner.has_exited(this)) {
                exited.extend(nodes.iter().map(path).filter(|path| !is_kept(path)));
            }
        }
        *lock(&self.orphans.owners) = known;
        Ok(exited)
    }
}
