//! The requests that have no begin record, because they were refused or are waiting. They are
//! stored as [`super::notices`], so their ids stay free, and are listed with the epoch 0.
//!
//! Invariants: a notice has no values of operations, and a bounded size. That of an erased request
//! has nothing of the request but its type and its stores.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::notices::{NoticeRange, Notices, Topic, decode, encode, suffix_of};
use super::{
    HistoryFilter, Journal, JournalError, JournalReply, NoteChange, OwnerState, StoredCoordination,
};
use crate::base::clock::now;
use crate::base::reply::answer_of;
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::notes::LABELS_KEY;
use crate::model::operation::Operation;
use crate::model::outcome::{Outcome, TransactionState};
use crate::model::privacy::OWNERS_KEY;
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::model::value::Value;

const OPERATIONS_MAX: usize = 8;
const KEY_BYTES_MAX: usize = 256;
const METADATA_BYTES_MAX: usize = 4_096;
const MESSAGE_BYTES_MAX: usize = 1_000;
const PAGE: u32 = 500;
const ERASED_CODE: &str = "request.erased";
const ERASED_ID: &str = "(erased)";

/// A request that has not begun.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Unstarted {
    request: Arc<CoordinationRequest>,
    owner: InstanceId,
    began_at: Timestamp,
    /// `None` while it is waiting.
    ended_at: Option<Timestamp>,
    outcome: Outcome,
    /// The ids of the tombstones that [`screen`] looks up. They are never written.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    tombstones: Vec<CoordinationId>,
}

impl Unstarted {
    /// Returns the key and the value of a request's notice.
    pub fn of(
        request: &CoordinationRequest,
        owner: &InstanceId,
        (began_at, ended_at): (Timestamp, Option<Timestamp>),
        mut outcome: Outcome,
    ) -> (String, Self) {
        let kept = Arc::new(CoordinationRequest {
            id: request.id.clone(),
            stores: request.stores.clone(),
            operations: request.operations.iter().take(OPERATIONS_MAX).map(target).collect(),
            metadata: smallest_entries(&request.metadata),
            root: None,
            ..*request
        });
        if let Some(message) = outcome.message.as_mut().filter(|it| it.len() > MESSAGE_BYTES_MAX) {
            let end = (0..=MESSAGE_BYTES_MAX).rfind(|at| message.is_char_boundary(*at));
            message.replace_range(end.unwrap_or_default().., "…");
        }
        let topic = if ended_at.is_some() { Topic::Refused } else { Topic::Waiting };
        let (owner, tombstones) = (owner.clone(), request.tombstone_ids(began_at).collect());
        let mut notice = Self { request: kept, owner, began_at, ended_at, outcome, tombstones };
        if notice.outcome.code.as_deref() == Some(ERASED_CODE) {
            notice.erase();
        }
        (topic.key(began_at, request.id.as_str()), notice)
    }

    fn erase(&mut self) {
        let kept = Arc::make_mut(&mut self.request);
        kept.id = CoordinationId::new(ERASED_ID).expect("the placeholder is a valid id");
        (kept.operations, kept.metadata) = (Vec::new(), Value::Map(Vec::new()));
        let message = "the request has already finished, and was erased with a person's data";
        (self.outcome.message, self.outcome.failure) = (Some(message.to_owned()), None);
    }

    pub(super) fn stored(self) -> StoredCoordination {
        StoredCoordination {
            request: self.request,
            owner: self.owner,
            epoch: 0,
            state: self.outcome.state,
            decision: None,
            reason: None,
            outcome: Some(self.outcome),
            stores: Vec::new(),
            steps: Vec::new(),
            created_at: self.began_at,
            updated_at: self.ended_at.unwrap_or(self.began_at),
            completed_at: self.ended_at,
            locks: Vec::new(),
            run: None,
        }
    }
}

/// Prepares notices for their write. A repeat of an erased request may have been refused, or may be
/// waiting, before the journal has seen it.
pub fn screen(journal: &dyn Journal, mut change: NoteChange, reply: JournalReply<NoteChange>) {
    let texts = change.put.iter().enumerate();
    let notices: Vec<(usize, Unstarted)> =
        texts.filter_map(|(at, (_, text))| Some((at, decode(text)?))).collect();
    let ids: Vec<CoordinationId> = notices.iter().flat_map(|it| it.1.tombstones.clone()).collect();
    if ids.is_empty() {
        return reply.send(Ok(change));
    }
    let apply = move |unknown: Result<Vec<CoordinationId>, JournalError>| {
        let unknown: BTreeSet<CoordinationId> = unknown?.into_iter().collect();
        for (at, mut notice) in notices {
            if std::mem::take(&mut notice.tombstones).iter().any(|it| !unknown.contains(it)) {
                notice.erase();
            }
            change.put[at].1 = encode(&notice);
        }
        Ok(change)
    };
    journal.find_unknown(ids, reply.from_answer(apply));
}

/// An operation's outline, with what it acts on.
fn target(operation: &Operation) -> Operation {
    let mut outline = operation.outline();
    let short = |name: &str| {
        let text = operation.body.get(name)?.as_text().filter(|it| it.len() <= KEY_BYTES_MAX)?;
        Some((name.into(), text.into()))
    };
    if let Value::Map(entries) = &mut outline.body {
        entries.extend(["key", "resource", "stream"].into_iter().filter_map(short));
    }
    outline
}

