//! Decides whether `bytes` that are valid UTF-8 are sent as text or as a binary string.
//!
//! The server does not convert a binary string to a column's character set, and counts and compares
//! text by characters. So bytes take the type of the nearest string column in their expression.
//! Invariant: text wins in case of doubt, because the server converts text to a binary string
//! without loss. The standard drivers disagree with each other, so this rule is frozen.

use std::collections::HashMap;
use std::net::Ipv6Addr;

use crate::model::value::Value;

use super::containers::may_become_json;
use super::kinds::{Kind, Tables};
use super::slots::{ENCODERS, Slot, Tokens};
use crate::participants::mysql::statement::is_name;

/// The words that start a clause.
const CLAUSES: [&str; 12] = [
    "select", "from", "join", "on", "set", "update", "where", "group", "having", "order", "union",
    "values",
];
/// The words that separate the terms of a condition or of `CASE`.
const TERMS: [&str; 5] = ["and", "or", "when", "then", "else"];
/// The functions that have no use for a binary string.
const TEXT_FUNCTIONS: [&str; 6] =
    ["lower", "upper", "lcase", "ucase", "char_length", "character_length"];

/// The types of string that a parameter is combined with.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Strings {
    text: bool,
    binary: bool,
    /// The lengths of packed values, which are powers of two, as a bit set.
    packed: u8,
}

impl Strings {
    const NONE: Self = Self { text: false, binary: false, packed: 0 };
    const TEXT: Self = Self { text: true, ..Self::NONE };
    const BINARY: Self = Self { binary: true, ..Self::NONE };

    fn of(kind: Kind) -> Self {
        match kind {
            Kind::Text | Kind::Json | Kind::JsonText => Self::TEXT,
            Kind::Binary | Kind::Vector => Self::BINARY,
            Kind::Packed(length) => Self { packed: length, ..Self::TEXT },
            _ => Self::NONE,
        }
    }

    fn or(self, other: Self) -> Self {
        Self {
            text: self.text || other.text,
            binary: self.binary || other.binary,
            packed: self.packed | other.packed,
        }
    }

    /// Whether these bytes must be sent as text.
    pub(crate) fn take_as_text(self, bytes: &[u8]) -> bool {
        let is_packed = may_be_packed(bytes) && usize::from(self.packed) & bytes.len() != 0;
        self.text && !is_packed && std::str::from_utf8(bytes).is_ok()
    }
}

/// Whether bytes may be a packed value of MariaDB's `inet4`, `inet6` or `uuid` type.
fn may_be_packed(bytes: &[u8]) -> bool {
    let is_address = || std::str::from_utf8(bytes).is_ok_and(|it| it.parse::<Ipv6Addr>().is_ok());
    bytes.len() == 4 || bytes.len() == 16 && !is_address()
}

/// Whether the type of a value depends on the tables. A `UNION` compares the rows of an INSERT
/// before they reach their columns.
pub(crate) fn needs_columns(value: &Value, slot: &Slot, is_mariadb: bool, has_union: bool) -> bool {
    let Value::Bytes(bytes) = value else { return false };
    let is_open = match slot.column {
        Some(_) => is_mariadb && (has_union || may_be_packed(bytes)),
        None => !may_become_json(slot),
    };
    is_open && std::str::from_utf8(bytes).is_ok()
}

