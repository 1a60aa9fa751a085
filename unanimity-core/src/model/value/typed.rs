//! Values of types that JSON lacks, such as dates, decimals and sets.
//!
//! These are not Python objects. `unanimity._values` interprets the tags and builds the objects,
//! while the engine passes values through regardless of their tag. Invariant: `value` is the form
//! shown in plain JSON, except for arrays, whose elements stay raw bytes until they are needed.

use super::{Text, Value};

/// A value tagged with its type.
#[derive(Clone, Debug, PartialEq)]
pub struct Typed {
    /// The type name, with optional details after a colon: `date`, `datetime:Europe/Berlin`.
    pub tag: Text,
    /// The value in its plain form.
    pub value: Value,
}

impl Typed {
    /// Creates a typed value from a tag and a plain value.
    pub fn new(tag: &str, value: impl Into<Value>) -> Self {
        Self { tag: tag.into(), value: value.into() }
    }

    /// The name of the type.
    pub fn name(&self) -> &str {
        self.tag.split_once(':').map_or(&self.tag, |(name, _)| name)
    }

    /// The part of the tag after the name.
    pub fn detail(&self) -> &str {
        self.tag.split_once(':').map_or("", |(_, detail)| detail)
    }

    /// The type name used in messages.
    pub(super) fn python_name(&self) -> &'static str {
        const NAMES: [&str; 13] = [
            "datetime",
            "date",
            "time",
            "timedelta",
            "Decimal",
            "UUID",
            "int",
            "tuple",
            "set",
            "frozenset",
            "Path",
            "Enum",
            "Range",
        ];
        let name = self.name();
        let known = NAMES.into_iter().find(|known| known.eq_ignore_ascii_case(name));
        known.unwrap_or(match name {
            "ndarray" => "numpy array",
            "numpy" => "numpy scalar",
            _ => "value of a registered type",
        })
    }
}

impl From<Typed> for Value {
    fn from(typed: Typed) -> Self {
        Self::Typed(Box::new(typed))
    }
}
