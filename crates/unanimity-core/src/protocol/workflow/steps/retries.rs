//! Counts the attempts of a call, and decides whether and when it is tried again.
//!
//! The counts come from the history alone, so they hold across owners and crashes. Invariants: no
//! delay follows the last attempt. An outage, a requested retry and a crash use up no retry, unless
//! the call has a limit of its own, in which case an outage does.

use std::sync::Arc;
use std::time::Duration;

use super::failures::Failures;
use crate::model::ids::InstanceId;
use crate::model::time::Timestamp;
use crate::model::value::Text;
use crate::model::workflow::history::{Entry, Failure, Publication};
use crate::protocol::retry::{Backoff, jitter};
use crate::protocol::workflow::boundary::{Delays, Policy, Task};
use crate::protocol::workflow::status::RETRY_HINT;

/// A call is parked after this many consecutive crashes with the same code.
pub(crate) const CRASHES_MAX: u32 = 5;
/// It is parked after this many in all, even if it makes progress between them.
const ALL_CRASHES_MAX: u32 = 100;
/// After this many crashes, a call must start alone, so that it can be told from its neighbours.
pub(crate) const ISOLATED_FROM: u32 = 2;
/// The number of retries of a call without a limit of its own.
const RETRIES: u32 = 3;
const BUGS_KEPT: usize = 1_000;
/// Keeps a requested delay of zero from becoming a busy loop.
const REQUESTED_DELAY_MIN: Duration = Duration::from_millis(50);
const REQUESTED_JITTER_MAX: Duration = Duration::from_secs(5);
/// The delays of a compensation.
pub(crate) const COMPENSATION_DELAYS: Delays =
    Delays { first: Duration::from_millis(50), factor: 2.0, max: Duration::from_secs(60) };

/// The attempts of one call.
#[derive(Clone, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent of each other")]
pub struct Attempts {
    /// The number of attempts that the history knows of.
    pub count: u32,
    /// The failed attempts.
    pub errors: Failures,
    /// The earliest time of the next attempt.
    pub due: Option<Timestamp>,
    /// When the call was parked for an operator.
    pub parked_at: Option<Timestamp>,
    /// Whether the latest attempt hit a bug or missing code, so that it waits for other code.
    pub needs_code: bool,
    /// The reasons that operators gave for retries.
    pub redrives: Vec<String>,
    /// Whether an operator has retried it.
    pub is_redriven: bool,
    /// Whether a failed or interrupted attempt may have succeeded.
    pub(crate) is_in_doubt: bool,
    /// The failures that used up a retry.
    pub(crate) failures: u32,
    /// Those of `failures` that were outages.
    counted_outages: u32,
    /// The failures that were followed by a delay from the call's back-off.
    delays: u32,
    /// The code of an attempt that has started and not ended. It is empty for the first attempt.
    running: Option<Text>,
    /// The consecutive crashes of each version of the code.
    crashes: Vec<(Text, u32)>,
    /// All crashes of each version of the code.
    all_crashes: Vec<(Text, u32)>,
    /// The checkpoint that the latest attempt with a checkpoint has begun with.
    inherited: Option<Arc<Publication>>,
    /// Whether the running attempt has left another checkpoint, which ends a series of crashes.
    has_progressed: bool,
    /// The instance and code of each attempt that hit a programming error.
    bugs: Vec<(InstanceId, Text)>,
}

/// What follows a failed attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Record this failure, and retry after the delay.
    Retry(Failure, Duration),
    /// The call has no retries left.
    Exhausted,
}

impl Attempts {
    /// The attempts of a call that was just scheduled.
    pub(crate) fn first() -> Self {
        Self { count: 1, running: Some(Text::default()), ..Self::default() }
    }

    /// The error of the latest failed attempt.
    pub fn last_error(&self) -> Option<&str> {
        self.errors.all().last().map(|failed| failed.message.as_str())
    }

    /// Whether every attempt has ended with an outage or a request to retry, and had no effect.
    pub(crate) fn were_all_refused(&self) -> bool {
        self.failures == self.counted_outages
            && self.bugs.is_empty()
            && !self.is_in_doubt
            && !self.is_running()
    }

