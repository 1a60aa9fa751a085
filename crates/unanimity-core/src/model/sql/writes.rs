//! Finds the tables in which a statement stores data. Deleting rows stores nothing.
//!
//! Invariant: a statement whose form is not known here is never reported as understood. The text
//! does not show what triggers, rules and views do.

use super::functions::may_store_through_a_call;
use super::{Kind, Syntax, Token, tokens};

/// The parts of a qualified name, as the database resolves them. In a graph, a label.
pub type TableName = Vec<String>;

/// Where a statement stores data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Writes {
    /// The tables that get new values.
    pub tables: Vec<TableName>,
    /// Whether no other table can get any.
    pub is_understood: bool,
    /// Whether the statement defines or alters an object of the schema.
    pub is_definition: bool,
}

const QUERIES: &[&str] = &["select", "values", "table", "with", "explain", "show", "describe"];
const CHANGES: &[&str] = &["insert", "replace", "update", "merge"];
const WITHOUT_VALUES: &[&str] =
    &["delete", "drop", "truncate", "lock", "set", "analyze", "reindex"];
/// After these, a word such as `UPDATE` is part of a clause, or a name.
pub(super) const BEFORE_CLAUSE: &[&str] = &["do", "key", "for", "then", "on", "or", "as", "."];
pub(super) const MODIFIERS: &[&str] =
    &["into", "only", "ignore", "low_priority", "high_priority", "delayed"];

impl Writes {
    /// Reads a statement.
    pub fn of(statement: &str, syntax: Syntax) -> Self {
        let all: Vec<Token<'_>> = tokens(statement, syntax).collect();
        let mut writes = Self { is_understood: true, ..Self::default() };
        if syntax == Syntax::Cypher {
            writes.read_cypher(&all);
            return writes;
        }
        let first = all.iter().position(|token| !token.is(&["(", ";"])).unwrap_or(all.len());
        let all = &all[first..];
        let has = |words: &[&str]| all.iter().any(|token| token.is(words));
        let verb = at(all, 0);
        if verb.is(&["create", "alter"]) {
            writes.is_definition = true;
            let is_table = all.iter().take(4).any(|token| token.is(&["table", "materialized"]));
            let is_query = |pair: &[Token<'_>]| pair[0].is(&["as"]) && pair[1].is(QUERIES);
            writes.is_understood =
                !(is_table && (has(&["select"]) || all.windows(2).any(is_query)));
        } else if verb.is(QUERIES) || verb.is(CHANGES) || verb.is(WITHOUT_VALUES) {
            writes.read_changes(all, syntax);
            // A function in SQLite cannot write.
            if syntax != Syntax::Sqlite && !verb.is(&["drop", "analyze"]) {
                writes.is_understood &= !may_store_through_a_call(all);
            }
            writes.is_understood &= !writes.tables.is_empty() || !has(&["into"]);
            writes.is_understood &= !all.windows(2).any(|pair| pair[0].is(&[";"]));
        } else {
            writes.is_understood = false;
        }
        writes
    }

    /// Finds every change, including those in a `WITH` clause.
    fn read_changes(&mut self, all: &[Token<'_>], syntax: Syntax) {
        for (index, token) in all.iter().enumerate() {
            let is_clause = index > 0 && all[index - 1].is(BEFORE_CLAUSE);
            let is_function = token.is(&["insert", "replace"]) && at(all, index + 1).is(&["("]);
            if !token.is(CHANGES) || is_clause || is_function {
                continue;
            }
            let mut rest = &all[index + 1..];
            if at(rest, 0).is(&["or"]) {
                rest = rest.get(2..).unwrap_or_default();
            }
            while at(rest, 0).is(MODIFIERS) {
                rest = &rest[1..];
            }
            let name = table_name(rest, syntax);
            // In MySQL, one UPDATE can change several tables.
            let mut head = rest.iter().take_while(|token| !token.is(&["set"]));
            let is_joined = token.is(&["update"]) && head.any(|token| token.is(&[",", "join"]));
            self.is_understood &= !name.is_empty() && !is_joined;
            self.add(name);
        }
    }

    /// Takes every node of a statement that writes for a written one.
    fn read_cypher(&mut self, all: &[Token<'_>]) {
        let is_keyword = |index: usize, words: &[&str]| {
            all[index].is(words) && (index == 0 || !all[index - 1].is(&[".", ":"]))
        };
        let has = |words: &[&str]| (0..all.len()).any(|index| is_keyword(index, words));
        self.is_understood = !has(&["call", "copy", "load"]);
        if !has(&["create", "merge", "set"]) {
            return;
        }
        let (mut brackets, mut labelled) = (Vec::new(), Vec::new());
        for (index, token) in all.iter().enumerate() {
            let (next, after) = (at(all, index + 1), at(all, index + 2));
            match token.text {
                "(" | "[" | "{" => brackets.push(token.text),
                ")" | "]" | "}" => drop(brackets.pop()),
                ":" if !matches!(brackets.last(), Some(&("[" | "{"))) => {
                    self.add(vec![next.content(Syntax::Cypher).into_owned()]);
                    labelled.extend(index.checked_sub(1).map(|before| all[before].text));
                }
                _ => {}
            }
            let before = index.checked_sub(1).map_or(Token::EDGE, |before| all[before]);
            let is_call = before.kind == Kind::Word && !before.is(&["create", "merge", "match"]);
            if token.is(&["("]) && !is_call {
                let is_variable = next.kind == Kind::Word && after.is(&[")", "{"]);
                let is_unlabelled =
                    next.is(&[")", "{"]) || is_variable && !labelled.contains(&next.text);
                self.is_understood &= !is_unlabelled;
            }
        }
        self.is_understood &= !self.tables.is_empty();
    }

    fn add(&mut self, name: TableName) {
        if !name.is_empty() && !self.tables.contains(&name) {
            self.tables.push(name);
        }
    }
}

pub(super) fn at<'a>(all: &[Token<'a>], index: usize) -> Token<'a> {
    all.get(index).copied().unwrap_or(Token::EDGE)
}

