//! Removes finished coordinations with their parts, for erasure, retention and `gc`.
//!
//! The parts of a workflow run are its transactions and children, those of a choreographed saga are
//! its hops, and those of a transaction are its follow-ups.
//! A part need not repeat the data of the whole, so only the whole leads to it.
//! Invariant: a coordination is removed only after all of its parts are gone. An interrupted
//! removal can therefore be repeated. The link to a run's rerun is a part that is removed only
//! together with the run, which could otherwise be rerun a second time.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use super::search::each_containing;
use super::{Journal, JournalError, Removable, StoredCoordination, Texts};
use crate::base::failpoint;
use crate::base::reply::answer_of;
use crate::model::ids::CoordinationId;
use crate::model::notes::{ERASURE_NOTE_KEY, INCARNATION_KEY, ORIGINAL_KEY, RUN_KEY};
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::value::Value;

const IDS_PER_REQUEST: usize = 200;

/// Whether a request holds what an erasure has left to do. Without it, the next erasure would be
/// complete, so retention and `gc` keep it.
pub fn is_erasure_note(request: &CoordinationRequest) -> bool {
    request.metadata.get(ERASURE_NOTE_KEY).is_some()
}

/// The run or the choreographed saga that a request is a part of.
pub fn whole_of(request: &CoordinationRequest) -> Option<CoordinationId> {
    let run = |key: &str| CoordinationId::new(request.metadata.get(key)?.as_text()?).ok();
    request
        .root
        .clone()
        .or_else(|| run(RUN_KEY))
        .or_else(|| run(ORIGINAL_KEY))
        .or_else(|| request.follows())
}

/// Whether a store would mistake a new coordination for this one, unless it is cleared. It removes
/// the marker of a transaction automatically, but a new run with the same id may come sooner.
pub fn needs_clearing(request: &CoordinationRequest) -> bool {
    request.kind.has_steps() || whole_of(request).is_some()
}

/// Finds these coordinations, and the parts of the finished ones at every depth. Oldest first.
pub async fn with_parts(
    journal: &dyn Journal,
    ids: &[CoordinationId],
) -> Result<Vec<StoredCoordination>, JournalError> {
    let (mut all, mut level) = (Vec::new(), Vec::new());
    let mut seen = HashSet::new();
    let ids: Vec<_> = ids.iter().filter(|id| seen.insert((*id).clone())).cloned().collect();
    for some in ids.chunks(IDS_PER_REQUEST) {
        level.extend(answer_of(|reply| journal.find_all(some.to_vec(), reply)).await?);
    }
    while !level.is_empty() {
        let has_parts = |it: &&StoredCoordination| {
            let is_choreographed = it.request.kind == CoordinationType::SagaChoreography;
            let is_whole = it.request.is_workflow_run() || it.request.has_follow_ups();
            it.completed_at.is_some() && (is_choreographed || is_whole)
        };
        let wholes = level.iter().filter(has_parts).map(|it| &it.request);
        let wholes: HashMap<_, _> = wholes.map(|it| (it.id.clone(), it.incarnation())).collect();
        all.append(&mut level);
        level = parts_of(journal, &wholes).await?;
        level.retain(|stored| seen.insert(stored.request.id.clone()));
    }
    all.sort_by_key(|stored| stored.created_at);
    Ok(all)
}

/// Finds the direct parts of these coordinations, which are given with their incarnations.
pub(super) async fn parts_of(
    journal: &dyn Journal,
    wholes: &HashMap<CoordinationId, Option<i64>>,
) -> Result<Vec<StoredCoordination>, JournalError> {
    let mut parts = Vec::new();
    if wholes.is_empty() {
        return Ok(parts);
    }
    let names: Vec<String> = wholes.keys().map(ToString::to_string).collect();
    each_containing(journal, Texts::new(&names), |stored| {
        // Earlier releases did not record which run with this id a part belongs to.
        let recorded = stored.request.metadata.get(INCARNATION_KEY).and_then(Value::as_int);
        let whole = whole_of(&stored.request).and_then(|whole| wholes.get(&whole));
        if whole.is_some_and(|incarnation| recorded.is_none() || recorded == *incarnation) {
            parts.push(stored);
        }
    })
    .await?;
    Ok(parts)
}

