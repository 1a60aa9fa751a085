//! Finds the placeholders of a PostgreSQL or SQLite statement, and how each of them is used.
//!
//! PostgreSQL treats a value as text unless the statement implies another type. The usage tells the
//! store when to ask the server about that. It depends only on the neighbouring tokens.

use std::ops::Range;

pub use crate::model::sql::Syntax;
use crate::model::sql::{Kind, Token, tokens};

use super::orderings::{self, ORDERINGS, Orderings};

/// How a statement uses a placeholder.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Usage {
    /// `$1::date`, or `CAST($1 AS date)`.
    Cast,
    /// Written to a column, concatenated, or used as a limit or an offset.
    Converted,
    /// `column = $1`, or `column IN ($1)`.
    EqualsColumn,
    /// `column < $1`, or `column BETWEEN $1 AND $2`.
    BoundsColumn,
    /// Compared with anything but a column.
    Compared,
    /// `column + $1`.
    ColumnOperand,
    /// Any other operand of an arithmetic operator.
    Operand,
    Other,
}

/// One occurrence of a placeholder.
#[derive(Debug)]
pub struct Placeholder {
    /// The index of its parameter.
    pub index: usize,
    /// Its position in the statement.
    pub span: Range<usize>,
    pub usage: Usage,
    /// Whether it is the entire list of `IN`.
    pub is_only_item: bool,
    /// Whether its order matters, as in `a < $1`, `a BETWEEN $1 AND $2` or `GREATEST(a, $1)`.
    pub is_ordered: bool,
}

/// Whether a token can be the name of a column.
fn is_name(token: Token<'_>) -> bool {
    matches!(token.kind, Kind::Word | Kind::QuotedName) && !token.is(&["case", "end", "null"])
}

const EQUALITIES: &[&str] = &["=", "==", "<>", "!="];
const ARITHMETIC: &[&str] = &["+", "-", "*", "/", "%"];

/// The state for one pair of parentheses, or for the top level.
struct Frame {
    /// The usage of a placeholder that is an entire item of this list.
    items: Usage,
    clause: Clause,
}

#[derive(Clone, Copy, PartialEq)]
enum Clause {
    /// The head of an `INSERT`, before its rows.
    Insert,
    /// The `VALUES` of an `INSERT`.
    Rows,
    /// The select list of an `INSERT`.
    Selected,
    Set,
    /// The rest of an assignment after `CASE`, where `=` is a comparison.
    Case,
    Other,
}

/// Returns the placeholders of a statement, in order.
pub fn placeholders(statement: &str, syntax: Syntax) -> Vec<Placeholder> {
    let tokens = plain_tokens(statement, syntax);
    let orderings = Orderings::of(&tokens);
    let mut frame = Frame { items: Usage::Other, clause: Clause::Other };
    let (mut outer, mut found, mut numbering) = (Vec::new(), Vec::new(), Numbering::default());
    for (position, token) in tokens.iter().enumerate() {
        let near = |offset: isize| {
            let token = position.checked_add_signed(offset).and_then(|at| tokens.get(at));
            token.copied().unwrap_or(Token::EDGE)
        };
        match token.kind {
            Kind::Word => frame.clause = clause_after(token, frame.clause),
            Kind::Placeholder => found.push(Placeholder {
                index: numbering.index(token.text, syntax),
                span: token.start..token.start + token.text.len(),
                usage: usage(&near, &frame),
                is_only_item: near(-2).is(&["in"]) && near(-1).is(&["("]) && near(1).is(&[")"]),
                is_ordered: orderings.include(position),
            }),
            _ if frame.clause == Clause::Case && token.text == "," => frame.clause = Clause::Set,
            _ if token.is(&["(", "["]) => {
                let inner = Frame { items: items(&near, frame.clause), clause: Clause::Other };
                outer.push(std::mem::replace(&mut frame, inner));
            }
            _ if token.is(&[")", "]"]) => frame = outer.pop().unwrap_or(frame),
            _ => {}
        }
    }
    found
}

