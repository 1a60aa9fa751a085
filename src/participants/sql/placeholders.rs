//! Finds the placeholders of a PostgreSQL or SQLite statement, and how each of them is used.
//!
//! Both databases treat a value as text unless the statement implies another type, so that 9 would
//! be greater than 10. The stores use this module to find the values that are at risk. It looks
//! only at the neighbouring tokens, and leaves parsing to the database.

use std::ops::Range;

/// The lexical rules of a database.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Syntax {
    Postgres,
    Sqlite,
}

/// How a statement uses a placeholder.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Usage {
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
    /// An argument of `min` or `max`.
    Extreme,
    Other,
}

/// One occurrence of a placeholder.
#[derive(Debug)]
pub(crate) struct Placeholder {
    /// The index of its parameter.
    pub(crate) index: usize,
    /// Its position in the statement.
    pub(crate) span: Range<usize>,
    pub(crate) usage: Usage,
    /// Whether it is the entire list of `IN`.
    pub(crate) is_only_item: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Word,
    Placeholder,
    Operator,
    Literal,
    Punctuation,
    /// Before the first token, or after the last.
    Edge,
}

#[derive(Clone, Copy)]
struct Token<'a> {
    kind: Kind,
    text: &'a str,
    start: usize,
}

impl Token<'_> {
    fn is(&self, any: &[&str]) -> bool {
        any.iter().any(|text| self.text.eq_ignore_ascii_case(text))
    }

    /// Whether this can be the name of a column. `END` closes a `CASE` expression.
    fn is_name(&self) -> bool {
        self.kind == Kind::Word && !self.is(&["end", "null"])
    }
}

const EQUALITIES: &[&str] = &["=", "==", "<>", "!="];
const ORDERINGS: &[&str] = &["<", "<=", ">", ">="];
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
    Other,
}