/// Returns the strings of each placeholder.
pub(crate) fn decide(statement: &str, slots: &[Slot], tables: &Tables) -> Vec<Strings> {
    let tokens = Tokens::of(statement);
    // Columns of different tables may share a name.
    let mut columns = Columns::new();
    for (name, target) in tables.0.values().flatten() {
        let known = columns.entry(name).or_default();
        *known = known.or(Strings::of(target.kind));
    }
    let mut scopes = Scopes::read(&tokens, &columns);
    if scopes.named == Strings::NONE && tokens.is(0, &["insert", "replace"]) && !columns.is_empty()
    {
        // An INSERT without a list of columns writes all of them.
        let written = tables.reading(statement).tables.first().and_then(|it| tables.0.get(it));
        let written = written.into_iter().flatten().map(|it| Strings::of(it.1.kind));
        scopes.named = written.fold(Strings::NONE, Strings::or);
    }
    // An alias may stand for any column.
    let unknown = columns.values().fold(Strings::TEXT, |all, it| all.or(*it));
    let only_computes =
        columns.is_empty() && !tokens.is(0, &["insert", "replace", "update", "delete", "call"]);
    let decided = slots.iter().zip(&scopes.placeholders).map(|(slot, &at)| {
        if let Some(name) = &slot.column {
            let own = columns
                .get(name.as_str())
                .copied()
                .or(name.is_empty().then(|| Strings::of(slot.kind)));
            return own.filter(|it| *it != Strings::NONE).unwrap_or(unknown);
        }
        if may_become_json(slot) {
            return Strings::TEXT;
        }
        let scope = &scopes.all[at];
        let inserted = slot.inserted.map(Strings::of);
        let is_returned = !slot.is_assigned && (scope.is_selected || only_computes);
        (scope.required.or(inserted.filter(|it| it.text || slot.is_assigned)))
            .or_else(|| scopes.nearest(scope))
            .or(inserted)
            .or(Some(scopes.named).filter(|it| scope.is_passed_on && *it != Strings::NONE))
            .unwrap_or(if is_returned { Strings::BINARY } else { unknown })
    });
    decided.collect()
}

/// The strings of the columns with each lowercase name.
type Columns<'a> = HashMap<&'a str, Strings>;

/// A part of a statement: an item of a clause, or a term in it or in its parentheses.
#[derive(Clone, Copy, Default)]
struct Scope {
    outer: Option<usize>,
    strings: Strings,
    /// Whether its values may reach columns that only other parts of the statement name.
    is_passed_on: bool,
    /// Whether it is in the list of a `SELECT`.
    is_selected: bool,
    /// The type that the innermost function which depends on one needs for its arguments.
    required: Option<Strings>,
}

#[derive(Default)]
struct Scopes {
    all: Vec<Scope>,
    /// The innermost scope of each placeholder.
    placeholders: Vec<usize>,
    /// The strings of the whole statement.
    named: Strings,
}

impl Scopes {
    fn read(tokens: &Tokens<'_>, columns: &Columns<'_>) -> Self {
        let mut scopes = Self::default();
        let mut item =
            Scope { is_passed_on: tokens.is(0, &["insert", "replace"]), ..<_>::default() };
        let (mut term, mut open) = (scopes.add_item(item), Vec::new());
        let mut is_upsert = false;
        for (at, token) in tokens.0.iter().enumerate() {
            is_upsert |= tokens.is(at, &["update"]) && tokens.is_before(at, 1, &["key"]);
            // In an upsert, `VALUES` is a function.
            let is_clause = tokens.is(at, &CLAUSES) && !(is_upsert && tokens.is(at, &["values"]));
            let ends_item = is_clause || token.text == ",";
            let mut empty = Scope { strings: Strings::NONE, ..scopes.all[term] };
            if is_clause {
                empty.is_selected = tokens.is(at, &["select"]);
            }
            match token.text {
                "?" => scopes.placeholders.push(term),
                "(" => {
                    open.push(term);
                    let calls = |functions: &[&str]| tokens.is_before(at, 1, functions);
                    term = scopes.add(Scope {
                        outer: Some(term),
                        is_passed_on: empty.is_passed_on || tokens.opens_subquery(at),
                        required: (calls(&ENCODERS).then_some(Strings::BINARY))
                            .or(calls(&TEXT_FUNCTIONS).then_some(Strings::TEXT))
                            .or(empty.required),
                        ..empty
                    });
                }
                ")" => term = open.pop().unwrap_or(term),
                _ if ends_item && open.is_empty() => {
                    item.is_passed_on &= !is_upsert;
                    item.is_selected = empty.is_selected;
                    term = scopes.add_item(item);
                }
                _ if ends_item || tokens.is(at, &TERMS) => term = scopes.add(empty),
                _ if is_name(token) && !tokens.is(at + 1, &["("]) => {
                    if let Some(strings) = columns.get(token.unquoted().to_lowercase().as_str()) {
                        // An encoded column is text.
                        scopes.note(term, empty.required.map_or(*strings, |_| Strings::TEXT));
                    }
                }
                _ => {}
            }
        }
        scopes
    }

