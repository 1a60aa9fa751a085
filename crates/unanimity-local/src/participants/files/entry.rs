//! The entries of the file store's log, and their encoding.
//!
//! Entries are JSON. File contents are stored outside the log, and entries refer to them by name.
//! Invariant: every version can read the entries of all earlier versions.

use serde::{Deserialize, Serialize};

use super::key;
use crate::model::lock::Fence;
use crate::model::value::Value;

/// A change to one key: a put or a delete.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Effect {
    pub(super) key: String,
    pub(super) is_put: bool,
}

impl Effect {
    /// The encoding used in barrier rows and in older manifests.
    pub(super) fn encode(&self) -> Value {
        Value::Map(vec![
            ("key".into(), Value::from(self.key.as_str())),
            ("type".into(), Value::from(if self.is_put { "put" } else { "delete" })),
        ])
    }

    pub(super) fn decode(value: &Value) -> Option<Self> {
        let is_put = match value.get("type")?.as_text()? {
            "put" => true,
            "delete" => false,
            _ => return None,
        };
        let key = value.get("key")?.as_text()?.to_owned();
        key::check_text(&key).ok()?;
        Some(Self { key, is_put })
    }
}

/// Identifies a transaction. It includes the store, because stores of several journals can share a
/// root and its log.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(super) struct TransactionName {
    /// The store's folder, relative to the root's metadata folder.
    pub(super) store: String,
    pub(super) transaction: String,
}

/// The changes and keys of a prepared transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) name: TransactionName,
    /// The changes, in order.
    pub(super) effects: Vec<Effect>,
    /// The path of each effect's staged content, relative to the metadata folder. `None` for a
    /// delete.
    pub(super) contents: Vec<Option<String>>,
    /// Every key that the transaction holds, including keys that it only checked.
    pub(super) keys: Vec<String>,
    /// The locks that the transaction was prepared under.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) fences: Vec<Fence>,
}

/// One entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "entry", rename_all = "snake_case")]
pub(super) enum Entry {
    /// The transaction is prepared and holds its keys.
    Prepared(Manifest),
    /// The transactions can no longer be aborted. Their files are about to be moved into place.
    Decided { names: Vec<TransactionName> },
    /// The files are in place and durable.
    Committed { names: Vec<TransactionName> },
    /// The transactions were rolled back.
    Aborted { names: Vec<TransactionName> },
    /// The commit markers of these transactions are no longer needed.
    Forgotten { names: Vec<TransactionName> },
    /// The log continues in another file, because a stopped process has this one open (see
    /// `takeover.rs`). Version 0.1.0 does not recognize this entry, so it fails once and then opens
    /// the new file.
    Replaced {},
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::lock::{LockMode, ResourceId};

    #[test]
    fn entries_read_as_they_were_written_and_bad_ones_are_refused() {
        let name = TransactionName { store: "c/s".to_owned(), transaction: "t\"é".to_owned() };
        let resource = ResourceId::new("files/a").unwrap();
        let manifest = Manifest {
            name: name.clone(),
            effects: vec![
                Effect { key: "a/b".to_owned(), is_put: true },
                Effect { key: "c".to_owned(), is_put: false },
            ],
            contents: vec![Some("c/s/staged/1-2".to_owned()), None],
            keys: vec!["a/b".to_owned(), "c".to_owned(), "d".to_owned()],
            fences: vec![Fence { resource, mode: LockMode::Exclusive, token: u64::MAX }],
        };
        let unlocked = Manifest { fences: Vec::new(), ..manifest.clone() };
        let names = vec![name];
        let entries = [
            Entry::Prepared(manifest),
            Entry::Prepared(unlocked),
            Entry::Decided { names: names.clone() },
            Entry::Committed { names: names.clone() },
            Entry::Aborted { names: names.clone() },
            Entry::Forgotten { names },
            Entry::Replaced {},
        ];
        for entry in entries {
            let mut bytes = Vec::new();
            serde_json::to_writer(&mut bytes, &entry).unwrap();
            assert_eq!(serde_json::from_slice::<Entry>(&bytes).unwrap(), entry);
            assert!(serde_json::from_slice::<Entry>(&bytes[..bytes.len() - 1]).is_err());
        }
        assert!(serde_json::from_slice::<Entry>(br#"{"entry":"unheard"}"#).is_err());
    }
}
