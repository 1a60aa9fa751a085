//! The version of the rules by which the members of a cluster apply entries.
//!
//! Invariant: a change of the rules begins with an entry ([`super::Command::Upgrade`]), so that all
//! replicas change at the same one. It is written when every member knows the new rules. An older
//! release cannot read that entry, and stops instead of applying later ones by its own rules.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A version of the rules.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub struct Rules(u32);

impl Rules {
    /// The locks of a journal's coordinations outlive their session.
    pub const LEFT_LOCKS: Self = Self(1);
    /// A begin of event sourcing appends its events.
    pub const EVENTS: Self = Self(2);
    /// Runs of workflows sleep without a process, and only their owners begin their calls.
    pub const SLEEP: Self = Self(3);
    /// A journal can be moved into the cluster.
    pub const MOVES: Self = Self(4);
    /// The latest version that this release knows.
    pub const LATEST: Self = Self::MOVES;

    /// The rules that both a member and this release know, if the member knows them up to `number`.
    pub fn of_member(number: u32) -> Self {
        Self(number).min(Self::LATEST)
    }

    /// The version as a number, for other releases.
    pub const fn number(self) -> u32 {
        self.0
    }

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde hands a reference")]
    pub(super) fn is_first(&self) -> bool {
        *self == Self::default()
    }
}

/// The rules are newer than this release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewerRules(u32);

impl fmt::Display for NewerRules {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "the cluster follows rules of version {}, and this release knows them up to {}; \
             install the newer release",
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
