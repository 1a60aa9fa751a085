//! Validates the text of a statement.
//!
//! Parsing is left to the server. This module rejects statements that would end or escape the
//! transaction, or modify a connection that is reused afterwards. The server also rejects them
//! inside an XA transaction, even in procedures, but only after the earlier statements have run.

use std::borrow::Cow;

use crate::model::sql::{Kind, Syntax, Token, tokens};
use crate::participants::sql::generated_ids::contains;
use crate::participants::sql::statement::reject_statement;

/// Returns the reason why a statement cannot be part of a coordination, if any.
pub(crate) fn refusal(statement: &str) -> Option<String> {
    let mut words = words(statement);
    let first = words.next().unwrap_or_default();
    let reason = match first.as_str() {
        "" => "contains no SQL",
        "begin" | "start" | "commit" | "rollback" | "savepoint" | "release" | "xa" => {
            "is a transaction control statement, but the coordination manages the transaction"
        }
        "alter" | "analyze" | "create" | "drop" | "flush" | "grant" | "install" | "optimize"
        | "rename" | "repair" | "reset" | "revoke" | "truncate" | "uninstall" => {
            "causes an implicit commit in MySQL, so it cannot be rolled back with the rest of \
             the transaction; run it beforehand on a separate connection"
        }
        "set" | "use" | "lock" | "unlock" | "prepare" | "execute" | "deallocate" | "kill"
        | "shutdown" | "change" | "purge" => "changes the state of the connection or the server",
        "load" => "needs a data stream, which an operation cannot provide; use INSERT",
        _ => return None,
    };
    Some(reject_statement(statement, reason))
}

/// Whether a statement appears to be a read that takes no locks. The server verifies this, because
/// such statements run in a read-only transaction.
pub(crate) fn is_read(statement: &str) -> bool {
    let mut words = words(statement);
    let is_first = matches!(
        words.next().as_deref(),
        Some("select" | "values" | "table" | "show" | "describe" | "desc" | "explain")
    );
    is_first && !words.any(|word| matches!(&word[..], "for" | "into" | "lock"))
}

/// Whether a statement may issue its own commit, as procedures and compound statements can.
/// Functions and triggers cannot.
pub(crate) fn may_commit(statement: &str) -> bool {
    let changes = ["select", "insert", "replace", "update", "delete", "with", "values", "table"];
    words(statement).next().is_none_or(|first| !changes.contains(&first.as_str()))
}

/// Returns the offsets of a statement's placeholders.
pub(crate) fn placeholders(statement: &str) -> Vec<usize> {
    let found = tokens(statement, Syntax::Mysql).filter(|it| it.kind == Kind::Placeholder);
    found.map(|it| it.start).collect()
}

/// The parts of `sql_mode` that change how a statement is split into tokens.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) struct Quoting {
    has_ansi_quotes: bool,
    has_plain_backslashes: bool,
}

impl Quoting {
    pub(crate) fn of(sql_mode: &str) -> Self {
        Self {
            has_ansi_quotes: sql_mode.contains("ANSI_QUOTES"),
            has_plain_backslashes: sql_mode.contains("NO_BACKSLASH_ESCAPES"),
        }
    }

    /// Returns an equivalent statement that has the same tokens in the default mode.
    pub(crate) fn normalized(self, statement: &str) -> Cow<'_, str> {
        if self == Self::default() {
            return statement.into();
        }
        let plain = self.has_plain_backslashes.then(|| statement.replace('\\', "_"));
        let (mut text, mut end) = (String::with_capacity(statement.len()), 0);
        for token in tokens(plain.as_deref().unwrap_or(statement), Syntax::Mysql) {
            let start = token.end() - token.text.len();
            let written = &statement[start..token.end()];
            let name = written.strip_prefix('"').and_then(|it| it.strip_suffix('"'));
            let has_escaped_quote = ["\\'", "\\\""].iter().any(|it| written.contains(it));
            let replacement = if let Some(name) = name.filter(|_| self.has_ansi_quotes) {
                format!("`{}`", name.replace("\"\"", "\"").replace('`', "``"))
            } else if plain.is_some() && token.kind == Kind::String && has_escaped_quote {
                // Pairs of backslashes escape no quote in any mode.
                format!(r" REPLACE({}, '\\', LEFT('\\', 1))", written.replace('\\', r"\\"))
            } else {
                continue;
            };
            text.extend([&statement[end..start], &replacement]);
            end = token.end();
        }
        (text + &statement[end..]).into()
    }
}

