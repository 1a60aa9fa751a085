//! Decides whether a value mentions the person whose data is being erased.
//!
//! Invariant: a mention is certain only if the value could not reasonably stand for something else,
//! because an erasure removes such records without asking.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use std::collections::BTreeSet;
use std::iter::successors;

use super::changes::literals;
use crate::model::notes::{RERUN_KEY, WORKFLOWS_STORE};
use crate::model::value::{Typed, Value};
use crate::model::words::is_word;
use crate::model::workflow::rerun::{ENDING_KEY, Inheritance};
use crate::model::workflow::traceback::TRACEBACK_KEY;

/// A shorter number may as well be a quantity, or the id of something else.
const DISTINCTIVE_DIGITS: usize = 9;
/// Shorter strings occur in any binary data.
const BINARY_BYTES_MIN: usize = 3;
/// The fields of an operation that hold no data of the application.
pub(super) const STRUCTURAL_FIELDS: [&str; 9] = [
    "store",
    "type",
    "operation_id",
    "work",
    "access",
    "expect_rows",
    "expected_version",
    "max_retries",
    "timeout_seconds",
];
/// How many times the subject may have been encoded as JSON.
const NESTING_MAX: usize = 4;

/// How surely something refers to a subject.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mention {
    /// It does not.
    #[default]
    None,
    /// The subject is a word in a longer text, or equals a small number of unknown meaning.
    Possible,
    /// A value is the subject.
    Certain,
}

/// The identifier of a person, in all the forms in which applications store it.
#[derive(Clone, Debug)]
pub struct Subject {
    spellings: Vec<String>,
    number: Option<i64>,
    uuid: Option<[u8; 16]>,
    fields: Vec<String>,
    /// What a journal that omits large values stores instead.
    placeholders: Vec<Value>,
}

impl Subject {
    /// A short number is the subject only in one of the `fields`, as a string or as a number.
    pub fn new(text: &str, fields: &[String]) -> Self {
        let (spellings, uuid) = (spellings_of(text), parse_uuid(text));
        let mut values = vec![Value::from(text)];
        values.extend(uuid.map(|_| Value::from(Typed::new("uuid", dashed(text).as_str()))));
        Self {
            spellings,
            number: text.parse().ok().filter(|number: &i64| number.to_string() == text),
            uuid,
            fields: fields.iter().map(|field| normalized(field)).collect(),
            placeholders: values.iter().map(|value| value.omitting(0)).collect(),
        }
    }

    /// The subject as it was given, followed by the other forms of a UUID.
    pub fn spellings(&self) -> &[String] {
        &self.spellings
    }

    /// A record that mentions the subject contains one of these words, or one of the
    /// [`Self::fragments`].
    pub fn words(&self) -> Vec<String> {
        let text = &self.spellings[0];
        let escape = |text: &String| {
            let json = Value::from(text.as_str()).to_json();
            json[1..json.len() - 1].to_owned()
        };
        let json = escape(text);
        let ascii = json.encode_utf16().map(|unit| match u8::try_from(unit) {
            Ok(byte) if byte < 0x7f => char::from(byte).to_string(),
            _ => format!("\\u{unit:04x}"),
        });
        // A string in JSON may be JSON again.
        let nested = |form| successors(Some(form), |it| Some(escape(it))).take(NESTING_MAX);
        let forms = [ascii.collect(), json].into_iter().flat_map(nested);
        let escaped: BTreeSet<_> = forms.chain([text.replace('\'', "\\'")]).collect();
        let digests = self.placeholders.iter().filter_map(|it| it.get("$omitted")?.get("sha256"));
        let digests = digests.filter_map(Value::as_text).map(str::to_owned);
        self.spellings.iter().cloned().chain(escaped).chain(digests).collect()
    }

