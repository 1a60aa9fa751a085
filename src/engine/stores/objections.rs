//! Rejects new changes to a store that objects to them, because its server would lose them.
//!
//! Work that was accepted earlier still finishes: a repeated request, a hop, and the requests of a
//! saga or run that began before a service has met the objection. An erasure and the
//! follow-ups of `after_commit` are exempt too. Invariant: a request is rejected only after the
//! store has been asked to read its settings again.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::base::reply::answer_of;
use crate::base::tasks::SpawnBoxed;
use crate::journal::JournalError;
use crate::model::failure::{Explanation, FailureKind};
use crate::model::ids::StoreName;
use crate::model::operation::Operation;
use crate::model::outcome::Vote;
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::time::Timestamp;

use crate::engine::admission::intake::refuse;
use crate::engine::core::{Core, Message, Submission};
use crate::engine::locks::locking::LOOKUP_MAX;

/// How often a store reads its server's settings.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// Follows a store's settings, and notes in the journal since when it objects.
pub(crate) async fn watch(core: Weak<Core>, name: StoreName) {
    let mut noted = None;
    while let Some(core) = Core::running(&core) {
        let (Some(store), journal) = (core.ports.store(&name), &core.ports.journal) else { return };
        // After an error, the next round tries again.
        let is_read = answer_of(|reply| store.review_settings(reply)).await.is_ok();
        let objects = store.objection().is_some();
        if is_read && noted != Some(objects) {
            let key = || note_key(&name);
            let is_noted = if objects {
                core.objects_since(&name).await.is_ok()
            } else {
                match answer_of(|reply| journal.retention_note(key(), reply)).await {
                    Ok(Some(note)) if !note.is_empty() => {
                        let clear = |reply| journal.set_retention_note(key(), String::new(), reply);
                        answer_of(clear).await.is_ok()
                    }
                    read => read.is_ok(),
                }
            };
            noted = is_noted.then_some(objects);
        }
        drop(core);
        tokio::time::sleep(REVIEW_INTERVAL).await;
    }
}

/// The key of the note that says since when a store has objected. It is empty after a correction.
fn note_key(store: &StoreName) -> String {
    format!("known objection {store}")
}

fn is_change(operation: &Operation) -> bool {
    operation.kind != "check" && !operation.is_read()
}

impl Core {
    fn objection_of(&self, request: &CoordinationRequest, store: &StoreName) -> Option<String> {
        let reason = self.ports.store(store)?.objection()?;
        let is_changed = request.kind == CoordinationType::EventSourcing
            || request.operations_of(store).any(is_change);
        is_changed.then(|| format!("the store '{store}' accepts no new changes: {reason}"))
    }

    /// Returns a submission to which no store objects. Any other is rejected or submitted again.
    pub(crate) fn unless_objected(&self, mut submission: Submission) -> Option<Submission> {
        let Submission { request, attachment, origin, .. } = &mut submission;
        origin.is_exempt |= request.root.is_some()
            || request.follows().is_some()
            || attachment.as_ref().is_some_and(|it| it.is_erasing());
        let objects = |store: &&StoreName| self.objection_of(request, store).is_some();
        let store = request.stores.iter().filter(|_| !origin.is_exempt).find(objects).cloned();
        let Some(store) = store else { return Some(submission) };
        let core = self.this.upgrade()?;
        self.ports.runtime.spawn_boxed(async move { core.review(&store, submission).await });
        None
    }

    async fn review(&self, store: &StoreName, mut submission: Submission) {
        let request = Arc::clone(&submission.request);
        if let Some(adapter) = self.ports.store(store) {
            // Without a response, the earlier settings count.
            drop(answer_of(|reply| adapter.review_settings(reply)).await);
        }
        let Some(message) = self.objection_of(&request, store) else {
            return self.post(Message::Submit(submission));
        };
        let found =
            tokio::time::timeout(LOOKUP_MAX, self.is_earlier_work(store, &submission)).await;
        match found {
            Ok(Ok(true)) => {
                submission.origin.is_exempt = true;
                self.post(Message::Submit(submission));
            }
            Ok(Ok(false)) => refuse(&request, submission.waiter, "store.paused", message),
            Ok(Err(_)) | Err(_) => {
                let message = format!(
                    "{message}; the journal is not responding, so an earlier request with this id \
                     may have been executed: retry with the same id"
                );
                refuse(&request, submission.waiter, "request.journal_unavailable", message);
            }
        }
    }

    /// Whether the journal has the request, or its outermost caller is older than the objection.
    fn is_earlier_work<'a>(
        &'a self,
        store: &'a StoreName,
        submission: &Submission,
    ) -> impl Future<Output = Result<bool, JournalError>> + use<'a> {
        let Submission { request, attachment, .. } = submission;
        let id = request.id.clone();
        let mut caller = request.parent().or_else(|| attachment.as_ref()?.step_of().cloned());
        async move {
            let find = |id| answer_of(move |reply| self.ports.journal.find(id, reply));
            if find(id).await?.is_some() {
                return Ok(true);
            }
            let since = self.objects_since(store).await?;
            while let Some(id) = caller {
                let Some(found) = find(id).await? else { break };
                if found.created_at < since {
                    return Ok(true);
                }
                caller = found.request.parent();
            }
            Ok(false)
        }
    }

    /// The journal keeps this time, so that a restart does not exempt the runs that are waiting.
    async fn objects_since(&self, store: &StoreName) -> Result<Timestamp, JournalError> {
        let journal = &self.ports.journal;
        let noted = answer_of(|reply| journal.retention_note(note_key(store), reply)).await?;
        if let Some(since) = noted.and_then(|it| it.parse().ok()) {
            return Ok(Timestamp(since));
        }
        // What the first review finds has been so since the start.
        let (started_at, now) = (self.clock.started_at(), self.clock.now());
        let since = if now.since(started_at) < REVIEW_INTERVAL { started_at } else { now };
        answer_of(|it| journal.set_retention_note(note_key(store), since.0.to_string(), it))
            .await?;
        Ok(since)
    }

    /// Withdraws the vote of a store that has learned its server's settings only while it prepared.
    pub(crate) fn vote_unless_objected(
        &self,
        request: &CoordinationRequest,
        store: &StoreName,
        vote: Vote,
    ) -> Vote {
        match self.objection_of(request, store).filter(|_| matches!(vote, Vote::Commit)) {
            // The store has prepared the transaction, so it needs an abort.
            Some(reason) => Vote::Unknown { reason: Explanation::new(reason, FailureKind::Outage) },
            None => vote,
        }
    }
}
