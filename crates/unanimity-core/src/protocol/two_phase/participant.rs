//! The state of one store in one coordination: its vote and its acknowledgement of the decision.
//!
//! Invariants: a participant is done when it needs no further calls. It is never done before it has
//! responded to prepare, because a late vote to commit must still be rolled back.

use crate::model::failure::{Failure, FailureKind};
use crate::model::ids::StoreName;
use crate::model::intervention::Contradiction;
use crate::model::outcome::{Decision, Receipt, StoreSummary, Vote};
use crate::model::time::Timestamp;

/// After this many attempts, an error in the store's code is considered permanent.
const BROKEN_ATTEMPTS_MIN: u32 = 3;

/// The state of a participant's prepare call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Prepare {
    /// This machine has not called prepare.
    NotCalled,
    /// Prepare was called, with no response yet.
    Called,
    /// The participant has voted.
    Voted(VoteKind),
}

/// A vote without its reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum VoteKind {
    Commit,
    ReadOnly,
    Abort,
    Unknown,
    /// The last resource has committed, together with the decision row.
    Decided,
}

impl VoteKind {
    fn as_str(self) -> &'static str {
        match self {
            Self::Commit | Self::Decided => "COMMIT",
            Self::ReadOnly => "READ_ONLY",
            Self::Abort => "ABORT",
            Self::Unknown => "UNKNOWN",
        }
    }
}

/// The state of the decision's delivery to a participant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Delivery {
    /// There is no decision yet.
    Undecided,
    /// Delivery is waiting for the vote.
    AfterVote,
    /// Delivered, with no response yet.
    Called,
    /// Delivered before the vote arrived. The response is ignored, because the store may have
    /// prepared since.
    CalledEarly,
    /// The response was lost. The decision is delivered again at this time.
    RetryAt(Timestamp),
    /// The store acknowledged the decision, or does not need it.
    Done,
    /// The store contradicted the decision.
    Refused,
}

/// Why a store voted ABORT.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AbortCause {
    Refused,
    /// The store was unreachable.
    Unreachable,
    /// The store has already committed this id.
    CommittedBefore,
}

/// The state of a store in a coordination.
#[derive(Clone, Debug)]
pub(super) struct ParticipantState {
    pub(super) store: StoreName,
    pub(super) single_writer: bool,
    pub(super) prepare: Prepare,
    pub(super) delivery: Delivery,
    /// The number of delivery attempts.
    pub(super) attempts: u32,
    /// Whether the store is known to have contradicted the decision.
    pub(super) has_contradicted: bool,
    /// Why it has not followed the decision.
    pub(super) contradiction: Option<Contradiction>,
    /// The reason of the operator who has resolved the contradiction.
    pub(super) resolution: Option<String>,
    /// Whether the store's last response was an error in its own code.
    pub(super) has_store_bug: bool,
    /// The number of operations that the store has dropped at the commit. The note names them.
    pub(super) dropped: u32,
    /// Meaningful only if the store voted ABORT.
    pub(super) abort_cause: AbortCause,
    /// The reason for the vote, or the last error.
    pub(super) note: Option<String>,
    /// Why it has not voted in favor.
    pub(super) failure: Option<Box<Failure>>,
    /// The receipt that is passed to the store with a decision written by version 0.1.0.
    pub(super) receipt: Option<Receipt>,
    prepare_asked_at: Option<Timestamp>,
    voted_at: Option<Timestamp>,
    delivery_asked_at: Option<Timestamp>,
    acknowledged_at: Option<Timestamp>,
}

impl ParticipantState {
    pub(super) fn new(store: StoreName, single_writer: bool) -> Self {
        Self {
            store,
            single_writer,
            prepare: Prepare::NotCalled,
            delivery: Delivery::Undecided,
            attempts: 0,
            has_contradicted: false,
            contradiction: None,
            resolution: None,
            has_store_bug: false,
            dropped: 0,
            abort_cause: AbortCause::Refused,
            note: None,
            failure: None,
            receipt: None,
            prepare_asked_at: None,
            voted_at: None,
            delivery_asked_at: None,
            acknowledged_at: None,
        }
    }

    pub(super) fn prepare_called(&mut self, now: Timestamp) {
        self.prepare = Prepare::Called;
        self.prepare_asked_at = Some(now);
    }

