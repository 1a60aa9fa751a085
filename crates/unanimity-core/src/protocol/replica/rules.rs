//! The version of the rules that cluster members use to apply entries.
//!
//! Invariant: a rule change takes effect through a log entry ([`super::Command::Upgrade`]), so all
//! replicas switch at the same point. A process proposes that entry ahead of its first command.
//! The checks of earlier versions remain, because old logs must replay as they did.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A version of the rules.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub struct Rules(u32);

impl Rules {
    /// The locks of a journal's coordinations outlive their session.
    pub const LEFT_LOCKS: Self = Self(1);
    /// An event sourcing begin record appends its events.
    pub const EVENTS: Self = Self(2);
    /// Workflow runs can be suspended without a process, and only a run's owner can begin its
    /// calls.
    pub const SLEEP: Self = Self(3);
    /// A journal can be moved into the cluster.
    pub const MOVES: Self = Self(4);
    /// Workflow runs have a history and an inbox.
    pub const RUNS: Self = Self(5);
    /// A wait for a lock goes directly behind an equal wait of its requester.
    pub const REPEATED_WAITS: Self = Self(6);
    /// A process can give up its journal's work and keep its session.
    pub const RETIREMENT: Self = Self(7);
    /// A tombstone rejects the begin of an erased request.
    pub const TOMBSTONES: Self = Self(8);
    /// Event positions and fencing tokens skip ahead after a restore.
    pub const RESTORES: Self = Self(8);
    /// A revoked ticket rejects its begin, and services record their lock managers.
    pub const LOCK_BLOCKS: Self = Self(9);
    /// A request with packed lists of floats has the tombstone of its plain form.
    pub const PACKED_FLOATS: Self = Self(9);
    /// Decisions can be removed without their coordinations, and a journal has notes.
    pub const RETENTION: Self = Self(10);
    /// Lock requests with one name exclude each other if their owners differ.
    pub const LOCK_OWNERS: Self = Self(10);
    /// A workflow run that was removed cannot begin a call.
    pub const REMOVED_RUNS: Self = Self(11);
    /// The wait of a repeat closes no cycle through the locks of its original.
    pub const SUBMISSIONS: Self = Self(11);
    /// The latest version. It rises with the generation, so that no earlier one reads a backup.
    pub const LATEST: Self = Self(11);

    /// The version as a number.
    pub const fn number(self) -> u32 {
        self.0
    }

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    pub(super) fn is_first(&self) -> bool {
        *self == Self::default()
    }
}

/// The cluster's rules are newer than this release supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewerRules(u32);

impl fmt::Display for NewerRules {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "the cluster uses rules version {}, but this release supports only up to version \
             {}; install the newer release",
            self.0,
            Rules::LATEST.0
        )
    }
}

impl TryFrom<u32> for Rules {
    type Error = NewerRules;

    fn try_from(number: u32) -> Result<Self, NewerRules> {
        if number > Self::LATEST.0 { Err(NewerRules(number)) } else { Ok(Self(number)) }
    }
}

impl From<Rules> for u32 {
    fn from(rules: Rules) -> Self {
        rules.0
    }
}
