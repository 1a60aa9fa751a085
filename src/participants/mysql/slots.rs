//! Determines the context of each placeholder from the statement text.
//!
//! Invariant: a placeholder is only mapped to a column if it is the column's entire value, or is
//! compared directly with the column. Inside a function or an expression, the column's type is
//! irrelevant.

use super::statement::{Token, Words};

const COMPARISONS: [&str; 8] = ["=", "<", ">", "<=", ">=", "<>", "!=", "<=>"];
/// The functions that return one of their arguments.
const CHOICES: [&str; 5] = ["coalesce", "if", "ifnull", "nullif", "nvl"];
/// The functions that encode a binary string as text.
pub(super) const ENCODERS: [&str; 4] = ["hex", "to_base64", "inet6_ntoa", "bin_to_uuid"];

/// The context of a placeholder.
#[derive(Clone, Debug, Default, PartialEq)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent of each other")]
pub(super) struct Slot {
    pub(super) column: Option<ColumnName>,
    /// The column that receives the value of its expression, in the row of an INSERT.
    pub(super) inserted: Option<ColumnName>,
    /// Whether it is in IN, BETWEEN, GREATEST or LEAST, where MySQL does not compare JSON as JSON.
    pub(super) is_ranged: bool,
    /// Whether it is in a LIMIT clause, which does not accept expressions.
    pub(super) is_limit: bool,
    /// Whether its value may be written to a column unchanged, as in `SET a = COALESCE(?, a)`.
    pub(super) is_assigned: bool,
    /// Whether it is inside a JSON function or a cast to JSON, at any depth, or in a subquery whose
    /// columns such a function may read.
    pub(super) is_in_json: bool,
    pub(super) role: Role,
}

/// What a placeholder is, apart from its column.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) enum Role {
    /// An entire item of the list that follows this lowercase word, such as a function's name.
    Argument(String, usize),
    /// `CAST(? AS JSON)`, or `CONVERT(?, JSON)`.
    CastToJson,
    /// It is compared with the result of `JSON_EXTRACT`.
    ComparedWithJson,
    /// The pattern of `LIKE`.
    Pattern,
    #[default]
    Other,
}

/// How a statement refers to a column.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum ColumnName {
    /// By lowercase name, without the table.
    Named(String),
    /// By position in the target table of an INSERT.
    Position(usize),
}

/// The state for one pair of parentheses, or for the top level.
#[derive(Default)]
struct Frame {
    /// The index of the opening parenthesis.
    start: usize,
    item: usize,
    /// Whether its items are the values of a row to insert.
    is_row: bool,
    is_limit: bool,
    /// Whether its items are assignments.
    is_set: bool,
    /// The index of the first token of the value that the current item assigns.
    assigned: Option<usize>,
    /// The indexes of the last pair of parentheses that was closed in it.
    closed: Option<(usize, usize)>,
}

