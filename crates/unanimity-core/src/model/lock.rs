//! Lock types: modes, resources, requesters, grants and errors.
//!
//! Invariants: a [`ResourceId`] is 1 to 256 characters long and contains no NUL, and a
//! [`RequesterId`] is 1 to 128 characters long. A resource's fencing token increases with every
//! grant.

use std::borrow::Borrow;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::ids::{ClusterId, CoordinationId, IdError, id_type};
use super::named_enum;
use super::time::Timestamp;

/// The maximum length of a resource name, in characters.
pub const RESOURCE_CHARACTERS_MAX: usize = 256;

/// The message for a request with a lease of zero.
pub(crate) const ZERO_LEASE: &str =
    "a lease must be longer than zero; use None for a lock that never expires";

named_enum! {
    /// The mode of a lock.
    ///
    /// The compatibility matrix is from Gray, Lorie, Putzolu and Traiger, "Granularity of Locks and
    /// Degrees of Consistency in a Shared Data Base" (1976). To get SIX, hold both S and IX.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum LockMode {
        /// Intent to take shared locks on parts of the resource.
        IntentShared = "intent_shared",
        /// Intent to take exclusive locks on parts of the resource.
        IntentExclusive = "intent_exclusive",
        /// A read lock.
        Shared = "shared",
        /// A write lock.
        Exclusive = "exclusive",
    }
}

impl LockMode {
    /// Whether this is an intent lock. Those are compatible with each other.
    pub fn is_intent(self) -> bool {
        matches!(self, Self::IntentShared | Self::IntentExclusive)
    }

    /// Whether two requesters may hold these modes concurrently.
    pub fn is_compatible_with(self, other: Self) -> bool {
        use LockMode::{Exclusive, IntentExclusive, IntentShared, Shared};
        match self {
            IntentShared => other != Exclusive,
            IntentExclusive => matches!(other, IntentShared | IntentExclusive),
            Shared => matches!(other, IntentShared | Shared),
            Exclusive => false,
        }
    }
}

impl fmt::Display for LockMode {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.as_str())
    }
}

id_type! {
    /// The name of a lockable resource. Names are conventionally `store` or `store/key`, but this
    /// is not enforced.
    ResourceId, RESOURCE_CHARACTERS_MAX
}
id_type! {
    /// The name of a lock's requester. Its locks conflict with each other only if they have
    /// different [`Owner`]s. A coordination uses its own id.
    RequesterId, super::ids::ID_CHARACTERS_MAX
}

/// Who is behind a requester's name. `protocol/lock_table/owners.rs` has the rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Owner {
    /// A task or thread of an application, by a random number.
    Caller(u64),
    /// The coordination with that id in one journal, by a digest of the journal's id.
    Journal(u64),
}

impl Owner {
    /// The owner of a journal's coordinations. The digest is FNV-1a, and is a stored format.
    pub fn of_journal(journal: &ClusterId) -> Self {
        let add = |sum: u64, byte: u8| (sum ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
        Self::Journal(journal.as_str().bytes().fold(0xcbf2_9ce4_8422_2325, add))
    }

    /// Parses the displayed form: `o` or `j`, and 16 hexadecimal digits.
    pub fn parse(text: &str) -> Option<Self> {
        let (kind, digits) = text.split_at_checked(1)?;
        let number = u64::from_str_radix(digits, 16).ok()?;
        match kind {
            "o" => Some(Self::Caller(number)),
            "j" => Some(Self::Journal(number)),
            _ => None,
        }
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Caller(number) => write!(formatter, "o{number:016x}"),
            Self::Journal(number) => write!(formatter, "j{number:016x}"),
        }
    }
}

/// The id of a grant: `<resource>:<mode>:<sequence>`. Sequence numbers are never reused for a
/// resource.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LockId(Arc<str>);

impl LockId {
    /// Builds the id of a grant.
    pub fn new(resource: &ResourceId, mode: LockMode, sequence: u64) -> Self {
        // This runs for every grant, and `format!` would cost more than the rest of the grant.
        let mut digits = itoa::Buffer::new();
        let digits = digits.format(sequence);
        Self([resource.as_str(), ":", mode.as_str(), ":", digits].concat().into())
    }