    /// The base64 of the subject at each offset in a value of bytes, and the forms of a UUID.
    pub fn fragments(&self) -> Vec<String> {
        if self.spellings[0].len() < BINARY_BYTES_MIN {
            return vec!["$bytes\":\"".to_owned(), "$bytes\": \"".to_owned()];
        }
        let forms = self.spellings.iter().map(String::as_bytes);
        let forms = forms.chain(self.uuid.as_ref().map(|uuid| &uuid[..]));
        let encode = |form: &[u8], offset: usize| {
            let encoded = STANDARD_NO_PAD.encode([&[0; 2][..offset], form].concat());
            encoded[(offset * 8).div_ceil(6)..(offset + form.len()) * 8 / 6].to_owned()
        };
        let encoded = forms.flat_map(|form| [0, 1, 2].map(|offset| encode(form, offset)));
        encoded.chain(self.spellings.iter().filter(|_| self.uuid.is_some()).cloned()).collect()
    }

    /// Searches a value, including the JSON in its strings and the statements of its operations.
    pub fn in_value(&self, value: &Value) -> Mention {
        self.in_field("", value)
    }

    /// Searches a message or a name.
    pub fn in_text(&self, text: &str) -> Mention {
        self.in_string("", text)
    }

    /// Searches the messages and the source lines of a traceback. Its paths and line numbers are
    /// not the application's data, and neither is a small number in the source.
    pub(super) fn in_traceback(&self, text: &str) -> Mention {
        const OWN_LINES: [&str; 5] =
            ["  File \"", "  [Previous line", "  [... ", "Traceback (most recent", "+--"];
        let lines = text.lines().map(|line| line.trim_start_matches("| "));
        let lines = lines.filter(|line| !OWN_LINES.iter().any(|start| line.starts_with(start)));
        let lines = lines.filter(|line| !(self.is_ambiguous() && line.starts_with("    ")));
        strongest(lines.map(|line| self.in_text(line)))
    }

    /// Searches an id, without the times and numbers that the engine has appended to it.
    pub fn in_id(&self, id: &str) -> Mention {
        let is_number = |part: &str| part.starts_with(|c: char| c.is_ascii_digit());
        let mut chosen = id;
        while let Some((start, _)) = chosen.rsplit_once("//").filter(|it| is_number(it.1)) {
            chosen = start;
        }
        let is_time = |part: &str| is_number(part) && part.ends_with('Z');
        let chosen = chosen.rsplit_once('@').filter(|it| is_time(it.1)).map_or(chosen, |it| it.0);
        match self.in_text(chosen) {
            // The id of an order may equal that of a person, and a generated one has numbers.
            _ if self.is_ambiguous() && chosen.get(..36).and_then(parse_uuid).is_some() => {
                Mention::None
            }
            found if self.is_ambiguous() => found.min(Mention::Possible),
            found => found,
        }
    }

    pub(super) fn in_field(&self, field: &str, value: &Value) -> Mention {
        // The request of a rerun and the operation that starts it. Their structure is the engine's.
        if (field == RERUN_KEY || field == "rerun")
            && let Ok(inheritance) = Inheritance::from_value(value)
        {
            return inheritance.footprint().mention(self);
        }
        match value {
            Value::Int(number) if self.number == Some(*number) => self.as_equal(field),
            Value::Null | Value::Bool(_) | Value::Int(_) | Value::Float(_) => Mention::None,
            Value::Text(text) => self.in_string(field, text),
            Value::Bytes(bytes) => self.in_bytes(field, bytes),
            Value::List(values) => strongest(values.iter().map(|it| self.in_field(field, it))),
            Value::Map(_) if self.placeholders.contains(value) => Mention::Certain,
            Value::Map(_) if value.is_omitted() => Mention::None,
            Value::Map(entries) => {
                let kind = value.get("type").and_then(Value::as_text);
                let has_statement = matches!(kind, Some("execute" | "check"));
                let is_operation = has_statement || kind.is_some() && value.get("store").is_some();
                let starts_run = kind == Some("start")
                    && value.get("store").and_then(Value::as_text) == Some(WORKFLOWS_STORE);
                strongest(entries.iter().map(|(key, inner)| match inner {
                    _ if key == ENDING_KEY => Mention::None,
                    // Like the options in the run's own request.
                    _ if starts_run && key == "options" => Mention::None,
                    _ if is_operation && STRUCTURAL_FIELDS.contains(&key.as_str()) => Mention::None,
                    Value::Text(statement) if has_statement && key == "statement" => {
                        self.in_statement(statement)
                    }
                    Value::Text(text) if key == TRACEBACK_KEY && value.get("bases").is_some() => {
                        self.in_traceback(text)
                    }
                    _ if is_operation => self.in_field(key, inner),
                    _ => self.in_text(key).max(self.in_field(key, inner)),
                }))
            }
            Value::Typed(typed) => match typed.name() {
                "ndarray" | "floats" => Mention::None,
                "datetime" | "date" | "time" | "timedelta" if self.is_ambiguous() => Mention::None,
                _ => self.in_field(field, &typed.value),
            },
        }
    }

