//! What a journal notes about its removals and losses, as keys with values.
//!
//! Invariant: a time is part of its key, and the latest one counts, so processes that write
//! concurrently never take back each other's notes. Unknown keys are ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::model::ids::{CoordinationId, StoreName};
use crate::model::outcome::Decision;
use crate::model::time::Timestamp;

/// Notes to write and to delete, atomically.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NoteChange {
    /// The keys to write, with their values.
    pub put: Vec<(String, String)>,
    /// The keys to delete.
    pub delete: Vec<String>,
}

/// A loss of records that a process has detected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    /// When it was detected.
    pub at: Timestamp,
    /// The evidence.
    pub reason: String,
}

/// The notes whose keys start with [`Notes::PREFIX`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Notes {
    /// Coordinations that began by this time may have been removed without clearing their stores.
    pub freed: Option<Timestamp>,
    /// When a backup was last restored.
    pub restored: Option<Timestamp>,
    /// An operator has acknowledged the losses that were detected by this time.
    pub acknowledged: Option<Timestamp>,
    /// The losses, oldest first.
    pub losses: Vec<Loss>,
    /// When the markers of each store were last searched for lost commits.
    pub asked: BTreeMap<StoreName, Timestamp>,
    /// The stores that could not be searched since, each with the reason.
    pub unasked: BTreeMap<StoreName, String>,
    /// The transactions that stay prepared for an operator, with their stores.
    pub held: BTreeMap<CoordinationId, BTreeSet<StoreName>>,
    /// The operator's decisions about those.
    pub resolved: BTreeMap<CoordinationId, Decision>,
    /// The work that a service was running when the journal lost its begin, with its stores.
    pub unfinished: BTreeMap<CoordinationId, Vec<StoreName>>,
}

fn key(kind: &str, subject: impl std::fmt::Display) -> String {
    format!("{}{kind} {subject}", Notes::PREFIX)
}

fn held_key(id: &CoordinationId, store: &StoreName) -> String {
    key("held", serde_json::json!([id.as_str(), store.as_str()]))
}

impl NoteChange {
    fn with(mut self, key: String, value: impl Into<String>) -> Self {
        self.put.push((key, value.into()));
        self
    }

    fn replacing(mut self, kind: &str, before: Option<Timestamp>, at: Timestamp) -> Self {
        if before >= Some(at) {
            return self;
        }
        self.delete.extend(before.map(|it| key(kind, it.0)));
        self.with(key(kind, at.0), "")
    }

    /// Whether it changes nothing.
    pub fn is_empty(&self) -> bool {
        self.put.is_empty() && self.delete.is_empty()
    }

    /// Raises [`Notes::freed`].
    #[must_use]
    pub fn freed(self, notes: &Notes, through: Timestamp) -> Self {
        self.replacing("freed", notes.freed, through)
    }

    /// The notes of a journal that has just been restored. A backup that lacks [`Notes::freed`]
    /// predates all markers that are kept, so it has removed none of their coordinations.
    pub fn restored(now: Timestamp) -> Self {
        Self::default().with(key("restored", now.0), "").with(key("freed", 0), "")
    }

    /// Adds a loss.
    #[must_use]
    pub fn loss(self, at: Timestamp, reason: &str) -> Self {
        self.with(key("loss", at.0), reason)
    }

    /// Adds work to [`Notes::unfinished`].
    #[must_use]
    pub fn unfinished(self, id: &CoordinationId, stores: &[StoreName]) -> Self {
        self.with(key("unfinished", id), serde_json::json!(stores).to_string())
    }

    /// Acknowledges the losses that were detected by this time.
    #[must_use]
    pub fn acknowledged(mut self, notes: &Notes, through: Timestamp) -> Self {
        if notes.losses.iter().all(|it| it.at <= through) {
            self.delete.extend(notes.unfinished.keys().map(|id| key("unfinished", id)));
        }
        self.replacing("acknowledged", notes.acknowledged, through)
    }

    /// Notes when a store's markers were searched, or why they could not be.
    #[must_use]
    pub fn asked(mut self, store: &StoreName, result: Result<Timestamp, &str>) -> Self {
        match result {
            Ok(at) => {
                self.delete.push(key("unasked", store));
                self.with(key("asked", store), at.0.to_string())
            }
            Err(reason) => self.with(key("unasked", store), reason),
        }
    }

    /// Notes that a transaction stays prepared in a store.
    #[must_use]
    pub fn held(self, id: &CoordinationId, store: &StoreName) -> Self {
        self.with(held_key(id, store), "")
    }

    /// Notes that a held transaction is no longer prepared in a store.
    #[must_use]
    pub fn released(mut self, id: &CoordinationId, store: &StoreName) -> Self {
        self.delete.push(held_key(id, store));
        self
    }

