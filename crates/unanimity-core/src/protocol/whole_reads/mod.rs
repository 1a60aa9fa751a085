//! Whole reads (atomic visibility): a reader of several stores sees a two-phase commit in all of
//! them or in none.
//!
//! # Theory of operation
//!
//! A transaction's stores commit one after the other. The keys that it changes are *listed* from
//! before its first commit until after its last acknowledgement. A reader takes a mark, reads, and
//! then validates its read set against the list. If any key is listed, or has been since the mark,
//! the reader retries. If it saw a transaction in one store but not in another, some moment of the
//! read lies between those two commits, so the transaction was listed at that moment.
//!
//! This is the validation phase of optimistic concurrency control (Kung and Robinson, "On
//! Optimistic Methods for Concurrency Control", ACM TODS 6(2), 1981). It provides atomic visibility
//! (Bailis et al., "Scalable Atomic Visibility with RAMP Transactions", SIGMOD 2014) without
//! storing versions in the data. It does not provide a point-in-time snapshot: a read may see the
//! later of two transactions without the earlier one.
//!
//! `names` defines the read and write sets. `list` follows a journal's records.
//!
//! # Invariants
//!
//! - The list is derived only from the journal's records. A commit decision, or the votes for it,
//!   are recorded before any store receives it, and the end after the last acknowledgement. A last
//!   resource decides by committing, so its transaction is listed from the begin record. One left
//!   by a killed process has no end record, so it stays listed until it is delivered.
//! - A reader that cannot be sure retries.

mod list;
#[cfg(test)]
mod model_test;
mod names;

pub use list::DeliveryList;
pub use names::{ChangedName, Names, ReadSet, changed, names_of};

use crate::model::ids::{CoordinationId, StoreName};
use crate::model::outcome::Decision;
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::time::Timestamp;

/// A transaction that a read may have seen in only some of its stores.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The transaction, or `None` if it is unknown.
    pub id: Option<CoordinationId>,
    /// The time of its begin record, which distinguishes transactions that reuse an id.
    pub began_at: Timestamp,
    /// A store that both the read and the transaction touch.
    pub store: StoreName,
    /// Whether the transaction has since been delivered, so that the read can be retried
    /// immediately.
    pub is_over: bool,
}

/// What the engine in the reader's process knows about a transaction that it drives. The journal's
/// records are written before the first commit and some time after the last acknowledgement, so
/// relying on them alone would make readers wait longer than necessary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnDelivery {
    /// The transaction started here, and commit has not been sent to any store.
    CommitNotSent,
    /// The last store has acknowledged. The value is the number of transactions that had finished
    /// in this process by then.
    Ended(u64),
    /// Stores may be committing the transaction, or another process started it.
    Unknown,
}

impl OwnDelivery {
    /// Whether a read that started when `mark` transactions had finished here saw all of this
    /// transaction or none of it.
    pub fn is_atomic(self, mark: u64) -> bool {
        match self {
            Self::CommitNotSent => true,
            Self::Ended(number) => number <= mark,
            Self::Unknown => false,
        }
    }
}

/// Whether stores may be committing this request now, assuming that it has not finished.
pub fn is_listed(request: &CoordinationRequest, decision: Option<Decision>) -> bool {
    request.kind == CoordinationType::TwoPhaseCommit
        && match decision {
            Some(decision) => decision == Decision::Commit,
            None => request.last_resource().is_some(),
        }
}
