//! The write set of a transaction and the read set of a reader, as comparable digests.
//!
//! Invariant: if a transaction changes something that a reader reads, their sets share a digest. A
//! hash collision only causes an unnecessary retry.
//!
//! A store commits its part of a transaction atomically. So a reader of one snapshot of a store
//! ignores changes to unknown keys there, unless the transaction changes another of its stores.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use crate::model::ids::StoreName;
use crate::model::key::Keys;
use crate::model::request::CoordinationRequest;

/// A transaction's write set.
pub type Names = Arc<[u64]>;

#[derive(Hash)]
enum Name<'a> {
    /// A key in a store.
    Key(&'a str, &'a str),
    /// A change to unknown keys in a store.
    UnknownKeys(&'a str),
    /// Any change to a store.
    Any(&'a str),
}

impl Name<'_> {
    fn digest(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.hash(&mut hasher);
        hasher.finish()
    }
}

/// The target of an operation.
pub struct ChangedName<'a> {
    /// The store.
    pub store: &'a str,
    /// The keys. Without any name, the operation may change anything in the store.
    pub keys: Keys<'a>,
    /// See [`crate::model::operation::Operation::listed_as`].
    pub listed_as: Option<&'a str>,
    /// Whether the operation is read-only.
    pub is_read: bool,
}

/// The write set of a request.
pub fn changed(request: &CoordinationRequest) -> Names {
    let operations = request.operations.iter().map(|operation| ChangedName {
        store: operation.store.as_str(),
        keys: operation.keys(),
        listed_as: operation.listed_as(),
        is_read: operation.is_read(),
    });
    names_of(request.stores.iter().map(StoreName::as_str), &operations.collect::<Vec<_>>())
}

/// The write set of these operations. A store without operations may have changed anywhere, because
/// its statements ran on the caller's own connection.
pub fn names_of<'a>(
    stores: impl Iterator<Item = &'a str>,
    operations: &[ChangedName<'_>],
) -> Names {
    let mut names = Vec::with_capacity(2 * operations.len());
    for operation in operations.iter().filter(|operation| !operation.is_read) {
        let store = operation.store;
        names.extend(operation.keys.clone().names().map(|key| Name::Key(store, &key).digest()));
        names.extend(operation.listed_as.map(|name| Name::Key(store, name).digest()));
        if operation.keys.is_empty() && operation.listed_as.is_none() {
            names.push(Name::UnknownKeys(store).digest());
        }
        names.push(Name::Any(store).digest());
    }
    for store in stores.filter(|store| operations.iter().all(|it| it.store != *store)) {
        names.extend([Name::UnknownKeys(store).digest(), Name::Any(store).digest()]);
    }
    names.sort_unstable();
    names.dedup();
    names.into()
}

/// A reader's read set: individual keys, or entire stores.
#[derive(Clone, Debug, Default)]
pub struct ReadSet {
    stores: BTreeMap<u64, StoreName>,
    /// The digest of any change to each of the stores.
    any_change: BTreeMap<u64, StoreName>,
    /// The digests of unknown keys in the stores that were read from one snapshot.
    in_snapshots: Vec<u64>,
}

