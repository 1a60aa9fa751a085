//! Summarizes what the reader has found about each placeholder.
//!
//! Invariant: a placeholder is only mapped to a column if it is the column's entire value, or is
//! compared directly with the column. Inside a function or an expression, the column's type is
//! irrelevant.

use std::ops::Range;

use crate::model::sql::{Kind as TokenKind, Syntax, Token, tokens};
use crate::participants::sql::reader::{Operand, Reading, Relation, Source};

use super::kinds::{Kind, Target};
use crate::participants::mysql::statement::{is_name, placeholders};

/// The functions that encode a binary string as text.
pub(crate) const ENCODERS: [&str; 4] = ["hex", "to_base64", "inet6_ntoa", "bin_to_uuid"];

/// The context of a placeholder.
#[derive(Clone, Debug, Default, PartialEq)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent of each other")]
pub(crate) struct Slot {
    /// The lowercase name that it is assigned to or compared with. It is empty in an INSERT without
    /// a list of columns.
    pub(crate) column: Option<String>,
    /// The kind of that column, if the tables have been read.
    pub(crate) kind: Kind,
    /// The column that receives the value of its expression, in the row of an INSERT.
    pub(crate) inserted: Option<Kind>,
    /// Whether it is in IN, BETWEEN, GREATEST or LEAST, where MySQL does not compare JSON as JSON.
    pub(crate) is_ranged: bool,
    /// Whether it is in a LIMIT clause, which does not accept expressions.
    pub(crate) is_limit: bool,
    /// Whether its value may be written to a column unchanged, as in `SET a = COALESCE(?, a)`.
    pub(crate) is_assigned: bool,
    /// Whether it is inside a JSON function or a cast to JSON, at any depth, or in a subquery whose
    /// columns such a function may read.
    pub(crate) is_in_json: bool,
    pub(crate) role: Role,
}

/// What a placeholder is, apart from its column.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum Role {
    /// An entire item of the list that follows this lowercase word, such as a function's name.
    Argument(String, usize),
    /// `CAST(? AS JSON)`, `CONVERT(?, JSON)` or `MEMBER OF (?)`.
    CastToJson,
    /// It is compared with the result of `JSON_EXTRACT`.
    ComparedWithJson,
    /// The pattern of `LIKE`.
    Pattern,
    #[default]
    Other,
}

/// Returns the slot of each placeholder.
pub(crate) fn read(statement: &str, reading: &Reading<Target>) -> Vec<Slot> {
    let (mut slots, offsets) = (Tokens::of(statement).slots(), placeholders(statement));
    let within = |span: &Range<usize>| {
        offsets.partition_point(|it| *it < span.start)..offsets.partition_point(|it| *it < span.end)
    };
    let kind_of = |operand: &Operand<Target>| match operand.bare() {
        Some(Source::Column(it)) => Some(it.kind),
        _ => None,
    };
    for (span, column) in &reading.inserted {
        within(span).for_each(|index| slots[index].inserted = kind_of(column));
    }
    for (relation, operands) in &reading.uses {
        if let (Relation::Assigned, [_, value]) = (relation, &operands[..]) {
            for index in within(&value.span) {
                slots[index].is_assigned |= value.sources.contains(&Source::Parameter(index));
            }
        }
        for (side, operand) in operands.iter().enumerate() {
            let Some(Source::Parameter(index)) = operand.bare() else { continue };
            let (slot, other) = (&mut slots[*index], &operands[operands.len() - 1 - side]);
            match relation {
                Relation::Arguments(name) if name == "like" && side == 1 => {
                    slot.role = Role::Pattern;
                }
                Relation::Listed if side == 1 => slot.role = Role::Argument("in".to_owned(), 0),
                Relation::Assigned | Relation::Equal | Relation::Ordered => {}
                Relation::Arguments(name) if slot.role == Role::Other => {
                    slot.role = Role::Argument(name.clone(), side);
                    continue;
                }
                _ => continue,
            }
            let is_extracted = other.sources.contains(&Source::Result("json_extract".to_owned()));
            if is_extracted && !slot.is_ranged && slot.role == Role::Other {
                slot.role = Role::ComparedWithJson;
            }
            let written =
                tokens(statement.get(other.span.clone()).unwrap_or_default(), Syntax::Mysql);
            let is_name_alone = other.inputs.is_empty() && !slot.is_ranged;
            let name = written.last().filter(|it| is_name(it) && (side == 1 || is_name_alone));
            let name = name.map(|it| it.unquoted().to_lowercase());
            slot.column = name.or((*relation == Relation::Assigned).then(String::new));
            slot.kind = kind_of(other).filter(|_| slot.column.is_some()).unwrap_or_default();
        }
    }
    slots
}

