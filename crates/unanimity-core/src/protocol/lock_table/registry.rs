//! Records indexed by name and by slot number, so that each lock table step needs only a few
//! lookups.
//!
//! Invariants: a slot belongs to one name while its record is in use. An unused record keeps its
//! memory for reuse, and stays readable until another name is added. Records are iterated in slot
//! order, which is deterministic, and never in hash map order, which is not.

use std::borrow::Borrow;
use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};
use std::hash::Hash;
use std::ops::{Index, IndexMut};

use foldhash::quality::RandomState;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The maximum number of unused records to keep when the registry is empty.
const SPARE_MAX: usize = 1_024;

/// The index of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Slot(u32);

/// An entry in a registry.
pub(super) trait Record {
    type Name: Clone + Eq + Hash + Borrow<str>;

    /// Creates an empty record.
    fn new(name: Self::Name) -> Self;

    fn name(&self) -> &Self::Name;

    /// Reuses an empty record under another name.
    fn rename(&mut self, name: Self::Name);

    fn is_empty(&self) -> bool;
}

#[derive(Clone, Debug)]
pub(super) struct Registry<R: Record> {
    /// Uses a fast hash, because each step hashes each name several times. The seed is random,
    /// because users choose the names.
    by_name: HashMap<R::Name, Slot, RandomState>,
    records: Vec<R>,
    spare: Vec<Slot>,
}

impl<R: Record> Registry<R> {
    pub(super) fn new() -> Self {
        Self { by_name: HashMap::default(), records: Vec::new(), spare: Vec::new() }
    }

    pub(super) fn find(&self, name: &str) -> Option<Slot> {
        self.by_name.get(name).copied()
    }

    /// Finds the record for a name, adding an empty one if necessary.
    pub(super) fn find_or_add(&mut self, name: &R::Name) -> Slot {
        // Shrink here rather than when the last record is removed, because the caller may still be
        // reading that record.
        if self.by_name.is_empty() && self.records.len() > SPARE_MAX {
            *self = Self::new();
        }
        let vacant = match self.by_name.entry(name.clone()) {
            Entry::Occupied(occupied) => return *occupied.get(),
            Entry::Vacant(vacant) => vacant,
        };
        let slot = if let Some(slot) = self.spare.pop() {
            self.records[slot.0 as usize].rename(name.clone());
            slot
        } else {
            let number = u32::try_from(self.records.len());
            self.records.push(R::new(name.clone()));
            Slot(number.expect("memory runs out long before four billion records"))
        };
        *vacant.insert(slot)
    }

    /// Frees the record's slot if the record is empty.
    pub(super) fn remove_if_empty(&mut self, slot: Slot) {
        if !self[slot].is_empty() {
            return;
        }
        let name = self.records[slot.0 as usize].name();
        if self.by_name.get::<R::Name>(name) != Some(&slot) {
            return;
        }
        self.by_name.remove::<R::Name>(name);
        self.spare.push(slot);
    }

    /// The records in use, in slot order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (Slot, &R)> {
        let numbered = (0..).map(Slot).zip(&self.records);
        numbered.filter(|(_, record)| !record.is_empty())
    }
}

impl<R: Record> Index<Slot> for Registry<R> {
    type Output = R;

    fn index(&self, slot: Slot) -> &R {
        &self.records[slot.0 as usize]
    }
}

impl<R: Record> IndexMut<Slot> for Registry<R> {
    fn index_mut(&mut self, slot: Slot) -> &mut R {
        &mut self.records[slot.0 as usize]
    }
}

/// Slot numbers are serialized too, because the order of effects depends on them.
impl<R: Record + Serialize> Serialize for Registry<R> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (&self.records, &self.spare).serialize(serializer)
    }
}

impl<'de, R: Record + Deserialize<'de>> Deserialize<'de> for Registry<R> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (records, spare): (Vec<R>, Vec<Slot>) = Deserialize::deserialize(deserializer)?;
        let unused: BTreeSet<Slot> = spare.iter().copied().collect();
        let numbered = (0..).map(Slot).zip(&records);
        let used = numbered.filter(|(slot, _)| !unused.contains(slot));
        let by_name = used.map(|(slot, record)| (record.name().clone(), slot)).collect();
        Ok(Self { by_name, records, spare })
    }
}
