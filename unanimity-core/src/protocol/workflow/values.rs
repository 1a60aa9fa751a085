//! Stores each large value of a run once, however many calls it passes through.
//!
//! Values are identified by their SHA-256 digest. A list, map or string that starts with an earlier
//! one is stored as that reference plus the remainder, so a growing conversation takes linear
//! space. Invariant: a value is rebuilt exactly, including the order of its keys.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use sha2::{Digest as _, Sha256};

use crate::model::value::{Text, Typed, Value};
use crate::model::workflow::history::{Definition, Entry, Stored, ValueNumber};

/// Smaller values cost less to repeat than to refer to.
const SHARED_BYTES_MIN: usize = 512;
/// How many of the latest strings are compared with the start of a new one.
const RECENT_TEXTS: usize = 16;
/// A string repeats this many bytes of its base. An erasure searches the stored text, and would
/// otherwise miss a name that begins in the base and ends in the remainder.
const TEXT_OVERLAP: usize = 256;

/// Terminators in the input of a digest. UTF-8 contains neither.
const END_OF_TEXT: u8 = 0xff;
const END_OF_ITEMS: u8 = 0xfe;

pub(super) type Digest = [u8; 32];
/// The state of a hash after this many items of a collection, or bytes of a string.
type Prefix = (Sha256, usize);

/// The shared values of a run, by number.
#[derive(Clone, Debug, Default)]
pub struct Values {
    /// `None` for a definition that was dropped to save memory.
    definitions: Vec<Option<Arc<Definition>>>,
    bytes: usize,
    is_incomplete: bool,
}

impl Values {
    pub(crate) fn define(&mut self, definition: &Definition) {
        self.bytes += match definition {
            Definition::Whole(value) | Definition::Collection { rest: value, .. } => weight(value),
            Definition::Text { rest, .. } => rest.len(),
            Definition::Typed { .. } => 0,
        };
        self.definitions.push(Some(Arc::new(definition.clone())));
    }

    /// Whether no definition has been dropped.
    pub(crate) fn is_complete(&self) -> bool {
        !self.is_incomplete
    }

    /// The approximate size of the definitions in memory.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Drops all definitions. They can be read from the journal again.
    pub(crate) fn drop_all(&mut self) {
        self.definitions.iter_mut().rev().take_while(|it| it.is_some()).for_each(|it| *it = None);
        (self.bytes, self.is_incomplete) = (0, true);
    }

    /// Restores the dropped definitions from an earlier state of the same history.
    pub(crate) fn restore(&mut self, read: Self) {
        for (own, read) in self.definitions.iter_mut().zip(read.definitions) {
            *own = read;
        }
        self.bytes += read.bytes;
        self.is_incomplete = self.definitions.iter().any(Option::is_none);
    }

    /// Rebuilds a value. Returns `None` if a definition is missing or malformed.
    pub fn get(&self, stored: &Stored) -> Option<Value> {
        match stored {
            Stored::Inline(value) => Some(value.clone()),
            Stored::Shared(number) => self.shared(*number),
        }
    }

    fn shared(&self, mut number: ValueNumber) -> Option<Value> {
        // Follow the bases in a loop, because a chain can be as long as the run.
        let mut chain = Vec::new();
        loop {
            let definition = self.definitions.get(number as usize)?.as_deref()?;
            chain.push((number, definition));
            match definition {
                Definition::Collection { base: Some(base), .. } | Definition::Text { base, .. } => {
                    number = earlier(*base, number)?;
                }
                _ => break,
            }
        }
        let mut value = Value::Null;
        for (number, definition) in chain.into_iter().rev() {
            value = self.extended(value, number, definition)?;
        }
        Some(value)
    }

