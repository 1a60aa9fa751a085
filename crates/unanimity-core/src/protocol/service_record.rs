//! What each live service records about its lock manager, and what follows if two records differ.
//!
//! Invariant: of two services with different managers, exactly one stops, and only for the stores
//! that they have in common.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::model::ids::StoreName;
use crate::model::time::Timestamp;

/// The record of a service, stored as JSON. Later versions may only add fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceRecord {
    /// The version of this format.
    pub format: u32,
    /// Tells the services of one process apart.
    pub id: String,
    /// The host and the process id.
    #[serde(rename = "process")]
    pub name: String,
    /// "journal", "postgres", "raft", "zookeeper" or "local".
    pub kind: String,
    /// The lock manager, for messages.
    pub label: String,
    /// Its server, without a password.
    pub address: Option<String>,
    /// Its root node in ZooKeeper, or the identity of a local manager.
    pub root: Option<String>,
    /// The identity of its lock table, once it has connected. Addresses can have many spellings.
    pub space: Option<String>,
    /// Whether the program has named no lock manager.
    pub is_default: bool,
    /// When the service started.
    #[serde(default)]
    pub started_at: Timestamp,
    /// The stores that other processes can have too, each with its creation time if it has one.
    pub stores: BTreeMap<StoreName, Option<Timestamp>>,
    /// The dependencies that it cannot reach (`stepping_aside`).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lacks: Vec<String>,
}

impl ServiceRecord {
    /// Whether the two services are known not to see each other's locks.
    pub fn has_other_locks_than(&self, other: &Self) -> bool {
        let spaces = self.space.as_ref().zip(other.space.as_ref());
        self.kind != other.kind
            || self.kind == "local" && self.name != other.name
            || spaces.map_or(self.root != other.root, |(own, theirs)| !is_same_space(own, theirs))
    }

    /// The stores for which this service must not use its locks while `other` is running.
    pub fn stores_protected_by(&self, other: &Self) -> Vec<&StoreName> {
        // A shared manager that a program has named comes first, and otherwise the earlier one.
        let rank = |it: &Self| (it.is_default || it.kind == "local", it.started_at);
        let must_yield = (rank(self), &self.id) > (rank(other), &other.id);
        if !must_yield || !self.has_other_locks_than(other) {
            return Vec::new();
        }
        let common = self.stores.iter().filter(|(name, created_at)| {
            let theirs = other.stores.get(*name);
            theirs.is_some_and(|theirs| created_at.zip(*theirs).is_none_or(|(a, b)| a == b))
        });
        common.map(|(name, _)| name).collect()
    }

    /// Says which two lock managers are in use, and how to use one.
    pub fn describe_difference(&self, other: &Self) -> String {
        format!(
            "the service in process {} uses {}, but this service uses {}, so they do not see each \
             other's locks; pass the same lock_manager= to both, or set lock_manager.backend in \
             their configuration",
            other.name, other.label, self.label
        )
    }
}

/// A role that may not read its server's identity leaves out the last part of the space.
fn is_same_space(one: &str, other: &str) -> bool {
    one.split('-').zip(other.split('-')).all(|(a, b)| a == b)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_or_else_the_later_manager_stops_on_a_common_store() {
        let stored = r#"{"format":1,"id":"1","process":"web:7","kind":"postgres","label":"x",
            "address":"postgresql://db/locks","root":null,"space":"1-2-3","is_default":false,
            "stores":{"files":5,"index":null}}"#;
        let named: ServiceRecord = serde_json::from_str(stored).unwrap();
        let protected = |changes: &[(&str, &str)]| {
            let own = changes.iter().fold(stored.to_owned(), |it, (old, new)| it.replace(old, new));
            serde_json::from_str::<ServiceRecord>(&own).unwrap().stores_protected_by(&named).len()
        };
        let default = ("false", "true");
        let elsewhere = ("1-2-3", "1-2-4");
        assert_eq!(protected(&[default, elsewhere]), 2);
        assert_eq!(protected(&[default, elsewhere, (":5", ":6")]), 1);
        assert_eq!(protected(&[default, ("//db", "//10.0.0.1")]), 0);
        assert_eq!(protected(&[default, ("\"postgres\"", "\"local\"")]), 2);
        assert_eq!(protected(&[default, ("1-2-3", "1-2")]), 0);
        let (later, earlier) = (r#""started_at":1,"root""#, r#""started_at":-1,"root""#);
        assert_eq!(protected(&[elsewhere, ("\"root\"", later)]), 2);
        assert_eq!(protected(&[elsewhere, ("\"root\"", earlier)]), 0);
    }
}
