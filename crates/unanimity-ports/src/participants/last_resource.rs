//! The interface of a store that can be the last resource, whose local commit is the transaction's
//! decision.
//!
//! See `protocol/two_phase` for the rules. The engine chooses the store. In addition to the duties
//! of a participant, a last resource has these:
//!
//! 1. **Decide** commits the operations together with a COMMIT row for the coordination's id, in
//!    one local transaction. [`DecideAnswer::Committed`] means that both are durable. Decide fails
//!    if there is an ABORT row. [`DecideAnswer::Refused`] means that the store has definitely
//!    rolled back and that nothing is still in flight. Any other outcome is
//!    [`DecideAnswer::Unknown`].
//! 2. **Forbid** writes an ABORT row unless a row exists, and returns the row. A decide that is
//!    still in flight is then bound to fail, because both use the same primary key.
//! 3. **Read** returns the durable row. It returns [`DecisionStatus::Open`] only if there is no
//!    row.
//! 4. A COMMIT row is kept as long as a marker. An ABORT row is kept for
//!    [`ABORTS_KEPT`], because a stopped process may resume at any time.
//!
//! Invariant: the first row written for an id wins. The row's key does not include the store's
//! name.

use std::time::Duration;

use super::markers::Attempt;
use super::{PrepareCall, StoreReply};
use crate::base::reply::{LOST, Lost, Reply};
use crate::model::failure::Explanation;
use crate::model::ids::{ClusterId, CoordinationId, StoreName};
use crate::model::operation::Operation;
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::protocol::DecisionStatus;

/// How long an ABORT row is kept. We assume that no process resumes after being stopped for longer.
pub const ABORTS_KEPT: Duration = Duration::from_secs(30 * 86_400);

/// When a store acts as the last resource of a coordination.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LastResourceUse {
    /// Never.
    #[default]
    Never,
    /// Only when a connection is enlisted, which then decides on the store's behalf.
    Enlisted,
    /// When the store is the only candidate, and using it does not make any caller wait longer.
    Auto,
    /// Always. The store never prepares.
    Always,
}

impl LastResourceUse {
    /// Parses the option's value.
    pub fn parse(name: &str) -> Option<Self> {
        match name {
            "never" => Some(Self::Never),
            "auto" => Some(Self::Auto),
            "always" => Some(Self::Always),
            _ => None,
        }
    }
}

/// A request to commit operations together with the decision.
#[derive(Clone)]
pub struct DecideCall {
    /// The operations, locks and timeout, as for a prepare.
    pub work: PrepareCall,
    /// The stores that had nothing to commit. They are recorded in the row for recovery.
    pub read_only: Vec<StoreName>,
}

/// A request to write or read the decision row of a coordination.
#[derive(Clone, Debug)]
pub struct RowCall {
    /// The coordination.
    pub id: CoordinationId,
    /// How long the engine waits for a response.
    pub timeout: Duration,
}

/// The response to [`LastResource::decide`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DecideAnswer {
    /// The operations and the row are committed.
    Committed,
    /// The store rolled back and kept nothing.
    Refused {
        /// The reason for the rollback.
        reason: Explanation,
    },
    /// The store rolled back, because an existing row shows that this id was already committed.
    CommittedBefore,
    /// The store was unreachable and kept nothing.
    Unreachable {
        /// The connection error.
        reason: Explanation,
    },
    /// The commit may or may not have happened. Reading the row resolves this.
    Unknown {
        /// The error that occurred instead of a response.
        message: String,
    },
}

impl Lost for DecideAnswer {
    fn lost() -> Self {
        Self::Unknown { message: LOST.to_owned() }
    }
}

/// A store that can be the last resource. See the module documentation for its duties.
pub trait LastResource: Send + Sync {
    /// When the store acts as a last resource. Recovery reads its rows regardless.
    fn usage(&self) -> LastResourceUse;

    /// Reloads the server settings that [`LastResource::usage`] depends on, if a restart can change
    /// them.
    fn refresh_usage(&self, reply: StoreReply<()>) {
        reply.send(Ok(()));
    }

    /// Whether this operation is read-only, judging by its text.
    fn only_reads(&self, operation: &Operation) -> bool;

    /// Commits the operations together with the decision row.
    fn decide(&self, call: DecideCall, reply: Reply<DecideAnswer>);

    /// Writes an ABORT row unless a row exists, and returns the row.
    fn forbid(&self, call: RowCall, reply: Reply<DecisionStatus>);

    /// Reads the decision row.
    fn read(&self, call: RowCall, reply: Reply<DecisionStatus>);
}

/// An open transaction that does not belong to a store, such as one on the user's own connection.
/// It decides on behalf of the store for its database, and must fulfill duty 1. After
/// [`DecideAnswer::CommittedBefore`] it is still open, and a second call replaces the COMMIT row.
pub trait Enlisted: Send + Sync {
    /// Commits the transaction together with the decision row for `cluster`.
    fn decide(&self, cluster: &ClusterId, call: DecideCall, reply: Reply<DecideAnswer>);
}

/// Encodes the read-only stores for the decision row. The attempt follows them as a number, which
/// earlier releases skip.
pub fn encode_read_only(stores: &[StoreName], attempt: Option<Attempt>) -> String {
    let names = stores.iter().map(|store| store.as_str().into());
    Value::List(names.chain(attempt.map(|it| it.time().0.into())).collect()).to_json()
}

/// Decodes the attempt that [`encode_read_only`] has added.
pub fn decode_attempt(json: &str) -> Option<Attempt> {
    Attempt::read(Timestamp(Value::from_json(json).ok()?.as_list()?.last()?.as_int()?))
}

/// Decodes the read-only stores. Anything other than a list of names yields an empty list.
pub fn decode_read_only(json: &str) -> Vec<StoreName> {
    let list = Value::from_json(json).unwrap_or(Value::Null);
    let names = list.as_list().unwrap_or_default().iter().filter_map(Value::as_text);
    names.filter_map(|name| StoreName::new(name).ok()).collect()
}