    fn extended(&self, base: Value, own: ValueNumber, definition: &Definition) -> Option<Value> {
        Some(match definition {
            Definition::Whole(value) => value.clone(),
            Definition::Typed { tag, value } => {
                let value = self.shared(earlier(*value, own)?)?;
                Value::Typed(Box::new(Typed { tag: tag.clone(), value }))
            }
            Definition::Text { keep, rest, .. } => {
                let Value::Text(mut text) = base else { return None };
                text.is_char_boundary(*keep).then(|| text.truncate(*keep))?;
                text.push_str(rest);
                Value::Text(text)
            }
            Definition::Collection { rest, shared, .. } => {
                let mut rest = rest.clone();
                for (index, number) in shared {
                    *item_mut(&mut rest, *index)? = self.shared(earlier(*number, own)?)?;
                }
                match (base, rest) {
                    (Value::Null, rest) => rest,
                    (Value::List(mut all), Value::List(rest)) => {
                        all.extend(rest);
                        Value::List(all)
                    }
                    (Value::Map(mut all), Value::Map(rest)) => {
                        all.extend(rest);
                        Value::Map(all)
                    }
                    _ => return None,
                }
            }
        })
    }
}

/// Rejects a reference that could form a cycle, which only a damaged history contains.
fn earlier(reference: ValueNumber, own: ValueNumber) -> Option<ValueNumber> {
    (reference < own).then_some(reference)
}

/// Finds the values that a run has already stored.
///
/// Its digests are never stored. They cover a shared part by its number, so each byte of a value is
/// hashed once, however deeply it is nested.
#[derive(Clone, Debug, Default)]
pub(crate) struct ValueIndex {
    numbers: BTreeMap<Digest, ValueNumber>,
    next: ValueNumber,
    /// The lengths of the latest strings.
    text_lengths: VecDeque<usize>,
    /// The lengths of all collections.
    item_counts: BTreeSet<usize>,
}

impl ValueIndex {
    /// Indexes the values of a history that was read from the journal.
    pub(crate) fn of(values: &Values) -> Self {
        let mut index = Self::default();
        // The latest string, which the next one usually extends.
        let mut latest: Option<(ValueNumber, Value)> = None;
        let mut collections: BTreeMap<ValueNumber, Prefix> = BTreeMap::new();
        for (number, definition) in (0..).zip(&values.definitions) {
            let digest = match definition.as_deref() {
                Some(Definition::Collection { base, rest, shared }) => {
                    let start = match base {
                        Some(base) => collections.get(base).cloned(),
                        None => Some(empty_prefix(rest)),
                    };
                    start.map(|mut all| {
                        hash_items(&mut all, rest, shared, |_| ());
                        index.item_counts.insert(all.1);
                        collections.insert(number, all.clone());
                        finished(all.0)
                    })
                }
                Some(Definition::Typed { tag, value }) => Some(typed_digest(tag, *value)),
                Some(Definition::Whole(value)) => {
                    index.note_text(value);
                    Some(whole_digest(value))
                }
                Some(definition @ Definition::Text { base, .. }) => {
                    let text = match latest.take() {
                        Some((last, text)) if last == *base => {
                            values.extended(text, number, definition)
                        }
                        _ => values.shared(number),
                    };
                    latest = text.map(|text| (number, text));
                    if let Some((_, text)) = &latest {
                        index.note_text(text);
                    }
                    latest.as_ref().map(|(_, text)| whole_digest(text))
                }
                None => None,
            };
            index.add(digest.unwrap_or_default());
        }
        index
    }

    fn add(&mut self, digest: Digest) -> ValueNumber {
        let number = self.next;
        self.next = number.saturating_add(1);
        self.numbers.insert(digest, number);
        number
    }

    fn note_text(&mut self, value: &Value) {
        if let Value::Text(text) = value {
            self.text_lengths.truncate(RECENT_TEXTS - 1);
            self.text_lengths.push_front(text.len());
        }
    }

    /// Returns the stored form of a value, and adds the definitions that it needs to `entries`.
    pub(crate) fn store(&mut self, value: &Value, entries: &mut Vec<Entry>) -> Stored {
        if is_large(value) {
            Stored::Shared(self.share(value, entries))
        } else {
            Stored::Inline(value.clone())
        }
    }

    fn share(&mut self, value: &Value, entries: &mut Vec<Entry>) -> ValueNumber {
        let first_new = self.next;
        let shared = self.share_parts(value, entries);
        let (digest, prefixes) = self.digest_and_prefixes(value, &shared);
        if let Some(number) = self.numbers.get(&digest) {
            return *number;
        }
        let base = prefixes.into_iter().rev().find_map(|(hasher, length)| {
            Some((earlier(*self.numbers.get(&finished(hasher))?, first_new)?, length))
        });
        self.note_text(value);
        self.item_counts.insert(items(value).count());
        entries.push(Entry::Value(definition_of(value, base, &shared)));
        self.add(digest)
    }

