//! Remembers the data of the members that the membership has not recorded yet.
//!
//! A member that has missed the bootstrap, or belongs to a restored cluster, votes and acknowledges
//! entries before its incarnation is recorded. Invariant: this node counts no such promise until
//! the member's incarnation is on this node's disk, so a restart does not hide a loss of data.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Mutex;

use crate::base::sync::lock;
use crate::consensus::raft::error::RaftError;
use crate::consensus::raft::identity::Identity;
use crate::consensus::raft::incarnation::Incarnation;

/// The first incarnation that this node has met of each such member, by id.
#[derive(Default)]
pub(in crate::consensus::raft) struct FirstContacts {
    /// `None` if this node has no data directory.
    place: Option<(Identity, PathBuf)>,
    known: Mutex<BTreeMap<String, Incarnation>>,
}

impl FirstContacts {
    pub(super) fn open(identity: Identity, folder: PathBuf) -> Result<Self, RaftError> {
        let known = Mutex::new(identity.first_contacts(&folder)?);
        Ok(Self { place: Some((identity, folder)), known })
    }

    pub(in crate::consensus::raft) fn of(&self, id: &str) -> Option<Incarnation> {
        lock(&self.known).get(id).copied()
    }

    /// Stores a member's incarnation, unless it has one, and returns the stored one. This blocks
    /// for one write per member, which therefore cannot outlast the node's lock on its directory.
    pub(in crate::consensus::raft) fn note(
        &self,
        id: &str,
        incarnation: Incarnation,
    ) -> Result<Incarnation, RaftError> {
        let mut known = lock(&self.known);
        if let Some(first) = known.get(id) {
            return Ok(*first);
        }
        if let Some((identity, folder)) = &self.place {
            identity.add_first_contact(folder, id, incarnation)?;
        }
        known.insert(id.to_owned(), incarnation);
        Ok(incarnation)
    }
}
