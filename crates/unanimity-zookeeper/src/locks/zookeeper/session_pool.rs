//! The sessions of one lock manager. A further one is opened only while the others are full.
//!
//! Invariant: a session is closed only if no node has room in it, or with the manager.

use std::sync::{Arc, Mutex, Weak};
use std::time::Instant;

use tokio::runtime::Handle;

use super::lock_node::LockNode;
use super::session::Session;
use super::session_manager::SessionManager;
use super::shared::SharedManager;
use crate::base::sync::lock;
use crate::model::lock::LockError;

pub(super) struct SessionPool {
    handle: Handle,
    listener: Weak<SharedManager>,
    /// The first is the manager's main session. Empty once the manager is closed.
    members: Mutex<Vec<Arc<SessionManager>>>,
}

impl SessionPool {
    pub(super) fn new(
        main: Arc<SessionManager>,
        handle: Handle,
        listener: Weak<SharedManager>,
    ) -> Self {
        Self { handle, listener, members: Mutex::new(vec![main]) }
    }

    /// Reserves room for a node in the first session that has some, and waits for it until `until`.
    pub(super) async fn admit(
        &self,
        node: &mut LockNode,
        until: Instant,
    ) -> Result<Arc<Session>, LockError> {
        let mut index = 0;
        loop {
            match self.member(index)?.session(until).await {
                Ok(session) if node.enter(&session) => return Ok(session),
                Ok(_) => index += 1,
                // Another member has taken the place of one that was unused.
                Err(LockError::Closed) if index > 0 => {}
                Err(error) => return Err(error),
            }
        }
    }

    fn member(&self, index: usize) -> Result<Arc<SessionManager>, LockError> {
        let mut members = lock(&self.members);
        if let Some(member) = members.get(index) {
            return Ok(Arc::clone(member));
        }
        let server = Arc::clone(&members.first().ok_or(LockError::Closed)?.server);
        let member = SessionManager::new(server, self.handle.clone(), self.listener.clone());
        let member = Arc::new(member);
        members.push(Arc::clone(&member));
        Ok(member)
    }

    pub(super) fn live(&self) -> Vec<Arc<Session>> {
        lock(&self.members).iter().filter_map(|member| member.live()).collect()
    }

    /// Removes this session's member if it is a further one, and has no nodes.
    pub(super) fn take_unused(&self, session: &Session) -> Option<Arc<SessionManager>> {
        let mut members = lock(&self.members);
        let has_session =
            |it: &Arc<SessionManager>| it.live().is_some_and(|it| it.number == session.number);
        let index = members.iter().position(has_session).filter(|index| *index > 0)?;
        session.seal_if_unused().then(|| members.remove(index))
    }

    /// Removes all members, and admits no more nodes.
    pub(super) fn take_all(&self) -> Vec<Arc<SessionManager>> {
        std::mem::take(&mut lock(&self.members))
    }
}