impl ReadSet {
    /// Adds keys in a store.
    pub fn add_keys<'a>(&mut self, store: &StoreName, keys: impl IntoIterator<Item = &'a str>) {
        let name = store.as_str();
        self.any_change.insert(Name::Any(name).digest(), store.clone());
        self.stores.insert(Name::UnknownKeys(name).digest(), store.clone());
        for key in keys {
            self.stores.insert(Name::Key(name, key).digest(), store.clone());
        }
    }

    /// Adds an entire store.
    pub fn add_store(&mut self, store: &StoreName) {
        let digest = Name::Any(store.as_str()).digest();
        self.stores.insert(digest, store.clone());
        self.any_change.insert(digest, store.clone());
    }

    /// Notes that all reads of a store came from one snapshot.
    pub fn note_snapshot(&mut self, store: &StoreName) {
        self.in_snapshots.push(Name::UnknownKeys(store.as_str()).digest());
    }

    /// A store in which this read set overlaps the write set `changed`, if any.
    pub fn overlap_with(&self, changed: &[u64]) -> Option<&StoreName> {
        let changes_another = |store: &StoreName| {
            changed.iter().filter_map(|name| self.any_change.get(name)).any(|it| it != store)
        };
        changed.iter().find_map(|name| {
            let store = self.stores.get(name)?;
            (!self.in_snapshots.contains(name) || changes_another(store)).then_some(store)
        })
    }

    /// The stores, possibly with duplicates.
    pub fn stores(&self) -> impl Iterator<Item = &StoreName> {
        self.stores.values()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::request::RequestParts;
    use crate::model::value::Value;

    fn names(operations: &[&[(&str, &str)]]) -> Names {
        let operation = |fields: &&[(&str, &str)]| {
            let fields = fields.iter().chain(&[("type", "put")]);
            Value::Map(fields.map(|(key, text)| ((*key).into(), Value::from(*text))).collect())
        };
        let request = CoordinationRequest::check(RequestParts {
            id: "c".into(),
            kind: "two_phase_commit".into(),
            stores: vec!["a".into(), "b".into()],
            operations: operations.iter().map(operation).collect(),
            timeout_seconds: 1.0,
            consistency: "strong".into(),
            metadata: Value::Map(Vec::new()),
        });
        changed(&request.unwrap())
    }

    fn store(name: &str) -> StoreName {
        StoreName::new(name).unwrap()
    }

    #[test]
    fn a_reader_meets_who_changes_its_keys_or_unknown_ones() {
        let of_key = |key: &str| {
            let mut set = ReadSet::default();
            set.add_keys(&store("a"), [key]);
            set
        };
        let mut whole = ReadSet::default();
        whole.add_store(&store("a"));
        let read = [("store", "b"), ("key", "k"), ("access", "read")];
        let keyed = names(&[&[("store", "a"), ("key", "k")], &read]);
        assert_eq!(of_key("k").overlap_with(&keyed), Some(&store("a")));
        assert_eq!(of_key("j").overlap_with(&keyed), None);
        assert_eq!(whole.overlap_with(&keyed), Some(&store("a")));
        let named = names(&[&[("store", "a"), ("listed_as", "k")], &read]);
        assert_eq!(named, keyed);
        let unkeyed = names(&[&[("store", "a")], &read]);
        assert_eq!(of_key("j").overlap_with(&unkeyed), Some(&store("a")));
        let only_read = names(&[&[("store", "a"), ("key", "k"), ("access", "read")], &read]);
        assert_eq!(of_key("k").overlap_with(&only_read), None);
        assert_eq!(whole.overlap_with(&only_read), None);
    }

    #[test]
    fn a_snapshot_hides_unknown_keys_unless_another_store_of_the_reader_changes() {
        let mut set = ReadSet::default();
        set.add_keys(&store("a"), ["k"]);
        set.note_snapshot(&store("a"));
        let read = [("store", "b"), ("key", "j"), ("access", "read")];
        let local = names(&[&[("store", "a")], &read]);
        let both = names(&[&[("store", "a")], &[("store", "b"), ("key", "j")]]);
        let keyed = names(&[&[("store", "a"), ("key", "k")], &read]);
        assert_eq!(set.overlap_with(&both), None);
        assert_eq!(set.overlap_with(&keyed), Some(&store("a")));
        set.add_keys(&store("b"), ["k"]);
        assert_eq!(set.overlap_with(&local), None);
        assert_eq!(set.overlap_with(&both), Some(&store("a")));
    }

    #[test]
    fn a_store_without_operations_may_have_changed_anywhere() {
        let enlisted = names(&[&[("store", "b"), ("key", "k")]]);
        let mut set = ReadSet::default();
        set.add_keys(&store("a"), ["k"]);
        assert_eq!(set.overlap_with(&enlisted), Some(&store("a")));
    }
}
