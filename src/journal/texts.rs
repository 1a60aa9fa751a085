//! A prefilter that finds coordinations containing any of a set of strings, without decoding the
//! others.
//!
//! It may return false positives, but no false negatives. The caller checks the decoded values.

use std::sync::Arc;

use aho_corasick::AhoCorasick;

use super::StoredCoordination;
use super::row::RequestColumns;

/// A set of search strings. A coordination matches if it contains one of them as a complete word:
/// as a value, in a key such as `facts/7.txt`, or in a statement.
#[derive(Clone, Debug)]
pub struct Texts(Arc<AhoCorasick>);

impl Texts {
    /// Builds a matcher. Returns `None` if there are too many strings for one matcher.
    pub fn new(texts: &[String]) -> Option<Self> {
        let encoded = texts.iter().filter(|text| !text.is_empty()).flat_map(|text| {
            let json = serde_json::to_string(text).unwrap_or_default();
            let json = json.trim_start_matches('"').strip_suffix('"').unwrap_or_default();
            // In an SQL statement, single quotes are doubled.
            let in_sql = json.contains('\'').then(|| json.replace('\'', "''"));
            std::iter::once(json.to_owned()).chain(in_sql)
        });
        AhoCorasick::new(encoded).ok().map(|finder| Self(Arc::new(finder)))
    }

    /// Whether any of the strings occurs in these JSON columns.
    pub(super) fn match_columns(&self, columns: [&str; 3]) -> bool {
        columns.into_iter().any(|column| self.match_json(column))
    }

    /// Whether any of the strings occurs in this JSON.
    pub(super) fn match_json(&self, json: &str) -> bool {
        let bytes = json.as_bytes();
        let mut found = self.0.find_overlapping_iter(json);
        found.any(|found| is_word_start(bytes, found.start()) && is_word_end(bytes, found.end()))
    }

    /// Whether any of the strings occurs in a coordination. A coordination that cannot be encoded
    /// counts as a match.
    pub(super) fn match_stored(&self, stored: &StoredCoordination) -> bool {
        let request = RequestColumns::of(&stored.request, false);
        let (Ok(request), Ok(steps)) = (request, serde_json::to_string(&stored.steps)) else {
            return true;
        };
        self.match_columns([&request.operations, &request.metadata, &steps])
    }
}

/// Whether a word can start at `at`: after any character other than a letter or digit, or after an
/// escape such as `\n`.
fn is_word_start(json: &[u8], at: usize) -> bool {
    let before = |count: usize| at.checked_sub(count).and_then(|at| json.get(at));
    !before(1).is_some_and(u8::is_ascii_alphanumeric) || before(2) == Some(&b'\\')
}

fn is_word_end(json: &[u8], at: usize) -> bool {
    !json.get(at).is_some_and(u8::is_ascii_alphanumeric)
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
