//! Decides when a service runs a round of retention.
//!
//! A round is due once services have run for one interval in total, so that processes which are
//! replaced more often than that still remove old data. They add up their time in a note in the
//! journal. Each service clears only its own stores, so those with other stores have another note.
//!
//! A short script often has no configuration. So while a service that keeps coordinations for
//! longer than the default uses the journal, those with the default do not add up their time.
//!
//! Invariants: time during which no service ran does not count, and time during which several ran
//! counts once. A restore deletes the notes, and a release ignores those of another, so an operator
//! has a whole interval before anything is removed. A process that has itself run for an interval
//! needs no note. Two processes may overwrite each other's note, which at worst repeats a round.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::ids::StoreName;
use crate::model::time::Timestamp;

/// The start of every note's key.
pub const KEY_PREFIX: &str = "retention ";
/// The key of the note that says when a service with more than [`DEFAULT_AGE`] last ran.
pub const LONGER_KEY: &str = "retention longer";
/// How long finished coordinations are kept by default.
pub const DEFAULT_AGE: Duration = Duration::from_secs(30 * 86_400);

/// How often the note under [`LONGER_KEY`] is renewed.
const RENEWAL: Duration = Duration::from_secs(3_600);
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
    age: Duration,
    interval: Duration,
    /// How long this service has run since its own last round.
    own: Duration,
    announced_at: Option<Timestamp>,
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
        let (key, age) = (format!("{KEY_PREFIX}{digest:016x}"), age.unwrap_or(Duration::MAX));
        Self { key, release, age, interval, own: Duration::ZERO, announced_at: None }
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

    /// The text to write under [`LONGER_KEY`] now, if any.
    pub fn announce(&mut self, now: Timestamp) -> Option<String> {
        let is_recent = self.announced_at.is_some_and(|at| now.since(at) < RENEWAL);
        if self.age <= DEFAULT_AGE || is_recent {
            return None;
        }
        self.announced_at = Some(now);
        Some(now.0.to_string())
    }

    /// Whether `note` would start a round that [`forbids_notes`] can prevent.
    pub fn must_ask(&self, now: Timestamp, note: Option<&str>) -> bool {
        self.age == DEFAULT_AGE && self.total(now, note) >= self.interval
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

/// Whether the text under [`LONGER_KEY`] says that a service with the default may count only its
/// own time.
pub fn forbids_notes(now: Timestamp, longer: Option<&str>) -> bool {
    longer.and_then(|it| it.parse().ok()).is_some_and(|at| now.since(Timestamp(at)) < DEFAULT_AGE)
}

#[cfg(test)]
mod tests;
