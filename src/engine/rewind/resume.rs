//! Continues after the journal has lost records that it had confirmed to this process.
//!
//! The process's memory is then ahead of the journal, so it drops everything that it drives, and
//! adopts it again as if it had restarted. Invariant: its open two-phase commits are recorded again
//! before that, with every commit that was confirmed, so recovery finishes them. Other work
//! whose begin is lost is listed for the operator, because its steps cannot safely be repeated.

use std::sync::Arc;
use std::time::Duration;

use super::survey::Awaited;
use crate::engine::core::Core;
use crate::engine::departure::Exit;
use crate::engine::drive::EngineState;
use crate::engine::recovery::reports::Collector;
use crate::engine::table::Entry;
use crate::journal::{Append, JournalError};
use crate::model::notes::RESTORE_KEY;
use crate::model::outcome::Decision;
use crate::model::record::Record;
use crate::model::request::{CoordinationRequest, CoordinationType};

const RETRY_WAIT: Duration = Duration::from_millis(200);

impl EngineState {
    pub(crate) fn journal_rewound(&mut self, core: &Core) {
        let awaited = Awaited::new(core);
        let again = self.table.recorded_entries().flat_map(|it| core.records_of(it)).collect();
        let others = self.table.recorded_entries().map(|it| (it.machine.request(), it));
        let others = others.filter(|(request, it)| {
            request.kind != CoordinationType::TwoPhaseCommit && !it.machine.is_dispatcher()
        });
        let others = others.map(|(request, _)| Arc::clone(request)).collect();
        self.adopted_conflicts.clear();
        self.key_order.reads.is_stale = true;
        self.orphans.forget_all(core.clock.now());
        for key in self.table.keys_where(Entry::is_recorded) {
            self.leave(core, key, Exit::TakenOver);
        }
        // The journal must reject these records, so they precede the request.
        self.flush(core);
        core.resume_journal((again, others), awaited);
    }
}

impl Core {
    /// The records with which recovery can finish a two-phase commit.
    fn records_of(&self, entry: &Entry) -> Vec<Append> {
        let (request, epoch) = (entry.machine.request(), entry.machine.epoch());
        if request.kind != CoordinationType::TwoPhaseCommit {
            return Vec::new();
        }
        let stores = if entry.locks.is_resumed {
            entry.store_identities.clone()
        } else {
            self.identities_of(request)
        };
        let recorded = self.recorded_operations(request).map(|it| request.with_operations(it));
        let mut request = recorded.map_or_else(|| Arc::clone(request), Arc::new);
        if request.parent().is_some() {
            // The journal may have lost the calling run too, and must not take it for removed.
            Arc::make_mut(&mut request).set_note(RESTORE_KEY, Some(self.clock.now().0.into()));
        }
        let owner = self.ports.journal.instance().clone();
        let begin = Record::Begin { request, owner, epoch, locks: Vec::new(), stores };
        let mut records =
            vec![Append::forced(entry.id().clone(), epoch, entry.begin_time(), begin)];
        let is_confirmed = !entry.progress.awaits_decision();
        if entry.machine.view().decision == Some(Decision::Commit) && is_confirmed {
            let decision = Record::Decision {
                decision: Decision::Commit,
                reason: None,
                read_only: entry.machine.read_only_stores(),
                receipts: Vec::new(),
            };
            records.push(Append::forced(entry.id().clone(), epoch, self.clock.now(), decision));
        }
        records
    }

    fn resume_journal(&self, work: (Vec<Append>, Vec<Arc<CoordinationRequest>>), awaited: Awaited) {
        let again = work.0.clone();
        let reply = self.reply(move |core, resumed: Result<(), JournalError>| {
            if let Err(error) = resumed {
                tracing::debug!(%error, "cannot continue after the journal's loss yet");
                return core.after(RETRY_WAIT, |core| core.resume_journal(work, awaited));
            }
            let reason = "it lacks a record that it had confirmed to a running service";
            core.note_loss_of(reason.into(), work.1);
            drop(awaited);
            core.recover(Collector::new(None));
            core.sweep(None);
        });
        self.ports.journal.resume(again, reply);
    }
}