/// The caller's entries of the metadata, without the largest if there is too much.
fn smallest_entries(metadata: &Value) -> Value {
    let Value::Map(entries) = metadata else { return Value::Map(Vec::new()) };
    let is_kept =
        |key: &str| !key.starts_with("unanimity.") || [LABELS_KEY, OWNERS_KEY].contains(&key);
    let kept = entries.iter().filter(|(key, _)| is_kept(key));
    let mut sized: Vec<_> = kept.map(|it| (it.0.len() * 6 + it.1.json_size_bound(), it)).collect();
    sized.sort_by_key(|(size, _)| *size);
    let mut total = 0;
    let fitting = sized.into_iter().take_while(|(size, _)| {
        total += size;
        total <= METADATA_BYTES_MAX
    });
    Value::Map(fitting.map(|(_, entry)| entry.clone()).collect())
}

/// What a history lists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Listing {
    /// The coordinations, and the requests that have not begun.
    All,
    /// Only the requests that have not begun.
    Unstarted,
    /// Only those with this id, even if it has begun since.
    WithId(CoordinationId),
}

/// Lists requests, newest first.
pub async fn history(
    journal: &dyn Journal,
    mut filter: HistoryFilter,
    listing: Listing,
) -> Result<Vec<StoredCoordination>, JournalError> {
    let mut found = Vec::new();
    if listing == Listing::All {
        found = answer_of(|reply| journal.history(filter.clone(), reply)).await?;
    }
    let Some(port) = journal.notices() else { return Ok(found) };
    if found.len() >= filter.limit {
        filter.since = found.last().map(|it| it.created_at);
    }
    let id = if let Listing::WithId(id) = &listing { Some(id) } else { None };
    let wants = |state| filter.states.is_empty() || filter.states.contains(&state);
    let mut unstarted = Vec::new();
    if wants(TransactionState::Initiated) {
        unstarted = read(port, Topic::Waiting, &filter, id).await?;
        retain_waiting(journal, &mut unstarted, id.is_none()).await?;
    }
    // Without `Aborted`, `Failed` asks for work that needs an operator. A refusal needs none.
    if wants(TransactionState::Aborted) {
        unstarted.extend(read(port, Topic::Refused, &filter, id).await?);
    }
    found.extend(unstarted.into_iter().map(|it| filter.listed(it)));
    found.sort_by_key(|it| Reverse(it.created_at));
    found.truncate(filter.limit);
    Ok(found)
}

/// Whether a live process has a request with this id that is waiting.
pub async fn is_waiting(journal: &dyn Journal, id: &CoordinationId) -> Result<bool, JournalError> {
    let states = vec![TransactionState::Initiated];
    let filter = HistoryFilter { states, limit: 1, ..HistoryFilter::default() };
    Ok(!history(journal, filter, Listing::WithId(id.clone())).await?.is_empty())
}

async fn read(
    port: &dyn Notices,
    topic: Topic,
    filter: &HistoryFilter,
    id: Option<&CoordinationId>,
) -> Result<Vec<StoredCoordination>, JournalError> {
    let suffix = id.map_or_default(|id| suffix_of(id.as_str()));
    let mut range =
        NoticeRange { suffix, limit: PAGE, ..topic.between(filter.since, filter.until) };
    let mut found = Vec::new();
    loop {
        let page = answer_of(|reply| port.read_notices(range.clone(), reply)).await?;
        for mut notice in page.iter().filter_map(|(_, text)| decode::<Unstarted>(text)) {
            if let Some(id) = id {
                // The notice of an erased request has only the digest.
                Arc::make_mut(&mut notice.request).id = id.clone();
            }
            found.extend(Some(notice.stored()).filter(|it| filter.matches(it)));
        }
        match page.into_iter().nth(PAGE as usize - 1) {
            Some((last, _)) if found.len() < filter.limit => range.to = last,
            _ => return Ok(found),
        }
    }
}

/// Drops the notices of dead processes, and optionally those of requests that have just begun.
async fn retain_waiting(
    journal: &dyn Journal,
    waiting: &mut Vec<StoredCoordination>,
    drops_begun: bool,
) -> Result<(), JournalError> {
    waiting.retain(|it| it.created_at + it.request.timeout >= now());
    if waiting.is_empty() {
        return Ok(());
    }
    let mut owners: Vec<_> = waiting.iter().map(|it| it.owner.clone()).collect();
    owners.sort_unstable();
    owners.dedup();
    owners.retain(|it| it != journal.instance());
    let states = answer_of(|reply| journal.owners(owners.clone(), reply)).await?;
    for (owner, _) in owners.iter().zip(states).filter(|it| matches!(it.1, OwnerState::Dead)) {
        waiting.retain(|it| it.owner != *owner);
    }
    if drops_begun {
        let ids = waiting.iter().map(|it| it.request.id.clone()).collect();
        let mut unknown = answer_of(|reply| journal.find_unknown(ids, reply)).await?;
        unknown.sort_unstable();
        waiting.retain(|it| unknown.binary_search(&it.request.id).is_ok());
    }
    Ok(())
}
