//! Handles cluster events: grants, rejections, lost locks and snapshot installation.
//!
//! Invariants: effects are applied in log order. The managers in a process share that process's
//! instance, and each handles only its own waits.

use std::sync::Weak;

use super::shared::{SESSION_ENDED, Shared};
use crate::base::tasks::SpawnBoxed;
use crate::cluster::ReplicaListener;
use crate::locks::client::Wire;
use crate::locks::{LockError, LockId, WaitId};
use crate::protocol::lock_client::{Stage, Standing};
use crate::protocol::replica::{Effect, Replica};

/// Receives cluster events on behalf of a manager.
pub(super) struct Listener(pub(super) Weak<Shared>);

impl ReplicaListener for Listener {
    fn effects_applied(&self, effects: &[Effect]) {
        if let Some(shared) = self.0.upgrade() {
            shared.effects_applied(effects);
        }
    }

    fn snapshot_installed(&self, replica: &Replica) {
        if let Some(shared) = self.0.upgrade() {
            shared.snapshot_installed(replica);
        }
    }
}

impl Shared {
    fn effects_applied(&self, effects: &[Effect]) {
        let own = self.log.instance();
        let session_ended = Effect::SessionEnded { instance: own.clone() };
        let has_session_ended = effects.contains(&session_ended);
        let mut granted_late = Vec::new();
        let mut state = self.state();
        for (at, effect) in effects.iter().enumerate() {
            match effect {
                Effect::Granted { wait, grants, .. } if self.is_own(*wait) => {
                    granted_late.push((*wait, grants.clone()));
                }
                Effect::Refused { instance, wait, error } if instance == own => {
                    // When a session ends, its waits are cancelled.
                    let is_cancelled_by_end = has_session_ended && *error == LockError::Cancelled;
                    let error = if is_cancelled_by_end { self.ended() } else { error.clone() };
                    state.client.fail(*wait, error);
                }
                Effect::Lost { instance, lock_id, reason, .. } if instance == own => {
                    state.client.lose(lock_id, reason);
                }
                Effect::Deadlock(deadlock) => {
                    // The next effect rejects the victim's request. Only the victim's process
                    // reports the deadlock.
                    let is_ours = matches!(effects.get(at + 1),
                        Some(Effect::Refused { instance, .. }) if instance == own);
                    state.client.record_deadlock(deadlock.clone(), is_ours);
                }
                Effect::SessionEnded { .. } | Effect::Retired => self.session_ended.notify_one(),
                _ => {}
            }
        }
        self.flush(state);
        for (wait, grants) in granted_late {
            self.confirm_grant(wait, grants);
        }
    }

    fn is_own(&self, wait: WaitId) -> bool {
        wait.0 >> 32 == self.manager_id
    }

    /// Reconciles locks and waits with a newly installed snapshot, since the effects that led to it
    /// were missed.
    fn snapshot_installed(&self, replica: &Replica) {
        let own = self.log.instance();
        let mut granted_late = Vec::new();
        let mut state = self.state();
        let held = state.client.locks().filter(|(_, held)| held.standing == Standing::Held);
        let gone: Vec<LockId> = held.map(|(id, _)| id.clone()).collect();
        for lock_id in gone.iter().filter(|id| replica.holder_of(id) != Some(own)) {
            state.client.lose(lock_id, SESSION_ENDED);
        }
        for id in state.client.waits_in(Stage::Waiting) {
            if replica.is_waiting(own, id) {
                continue;
            }
            let grants = replica.grants_of(own, id);
            if grants.is_empty() {
                state.client.fail(id, self.ended());
            } else {
                granted_late.push((id, grants));
            }
        }
        drop(state);
        // Defer this: the caller holds the replica's lock, which proposals and notifications need.
        let itself = self.itself.clone();
        self.handle.spawn_boxed(async move {
            let Some(shared) = itself.upgrade() else { return };
            shared.flush(shared.state());
            for (wait, grants) in granted_late {
                shared.confirm_grant(wait, grants);
            }
        });
    }
}
