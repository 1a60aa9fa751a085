//! The parameters of an SQL operation: either the values for one execution, or one row of values
//! for each of several executions.
//!
//! A row is a list or a tuple. A set is not a row because it is unordered, and an object of a
//! registered type is a single value. Invariant: lists are only executed as rows if they cannot be
//! meant as values, or if the operation sets `many`.

use crate::model::value::Value;

/// The hint for lists that may have been meant as rows.
pub const MANY_HINT: &str = "if each list is a row, add many=True";

/// The error for lists passed to a statement with one parameter. They could be single-value rows,
/// or values that the column cannot hold.
pub const AMBIGUOUS_LIST: &str = "has a list for the only parameter of its statement, but \
    that column does not accept lists; if each list is a row, add many=True; otherwise pass a \
    str, for example from json.dumps";

/// The end of the error for a mapping in place of the parameters.
pub const NAMED_PARAMETERS: &str = "; named parameters are not supported, so write each \
    placeholder as ? (in PostgreSQL, as $1, $2 and so on), and pass the values in that order";

/// The maximum number of parameters per execution. PostgreSQL and MySQL use a 16-bit count.
const COUNT_MAX: usize = 65_535;

/// Rejects more values than one execution allows. A server would close the connection instead of
/// responding.
pub fn check_count(parameters: &[Value]) -> Result<(), String> {
    if parameters.len() <= COUNT_MAX || rows(parameters).is_some() {
        return Ok(());
    }
    Err(format!(
        "has {} parameters, but a statement accepts at most {COUNT_MAX}; write the statement \
         for one row, and pass a list of rows as its parameters",
        parameters.len()
    ))
}

/// Reads the operation's `many` flag, which states whether its parameters are rows.
pub fn many(body: &Value) -> Result<Option<bool>, String> {
    match body.get("many") {
        None | Some(Value::Null) => Ok(None),
        Some(Value::Bool(many)) => Ok(Some(*many)),
        Some(other) => Err(format!("has an invalid 'many': expected bool, got {}", other.kind())),
    }
}

/// Whether a statement with one parameter may have been given a list by mistake. A one-element
/// tuple is a row.
pub fn has_list(parameters: &[Value]) -> bool {
    parameters.iter().any(|value| matches!(value, Value::List(_)))
}

/// Returns the values for each execution, if all parameters are rows.
pub fn rows(parameters: &[Value]) -> Option<Vec<&[Value]>> {
    parameters.iter().map(row).collect()
}

/// Rejects any parameter that is not a row, for an operation that sets `many`.
pub fn check_rows(parameters: &[Value]) -> Result<(), String> {
    let Some(index) = parameters.iter().position(|value| row(value).is_none()) else {
        return Ok(());
    };
    let advice = if matches!(parameters[index], Value::Map(_)) { NAMED_PARAMETERS } else { "" };
    Err(format!(
        "has parameters[{index}] of type {}; with 'many', each item must be a list of values \
         for one execution{advice}",
        parameters[index].kind()
    ))
}

fn row(value: &Value) -> Option<&[Value]> {
    match value {
        Value::List(values) => Some(values),
        Value::Typed(typed) if typed.name() == "tuple" => typed.value.as_list(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::value::Typed;

    #[test]
    fn lists_and_tuples_are_rows_and_other_values_with_members_are_none() {
        let members = || Value::List(vec!["tea".into()]);
        let typed = |tag: &str| Value::from(Typed::new(tag, members()));
        assert_eq!(rows(&[members(), typed("tuple")]).map(|rows| rows.len()), Some(2));
        for tag in ["set", "frozenset", "type:money"] {
            assert_eq!(rows(&[members(), typed(tag)]), None, "{tag}");
            assert!(check_rows(&[members(), typed(tag)]).unwrap_err().contains("parameters[1]"));
        }
    }
}
