//! The arguments in the request of a run.

use crate::model::operation::Operation;
use crate::model::request::CoordinationRequest;
use crate::model::size::LARGE_BYTES;
use crate::model::value::{Entry, Typed, Value};

const KEY: &str = "arguments";
/// The tag of the placeholder for arguments that are in another row. It has the form of the Python
/// package's tags.
const ELSEWHERE: &str = r#"py1:["stored elsewhere",[],[],0]"#;

impl CoordinationRequest {
    /// The arguments of the first generation, if this is a run.
    pub fn arguments(&self) -> Option<&Value> {
        self.operations.first().filter(|_| self.is_workflow_run())?.body.entry(KEY)
    }

    /// Like [`Self::arguments`].
    pub fn arguments_mut(&mut self) -> Option<&mut Value> {
        self.arguments()?;
        let Value::Map(entries) = &mut self.operations[0].body else { return None };
        entries.iter_mut().find(|(key, _)| key == KEY).map(|(_, value)| value)
    }

    /// The arguments, if they are too large to be repeated.
    pub fn large_arguments(&self) -> Option<&Value> {
        self.arguments().filter(|it| it.weighs_over(LARGE_BYTES))
    }

    /// Whether this is the result of [`Self::without_arguments`].
    pub fn lacks_arguments(&self) -> bool {
        matches!(self.arguments(), Some(Value::Typed(typed)) if typed.tag == ELSEWHERE)
    }

    /// A copy of a run's request with a placeholder for the arguments.
    pub fn without_arguments(&self) -> Self {
        let entry = |(key, value): &Entry| {
            let placeholder = || Value::from(Typed::new(ELSEWHERE, Value::List(Vec::new())));
            (key.clone(), if key == KEY { placeholder() } else { value.clone() })
        };
        let operation = |it: &Operation| Operation {
            id: it.id.clone(),
            store: it.store.clone(),
            kind: it.kind.clone(),
            body: match &it.body {
                Value::Map(entries) => Value::Map(entries.iter().map(entry).collect()),
                other => other.clone(),
            },
        };
        Self {
            id: self.id.clone(),
            stores: self.stores.clone(),
            operations: self.operations.iter().map(operation).collect(),
            metadata: self.metadata.clone(),
            root: self.root.clone(),
            ..*self
        }
    }
}
