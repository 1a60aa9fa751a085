//! Lets Python read the keys and the fields of operations as the engine does.

use std::collections::BTreeMap;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyDict;
use unanimity::model::ids::{CoordinationId, StoreName};
use unanimity::model::key;
use unanimity::model::lock::ResourceId;
use unanimity::model::operation::Operation;
use unanimity::model::request::CoordinationType;
use unanimity::model::value::Value;
use unanimity::participants::has_reference;
use unanimity::protocol::fields::stores::{FieldsByStore, StoreFields};
use unanimity::protocol::fields::{Field, Treatment, check_for_store, treatment};
use unanimity::protocol::lock_plan::{for_each_lock, key_fields};

use super::convert::{BadValue, to_value, value_or};
use crate::errors;

/// The text of a key, or None if the value names no key.
#[pyfunction]
pub(crate) fn key_text(key: &Bound<'_, PyAny>) -> PyResult<Option<String>> {
    let value = value_or(key, "the key", |message| errors::invalid(key.py(), message))?;
    Ok(key::key_text(&value).map(String::from))
}

/// The name of the lock that a strong coordination acquires for a key in a store.
#[pyfunction]
pub(crate) fn resource_of_key(store: &str, key: &str) -> PyResult<String> {
    let store = StoreName::new(store).map_err(|error| PyValueError::new_err(error.to_string()))?;
    Ok(ResourceId::of_key(&store, key).to_string())
}

/// The names of the locks that a strong coordination of this type acquires for its operations.
/// Then the prefixes of those that its late keys can have. Invalid operations are skipped, because
/// the engine will reject their request.
#[pyfunction]
pub(crate) fn resources_of(
    kind: &str,
    operations: Vec<Bound<'_, PyAny>>,
) -> PyResult<(Vec<String>, Vec<String>)> {
    let kind = CoordinationType::parse(kind).unwrap_or(CoordinationType::TwoPhaseCommit);
    let (id, mut names) = (CoordinationId::new("any").expect("the id is valid"), Vec::new());
    let mut prefixes = Vec::new();
    for given in operations {
        let body = match without_content(&given, true) {
            Err(BadValue { raised: Some(error), .. }) => return Err(error),
            body => body.unwrap_or_default(),
        };
        let Ok(operation) = Operation::from_value(&id, 0, body) else { continue };
        for_each_lock(kind, &operation, |resource, _| names.push(resource.to_string()));
        if kind.is_saga() && key_fields(&operation).any(has_reference) {
            prefixes.push(ResourceId::of_key(&operation.store, "").to_string());
        }
    }
    Ok((names, prefixes))
}

/// Converts only the fields that name keys, because the others may be large.
fn without_content(operation: &Bound<'_, PyAny>, is_step: bool) -> Result<Value, BadValue> {
    let Ok(dict) = operation.cast::<PyDict>() else { return to_value(operation) };
    let mut entries = Vec::new();
    for name in [Field::Store, Field::Key, Field::Resource].map(Field::as_str) {
        if let Some(value) = dict.get_item(name)? {
            entries.push((name.into(), to_value(&value)?));
        }
    }
    let name = Field::Compensation.as_str();
    if is_step && let Some(compensation) = dict.get_item(name)? {
        entries.push((name.into(), without_content(&compensation, false)?));
    }
    Ok(Value::Map(entries))
}

/// Each reserved field and coordination type, with what becomes of the field.
#[pyfunction]
pub(crate) fn field_treatments() -> Vec<(&'static str, &'static str, &'static str)> {
    let row = |field: Field, kind: CoordinationType| {
        let word = match treatment(field, kind) {
            Treatment::Honoured => "honoured",
            Treatment::Passed => "passed",
            Treatment::Harmless => "harmless",
            Treatment::Rejected => "rejected",
        };
        (field.as_str(), kind.as_str(), word)
    };
    Field::ALL.into_iter().flat_map(|it| CoordinationType::ALL.map(|kind| row(it, kind))).collect()
}

/// Describes the field of an operation that its store would ignore, if there is one.
#[pyfunction]
pub(crate) fn ignored_field(
    operation: &Bound<'_, PyAny>,
    is_step: bool,
    store_fields: &Bound<'_, PyAny>,
) -> PyResult<Option<String>> {
    // A store is not told the type of its step. This one reserves the most fields.
    let kind =
        if is_step { CoordinationType::SagaChoreography } else { CoordinationType::TwoPhaseCommit };
    let body = value_or(operation, "the operation", |it| errors::invalid(operation.py(), it))?;
    let (id, stores) =
        (CoordinationId::new("any").expect("the id is valid"), fields_by_store(store_fields)?);
    let operation = Operation::from_value(&id, 0, body).ok();
    Ok(operation.and_then(|it| check_for_store(kind, &it, &stores).err()).map(|it| it.to_string()))
}

/// Reads a dict of `_stores.operations.StoreFields`, by the names of their stores.
pub(crate) fn fields_by_store(given: &Bound<'_, PyAny>) -> PyResult<FieldsByStore> {
    type Declared = (BTreeMap<String, Vec<String>>, bool, bool);
    let all = given.extract::<BTreeMap<String, Declared>>()?.into_iter();
    let named = all.filter_map(|(name, (by_type, is_built_in, is_extended))| {
        Some((StoreName::new(&name).ok()?, StoreFields { by_type, is_built_in, is_extended }))
    });
    Ok(named.collect())
}