    /// Judges a value that a statement stores in a column, or compares with it.
    pub(super) fn in_column(&self, column: &str, value: &str) -> Mention {
        if self.spellings[0] == value { self.as_equal(column) } else { Mention::None }
    }

    fn in_statement(&self, statement: &str) -> Mention {
        let in_literals = strongest(literals(statement).iter().map(|it| self.in_value(it)));
        // A comment or the name of a table may have the subject too, but `$1` is not a number.
        if self.is_ambiguous() { in_literals } else { in_literals.max(self.in_text(statement)) }
    }

    fn in_string(&self, field: &str, text: &str) -> Mention {
        if self.spellings.iter().any(|spelling| spelling == text) {
            return self.as_equal(field);
        }
        let has_word = self.spellings.iter().any(|spelling| {
            let mut found = text.match_indices(spelling.as_str());
            found.any(|(at, _)| self.uuid.is_some() || is_word(text, at..at + spelling.len()))
        });
        let may_be_encoded = text.contains('\\') || text.contains("$bytes");
        if (has_word || may_be_encoded)
            && text.trim_start().starts_with(['{', '[', '"'])
            && let Ok(value) = Value::from_json(text)
        {
            return self.in_field(field, &value);
        }
        match (has_word, self.uuid) {
            (false, _) => Mention::None,
            (true, None) => Mention::Possible,
            (true, Some(_)) => Mention::Certain,
        }
    }

    fn in_bytes(&self, field: &str, bytes: &[u8]) -> Mention {
        if self.uuid.is_some_and(|uuid| bytes.windows(uuid.len()).any(|part| part == uuid)) {
            return Mention::Certain;
        }
        match std::str::from_utf8(bytes) {
            Ok(text) => self.in_string(field, text),
            Err(_) if self.spellings[0].len() < BINARY_BYTES_MIN => Mention::None,
            Err(_) => self.in_text(&String::from_utf8_lossy(bytes)),
        }
    }

    fn as_equal(&self, field: &str) -> Mention {
        let is_certain = !self.is_ambiguous() || self.fields.contains(&normalized(field));
        if is_certain { Mention::Certain } else { Mention::Possible }
    }

    fn is_ambiguous(&self) -> bool {
        self.number.is_some() && self.spellings[0].len() < DISTINCTIVE_DIGITS
    }
}

/// Whether an id is a number that may as well be a quantity, or the id of something else.
pub fn is_short_number(text: &str) -> bool {
    text.len() < DISTINCTIVE_DIGITS && text.parse::<i64>().is_ok_and(|it| it.to_string() == text)
}

pub(super) fn strongest(mentions: impl Iterator<Item = Mention>) -> Mention {
    mentions.max().unwrap_or_default()
}

/// Makes `user_id`, `userId` and `user_ids` equal.
pub(super) fn normalized(field: &str) -> String {
    field.replace('_', "").to_lowercase().trim_end_matches('s').to_owned()
}

/// A text, followed by its other forms if it is a UUID.
pub(super) fn spellings_of(text: &str) -> Vec<String> {
    let mut spellings = vec![text.to_owned()];
    if parse_uuid(text).is_some() {
        let (dashed, hex) = (dashed(text), text.replace('-', "").to_ascii_lowercase());
        let others = [dashed.to_ascii_uppercase(), hex.to_ascii_uppercase(), dashed, hex];
        spellings.extend(others.into_iter().filter(|other| other != text));
    }
    spellings
}

