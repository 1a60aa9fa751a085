//! Cancels a statement once its caller has stopped waiting for it.

use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{Dialect, Store};

/// How long a cancelled statement may take to stop before its connection is abandoned.
const GRACE: Duration = Duration::from_secs(5);
/// A cancel request that arrives between two statements has no effect, so it is repeated.
const CANCEL_INTERVAL: Duration = Duration::from_millis(200);

/// Waits for `work`. If `until` completes first, asks the server to cancel and waits a while for
/// its response, which gives a definite outcome. Without a key, gives up immediately. The returned
/// flag is set if `until` completed first. The connection must then not be reused, because a late
/// cancel request could hit another statement.
pub(super) async fn run_until<D: Dialect, T>(
    store: &Store<D>,
    key: Option<D::CancelKey>,
    until: impl Future<Output = ()>,
    work: impl Future<Output = T>,
) -> (Result<T, String>, bool) {
    let mut work = pin!(work);
    tokio::select! {
        biased;
        answer = &mut work => return (Ok(answer), false),
        () = until => {}
    }
    let server = store.server();
    let Some(key) = key else {
        return (Err(format!("{server} did not respond in time")), true);
    };
    let end = Instant::now() + GRACE;
    while Instant::now() < end {
        let cancel = async {
            // If the cancel request fails, keep waiting for the response or the end of the grace
            // period.
            D::cancel(store, &key).await;
            sleep(CANCEL_INTERVAL).await;
        };
        tokio::select! {
            biased;
            answer = &mut work => return (Ok(answer), true),
            () = cancel => {}
        }
    }
    D::disconnect(store, &key).await;
    (Err(format!("{server} did not respond in time, even after a cancel request")), true)
}