    pub(super) fn voted(&mut self, now: Timestamp, vote: Vote) -> VoteKind {
        self.abort_cause = match vote {
            Vote::Unreachable { .. } => AbortCause::Unreachable,
            Vote::CommittedBefore { .. } => AbortCause::CommittedBefore,
            _ => AbortCause::Refused,
        };
        let (vote_kind, note) = match vote {
            Vote::Commit => (VoteKind::Commit, None),
            Vote::ReadOnly => (VoteKind::ReadOnly, None),
            Vote::Abort { reason } => (VoteKind::Abort, Some(reason.split(FailureKind::Rejected))),
            Vote::CommittedBefore { reason } => {
                (VoteKind::Abort, Some(reason.split(FailureKind::Duplicate)))
            }
            Vote::Unreachable { reason } => (VoteKind::Abort, Some(reason.split_outage())),
            Vote::Unknown { reason } => {
                (VoteKind::Unknown, Some(reason.split(FailureKind::Outage)))
            }
        };
        self.prepare = Prepare::Voted(vote_kind);
        self.voted_at = Some(now);
        (self.note, self.failure) = note.map(|(text, failure)| (text, Box::new(failure))).unzip();
        vote_kind
    }

    /// Records that the last resource has a decision row.
    pub(super) fn decided(&mut self, now: Timestamp, decision: Decision) {
        let vote_kind = match decision {
            Decision::Commit => VoteKind::Decided,
            Decision::Abort => VoteKind::Abort,
        };
        self.prepare = Prepare::Voted(vote_kind);
        self.voted_at = Some(now);
    }

    pub(super) fn delivery_called(&mut self, now: Timestamp) {
        self.delivery = Delivery::Called;
        self.attempts += 1;
        self.delivery_asked_at.get_or_insert(now);
    }

    pub(super) fn acknowledged(&mut self, now: Timestamp) {
        self.delivery = Delivery::Done;
        self.has_contradicted = false;
        self.contradiction = None;
        self.acknowledged_at = Some(now);
    }

    /// Records that the store contradicted the decision.
    pub(super) fn refused(&mut self, cause: Contradiction, message: String) {
        self.contradiction = Some(cause);
        self.delivery = Delivery::Refused;
        self.has_contradicted = true;
        self.note = Some(message);
    }

    /// Whether to call the store again after a restart even though it rejected the decision. A
    /// wrong path or address may have led to a different store, or the cause of the rejection may
    /// be gone.
    pub(super) fn should_retry_after_restart(&self) -> bool {
        matches!(self.contradiction, Some(Contradiction::NeverPrepared | Contradiction::Held))
    }

    /// Whether waiting for the store is pointless because every attempt fails in its own code.
    pub(super) fn is_likely_broken(&self) -> bool {
        self.has_store_bug && self.attempts >= BROKEN_ATTEMPTS_MIN
    }

    /// Whether the store needs no further calls.
    pub(super) fn is_settled(&self) -> bool {
        matches!(self.delivery, Delivery::Done | Delivery::Refused) && !self.is_preparing()
    }

    pub(super) fn is_preparing(&self) -> bool {
        self.prepare == Prepare::Called
    }

    pub(super) fn is_awaited(&self) -> bool {
        self.is_preparing() || matches!(self.delivery, Delivery::Called | Delivery::CalledEarly)
    }

    pub(super) fn is_read_only(&self) -> bool {
        self.has_voted(VoteKind::ReadOnly)
    }

    pub(super) fn has_voted(&self, vote_kind: VoteKind) -> bool {
        self.prepare == Prepare::Voted(vote_kind)
    }

    pub(super) fn summary(&self) -> StoreSummary {
        let vote = match self.prepare {
            Prepare::Voted(vote_kind) => Some(vote_kind.as_str().to_owned()),
            Prepare::NotCalled | Prepare::Called => None,
        };
        StoreSummary {
            store: self.store.clone(),
            vote,
            note: self.note.clone(),
            prepare_asked_at: self.prepare_asked_at,
            voted_at: self.voted_at,
            delivery_asked_at: self.delivery_asked_at,
            acknowledged_at: self.acknowledged_at,
            attempts: self.attempts,
            contradiction: self.contradiction,
            resolution: self.resolution.clone(),
            lock_wait_us: 0,
        }
    }
}
