//! The state derived from the file store's log: which transaction holds each key, and which
//! transactions have committed.
//!
//! The ledger exists only in memory, and covers all stores of all journals under one root.
//! Invariants: a key is held by at most one open transaction; an entry for an unknown transaction
//! has no effect, because the start of the log is dropped after a snapshot; replaying the same
//! entries produces the same state.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::path::Path;
use std::sync::Arc;

use super::entry::{Entry, Manifest, TransactionName};
use super::key::{check_case, folded, ignores_case};
use super::takeover;
use crate::model::lock::Fence;
use crate::participants::key_value::KeyOperation;
use crate::protocol::fence;

/// The state of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum TransactionState {
    /// Unknown, aborted or forgotten.
    None,
    Prepared(Arc<Manifest>),
    /// The commit is decided, but the files may not be in place yet.
    Decided(Arc<Manifest>),
    Committed,
}

/// The state of all transactions under one root.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    keys: BTreeMap<String, TransactionName>,
    /// The transactions that hold keys.
    open: HashMap<TransactionName, Arc<Manifest>>,
    /// The open transactions whose commit is decided.
    decided: BTreeSet<TransactionName>,
    committed: HashSet<TransactionName>,
    /// The holds: entries of `open` that reserve keys which a stopped process may still delete.
    holds: BTreeSet<TransactionName>,
}

impl Ledger {
    /// Applies the next entry of the log.
    pub(super) fn apply(&mut self, entry: Entry) {
        match entry {
            Entry::Prepared(manifest) => {
                self.release(&manifest.name);
                let keys = manifest.keys.iter().map(|key| folded(key).into_owned());
                self.keys.extend(keys.map(|key| (key, manifest.name.clone())));
                if takeover::is_hold(&manifest.name) {
                    self.holds.insert(manifest.name.clone());
                }
                self.open.insert(manifest.name.clone(), Arc::new(manifest));
            }
            Entry::Decided { names } => {
                let known = names.into_iter().filter(|name| self.open.contains_key(name));
                self.decided.extend(known);
            }
            Entry::Committed { names } => {
                for name in names {
                    self.release(&name);
                    self.committed.insert(name);
                }
            }
            Entry::Aborted { names } => names.iter().for_each(|name| self.release(name)),
            Entry::Forgotten { names } => {
                for name in names {
                    self.committed.remove(&name);
                }
            }
            Entry::Replaced {} => {}
        }
    }

    fn release(&mut self, name: &TransactionName) {
        for key in self.open.remove(name).iter().flat_map(|manifest| &manifest.keys) {
            let key = &*folded(key);
            // The key may have been taken over by a hold.
            if self.keys.get(key) == Some(name) {
                self.keys.remove(key);
            }
        }
        self.decided.remove(name);
        self.holds.remove(name);
    }

    /// Returns the state of a transaction.
    pub(super) fn state(&self, name: &TransactionName) -> TransactionState {
        match self.open.get(name) {
            Some(manifest) if self.decided.contains(name) => {
                TransactionState::Decided(manifest.clone())
            }
            Some(manifest) => TransactionState::Prepared(manifest.clone()),
            None if self.committed.contains(name) => TransactionState::Committed,
            None => TransactionState::None,
        }
    }

    /// Returns the transaction that holds this key, or an ancestor or descendant of it.
    fn holder(&self, key: &str) -> Option<&TransactionName> {
        let key = &*folded(key);
        let above = key.match_indices('/').map(|(end, _)| &key[..end]);
        if let Some(holder) = above.chain([key]).find_map(|path| self.keys.get(path)) {
            return Some(holder);
        }
        let below = format!("{key}/");
        let (path, holder) = self.keys.range(below.clone()..).next()?;
        path.starts_with(&below).then_some(holder)
    }

