//! Checks the fields of a new request before it gets a state machine.
//!
//! Invariant: a request that the journal already has gets its recorded result, even if it fails
//! these checks. Outbox rows, sagas and runs that are older than the checks are exempt.

use std::sync::Arc;

use tokio::time::timeout;

use crate::base::reply::answer_of;
use crate::base::tasks::SpawnBoxed;
use crate::journal::JournalError;
use crate::model::notes::{INCARNATION_KEY, REFERENCES_KEY, RUN_KEY, STORES_KEY};
use crate::model::operation::Invalid;
use crate::model::outcome::{Outcome, OutcomeKind, TransactionState};
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::protocol::fields::check_new;
use crate::protocol::fields::versions::{Unchecked, unchecked_streams};
use crate::protocol::lock_block::Origin;

use super::intake::refuse;
use crate::engine::Waiter;
use crate::engine::core::{Core, Message, Submission};
use crate::engine::locks::locking::LOOKUP_MAX;
use crate::engine::recovery::followers::Follower;

impl Core {
    /// Whether work that began at this time is subject to the checks.
    pub(crate) fn checks_fields_at(&self, began_at: Timestamp) -> bool {
        self.ports.options.checks_fields_since.is_some_and(|since| began_at >= since)
    }

    /// See [`check_new`].
    pub(crate) fn check_new(&self, request: &CoordinationRequest) -> Result<bool, Invalid> {
        let options = &self.ports.options;
        // A run that is older than these checks may have recorded its operations long ago.
        let started = request.metadata.get(INCARNATION_KEY).and_then(Value::as_int).map(Timestamp);
        if request.metadata.get(RUN_KEY).is_some()
            && !started.is_some_and(|at| self.checks_fields_at(at))
        {
            return Ok(false);
        }
        check_new(request, &options.store_fields, |store| self.ports.store(store).is_some())
    }

    /// Returns a caller's request if it may be submitted. Otherwise responds to the caller.
    pub(crate) fn admit_fields(
        &self,
        mut request: CoordinationRequest,
        waiter: Waiter,
    ) -> Option<(Arc<CoordinationRequest>, Waiter)> {
        let checked = self.check_new(&request);
        request.set_note(STORES_KEY, None);
        request.set_note(REFERENCES_KEY, (checked == Ok(true)).then_some(Value::Bool(true)));
        if checked.is_err() {
            Origin::take(&mut request);
        }
        let request = Arc::new(request);
        let waiter = self.reporting(&request, waiter);
        let Err(invalid) = checked else { return Some((request, waiter)) };
        self.reject_fields(request, waiter, &invalid);
        None
    }

    /// Responds to a request that has failed a check.
    pub(crate) fn reject_fields(
        &self,
        request: Arc<CoordinationRequest>,
        waiter: Waiter,
        invalid: &Invalid,
    ) {
        let count = request.operations.len();
        let outcome = Outcome::refused("request.invalid", invalid.to_string(), count);
        self.respond_unless_known(request, waiter, outcome);
    }

    fn respond_unless_known(
        &self,
        request: Arc<CoordinationRequest>,
        waiter: Waiter,
        outcome: Outcome,
    ) {
        let now = self.clock.now();
        let callers = Follower::of_request(vec![waiter], &request, now).collect();
        self.respond_unless_stored(request, callers, outcome, None, now);
    }

    /// Returns a submission that may proceed. Any other gets a response, or is submitted again.
    pub(super) fn check_fields(&self, submission: Submission) -> Option<Submission> {
        let (request, count) = (&submission.request, submission.request.operations.len());
        let outcome = match unchecked_streams(request) {
            Ok(streams) if streams.is_empty() || self.streams().is_err() => {
                return Some(submission);
            }
            Ok(streams) => {
                self.resubmit_with_versions(submission, streams);
                return None;
            }
            Err(conflict) => Outcome {
                kind: OutcomeKind::Aborted,
                state: TransactionState::Aborted,
                failure: conflict.failure,
                ..Outcome::refused(&conflict.code, conflict.message, count)
            },
        };
        self.respond_unless_known(submission.request, submission.waiter, outcome);
        None
    }

    fn resubmit_with_versions(&self, mut submission: Submission, streams: Vec<Unchecked>) {
        let Some(core) = self.this.upgrade() else { return };
        self.ports.runtime.spawn_boxed(async move {
            for unchecked in streams {
                let Ok(journal) = core.streams() else { break };
                let read = answer_of::<Result<u64, JournalError>>(|reply| {
                    journal.stream_version(unchecked.stream.clone(), reply);
                });
                let Ok(Ok(version)) = timeout(LOOKUP_MAX, read).await else {
                    let message = format!(
                        "not started: the journal did not return the version of stream '{}'; \
                         retry with the same id",
                        unchecked.stream
                    );
                    let code = "request.journal_unavailable";
                    return refuse(&submission.request, submission.waiter, code, message);
                };
                unchecked.pin(Arc::make_mut(&mut submission.request), version);
            }
            core.post(Message::Submit(submission));
        });
    }
}