    /// Shares the large parts of a value, and returns their positions and numbers.
    fn share_parts(
        &mut self,
        value: &Value,
        entries: &mut Vec<Entry>,
    ) -> Vec<(usize, ValueNumber)> {
        let inner = match value {
            Value::Typed(typed) if typed.name() != "ndarray" => Some(&typed.value),
            _ => None,
        };
        let mut shared = Vec::new();
        for (index, part) in items(value).map(|(_, item)| item).chain(inner).enumerate() {
            if is_large(part) {
                shared.push((index, self.share(part, entries)));
            }
        }
        shared
    }

    /// The digest of a value, and its prefixes that are as long as a stored value, shortest first.
    fn digest_and_prefixes(
        &self,
        value: &Value,
        shared: &[(usize, ValueNumber)],
    ) -> (Digest, Vec<Prefix>) {
        let mut prefixes = Vec::new();
        let digest = match (value, shared) {
            (Value::List(_) | Value::Map(_), _) => {
                let mut all = empty_prefix(value);
                hash_items(&mut all, value, shared, |prefix| {
                    if prefix.1 > 0 && self.item_counts.contains(&prefix.1) {
                        prefixes.push(prefix.clone());
                    }
                });
                finished(all.0)
            }
            (Value::Text(text), _) => {
                let mut lengths: Vec<usize> = self.text_lengths.iter().copied().collect();
                lengths.retain(|length| *length < text.len());
                lengths.sort_unstable();
                let (mut hasher, mut hashed) = (Sha256::new_with_prefix([b's']), 0);
                for length in lengths {
                    hasher.update(&text.as_bytes()[hashed..length]);
                    hashed = length;
                    prefixes.push((hasher.clone().chain_update([END_OF_TEXT]), length));
                }
                finished(
                    hasher.chain_update(&text.as_bytes()[hashed..]).chain_update([END_OF_TEXT]),
                )
            }
            (Value::Typed(typed), [(_, inner)]) => typed_digest(&typed.tag, *inner),
            _ => whole_digest(value),
        };
        (digest, prefixes)
    }
}

/// Defines a value, given the stored value that it starts with, and its shared parts.
fn definition_of(
    value: &Value,
    base: Option<(ValueNumber, usize)>,
    shared: &[(usize, ValueNumber)],
) -> Definition {
    match (value, base, shared) {
        (Value::List(_) | Value::Map(_), ..) => {
            let skipped = base.map_or(0, |(_, length)| length);
            let rest = items(value).skip(skipped);
            let own = |item: &Value| if is_large(item) { Value::Null } else { item.clone() };
            let rest = match value {
                Value::Map(_) => Value::Map(rest.map(|(key, it)| (key.into(), own(it))).collect()),
                _ => Value::List(rest.map(|(_, item)| own(item)).collect()),
            };
            let shared = shared.iter().filter_map(|(at, it)| Some((at.checked_sub(skipped)?, *it)));
            Definition::Collection { base: base.map(|it| it.0), rest, shared: shared.collect() }
        }
        (Value::Typed(typed), _, [(_, inner)]) => {
            Definition::Typed { tag: typed.tag.clone(), value: *inner }
        }
        (Value::Text(text), Some((base, length)), _) => {
            let most = length.saturating_sub(TEXT_OVERLAP);
            let keep = (0..=most).rfind(|at| text.is_char_boundary(*at)).unwrap_or(0);
            Definition::Text { base, keep, rest: text[keep..].into() }
        }
        _ => Definition::Whole(value.clone()),
    }
}

/// The items of a list or a map. Those of a list have an empty key.
pub(super) fn items(value: &Value) -> impl Iterator<Item = (&str, &Value)> {
    let (list, map): (&[Value], &[(Text, Value)]) = match value {
        Value::List(list) => (list, &[]),
        Value::Map(map) => (&[], map),
        _ => (&[], &[]),
    };
    list.iter().map(|item| ("", item)).chain(map.iter().map(|(key, item)| (key.as_str(), item)))
}