/// The tokens of a statement, excluding strings.
pub(crate) struct Tokens<'a>(pub(crate) Vec<Token<'a>>);

impl<'a> Tokens<'a> {
    pub(crate) fn of(statement: &'a str) -> Self {
        Self(tokens(statement, Syntax::Mysql).filter(|it| it.kind != TokenKind::String).collect())
    }

    pub(crate) fn is(&self, at: usize, words: &[&str]) -> bool {
        self.0.get(at).is_some_and(|it| it.is(words))
    }

    pub(crate) fn is_before(&self, at: usize, distance: usize, words: &[&str]) -> bool {
        at.checked_sub(distance).is_some_and(|at| self.is(at, words))
    }

    pub(crate) fn opens_subquery(&self, at: usize) -> bool {
        self.is(at + 1, &["select", "values", "with"])
    }

    /// Returns the parts of the slots that depend only on the surrounding keywords.
    fn slots(&self) -> Vec<Slot> {
        // The parentheses around each placeholder, and those of JSON functions and casts to JSON.
        let (mut open, mut found, mut json) =
            (Vec::new(), Vec::new(), std::collections::HashSet::new());
        for (at, token) in self.0.iter().enumerate() {
            match token.text {
                "(" => open.push(at),
                "?" => found.push((at, open.clone())),
                ")" => json.extend(open.pop().filter(|&start| {
                    let is_cast = self.is_before(start, 1, &["cast", "convert"]);
                    is_cast && self.is(at - 1, &["json"])
                        || self.0[start.saturating_sub(1)].text.to_lowercase().starts_with("json_")
                })),
                _ => {}
            }
        }
        let slots = found.into_iter().map(|(at, open)| {
            let follows = |distance, words: &[&str]| self.is_before(at, distance, words);
            let mut around = open.iter().rev().take_while(|it| !self.is_before(**it, 1, &ENCODERS));
            let is_cast = follows(2, &["cast", "convert"]) && self.is(at + 2, &["json"]);
            Slot {
                is_ranged: follows(1, &["between"])
                    || follows(1, &["and"]) && (2..=3).any(|it| follows(it, &["between"]))
                    || self.is(at + 1, &["between", "in", "not"])
                    || open
                        .last()
                        .is_some_and(|it| self.is_before(*it, 1, &["in", "greatest", "least"])),
                is_limit: follows(1, &["limit", "offset"])
                    || follows(1, &[","]) && follows(3, &["limit"]),
                is_in_json: !json.is_empty()
                    && around.any(|it| json.contains(it) || self.opens_subquery(*it)),
                role: if is_cast || follows(3, &["member"]) && follows(2, &["of"]) {
                    Role::CastToJson
                } else {
                    Role::Other
                },
                ..Slot::default()
            }
        });
        slots.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::kinds::Tables;
    use super::*;

    fn read(statement: &str) -> Vec<Slot> {
        super::read(statement, &Tables::default().reading(statement))
    }

    #[test]
    fn a_column_is_named_only_for_a_whole_value() {
        for (statement, expected) in [
            ("INSERT INTO t VALUES (?, 'a', ? + 1, f(?), ?), (1, ?)", " - -  "),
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
            ("INSERT INTO t (a, b, c) VALUES (NEXT VALUE FOR s, 'x' 'y', ?)", "c"),
            ("?", "-"),
        ] {
            let name = |slot: Slot| slot.column.unwrap_or("-".to_owned());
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
