//! Large values that a journal omits and replaces with a digest.
//!
//! `{"$omitted": {"type": "str", "bytes": 9000, "sha256": "..."}}` is the placeholder for a string,
//! bytes, an array or a list of numbers. Other lists and maps keep their structure. The placeholder
//! is an ordinary map, so every version can display it, and `model::operation` rejects it in
//! requests. Strings and bytes are hashed by their raw content. Invariant: equal values have equal
//! digests, regardless of the key order of their maps.
//!
//! A two-phase commit needs no values after a crash, because it is aborted or delivered by id. A
//! repeated request is compared by digest.

use sha2::{Digest, Sha256};

use super::{Entry, Typed, Value};
use crate::model::ids::hex;

const OMITTED_KEY: &str = "$omitted";
const DIGEST_KEY: &str = "sha256";

impl Value {
    /// A copy in which everything larger than `most` bytes is replaced by a digest.
    #[must_use]
    pub fn omitting(&self, most: usize) -> Self {
        match self {
            Self::Map(_) if self.is_omitted() => self.clone(),
            Self::Map(entries) => {
                let omitting = |(key, value): &Entry| (key.clone(), value.omitting(most));
                Self::Map(entries.iter().map(omitting).collect())
            }
            Self::List(values) if !are_numbers(values) => {
                Self::List(values.iter().map(|value| value.omitting(most)).collect())
            }
            Self::Typed(typed) if is_non_numeric_tuple(typed) => {
                Typed { tag: typed.tag.clone(), value: typed.value.omitting(most) }.into()
            }
            large if large.content_bytes() > most => large.omitted(),
            small => small.clone(),
        }
    }

    /// The SHA-256 digest, in hexadecimal.
    pub(crate) fn digest(&self) -> String {
        if let Some(original) = self.floats().and_then(|floats| floats.original) {
            return original.to_owned();
        }
        let mut hasher = Sha256::new();
        match self {
            Self::Text(text) => hasher.update(text),
            Self::Bytes(bytes) => hasher.update(bytes),
            other => other.feed(&mut hasher),
        }
        hex(&hasher.finalize())
    }

    /// The placeholder that replaces this value when it is omitted.
    pub(crate) fn omitted(&self) -> Self {
        let bytes = i64::try_from(self.content_bytes()).unwrap_or(i64::MAX);
        let facts = vec![
            ("type".into(), self.kind().into()),
            ("bytes".into(), bytes.into()),
            (DIGEST_KEY.into(), self.digest().as_str().into()),
        ];
        Self::Map(vec![(OMITTED_KEY.into(), Self::Map(facts))])
    }

    pub(crate) fn is_omitted(&self) -> bool {
        let Self::Map(entries) = self else { return false };
        matches!(entries.as_slice(), [(key, facts)]
            if key == OMITTED_KEY && facts.entry(DIGEST_KEY).is_some())
    }

    /// Whether the value contains a placeholder.
    pub fn has_omitted(&self) -> bool {
        match self {
            Self::Map(entries) => {
                self.is_omitted() || entries.iter().any(|(_, value)| value.has_omitted())
            }
            Self::List(values) => values.iter().any(Self::has_omitted),
            Self::Typed(typed) => typed.value.has_omitted(),
            _ => false,
        }
    }

    /// Whether two values are equal, given that either may come from a journal that omits large
    /// values.
    pub fn is_equal_modulo_omitted(&self, other: &Self) -> bool {
        match (self, other) {
            _ if self.is_omitted() != other.is_omitted() => {
                let (stored, given) = if self.is_omitted() { (self, other) } else { (other, self) };
                given.omitted() == *stored
            }
            _ if self.floats().is_some() || other.floats().is_some() => {
                self == other || self.omitted() == other.omitted()
            }
            (Self::Map(ones), Self::Map(others)) => {
                let has_same = |(key, value): &Entry| {
                    other.entry(key).is_some_and(|other| value.is_equal_modulo_omitted(other))
                };
                ones.len() == others.len() && ones.iter().all(has_same)
            }
            (Self::List(ones), Self::List(others)) => {
                let mut pairs = ones.iter().zip(others);
                ones.len() == others.len()
                    && pairs.all(|(one, other)| one.is_equal_modulo_omitted(other))
            }
            (Self::Typed(one), Self::Typed(other)) => {
                one.tag == other.tag && one.value.is_equal_modulo_omitted(&other.value)
            }
            _ => self == other,
        }
    }

    /// The size of the value's content in memory, excluding tags and length fields.
    fn content_bytes(&self) -> usize {
        match self {
            Self::Null | Self::Bool(_) => 1,
            Self::Int(_) | Self::Float(_) => 8,
            Self::Text(text) => text.len(),
            Self::Bytes(bytes) => bytes.len(),
            Self::List(values) => values.iter().map(Self::content_bytes).sum(),
            Self::Map(entries) => {
                entries.iter().map(|(key, value)| key.len() + value.content_bytes()).sum()
            }
            Self::Typed(typed) => match typed.floats() {
                Some(floats) => 8 * floats.numbers().len(),
                None => typed.value.content_bytes(),
            },
        }
    }

