//! Checks the fields of a new request before it gets a state machine.
//!
//! Invariant: a request that the journal already has gets its recorded result, even if it fails
//! these checks.

use std::sync::Arc;

use tokio::time::timeout;

use crate::base::reply::answer_of;
use crate::base::tasks::SpawnBoxed;
use crate::journal::JournalError;
use crate::model::outcome::{Outcome, OutcomeKind, TransactionState};
use crate::protocol::fields::check_new;
use crate::protocol::fields::versions::{Unchecked, unchecked_streams};

use super::intake::refuse;
use crate::engine::core::{Core, Message, Submission};
use crate::engine::locks::locking::LOOKUP_MAX;
use crate::engine::recovery::followers::Follower;

impl Core {
    /// Returns a submission that may proceed. Any other gets a response, or is submitted again.
    pub(super) fn check_fields(&self, submission: Submission) -> Option<Submission> {
        let (request, count) = (&submission.request, submission.request.operations.len());
        let checked = check_new(request, |store| self.ports.store(store).is_some());
        let outcome = match checked.map(|()| unchecked_streams(request)) {
            Ok(Ok(streams)) if streams.is_empty() || self.streams().is_err() => {
                return Some(submission);
            }
            Ok(Ok(streams)) => {
                self.resubmit_with_versions(submission, streams);
                return None;
            }
            Ok(Err(conflict)) => Outcome {
                kind: OutcomeKind::Aborted,
                state: TransactionState::Aborted,
                ..Outcome::refused(&conflict.code, conflict.message, count)
            },
            Err(invalid) => Outcome::refused("request.invalid", invalid.to_string(), count),
        };
        let now = self.clock.now();
        let callers = Follower::of_request(vec![submission.waiter], request, now).collect();
        self.respond_unless_stored(submission.request, callers, outcome, None, now);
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
