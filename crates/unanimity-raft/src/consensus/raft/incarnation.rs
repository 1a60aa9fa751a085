//! A node's incarnation, which identifies the copy of its data that participates in the cluster.
//!
//! A node whose disk was lost or restored from an old copy has forgotten votes and entries that it
//! promised to keep. To detect this, the replicated membership records each node's incarnation,
//! much as `KRaft` records the directory ids of its voters. This module is pure logic.

use std::io;

use serde::{Deserialize, Serialize};

/// One start of a node with a particular data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Incarnation {
    /// A random id, chosen when the directory is first used.
    directory: u64,
    /// The number of starts that the cluster has recorded.
    number: u64,
    /// Distinguishes two starts with the same number, one of which must come from an old copy.
    nonce: u64,
}

impl Incarnation {
    /// The first start with an empty directory.
    pub(super) fn first() -> io::Result<Self> {
        Ok(Self { directory: random()?, number: 1, nonce: random()? })
    }

    /// The start after this one.
    pub(super) fn next(self) -> io::Result<Self> {
        Ok(Self { number: self.number + 1, nonce: random()?, ..self })
    }

    /// Whether this start has everything that `known` promised, that is, it is the same start or a
    /// later one with the same directory.
    pub(super) fn continues(self, known: Self) -> bool {
        self == known || self.directory == known.directory && self.number > known.number
    }

    /// Whether this start must be recorded in place of `known`.
    pub(super) fn supersedes(self, known: Self) -> bool {
        self.continues(known) && self != known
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
}