fn item_mut(value: &mut Value, index: usize) -> Option<&mut Value> {
    match value {
        Value::List(list) => list.get_mut(index),
        Value::Map(map) => map.get_mut(index).map(|(_, item)| item),
        _ => None,
    }
}

fn is_large(value: &Value) -> bool {
    let mut left = SHARED_BYTES_MIN;
    !fits(value, &mut left)
}

/// Subtracts the weight of a value from `left`, and stops as soon as it does not fit.
fn fits(value: &Value, left: &mut usize) -> bool {
    let mut take = |bytes: usize| left.checked_sub(bytes).map(|rest| *left = rest).is_some();
    match value {
        Value::Text(text) => take(4 + text.len()),
        Value::Bytes(bytes) => take(4 + bytes.len()),
        Value::Typed(typed) => take(4 + typed.tag.len()) && fits(&typed.value, left),
        Value::List(_) | Value::Map(_) => {
            take(4)
                && items(value).all(|(key, item)| {
                    left.checked_sub(key.len()).map(|rest| *left = rest).is_some()
                        && fits(item, left)
                })
        }
        _ => take(8),
    }
}

/// The approximate size of a value in bytes.
pub(crate) fn weight(value: &Value) -> usize {
    let mut left = usize::MAX;
    fits(value, &mut left);
    usize::MAX - left
}

pub(super) fn scalar_bytes(value: &Value) -> Option<[u8; 9]> {
    let (kind, bits) = match value {
        Value::Null => (b'n', [0; 8]),
        Value::Bool(flag) => (b'f', [u8::from(*flag); 8]),
        Value::Int(number) => (b'i', number.to_le_bytes()),
        Value::Float(number) => (b'd', number.to_le_bytes()),
        _ => return None,
    };
    let mut bytes = [kind; 9];
    bytes[1..].copy_from_slice(&bits);
    Some(bytes)
}

fn finished(hasher: Sha256) -> Digest {
    hasher.finalize().into()
}

fn whole_digest(value: &Value) -> Digest {
    let mut hasher = Sha256::new();
    hash_value(&mut hasher, value);
    finished(hasher)
}

fn typed_digest(tag: &str, value: ValueNumber) -> Digest {
    finished(Sha256::new_with_prefix([b'T']).chain_update(value.to_le_bytes()).chain_update(tag))
}

fn empty_prefix(collection: &Value) -> Prefix {
    (Sha256::new_with_prefix(if matches!(collection, Value::Map(_)) { b"M" } else { b"L" }), 0)
}

/// Appends the items of a collection to a prefix, and calls `visit` before each.
fn hash_items(
    prefix: &mut Prefix,
    collection: &Value,
    shared: &[(usize, ValueNumber)],
    mut visit: impl FnMut(&Prefix),
) {
    let mut shared = shared.iter().peekable();
    for (index, (key, item)) in items(collection).enumerate() {
        visit(prefix);
        let (hasher, length) = &mut *prefix;
        *length += 1;
        hash_text(hasher, key);
        if let Some((_, number)) = shared.next_if(|(at, _)| *at == index) {
            hasher.update(b"#");
            hasher.update(number.to_le_bytes());
        } else {
            hash_value(hasher, item);
        }
    }
}

/// Hashes an encoding that is not a prefix of any other value's.
fn hash_value(hasher: &mut Sha256, value: &Value) {
    match value {
        Value::Text(text) => {
            hasher.update(b"s");
            hash_text(hasher, text);
        }
        Value::Bytes(bytes) => {
            hasher.update(b"b");
            hasher.update(bytes.len().to_le_bytes());
            hasher.update(bytes);
        }
        Value::Typed(typed) => {
            hasher.update(b"t");
            hash_text(hasher, &typed.tag);
            hash_value(hasher, &typed.value);
        }
        Value::List(_) | Value::Map(_) => {
            hasher.update(if matches!(value, Value::Map(_)) { b"m" } else { b"l" });
            for (key, item) in items(value) {
                hash_text(hasher, key);
                hash_value(hasher, item);
            }
            hasher.update([END_OF_ITEMS]);
        }
        scalar => hasher.update(scalar_bytes(scalar).unwrap_or_default()),
    }
}

fn hash_text(hasher: &mut Sha256, text: &str) {
    hasher.update(text);
    hasher.update([END_OF_TEXT]);
}
