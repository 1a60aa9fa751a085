//! Recognizes a stored string by comparing it, which is many times as fast as hashing it.
//!
//! A conversation passes all of its messages to every step. Invariant: a sample only selects the
//! candidate, and every byte is compared.

use std::collections::BTreeMap;

use super::{Digest, Values};
use crate::model::value::Value;
use crate::model::workflow::history::{Definition, ValueNumber};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Sample {
    length: usize,
    /// From the start, the middle and the end.
    words: [u64; 3],
}

impl Sample {
    fn of(text: &str) -> Self {
        let bytes = text.as_bytes();
        let parts =
            [bytes.first_chunk(), bytes[bytes.len() / 2..].first_chunk(), bytes.last_chunk()];
        let words = parts.map(|it| it.copied().map_or(0, u64::from_le_bytes));
        Self { length: bytes.len(), words }
    }
}

#[derive(Clone, Debug)]
struct Candidate {
    number: ValueNumber,
    digest: Digest,
}

/// The first stored string with each sample.
#[derive(Clone, Debug, Default)]
pub(super) struct KnownTexts(BTreeMap<Sample, Candidate>);

impl KnownTexts {
    /// Notes a stored value, if it is a string.
    pub(super) fn add(&mut self, value: &Value, number: ValueNumber, digest: Digest) {
        if let Value::Text(text) = value {
            self.0.entry(Sample::of(text)).or_insert(Candidate { number, digest });
        }
    }

    /// `None` unless the string is stored in one piece, and is in memory.
    pub(super) fn digest_of(&self, text: &str, values: &Values) -> Option<Digest> {
        let candidate = self.0.get(&Sample::of(text))?;
        match values.definitions.get(candidate.number as usize)?.as_deref()? {
            Definition::Whole(Value::Text(stored)) if stored.as_str() == text => {
                Some(candidate.digest)
            }
            _ => None,
        }
    }
}