    /// Whether the history has an attempt that has started and not ended.
    pub(crate) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Compares a new checkpoint with the last one of the earlier attempts.
    pub(crate) fn note_checkpoint(
        &mut self,
        previous: Option<Arc<Publication>>,
        new: &Publication,
    ) {
        if previous.as_ref().is_none_or(|it| it.source != new.source) {
            self.inherited = previous;
        }
        self.has_progressed =
            self.inherited.as_ref().is_none_or(|it| it.value.unpacked() != new.value.unpacked());
    }

    pub(crate) fn apply(&mut self, entry: &Entry) {
        if std::mem::take(&mut self.has_progressed) {
            self.crashes.clear();
        }
        match entry {
            Entry::AttemptStarted { code, .. } => {
                self.needs_code = false;
                if let Some(crashed) = self.running.replace(code.clone()) {
                    self.is_in_doubt = true;
                    self.count_crash(if crashed.is_empty() { code } else { &crashed });
                }
                (self.count, self.due) = (self.count.saturating_add(1), None);
            }
            Entry::AttemptFailed { failure: Failure::Shutdown, attempt, is_in_doubt, .. } => {
                self.is_in_doubt |= is_in_doubt;
                (self.count, self.running) = (self.count.max(*attempt), None);
            }
            Entry::AttemptFailed {
                at,
                attempt,
                failure,
                message,
                due,
                is_in_doubt,
                is_outage,
                traceback,
                ..
            } => {
                self.is_in_doubt |= is_in_doubt;
                (self.count, self.due, self.running) = (self.count.max(*attempt), *due, None);
                self.crashes.clear();
                self.needs_code =
                    due.is_none() && matches!(failure, Failure::Bug { .. } | Failure::Requested);
                self.errors.push((*attempt, *at), message, traceback);
                self.failures += u32::from(*failure == Failure::Error);
                self.counted_outages += u32::from(*is_outage);
                self.delays += u32::from(*failure == Failure::Error);
                if let Failure::Bug { instance, code } = failure {
                    self.bugs.push((instance.clone(), code.clone()));
                    self.bugs.drain(..self.bugs.len().saturating_sub(BUGS_KEPT));
                }
            }
            Entry::Deferred { .. } => *self = Self::default(),
            Entry::Parked { at, .. } => {
                self.parked_at = Some(*at);
                self.needs_code = false;
            }
            Entry::Redriven { reason, .. } => {
                let (count, errors) = (self.count, std::mem::take(&mut self.errors));
                let mut redrives = std::mem::take(&mut self.redrives);
                redrives.extend(reason.clone());
                let is_in_doubt = self.is_in_doubt;
                *self = Self { count, errors, redrives, is_in_doubt, ..Self::default() };
                self.is_redriven = true;
            }
            Entry::ChildStarted { .. } => {
                (self.running, self.due) = (None, None);
                self.needs_code = false;
            }
            Entry::Completed { attempts, .. } => {
                (self.count, self.due, self.parked_at) = (self.count.max(*attempts), None, None);
                (self.running, self.crashes, self.bugs) = (None, Vec::new(), Vec::new());
            }
            _ => {}
        }
    }

    fn count_crash(&mut self, code: &Text) {
        for counts in [&mut self.crashes, &mut self.all_crashes] {
            match counts.iter_mut().find(|(known, _)| known == code) {
                Some((_, count)) => *count += 1,
                None => counts.push((code.clone(), 1)),
            }
        }
    }

    /// The consecutive crashes of this code. No attempt may be running here.
    pub(crate) fn crashes_of(&self, code: &str) -> u32 {
        self.count_with_latest(if self.has_progressed { &[] } else { &self.crashes }, code)
    }

    fn count_with_latest(&self, counts: &[(Text, u32)], code: &str) -> u32 {
        let earlier = counts.iter().find(|(known, _)| known == code).map_or(0, |it| it.1);
        let is_latest = self.running.as_ref().is_some_and(|it| it.is_empty() || it == code);
        earlier + u32::from(is_latest)
    }