/// Reads the name that the tokens start with. It is empty if they start with something else.
pub(super) fn table_name(all: &[Token<'_>], syntax: Syntax) -> TableName {
    let mut name = Vec::new();
    for pair in all.chunks(2) {
        name.push(match pair[0].kind {
            Kind::Word if syntax == Syntax::Postgres => pair[0].text.to_ascii_lowercase(),
            Kind::Word | Kind::QuotedName | Kind::String => pair[0].content(syntax).into_owned(),
            _ => return Vec::new(),
        });
        if !at(pair, 1).is(&["."]) {
            break;
        }
    }
    name
}

#[cfg(test)]
mod tests {
    use super::Syntax::{Cypher, Mysql, Postgres, Sqlite};
    use super::*;

    /// The tables, followed by a question mark if the statement is not understood.
    fn written(syntax: Syntax, statement: &str) -> String {
        let writes = Writes::of(statement, syntax);
        let mut names: Vec<String> = writes.tables.iter().map(|name| name.join(".")).collect();
        names.extend((!writes.is_understood).then(|| "?".to_owned()));
        names.join(" ")
    }

    #[test]
    fn only_the_tables_that_get_values_are_written() {
        for (syntax, statement, expected) in [
            (Sqlite, "INSERT INTO a_b (a) VALUES ('a') -- INSERT INTO a", "a_b"),
            (
                Sqlite,
                "INSERT OR REPLACE INTO main.[a b] SELECT replace(x, 1, 2) FROM c",
                "main.a b",
            ),
            (Sqlite, "UPDATE OR IGNORE `a` SET b = 1, c = 2;", "a"),
            (Sqlite, "DELETE FROM a WHERE b = f(1)", ""),
            (Sqlite, "CREATE TABLE a (b REFERENCES c ON UPDATE CASCADE)", ""),
            (Postgres, "INSERT INTO A VALUES (1) ON CONFLICT (b) DO UPDATE SET c = 1", "a"),
            (Postgres, r#"WITH x AS (UPDATE ONLY "A" SET b = 1) INSERT INTO s.c TABLE x"#, "A s.c"),
            (Postgres, "WITH x AS (DELETE FROM a RETURNING *) INSERT INTO b TABLE x", "b"),
            (Postgres, "MERGE INTO a USING b ON true WHEN MATCHED THEN UPDATE SET c = 1", "a"),
            (Postgres, r#"SELECT count(*) FROM "a" FOR NO KEY UPDATE"#, ""),
            (
                Postgres,
                "INSERT INTO s.a (b) VALUES (nextval('c')) ON CONFLICT (b) DO NOTHING",
                "s.a",
            ),
            (Postgres, "WITH x (b) AS (VALUES (1)), y (b) AS (TABLE x) INSERT INTO a TABLE y", "a"),
            (Postgres, "UPDATE a SET b = v.b::vector(3) FROM (VALUES (1)) v (b)", "a"),
            (Mysql, "REPLACE a (b) VALUE (if(?, uuid(), json_object()))", "a"),
            (Mysql, "INSERT IGNORE a SET b = 1 ON DUPLICATE KEY UPDATE b = 2", "a"),
            (Cypher, "MATCH (a:A)-[:R]->(b:B) DETACH DELETE a", ""),
            (Cypher, "MERGE (a:A {b: f(c)}) CREATE (a)-[:R {d: 1}]->(:`A B`)", "A A B"),
        ] {
            assert_eq!(written(syntax, statement), expected, "{statement}");
        }
    }

    #[test]
    fn a_statement_that_may_write_elsewhere_is_not_understood() {
        for (syntax, statement) in [
            (Sqlite, "CREATE TABLE a AS SELECT * FROM b"),
            (Sqlite, ""),
            (Postgres, "CREATE TABLE a AS TABLE b"),
            (Postgres, "SELECT * INTO a FROM b"),
            (Postgres, "SELECT add_customer($1)"),
            (Postgres, "DO $$ BEGIN INSERT INTO a VALUES (1); END $$"),
            (Postgres, "DELETE FROM a; CALL b()"),
            (Postgres, "DELETE FROM a WHERE archive($1)"),
            (Postgres, "WITH x AS (UPDATE a SET b = 1) SELECT save_address($1)"),
            (Postgres, "INSERT INTO a (b) VALUES (1), (archive($1))"),
            (Postgres, "UPDATE a SET b = own.lower($1)"),
            (Mysql, "SET @a = archive(?)"),
            (Mysql, "INSERT INTO a VALUES (1) ON DUPLICATE KEY UPDATE b = archive(?)"),
            (Mysql, "CALL a(?)"),
            (Mysql, "UPDATE a JOIN b USING (id) SET b.c = ?"),
            (Cypher, "CREATE (a:A)-[:R]->({b: 1})"),
            (Cypher, "MATCH (a:A), (b) SET b.c = 1"),
        ] {
            assert!(written(syntax, statement).ends_with('?'), "{statement}");
        }
    }
}
