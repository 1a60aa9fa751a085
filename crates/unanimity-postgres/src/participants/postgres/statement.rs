//! Validates the text of a statement, and builds literals for internal SQL.
//!
//! Parsing is left to the server. This module rejects statements that would end or escape the
//! transaction, or modify a connection that is reused afterwards. Invariant: a caller's values
//! never become part of the statement text.

use crate::model::sql::{Kind, Syntax, Token, calls_only_pure_functions, tokens};
use crate::participants::sql::statement::reject_statement;

/// Returns the reason why a statement cannot be part of a coordination, if any.
pub(super) fn refusal(statement: &str) -> Option<String> {
    let (first, second) = leading_words(statement);
    let reason = match (first.as_str(), second.as_str()) {
        ("", _) => "contains no SQL",
        (
            "begin" | "start" | "commit" | "end" | "rollback" | "abort" | "savepoint" | "release"
            | "prepare",
            _,
        ) => "is a transaction control statement, but the coordination manages the transaction",
        ("set", "local" | "constraints" | "transaction") => return None,
        ("set" | "reset" | "discard" | "listen" | "unlisten" | "deallocate" | "load", _) => {
            "changes the state of the connection, which is reused afterwards; SET LOCAL is allowed"
        }
        ("copy", _) => "needs a data stream, which an operation cannot provide; use INSERT",
        _ => return None,
    };
    Some(reject_statement(statement, reason))
}

/// Whether a statement is a read with no effects that would outlive a rollback. It must take no
/// locks and call only pure functions, because any other function may notify, lock or write.
/// Effects hidden in a view are rolled back, and the server rejects writes.
pub(super) fn is_read(statement: &str) -> bool {
    let (first, _) = leading_words(statement);
    // Where a string with a backslash ends depends on `standard_conforming_strings`.
    if !matches!(first.as_str(), "select" | "values" | "table") || statement.contains('\\') {
        return false;
    }
    let all: Vec<Token<'_>> = tokens(statement, Syntax::Postgres).collect();
    !all.iter().any(|token| token.is(&["for"])) && calls_only_pure_functions(&all)
}

/// Whether a statement may change the tables or settings that determine how later statements are
/// interpreted.
pub(super) fn may_affect_later_statements(statement: &str) -> bool {
    let (first, _) = leading_words(statement);
    let changes_rows = matches!(first.as_str(), "insert" | "update" | "delete" | "merge");
    if changes_rows {
        statement.to_ascii_lowercase().contains("set_config")
    } else {
        !is_read(statement)
    }
}

/// Whether a statement may set the transaction's modes, which is only possible before the first
/// query.
pub(super) fn may_choose_modes(statement: &str) -> bool {
    leading_words(statement).0 == "set"
}

/// Returns the first two words in lowercase, skipping whitespace, comments, empty statements and
/// parentheses.
fn leading_words(statement: &str) -> (String, String) {
    let all = tokens(statement, Syntax::Postgres).filter(|token| !token.is(&[";", "("]));
    let mut words = all.take_while(|token| token.kind == Kind::Word);
    let mut next = || words.next().map_or_default(|word| word.text.to_lowercase());
    (next(), next())
}

/// Builds a string literal that is correct regardless of `standard_conforming_strings`. Ids never
/// contain NUL, and values that do are rejected earlier.
pub(super) fn literal(text: &str) -> String {
    let quoted = text.replace('\'', "''");
    if quoted.contains('\\') {
        return format!("E'{}'", quoted.replace('\\', "\\\\"));
    }
    format!("'{quoted}'")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transaction_control_is_refused_however_it_is_dressed() {
        for statement in [
            "COMMIT",
            " \n commit work",
            ";; Rollback",
            "-- hello\nEND",
            "/* a /* nested */ */ABORT",
            "SAVEPOINT a",
            "prepare transaction 'x'",
            "START TRANSACTION",
            "SET search_path = x",
            "",
            "/* unfinished",
            "COPY t FROM STDIN",
        ] {
            assert!(refusal(statement).is_some(), "{statement:?} was not refused");
        }
        for statement in ["UPDATE t SET a = 1", "SET LOCAL x = 1", "ending()", "commit_it"] {
            assert_eq!(refusal(statement), None);
        }
    }

    #[test]
    fn only_plain_selects_look_like_reads() {
        assert!(is_read("(SELECT 1)") && is_read("values (1)"));
        assert!(!is_read("SELECT 1 FROM t\nFOR UPDATE") && !is_read("WITH a AS (SELECT 1) DELETE"));
        for statement in [
            "SELECT count(*), 'f(x)' FROM t WHERE a IN ($1, $2) AND (b) -- f(x)",
            "SELECT q.a FROM (SELECT max (b) FROM t) AS q(a) WHERE a = $1::numeric(9, 2)",
        ] {
            assert!(is_read(statement), "{statement}");
        }
        for statement in [
            "SELECT pg_notify('a', 'b')",
            "SELECT PG_CATALOG.Pg_Notify /* a */ ('a', 'b')",
            "SELECT \"pg_notify\"('a', 'b')",
            "SELECT 1 WHERE pg_try_advisory_lock(1)",
            "SELECT E'\\'', pg_notify('a', 'b')",
            "SELECT set_config('search_path', 'x', false)",
        ] {
            assert!(!is_read(statement), "{statement}");
        }
    }

    #[test]
    fn literals_hold_quotes_and_backslashes() {
        assert_eq!(literal("a'b"), "'a''b'");
        assert_eq!(literal(r"a\'b"), r"E'a\\''b'");
    }
}
