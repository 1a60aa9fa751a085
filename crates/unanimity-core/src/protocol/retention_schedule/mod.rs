//! Decides when a service runs a round of retention.
//!
//! A round is due once services have run for one interval in total, so that processes which are
//! replaced more often than that still remove old data. They add up their time in a note in the
//! journal. Each service clears only its own stores, so those with other stores have another note.
//!
//! A short script or a command often has no configuration. So the journal has the age that was last
//! configured, and whatever names no age uses that, but at least the default.
//!
//! Invariants: time during which no service ran does not count, and time during which several ran
//! counts once. A restore deletes the schedule, and a release ignores those of another, so an
//! operator has a whole interval before anything is removed. A process that has itself run for an
//! interval needs no note. Two processes may overwrite each other's note, which at worst repeats a
//! round.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::ids::StoreName;
use crate::model::time::Timestamp;

/// The start of every note's key.
pub const KEY_PREFIX: &str = "retention ";
/// The key of the note with the age that was last configured.
pub const AGE_KEY: &str = "known retention";
/// The key under which version 0.5.0 noted that an age above the default was configured, without
/// saying which. A restore keeps it.
pub const UNSTATED_AGE_KEY: &str = "retention longer";
/// The start of the keys of the notes with which a round claims a store.
pub const CLAIM_PREFIX: &str = "retention claim ";
/// The start of the keys of [`clearing_note`].
pub const CLEARING_PREFIX: &str = "known clearing ";
/// Followed by the id of a tombstone, the key of a note that keeps that tombstone from expiring.
pub const PIN_PREFIX: &str = "known erasure ";
/// How long finished coordinations are kept by default.
pub const DEFAULT_AGE: Duration = Duration::from_secs(30 * 86_400);

const REPORTS_PER_INTERVAL: u32 = 20;
const REPORT_PAUSE_MIN: Duration = Duration::from_millis(10);
const REPORT_PAUSE_MAX: Duration = Duration::from_secs(10);
/// A round that has not finished is due again after this fraction of the interval.
const RETRY_DIVISOR: u32 = 4;

#[derive(Serialize, Deserialize)]
struct Note {
    release: String,
    /// How long services have run since the last round.
    total: Duration,
    /// When the note was written, by its writer's clock.
    at: Timestamp,
}

/// One service's view of the schedule.
#[derive(Clone, Debug)]
pub struct Schedule {
    key: String,
    release: &'static str,
    interval: Duration,
    /// How long this service has run since its own last round.
    own: Duration,
}

impl Schedule {
    /// The schedule of a service of this `release`, which removes what is older than `age`.
    pub fn new<'a>(
        release: &'static str,
        stores: impl IntoIterator<Item = &'a StoreName>,
        age: Option<Duration>,
        interval: Duration,
    ) -> Self {
        let mut names: Vec<&str> = stores.into_iter().map(StoreName::as_str).collect();
        names.sort_unstable();
        let text = format!("{} {}", age.map_or(u128::MAX, |it| it.as_micros()), names.join("\0"));
        // FNV-1a, because the key must be short, and the same in every process.
        let digest = text.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |digest, byte| {
            (digest ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        });
        Self { key: format!("{KEY_PREFIX}{digest:016x}"), release, interval, own: Duration::ZERO }
    }

    /// The key of the note.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// How long to wait before the next call of [`Self::advance`].
    pub fn pause(&self) -> Duration {
        let pause =
            (self.interval / REPORTS_PER_INTERVAL).clamp(REPORT_PAUSE_MIN, REPORT_PAUSE_MAX);
        pause.min(self.interval.saturating_sub(self.own))
    }

    fn total(&self, now: Timestamp, note: Option<&str>) -> Duration {
        let pause = self.pause();
        let note = note.and_then(|text| serde_json::from_str::<Note>(text).ok());
        let note = note.filter(|it| it.release == self.release);
        note.map_or(pause, |it| it.total.saturating_add(pause.min(now.since(it.at))))
    }

    /// Counts one pause. Returns the text that replaces `note`, and whether to run a round now.
    pub fn advance(&mut self, now: Timestamp, note: Option<&str>) -> (String, bool) {
        let total = self.total(now, note);
        self.own += self.pause();
        if total.max(self.own) < self.interval {
            return (self.text(now, total), false);
        }
        self.own = Duration::ZERO;
        (self.text(now, self.interval.saturating_sub(self.interval / RETRY_DIVISOR)), true)
    }

    /// The text of the note after a round has finished.
    pub fn finished(&self, now: Timestamp) -> String {
        self.text(now, Duration::ZERO)
    }

    fn text(&self, at: Timestamp, total: Duration) -> String {
        let note = Note { release: self.release.to_owned(), total, at };
        serde_json::to_string(&note).expect("a note always serializes to JSON")
    }
}

/// The text under [`AGE_KEY`] for a configured age. `None` keeps coordinations forever.
pub fn age_note(age: Option<Duration>) -> String {
    age.map_or_else(|| "forever".to_owned(), |age| age.as_micros().to_string())
}

/// The age for whatever names none, given the notes under [`AGE_KEY`] and [`UNSTATED_AGE_KEY`].
/// Nothing is removed if the configured age is unknown.
pub fn age_of_journal(stated: Option<&str>, unstated: Option<&str>) -> Option<Duration> {
    if unstated.is_some_and(|it| !it.is_empty()) {
        return None;
    }
    let Some(stated) = stated else { return Some(DEFAULT_AGE) };
    stated.parse().ok().map(|micros| Duration::from_micros(micros).max(DEFAULT_AGE))
}

/// The note that says whether a store remembers the ids of transactions until it is cleared.
pub fn clearing_note(store: &StoreName, must_be_cleared: bool) -> (String, String) {
    let need = if must_be_cleared { "required" } else { "optional" };
    (format!("{CLEARING_PREFIX}{need} {store}"), store.to_string())
}

/// The stores that are noted as not having to be cleared, and never as the opposite.
pub fn self_clearing(notes: &[(String, String)]) -> BTreeSet<StoreName> {
    let stores = notes.iter().filter_map(|(_, store)| StoreName::new(store).ok());
    stores.filter(|store| !notes.contains(&clearing_note(store, true))).collect()
}

#[cfg(test)]
mod tests;
