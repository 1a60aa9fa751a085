//! Stores each large value of a run once, however many calls it passes through.
//!
//! A list, map or string that starts like an earlier one is stored as that reference plus the
//! remainder, so a growing conversation takes linear space. `index` finds what is stored, by the
//! `digests` of values and the `prefixes` of strings. `compact` has packed floats and references
//! to arguments. Invariant: a value is rebuilt exactly, including the order of its keys.

mod compact;
mod digests;
mod index;
mod known_texts;
mod prefixes;

use std::sync::Arc;

pub use compact::resolve_arguments;
pub(crate) use index::ValueIndex;

use crate::model::value::{Text, Typed, Value};
use crate::model::workflow::history::{Definition, Stored, ValueNumber};

/// Smaller values cost less to repeat than to refer to.
const SHARED_BYTES_MIN: usize = 512;

pub(super) type Digest = [u8; 32];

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
            Definition::Whole(value) | Definition::Collection { rest: value, .. } => value.weight(),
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
            Definition::Whole(value) => value.unpacked().into_owned(),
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
                let mut rest = rest.unpacked().into_owned();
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
    // This saves a call for each number of an embedding.
    !matches!(value, Value::Float(_)) && value.weighs_over(SHARED_BYTES_MIN)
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
