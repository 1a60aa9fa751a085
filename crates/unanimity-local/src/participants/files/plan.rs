//! Plans a file store transaction: runs its checks and computes its changes.
//!
//! This module writes nothing. Invariants: a plan contains each key once, with the result of the
//! last operation on it; any foreseeable commit failure is rejected here.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::path::Path;

use super::entry::Effect;
use super::key::{self, KeyTarget};
use crate::base::system::unless_missing;
use crate::model::failure::{Explanation, FailureKind};
use crate::model::operation::Operation;
use crate::model::value::Value;
use crate::participants::PrepareCall;
use crate::participants::key_value::{Action, Expected, KeyOperation, describe_failed_check};

/// The new content of a key; `None` deletes it.
type Content<'a> = Option<&'a [u8]>;

/// The changes of a transaction, before anything is written.
pub(super) struct Plan<'a> {
    pub(super) effects: Vec<Effect>,
    /// The content of each effect, in the same order.
    pub(super) contents: Vec<Content<'a>>,
    /// For each effect, the index of the operation that produced it.
    pub(super) sources: Vec<usize>,
}

/// Runs the checks, and computes the final content of each key.
pub(super) fn plan<'a>(
    root: &Path,
    operations: &[KeyOperation<'a>],
    call: Option<&PrepareCall>,
) -> Result<Plan<'a>, Explanation> {
    let mut plan = Plan { effects: Vec::new(), contents: Vec::new(), sources: Vec::new() };
    let mut indexes: HashMap<&str, usize> = HashMap::new();
    for (number, operation) in operations.iter().enumerate() {
        let refuse = |what: String| operation.fail(FailureKind::Rejected, what);
        let found = key::find_exact(root, operation.key).map_err(refuse)?;
        let content = match operation.action {
            Action::Put(value) => bytes_of(value),
            Action::Delete => None,
            Action::Check(expected) => {
                let planned = indexes.get(operation.key).map(|index| plan.contents[*index]);
                if let Some(failure) = failure(expected, planned, &found).map_err(refuse)? {
                    call.inspect(|call| call.report_failed_check(operation.id));
                    return Err(operation.fail(FailureKind::Condition, failure));
                }
                continue;
            }
        };
        key::check_writable(root, found.path()).map_err(refuse)?;
        let effect = Effect { key: operation.key.to_owned(), is_put: content.is_some() };
        if let Some(index) = indexes.get(operation.key) {
            (plan.effects[*index], plan.contents[*index]) = (effect, content);
            plan.sources[*index] = number;
            continue;
        }
        indexes.insert(operation.key, plan.effects.len());
        plan.effects.push(effect);
        plan.contents.push(content);
        plan.sources.push(number);
    }
    check_folders(&plan.effects)?;
    Ok(plan)
}

/// Validates an operation without reading the disk.
pub(super) fn check_operation(operation: &KeyOperation<'_>) -> Result<(), String> {
    key::check_text(operation.key)?;
    match operation.action {
        Action::Put(value) | Action::Check(Expected::Value(value)) if bytes_of(value).is_none() => {
            Err(format!("the value of a file must be str or bytes, got {}", value.kind()))
        }
        _ => Ok(()),
    }
}

/// Returns the content that a put writes.
pub(super) fn content_of(operation: &Operation) -> Option<&[u8]> {
    operation.body.entry("value").and_then(bytes_of)
}

fn bytes_of(value: &Value) -> Option<&[u8]> {
    match value.untyped() {
        Value::Text(text) => Some(text.as_bytes()),
        Value::Bytes(bytes) => Some(bytes),
        _ => None,
    }
}

/// Describes why a check fails, if it does. `planned` is the result of the transaction's earlier
/// operations on the key, if any.
fn failure(
    expected: Expected<'_>,
    planned: Option<Content<'_>>,
    found: &KeyTarget,
) -> Result<Option<&'static str>, String> {
    let exists = match planned {
        Some(content) => content.is_some(),
        None => matches!(found, KeyTarget::File(_)),
    };
    let holds = match (expected, planned) {
        (Expected::Exists(wanted), _) => wanted == exists,
        (Expected::Value(value), Some(content)) => content == bytes_of(value),
        (Expected::Value(value), None) => {
            let wanted = bytes_of(value).unwrap_or_default();
            let length = fs::metadata(found.path()).map_or(0, |metadata| metadata.len());
            // There is no need to read a file whose length differs.
            exists
                && u64::try_from(wanted.len()) == Ok(length)
                && read(found)?.as_deref() == Some(wanted)
        }
    };
    Ok((!holds).then(|| describe_failed_check(expected, exists)))
}

/// Checks that no key in the transaction is an ancestor of another.
fn check_folders(effects: &[Effect]) -> Result<(), String> {
    let keys: BTreeSet<&str> = effects.iter().map(|effect| effect.key.as_str()).collect();
    for key in &keys {
        if let Some((end, _)) = key.match_indices('/').find(|(end, _)| keys.contains(&key[..*end]))
        {
            let folder = &key[..end];
            return Err(format!(
                "the keys '{folder}' and '{key}' cannot both be written: '{folder}' would be \
                 both a file and a folder"
            ));
        }
    }
    Ok(())
}

/// Reads a file's content. Returns `None` if the file has been removed in the meantime.
pub(super) fn read(found: &KeyTarget) -> Result<Option<Vec<u8>>, String> {
    let KeyTarget::File(path) = found else { return Ok(None) };
    unless_missing(fs::read(path))
        .map_err(|error| format!("cannot read {}: {error}", path.display()))
}