/// Returns the slot of each placeholder.
pub(super) fn read(statement: &str) -> Vec<Slot> {
    let tokens = Tokens::of(statement);
    // For an INSERT: whether we are still before its rows, and whether VALUES has started them.
    let (mut is_head, mut is_values) = (tokens.is(0, &["insert", "replace"]), false);
    let has_json = (0..tokens.0.len()).any(|at| tokens.opens_json(at));
    let (mut names, mut slots, mut has_with) = (Vec::new(), Vec::new(), false);
    let (mut frame, mut outer) = (Frame::default(), Vec::new());
    for (at, token) in tokens.0.iter().enumerate() {
        if tokens.is(at, &["set", "update", "where", "order", "returning"]) && outer.is_empty() {
            frame.is_set = tokens.is(at, &["set"]) || tokens.is_before(at, 1, &["key"]);
            frame.assigned = None;
        }
        match token {
            Token::Symbol('(') => {
                let is_row = is_values && outer.is_empty();
                let inner = Frame { start: at, is_row, ..Frame::default() };
                outer.push(std::mem::replace(&mut frame, inner));
            }
            Token::Symbol(')') => {
                let closed = Some((frame.start, at));
                frame = Frame { closed, ..outer.pop().unwrap_or_default() };
            }
            Token::Symbol(',') => (frame.item, frame.assigned) = (frame.item + 1, None),
            Token::Symbol('=') if frame.is_set => frame.assigned = frame.assigned.or(Some(at + 1)),
            Token::Symbol('?') => {
                let frames = || outer.iter().chain([&frame]).rev();
                let inserted = frames().find(|it| it.is_row).map(|row| {
                    let name = names.get(row.item).cloned();
                    name.map_or(ColumnName::Position(row.item), ColumnName::Named)
                });
                let whole = inserted.clone().filter(|_| frame.is_row && tokens.is_item(at));
                slots.push(Slot {
                    column: whole.or_else(|| tokens.compared(at, &frame)),
                    inserted,
                    is_ranged: tokens.is_ranged(at, &frame),
                    is_limit: frame.is_limit,
                    is_assigned: tokens.is_assigned(at, frames()),
                    is_in_json: has_json && tokens.is_in_json(frames()),
                    role: tokens.role(at, &frame),
                });
            }
            Token::Word(_) if tokens.is(at, &["limit"]) => frame.is_limit = true,
            Token::Word(word) if !outer.is_empty() => {
                let is_names = outer.len() == 1
                    && !tokens.is_before(frame.start, 1, &["partition"])
                    && !tokens.opens_subquery(frame.start);
                if is_head && is_names && !has_with {
                    names.truncate(frame.item);
                    names.push(word.to_lowercase());
                }
            }
            Token::Word(_) if is_head && tokens.is(at, &["values", "value", "select", "set"]) => {
                (is_head, is_values) = (false, tokens.is(at, &["values", "value"]));
                (frame.item, frame.is_row) = (0, tokens.is(at, &["select"]));
            }
            Token::Word(_) if tokens.is(at, &["with"]) => has_with = true,
            // The next row of a UNION.
            Token::Word(_) if tokens.is(at, &["select"]) => frame.item = 0,
            Token::Word(_) if tokens.is(at, &["from", "where", "on", "returning"]) => {
                (is_values, frame.is_row) = (false, false);
            }
            Token::Word(_) | Token::Symbol(_) => {}
        }
    }
    slots
}

/// The tokens of a statement, excluding literals.
pub(super) struct Tokens<'a>(pub(super) Vec<Token<'a>>);

impl<'a> Tokens<'a> {
    pub(super) fn of(statement: &'a str) -> Self {
        let mut words = Words(statement);
        Self(std::iter::from_fn(|| words.token()).collect())
    }

    pub(super) fn is(&self, at: usize, words: &[&str]) -> bool {
        let Some(Token::Word(word)) = self.0.get(at) else { return false };
        words.iter().any(|it| word.eq_ignore_ascii_case(it))
    }

    pub(super) fn is_before(&self, at: usize, distance: usize, words: &[&str]) -> bool {
        at.checked_sub(distance).is_some_and(|at| self.is(at, words))
    }

    /// Whether a placeholder is an entire list item.
    fn is_item(&self, at: usize) -> bool {
        let is_first = matches!(self.0[..at].last(), Some(Token::Symbol('(' | ',')));
        (is_first || self.is_before(at, 1, &["select"])) && self.ends_value(at + 1)
    }

    /// Whether this token ends the preceding value, rather than continuing it with an operator.
    fn ends_value(&self, at: usize) -> bool {
        match self.0.get(at) {
            Some(Token::Symbol(sign)) => matches!(sign, ',' | ')' | ';'),
            _ => !self.is(at, &["div", "mod", "is", "in", "between", "like", "not"]),
        }
    }

