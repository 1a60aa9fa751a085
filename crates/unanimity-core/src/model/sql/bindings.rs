//! Finds the column that each parameter and literal of a statement is stored in or compared with.
//!
//! Invariant: a column is reported only for a value that stands alone, as in `id = ?`, `id IN (?)`
//! or a row of `VALUES`. Every other value is reported without a column.

use super::writes::{BEFORE_CLAUSE, MODIFIERS, at, table_name};
use super::{Kind, Syntax, TableName, Token, tokens};

/// Where a value comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// The parameter with this index, starting at 0.
    Parameter(usize),
    /// A string or a number in the statement.
    Literal(String),
}

/// The values of a statement, with their columns.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bindings {
    /// The table that the statement uses. It is empty unless there is exactly one.
    pub table: TableName,
    /// Each column is a name in lowercase, its position in a row without names, or empty.
    pub values: Vec<(String, Source)>,
}

impl Bindings {
    /// Reads a statement in SQL.
    pub fn of(statement: &str, syntax: Syntax) -> Self {
        let all: Vec<Token<'_>> = tokens(statement, syntax).collect();
        let (mut values, mut placeholders) = (Vec::new(), Vec::new());
        let (mut rows, mut list) = (Rows::default(), None);
        let mut negated_at: Option<usize> = None;
        for (index, token) in all.iter().enumerate() {
            rows.advance(&all, index, syntax);
            let ends_term =
                |depth| rows.depth < depth || rows.depth == depth && token.is(&["and", "or"]);
            negated_at = negated_at.filter(|depth| !ends_term(*depth));
            if token.is(&["not"]) && !at(&all, index + 1).is(&["null", "matched"]) {
                negated_at.get_or_insert(rows.depth);
            }
            let source = match token.kind {
                Kind::Placeholder => Source::Parameter(parameter(token.text, &mut placeholders)),
                Kind::String | Kind::Number => Source::Literal(token.content(syntax).into_owned()),
                _ => {
                    if !token.is(&[","]) {
                        list = column_of_list(&all, index, syntax);
                    }
                    continue;
                }
            };
            let next = at(&all, index + 1);
            let is_operand = is_operator(next) && !next.is(&["::"]);
            let column = match before(&all, index, 1).text {
                _ if is_operand || negated_at.is_some() => None,
                "=" if is_operator(before(&all, index, 3)) => None,
                "=" => name(before(&all, index, 2), syntax),
                "(" | "," => rows.column().or_else(|| list.clone()),
                _ => None,
            };
            values.push((column.unwrap_or_default(), source));
        }
        Self { table: only_table(&all, syntax), values }
    }
}

/// The position in the `VALUES` of an `INSERT`.
#[derive(Default)]
struct Rows {
    depth: usize,
    is_in_values: bool,
    names: Vec<String>,
    position: usize,
}

