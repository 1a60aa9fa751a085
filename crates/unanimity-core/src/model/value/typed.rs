//! Values of types that JSON lacks, such as dates, decimals and sets.
//!
//! These are not Python objects. `unanimity._values` interprets the tags and builds the objects,
//! while the engine passes values through regardless of their tag. Invariant: `value` is the form
//! shown in plain JSON, except for arrays, whose elements stay raw bytes until they are needed.

use jiff::civil::Date;

use super::{Text, Value};
use crate::model::time::Timestamp;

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

    /// The UTC time of a timezone-aware datetime, or `None` for any other value.
    pub fn moment(&self) -> Option<Timestamp> {
        if self.name() != "datetime" {
            return None;
        }
        let (date, time) = self.value.as_text()?.split_once('T')?;
        let at = time.find(['+', '-'])?;
        let (time, offset) = time.split_at(at);
        let since_epoch = date.parse::<Date>().ok()?.duration_since(Date::new(1970, 1, 1).ok()?);
        let offset = if offset.starts_with('-') { -micros(offset)? } else { micros(offset)? };
        Some(Timestamp(since_epoch.as_secs() * 1_000_000 + micros(time)? - offset))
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
            "floats" => "list",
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

/// Parses `HH:MM`, `HH:MM:SS` or `HH:MM:SS.ffffff`, with an optional sign.
fn micros(text: &str) -> Option<i64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let mut seconds = 0;
    for (part, unit) in whole.trim_start_matches(['+', '-']).split(':').zip([3_600, 60, 1]) {
        seconds += part.parse::<i64>().ok()? * unit;
    }
    Some(seconds * 1_000_000 + fraction.parse::<i64>().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn moment(text: &str) -> Option<String> {
        Some(Typed::new("datetime", text).moment()?.to_rfc3339())
    }

    #[test]
    fn an_offset_is_subtracted() {
        for (given, utc) in [
            ("2030-01-01T01:30:00+02:00", "2029-12-31T23:30:00.000000+00:00"),
            ("2000-02-29T23:59:59.000001-00:01", "2000-03-01T00:00:59.000001+00:00"),
            ("1890-01-01T00:53:28+00:53:28", "1890-01-01T00:00:00.000000+00:00"),
        ] {
            assert_eq!(moment(given).as_deref(), Some(utc));
        }
        assert_eq!(moment("2030-01-01T01:30:00"), None);
    }
}
