//! Decides whether `bytes` that are valid UTF-8 are sent as text or as a binary string.
//!
//! The server does not convert a binary string to a column's character set, and counts and compares
//! text by characters. So bytes take the type of the nearest string column in their expression.
//! Invariant: text wins if columns of both types are equally near, because the server converts text
//! to a binary string without loss.

use std::collections::HashMap;

use mysql_async::{Conn, Error};

use crate::model::value::Value;

use super::containers::may_become_json;
use super::kinds::{Kind, Tables};
use super::slots::{self, ColumnName, ENCODERS, Slot, Tokens};
use super::statement::Token;

/// The words that start a clause.
const CLAUSES: [&str; 12] = [
    "select", "from", "join", "on", "set", "update", "where", "group", "having", "order", "union",
    "values",
];
/// The words that separate the terms of a condition or of `CASE`.
const TERMS: [&str; 5] = ["and", "or", "when", "then", "else"];

/// The types of string that a parameter is combined with.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Strings {
    text: bool,
    binary: bool,
    packed: bool,
}

impl Strings {
    const NONE: Self = Self { text: false, binary: false, packed: false };
    const TEXT: Self = Self { text: true, ..Self::NONE };
    const BINARY: Self = Self { binary: true, ..Self::NONE };

    fn of(kind: Kind) -> Self {
        match kind {
            Kind::Text | Kind::Json | Kind::JsonText => Self::TEXT,
            Kind::Binary | Kind::Vector => Self::BINARY,
            Kind::Packed => Self { packed: true, ..Self::NONE },
            _ => Self::NONE,
        }
    }

    fn or(self, other: Self) -> Self {
        Self {
            text: self.text || other.text,
            binary: self.binary || other.binary,
            packed: self.packed || other.packed,
        }
    }

    /// Whether these bytes must be sent as text.
    pub(super) fn take_as_text(self, bytes: &[u8]) -> bool {
        let is_text = if self.packed { !may_be_packed(bytes) } else { self.text };
        is_text && std::str::from_utf8(bytes).is_ok()
    }
}

/// Whether bytes have the length of a value of MariaDB's `inet4`, `inet6` or `uuid` type.
fn may_be_packed(bytes: &[u8]) -> bool {
    matches!(bytes.len(), 4 | 16)
}

fn utf8_bytes(value: &Value) -> Option<&[u8]> {
    let Value::Bytes(bytes) = value else { return None };
    std::str::from_utf8(bytes).ok().map(str::as_bytes)
}

/// Returns the strings of each placeholder, or nothing if no value depends on them. The server is
/// only queried if the statement's text does not decide.
pub(super) async fn read(
    conn: &mut Conn,
    statement: &str,
    rows: &[&[Value]],
    is_mariadb: bool,
) -> Result<Vec<Strings>, Error> {
    if !rows.iter().copied().flatten().any(|value| utf8_bytes(value).is_some()) {
        return Ok(Vec::new());
    }
    let slots = slots::read(statement);
    let is_asked = |(index, slot): (usize, &Slot)| {
        let mut values = rows.iter().filter_map(|row| utf8_bytes(row.get(index)?));
        match slot.column {
            Some(_) => is_mariadb && values.any(may_be_packed),
            None => !may_become_json(slot) && values.next().is_some(),
        }
    };
    let tables = if slots.iter().enumerate().any(is_asked) {
        Tables::read(conn, statement).await?
    } else {
        Tables::default()
    };
    Ok(decide(statement, &slots, &tables, is_mariadb))
}

fn decide(statement: &str, slots: &[Slot], tables: &Tables, is_mariadb: bool) -> Vec<Strings> {
    let scopes = Scopes::read(&Tokens::of(statement), tables);
    // A column that cannot be looked up may have any type.
    let unknown = Strings { packed: is_mariadb, ..Strings::TEXT };
    let of_column = |name: &ColumnName| tables.kind_of(name).map(Strings::of);
    let decided = slots.iter().zip(&scopes.placeholders).map(|(slot, scope)| {
        if let Some(name) = &slot.column {
            return of_column(name).filter(|it| *it != Strings::NONE).unwrap_or(unknown);
        }
        if may_become_json(slot) {
            return Strings::TEXT;
        }
        let found = scopes.nearest(*scope).or_else(|| of_column(slot.inserted.as_ref()?));
        let found = found.or_else(|| scopes.of_statement(*scope));
        found.unwrap_or(if slot.is_assigned { unknown } else { Strings::BINARY })
    });
    decided.collect()
}