    /// Checks that no open transaction holds one of the keys, an ancestor or descendant of one, or
    /// a conflicting lock.
    pub(super) fn check_free(
        &self,
        root: &Path,
        operations: &[KeyOperation<'_>],
        fences: &[Fence],
    ) -> Result<(), String> {
        for operation in operations {
            if let Some(holder) = self.holder(operation.key) {
                if takeover::is_hold(holder) {
                    return Err(operation.refuse(format_args!(
                        "{} was suspended while deleting this key, and would still delete the key \
                         if it resumed; resume or terminate that process, then try again",
                        holder.transaction
                    )));
                }
                return Err(operation.refuse(format_args!(
                    "the prepared transaction '{}' holds it (or a parent or child path); try \
                     again after that transaction finishes",
                    holder.transaction
                )));
            }
        }
        if ignores_case(root) {
            check_case(operations, self.open().flat_map(|it| &it.keys).map(String::as_str))?;
        }
        if fences.is_empty() {
            return Ok(());
        }
        for manifest in self.open.values() {
            if let Some(conflict) = fence::conflicting_fence(fences, &manifest.fences) {
                return Err(fence::describe_conflict(conflict, &manifest.name.transaction));
            }
        }
        Ok(())
    }

    /// The transactions that hold keys.
    pub(super) fn open(&self) -> impl Iterator<Item = &Manifest> {
        self.open.values().map(|manifest| &**manifest)
    }

    /// The holds. Each is an open transaction that reserves the keys a stopped process may still
    /// delete.
    pub(super) fn holds(&self) -> &BTreeSet<TransactionName> {
        &self.holds
    }

    /// The transactions whose files may not be in place yet.
    pub(super) fn decided(&self) -> Vec<Arc<Manifest>> {
        self.decided.iter().filter_map(|name| self.open.get(name)).cloned().collect()
    }

    /// Returns entries that reproduce the current state.
    pub(super) fn snapshot(&self) -> Vec<Entry> {
        let mut entries: Vec<Entry> = self.open().cloned().map(Entry::Prepared).collect();
        let names = |names: Vec<TransactionName>| (!names.is_empty()).then_some(names);
        let decided = self.decided.iter().cloned().collect();
        entries.extend(names(decided).map(|names| Entry::Decided { names }));
        let committed = names(self.committed.iter().cloned().collect());
        entries.extend(committed.map(|names| Entry::Committed { names }));
        entries
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(transaction: &str) -> TransactionName {
        TransactionName { store: "c/s".to_owned(), transaction: transaction.to_owned() }
    }

    fn prepared(transaction: &str, key: &str) -> Entry {
        Entry::Prepared(Manifest {
            name: name(transaction),
            effects: Vec::new(),
            contents: Vec::new(),
            keys: vec![key.to_owned()],
            fences: Vec::new(),
        })
    }

    #[test]
    fn a_snapshot_gives_the_same_state_behind_any_end_of_the_history() {
        let names = |transaction: &str| vec![name(transaction)];
        let history = [
            prepared("open", "a"),
            prepared("decided", "b"),
            Entry::Decided { names: names("decided") },
            prepared("over", "c"),
            Entry::Decided { names: names("over") },
            Entry::Committed { names: names("over") },
            prepared("forgotten", "c"),
            Entry::Committed { names: names("forgotten") },
            Entry::Forgotten { names: names("forgotten") },
            prepared("aborted", "d"),
            Entry::Aborted { names: names("aborted") },
        ];
        let mut whole = Ledger::default();
        history.iter().cloned().for_each(|entry| whole.apply(entry));
        // A process that starts late reads the end of the history, from anywhere, and the snapshot.
        for begin in 0..=history.len() {
            let mut late = Ledger::default();
            let rest = history[begin..].iter().cloned();
            rest.chain(whole.snapshot()).for_each(|entry| late.apply(entry));
            for transaction in ["open", "decided", "over", "forgotten", "aborted"] {
                let name = name(transaction);
                assert_eq!(late.state(&name), whole.state(&name), "{begin} {transaction}");
            }
            for key in ["a", "b", "c", "d", "a/below"] {
                assert_eq!(late.holder(key), whole.holder(key), "{begin} {key}");
            }
        }
    }
}
