//! Detects a dispatcher whose process is frozen, in a journal that only detects exits.
//!
//! A live dispatcher records a batch for every message, so one that does not is replaced. That is
//! always safe, because a dispatcher has no effects that its epoch does not fence. Invariant: the
//! patience doubles with each replacement, so a dispatcher that is merely slow gets to finish.

use std::time::Duration;

use crate::model::time::Timestamp;

const PATIENCE: Duration = Duration::from_secs(2);
/// How long a dispatcher that has responded to a probe is left alone.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// What the journal has for a dispatcher.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Its epoch, and the number of its batches.
    pub written: (u32, u64),
    /// The number of its messages.
    pub messages: u64,
}

/// What to do about a dispatcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// Send it a message that changes nothing.
    Probe,
    /// Take it from its owner.
    Replace,
}

/// The observations of one dispatcher that another process owns.
#[derive(Clone, Debug, Default)]
pub struct Watchdog {
    seen: Progress,
    /// Since when it has had a message without a response.
    asked_at: Option<Timestamp>,
    probe_from: Timestamp,
    replacements: u32,
}

impl Watchdog {
    /// Handles the next observation.
    pub fn observe(&mut self, now: Timestamp, progress: Progress) -> Option<Remedy> {
        let before = std::mem::replace(&mut self.seen, progress);
        if before.written != progress.written {
            if self.asked_at.take().is_some() {
                self.probe_from = now + PROBE_INTERVAL;
            }
            return None;
        }
        match self.asked_at {
            Some(at) if now.since(at) >= PATIENCE * (1 << self.replacements.min(6)) => {
                (self.asked_at, self.replacements) = (None, self.replacements + 1);
                Some(Remedy::Replace)
            }
            None if before.messages < progress.messages || self.probe_from <= now => {
                self.asked_at = Some(now);
                (before.messages == progress.messages).then_some(Remedy::Probe)
            }
            _ => None,
        }
    }
}
