//! Shuts down a bus when it is dropped.

use tokio::runtime::Handle;

/// Shuts down a dropped bus without blocking a runtime thread, because the handlers that shutdown
/// waits for may need that thread.
pub(super) fn shut_down_off_runtime(end: impl FnOnce() + Send + 'static) {
    if Handle::try_current().is_err() {
        return end();
    }
    let thread = std::thread::Builder::new().name("unanimity-close".to_owned());
    if let Err(error) = thread.spawn(end) {
        tracing::warn!(
            %error,
            "could not start a thread to close an event bus, so the bus was stopped without a \
             clean shutdown"
        );
    }
}
