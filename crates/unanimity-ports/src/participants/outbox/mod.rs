//! The outbox interface. Users write requests to a store in their own transactions, and an adapter
//! submits them to a sink.
//!
//! An adapter has these duties:
//!
//! 1. It submits a request only after the transaction that wrote it has committed.
//! 2. It resubmits a request until the sink accepts or rejects it, including after a crash or a
//!    lost response. A sink must therefore accept a request again if it has accepted it before.
//! 3. A rejected request stays in the outbox with the reason, and is not resubmitted. A request
//!    that the sink postpones, or that needs stores the sink does not have, also stays so that
//!    another service can take it. Its row records what it is waiting for.
//! 4. If several adapters serve one outbox, only one of them submits a given request at a time.
//! 5. It submits no request while an earlier one for the same key is in the outbox and not
//!    rejected, whichever adapter has that one.
//!
//! A sink responds with [`Acceptance::Accepted`] once the request is guaranteed to run, despite any
//! crash. Invariant: a request is only removed from the outbox after that.
//!
//! The outboxes of SQL databases share one implementation: `worker` submits the rows in order,
//! `batch` tracks the submitted rows, and `table` is the interface to each database's SQL.
//!
//! Rows are claimed with row locks in PostgreSQL, named locks in MySQL, and a claims table in
//! SQLite. Only PostgreSQL notifies; the others are polled.

mod batch;
#[doc(hidden)]
pub mod table;
mod worker;

pub use self::worker::Outbox;
#[doc(hidden)]
pub use self::worker::ServedOutbox;

use std::sync::Arc;

use crate::base::reply::{LOST, Lost, Reply};
use crate::base::waits::Waits;
use crate::model::ids::StoreName;
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;

/// Receives the requests from an outbox. It must not block.
pub trait OutboxSink: Send + Sync {
    /// The sink's stores. It only wants requests for these, or all requests if `None`.
    fn stores(&self) -> Option<Vec<StoreName>> {
        None
    }

    /// Where the outbox notes the requests that cannot proceed.
    fn waits(&self) -> Arc<Waits> {
        Arc::default()
    }

    /// Accepts or rejects a request that was written at this time.
    fn accept(&self, request: CoordinationRequest, written_at: Timestamp, reply: Reply<Acceptance>);
}

/// A sink's response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Acceptance {
    /// The request is guaranteed to run, or has already run.
    Accepted,
    /// The request will never run, for this reason.
    Refused(String),
    /// The request may be accepted later. The reason is for display.
    Later(String),
}

impl Lost for Acceptance {
    fn lost() -> Self {
        Self::Later(LOST.to_owned())
    }
}
