//! Tells a call that its caller no longer needs the result.

use tokio::sync::watch;

/// The reason in the error of a query that was cancelled.
pub const CANCELLED: &str =
    "the query was cancelled, because its caller or its service has stopped";

/// A flag that its clones share. Once set, it stays set.
#[derive(Clone, Debug, Default)]
pub struct Cancellation(watch::Sender<bool>);

impl Cancellation {
    /// Sets the flag, from any thread.
    pub fn cancel(&self) {
        self.0.send_replace(true);
    }

    /// Whether the flag is set.
    pub fn is_cancelled(&self) -> bool {
        *self.0.borrow()
    }

    /// Waits until the flag is set.
    pub async fn cancelled(&self) {
        // This cannot fail, because `self` is a sender.
        drop(self.0.subscribe().wait_for(|is_set| *is_set).await);
    }
}
