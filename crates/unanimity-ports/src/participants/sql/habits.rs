//! Rejects parameters that are written for another driver, and names the form to use instead.
//!
//! Invariant: a collection is never compared as one value where the statement lists its items.

use crate::model::sql::Syntax;
use crate::model::value::Value;
use crate::participants::parameters;

use super::placeholders::placeholders;

/// Returns why the parameters cannot be meant for this statement, if that is so.
pub fn refusal(
    statement: &str,
    values: &[Value],
    many: Option<bool>,
    syntax: Syntax,
) -> Option<String> {
    if values.is_empty() {
        return None;
    }
    foreign_placeholders(statement, syntax).or_else(|| match syntax {
        Syntax::Postgres => collection_in_list(statement, values, many, syntax),
        Syntax::Sqlite => {
            misnumbered(statement).or_else(|| collection_in_list(statement, values, many, syntax))
        }
        // `containers.rs` checks every position.
        _ => None,
    })
}

fn foreign_placeholders(statement: &str, syntax: Syntax) -> Option<String> {
    let (own, form) =
        if syntax == Syntax::Postgres { ('$', "$1, $2 and so on") } else { ('?', "?") };
    if statement.contains(own) {
        return None;
    }
    let has_name = || {
        let mut after = statement.split("::").flat_map(|part| part.split(':').skip(1));
        after.any(|rest| rest.starts_with(char::is_alphabetic))
    };
    let marks = [("%s", "%s"), ("%(", "%(name)s"), ("?", "?"), ("$1", "$1")];
    let found = marks.into_iter().find(|(mark, _)| statement.contains(mark)).map(|it| it.1);
    let found = found.or_else(|| has_name().then_some(":name"))?;
    // SQLite numbers `:name` and `$1` in the order of their appearance.
    if syntax == Syntax::Sqlite && !placeholders(statement, Syntax::Sqlite).is_empty() {
        return None;
    }
    Some(format!(
        "uses the placeholder {found}, which this store does not support; write {form} instead, \
         and pass the values as a list"
    ))
}

/// SQLite takes `$2`, `:2` and `@2` for names, and binds names in the order of their appearance.
fn misnumbered(statement: &str) -> Option<String> {
    const PREFIXES: [char; 3] = ['$', ':', '@'];
    if !statement.contains(PREFIXES) {
        return None;
    }
    placeholders(statement, Syntax::Sqlite).into_iter().find_map(|it| {
        let text = &statement[it.span];
        let number: usize = text.strip_prefix(PREFIXES)?.parse().ok()?;
        (number != it.index + 1).then(|| {
            format!(
                "uses the placeholder {text}, which SQLite would bind to parameter {}; write \
                 ?{number} instead",
                it.index + 1
            )
        })
    })
}

fn collection_in_list(
    statement: &str,
    values: &[Value],
    many: Option<bool>,
    syntax: Syntax,
) -> Option<String> {
    if !values.iter().any(is_collection) {
        return None;
    }
    let found = placeholders(statement, syntax);
    let is_ambiguous = |row: &&[Value]| {
        let count = found.iter().map(|it| it.index + 1).max();
        // A tuple with one item means the same as a row and as a list.
        let is_one = matches!(row, [Value::Typed(it)] if it.name() == "tuple"
            && it.value.as_list().is_some_and(|items| items.len() == 1));
        count == Some(row.len()) && !is_one
    };
    let whole = (many != Some(true)).then_some(values).filter(is_ambiguous);
    let rows = parameters::rows(values).filter(|_| many != Some(false)).unwrap_or_default();
    let listed = found.iter().filter(|it| it.is_only_item).find(|it| {
        whole.iter().chain(&rows).any(|row| row.get(it.index).is_some_and(is_collection))
    })?;
    let advice = if syntax == Syntax::Postgres {
        "write = ANY($1) instead of IN ($1), or <> ALL($1) instead of NOT IN ($1)"
    } else {
        ONE_PER_ITEM
    };
    Some(format!(
        "has a collection as parameter {}, but IN does not expand it; {advice}",
        listed.index + 1
    ))
}

/// How to pass a list to IN in a database without arrays.
pub const ONE_PER_ITEM: &str =
    "write one placeholder for each item, as in IN (?, ?, ?), and pass the items separately";

fn is_collection(value: &Value) -> bool {
    is_array(value) || matches!(value.plain(), Value::List(_))
}

/// Whether a value is a numpy array.
pub fn is_array(value: &Value) -> bool {
    matches!(value, Value::Typed(typed) if typed.name() == "ndarray")
}
