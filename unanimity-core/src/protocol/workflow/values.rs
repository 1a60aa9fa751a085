//! Stores each large value of a run once, however many calls it passes through.
//!
//! Values are identified by their SHA-256 digest. A list, map or string that starts with an earlier
//! one is stored as that reference plus the remainder, so a growing conversation takes linear
//! space. Invariant: a value is rebuilt exactly, including the order of its keys.

use std::collections::{BTreeMap, VecDeque};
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

type Digest = [u8; 32];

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
#[derive(Clone, Debug, Default)]
pub(crate) struct ValueIndex {
    numbers: BTreeMap<Digest, ValueNumber>,
    /// The digest of each value, by number.
    digests: Vec<Digest>,
    /// The lengths of the latest strings.
    text_lengths: VecDeque<usize>,
}

impl ValueIndex {
    /// Indexes the values of a history that was read from the journal.
    pub(crate) fn of(values: &Values) -> Self {
        let mut index = Self::default();
        // The latest string, which the next one usually extends.
        let mut latest: Option<(ValueNumber, Value)> = None;
        for (number, definition) in (0..).zip(&values.definitions) {
            let digest = match definition.as_deref() {
                Some(Definition::Collection { base, rest, shared }) => {
                    index.digest_of_collection(*base, rest, shared)
                }
                Some(Definition::Typed { tag, value }) => {
                    index.digests.get(*value as usize).map(|value| typed_digest(tag, value))
                }
                Some(Definition::Whole(value)) => {
                    index.note_text(value);
                    Some(digest(value))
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
                    latest.as_ref().map(|(_, text)| digest(text))
                }
                None => None,
            };
            index.add(digest.unwrap_or_default());
        }
        index
    }

    fn digest_of_collection(
        &self,
        base: Option<ValueNumber>,
        rest: &Value,
        shared: &[(usize, ValueNumber)],
    ) -> Option<Digest> {
        let known = |number: ValueNumber| self.digests.get(number as usize).copied();
        let mut running = base.map_or_else(|| Some(empty_digest(rest)), known)?;
        let mut shared = shared.iter().peekable();
        for (index, (key, item)) in items(rest).enumerate() {
            running = match shared.next_if(|(at, _)| *at == index) {
                Some((_, number)) => with_digest(&running, key, &known(*number)?),
                None => with_item(&running, key, item),
            };
        }
        Some(running)
    }

    fn add(&mut self, digest: Digest) -> ValueNumber {
        let number = ValueNumber::try_from(self.digests.len()).unwrap_or(ValueNumber::MAX);
        self.digests.push(digest);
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
        let (digest, base) = self.digest_and_base(value);
        if let Some(number) = self.numbers.get(&digest) {
            return *number;
        }
        let definition = match (value, base) {
            (Value::List(_) | Value::Map(_), base) => self.collection(value, base, entries),
            (Value::Typed(typed), _) if is_large(&typed.value) && typed.name() != "ndarray" => {
                Definition::Typed {
                    tag: typed.tag.clone(),
                    value: self.share(&typed.value, entries),
                }
            }
            (Value::Text(text), Some((base, length))) => {
                let most = length.saturating_sub(TEXT_OVERLAP);
                let keep = (0..=most).rfind(|at| text.is_char_boundary(*at)).unwrap_or(0);
                Definition::Text { base, keep, rest: text[keep..].into() }
            }
            _ => Definition::Whole(value.clone()),
        };
        self.note_text(value);
        entries.push(Entry::Value(definition));
        self.add(digest)
    }

    /// The digest of a value, and the longest stored value that it starts with, with its length.
    fn digest_and_base(&self, value: &Value) -> (Digest, Option<(ValueNumber, usize)>) {
        let mut base = None;
        let mut note = |digest: &Digest, length| {
            base = self.numbers.get(digest).map(|number| (*number, length)).or(base);
        };
        let whole = match value {
            Value::List(_) | Value::Map(_) => {
                let mut running = empty_digest(value);
                for (index, (key, item)) in items(value).enumerate() {
                    note(&running, index);
                    running = with_item(&running, key, item);
                }
                running
            }
            Value::Text(text) => {
                let mut lengths: Vec<usize> = self.text_lengths.iter().copied().collect();
                lengths.retain(|length| *length < text.len());
                lengths.sort_unstable();
                let (mut hasher, mut hashed) = (Sha256::new_with_prefix([b's']), 0);
                for length in lengths {
                    hasher.update(&text.as_bytes()[hashed..length]);
                    hashed = length;
                    note(&hasher.clone().finalize().into(), length);
                }
                hasher.chain_update(&text.as_bytes()[hashed..]).finalize().into()
            }
            other => digest(other),
        };
        (whole, base)
    }

    fn collection(
        &mut self,
        value: &Value,
        base: Option<(ValueNumber, usize)>,
        entries: &mut Vec<Entry>,
    ) -> Definition {
        let mut shared = Vec::new();
        let rest = items(value).skip(base.map_or(0, |(_, length)| length)).enumerate();
        let rest = rest.map(|(index, (key, item))| match self.store(item, entries) {
            Stored::Inline(item) => (key, item),
            Stored::Shared(number) => {
                shared.push((index, number));
                (key, Value::Null)
            }
        });
        let rest = match value {
            Value::Map(_) => Value::Map(rest.map(|(key, item)| (Text::from(key), item)).collect()),
            _ => Value::List(rest.map(|(_, item)| item).collect()),
        };
        Definition::Collection { base: base.map(|(number, _)| number), rest, shared }
    }
}

/// The items of a list or a map. Those of a list have an empty key.
fn items(value: &Value) -> impl Iterator<Item = (&str, &Value)> {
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

pub(crate) fn digest(value: &Value) -> Digest {
    match value {
        Value::List(_) | Value::Map(_) => items(value)
            .fold(empty_digest(value), |running, (key, item)| with_item(&running, key, item)),
        Value::Typed(typed) => typed_digest(&typed.tag, &digest(&typed.value)),
        Value::Text(text) => Sha256::new_with_prefix([b's']).chain_update(text).finalize().into(),
        Value::Bytes(bytes) => {
            Sha256::new_with_prefix([b'b']).chain_update(bytes).finalize().into()
        }
        scalar => Sha256::digest(scalar_bytes(scalar).unwrap_or_default()).into(),
    }
}

fn scalar_bytes(value: &Value) -> Option<[u8; 9]> {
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

fn typed_digest(tag: &str, value: &Digest) -> Digest {
    Sha256::new_with_prefix([b't']).chain_update(value).chain_update(tag).finalize().into()
}

fn empty_digest(collection: &Value) -> Digest {
    [if matches!(collection, Value::Map(_)) { b'm' } else { b'l' }; 32]
}

/// The digest of a collection with one more item. Each prefix of a collection therefore has the
/// digest that it would have as a complete value.
fn with_item(before: &Digest, key: &str, item: &Value) -> Digest {
    let Some(scalar) = scalar_bytes(item) else { return with_digest(before, key, &digest(item)) };
    let hasher = Sha256::new_with_prefix([b'c']).chain_update(before).chain_update(scalar);
    hasher.chain_update(key).finalize().into()
}

fn with_digest(before: &Digest, key: &str, item: &Digest) -> Digest {
    let hasher = Sha256::new_with_prefix([b'C']).chain_update(before).chain_update(item);
    hasher.chain_update(key).finalize().into()
}
