//! The fields that a store reads, for each type of its operations.
//!
//! Invariant: a store that declares nothing, and a type that it does not declare, get any field.

use std::collections::BTreeMap;

use crate::model::ids::StoreName;
use crate::model::operation::{Invalid, Operation};
use crate::model::request::CoordinationType;
use crate::model::request::after_commit::{AFTER_COMMIT, is_after_commit};
use crate::model::value::Value;

use super::{Field, Treatment, entries_of, is_inert, nearest, rejection, treatment};

/// The declarations of a service's stores.
pub type FieldsByStore = BTreeMap<StoreName, StoreFields>;

/// What a store reads in addition to the reserved fields.
#[derive(Clone, Debug, Default)]
pub struct StoreFields {
    /// The fields of each type of operation. The type "" stands for all others.
    pub by_type: BTreeMap<String, Vec<String>>,
    /// Whether the package's code interprets the operations.
    pub is_built_in: bool,
    /// Whether the user's code sees them first, and may read fields that no type has.
    pub is_extended: bool,
}

/// The reserved fields that a compensation may have.
const OF_COMPENSATION: [Field; 6] =
    [Field::Store, Field::Type, Field::OperationId, Field::Key, Field::Resource, Field::Metadata];

impl StoreFields {
    /// Rejects a field that this store would ignore in an operation, or in its compensation.
    pub(super) fn check(
        &self,
        kind: CoordinationType,
        operation: &Operation,
    ) -> Result<(), Invalid> {
        if self.is_built_in && operation.kind == "check" && is_after_commit(&operation.body) {
            let problem = "but a check cannot stop a transaction that has committed; remove the \
                field, or the check";
            return Err(rejection(operation, AFTER_COMMIT, problem));
        }
        let is_reserved = |it| it == Field::Metadata || treatment(it, kind) != Treatment::Passed;
        self.check_body(operation, &operation.body, "", is_reserved)?;
        match operation.body.get("compensation").filter(|_| kind.is_saga()) {
            Some(undoing @ Value::Map(_)) => {
                let is_reserved = |it| OF_COMPENSATION.contains(&it);
                self.check_body(operation, undoing, "in its compensation, ", is_reserved)
            }
            _ => Ok(()),
        }
    }

    fn check_body(
        &self,
        operation: &Operation,
        body: &Value,
        place: &str,
        is_reserved: impl Fn(Field) -> bool,
    ) -> Result<(), Invalid> {
        let (kind, store) =
            (body.get("type").and_then(Value::as_text).unwrap_or_default(), &operation.store);
        let Some(own) = self.by_type.get(kind).or_else(|| self.by_type.get("")) else {
            return Ok(());
        };
        let has = |fields: &Vec<String>, name: &str| fields.iter().any(|it| it == name);
        let is_write = self.is_built_in && matches!(kind, "put" | "delete");
        for (name, value) in entries_of(body) {
            if is_write && name == "access" && value.plain().as_text() == Some("read") {
                let problem = format!(
                    "{place}which is \"read\", but '{kind}' changes the store '{store}'; remove \
                     'access', or set it to \"write\""
                );
                return Err(rejection(operation, name, problem));
            }
            if has(own, name) || Field::parse(name).is_some_and(&is_reserved) {
                continue;
            }
            let reader = self.by_type.iter().find(|(_, fields)| has(fields, name));
            if is_inert(name, value) || (self.is_extended && reader.is_none()) {
                continue;
            }
            let reserved = Field::ALL.into_iter().filter(|it| is_reserved(*it));
            let mut valid: Vec<&str> = reserved.map(Field::as_str).collect();
            valid.extend(own.iter().map(String::as_str));
            let advice = match reader {
                Some((reader, _)) if self.is_built_in && reader == "check" => {
                    "to make a change conditional, add a 'check' operation before it".to_owned()
                }
                _ if own.is_empty() => "put annotations into 'metadata'".to_owned(),
                _ => format!(
                    "it reads '{}', and you can put annotations into 'metadata'",
                    own.join("', '")
                ),
            };
            let problem = format!(
                "{place}which the store '{store}' does not read for '{kind}'{}; {advice}",
                nearest(name, valid.into_iter())
            );
            return Err(rejection(operation, name, problem));
        }
        Ok(())
    }
}