fn dashed(uuid: &str) -> String {
    let hex = uuid.replace('-', "").to_ascii_lowercase();
    [0..8, 8..12, 12..16, 16..20, 20..32].map(|part| &hex[part]).join("-")
}

pub(super) fn parse_uuid(text: &str) -> Option<[u8; 16]> {
    let is_dashed =
        text.len() == 36 && [8, 13, 18, 23].iter().all(|at| text.as_bytes()[*at] == b'-');
    let hex = if is_dashed { text.replace('-', "") } else { text.to_owned() };
    let is_hex = hex.len() == 32 && hex.bytes().all(|byte| byte.is_ascii_hexdigit());
    u128::from_str_radix(&hex, 16).ok().filter(|_| is_hex).map(u128::to_be_bytes)
}

#[cfg(test)]
mod tests {
    use super::Mention::{Certain, None, Possible};
    use super::*;

    const UUID: &str = "0f8fad5b-d9cb-469f-a165-70867728950e";

    #[test]
    fn a_mention_is_certain_only_if_it_can_mean_nothing_else() {
        for (subject, json, expected) in [
            ("ann", r#"[1.5, {"by": "ann"}]"#, Certain),
            ("ann", r#"{"ann": 1}"#, Certain),
            ("ann", r#""{\"by\": [\"ann\"]}""#, Certain),
            ("ann", r#"{"$bytes": "YW5u"}"#, Certain),
            ("zo\u{eb}", r#""[\"zo\\u00eb\"]""#, Certain),
            ("o'neil", r#"{"type": "execute", "statement": "VALUES ('o''neil')"}"#, Certain),
            ("ann", r#""no account for ann.""#, Possible),
            ("ann", r#"["joann", "planning"]"#, None),
            ("ann", r#""next=%2Fusers%2Fann""#, Possible),
            ("ann", r#""{\"to\": \"dear\\nann\"}\n{}""#, Possible),
            ("ann", r#"{"store": "ann", "type": "execute", "statement": "TABLE a"}"#, None),
            ("ann", r#"{"type": "execute", "statement": "TABLE notes_ann"}"#, Possible),
            (UUID, r#""users/0F8FAD5BD9CB469FA16570867728950E.json""#, Certain),
            (UUID, r#"{"$bytes": "D4+tW9nLRp+hZXCGdyiVDg=="}"#, Certain),
            ("7", r#"{"userId": 7}"#, Certain),
            ("7", r#"{"stars": 7, "order": "7"}"#, Possible),
            (
                "1",
                r#"{"type": "execute", "statement": "SELECT $1 LIMIT 1", "expect_rows": 1}"#,
                None,
            ),
            ("7", r#"{"$omitted": {"bytes": 7, "sha256": "ab"}}"#, None),
            ("1234567890", "[1234567890]", Certain),
        ] {
            let subject = Subject::new(subject, &["user_id".into()]);
            assert_eq!(subject.in_value(&Value::from_json(json).unwrap()), expected, "{json}");
        }
    }

    #[test]
    fn only_the_chosen_part_of_an_id_names_a_person() {
        let find = |subject, id| Subject::new(subject, &[]).in_id(id);
        assert_eq!(find("ann", "tidy_ann@2030-01-12T00:00:00Z//3"), Possible);
        assert_eq!(find("ann", "planning"), None);
        assert_eq!(find("12", "tidy@2030-12-01T00:00:00Z//12"), None);
        assert_eq!(find("12", "12"), Possible);
        assert_eq!(find("ann", "ann//3"), Certain);
        assert_eq!(find("1234567890", "1234567890"), Certain);
        assert_eq!(find(UUID, UUID), Certain);
    }

    #[test]
    fn bytes_contain_a_fragment_at_every_offset() {
        for subject in ["7", "ann", "anna", "annie"] {
            let fragments = Subject::new(subject, &[]).fragments();
            for offset in 0..6 {
                let json = Value::Bytes([&[255; 6][..offset], subject.as_bytes(), &[255]].concat());
                assert!(fragments.iter().any(|it| json.to_json().contains(it)), "{subject}");
            }
        }
    }
}
