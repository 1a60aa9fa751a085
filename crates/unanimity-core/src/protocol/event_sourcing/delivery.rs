//! The delivery of one event to one store: when to retry it, and when to park the projection.
//!
//! Failures are classified in the same way as for saga steps. Invariant: a transient failure, such
//! as a store outage, never counts as an attempt, however long it lasts.

use std::time::Duration;

use crate::model::step::{StepAnswer, Work};
use crate::protocol::retry::Backoff;
use crate::protocol::steps::{Failure, Retries, StepProgress};

/// The attempts to deliver one event to a store.
#[derive(Clone, Debug)]
pub struct EventDelivery {
    progress: StepProgress,
    attempts_max: u32,
    backoff: Backoff,
}

/// The next action after a store responds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NextDelivery {
    /// The store has applied the event.
    Applied,
    /// Retry the call after a delay.
    Again {
        /// How long to wait.
        pause: Duration,
        /// The store's error.
        message: String,
        /// Whether the cause is transient, in which case the attempt is not counted.
        is_passing: bool,
    },
    /// No attempts remain, or a retry would not help. An operator must intervene.
    Park {
        /// The number of counted attempts.
        attempts: u32,
        /// The store's last error.
        message: String,
    },
}

impl EventDelivery {
    /// Creates a delivery with no attempts yet.
    pub fn new(attempts_max: u32, backoff: Backoff) -> Self {
        Self { progress: StepProgress::default(), attempts_max: attempts_max.max(1), backoff }
    }

    /// Handles the store's response.
    pub fn answered(&mut self, answer: StepAnswer) -> NextDelivery {
        let Err(failure) = Failure::from_answer(answer) else { return NextDelivery::Applied };
        let counts_attempt = failure.counts_attempt(Retries::by_default(self.attempts_max));
        self.progress.failed(Work::Execute, &failure, counts_attempt);
        let (attempts, is_final) = (self.progress.failures, failure.is_final());
        let message = failure.message;
        if is_final || attempts >= self.attempts_max {
            return NextDelivery::Park { attempts, message };
        }
        // These retries are the only calls that probe the store for this projection.
        let backoff = if counts_attempt { self.backoff } else { self.backoff.for_probes() };
        let pause = self.progress.pause(&backoff);
        NextDelivery::Again { pause, message, is_passing: !counts_attempt }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::step::TransientCause;

    const BACKOFF: Backoff =
        Backoff { base: Duration::from_millis(50), cap: Duration::from_secs(30), seed: 7 };

    fn after(answers: impl IntoIterator<Item = StepAnswer>) -> Vec<NextDelivery> {
        let mut delivery = EventDelivery::new(3, BACKOFF);
        answers.into_iter().map(|answer| delivery.answered(answer)).collect()
    }

    fn passing(cause: TransientCause) -> StepAnswer {
        StepAnswer::Transient { message: "refused".into(), cause }
    }

    fn unknown() -> StepAnswer {
        StepAnswer::Unknown { message: "no such column".into() }
    }

    #[test]
    fn transient_causes_use_no_attempts_and_other_failures_end_after_three() {
        for cause in
            [TransientCause::Unreachable, TransientCause::Conflict, TransientCause::ConnectionLost]
        {
            let answers = std::iter::repeat_with(|| passing(cause)).take(1_000);
            for next in after(answers) {
                let NextDelivery::Again { pause, is_passing: true, .. } = next else {
                    panic!("{cause:?}: {next:?}");
                };
                assert!(pause <= Duration::from_secs(1), "{cause:?}: {pause:?}");
            }
        }
        let answers = [unknown(), passing(TransientCause::ConnectionLost), unknown(), unknown()];
        let last = after(answers).pop();
        let message = "no such column".to_owned();
        assert_eq!(last, Some(NextDelivery::Park { attempts: 3, message }));
        let final_word = StepAnswer::Failed { message: "never".into(), retryable: false };
        let parked = NextDelivery::Park { attempts: 1, message: "never".to_owned() };
        assert_eq!(after([final_word]), [parked]);
    }
}
