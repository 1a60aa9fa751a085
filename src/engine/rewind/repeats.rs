//! Keeps a request from repeating a commit that the journal has lost, and lets it reuse the id of
//! one that the journal has removed.
//!
//! Invariant: a marker is deleted for a new request only if it names an attempt, and the notes that
//! were read after the marker say that the journal has removed its coordination.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::timeout;

use super::PATIENCE;
use crate::base::reply::{Lost, Reply, answer_of};
use crate::base::tasks::SpawnBoxed;
use crate::engine::core::Core;
use crate::engine::{Coordinator, EngineError, EngineReply};
use crate::journal::NoteChange;
use crate::journal::removal::needs_clearing;
use crate::model::ids::CoordinationId;
use crate::model::notes::{RESULT_KEY, RUN_KEY};
use crate::model::outcome::Vote;
use crate::model::request::CoordinationRequest;
use crate::participants::last_resource::DecideAnswer;
use crate::participants::markers::{Marker, Markers};
use crate::participants::{PrepareCall, committed_before};
use crate::protocol::rewind::Owner;

/// The response to a prepare, or to the commit of a last resource.
pub(crate) trait FirstResponse: Lost + Send + 'static {
    fn committed_before(id: &CoordinationId) -> Self;
    fn is_committed_before(&self) -> bool;
}

impl FirstResponse for Vote {
    fn committed_before(id: &CoordinationId) -> Self {
        committed_before(id)
    }

    fn is_committed_before(&self) -> bool {
        matches!(self, Self::CommittedBefore { .. })
    }
}

impl FirstResponse for DecideAnswer {
    fn committed_before(_: &CoordinationId) -> Self {
        Self::CommittedBefore
    }

    fn is_committed_before(&self) -> bool {
        *self == Self::CommittedBefore
    }
}

impl Core {
    /// Passes work to a store, unless it would repeat a lost commit. An enlisted transaction
    /// deletes a stale row itself, because it may hold the database's write lock.
    pub(crate) fn call_unless_repeated<T: FirstResponse>(
        &self,
        (work, is_enlisted): (PrepareCall, bool),
        call: impl Fn(PrepareCall, Reply<T>) + Clone + Send + 'static,
        reply: Reply<T>,
    ) {
        let is_wary = *self.rewind.awaited_surveys.borrow() > 0
            || self.rewind.has_lost_commits.load(Ordering::SeqCst)
                && !self.repeated_by(&work.request).is_empty();
        let Some(core) = is_wary.then(|| self.this.upgrade()).flatten() else {
            return self.call_over_stale_marker((work, is_enlisted), call, reply);
        };
        self.ports.runtime.spawn_boxed(async move {
            core.wait_for_surveys(work.timeout / 2).await;
            if core.is_repeat(&work.request).await {
                return reply.send(T::committed_before(work.id()));
            }
            core.call_over_stale_marker((work, is_enlisted), call, reply);
        });
    }

    /// Waits until the lost commits are known, but only briefly unless there is a loss.
    async fn wait_for_surveys(&self, limit: Duration) {
        let mut surveys = self.rewind.awaited_surveys.subscribe();
        let brief = PATIENCE.min(limit);
        drop(timeout(brief, surveys.wait_for(|count| *count == 0)).await);
        if self.is_suspect() {
            drop(timeout(limit.saturating_sub(brief), surveys.wait_for(|count| *count == 0)).await);
        }
    }

    fn repeated_by(&self, request: &CoordinationRequest) -> Vec<CoordinationId> {
        let has_attempts =
            [RESULT_KEY, RUN_KEY].iter().any(|it| request.metadata.get(it).is_some());
        let mut ids = self.rewind.lost().repeated_by(&request.id, has_attempts);
        ids.extend(self.rewind.notes().held.contains_key(&request.id).then(|| request.id.clone()));
        ids
    }

