//! Records indexed by name and by slot number, so that each lock table step needs only a few
//! lookups.
//!
//! Invariants: a slot belongs to one name while its record is in use, and a name may have several.
//! An unused record keeps its memory for reuse, and stays readable until another name is added.
//! Records are iterated in slot order, which is deterministic, and never in hash map order, which
//! is not.

use std::borrow::Borrow;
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
    /// The further records of the names that have several.
    namesakes: HashMap<R::Name, BTreeSet<Slot>, RandomState>,
    records: Vec<R>,
    spare: Vec<Slot>,
}

impl<R: Record> Registry<R> {
    pub(super) fn new() -> Self {
        let (by_name, namesakes) = (HashMap::default(), HashMap::default());
        Self { by_name, namesakes, records: Vec::new(), spare: Vec::new() }
    }

    pub(super) fn find(&self, name: &str) -> Option<Slot> {
        self.by_name.get(name).copied()
    }

    /// All records with a name, in no particular order.
    pub(super) fn find_all(&self, name: &str) -> impl Iterator<Item = Slot> {
        let first = self.find(name);
        let others =
            first.filter(|_| !self.namesakes.is_empty()).and_then(|_| self.namesakes.get(name));
        first.into_iter().chain(others.into_iter().flatten().copied())
    }

    /// Finds the record for a name, adding an empty one if necessary.
    pub(super) fn find_or_add(&mut self, name: &R::Name) -> Slot {
        self.find(name.borrow()).unwrap_or_else(|| self.add(name))
    }

    /// Adds an empty record, even if another one has the name.
    pub(super) fn add(&mut self, name: &R::Name) -> Slot {
        // Shrink here rather than when the last record is removed, because the caller may still be
        // reading that record.
        if self.by_name.is_empty() && self.records.len() > SPARE_MAX {
            *self = Self::new();
        }
        let slot = if let Some(slot) = self.spare.pop() {
            self.records[slot.0 as usize].rename(name.clone());
            slot
        } else {
            let number = u32::try_from(self.records.len());
            self.records.push(R::new(name.clone()));
            Slot(number.expect("memory runs out long before four billion records"))
        };
        self.index_name(name, slot);
        slot
    }

    fn index_name(&mut self, name: &R::Name, slot: Slot) {
        if *self.by_name.entry(name.clone()).or_insert(slot) != slot {
            self.namesakes.entry(name.clone()).or_default().insert(slot);
        }
    }

    /// Frees the record's slot if the record is empty.
    pub(super) fn remove_if_empty(&mut self, slot: Slot) {
        if !self[slot].is_empty() {
            return;
        }
        let name = self.records[slot.0 as usize].name();
        let Some(first) = self.by_name.get_mut::<R::Name>(name) else { return };
        let is_removed = match self.namesakes.get_mut::<R::Name>(name) {
            None => *first == slot && self.by_name.remove::<R::Name>(name).is_some(),
            Some(others) => {
                let is_removed = *first == slot || others.remove(&slot);
                if *first == slot {
                    *first = others.pop_first().expect("no set of namesakes is empty");
                }
                if others.is_empty() {
                    self.namesakes.remove::<R::Name>(name);
                }
                is_removed
            }
        };
        if is_removed {
            self.spare.push(slot);
        }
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
        let mut registry = Self::new();
        for (slot, record) in (0..).map(Slot).zip(&records).filter(|it| !unused.contains(&it.0)) {
            registry.index_name(record.name(), slot);
        }
        Ok(Self { records, spare, ..registry })
    }
}
