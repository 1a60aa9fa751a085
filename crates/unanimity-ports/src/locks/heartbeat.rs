//! What the heartbeats of all lock managers have in common.

use std::time::{Duration, Instant};

pub use crate::base::tasks::Heartbeats;

/// A timer that fires this late indicates a process pause, not just a busy thread.
const PAUSE_THRESHOLD: Duration = Duration::from_secs(1);

/// Explains a session expiry that was caused by a pause of this process, detected by a timer that
/// fired long after `due`. Returns `None` if there was no such pause.
pub fn describe_pause(server: &str, due: Option<Instant>, now: Instant) -> Option<String> {
    let late = now.saturating_duration_since(due?);
    let seconds = late.as_secs();
    (late >= PAUSE_THRESHOLD).then(|| {
        format!(
            "this process did not run for {seconds} s or more (it may have been paused), so \
             its session with {server} expired"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_that_was_stopped_does_not_blame_the_server() {
        let now = Instant::now();
        let described =
            |late| describe_pause("db", now.checked_sub(Duration::from_secs(late)), now);
        assert_eq!(described(0), None);
        assert!(described(20).unwrap().starts_with("this process did not run for 20 s"));
    }
}
