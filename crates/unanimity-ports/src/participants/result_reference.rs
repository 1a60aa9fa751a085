//! References from an operation to the results of earlier ones: `{"$result": id, "path": [...]}`.
//!
//! The caller supplies the results. A reference can replace a value anywhere inside the entries
//! that [`resolve_operation`] handles. It can never replace a statement or a type, so a result
//! cannot become executable code. Without a path, a reference yields the entire result. Each path
//! element is a map key or a list index.
//!
//! Invariant: a reference that cannot be resolved is an error, which lists the available names.

use crate::model::key::referred_step;
use crate::model::notes::{REFERENCES_KEY, WORKFLOWS_STORE};
use crate::model::operation::Operation;
use crate::model::step::Work;
use crate::model::value::{Entry, Typed, Value};
use crate::protocol::fields::references::is_resolved;

use super::ExecuteCall;
use super::barrier::describe_work;

const PATH: &str = "path";
/// The entries of an operation that may contain references.
const ENTRIES: [&str; 7] =
    ["key", "value", "exists", "parameters", "many", "expect_rows", "ttl_seconds"];
/// The maximum number of names that an error lists.
const LISTED_MAX: usize = 10;

/// Whether a value contains references. If not, there is no need to look up results.
pub(super) fn has_any(value: &Value) -> bool {
    match value {
        Value::Map(entries) => {
            referred_step(value).is_some() || entries.iter().any(|(_, value)| has_any(value))
        }
        Value::List(values) => values.iter().any(has_any),
        Value::Typed(typed) => has_any(&typed.value),
        _ => false,
    }
}

/// Returns the body of an operation with its references resolved.
pub(super) fn resolve_operation(body: &Value, results: &[(&str, &Value)]) -> Result<Value, String> {
    let replace = |reference: &Value, step: &str| follow(reference, step, results).cloned();
    resolve_entries(body, |name| ENTRIES.contains(&name), &replace)
}

/// The operation of a call for a store that does not resolve references itself, or `None` if it has
/// none. If the step's own result is unknown, its compensation gets null for it.
pub fn resolve_call(call: &ExecuteCall, is_built_in: bool) -> Result<Option<Value>, String> {
    let Operation { id, store, body, .. } = call.operation();
    if call.request.metadata.get(REFERENCES_KEY).is_none() || !has_any(body) {
        return Ok(None);
    }
    let results: Vec<(&str, &Value)> = call.results().collect();
    let replace = |reference: &Value, step: &str| {
        match results.iter().any(|(known, _)| *known == step) {
            false if step == id => Ok(Value::Null),
            // The arguments of a workflow and the values of messages are arbitrary data.
            false if store.as_str() == WORKFLOWS_STORE => Ok(reference.clone()),
            _ => follow(reference, step, &results).cloned(),
        }
    };
    let resolve = |body: &Value| {
        resolve_entries(body, |name| is_resolved(name, is_built_in), &replace)
            .map_err(|what| format!("{} {what}", describe_work(call)))
    };
    let mut resolved = resolve(body)?;
    if let (Work::Compensate, Value::Map(entries)) = (call.work, &mut resolved)
        && let Some((_, undoing)) = entries.iter_mut().find(|(name, _)| name == "compensation")
    {
        *undoing = resolve(undoing)?;
    }
    Ok(Some(resolved))
}

/// Returns what a reference to a step stands for.
type Replace<'a> = dyn Fn(&Value, &str) -> Result<Value, String> + 'a;

fn resolve_entries(
    body: &Value,
    is_selected: impl Fn(&str) -> bool,
    replace: &Replace<'_>,
) -> Result<Value, String> {
    let Value::Map(entries) = body else { return Ok(body.clone()) };
    let mut resolved = Vec::with_capacity(entries.len());
    for (name, value) in entries {
        let value = if is_selected(name) {
            resolve(value, replace).map_err(|what| format!("has a '{name}' that {what}"))?
        } else {
            value.clone()
        };
        resolved.push((name.clone(), value));
    }
    Ok(Value::Map(resolved))
}

fn resolve(value: &Value, replace: &Replace<'_>) -> Result<Value, String> {
    match value {
        Value::Map(_) if let Some(step) = referred_step(value) => replace(value, step),
        Value::Map(entries) => {
            let resolve_entry =
                |(name, value): &Entry| Ok((name.clone(), resolve(value, replace)?));
            Ok(Value::Map(entries.iter().map(resolve_entry).collect::<Result<_, String>>()?))
        }
        Value::List(values) => {
            let resolved: Result<_, String> =
                values.iter().map(|value| resolve(value, replace)).collect();
            Ok(Value::List(resolved?))
        }
        Value::Typed(typed) => {
            let value = resolve(&typed.value, replace)?;
            Ok(Typed { tag: typed.tag.clone(), value }.into())
        }
        other => Ok(other.clone()),
    }
}

