//! Rewrites a single-row INSERT as a multi-row INSERT.
//!
//! MySQL responds to each execution before it reads the next, so ten thousand rows would take ten
//! thousand round trips. Invariant: a statement is only rewritten if that preserves its meaning. It
//! must have a single list of values that contains only placeholders, numbers and single words such
//! as NULL and DEFAULT.

use crate::model::sql::{Kind, Syntax, tokens};
use crate::model::value::Value;

/// The maximum number of placeholders that MySQL accepts.
const PLACEHOLDERS_MAX: usize = 65_535;
/// Keeps a statement well below `max_allowed_packet`, unless a single row is larger.
const BYTES_MAX: usize = 1 << 20;
const ROWS_MAX: usize = 1_000;

/// A single-row INSERT or REPLACE.
#[derive(Debug, PartialEq)]
pub(crate) struct Insert<'a> {
    /// The text up to and including VALUES.
    head: &'a str,
    /// The list of values, including its parentheses.
    row: &'a str,
    /// The text after the list, such as ON DUPLICATE KEY UPDATE.
    tail: &'a str,
    placeholders: usize,
}

impl<'a> Insert<'a> {
    /// Splits the statement into its parts, if it can be rewritten.
    pub(crate) fn read(text: &'a str) -> Option<Self> {
        let first = text.trim_start().get(..7)?;
        if !["insert ", "replace"].iter().any(|word| first.eq_ignore_ascii_case(word)) {
            return None;
        }
        let head = text[..end_of_values(text)?].trim_end();
        let rest = text[head.len()..].trim_start();
        let (row, tail) = rest.split_at(rest.find(')')? + 1);
        let inside = row.strip_prefix('(')?.strip_suffix(')')?;
        let is_plain = |c: char| c.is_ascii_alphanumeric() || c.is_ascii_whitespace();
        let is_single = inside.split(',').all(|value| value.split_whitespace().count() == 1);
        let is_fit =
            inside.chars().all(|c| is_plain(c) || matches!(c, '?' | ',' | '.' | '-' | '_'))
                && is_single
                && !text[..head.len()].contains('?')
                && !tail.contains('?')
                && !tail.trim_start().starts_with(',');
        let placeholders = inside.matches('?').count();
        (is_fit && placeholders > 0).then_some(Self { head, row, tail, placeholders })
    }

    /// Whether every row has one value per placeholder.
    pub(crate) fn takes(&self, rows: &[&[Value]]) -> bool {
        rows.iter().all(|row| row.len() == self.placeholders)
    }

    /// How many of these rows fit in one statement.
    pub(crate) fn rows_per_statement(&self, rows: &[&[Value]]) -> usize {
        let most = ROWS_MAX.min(PLACEHOLDERS_MAX / self.placeholders);
        let mut bytes = 0;
        let fitting = rows.iter().take(most).take_while(|row| {
            bytes += row.iter().map(Value::json_size_bound).sum::<usize>();
            bytes <= BYTES_MAX
        });
        fitting.count().max(1)
    }

    /// Returns the statement for this number of rows.
    pub(crate) fn with_rows(&self, rows: usize) -> String {
        let mut text = format!("{} {}", self.head, self.row);
        for _ in 1..rows {
            text.push(',');
            text.push_str(self.row);
        }
        text.push_str(self.tail);
        text
    }
}

/// Returns the offset just after VALUES, or `None` if a string precedes it.
fn end_of_values(text: &str) -> Option<usize> {
    let mut head = tokens(text, Syntax::Mysql).take_while(|token| token.kind != Kind::String);
    head.find(|token| token.is(&["values", "value"])).map(|token| token.end())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_row_becomes_many_and_all_else_stays() {
        let many = |text| Insert::read(text).map(|insert| insert.with_rows(2));
        for (text, twice) in [
            ("INSERT INTO t VALUES (?)", "INSERT INTO t VALUES (?),(?)"),
            (
                "replace into `values` (a, `b`) values(?, NULL, -1.5)",
                "replace into `values` (a, `b`) values (?, NULL, -1.5),(?, NULL, -1.5)",
            ),
            (
                " insert ignore into t (a) Value (?, ?) ON DUPLICATE KEY UPDATE a = VALUES(a)",
                " insert ignore into t (a) Value (?, ?),(?, ?) ON DUPLICATE KEY UPDATE a = \
                 VALUES(a)",
            ),
        ] {
            assert_eq!(many(text).as_deref(), Some(twice));
        }
        for text in [
            "UPDATE t SET a = ?",
            "INSERT INTO t SELECT ?",
            "INSERT INTO t VALUES (?), (?)",
            "INSERT INTO t VALUES ((SELECT max(a) FROM t) + ?)",
            "INSERT INTO t VALUES (next_of(?))",
            "INSERT INTO t VALUES ('?', ?)",
            "INSERT INTO t /* VALUES (?) */ VALUES (?)",
            "INSERT INTO t VALUES (?) ON DUPLICATE KEY UPDATE a = ?",
            "INSERT INTO t VALUES (1)",
            "INSERT INTO t VALUES (? ?)",
            "INSERT",
        ] {
            assert_eq!(many(text), None, "{text}");
        }
    }

    #[test]
    fn a_statement_takes_no_more_than_the_server_does() {
        let insert = Insert::read("INSERT INTO t VALUES (?, ?)").unwrap();
        let rows_of = |value: &str| vec![vec![Value::from(value), 1.into()]; 2_000];
        let (small, large) = (rows_of("a"), rows_of(&"x".repeat(200_000)));
        let at_once = |rows: &[Vec<Value>]| {
            let rows: Vec<&[Value]> = rows.iter().map(Vec::as_slice).collect();
            assert!(insert.takes(&rows));
            insert.rows_per_statement(&rows)
        };
        assert_eq!((at_once(&small), at_once(&large)), (ROWS_MAX, 1));
        assert!(!insert.takes(&[&small[0][..1]]));
    }
}
