//! The failed attempts of a call, with their tracebacks.
//!
//! Invariant: however long a call is retried, only its first and its latest failures are in memory,
//! and its tracebacks add little more to the history than its messages do.

use crate::model::time::Timestamp;
use crate::model::workflow::traceback::{Lines, Traceback, difference, new_lines, rebuilt};

const LATEST_KEPT: usize = 20;
/// Once the tracebacks of a call have taken this much space, few large differences are recorded.
const BYTES_UNLIMITED: usize = 64 << 10;
const SMALL_BYTES: usize = 512;

/// An attempt that has failed.
#[derive(Clone, Debug)]
pub struct FailedAttempt {
    /// The number of the attempt.
    pub attempt: u32,
    /// When it failed.
    pub at: Timestamp,
    /// The error message.
    pub message: String,
    /// The traceback, if the history has it.
    pub traceback: Option<Traceback>,
}

/// The failures of a call, or of the workflow function.
#[derive(Clone, Debug, Default)]
pub struct Failures(Option<Box<Kept>>);

#[derive(Clone, Debug, Default)]
struct Kept {
    attempts: Vec<FailedAttempt>,
    /// The traceback to which the next difference refers.
    previous: Traceback,
    /// The space that the tracebacks have taken.
    bytes: usize,
}

impl Failures {
    /// The first failure and the latest ones, in order.
    pub fn all(&self) -> &[FailedAttempt] {
        self.0.as_ref().map_or(&[], |kept| &kept.attempts)
    }

    pub(crate) fn push(&mut self, (attempt, at): (u32, Timestamp), message: &str, parts: &[Lines]) {
        let kept = self.0.get_or_insert_default();
        if let Some(text) = rebuilt(&kept.previous, parts).filter(|it| *it != kept.previous) {
            kept.previous = text;
        } else if !matches!(parts, [Lines::Same(_)]) || kept.previous.is_empty() {
            return kept.push(attempt, at, message, None);
        }
        kept.bytes += new_lines(parts).map(str::len).sum::<usize>();
        kept.push(attempt, at, message, Some(kept.previous.clone()));
    }

    /// What the history stores for the traceback of an attempt. `is_last`: no retry follows.
    pub(crate) fn parts_for(&self, text: &str, attempt: u32, is_last: bool) -> Vec<Lines> {
        let Some(kept) = &self.0 else { return difference("", text) };
        let parts = difference(&kept.previous, text);
        let is_recorded = is_last
            || kept.bytes < BYTES_UNLIMITED
            || attempt.is_power_of_two()
            || new_lines(&parts).map(str::len).sum::<usize>() <= SMALL_BYTES;
        if is_recorded { parts } else { Vec::new() }
    }
}

impl Kept {
    fn push(&mut self, attempt: u32, at: Timestamp, message: &str, traceback: Option<Traceback>) {
        if self.attempts.len() > LATEST_KEPT {
            // The latest traceback stays, even if many attempts have followed without one.
            let is_needed = traceback.is_none()
                && self.attempts.iter().rposition(|it| it.traceback.is_some()) == Some(1);
            self.attempts.remove(1 + usize::from(is_needed));
        }
        self.attempts.push(FailedAttempt { attempt, at, message: message.to_owned(), traceback });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails 10,000 times, and returns the failures and the space that their tracebacks take.
    fn retried(text_of: impl Fn(u32) -> String) -> (Failures, usize) {
        let (mut failures, mut bytes) = (Failures::default(), 0);
        for attempt in 1..=10_000 {
            let parts = failures.parts_for(&text_of(attempt), attempt, false);
            bytes += new_lines(&parts).map(str::len).sum::<usize>();
            failures.push((attempt, Timestamp(0)), "failed", &parts);
        }
        for failure in failures.all() {
            assert!(failure.traceback.as_deref().is_none_or(|it| it == text_of(failure.attempt)));
        }
        (failures, bytes)
    }

    fn with_traceback(failures: &Failures) -> Vec<u32> {
        failures.all().iter().filter(|it| it.traceback.is_some()).map(|it| it.attempt).collect()
    }

    #[test]
    fn retries_that_fail_in_one_place_store_its_frames_once() {
        let frames = "a frame\n".repeat(20);
        let (failures, bytes) = retried(|attempt| format!("{frames}Error: {}", attempt / 2));
        assert!(bytes < 60_000, "{bytes}");
        assert_eq!(with_traceback(&failures), [vec![1], (9_981..=10_000).collect()].concat());
    }

    #[test]
    fn retries_that_always_differ_keep_the_first_traceback_and_a_recent_one() {
        let (failures, bytes) = retried(|attempt| format!("frame {attempt:099}\n").repeat(10));
        assert!(bytes < 80_000, "{bytes}");
        assert_eq!(with_traceback(&failures), [1, 8_192]);
    }
}