fn clause_after(word: &Token<'_>, clause: Clause) -> Clause {
    match clause {
        _ if word.is(&["insert"]) => Clause::Insert,
        _ if word.is(&["set"]) => Clause::Set,
        Clause::Set if word.is(&["case"]) => Clause::Case,
        Clause::Insert if word.is(&["values"]) => Clause::Rows,
        Clause::Insert if word.is(&["select"]) => Clause::Selected,
        _ if word.is(&["from", "where", "on", "returning", "union"]) => Clause::Other,
        _ => clause,
    }
}

/// Whether a part of a PostgreSQL statement begins with an operator that orders its operands.
pub fn starts_with_ordering(part: &str) -> bool {
    orderings::starts_with_ordering(plain_tokens(part, Syntax::Postgres).into_iter())
}

/// Returns the tokens of a statement, with `OPERATOR(schema.>)` reduced to `>`.
fn plain_tokens(statement: &str, syntax: Syntax) -> Vec<Token<'_>> {
    let mut all: Vec<Token<'_>> = Vec::new();
    for token in tokens(statement, syntax) {
        all.push(token);
        if let [.., operator, _] = all[..]
            && operator.kind == Kind::Operator
            && token.is(&[")"])
            && let Some(start) = [4, 6]
                .into_iter()
                .filter_map(|length| all.len().checked_sub(length))
                .find(|at| all[*at].is(&["operator"]) && all[at + 1].is(&["("]))
        {
            all.truncate(start);
            all.push(operator);
        }
    }
    all
}

/// Returns the usage of the items of the list that the current token opens.
fn items<'a>(near: &impl Fn(isize) -> Token<'a>, clause: Clause) -> Usage {
    let before = near(-1);
    if clause == Clause::Rows || clause == Clause::Set && before.is(&["="]) {
        Usage::Converted
    } else if before.is(&["in"]) {
        let subject = if near(-2).is(&["not"]) { near(-3) } else { near(-2) };
        if is_name(subject) { Usage::EqualsColumn } else { Usage::Compared }
    } else {
        Usage::Other
    }
}

/// Returns the usage of the current token. `near` returns the token at an offset from it.
fn usage<'a>(near: &impl Fn(isize) -> Token<'a>, frame: &Frame) -> Usage {
    let (before, after) = (near(-1), near(1));
    let is_column_before = |offset| is_name(near(offset)) && !near(offset - 1).is(ARITHMETIC);
    if after.is(&["::"]) || after.is(&["as"]) && before.is(&["("]) && near(-2).is(&["cast"]) {
        return Usage::Cast;
    }
    if before.is(&["||", "limit", "offset"]) || after.is(&["||"]) {
        return Usage::Converted;
    }
    if before.is(ARITHMETIC) && is_name(near(-2)) && !after.is(ARITHMETIC) {
        return Usage::ColumnOperand;
    }
    let is_enclosed = frame.items == Usage::Converted && after.is(&[")"]);
    if before.is(ARITHMETIC) || after.is(ARITHMETIC) || is_enclosed && near(2).is(ARITHMETIC) {
        return Usage::Operand;
    }
    if before.is(EQUALITIES) && after.kind != Kind::Operator {
        let is_target = frame.clause == Clause::Set && near(-3).is(&["set", ","]);
        return match (is_target, is_column_before(-2)) {
            (true, _) => Usage::Converted,
            (false, true) => Usage::EqualsColumn,
            (false, false) => Usage::Compared,
        };
    }
    let bounded = if before.is(ORDERINGS) || before.is(&["between"]) {
        Some(-2)
    } else {
        (before.is(&["and"]) && near(-3).is(&["between"])).then_some(-4)
    };
    if let Some(offset) = bounded {
        return if is_column_before(offset) { Usage::BoundsColumn } else { Usage::Compared };
    }
    let is_column_after = is_name(near(2)) && !near(3).is(&["("]) && !near(3).is(ARITHMETIC);
    if after.is(EQUALITIES) && is_column_after {
        return Usage::EqualsColumn;
    }
    if after.is(EQUALITIES) || after.is(ORDERINGS) || after.is(&["between"]) {
        return Usage::Compared;
    }
    if frame.clause == Clause::Selected && before.is(&["select", ","]) {
        return if after.kind == Kind::Operator { Usage::Other } else { Usage::Converted };
    }
    if before.is(&["(", ","]) && after.is(&[",", ")"]) { frame.items } else { Usage::Other }
}

