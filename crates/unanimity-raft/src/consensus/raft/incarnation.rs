//! A node's incarnation, which identifies the copy of its data that participates in the cluster.
//!
//! A node whose disk was lost or restored from an old copy has forgotten votes and entries that it
//! promised to keep. To detect this, the replicated membership records each node's incarnation,
//! much as `KRaft` records the directory ids of its voters. This module is pure logic.

use std::io;

use serde::{Deserialize, Serialize};

use crate::protocol::replica::Rules;

/// The latest rules that this release supports.
const RULES: u32 = Rules::LATEST.number();

/// One start of a node with a particular data directory.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Incarnation {
    /// A random id, chosen when the directory is first used.
    directory: u64,
    /// The number of starts that the cluster has recorded.
    number: u64,
    /// Distinguishes two starts with the same number, one of which must come from an old copy.
    nonce: u64,
    /// The latest rules that the started release supports. This is not part of the identity,
    /// because a leader that runs an older release records the other fields without it.
    #[serde(default)]
    rules: u32,
}

impl PartialEq for Incarnation {
    fn eq(&self, other: &Self) -> bool {
        (self.directory, self.number, self.nonce) == (other.directory, other.number, other.nonce)
    }
}

impl Eq for Incarnation {}

impl Incarnation {
    /// The first start with an empty directory.
    pub(super) fn first() -> io::Result<Self> {
        Ok(Self { directory: random()?, number: 1, nonce: random()?, rules: RULES })
    }

    /// The same start with this release's rules. A process of another release may have created it.
    pub(super) fn with_current_rules(self) -> Self {
        Self { rules: RULES, ..self }
    }

    /// The start after this one.
    pub(super) fn next(self) -> io::Result<Self> {
        Ok(Self { number: self.number + 1, nonce: random()?, rules: RULES, ..self })
    }

    /// Whether this start has everything that `known` promised, that is, it is the same start or a
    /// later one with the same directory.
    pub(super) fn continues(self, known: Self) -> bool {
        self == known || self.directory == known.directory && self.number > known.number
    }

    /// Whether this start must be recorded in place of `known`.
    pub(super) fn supersedes(self, known: Self) -> bool {
        self.continues(known) && (self != known || self.rules > known.rules)
    }

    /// The latest rules that both the started release and this release support.
    pub(super) fn rules(self) -> Rules {
        Rules::of_member(self.rules)
    }

    /// Whether both belong to the same directory, or to copies of it.
    pub(super) fn shares_directory(self, other: Self) -> bool {
        self.directory == other.directory
    }
}

fn random() -> io::Result<u64> {
    getrandom::u64().map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_later_starts_of_the_same_folder_continue_a_known_one() {
        let first = Incarnation::first().unwrap();
        let second = first.next().unwrap();
        assert!(first.continues(first) && second.continues(first));
        assert!(!first.continues(second), "an old copy");
        assert!(!first.next().unwrap().continues(second), "the next start of an old copy");
        assert!(!Incarnation::first().unwrap().continues(first), "an empty folder");
    }

    #[test]
    fn the_rules_of_a_start_are_recorded_once_a_leader_knows_them() {
        let start = Incarnation::first().unwrap();
        let by_old_leader = Incarnation { rules: 0, ..start };
        assert!(start == by_old_leader && start.continues(by_old_leader));
        assert!(start.supersedes(by_old_leader) && by_old_leader.rules() == Rules::default());
        assert!(!start.supersedes(start) && start.rules() == Rules::LATEST);
        assert!(start.next().unwrap().supersedes(start));
    }
}