/// A part of a statement: an item of a clause, or a term in it or in its parentheses.
#[derive(Clone, Copy, Default)]
struct Scope {
    outer: Option<usize>,
    strings: Strings,
    /// Whether its values may reach columns that only other parts of the statement name.
    is_passed_on: bool,
    /// Whether it is in the arguments of a function that needs a binary string.
    is_encoded: bool,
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
    fn read(tokens: &Tokens<'_>, tables: &Tables) -> Self {
        let mut columns = HashMap::<&str, Strings>::new();
        for (name, kind) in tables.0.iter().flatten() {
            let known = columns.entry(name).or_default();
            *known = known.or(Strings::of(*kind));
        }
        let mut scopes = Self::default();
        let mut item =
            Scope { is_passed_on: tokens.is(0, &["insert", "replace"]), ..<_>::default() };
        let (mut term, mut open) = (scopes.add_item(item), Vec::new());
        for (at, token) in tokens.0.iter().enumerate() {
            let ends_item = *token == Token::Symbol(',') || tokens.is(at, &CLAUSES);
            let empty = Scope { strings: Strings::NONE, ..scopes.all[term] };
            match token {
                Token::Symbol('?') => scopes.placeholders.push(term),
                Token::Symbol('(') => {
                    open.push(term);
                    term = scopes.add(Scope {
                        outer: Some(term),
                        is_passed_on: empty.is_passed_on || tokens.opens_subquery(at),
                        is_encoded: empty.is_encoded || tokens.is_before(at, 1, &ENCODERS),
                        ..empty
                    });
                }
                Token::Symbol(')') => term = open.pop().unwrap_or(term),
                _ if ends_item && open.is_empty() => {
                    item.is_passed_on &= !tokens.is_before(at, 1, &["key"]);
                    term = scopes.add_item(item);
                }
                _ if ends_item || tokens.is(at, &TERMS) => term = scopes.add(empty),
                Token::Word(word) if tokens.0.get(at + 1) != Some(&Token::Symbol('(')) => {
                    if let Some(strings) = columns.get(word.to_lowercase().as_str()) {
                        scopes.note(term, *strings);
                    }
                }
                Token::Word(_) | Token::Symbol(_) => {}
            }
        }
        if scopes.named == Strings::NONE && tokens.is(0, &["insert", "replace"]) {
            // An INSERT without a list of columns writes all of them.
            let written = tables.0.first().into_iter().flatten();
            scopes.named = written.fold(Strings::NONE, |all, it| all.or(Strings::of(it.1)));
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
    fn nearest(&self, scope: usize) -> Option<Strings> {
        let scope = &self.all[scope];
        if scope.is_encoded {
            return Some(Strings::BINARY);
        }
        let outwards = std::iter::successors(Some(scope), |it| Some(&self.all[it.outer?]));
        outwards.map(|it| it.strings).find(|it| *it != Strings::NONE)
    }

    fn of_statement(&self, scope: usize) -> Option<Strings> {
        Some(self.named).filter(|it| *it != Strings::NONE && self.all[scope].is_passed_on)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_take_the_type_of_the_nearest_string_column() {
        let columns =
            [("a", Kind::Text), ("b", Kind::Binary), ("u", Kind::Packed), ("n", Kind::Other)];
        let tables = Tables(vec![columns.map(|(name, kind)| (name.to_owned(), kind)).into()]);
        for (statement, expected) in [
            ("SELECT a, ?, ? = ? FROM t", "bbb"),
            ("UPDATE t SET a = TRIM(?), b = NULLIF(?, ''), n = ORD(?) WHERE b = TRIM(?)", "tbbb"),
            ("UPDATE t SET a = CASE WHEN n = 1 AND b = TRIM(?) THEN ? END", "bt"),
            ("UPDATE t SET a = HEX(SUBSTR(?, 1, 1)), u = COALESCE(?, u)", "bb"),
            ("DELETE FROM t WHERE (a, b) IN ((?, ?)) AND (u, n) = (?, 1)", "ttb"),
            ("INSERT INTO t VALUES (TRIM(?), TRIM(?), TRIM(?), ORD(?))", "tbbb"),
            ("INSERT INTO t (b, a) SELECT ?, ? UNION ALL SELECT ?, TRIM(?)", "btbt"),
            ("INSERT INTO t (b, a) WITH c AS (SELECT n, n FROM t) SELECT ?, ? FROM c", "bt"),
            ("WITH c AS (SELECT ? AS x) UPDATE t, c SET a = x", "t"),
            ("UPDATE t JOIN (SELECT ? AS x) s SET b = x", "b"),
        ] {
            let found = decide(statement, &slots::read(statement), &tables, true);
            let letter = |it: &Strings| if it.take_as_text(b"milk") { 't' } else { 'b' };
            assert_eq!(found.iter().map(letter).collect::<String>(), expected, "{statement}");
        }
    }
}