    fn add(&mut self, scope: Scope) -> usize {
        self.all.push(scope);
        self.all.len() - 1
    }

    /// Starts an item of a clause, and returns its first term.
    fn add_item(&mut self, item: Scope) -> usize {
        let outer = Some(self.add(item));
        self.add(Scope { outer, ..item })
    }

    /// Records a column in a scope and in all that contain it.
    fn note(&mut self, scope: usize, strings: Strings) {
        self.named = self.named.or(strings);
        let mut next = Some(scope);
        while let Some(scope) = next.map(|at| &mut self.all[at]) {
            (scope.strings, next) = (scope.strings.or(strings), scope.outer);
        }
    }

    /// Returns the strings of the smallest scope that has any.
    fn nearest(&self, scope: &Scope) -> Option<Strings> {
        let outwards = std::iter::successors(Some(scope), |it| Some(&self.all[it.outer?]));
        outwards.map(|it| it.strings).find(|it| *it != Strings::NONE)
    }
}

#[cfg(test)]
mod tests {
    use super::super::{kinds::Target, slots};
    use super::*;

    #[test]
    fn bytes_take_the_type_of_the_nearest_string_column() {
        let columns =
            [("a", Kind::Text), ("b", Kind::Binary), ("u", Kind::Packed(4)), ("n", Kind::Other)];
        let columns =
            columns.map(|(name, kind)| (name.to_owned(), Target { kind, ..<_>::default() }));
        let tables = Tables([("`t`".to_owned(), columns.into())].into());
        for (statement, expected) in [
            ("SELECT a, ?, ? = ? FROM t", "bbb"),
            ("UPDATE t SET a = TRIM(?), b = NULLIF(?, '') WHERE b = TRIM(?)", "tbb"),
            ("SELECT LOWER(?) FROM t WHERE b = UNHEX(SHA2(LOWER(?), 256)) OR HEX(b) = ?", "ttt"),
            ("INSERT INTO t (a) SELECT IF(b IS NULL, 'none', ?) FROM t", "t"),
            ("UPDATE t SET a = CASE WHEN n = 1 AND b = TRIM(?) THEN ? END", "bt"),
            ("UPDATE t SET a = HEX(SUBSTR(?, 1, 1)), u = COALESCE(?, u)", "bb"),
            ("DELETE FROM t WHERE (a, b) IN ((?, ?)) AND (u, n) = (?, 1)", "ttb"),
            ("INSERT INTO t VALUES (TRIM(?), TRIM(?), TRIM(?), ORD(?))", "tbbb"),
            ("INSERT INTO t (b, a) SELECT ?, ? UNION ALL SELECT ?, TRIM(?)", "btbt"),
            ("INSERT INTO t (b, a) WITH c AS (SELECT n, n FROM t) SELECT ?, ? FROM c", "bt"),
            ("WITH c AS (SELECT ? AS x) UPDATE t, c SET a = x", "t"),
            ("UPDATE t JOIN (SELECT ? AS x) s SET b = x", "b"),
        ] {
            let found =
                decide(statement, &slots::read(statement, &tables.reading(statement)), &tables);
            let letter = |it: &Strings| if it.take_as_text(b"milk") { 't' } else { 'b' };
            assert_eq!(found.iter().map(letter).collect::<String>(), expected, "{statement}");
        }
    }

    #[test]
    fn only_bytes_that_fit_the_column_are_packed() {
        assert!(Strings::of(Kind::Packed(16)).take_as_text(b"2001:db8::1:2:34"));
        assert!(Strings::of(Kind::Packed(16)).take_as_text(b"milk"));
        assert!(!Strings::of(Kind::Packed(16)).take_as_text(b"0123456789abcdef"));
    }
}
