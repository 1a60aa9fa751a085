//! Checks and begins the follow-ups of a two-phase commit (`model/request/after_commit.rs`).
//!
//! Invariants: whatever could reject a follow-up is checked before its transaction begins. The
//! transaction writes its end record, and releases its locks, only once the journal has all its
//! follow-ups. If it is resumed, it submits them again, and they are repeats.

use std::sync::Arc;
use std::time::Duration;

use crate::model::outcome::{CoordinationResult, OutcomeKind};
use crate::model::request::CoordinationRequest;
use crate::participants::mistake_in;
use crate::protocol::lock_block::Origin;

use super::intake::too_large;
use super::plan::{Refusal, invalid};
use crate::engine::core::{Core, Message, Submission};
use crate::engine::departure::Handover;
use crate::engine::drive::EngineState;
use crate::engine::error::EngineError;
use crate::engine::planted::Bug;
use crate::engine::progress::Hold;
use crate::engine::table::SlotKey;

const RETRY_WAIT: Duration = Duration::from_millis(200);

impl Core {
    /// Rejects a transaction if this service would reject one of its follow-ups.
    pub(crate) fn check_follow_up(&self, request: CoordinationRequest) -> Result<(), Refusal> {
        let bytes_max = self.ports.journal.request_bytes_max();
        if request.json_size_over(bytes_max).is_some() {
            return Err(invalid(too_large(bytes_max)));
        }
        self.check_stores(&request)?;
        self.check_new(&request).map_err(invalid)?;
        for operation in request.operations.iter().filter(|_| request.kind.has_steps()) {
            let store = self.ports.store(&operation.store);
            if let Some(mistake) = store.and_then(|store| mistake_in(&**store, operation)) {
                return Err(invalid(mistake));
            }
        }
        self.machine_for(&Arc::new(request), 1).map(drop)
    }

    /// Submits a follow-up until the journal has it, or its transaction has left this process.
    fn submit_follow_up(&self, key: SlotKey, request: Arc<CoordinationRequest>) {
        let again = Arc::clone(&request);
        let waiter = self.reply(move |core, answer: Result<CoordinationResult, EngineError>| {
            let is_recorded = answer.is_ok_and(|it| match it.outcome.kind {
                OutcomeKind::Committed | OutcomeKind::Heuristic => true,
                // An erasure has removed it, or has removed its values.
                _ => matches!(
                    it.outcome.code.as_deref(),
                    Some("request.erased" | "request.conflict")
                ),
            });
            if is_recorded {
                return core.post_work(move |state, core| state.followed(core, key, &again));
            }
            core.after(RETRY_WAIT, move |core| {
                core.post_work(move |state, core| {
                    if state.table.get(key).is_some() {
                        core.submit_follow_up(key, again);
                    }
                });
            });
        });
        self.post(Message::Submit(Submission {
            request,
            recorded: None,
            attachment: None,
            enlisted: None,
            waiter,
            // The transaction has the permit, and may be finishing in a service that is closing.
            is_nested: true,
            has_refreshed_usage: false,
            has_compared_services: false,
            // Like a projection's request, it is answered without waiting for the projections.
            origin: Origin { is_projection: true, ..Origin::default() },
        }));
    }
}

impl EngineState {
    /// Checks the follow-ups of a new transaction, and gives them their ids.
    pub(super) fn admit_follow_ups(
        &mut self,
        core: &Core,
        submission: &mut Submission,
    ) -> Result<(), Refusal> {
        if !submission.request.has_follow_ups() {
            return Ok(());
        }
        let request = Arc::make_mut(&mut submission.request);
        request.stamp_follow_ups(self.begin_times.next(core.clock.now()));
        request.follow_ups().into_iter().try_for_each(|it| core.check_follow_up(it))
    }

    /// Holds back the further effects of a transaction until the journal has its follow-ups.
    pub(crate) fn begin_follow_ups(&mut self, core: &Core, key: SlotKey) {
        let Some(entry) = self.table.get_mut(key) else { return };
        let follow_ups = entry.machine.request().follow_ups();
        if !follow_ups.is_empty() && !Bug::EndsBeforeFollowUps.is_planted() {
            entry.unrecorded_follow_ups = follow_ups.len();
            entry.progress.hold(Hold::FollowUps, core.clock.now());
        }
        for follow_up in follow_ups {
            core.submit_follow_up(key, Arc::new(follow_up));
        }
    }

    fn followed(&mut self, core: &Core, key: SlotKey, follow_up: &CoordinationRequest) {
        // A process that has only the voters may have recovered the transaction.
        if follow_up.stores.iter().any(|store| core.ports.store(store).is_none())
            && let Some(slot) = self.table.recorded(&follow_up.id)
        {
            self.hand_over(core, slot, Handover::Unable);
        }
        let Some(entry) = self.table.get_mut(key).filter(|it| it.unrecorded_follow_ups > 0) else {
            return;
        };
        entry.unrecorded_follow_ups -= 1;
        if entry.unrecorded_follow_ups == 0 {
            // No record is awaited during this hold, so there is no response to handle.
            entry.progress.release(Hold::FollowUps);
            entry.release_postponed(core);
            self.effects(core, key, Vec::new());
        }
    }
}
