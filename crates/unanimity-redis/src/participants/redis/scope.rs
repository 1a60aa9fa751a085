//! The names of the store's internal keys in Redis.
//!
//! All internal keys start with `unanimity:`, which data keys may not. A key that is specific to a
//! journal and store includes both names, prefixed with the length of the journal's, so that no two
//! scopes collide. Held keys, fencing tokens and the locks of prepared transactions are stored once
//! per database, so all services that use it see them, regardless of their data prefix. Invariant:
//! each (cluster, store, id) maps to exactly one holder string, and no two map to the same one.

use crate::model::ids::{ClusterId, CoordinationId, StoreName};
use crate::model::step::Work;
use crate::participants::EndedCoordination;

/// The prefix of all internal keys.
pub(super) const INTERNAL_PREFIX: &str = "unanimity:";
/// The key that holds the format version.
pub(super) const VERSION_KEY: &str = "unanimity:version";
/// The key that records when our first key was written, in microseconds.
pub(super) const CREATED_KEY: &str = "unanimity:created";
/// The key that `sync` writes and then waits to be flushed to disk.
pub(super) const SYNCED_KEY: &str = "unanimity:synced";

/// A key that never exists.
pub(super) const NO_KEY: &str = "unanimity:none";

/// The journal and store name under which a service has attached the store.
#[derive(Debug)]
pub(super) struct Scope {
    pub(super) cluster: ClusterId,
    pub(super) store: StoreName,
    text: String,
    /// The internal keys, in the order that the scripts expect.
    pub(super) keys: [String; 8],
}

impl Scope {
    pub(super) fn new(cluster: &ClusterId, store: &StoreName) -> Self {
        let text = format!("{}:{cluster}:{store}", cluster.as_str().len());
        let own = |what: &str| format!("{INTERNAL_PREFIX}{what}:{text}");
        let shared = |what: &str| format!("{INTERNAL_PREFIX}{what}");
        let keys = [
            own("prepared"),
            own("committed"),
            own("aborted"),
            shared("held"),
            shared("tokens"),
            shared("standing"),
            own("steps"),
            own("steps-by-time"),
        ];
        Self { cluster: cluster.clone(), store: store.clone(), text, keys }
    }

    /// The hash of prepared transactions, keyed by id.
    pub(super) fn prepared(&self) -> &str {
        &self.keys[0]
    }

    /// The sorted set of commit markers: ids, scored as `markers` describes.
    pub(super) fn committed(&self) -> &str {
        &self.keys[1]
    }

    /// The sorted set of aborted ids, scored by time.
    pub(super) fn aborted(&self) -> &str {
        &self.keys[2]
    }

    /// The hash of fencing tokens, keyed by `<mode>:<resource>`.
    pub(super) fn tokens(&self) -> &str {
        &self.keys[4]
    }

    /// The hash of barrier rows.
    pub(super) fn steps(&self) -> &str {
        &self.keys[6]
    }

    /// The sorted set of the barrier rows' fields, scored by time.
    pub(super) fn steps_by_time(&self) -> &str {
        &self.keys[7]
    }

    /// Returns the fields of all barrier rows that a coordination may have in this store.
    pub(super) fn rows(ended: &EndedCoordination) -> Vec<String> {
        let works = [Work::Execute, Work::Compensate];
        let rows = ended
            .operations
            .iter()
            .flat_map(|operation| works.map(|work| row(&ended.id, operation, work)));
        rows.collect()
    }

    /// Returns the string that identifies a transaction as the holder of a key. Ids never contain
    /// NUL.
    pub(super) fn holder(&self, id: &CoordinationId) -> String {
        format!("{id}\0{}", self.text)
    }
}

/// Returns the hash field of a barrier row.
pub(super) fn row(id: &CoordinationId, operation: &str, work: Work) -> String {
    format!("{}:{}:{id}:{operation}", work.as_str(), id.as_str().len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scopes_that_read_alike_have_names_of_their_own() {
        let scope = |cluster: &str, store: &str| {
            Scope::new(&ClusterId::new(cluster).unwrap(), &StoreName::new(store).unwrap())
        };
        let (one, other) = (scope("a:b", "c"), scope("a", "b:c"));
        assert_ne!(one.prepared(), other.prepared());
        assert_eq!(one.prepared(), "unanimity:prepared:3:a:b:c");
        assert_eq!(one.keys[3..6], other.keys[3..6]);
        let id = CoordinationId::new("t").unwrap();
        assert_ne!(one.holder(&id), other.holder(&id));
        assert!(one.keys.iter().all(|key| key.starts_with(INTERNAL_PREFIX)));
    }
}
