//! Stores values in compact forms: packed floats, and references to the run's arguments.
//!
//! Invariants: a run raises the version of its history before it uses them. Only records have
//! references: whoever reads a history gets their values.

use std::sync::Arc;

use super::super::Workflow;
use super::is_large;
use crate::model::request::CoordinationRequest;
use crate::model::value::Value;
use crate::model::workflow::history::{
    Definition, Entry, HISTORY_VERSION_COMPACT, IN_ARGUMENTS, Stored,
};

/// Replaces the references in a batch with the parts of the arguments that they stand for.
pub fn resolve_arguments(batch: &mut Arc<[Entry]>, request: &CoordinationRequest) {
    for position in 0..batch.len() {
        if let Some(entry) = resolved(&batch[position], request) {
            Arc::make_mut(batch)[position] = entry;
        }
    }
}

/// `None` unless the entry is a valid reference.
fn resolved(entry: &Entry, request: &CoordinationRequest) -> Option<Entry> {
    let Entry::Value(Definition::Collection { base: Some(IN_ARGUMENTS), rest, .. }) = entry else {
        return None;
    };
    let mut part = request.arguments()?;
    for step in rest.as_list()? {
        part = match part {
            Value::Typed(typed) => &typed.value,
            Value::List(items) => items.get(usize::try_from(step.as_int()?).ok()?)?,
            map => map.entry(step.as_text()?)?,
        };
    }
    Some(Entry::Value(Definition::Whole(part.clone())))
}

impl Workflow {
    /// Whether the request has packed floats, or arguments that are to be stored only once.
    pub(crate) fn has_compact_arguments(&self) -> bool {
        let request = &self.assignment.request;
        request.large_arguments().is_some() || request.arguments().is_some_and(Value::has_packed)
    }

    /// Returns the stored form of a value, and notes the definitions that it needs.
    pub(crate) fn store(&mut self, value: &Value) -> Stored {
        if !is_large(value) {
            return Stored::Inline(value.clone());
        }
        if !self.writes.index.has_arguments()
            && let Some(arguments) = self.assignment.request.large_arguments()
        {
            self.writes.index.add_arguments(arguments);
            self.raise_version();
        }
        let mut entries = Vec::new();
        let stored = self.writes.index.store(value, &self.history.values, &mut entries);
        for mut entry in entries {
            if let Entry::Value(Definition::Collection { rest, .. }) = &mut entry
                && (rest.pack_for_run() || rest.has_packed())
            {
                self.raise_version();
            }
            let whole = resolved(&entry, &self.assignment.request);
            Arc::make_mut(&mut self.history).apply(whole.as_ref().unwrap_or(&entry));
            self.writes.entries.push(entry);
        }
        stored
    }

    pub(crate) fn raise_version(&mut self) {
        if self.history.version < Some(HISTORY_VERSION_COMPACT) {
            Arc::make_mut(&mut self.history).version = Some(HISTORY_VERSION_COMPACT);
            self.note(self.binding(Vec::new()));
        }
    }
}