    /// Notes an operator's decision about a held transaction.
    #[must_use]
    pub fn resolved(self, id: &CoordinationId, decision: Decision) -> Self {
        self.with(key("resolved", id), decision.as_str())
    }

    /// Deletes the notes that no longer matter, because their markers began before `expired`.
    #[must_use]
    pub fn tidied(mut self, notes: &Notes, expired: Timestamp) -> Self {
        let finished = notes.resolved.keys().filter(|id| !notes.held.contains_key(*id));
        self.delete.extend(finished.map(|id| key("resolved", id)));
        let Some(last) = notes.losses.last().filter(|_| notes.are_losses_over(expired)) else {
            return self;
        };
        self.delete.extend(notes.losses.iter().map(|it| key("loss", it.at.0)));
        self.delete.extend(notes.asked.keys().map(|store| key("asked", store)));
        self.delete.extend(notes.unasked.keys().map(|store| key("unasked", store)));
        // A store that no service uses now may still have the markers.
        self.freed(notes, last.at)
    }
}

impl Notes {
    /// The start of every key.
    pub const PREFIX: &str = "rewind ";

    /// Reads the notes.
    pub fn parse(entries: &[(String, String)]) -> Self {
        let mut notes = Self::default();
        for (key, value) in entries {
            notes.add(key, value);
        }
        notes.losses.sort_by_key(|it| it.at);
        notes
    }

    fn add(&mut self, key: &str, value: &str) -> Option<()> {
        let (kind, subject) = key.strip_prefix(Self::PREFIX)?.split_once(' ')?;
        let time = |text: &str| text.parse().ok().map(Timestamp);
        match kind {
            "freed" => self.freed = self.freed.max(time(subject)),
            "restored" => self.restored = self.restored.max(time(subject)),
            "acknowledged" => self.acknowledged = self.acknowledged.max(time(subject)),
            "loss" => self.losses.push(Loss { at: time(subject)?, reason: value.to_owned() }),
            "asked" => drop(self.asked.insert(StoreName::new(subject).ok()?, time(value)?)),
            "unasked" => drop(self.unasked.insert(StoreName::new(subject).ok()?, value.into())),
            "held" => {
                let (id, store): (CoordinationId, StoreName) =
                    serde_json::from_str(subject).ok()?;
                self.held.entry(id).or_default().insert(store);
            }
            "unfinished" => {
                let stores = serde_json::from_str(value).ok()?;
                self.unfinished.insert(CoordinationId::new(subject).ok()?, stores);
            }
            "resolved" => {
                self.resolved.insert(CoordinationId::new(subject).ok()?, Decision::parse(value)?);
            }
            _ => {}
        }
        Some(())
    }

    /// The losses that no operator has acknowledged, oldest first.
    pub fn open_losses(&self) -> &[Loss] {
        &self.losses[self.losses.partition_point(|it| Some(it.at) <= self.acknowledged)..]
    }

    /// The time to note for a loss that is detected now. It follows all others, whatever the clock.
    pub fn next_loss(&self, now: Timestamp) -> Timestamp {
        let latest = self.losses.last().map(|it| it.at).max(self.acknowledged);
        latest.map_or(now, |latest| now.max(Timestamp(latest.0 + 1)))
    }

    /// Whether a store's markers have yet to be searched since the latest open loss.
    pub fn must_ask(&self, store: &StoreName) -> bool {
        self.open_losses().last().is_some_and(|it| self.asked.get(store) < Some(&it.at))
    }

    /// Whether the journal is known to have gone back in time, so that a rollback must wait for
    /// every witness. `period` is how long markers are kept.
    pub fn is_suspect(&self, now: Timestamp, period: Duration) -> bool {
        let is_recent = self.restored.is_some_and(|at| now.since(at) < period);
        !self.open_losses().is_empty() || (is_recent && self.restored > self.acknowledged)
    }

    /// Whether there have been losses, all acknowledged, whose markers began before `expired`.
    pub fn are_losses_over(&self, expired: Timestamp) -> bool {
        self.open_losses().is_empty()
            && self.held.is_empty()
            && self.losses.last().is_some_and(|it| it.at < expired)
    }

    /// The time up to which no marker may expire, because it may be evidence of an open loss.
    pub fn evidence_until(&self) -> Option<Timestamp> {
        /// Allows for the clocks of other processes and of the stores.
        const MARGIN: Duration = Duration::from_secs(60);
        let losses = if self.held.is_empty() { self.open_losses() } else { &self.losses };
        losses.last().map(|it| it.at + MARGIN)
    }
}