    /// The stores confirm what the notes list, because an erasure may have freed the id since.
    async fn is_repeat(&self, request: &CoordinationRequest) -> bool {
        for id in self.repeated_by(request) {
            let evidence = self.evidence(&id, None).await;
            let Ok(notes) = self.update_notes(NoteChange::default()).await else { return true };
            let freed = notes.freed.filter(|_| !needs_clearing(request));
            // No removal frees a listed commit, because the journal did not have it to remove.
            let lost = self.rewind.lost();
            let is_listed = |at| self.witnesses().any(|(store, _)| lost.has(&id, at, store));
            let is_kept = |it: &Marker| {
                it.attempt.is_some_and(is_listed) || it.owner(None, freed) != Owner::Removed
            };
            if evidence.is_incomplete
                || evidence.markers.iter().any(is_kept)
                || notes.held.contains_key(&id)
            {
                return true;
            }
        }
        false
    }

    fn call_over_stale_marker<T: FirstResponse>(
        &self,
        (work, is_enlisted): (PrepareCall, bool),
        call: impl Fn(PrepareCall, Reply<T>) + Clone + Send + 'static,
        reply: Reply<T>,
    ) {
        if self.markers_of(&work.store).is_none() || !self.ports.journal.has_notes() {
            return call(work, reply);
        }
        let (again, same) = (call.clone(), work.clone());
        let first = self.reply(move |core, answer: T| {
            if !answer.is_committed_before() {
                return reply.send(answer);
            }
            let core = Arc::clone(core);
            core.ports.runtime.clone().spawn_boxed(async move {
                let Some(markers) = core.markers_of(&same.store) else { return reply.send(answer) };
                // The parts of a run are never removed without clearing their stores.
                let may_be_freed = !needs_clearing(&same.request);
                let deleter = (!is_enlisted).then_some(markers);
                if core.free(same.id(), may_be_freed, deleter, markers).await {
                    return again(same, reply);
                }
                core.survey(());
                reply.send(answer);
            });
        });
        call(work, first);
    }

    /// Returns whether all of a store's markers for an id are those of removed coordinations. If
    /// so, `deleter` has deleted them.
    pub(super) async fn free(
        &self,
        id: &CoordinationId,
        may_be_freed: bool,
        deleter: Option<&dyn Markers>,
        markers: &dyn Markers,
    ) -> bool {
        let Ok(found) = answer_of(|reply| markers.find(id.clone(), reply)).await else {
            return false;
        };
        let Ok(notes) = self.update_notes(NoteChange::default()).await else { return false };
        let freed = notes.freed.filter(|_| may_be_freed);
        if found.is_empty() || found.iter().any(|it| it.owner(None, freed) != Owner::Removed) {
            return false;
        }
        for (deleter, attempt) in found.iter().filter_map(|it| deleter.zip(it.attempt)) {
            if answer_of(|reply| deleter.remove(id.clone(), attempt, reply)).await.is_err() {
                return false;
            }
        }
        true
    }
}

impl Coordinator {
    /// Finds the stores that have committed a run's transaction, in any one of its attempts,
    /// although the journal has no commit for it. Unless the transaction `has_met` a marker, the
    /// stores are asked only about the commits that are known to be lost.
    pub fn stores_that_committed(
        &self,
        id: CoordinationId,
        has_met: bool,
        reply: EngineReply<Vec<String>>,
    ) {
        let core = Arc::clone(&self.core);
        let find = async move {
            core.wait_for_surveys(Duration::MAX).await;
            let (mut ids, mut most) = (core.rewind.lost().repeated_by(&id, true), Vec::new());
            ids.extend(has_met.then_some(id));
            for id in ids {
                let mut stores = Vec::new();
                for (name, markers) in core.witnesses().collect::<Vec<_>>() {
                    let found = answer_of(|reply| markers.find(id.clone(), reply)).await;
                    stores.extend(found.is_ok_and(|it| !it.is_empty()).then(|| name.to_string()));
                }
                most = std::cmp::max_by_key(most, stores, Vec::len);
            }
            Ok::<_, EngineError>(most)
        };
        self.core.ports.runtime.spawn_boxed(async move { reply.send(find.await) });
    }
}