    /// Parses an id into its parts. Returns `None` if it is malformed.
    pub fn parse(text: &str) -> Option<(ResourceId, LockMode, u64)> {
        let (resource, mode, sequence) = parts(text)?;
        Some((ResourceId::new(resource).ok()?, mode, sequence))
    }

    /// The resource, mode and sequence number, or `None` if the id is malformed.
    pub fn parts(&self) -> Option<(&str, LockMode, u64)> {
        parts(&self.0)
    }

    /// Wraps an id without validation, for use in a query.
    pub fn from_text(text: &str) -> Self {
        Self(text.into())
    }

    /// The id as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

fn parts(text: &str) -> Option<(&str, LockMode, u64)> {
    let (rest, sequence) = text.rsplit_once(':')?;
    let (resource, mode) = rest.rsplit_once(':')?;
    Some((resource, LockMode::parse(mode)?, sequence.parse().ok()?))
}

impl fmt::Display for LockId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

/// Identifies a waiting lock request, so that it can be cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct WaitId(pub u64);

/// A request for one lock.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LockRequest {
    /// The resource to lock.
    pub resource: ResourceId,
    /// The lock mode.
    pub mode: LockMode,
    /// The requester that will hold the lock.
    pub requester: RequesterId,
    /// How long to wait. Zero acquires the lock only if it is available immediately, and `None`
    /// waits indefinitely.
    pub timeout: Option<Duration>,
    /// How long the grant lasts without renewal. With `None`, it lasts until it is released or the
    /// manager's session ends.
    pub lease: Option<Duration>,
    /// When the requester started its work, or `None` for now. The youngest requester in a deadlock
    /// is chosen as the victim, so a retry should keep its original start time.
    pub working_since: Option<Timestamp>,
    /// Whether the requester must not be chosen as a deadlock victim, because its work is prepared
    /// or decided and cannot be undone.
    pub is_protected: bool,
    /// The coordination that acquires the lock, for display.
    pub coordination: Option<CoordinationId>,
    /// The journal that records whether this coordination has finished. If set, the lock outlives
    /// its session (duty 7 of a lock manager).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub journal: Option<ClusterId>,
    /// Who is behind the requester's name, or `None` for anyone who has that name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Owner>,
}

/// A granted lock, as returned to its holder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The id of the grant.
    pub lock_id: LockId,
    /// The locked resource.
    pub resource: ResourceId,
    /// The mode.
    pub mode: LockMode,
    /// When the lock was granted, according to the lock manager's clock.
    pub acquired_at: Timestamp,
    /// Higher than the token of every earlier grant of the resource.
    pub fencing_token: u64,
    /// The path of the ZooKeeper node, if any.
    pub zk_path: Option<String>,
}

impl AsRef<[Self]> for Grant {
    fn as_ref(&self) -> &[Self] {
        std::slice::from_ref(self)
    }
}

/// Proof of holding a lock. The holder passes it to a store, so that the store can reject writes
/// from a former holder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// The locked resource.
    pub resource: ResourceId,
    /// The mode.
    pub mode: LockMode,
    /// The grant's fencing token.
    pub token: u64,
}

/// A lock holder or waiter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockInfo {
    /// The resource.
    pub resource: ResourceId,
    /// The mode that is held or requested.
    pub mode: LockMode,
    /// The requester.
    pub requester: RequesterId,
    /// The id of the grant, or `None` for a waiter.
    pub lock_id: Option<LockId>,
    /// The zero-based position among the holders or among the waiters.
    pub position: usize,
    /// When the lock was granted, or when the wait started.
    pub since: Timestamp,
    /// When the lease expires or the wait times out, or `None` if there is no limit.
    pub expires_at: Option<Timestamp>,
    /// The grant's fencing token.
    pub fencing_token: Option<u64>,
}

impl LockInfo {
    /// "held" or "waiting".
    pub fn state(&self) -> &'static str {
        if self.lock_id.is_some() { "held" } else { "waiting" }
    }
}