    /// Why this instance must not make another attempt with this code, if it must not.
    pub(crate) fn reason_to_hold(
        &self,
        name: &str,
        (instance, code): (&InstanceId, &str),
        max_retries: Option<u32>,
    ) -> Option<String> {
        const AGAIN: &str = "to try again with the same code";
        if self.crashes_of(code) >= CRASHES_MAX {
            return Some(format!(
                "the process died {CRASHES_MAX} times in a row while {name}() was running; \
                 {AGAIN}, {RETRY_HINT}"
            ));
        }
        if self.count_with_latest(&self.all_crashes, code) >= ALL_CRASHES_MAX {
            return Some(format!(
                "the process died {ALL_CRASHES_MAX} times while {name}() was running; {AGAIN}, \
                 {RETRY_HINT}"
            ));
        }
        let same_code = self.bugs.iter().filter(|(_, known)| known == code);
        let bug = self.last_error().filter(|_| !self.bugs.is_empty())?;
        if same_code.clone().any(|(known, _)| known == instance) {
            return Some(bug.to_owned());
        }
        let used = self.failures as usize + same_code.count();
        max_retries
            .filter(|limit| used > *limit as usize)
            .map(|_| format!("{bug}; it has no retries left; {AGAIN}, {RETRY_HINT}"))
    }

    /// Decides what follows an error. `outages` is the number of outages that directly preceded it.
    pub(crate) fn after_error(
        &self,
        (is_outage, outages): (bool, u32),
        policy: &Policy,
        seed: u64,
    ) -> Verdict {
        if is_outage && policy.max_retries.is_none() {
            let delay = if policy.has_own_delays {
                policy.delays.after(self.delays.saturating_add(outages), seed)
            } else {
                let (base, cap) = (Duration::from_millis(50), Duration::MAX);
                Backoff { base, cap, seed }.for_transient().delay(outages)
            };
            return Verdict::Retry(Failure::Outage, delay);
        }
        if policy.is_exhausted_after(self.failures) {
            return Verdict::Exhausted;
        }
        Verdict::Retry(Failure::Error, policy.delays.after(self.delays, seed))
    }
}

impl Policy {
    fn is_exhausted_after(&self, failures: u32) -> bool {
        failures >= self.max_retries.unwrap_or(RETRIES)
    }
}

impl Task {
    /// Whether an error in this attempt of a step would leave it without retries.
    pub fn is_last(&self, policy: &Policy, is_outage: bool) -> bool {
        (!is_outage || policy.max_retries.is_some()) && policy.is_exhausted_after(self.failures)
    }
}

impl Delays {
    /// The delay after this many earlier delays: between half of its bound and the bound.
    fn after(&self, earlier: u32, seed: u64) -> Duration {
        let growth = self.factor.powi(i32::try_from(earlier).unwrap_or(i32::MAX));
        let bound = Duration::try_from_secs_f64(self.first.as_secs_f64() * growth);
        let bound = bound.unwrap_or(if self.first.is_zero() { self.first } else { self.max });
        let half = bound.min(self.max) / 2;
        half + jitter(half, seed ^ u64::from(earlier))
    }
}

/// The delay that a function has requested, with jitter.
pub(crate) fn requested_delay(least: Duration, seed: u64) -> Duration {
    let least = least.max(REQUESTED_DELAY_MIN);
    least.saturating_add(jitter((least / 10).min(REQUESTED_JITTER_MAX), seed))
}

/// Whether the history records an outage that directly follows this many others. A long outage
/// would otherwise add an entry every few seconds.
pub(crate) fn is_outage_recorded(outages: u32) -> bool {
    outages < 10 || outages.is_multiple_of(100)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::value::Value;

    /// The number of crashes after which a step with these checkpoints in each attempt is held.
    fn crashes_until_held(checkpoints: impl Fn(i64) -> Vec<i64>) -> Option<i64> {
        let (mut attempts, mut latest) = (Attempts::first(), None);
        (1..200).find(|number| {
            for value in checkpoints(*number) {
                let source = Some((0, "step".into(), attempts.count));
                let (stream, value) = (Text::default(), Value::Int(value));
                let new = Arc::new(Publication { stream, position: 1, value, source });
                attempts.note_checkpoint(latest.replace(Arc::clone(&new)), &new);
            }
            let reason = attempts.reason_to_hold("step", (&InstanceId::nobody(), "code"), None);
            attempts.apply(&Entry::AttemptStarted { call: 0, code: "code".into() });
            reason.is_some()
        })
    }

    #[test]
    fn only_another_last_checkpoint_clears_the_consecutive_crashes() {
        assert_eq!(crashes_until_held(|_| Vec::new()), Some(5));
        assert_eq!(crashes_until_held(|_| vec![1, 2]), Some(5));
        assert_eq!(crashes_until_held(|number| vec![number.min(8)]), Some(12));
        assert_eq!(crashes_until_held(|number| vec![number]), Some(100));
    }
}