    /// Feeds the value into a hasher, prefixing each part with its kind and length.
    fn feed(&self, hasher: &mut Sha256) {
        let mut part = |kind: u8, length: usize, content: &[u8]| {
            hasher.update([kind]);
            hasher.update((length as u64).to_le_bytes());
            hasher.update(content);
        };
        match self {
            Self::Null => part(b'n', 0, &[]),
            Self::Bool(truth) => part(b'b', 1, &[u8::from(*truth)]),
            Self::Int(number) => part(b'i', 8, &number.to_le_bytes()),
            // All NaN values are treated as equal.
            Self::Float(number) if number.is_nan() => part(b'f', 0, &[]),
            Self::Float(number) => part(b'f', 8, &number.to_bits().to_le_bytes()),
            Self::Text(text) => part(b't', text.len(), text.as_bytes()),
            Self::Bytes(bytes) => part(b'y', bytes.len(), bytes),
            Self::List(values) => {
                part(b'l', values.len(), &[]);
                for value in values {
                    value.feed(hasher);
                }
            }
            Self::Map(entries) => {
                part(b'm', entries.len(), &[]);
                let mut entries: Vec<&Entry> = entries.iter().collect();
                entries.sort_unstable_by(|one, other| one.0.cmp(&other.0));
                for (key, value) in entries {
                    Self::Text(key.clone()).feed(hasher);
                    value.feed(hasher);
                }
            }
            Self::Typed(typed) => {
                if let Some(floats) = typed.floats() {
                    part(b'l', floats.numbers().len(), &[]);
                    return floats.numbers().for_each(|number| Self::Float(number).feed(hasher));
                }
                part(b'v', typed.tag.len(), typed.tag.as_bytes());
                typed.value.feed(hasher);
            }
        }
    }
}

/// Whether this is a list of numbers, such as an embedding, which users regard as a single value.
fn are_numbers(values: &[Value]) -> bool {
    values.iter().all(|value| matches!(value, Value::Int(_) | Value::Float(_)))
}

/// A tuple of parameters keeps its structure, just like a list.
fn is_non_numeric_tuple(typed: &Typed) -> bool {
    typed.name() == "tuple" && typed.value.as_list().is_some_and(|values| !are_numbers(values))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(entries: &[(&str, Value)]) -> Value {
        Value::Map(entries.iter().map(|(key, value)| ((*key).into(), value.clone())).collect())
    }

    fn floats(count: u8) -> Value {
        Value::List((0..count).map(|number| Value::Float(f64::from(number) / 7.0)).collect())
    }

    #[test]
    fn large_values_are_replaced_by_their_digest() {
        let array = |byte| {
            let data = map(&[("data", Value::Bytes(vec![byte; 100]))]);
            Value::from(Typed::new("ndarray:<f4", data))
        };
        let text = "a".repeat(100);
        let small = [("subject", "ann".into()), ("few", floats(4)), ("none", Value::Null)];
        let whole = map(&[
            ("parameters", Value::List(vec![map(&small), text.as_str().into(), floats(50)])),
            ("array", array(1)),
            ("pair", Typed::new("tuple", Value::List(vec!["ann".into(), floats(50)])).into()),
        ]);
        let stored = whole.omitting(64);
        let parameters = stored.get("parameters").and_then(Value::as_list).unwrap();
        assert_eq!(parameters[0], map(&small));
        let facts = parameters[1].get(OMITTED_KEY).unwrap();
        assert_eq!(facts.get("bytes"), Some(&100.into()));
        // As `sha256sum` gives it.
        let digest = "2816597888e4a0d3a36b82b83316ab32680eb8f00f8cd3b904d681246d285a0e";
        assert_eq!(facts.get(DIGEST_KEY), Some(&digest.into()));
        assert!(parameters[2].is_omitted() && stored.get("array").unwrap().is_omitted());
        let Some(Value::Typed(pair)) = stored.entry("pair") else { panic!("{stored:?}") };
        assert_eq!(pair.value.as_list().unwrap()[0], "ann".into());
        assert!(stored.has_omitted() && !whole.has_omitted());
        assert_eq!(Value::from_json(&stored.to_json()).unwrap(), stored);

        assert!(stored.is_equal_modulo_omitted(&whole) && whole.is_equal_modulo_omitted(&stored));
        let Value::Map(mut entries) = whole.clone() else { unreachable!() };
        entries.reverse();
        assert!(stored.is_equal_modulo_omitted(&Value::Map(entries.clone())));
        entries[1].1 = array(2);
        assert!(!stored.is_equal_modulo_omitted(&Value::Map(entries)));
        assert!(stored.is_equal_modulo_omitted(&whole.omitting(200)), "another limit");
    }

    #[test]
    fn digests_are_equal_only_for_equal_values() {
        let one = map(&[("a", 1.into()), ("b", Value::Float(f64::NAN))]);
        let two = map(&[("b", Value::Float(-f64::NAN)), ("a", 1.into())]);
        assert_eq!(one.omitted(), two.omitted());
        let texts = |texts: &[&str]| Value::List(texts.iter().map(|it| (*it).into()).collect());
        assert_ne!(texts(&["ab", "c"]).omitted(), texts(&["a", "bc"]).omitted());
        assert_ne!(Value::from("ab").omitted(), Value::Bytes(b"ab".to_vec()).omitted());
        assert_ne!(Value::Float(0.0).omitted(), Value::Float(-0.0).omitted());
    }
}