/// A detected deadlock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deadlock {
    /// The requester whose request was rejected to break the cycle.
    pub victim: RequesterId,
    /// The cycle, starting with the victim. Each member waits for the next, and the last for the
    /// first.
    pub cycle: Vec<RequesterId>,
    /// The resource that the victim was waiting for.
    pub resource: ResourceId,
    /// When the deadlock was detected.
    pub detected_at: Timestamp,
}

/// An error from a lock request or a lock query.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum LockError {
    /// The request timed out.
    #[error(
        "timed out after {waited_ms} ms waiting for the {mode} lock on '{resource}'; blocked by \
         {blockers}"
    )]
    Timeout {
        /// The requested resource.
        resource: ResourceId,
        /// The requested mode.
        mode: LockMode,
        /// How long the request waited.
        waited_ms: u64,
        /// The names of the blockers, for messages.
        blockers: String,
    },
    /// The request was chosen as a deadlock victim.
    #[error("{}", describe(.0))]
    Deadlock(Box<Deadlock>),
    /// A held lock was lost because its lease or session expired.
    #[error("lock {lock_id} was lost: {reason}")]
    Lost {
        /// The lock id.
        lock_id: LockId,
        /// Why the lock was lost.
        reason: String,
    },
    /// The caller cancelled the request.
    #[error("the lock request was cancelled")]
    Cancelled,
    /// The request is invalid.
    #[error("{message}")]
    Invalid {
        /// What is wrong and how to fix it.
        message: String,
    },
    /// The lock server is not responding, or rejected the request.
    #[error("{server}: {message}")]
    Unavailable {
        /// The server.
        server: String,
        /// The cause and how to fix it.
        message: String,
    },
    /// The manager was closed.
    #[error("the lock manager is closed")]
    Closed,
}

/// The ids in the `blockers` of a timeout. Lock hosts and the functions in PostgreSQL, which may be
/// of an earlier release, send them as text, with each id in single quotes.
pub fn blocker_ids(blockers: &str) -> Vec<&str> {
    blockers.split('\'').skip(1).step_by(2).collect()
}

/// The reasons for a lost lock that concern its lease. A lock host sends them as text.
pub mod lease_end {
    /// The holder's clock has passed the end of the lease.
    pub const EXPIRED: &str = "its lease expired";
    /// The lease has expired in the lock table.
    pub const NOT_RENEWED: &str = "its lease expired without being renewed";
    /// The server no longer has the lock.
    pub const GONE: &str = "it was released by another process, or its lease expired";
    /// All of these reasons.
    pub const ALL: [&str; 3] = [EXPIRED, NOT_RENEWED, GONE];
}

fn describe(deadlock: &Deadlock) -> String {
    let Deadlock { victim, cycle, resource, .. } = deadlock;
    let quoted: Vec<String> = cycle.iter().map(|name| format!("'{name}'")).collect();
    format!(
        "deadlock over '{resource}': {} are waiting for each other, and '{victim}' was chosen \
         as the victim; release all locks and try again",
        quoted.join(" and ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compatibility_is_grays_matrix_and_symmetric() {
        let row = |mode: LockMode| {
            LockMode::ALL.map(|other| if mode.is_compatible_with(other) { '+' } else { '-' })
        };
        let matrix: Vec<String> =
            LockMode::ALL.iter().map(|mode| row(*mode).iter().collect()).collect();
        assert_eq!(matrix, ["+++-", "++--", "+-+-", "----"]);
    }

    #[test]
    fn a_lock_id_is_parsed_even_if_the_resource_contains_colons() {
        let resource = ResourceId::new("a:b/c:shared:1").unwrap();
        let id = LockId::new(&resource, LockMode::IntentExclusive, 7);
        assert_eq!(LockId::parse(id.as_str()), Some((resource, LockMode::IntentExclusive, 7)));
        assert_eq!(LockId::parse("a:shared"), None);
        for (sequence, end) in [(0, ":0"), (10, ":10"), (u64::MAX, ":18446744073709551615")] {
            let id = LockId::new(&ResourceId::new("r").unwrap(), LockMode::Shared, sequence);
            assert_eq!(id.as_str(), format!("r:shared{end}"));
        }
    }
}
