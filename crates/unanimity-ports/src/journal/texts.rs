//! A prefilter that finds coordinations containing any of a set of strings, without decoding the
//! others.
//!
//! It may return false positives, but no false negatives. The caller checks the decoded values.

use std::sync::Arc;

use aho_corasick::AhoCorasick;

use super::StoredCoordination;
use super::row::RequestColumns;
use crate::model::value::detached;
use crate::model::words::is_word;

/// The positions of the searched columns in a selected row, which are the same in SQLite and
/// PostgreSQL: the id, the operations, the metadata, the reason, the outcome and the summaries.
pub const SEARCHED_COLUMNS: [usize; 7] = [0, 3, 7, 15, 16, 17, 18];

/// A set of search strings. A coordination matches if it contains one of them as a complete word:
/// as a value, in a key such as `facts/7.txt`, in a statement, in its id or in an error message.
#[derive(Clone, Debug)]
pub struct Texts {
    finder: Arc<AhoCorasick>,
    /// The number of patterns at the start that also match inside a word.
    fragments: usize,
}

impl Texts {
    /// Builds a matcher. Returns `None` if there are too many strings for one matcher.
    pub fn new(words: &[String]) -> Option<Self> {
        Self::with_fragments(words, &[])
    }

    /// Like [`Self::new`], with further strings that match anywhere in the stored JSON.
    pub fn with_fragments(words: &[String], fragments: &[String]) -> Option<Self> {
        let encoded = words.iter().filter(|word| !word.is_empty()).flat_map(|word| {
            let json = serde_json::to_string(word).unwrap_or_default();
            let json = json.trim_start_matches('"').strip_suffix('"').unwrap_or_default();
            // In an SQL statement, single quotes are doubled.
            let in_sql = json.contains('\'').then(|| json.replace('\'', "''"));
            let plain = (json != word).then(|| word.clone());
            std::iter::once(json.to_owned()).chain(in_sql).chain(plain)
        });
        let finder = AhoCorasick::new(fragments.iter().cloned().chain(encoded)).ok()?;
        Some(Self { finder: Arc::new(finder), fragments: fragments.len() })
    }

    /// Whether any of the strings occurs in these columns.
    pub(super) fn match_columns<'a>(&self, columns: impl IntoIterator<Item = &'a str>) -> bool {
        columns.into_iter().any(|column| self.match_json(column))
    }

    /// Whether any of the strings occurs in this JSON.
    pub fn match_json(&self, json: &str) -> bool {
        let mut matches = self.finder.find_overlapping_iter(json);
        matches.any(|it| it.pattern().as_usize() < self.fragments || is_word(json, it.range()))
    }

    /// Like [`Self::match_json`], for a column that may refer to the binary data of its row.
    pub fn match_with_bytes(&self, json: &str, bytes: Option<&[u8]>) -> bool {
        let attached = bytes.and_then(|bytes| detached::attach(json, bytes).ok());
        self.match_json(attached.as_deref().unwrap_or(json))
    }

    /// Whether any of the strings occurs in a coordination. A coordination that cannot be encoded
    /// counts as a match.
    pub fn match_stored(&self, stored: &StoredCoordination) -> bool {
        let request = RequestColumns::of(&stored.request, false);
        let results = (&stored.steps, &stored.stores, &stored.outcome, &stored.reason);
        let (Ok(request), Ok(results)) = (request, serde_json::to_string(&results)) else {
            return true;
        };
        let id = stored.request.id.as_str();
        self.match_columns([id, &request.operations, &request.metadata, &results])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_is_found_as_a_whole_word() {
        let texts = ["7", "ann", "O'Neil", "say \"hi\"", "é"].map(str::to_owned);
        let texts = Texts::new(&texts).unwrap();
        let cases = [
            (r#"{"key":"facts/7.txt"}"#, true),
            (r#"{"parameters":[7]}"#, true),
            (r#"{"statement":"... id =\n7"}"#, true),
            (r#"{"parameters":[17,70,"x7"]}"#, false),
            (r#"{"by":"joann"}"#, false),
            (r#"{"by":"joann, ann"}"#, true),
            (r#"{"statement":"VALUES ('O''Neil')"}"#, true),
            (r#"{"text":"say \"hi\""}"#, true),
            (r#"["é"]"#, true),
            ("[]", false),
        ];
        for (json, is_in) in cases {
            assert_eq!(texts.match_columns(["[]", json, "{}"]), is_in, "{json}");
        }
    }
}