/// Returns the value that a reference points to.
fn follow<'a>(
    reference: &Value,
    operation: &str,
    results: &'a [(&str, &Value)],
) -> Result<&'a Value, String> {
    let known = results.iter().find(|(id, _)| *id == operation);
    let Some(&(_, mut found)) = known else {
        let ids: Vec<&str> = results.iter().map(|(id, _)| *id).collect();
        return Err(format!(
            "refers to the result of '{operation}', which does not exist; {}",
            describe_available("results", &ids)
        ));
    };
    let path = match reference.entry(PATH) {
        None => &[][..],
        Some(Value::List(path)) => path,
        Some(other) => {
            return Err(format!("has a '{PATH}' of type {}; expected a list", other.kind()));
        }
    };
    for (depth, part) in path.iter().enumerate() {
        found = index_into(found, part).map_err(|what| {
            let at = Value::List(path[..depth].to_vec()).to_json();
            format!("refers to the result of '{operation}', whose value at {at} {what}")
        })?;
    }
    Ok(found)
}

fn index_into<'a>(value: &'a Value, part: &Value) -> Result<&'a Value, String> {
    match (value.plain(), part.plain()) {
        (Value::Map(entries), Value::Text(name)) => value.plain().entry(name).ok_or_else(|| {
            let names: Vec<&str> = entries.iter().map(|(name, _)| name.as_str()).collect();
            format!("has no '{name}'; {}", describe_available("keys", &names))
        }),
        (Value::List(values), Value::Int(index)) => {
            let found = usize::try_from(*index).ok().and_then(|index| values.get(index));
            found.ok_or_else(|| {
                format!("has {} entries, so index {index} is out of range", values.len())
            })
        }
        (Value::Map(_), other) => Err(format!(
            "is a dict and cannot be indexed by {} (type {})",
            other.to_json(),
            other.kind()
        )),
        (Value::List(_), other) => Err(format!(
            "is a list and cannot be indexed by {} (type {})",
            other.to_json(),
            other.kind()
        )),
        (other, part) => {
            Err(format!("is of type {} and cannot be indexed by {}", other.kind(), part.to_json()))
        }
    }
}

fn describe_available(what: &str, names: &[&str]) -> String {
    if names.is_empty() {
        return "none are available".to_owned();
    }
    let shown: Vec<String> =
        names.iter().take(LISTED_MAX).map(|name| format!("'{name}'")).collect();
    let more = if names.len() > LISTED_MAX { ", ..." } else { "" };
    format!("available {what}: {}{more}", shown.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::participants::test_kit::map;

    fn reference(operation: &str, path: Vec<Value>) -> Value {
        map(&[("$result", operation.into()), ("path", Value::List(path))])
    }

    fn rows() -> Value {
        let row = map(&[("id", 7.into()), ("name", "ann".into())]);
        map(&[("rows_affected", 1.into()), ("rows", Value::List(vec![row]))])
    }

    #[test]
    fn a_reference_stands_for_a_value_at_any_depth() {
        let rows = rows();
        let results = [("first", &rows)];
        let inner = reference("first", vec!["rows".into(), 0.into(), "id".into()]);
        let body = map(&[
            ("type", "execute".into()),
            ("statement", "INSERT INTO t VALUES ($1, $2)".into()),
            ("parameters", Value::List(vec![inner.clone(), 1.into()])),
            ("value", map(&[("deep", Value::List(vec![map(&[("$result", "first".into())])]))])),
        ]);
        let resolved = resolve_operation(&body, &results).unwrap();
        assert_eq!(resolved.get("parameters"), Some(&Value::List(vec![7.into(), 1.into()])));
        let deep = map(&[("deep", Value::List(vec![rows.clone()]))]);
        assert_eq!(resolved.get("value"), Some(&deep));
        assert_eq!(resolved.get("statement"), body.get("statement"));
    }

    #[test]
    fn statements_types_and_compensations_are_never_resolved() {
        let body = map(&[
            ("type", map(&[("$result", "x".into())])),
            ("statement", map(&[("$result", "x".into())])),
            ("compensation", map(&[("value", map(&[("$result", "own".into())]))])),
        ]);
        assert_eq!(resolve_operation(&body, &[]).as_ref(), Ok(&body));
    }

    #[test]
    fn what_leads_nowhere_says_what_there_is() {
        let (rows, number) = (rows(), Value::Int(3));
        let results = [("first", &rows), ("second", &number)];
        let cases = [
            (reference("third", vec![]), "available results: 'first', 'second'"),
            (reference("first", vec!["row".into()]), "available keys: 'rows_affected', 'rows'"),
            (reference("first", vec!["rows".into(), 1.into()]), "at [\"rows\"] has 1 entries"),
            (reference("first", vec!["rows".into(), (-1).into()]), "index -1 is out of range"),
            (reference("first", vec![0.into()]), "is a dict"),
            (reference("first", vec!["rows".into(), "id".into()]), "is a list"),
            (reference("second", vec![0.into()]), "is of type int"),
            (map(&[("$result", "first".into()), ("path", 1.into())]), "expected a list"),
        ];
        for (value, part) in cases {
            let body = map(&[("value", Value::List(vec![value]))]);
            let reason = resolve_operation(&body, &results).unwrap_err();
            assert!(reason.contains(part) && reason.contains("'value'"), "{reason}");
        }
        let reason = resolve_operation(&map(&[("key", reference("x", vec![]))]), &[]).unwrap_err();
        assert!(reason.contains("none are available"), "{reason}");
    }
}
