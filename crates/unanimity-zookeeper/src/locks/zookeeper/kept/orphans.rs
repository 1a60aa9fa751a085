//! Hands the kept locks of other processes to the coordinations that may have borrowed them.
//!
//! Invariant: a kept node is deleted only by the write that gives the last of them a companion in
//! its place.

use std::sync::Arc;

use zookeeper_client::{CreateMode, Error};

use crate::base::tasks::SpawnBoxed;
use crate::locks::client::Wire;
use crate::locks::kept::borrowed_locks;
use crate::locks::zookeeper::node_data::Details;
use crate::locks::zookeeper::path::{ChildName, persistent_tag, requester_hash};
use crate::locks::zookeeper::queue::Queue;
use crate::locks::zookeeper::session::Session;
use crate::locks::zookeeper::shared::SharedManager;
use crate::locks::{LockRequest, Owner};

/// The most companions in one write, which stays far below the server's limit.
const COMPANIONS_MAX: usize = 50;

impl SharedManager {
    /// Replaces the kept nodes of ended sessions, in the background.
    pub(in crate::locks::zookeeper) fn replace_kept(
        self: &Arc<Self>,
        session: &Arc<Session>,
        nodes: Vec<(Details, String)>,
    ) {
        let mut owners = Vec::new();
        // Each engine of a journal is asked, because a closed one does not respond.
        for listener in self.driver().listeners() {
            let Some(journal) = listener.journal().filter(|_| !nodes.is_empty()) else { continue };
            let owner = Some(Owner::of_journal(&journal));
            owners.push(owner);
            let own = nodes.iter().filter(|(_, path)| owner_at(path) == owner);
            let own: Vec<_> = own.cloned().collect();
            if own.is_empty() {
                continue;
            }
            let (shared, session) = (Arc::clone(self), Arc::clone(session));
            self.handle.spawn_boxed(async move {
                let replacing = async {
                    // After a failure, the next audit tries again.
                    let Some(borrowed) = borrowed_locks(&*listener).await else { return };
                    for (details, path) in own {
                        let open = borrowed.iter().filter(|it| it.resource == details.resource);
                        match shared.replace(&session, &path, open.collect()).await {
                            Ok(()) => shared.orphans.audit_due.notify_one(),
                            // Another process may have been faster.
                            Err(error) => tracing::debug!(%error, path, "could not replace a lock"),
                        }
                    }
                };
                session.until_ended(replacing).await;
            });
        }
        // If their journal is lost, they can only be released by name.
        for (details, path) in nodes.into_iter().filter(|it| !owners.contains(&owner_at(&it.1))) {
            self.remember_paths(&details.requester, vec![path]);
        }
    }

    /// Of two borrowers that conflict, the first in `open` holds the lock, and the other waits.
    async fn replace(
        &self,
        session: &Session,
        path: &str,
        mut open: Vec<&LockRequest>,
    ) -> Result<(), Error> {
        let Some((container, kept)) = name_at(path) else { return Ok(()) };
        let queue = Queue::of(session.client.list_children(container).await?);
        // A companion in another place may be that of a pending request, which can still fail.
        let has_node = |holder: String| {
            let mut granted = queue.entries()[..queue.granted()].iter().map(|entry| &entry.name);
            granted.any(|it| {
                (&it.requester_hash, it.mode, it.owner()) == (&holder, kept.mode, kept.owner())
                    && it.companion_of().is_some()
                    && it.before.unwrap_or(it.sequence) == kept.sequence
            })
        };
        open.retain(|it| it.mode == kept.mode && !has_node(requester_hash(&it.requester)));
        let options = CreateMode::PersistentSequential.with_acls(self.sessions.server.acls());
        let mut rest = &open[..];
        loop {
            let (some, later) = rest.split_at(rest.len().min(COMPANIONS_MAX));
            let mut writer = session.client.new_multi_writer();
            for request in some {
                let holder = requester_hash(&request.requester);
                let tag = persistent_tag(&self.next_tag(kept.owner()));
                let prefix = ChildName::prefix(kept.mode, &holder, &tag, Some(kept.sequence));
                let data = self.details_of(request).to_bytes();
                writer.add_create(&format!("{container}/{prefix}"), &data, &options)?;
            }
            if later.is_empty() {
                writer.add_delete(path, None)?;
                return Ok(writer.commit().await.map(drop)?);
            }
            writer.add_check_version(path, -1)?;
            writer.commit().await?;
            rest = later;
        }
    }
}

fn owner_at(path: &str) -> Option<Owner> {
    name_at(path)?.1.owner()
}

/// The container and the name of a node.
fn name_at(path: &str) -> Option<(&str, ChildName)> {
    let (container, child) = path.rsplit_once('/')?;
    Some((container, ChildName::parse(child)?))
}