    /// Returns the column that a placeholder is assigned to or compared with.
    fn compared(&self, at: usize, frame: &Frame) -> Option<ColumnName> {
        let sign = |token: &Token<'_>| match token {
            Token::Symbol(sign) if !matches!(sign, '?' | '(' | ')' | ',') => Some(*sign),
            _ => None,
        };
        let count = self.0[..at].iter().rev().map_while(sign).count();
        let before: String = self.0[at - count..at].iter().filter_map(sign).collect();
        let after: String = self.0[at + 1..].iter().map_while(sign).collect();
        let operator = if COMPARISONS.contains(&after.as_str()) && before.is_empty() {
            let mut name = at + 1 + after.len();
            while self.0.get(name + 1) == Some(&Token::Symbol('.')) {
                name += 2;
            }
            return self.name(name).filter(|_| self.ends_value(name + 1));
        } else if !self.ends_value(at + 1) {
            return None;
        } else if COMPARISONS.contains(&before.as_str()) {
            at - count
        } else if self.is_item(at) && self.is_before(frame.start, 1, &["in"]) {
            frame.start - 1
        } else if self.is_before(at, 1, &["between", "like"]) {
            at - 1
        } else if self.is_before(at, 1, &["and"]) && self.is_before(at, 3, &["between"]) {
            at - 3
        } else {
            return None;
        };
        self.name(operator.checked_sub(1 + usize::from(self.is_before(operator, 1, &["not"])))?)
    }

    fn name(&self, at: usize) -> Option<ColumnName> {
        let Token::Word(word) = self.0.get(at)? else { return None };
        Some(ColumnName::Named(word.to_lowercase()))
    }

    fn role(&self, at: usize, frame: &Frame) -> Role {
        let word = frame.start.checked_sub(1).and_then(|before| self.name(before));
        let is_cast = self.is_before(at, 2, &["cast", "convert"]);
        match word {
            _ if is_cast && self.is(at + 2, &["json"]) => Role::CastToJson,
            _ if self.is_before(at, 1, &["like"]) => Role::Pattern,
            _ if self.is_compared_with_json(at, frame) => Role::ComparedWithJson,
            Some(ColumnName::Named(word)) if self.is_item(at) => Role::Argument(word, frame.item),
            _ => Role::Other,
        }
    }

    fn is_compared_with_json(&self, at: usize, frame: &Frame) -> bool {
        let is_comparison =
            |token: &Token<'_>| matches!(token, Token::Symbol('=' | '<' | '>' | '!'));
        frame.closed.is_some_and(|(start, end)| {
            self.is_before(start, 1, &["json_extract"])
                && self.0[end + 1..at].iter().all(is_comparison)
                && self.ends_value(at + 1)
        })
    }

    /// Follows a placeholder's value outwards through its frames, until it reaches a column.
    fn is_assigned<'f>(&self, at: usize, frames: impl Iterator<Item = &'f Frame>) -> bool {
        if !self.ends_value(at + 1) {
            return false;
        }
        let mut first = at;
        for frame in frames {
            let is_branch = self.is_before(first, 1, &["then", "else"]);
            if frame.is_set {
                return is_branch || frame.assigned == Some(first);
            }
            let is_selected = first == frame.start + 2 && self.is_before(first, 1, &["select"]);
            let is_item =
                is_selected || matches!(self.0[..first].last(), Some(Token::Symbol('(' | ',')));
            if frame.is_row || !(is_item || is_branch) {
                return frame.is_row
                    && (is_item || is_branch || self.is_before(first, 1, &["select"]));
            }
            first = frame.start - usize::from(self.is_before(frame.start, 1, &CHOICES));
        }
        false
    }

    /// Searches the frames outwards, up to a function that encodes its argument.
    fn is_in_json<'f>(&self, frames: impl Iterator<Item = &'f Frame>) -> bool {
        let mut starts =
            frames.map(|it| it.start).take_while(|at| !self.is_before(*at, 1, &ENCODERS));
        starts.any(|start| self.opens_json(start) || self.opens_subquery(start))
    }

    pub(super) fn opens_subquery(&self, at: usize) -> bool {
        self.0[at] == Token::Symbol('(') && self.is(at + 1, &["select", "values", "with"])
    }

    /// Whether this is the opening parenthesis of a JSON function or of a cast to JSON.
    fn opens_json(&self, at: usize) -> bool {
        let [.., Token::Word(word), Token::Symbol('(')] = &self.0[..=at] else { return false };
        let is_cast = self.is_before(at, 1, &["cast", "convert"]);
        word.get(..5).is_some_and(|prefix| prefix.eq_ignore_ascii_case("json_"))
            || is_cast && self.closing(at).is_some_and(|end| self.is(end - 1, &["json"]))
    }

    /// Returns the index of the parenthesis that closes the one at `start`.
    fn closing(&self, start: usize) -> Option<usize> {
        let mut depth = 0;
        (start..self.0.len()).find(|at| {
            match self.0[*at] {
                Token::Symbol('(') => depth += 1,
                Token::Symbol(')') => depth -= 1,
                _ => {}
            }
            depth == 0
        })
    }

    fn is_ranged(&self, at: usize, frame: &Frame) -> bool {
        let is_upper = self.is_before(at, 1, &["and"])
            && (2..=3).any(|distance| self.is_before(at, distance, &["between"]));
        is_upper
            || self.is_before(at, 1, &["between"])
            || self.is(at + 1, &["between", "in", "not"])
            || self.is_before(frame.start, 1, &["in", "greatest", "least"])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_column_is_named_only_for_a_whole_value() {
        for (statement, expected) in [
            ("INSERT INTO t VALUES (?, 'a', ? + 1, f(?), ?), (1, ?)", "0 - - 4 1"),
            ("insert into t (`B`, t.a) values (?, ?) on duplicate key update c = ?", "b a c"),
            ("INSERT INTO t PARTITION (p) (a, b) SELECT ?, ? FROM u WHERE c = ?", "a b c"),
            ("INSERT INTO t (a) VALUES ((SELECT ?))", "-"),
            ("INSERT INTO t (a, b) SELECT ?, ? UNION ALL SELECT ?, ?", "a b a b"),
            ("INSERT INTO t (a, b) WITH c (x) AS (SELECT y FROM u) SELECT ?, ? FROM c", "a b"),
            ("REPLACE t SET a = ?, b = GREATEST(?, ?)", "a - -"),
            ("UPDATE t SET j = JSON_SET(j, '$.a', ?), a = ? * 2 WHERE t.b <= ?", "- - b"),
            ("SELECT ? FROM t WHERE j->>'$.a' = ? OR JSON_VALUE(j, '$.a') = ?", "- - -"),
            ("DELETE FROM t WHERE a NOT IN (?, ?) AND b BETWEEN ? AND ? AND ? = t.c", "a a b b c"),
            ("SELECT ? > ?, ? = f(a), a = -?", "- - - -"),
            ("?", "-"),
        ] {
            let name = |slot: Slot| match slot.column {
                Some(ColumnName::Named(name)) => name,
                Some(ColumnName::Position(index)) => index.to_string(),
                None => "-".to_owned(),
            };
            let found: Vec<String> = read(statement).into_iter().map(name).collect();
            assert_eq!(found.join(" "), expected, "{statement}");
        }
    }

    #[test]
    fn ranges_and_limits_are_seen() {
        let slots = read("SELECT ? FROM t WHERE a IN (?) AND b BETWEEN ? AND ? AND c = ? LIMIT ?");
        let flags =
            |flag: fn(&Slot) -> bool| slots.iter().map(flag).map(u8::from).collect::<Vec<_>>();
        assert_eq!(flags(|slot| slot.is_ranged), [0, 1, 1, 1, 0, 0]);
        assert_eq!(flags(|slot| slot.is_limit), [0, 0, 0, 0, 0, 1]);
    }
}