/// Returns the indices of the placeholders in the rows of a `VALUES` list that is used as a table.
pub(crate) fn placeholders_in_value_tables(statement: &str) -> Vec<usize> {
    let (mut found, mut count, mut depth) = (Vec::new(), 0, 0);
    if !contains(statement, "values") {
        return found;
    }
    // The depth of the list that is being read, and whether a query may begin at the next token.
    let (mut list, mut may_begin, mut is_upsert) = (None, true, false);
    for token in tokens(statement, Syntax::Mysql) {
        match token.text {
            "(" => depth += 1,
            ")" => depth -= 1,
            "?" => {
                found.extend(list.filter(|it| depth > *it).map(|_| count));
                count += 1;
            }
            _ => {}
        }
        list = list.filter(|it| depth > *it || depth == *it && matches!(token.text, ")" | ","));
        // After this word, `VALUES` is a function.
        is_upsert |= token.is(&["duplicate"]);
        if may_begin && !is_upsert && token.is(&["values"]) {
            list = Some(depth);
        }
        may_begin =
            token.text == "(" || token.is(&["union", "all", "distinct", "except", "intersect"]);
    }
    found
}

/// Returns the words and backquoted names of a statement, in lowercase.
pub(crate) fn words(statement: &str) -> impl Iterator<Item = String> {
    let names = tokens(statement, Syntax::Mysql).filter(is_name);
    names.map(|it| it.unquoted().to_lowercase())
}

pub(crate) fn is_name(token: &Token<'_>) -> bool {
    matches!(token.kind, Kind::Word | Kind::QuotedName | Kind::Number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_word_behind_any_comment_says_what_may_commit() {
        for comment in ["-- update\n", "--\tupdate\n", "--\r\n", "# update\n", "/* update */"] {
            assert!(may_commit(&format!("{comment}CALL f()")), "{comment:?}");
            assert!(!may_commit(&format!("{comment}UPDATE t SET a = 1--1")), "{comment:?}");
        }
    }

    #[test]
    fn what_ends_or_escapes_the_transaction_is_refused_however_it_is_dressed() {
        for statement in [
            "COMMIT",
            " \n rollback work",
            "-- hello\nCOMMIT",
            "--\tselect nothing\nCOMMIT",
            "# hello\nCOMMIT",
            "/* a */XA END 'x'",
            "/*!50000 COMMIT */",
            "/*M!100000 DROP TABLE t */",
            "START TRANSACTION",
            "SET autocommit = 1",
            "create table t (a int)",
            "LOAD DATA LOCAL INFILE 'x' INTO TABLE t",
            "",
            "/* unfinished",
        ] {
            assert!(refusal(statement).is_some(), "{statement:?} was not refused");
        }
        for statement in ["UPDATE t SET a = 1", "commit_it", "CALL begin_all()", "(SELECT 1)"] {
            assert_eq!(refusal(statement), None);
        }
    }

    #[test]
    fn only_plain_selects_look_like_reads() {
        assert!(
            is_read("(SELECT 'for update')") && is_read("values (1)") && is_read("SHOW TABLES")
        );
        for statement in [
            "SELECT 1 FROM t\nFOR UPDATE",
            "SELECT 1 FROM t LOCK IN SHARE MODE",
            "SELECT 1 INTO OUTFILE 'x'",
            "WITH a AS (SELECT 1) DELETE FROM t",
        ] {
            assert!(!is_read(statement), "{statement}");
        }
    }

    #[test]
    fn double_quotes_become_backquotes() {
        let statement = r#"UPDATE "a""b" SET "c`" = '"d"' -- "e""#;
        let text = Quoting::of("ANSI_QUOTES").normalized(statement);
        assert_eq!(text, r#"UPDATE `a"b` SET `c``` = '"d"' -- "e""#);
        let text = Quoting::of("ANSI_QUOTES,NO_BACKSLASH_ESCAPES").normalized(r#"'\', '"a"\b'"#);
        assert_eq!(text, r#" REPLACE('\\', '\\', LEFT('\\', 1)), '"a"\b'"#);
    }

    #[test]
    fn placeholders_in_a_table_of_values_are_found() {
        for (statement, expected) in [
            ("WITH x AS (VALUES (?, f(?)), (1, ?)) SELECT ? FROM x", &[0, 1, 2][..]),
            ("SELECT ? UNION VALUES (?) LIMIT ?", &[1]),
            ("INSERT INTO t (a) VALUES (?) ON DUPLICATE KEY UPDATE a = IF(VALUES(a), (?), 1)", &[]),
        ] {
            assert_eq!(placeholders_in_value_tables(statement), expected, "{statement}");
        }
    }

    #[test]
    fn names_are_found_beside_literals_and_comments() {
        let text = r#"INSERT INTO `My Log`(a) VALUES ('it''s \' x', "y") -- z"#;
        let words: Vec<String> = words(text).collect();
        assert_eq!(words, ["insert", "into", "my log", "a", "values"]);
    }
}
