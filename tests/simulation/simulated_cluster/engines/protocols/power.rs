//! Power failures, which stop every process and lose the records that are only accepted.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::super::schedule::Schedule;
use super::super::world::World;
use super::model::Model;
use super::rows;
use crate::model::outcome::OutcomeKind;
use crate::protocol::replica::Command;

impl Model {
    pub(super) fn cut_power(&self, world: &mut World) {
        let ids: Vec<_> = self.state().requests.keys().cloned().collect();
        let before: Vec<_> = ids.iter().filter_map(|id| self.row(id)).collect();
        world.cut_power(self.draw() < 40);
        for old in before {
            let id = &old.request.id;
            match self.row(id) {
                Some(new) if rows::decision(&new) != rows::decision(&old) => {
                    self.network.count("lost decisions");
                }
                Some(_) => {}
                // The id is free again, and a repeated request may commit.
                None => {
                    self.network.count("lost begins");
                    let mut state = self.state();
                    state.reported.retain(|it| *it != (id.clone(), OutcomeKind::Aborted));
                    state.locked.remove(id);
                    state.lost_begins.insert(id.clone());
                }
            }
        }
    }

    /// Cuts the power and plans the restart, unless a process has another fault. If `loses_locks`,
    /// the locks end with their process, like those of a local lock manager.
    pub(super) fn fail_power(
        self: &Arc<Self>,
        world: &mut World,
        schedule: &mut Schedule,
        loses_locks: bool,
    ) {
        if self.network.now() <= schedule.last_fault_end() {
            return;
        }
        self.cut_power(world);
        // Without locks, the new process must find that the session of the old one has ended.
        let until = self.network.after(if loses_locks { 2_600 } else { 100 }, 3_000);
        schedule.reserve(until);
        let model = Arc::clone(self);
        schedule.plan(until, move |world| {
            if loses_locks {
                model.drop_locks();
            }
            world.restore_power();
        });
    }

    pub(super) fn drop_locks(&self) {
        let locks = self.journals[0].leader().replica.lock_table().status(None);
        let requesters: BTreeSet<_> = locks.into_iter().map(|lock| lock.requester).collect();
        for requester in requesters {
            self.network.count("locks that end with their process");
            self.write(Command::ReleaseAll { requester });
        }
    }
}
