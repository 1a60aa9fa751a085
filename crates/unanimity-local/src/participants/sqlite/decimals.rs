//! Makes SQLite compare decimals as numbers.
//!
//! A decimal is bound as text, so that a text column keeps all of its digits. SQLite converts that
//! text only next to a numeric column; elsewhere, '9' is greater than '10' and than every number.
//! Invariant: a decimal that is written to a text column, or tested for equality with one, stays
//! text. If it must also be a number, the statement is rejected.

use std::borrow::Cow;

use rusqlite::{Connection, ErrorCode};

use crate::model::value::Value;
use crate::participants::sql::placeholders::{Syntax, placeholders};
use crate::participants::sql::reader::{
    self, Catalog, Operand, Reading, Relation, Source, is_among,
};

// The types that a value may have, or that a decimal must have, as a bit set.
const NUMBER: u8 = 1;
const TEXT: u8 = 2;
const BOTH: u8 = NUMBER | TEXT;
/// A whole number would make a division an integer division.
const DIVIDED: u8 = 4;
/// A list gets the number and the text, because its subject may be either.
const TWICE: u8 = 8;

const TEXT_RESULTS: &str = "|| -> concat format printf trim ltrim rtrim lower upper replace substr";
/// A float distinguishes all decimals with this many digits.
const DIGITS_MAX: usize = 15;

/// Reads a statement, if one of its values is a decimal.
pub(super) fn read(
    connection: &Connection,
    statement: &str,
    rows: &[&[Value]],
) -> rusqlite::Result<Reading<u8>> {
    if !rows.iter().copied().flatten().any(|it| decimal(it).is_some()) {
        return Ok(Reading::default());
    }
    let mut catalog = Catalog::new();
    for table in reader::read(statement, Syntax::Sqlite, &catalog).tables {
        let mut query = match connection.prepare_cached(&format!("SELECT * FROM {table} LIMIT 0")) {
            // If the table does not exist, the statement itself fails.
            Err(error) if matches!(error.sqlite_error_code(), None | Some(ErrorCode::Unknown)) => {
                continue;
            }
            query => query?,
        };
        // Only running a query notices a change of the schema.
        query.exists([])?;
        let columns =
            query.columns().map(|it| (it.name().to_lowercase(), affinity(it.decl_type())));
        catalog.insert(table, columns.collect());
    }
    Ok(reader::read(statement, Syntax::Sqlite, &catalog))
}

fn affinity(declared: Option<&str>) -> u8 {
    match declared.unwrap_or("any").to_lowercase() {
        it if it.contains("int") => NUMBER,
        it if ["char", "clob", "text"].iter().any(|part| it.contains(part)) => TEXT,
        it if it == "any" || it.contains("blob") => BOTH,
        _ => NUMBER,
    }
}

