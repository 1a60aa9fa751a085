//! Tells a session that has gone silent from a live one, which `ZooKeeper` itself does not reveal.
//!
//! While a session has lock nodes, its heartbeat writes its *presence node*. The audit compares the
//! modification times of those nodes, which all come from the server's clock. A request that has
//! been blocked by silent sessions may use its [`crate::locks::Terms::extension`] to outlast them.
//!
//! Invariant: silence only prolongs a wait. It ends no lock, because the process may be frozen.

use std::collections::{HashMap, HashSet};

use zookeeper_client::{CreateMode, Error};

use super::node_data::Details;
use super::options::Server;
use super::path::{INSTANCE_DIGITS, container_name, presence_name};
use super::queue::{Queue, QueueEntry};
use super::session::Session;
use super::shared::SharedManager;
use crate::locks::client::Wire;

/// A session is silent after a third of its timeout, within these limits: at least four heartbeats.
const SILENCE_MS_MIN: u64 = 1_000;
const SILENCE_MS_MAX: u64 = 8_000;

/// Writes the session's presence node, and returns the id of that write.
pub(super) async fn renew(session: &Session, server: &Server) -> Result<i64, Error> {
    let client = &session.client;
    let path = server.path(&presence_name(client.session_id().0));
    let stat = match client.set_data(&path, b"", None).await {
        Err(Error::NoNode) => {
            let options = CreateMode::Ephemeral.with_acls(server.acls());
            client.create(&path, b"", &options).await?.0
        }
        written => written?,
    };
    session.record_server_time(stat.mtime);
    Ok(stat.mzxid)
}

impl SharedManager {
    /// Notes the requests of this manager whose queues are held up only by silent sessions.
    pub(super) async fn note_stalled(
        &self,
        session: &Session,
        queues: &[(String, Queue)],
    ) -> Result<(), Error> {
        let (mut by_instance, mut stalled) = (HashMap::new(), HashSet::new());
        for (container, queue) in queues {
            let (granted, waiting) = queue.entries().split_at(queue.granted());
            if !waiting.iter().any(|it| it.name.tag.starts_with(&self.instance)) {
                continue;
            }
            let mut is_stalled = false;
            let holders = queue.blockers(granted.len()).map(|at| &granted[at]);
            for holder in holders.filter(|it| it.name.companion_of().is_none()) {
                let instance = holder.name.tag.get(..INSTANCE_DIGITS);
                is_stalled = match by_instance.get(&instance) {
                    Some(is_silent) => *is_silent,
                    None => self.is_silent(session, container, holder).await?,
                };
                by_instance.insert(instance, is_stalled);
                if !is_stalled {
                    break;
                }
            }
            if is_stalled {
                stalled.insert(container.as_str());
            }
        }
        if !stalled.is_empty() {
            let wire = &mut self.state().wire;
            for (wait, (resource, _)) in &wire.blocked {
                if stalled.contains(container_name(resource).as_str()) {
                    wire.stalled.insert(*wait);
                }
            }
        }
        Ok(())
    }

    async fn is_silent(
        &self,
        session: &Session,
        container: &str,
        holder: &QueueEntry,
    ) -> Result<bool, Error> {
        if self.state().wire.tags.contains(&holder.name.tag) {
            return Ok(false);
        }
        let (server, now) = (&self.sessions.server, session.server_time());
        let path = format!("{}/{}", server.path(container), holder.child);
        let (data, node) = match session.client.get_data(&path).await {
            Err(Error::NoNode) => return Ok(false),
            read => read?,
        };
        let Some(session_ms) = Details::from_bytes(&data).and_then(|it| it.session_ms) else {
            return Ok(false);
        };
        let path =
            server.path(&presence_name(holder.name.kept_by().unwrap_or(node.ephemeral_owner)));
        let presence = session.client.check_stat(&path).await?;
        let last = presence.map_or(node.mtime, |it| it.mtime.max(node.mtime));
        let limit = (session_ms / 3).clamp(SILENCE_MS_MIN, SILENCE_MS_MAX);
        Ok(now.saturating_sub(last) > limit.cast_signed())
    }
}