impl Rows {
    fn advance(&mut self, all: &[Token<'_>], index: usize, syntax: Syntax) {
        let token = all[index];
        match token.text {
            "(" | "[" => self.depth += 1,
            ")" | "]" => self.depth = self.depth.saturating_sub(1),
            "," if self.depth == 1 => self.position += 1,
            "," if self.depth == 0 => self.position = 0,
            _ if self.depth == 0 => {
                self.is_in_values = token.is(&["values", "value"]);
                if self.is_in_values {
                    let earlier = all[..index].iter().rev().take_while(|it| !it.is(&["("]));
                    let has_names = before(all, index, 1).is(&[")"]);
                    let names = earlier.filter(|_| has_names).filter_map(|it| name(*it, syntax));
                    (self.names, self.position) = (names.collect(), 0);
                    self.names.reverse();
                }
            }
            _ => {}
        }
    }

    fn column(&self) -> Option<String> {
        let named = || self.names.get(self.position).cloned();
        (self.is_in_values && self.depth == 1)
            .then(|| named().unwrap_or_else(|| self.position.to_string()))
    }
}

/// The column, if this token opens the list in `column IN (` or `column = ANY(`.
fn column_of_list(all: &[Token<'_>], index: usize, syntax: Syntax) -> Option<String> {
    let [opening, keyword, first, second] = [0, 1, 2, 3].map(|count| before(all, index, count));
    match opening.text {
        "(" if keyword.is(&["in"]) && !first.is(&["not"]) => name(first, syntax),
        "(" if keyword.is(&["any"]) && first.is(&["="]) => name(second, syntax),
        _ => None,
    }
}

/// The index of a placeholder's parameter. `seen` has a name or an empty string for each so far.
fn parameter<'a>(text: &'a str, seen: &mut Vec<&'a str>) -> usize {
    if let Ok(number) = text[1..].parse::<u16>() {
        seen.resize(seen.len().max(number.into()), "");
        return usize::from(number).saturating_sub(1);
    }
    let known = (text != "?").then(|| seen.iter().position(|it| *it == text)).flatten();
    known.unwrap_or_else(|| {
        seen.push(text);
        seen.len() - 1
    })
}

fn only_table(all: &[Token<'_>], syntax: Syntax) -> TableName {
    let mut found: Option<TableName> = None;
    for (index, token) in all.iter().enumerate() {
        let is_change = token.is(&["insert", "replace", "update", "merge"])
            && !before(all, index, 1).is(BEFORE_CLAUSE)
            && !at(all, index + 1).is(&["("]);
        if !is_change && !token.is(&["from", "join", "using"]) {
            continue;
        }
        let mut rest = &all[index + 1..];
        if at(rest, 0).is(&["or"]) {
            rest = rest.get(2..).unwrap_or_default();
        }
        while at(rest, 0).is(MODIFIERS) {
            rest = &rest[1..];
        }
        let table = table_name(rest, syntax);
        let after_name = rest.iter().skip((2 * table.len()).saturating_sub(1)).take(3);
        let is_alias = |it: &&Token<'_>| !it.is(&["(", "set", "returning", "select", "order"]);
        let is_joined = after_name.take_while(is_alias).any(|it| it.is(&[","]));
        if is_joined || *found.get_or_insert_with(|| table.clone()) != table {
            return Vec::new();
        }
    }
    found.unwrap_or_default()
}

fn is_operator(token: Token<'_>) -> bool {
    token.kind == Kind::Operator || token.is(&["+", "-", "*", "/", "%", "|", "&"])
}

fn before<'a>(all: &[Token<'a>], index: usize, count: usize) -> Token<'a> {
    index.checked_sub(count).map_or(Token::EDGE, |index| all[index])
}

fn name(token: Token<'_>, syntax: Syntax) -> Option<String> {
    matches!(token.kind, Kind::Word | Kind::QuotedName)
        .then(|| token.content(syntax).to_lowercase())
}

#[cfg(test)]
mod tests {
    use super::Syntax::{Mysql, Postgres, Sqlite};
    use super::*;

    #[test]
    fn only_a_value_that_stands_alone_has_a_column() {
        for (syntax, statement, expected) in [
            (
                Sqlite,
                "INSERT INTO a VALUES (2, ?, f(3, ?)), (?1, 'x')",
                "a: 0=2 1=$0 =3 =$1 0=$0 1=x",
            ),
            (
                Sqlite,
                "UPDATE a SET n = n + 1, m = :m WHERE a.ID = :i OR b = :m",
                "a: =1 m=$0 id=$1 b=$0",
            ),
            (Sqlite, "DELETE FROM a WHERE id IN (?, ?) AND b NOT IN (3)", "a: id=$0 id=$1 =3"),
            (
                Postgres,
                r#"INSERT INTO s.a (b, "Id") VALUES ($2::int, $1) RETURNING 1"#,
                "s.a: b=$1 id=$0 =1",
            ),
            (Postgres, "DELETE FROM a WHERE id = ANY($1) AND b = 1 + c", "a: id=$0 =1"),
            (Postgres, "UPDATE a SET b = 1 WHERE c IN (SELECT 2 FROM d)", ": b=1 =2"),
            (Sqlite, "DELETE FROM a WHERE NOT (b = 1 OR id = 2) AND c = 3", "a: =1 =2 c=3"),
            (Sqlite, "DELETE FROM a WHERE NOT id = 1 OR b + id = 2", "a: =1 =2"),
            (Postgres, "SELECT 1 FROM a x, b y WHERE y.id = $1", ": =1 id=$0"),
            (Mysql, "INSERT a SET id = ? ON DUPLICATE KEY UPDATE b = ?", "a: id=$0 b=$1"),
        ] {
            let Bindings { table, values } = Bindings::of(statement, syntax);
            let values = values.iter().map(|(column, source)| match source {
                Source::Parameter(index) => format!("{column}=${index}"),
                Source::Literal(text) => format!("{column}={text}"),
            });
            let found = format!("{}: {}", table.join("."), values.collect::<Vec<_>>().join(" "));
            assert_eq!(found, expected, "{statement}");
        }
    }
}