/// Returns the placeholders of a statement, in order.
pub(crate) fn placeholders(statement: &str, syntax: Syntax) -> Vec<Placeholder> {
    let tokens = tokens(statement, syntax);
    let edge = Token { kind: Kind::Edge, text: "", start: 0 };
    let mut frame = Frame { items: Usage::Other, clause: Clause::Other };
    let (mut outer, mut found, mut numbering) = (Vec::new(), Vec::new(), Numbering::default());
    for (position, token) in tokens.iter().enumerate() {
        let near = |offset: isize| {
            let token = position.checked_add_signed(offset).and_then(|at| tokens.get(at));
            token.copied().unwrap_or(edge)
        };
        match token.kind {
            Kind::Word => frame.clause = clause_after(token, frame.clause),
            Kind::Placeholder => found.push(Placeholder {
                index: numbering.index(token.text, syntax),
                span: token.start..token.start + token.text.len(),
                usage: usage(&near, &frame),
                is_only_item: near(-2).is(&["in"]) && near(-1).is(&["("]) && near(1).is(&[")"]),
            }),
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

/// Returns the positions of all items of the parenthesized list that contains this position.
pub(crate) fn list_items(statement: &str, syntax: Syntax, position: usize) -> Vec<Range<usize>> {
    // The offsets of the opening parenthesis and the commas of each open list.
    let mut open: Vec<Vec<usize>> = Vec::new();
    for token in tokens(statement, syntax) {
        if token.is(&["("]) {
            open.push(vec![token.start]);
        } else if token.is(&[",", ")"])
            && let Some(mut separators) = open.pop()
        {
            separators.push(token.start);
            if token.is(&[","]) {
                open.push(separators);
            } else if (separators[0]..token.start).contains(&position) {
                return separators.windows(2).map(|pair| pair[0] + 1..pair[1]).collect();
            }
        }
    }
    Vec::new()
}

fn clause_after(word: &Token<'_>, clause: Clause) -> Clause {
    match clause {
        _ if word.is(&["insert"]) => Clause::Insert,
        _ if word.is(&["set"]) => Clause::Set,
        Clause::Insert if word.is(&["values"]) => Clause::Rows,
        Clause::Insert if word.is(&["select"]) => Clause::Selected,
        _ if word.is(&["from", "where", "on", "returning", "union"]) => Clause::Other,
        _ => clause,
    }
}

/// Returns the usage of the items of the list that the current token opens.
fn items<'a>(near: &impl Fn(isize) -> Token<'a>, clause: Clause) -> Usage {
    let before = near(-1);
    if clause == Clause::Rows || clause == Clause::Set && before.is(&["="]) {
        Usage::Converted
    } else if before.is(&["min", "max"]) {
        Usage::Extreme
    } else if before.is(&["in"]) {
        let subject = if near(-2).is(&["not"]) { near(-3) } else { near(-2) };
        if subject.is_name() { Usage::EqualsColumn } else { Usage::Compared }
    } else {
        Usage::Other
    }
}

/// Returns the usage of the current token. `near` returns the token at an offset from it.
fn usage<'a>(near: &impl Fn(isize) -> Token<'a>, frame: &Frame) -> Usage {
    let (before, after) = (near(-1), near(1));
    let is_column_before = |offset| near(offset).is_name() && !near(offset - 1).is(ARITHMETIC);
    if after.is(&["::"]) || after.is(&["as"]) && before.is(&["("]) && near(-2).is(&["cast"]) {
        return Usage::Cast;
    }
    if before.is(&["||", "limit", "offset"]) || after.is(&["||"]) {
        return Usage::Converted;
    }
    if before.is(ARITHMETIC) && near(-2).is_name() && !after.is(ARITHMETIC) {
        return Usage::ColumnOperand;
    }
    if before.is(ARITHMETIC) || after.is(ARITHMETIC) {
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
    let is_column_after = near(2).is_name() && !near(3).is(&["("]) && !near(3).is(ARITHMETIC);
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

/// Splits a statement into tokens, without whitespace and comments.
fn tokens(statement: &str, syntax: Syntax) -> Vec<Token<'_>> {
    let (mut tokens, mut start) = (Vec::new(), 0);
    while let Some(first) = statement[start..].chars().next() {
        let rest = &statement[start..];
        let (kind, length) = next_token(rest, first, syntax);
        tokens.extend(kind.map(|kind| Token { kind, text: &rest[..length], start }));
        start += length;
    }
    tokens
}

/// Returns the kind and the length of the token that `text` starts with.
fn next_token(text: &str, first: char, syntax: Syntax) -> (Option<Kind>, usize) {
    let is_postgres = syntax == Syntax::Postgres;
    let is_letter = |c: char| c.is_ascii_alphanumeric() || c == '_' || !c.is_ascii();
    let through = |from: usize, end: &str| {
        text[from..].find(end).map_or(text.len(), |at| from + at + end.len())
    };
    let run = |from: usize, has: &dyn Fn(char) -> bool| {
        text[from..].find(|c| !has(c)).map_or(text.len(), |at| from + at)
    };
    let operators = if is_postgres { "+-*/<>=~!@#%^&|?:" } else { "+-*/<>=~!%&|" };
    let (kind, length) = match first {
        _ if first.is_ascii_whitespace() => return (None, 1),
        '-' if text.starts_with("--") => return (None, through(2, "\n")),
        '/' if text.starts_with("/*") && is_postgres => return (None, nested_comment(text)),
        '/' if text.starts_with("/*") => return (None, through(2, "*/")),
        '\'' => (Kind::Literal, through(1, "'")),
        'e' | 'E' if is_postgres && text[1..].starts_with('\'') => (Kind::Literal, escaped(text)),
        '"' => (Kind::Word, through(1, "\"")),
        '`' if !is_postgres => (Kind::Word, through(1, "`")),
        '[' if !is_postgres => (Kind::Word, through(1, "]")),
        '?' if !is_postgres => (Kind::Placeholder, run(1, &|c| c.is_ascii_digit())),
        ':' | '@' | '$' if !is_postgres => (Kind::Placeholder, run(1, &is_letter)),
        '$' if text[1..].starts_with(|c: char| c.is_ascii_digit()) => {
            (Kind::Placeholder, run(1, &|c| c.is_ascii_digit()))
        }
        '$' => {
            let tag = through(1, "$");
            (Kind::Literal, through(tag, &text[..tag]))
        }
        '0'..='9' => (Kind::Literal, run(1, &|c| is_letter(c) || c == '.')),
        _ if is_letter(first) => (Kind::Word, run(0, &|c| is_letter(c) || c == '$')),
        _ if operators.contains(first) => {
            let operator = &text[..run(1, &|c| operators.contains(c))];
            let comment = ["--", "/*"].iter().filter_map(|start| operator.find(start)).min();
            (Kind::Operator, comment.unwrap_or(operator.len()))
        }
        _ => (Kind::Punctuation, first.len_utf8()),
    };
    (Some(kind), length)
}

/// Returns the length of a block comment. They nest in PostgreSQL.
pub(crate) fn nested_comment(text: &str) -> usize {
    let bytes = text.as_bytes();
    let (mut depth, mut at) = (0_u32, 0);
    while at + 1 < bytes.len() {
        match &bytes[at..at + 2] {
            b"/*" => (depth, at) = (depth + 1, at + 2),
            b"*/" => (depth, at) = (depth - 1, at + 2),
            _ => at += 1,
        }
        if depth == 0 {
            return at;
        }
    }
    text.len()
}

/// Returns the length of an `E'...'` string, in which a backslash escapes the next character.
fn escaped(text: &str) -> usize {
    let bytes = text.as_bytes();
    let mut at = 2;
    while at < bytes.len() {
        match (bytes[at], bytes.get(at + 1)) {
            (b'\\', _) | (b'\'', Some(b'\'')) => at += 2,
            (b'\'', _) => return at + 1,
            _ => at += 1,
        }
    }
    text.len()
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
            ("SELECT max($1, a), $2 / a, a -> $3", &[Extreme, Operand, Other]),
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