/// Returns the statement with a cast around each decimal that must be a number, and the reason to
/// reject it if a decimal is ambiguous.
pub(super) fn with_casts<'a>(
    statement: &'a str,
    reading: &Reading<u8>,
    values: &[Value],
) -> (Cow<'a, str>, Option<String>) {
    if reading.uses.is_empty() && !reading.is_partial {
        return (statement.into(), None);
    }
    let found = placeholders(statement, Syntax::Sqlite);
    let values = Values(found.iter().map(|it| values.get(it.index)).collect());
    let mut needs = vec![if reading.is_partial { BOTH } else { 0 }; found.len()];
    let (mut casts, mut refusal) = (Vec::new(), None);
    for (relation, operands) in &reading.uses {
        let calls = |names| matches!(relation, Relation::Arguments(it) if is_among(it, names));
        let mut origins = operands.iter().flat_map(Operand::origins);
        // Functions ignore affinities, and another argument may be a decimal in a text column.
        let is_extreme = calls("min max")
            && origins.any(|it| values.decimal(it).is_some_and(|it| it != "Infinity"));
        let computes = is_extreme || calls("+ - * / abs");
        let orders = matches!(relation, Relation::Ordered | Relation::Sorted);
        // JSON holds a decimal as text, and the reader does not follow it out again.
        let unpacked = operands.first().filter(|_| calls("json_each json_tree json_extract ->>"));
        for source in unpacked.iter().flat_map(|it| &it.inputs) {
            if let Source::Parameter(at) = source {
                needs[*at] |= BOTH;
            }
        }
        if is_extreme {
            casts.extend(operands.iter().map(|it| (it.span.clone(), " AS NUMERIC)".to_owned())));
        }
        for (side, operand) in operands.iter().enumerate() {
            let need = if calls("/") { DIVIDED } else { values.need(relation, operands, side) };
            for source in operand.sources.iter().chain(operand.inputs.iter().filter(|_| calls("/")))
            {
                if let Source::Parameter(at) = source {
                    // Every column stores an infinity as text, which is greater than any number.
                    needs[*at] |= match values.decimal(source) {
                        Some(it) if it.ends_with("Infinity") => {
                            let is_number = computes || orders && it.starts_with('-');
                            if is_number { need | NUMBER } else { need & TEXT }
                        }
                        _ => need,
                    };
                }
            }
        }
    }
    for ((placeholder, value), need) in found.into_iter().zip(values.0).zip(needs) {
        let Some(digits) = value.and_then(decimal) else { continue };
        let number = placeholder.index + 1;
        let is_number = need & NUMBER != 0 || need & DIVIDED != 0 && !digits.contains('.');
        if is_number && need & TEXT != 0 {
            refusal.get_or_insert(format!(
                "parameter {number} is a Decimal, but the statement does not show whether it is a \
                 number or text there; write CAST(? AS NUMERIC) for it and for any text column \
                 that it is compared with, or pass a str"
            ));
        } else if is_number || need == TWICE {
            let name = if need & DIVIDED == 0 { "NUMERIC" } else { "REAL" };
            let text = if is_number { String::new() } else { format!(", ?{number}") };
            // SQLite reads these words as 0.
            let overflow = match digits {
                "Infinity" => " + 9e999",
                "-Infinity" => " - 9e999",
                _ => "",
            };
            casts.push((placeholder.span, format!("{overflow} AS {name}){text}")));
        }
    }
    // Of two casts that end together, the later one is inside the other.
    let ends =
        casts.iter().rev().flat_map(|(it, end)| [(it.start, " CAST("), (it.end, end.as_str())]);
    let mut insertions: Vec<_> = ends.collect();
    insertions.sort_by_key(|it| it.0);
    let (mut rewritten, mut copied) = (String::new(), 0);
    for (position, text) in insertions {
        rewritten.extend([&statement[copied..position], text]);
        copied = position;
    }
    ((rewritten + &statement[copied..]).into(), refusal)
}

/// The value of each placeholder.
struct Values<'a>(Vec<Option<&'a Value>>);

impl Values<'_> {
    fn decimal(&self, source: &Source<u8>) -> Option<&str> {
        let Source::Parameter(at) = source else { return None };
        self.0[*at].and_then(decimal)
    }

    /// Returns the types of an operand: those of its columns and results, and of its constants.
    fn types(&self, operand: &Operand<u8>) -> (u8, u8) {
        operand.sources.iter().fold((0, 0), |(data, constants), source| match source {
            Source::Column(types) => (data | types, constants),
            Source::Result(name) if is_among(name, TEXT_RESULTS) => (data | TEXT, constants),
            Source::Result(_) => (data | NUMBER, constants),
            Source::Unknown => (BOTH, constants),
            Source::Text => (data, constants | TEXT),
            Source::Parameter(at) if matches!(self.0[*at], Some(Value::Text(_))) => {
                (data, constants | TEXT)
            }
            Source::Parameter(_) | Source::Number => (data, constants | NUMBER),
        })
    }

    /// Returns the types that a decimal must have if it is the value of the operand on this side.
    fn need(&self, relation: &Relation, operands: &[Operand<u8>], side: usize) -> u8 {
        use Relation::{
            Alternatives, Arguments, Assigned, Equal, Listed, Matched, Ordered, Sorted,
        };
        let (own, other) = (&operands[side], &operands[operands.len() - 1 - side]);
        let (data, constants) = self.types(other);
        let types = if data == 0 { constants } else { data };
        // A numeric column converts the other side of a comparison, and so does a cast.
        let converts = other.bare().is_some_and(|it| data == NUMBER || self.decimal(it).is_some());
        let is_long =
            own.bare().and_then(|it| self.decimal(it)).is_some_and(|it| it.len() > DIGITS_MAX);
        match relation {
            Alternatives | Arguments(_) => 0,
            Assigned => types & TEXT,
            Equal if own.is_bare && other.is_bare && (data == TEXT || data == BOTH && is_long) => {
                TEXT
            }
            Equal | Ordered if own.is_bare => NUMBER,
            Equal | Ordered if converts => 0,
            Listed if own.is_bare && types == BOTH => [NUMBER, TWICE][side],
            Sorted if own.sources.len() == 1 => 0,
            Ordered | Sorted => types | NUMBER,
            Matched if operands.len() == 1 => data,
            Equal | Listed | Matched => types,
        }
    }
}

/// Returns the digits of a decimal. SQLite would cast 'NaN' to 0.
fn decimal(value: &Value) -> Option<&str> {
    let Value::Typed(typed) = value else { return None };
    typed.value.as_text().filter(|text| typed.name() == "decimal" && !text.contains('N'))
}
