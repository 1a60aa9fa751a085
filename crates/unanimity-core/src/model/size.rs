//! Measures requests and values, and truncates strings for messages.
//!
//! Invariant: any size that [`CoordinationRequest::json_size_over`] returns is exact, and the call
//! is nearly free for a small request.

use std::io::{self, Write};

use super::request::CoordinationRequest;
use super::value::Value;

/// The maximum length of a string that is quoted in a message.
const QUOTED_BYTES_MAX: usize = 4_000;

/// A request above this weight is large.
pub(crate) const LARGE_BYTES: usize = 16 << 10;

/// A writer that only counts bytes.
struct Counter(usize);

impl Write for Counter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Value {
    /// The approximate size in bytes.
    pub fn weight(&self) -> usize {
        self.left_of(usize::MAX).map_or(usize::MAX, |left| usize::MAX - left)
    }

    /// Whether the weight exceeds `bytes`. The work is bounded by that number.
    pub fn weighs_over(&self, bytes: usize) -> bool {
        self.left_of(bytes).is_none()
    }

    /// Subtracts the weight from `bytes`, and stops as soon as it does not fit.
    fn left_of(&self, bytes: usize) -> Option<usize> {
        let left = bytes.checked_sub(4)?;
        match self {
            Self::Text(text) => left.checked_sub(text.len()),
            Self::Bytes(data) => left.checked_sub(data.len()),
            Self::Typed(typed) => typed.value.left_of(left.checked_sub(typed.tag.len())?),
            Self::List(items) => items.iter().try_fold(left, |left, item| item.left_of(left)),
            Self::Map(entries) => entries
                .iter()
                .try_fold(left, |left, (key, item)| item.left_of(left.checked_sub(key.len())?)),
            _ => left.checked_sub(4),
        }
    }

    /// An upper bound on the JSON length, computed without scanning every character.
    pub fn json_size_bound(&self) -> usize {
        // JSON escapes some characters as six bytes, and base64 encodes three bytes as four.
        match self {
            Self::Null | Self::Bool(_) => 8,
            Self::Int(_) | Self::Float(_) => 40,
            Self::Text(text) => 8 + 6 * text.len(),
            Self::Bytes(bytes) => 32 + 2 * bytes.len(),
            Self::List(values) => 8 + values.iter().map(Self::json_size_bound).sum::<usize>(),
            Self::Map(entries) => {
                let each =
                    entries.iter().map(|(key, value)| 8 + 6 * key.len() + value.json_size_bound());
                32 + each.sum::<usize>()
            }
            Self::Typed(typed) => 32 + 6 * typed.tag.len() + typed.value.json_size_bound(),
        }
    }

    /// The JSON length, if it exceeds `most`.
    pub fn json_size_over(&self, most: usize) -> Option<usize> {
        if self.json_size_bound() <= most {
            return None;
        }
        let mut counter = Counter(0);
        // The counter cannot fail, and every value is serializable.
        let _ = serde_json::to_writer(&mut counter, self);
        Some(counter.0).filter(|bytes| *bytes > most)
    }
}

impl CoordinationRequest {
    /// Whether a copy of the operations or the metadata is worth avoiding.
    pub fn is_large(&self) -> bool {
        let values = self.operations.iter().map(|operation| &operation.body);
        values.chain([&self.metadata]).try_fold(LARGE_BYTES, |left, it| it.left_of(left)).is_none()
    }

    /// An upper bound on the JSON length of the operations and metadata.
    pub fn json_size_bound(&self) -> usize {
        let bodies = self.operations.iter().map(|operation| operation.body.json_size_bound());
        bodies.sum::<usize>() + self.metadata.json_size_bound()
    }

    /// The JSON length of the operations and metadata, if it exceeds `most`.
    pub fn json_size_over(&self, most: usize) -> Option<usize> {
        if self.json_size_bound() <= most {
            return None;
        }
        let values = self.operations.iter().map(|operation| &operation.body);
        let exact = |value: &Value| value.json_size_over(0).unwrap_or_default();
        let bytes = values.chain([&self.metadata]).map(exact).sum();
        Some(bytes).filter(|bytes| *bytes > most)
    }
}

/// Truncates a long string for use in a message, and appends its original length.
pub fn shortened(mut text: String) -> String {
    if text.len() <= QUOTED_BYTES_MAX {
        return text;
    }
    let (bytes, mut end) = (text.len(), QUOTED_BYTES_MAX);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text.truncate(end);
    format!("{text}... ({bytes} bytes in total)")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::value::Typed;

    #[test]
    fn a_value_is_never_larger_than_its_estimated_maximum() {
        let text = "\u{1}\"\\ \u{e9}\u{1f600}".repeat(50);
        let values = vec![
            Value::Null,
            Value::Bool(false),
            Value::Int(i64::MIN),
            Value::Float(-1.234_567_890_123_456_7e-300),
            Value::from(text.as_str()),
            Value::Bytes(vec![7; 1_000]),
            Value::Bytes(Vec::new()),
            Value::Float(f64::NEG_INFINITY),
            Typed::new("date", "2030-01-02").into(),
            Value::List(Vec::new()),
            Value::Map(vec![("$bytes".into(), Value::Null), (text.as_str().into(), Value::Null)]),
        ];
        for value in values.iter().cloned().chain([Value::List(values.clone())]) {
            let length = value.to_json().len();
            assert!(value.json_size_bound() >= length, "{length}: {value:?}");
            assert_eq!(value.json_size_over(length), None);
            assert_eq!(value.json_size_over(length - 1), Some(length));
        }
    }

    #[test]
    fn a_long_text_is_cut_between_characters() {
        let cut = shortened("\u{e9}".repeat(5_001));
        assert!(cut.len() < 4_100 && cut.ends_with("... (10002 bytes in total)"), "{cut}");
        assert_eq!(shortened("short".to_owned()), "short");
    }
}