/// One removal. It must be given every part no later than the whole.
pub struct Removal {
    /// The most coordinations that are removed per request.
    batch: usize,
    /// The coordinations that have a part that stays.
    held: HashSet<CoordinationId>,
    /// The links that are removed with their originals, by original.
    links: HashMap<CoordinationId, Vec<CoordinationId>>,
}

impl Removal {
    /// Begins a removal that takes at most this many coordinations per request.
    pub fn in_batches_of(batch: usize) -> Self {
        Self { batch: batch.max(1), held: HashSet::new(), links: HashMap::new() }
    }

    /// Notes that a coordination stays, and therefore also the one that it is a part of.
    pub fn keep(&mut self, request: &CoordinationRequest) {
        self.held.extend(whole_of(request));
    }

    /// Removes those of these coordinations that finished more than `age` ago and have no part
    /// that stays. Returns their number.
    pub async fn remove(
        &mut self,
        journal: &dyn Journal,
        mut requests: Vec<Arc<CoordinationRequest>>,
        age: Duration,
    ) -> Result<u64, JournalError> {
        self.defer_links(journal, &mut requests).await?;
        let mut removed = 0;
        while !requests.is_empty() {
            let wholes: HashSet<_> = requests.iter().filter_map(|it| whole_of(it)).collect();
            let mut leaves: Vec<_> =
                requests.extract_if(.., |it| !wholes.contains(&it.id)).collect();
            if leaves.is_empty() {
                // Ids that were used again can form a cycle.
                leaves = std::mem::take(&mut requests);
            }
            for some in leaves.chunks(self.batch) {
                removed += self.remove_leaves(journal, some, age).await?;
                failpoint::hit("removal", "removed");
            }
        }
        Ok(removed)
    }

    /// Takes out the links whose originals still exist.
    async fn defer_links(
        &mut self,
        journal: &dyn Journal,
        requests: &mut Vec<Arc<CoordinationRequest>>,
    ) -> Result<(), JournalError> {
        let links: Vec<_> =
            requests.extract_if(.., |it| it.metadata.get(ORIGINAL_KEY).is_some()).collect();
        for some in links.chunks(IDS_PER_REQUEST) {
            let ids: Vec<_> = some.iter().filter_map(|it| whole_of(it)).collect();
            let found: Vec<StoredCoordination> =
                answer_of(|reply| journal.find_all(ids, reply)).await?;
            for link in some {
                let recorded = link.metadata.get(INCARNATION_KEY).and_then(Value::as_int);
                let original = whole_of(link).filter(|id| {
                    found
                        .iter()
                        .any(|it| it.request.id == *id && it.request.incarnation() == recorded)
                });
                match original {
                    Some(id) => self.links.entry(id).or_default().push(link.id.clone()),
                    None => requests.push(Arc::clone(link)),
                }
            }
        }
        Ok(())
    }

    async fn remove_leaves(
        &mut self,
        journal: &dyn Journal,
        leaves: &[Arc<CoordinationRequest>],
        age: Duration,
    ) -> Result<u64, JournalError> {
        let ids = leaves.iter().map(|it| it.id.clone()).filter(|id| !self.held.contains(id));
        let (mut ids, mut removed) = (ids.collect::<Vec<_>>(), 0);
        let links: Vec<_> = ids.iter().filter_map(|id| self.links.remove(id)).flatten().collect();
        let wanted = (leaves.len() + links.len()) as u64;
        ids.extend(links);
        if !ids.is_empty() {
            let these = Removable::WithIds(ids.into());
            removed = answer_of(|reply| journal.retain_some(age, these, u64::MAX, reply)).await?;
        }
        let parts: Vec<_> = leaves.iter().filter(|it| whole_of(it).is_some()).collect();
        if removed < wanted && !parts.is_empty() {
            let ids = parts.iter().map(|it| it.id.clone()).collect();
            let gone = answer_of(|reply| journal.find_unknown(ids, reply)).await?;
            parts.iter().filter(|it| !gone.contains(&it.id)).for_each(|it| self.keep(it));
        }
        Ok(removed)
    }
}