/// Assigns parameters to placeholders as the database does.
#[derive(Default)]
struct Numbering<'a> {
    count: usize,
    named: Vec<(&'a str, usize)>,
}

impl<'a> Numbering<'a> {
    fn index(&mut self, text: &'a str, syntax: Syntax) -> usize {
        let is_numbered = syntax == Syntax::Postgres || text.starts_with('?');
        let number = text[1..].parse::<usize>().ok().filter(|_| is_numbered);
        let known = self.named.iter().find(|(name, _)| *name == text).map(|(_, number)| *number);
        let number = number.or(known).unwrap_or(self.count.saturating_add(1));
        if !is_numbered && known.is_none() {
            self.named.push((text, number));
        }
        self.count = self.count.max(number);
        number.saturating_sub(1)
    }
}

#[cfg(test)]
mod tests {
    use super::Usage::*;
    use super::*;

    fn usages(statement: &str) -> Vec<Usage> {
        placeholders(statement, Syntax::Postgres).iter().map(|it| it.usage).collect()
    }

    #[test]
    fn the_neighbouring_tokens_determine_the_usage() {
        let cases: [(&str, &[Usage]); 10] = [
            ("INSERT INTO t (a) VALUES ($1), (least($2, 1)), ($3)", &[Converted, Other, Converted]),
            (
                "INSERT INTO t SELECT $1, $2 WHERE $3 < $4",
                &[Converted, Converted, Compared, Compared],
            ),
            (
                "UPDATE t SET a=$1, b = b - $2 WHERE t.c = $3",
                &[Converted, ColumnOperand, EqualsColumn],
            ),
            ("UPDATE t SET a = CASE WHEN b = $1 THEN $2 END", &[EqualsColumn, Other]),
            (
                "SELECT $1::date, CAST($2 AS int), a || $3 LIMIT $4",
                &[Cast, Cast, Converted, Converted],
            ),
            (
                "SELECT 1 WHERE a BETWEEN $1 AND $2 AND a * b > $3",
                &[BoundsColumn, BoundsColumn, Compared],
            ),
            ("SELECT 1 WHERE \"a\" NOT IN ($1) AND f(a) IN ($2)", &[EqualsColumn, Compared]),
            ("SELECT max($1, a), $2 / a, a -> $3", &[Other, Operand, Other]),
            ("SELECT * FROM (VALUES ($1)) v", &[Other]),
            ("SELECT '$1', E'\\'$1', $a$ $1 $a$, a$1 /* /* */ $1 */ -- $1", &[]),
        ];
        for (statement, expected) in cases {
            assert_eq!(usages(statement), expected, "{statement}");
        }
    }

    #[test]
    fn sqlite_placeholders_are_numbered_as_sqlite_numbers_them() {
        let found = placeholders("SELECT ?, :a, ?5, [?], :a, $1, '?', ?", Syntax::Sqlite);
        assert_eq!(found.iter().map(|it| it.index).collect::<Vec<_>>(), [0, 1, 4, 1, 5, 6]);
    }

    #[test]
    fn every_short_text_can_be_scanned() {
        const PARTS: [&str; 12] =
            ["$", "1", "?", "'", "E'", "\\", "/*", "--", "(", ")", "[", "\u{e9}"];
        for number in 0..PARTS.len().pow(4) {
            let parts = (0..4).map(|place| PARTS[number / PARTS.len().pow(place) % PARTS.len()]);
            let statement: String = parts.collect();
            for syntax in [Syntax::Postgres, Syntax::Sqlite] {
                for found in placeholders(&statement, syntax) {
                    assert!(statement[found.span].starts_with(['$', '?']), "{statement}");
                }
            }
        }
    }
}
