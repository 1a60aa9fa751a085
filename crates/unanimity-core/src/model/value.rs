//! The values in an operation: JSON values, bytes, and tagged values of other types.
//!
//! `value/json_form.rs` encodes values for journals and messages, and `value/plain_json.rs` for all
//! other consumers. A date, decimal or set is a [`Typed`] value: the engine and the stores see its
//! plain form, and Python rebuilds the object. Strings and keys of up to 24 bytes, which is most of
//! them, are stored inline. A request has about twenty, and each would otherwise be allocated by
//! one thread and freed by another. Invariant: a value survives a round trip unchanged. Maps
//! preserve key order, but comparisons ignore it.
//!
//! A map with the single key `$bytes` holds a tag. Version 0.1.0 never wrote such a map for
//! anything else, so a user's dict is never mistaken for a typed value.

use compact_str::CompactString;

mod array;
pub mod detached;
mod floats;
mod json_form;
mod jsonb;
mod omitted;
mod packed;
mod plain_json;
pub mod summaries;
mod typed;

pub use floats::Floats;
pub use packed::FLOATS_MIN;
pub use typed::Typed;

/// A string or key. Short ones need no allocation.
pub type Text = CompactString;

/// A key and its value in a map.
pub type Entry = (Text, Value);

/// A dynamically typed value.
#[derive(Clone, Debug, Default)]
pub enum Value {
    /// Null, or `None` in Python.
    #[default]
    Null,
    /// A boolean.
    Bool(bool),
    /// An integer.
    Int(i64),
    /// A double-precision float. JSON cannot represent some of them, such as NaN.
    Float(f64),
    /// A string.
    Text(Text),
    /// Raw bytes.
    Bytes(Vec<u8>),
    /// A list of values.
    List(Vec<Value>),
    /// A map with string keys, in insertion order.
    Map(Vec<Entry>),
    /// A value of a type that JSON lacks.
    Typed(Box<Typed>),
}

impl Value {
    /// The value without its type tag: a string for a date, a list for a tuple.
    pub fn plain(&self) -> &Self {
        match self {
            Self::Typed(typed) => typed.value.plain(),
            other => other,
        }
    }

    /// Removes all type tags, including those inside lists and maps.
    pub fn into_plain(self) -> Self {
        match self {
            Self::List(values) => Self::List(values.into_iter().map(Self::into_plain).collect()),
            Self::Map(entries) => {
                let entries = entries.into_iter();
                Self::Map(entries.map(|(key, value)| (key, value.into_plain())).collect())
            }
            Self::Typed(typed) => typed.value.into_plain(),
            other => other,
        }
    }

    /// The value for an untyped store: the plain form, or the raw bytes of an array.
    pub fn untyped(&self) -> &Self {
        match self {
            Self::Typed(typed) if typed.name() == "ndarray" => {
                typed.value.entry("data").unwrap_or(&Self::Null)
            }
            other => other.plain(),
        }
    }

    /// Looks up a key and returns its plain form. Returns `None` if the key is missing or this is
    /// not a map.
    ///
    /// Use this for keys that the engine or a store interprets. Use [`Value::entry`] for values
    /// that are stored or passed on.
    pub fn get(&self, key: &str) -> Option<&Self> {
        self.entry(key).map(Self::plain)
    }

    /// Looks up a key, preserving the type tag. Returns `None` if the key is missing or this is not
    /// a map.
    pub fn entry(&self, key: &str) -> Option<&Self> {
        match self {
            Self::Map(entries) => entries.iter().find(|(name, _)| name == key).map(|(_, v)| v),
            _ => None,
        }
    }

    /// The string, if this is one.
    pub fn as_text(&self) -> Option<&str> {
        match self {
            Self::Text(text) => Some(text),
            _ => None,
        }
    }

    /// The integer, if this is one.
    pub fn as_int(&self) -> Option<i64> {
        match self {
            Self::Int(number) => Some(*number),
            _ => None,
        }
    }

    /// The elements, if this is a list.
    pub fn as_list(&self) -> Option<&[Self]> {
        match self {
            Self::List(values) => Some(values),
            _ => None,
        }
    }

    /// The elements of a list or tuple. Returns `None` for unordered collections such as sets.
    pub fn as_sequence(&self) -> Option<&[Self]> {
        match self {
            Self::Typed(typed) if matches!(typed.name(), "set" | "frozenset") => None,
            other => other.plain().as_list(),
        }
    }

    /// The name of the corresponding Python type, for error messages.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Null => "None",
            Self::Bool(_) => "bool",
            Self::Int(_) => "int",
            Self::Float(_) => "float",
            Self::Text(_) => "str",
            Self::Bytes(_) => "bytes",
            Self::List(_) => "list",
            Self::Map(_) => "dict",
            Self::Typed(typed) => typed.python_name(),
        }
    }
}

impl PartialEq for Value {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Null, Self::Null) => true,
            (Self::Bool(a), Self::Bool(b)) => a == b,
            (Self::Int(a), Self::Int(b)) => a == b,
            (Self::Float(a), Self::Float(b)) => {
                a.to_bits() == b.to_bits() || a.is_nan() && b.is_nan()
            }
            (Self::Text(a), Self::Text(b)) => a == b,
            (Self::Bytes(a), Self::Bytes(b)) => a == b,
            (Self::List(a), Self::List(b)) => a == b,
            (Self::Map(a), Self::Map(b)) => {
                a.len() == b.len() && a.iter().all(|(key, value)| other.entry(key) == Some(value))
            }
            (Self::Typed(a), Self::Typed(b)) => a == b,
            _ => false,
        }
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Text(text.into())
    }
}

impl From<Text> for Value {
    fn from(text: Text) -> Self {
        Self::Text(text)
    }
}

impl From<i64> for Value {
    fn from(number: i64) -> Self {
        Self::Int(number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_order_of_keys_does_not_matter() {
        let one = Value::Map(vec![("a".into(), 1.into()), ("b".into(), 2.into())]);
        let two = Value::Map(vec![("b".into(), 2.into()), ("a".into(), 1.into())]);
        assert_eq!(one, two);
    }

    #[test]
    fn decoding_gives_plain_values_and_storing_keeps_their_types() {
        let date = Value::from(Typed::new("date", "2030-01-02"));
        let map = Value::Map(vec![("day".into(), date.clone())]);
        assert_eq!(map.get("day").and_then(Value::as_text), Some("2030-01-02"));
        assert_eq!(map.entry("day"), Some(&date));
        assert_ne!(date, "2030-01-02".into());
    }

    #[test]
    fn a_set_is_not_a_sequence() {
        let values = Value::List(vec![1.into()]);
        for (name, is_sequence) in [("tuple", true), ("set", false), ("frozenset", false)] {
            let typed = Value::from(Typed::new(name, values.clone()));
            assert_eq!(typed.as_sequence().is_some(), is_sequence, "{name}");
        }
    }
}
