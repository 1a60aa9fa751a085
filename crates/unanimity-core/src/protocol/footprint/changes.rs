//! What the operations of a coordination have written, and where.
//!
//! The state of a coordination does not say which operations took effect: an aborted saga or run
//! may have completed some of its steps. Invariant: an unknown outcome counts as a lasting effect,
//! and an unknown operation as a write to an unknown location.

use std::collections::BTreeMap;

use super::subject::{Mention, Subject};
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::sql::{Bindings, Kind, Source, Syntax, TableName, Token, Writes, tokens};
use crate::model::step::{StepState, StepSummary};
use crate::model::value::Value;
use crate::model::workflow::history::{CallKind, Completion};
use crate::protocol::workflow::History;

/// A longer value is content, and not an id.
const ID_BYTES_MAX: usize = 1024;

/// The syntax of each store that runs statements.
pub type Syntaxes = BTreeMap<String, Syntax>;

/// What has become of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// It was rejected, or never ran.
    NotApplied,
    /// It was applied, and then compensated.
    Undone,
    /// It was applied, or still may be.
    Lasting,
}

/// The footprint of one operation.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent findings")]
pub struct Change {
    /// The operation's fields that are short strings, such as `store`, `type` and `key`.
    pub fields: BTreeMap<String, String>,
    /// Where it stores data. For an operation without a statement, only its fields can tell.
    pub writes: Writes,
    /// The names in its statement, in lowercase.
    pub names: Vec<String>,
    /// The parameters and then the literals that may be ids, as text.
    pub values: Vec<String>,
    /// The table of a statement that uses exactly one.
    pub table: TableName,
    /// The columns of `values`, as in [`Bindings`], each with its value.
    pub columns: Vec<(String, String)>,
    /// Whether `values` has all that the statement passes, and the statement has no `::` cast.
    pub is_verbatim: bool,
    /// Whether it has a statement, even if the journal has only the digest.
    pub has_statement: bool,
    /// Whether it passes a value or arguments.
    pub has_payload: bool,
    /// Whether it stores no data, because it only reads or deletes.
    pub stores_nothing: bool,
    /// What has become of it.
    pub fate: Fate,
    /// Whether the operation itself mentions the subject.
    pub mention: Mention,
}

impl Change {
    /// Reads an operation. A statement for a store of unknown syntax is not understood.
    pub fn of(operation: &Value, syntaxes: &Syntaxes, subject: Option<&Subject>) -> Self {
        let text = |field: &str| operation.get(field).and_then(Value::as_text);
        let mut mention = subject.map_or(Mention::None, |subject| subject.in_value(operation));
        let (mut writes, mut names, mut values) = (Writes::default(), Vec::new(), Vec::new());
        let mut bindings = Bindings::default();
        let mut is_verbatim = operation.get("parameters").is_none_or(has_only_scalars);
        if let Some(parameters) = operation.get("parameters") {
            add_scalars(parameters, &mut values);
        }
        if let Some(statement) = text("statement") {
            let literals = Value::List(literals(statement));
            is_verbatim &= has_only_scalars(&literals) && !statement.contains("::");
            add_scalars(&literals, &mut values);
            if let Some(syntax) = text("store").and_then(|store| syntaxes.get(store)) {
                writes = Writes::of(statement, *syntax);
                writes.is_understood &= !writes.is_definition || mention != Mention::Certain;
                let is_name = |it: &Token<'_>| matches!(it.kind, Kind::Word | Kind::QuotedName);
                let all = tokens(statement, *syntax).filter(is_name);
                names = all.map(|name| name.content(*syntax).to_lowercase()).collect();
                if *syntax != Syntax::Cypher {
                    bindings = Bindings::of(statement, *syntax);
                }
            }
        }
        let columns = columns_of(&bindings, operation);
        if let Some(subject) = subject {
            let in_columns = columns.iter().map(|(column, value)| subject.in_column(column, value));
            mention = in_columns.fold(mention, Mention::max);
        }
        let has_statement = operation.get("statement").is_some();
        let stores_nothing = match text("type") {
            Some("check") => true,
            Some("delete") if text("key").is_some() => true,
            _ if has_statement => writes.is_understood && writes.tables.is_empty(),
            _ => text("access") == Some("read"),
        };
        let is_payload = |value: &Value| match value {
            Value::Null => false,
            Value::Map(entries) => !entries.is_empty(),
            _ => true,
        };
        let has_payload = ["value", "arguments"].iter().filter_map(|it| operation.get(it));
        let has_payload = has_payload.into_iter().any(is_payload);
        let fields = ["store", "type", "operation_id", "key", "listed_as", "stream", "run"];
        let fields = fields.iter().filter_map(|it| Some(((*it).to_owned(), text(it)?.to_owned())));
        Self {
            fields: fields.collect(),
            writes,
            names,
            values,
            columns,
            is_verbatim,
            table: bindings.table,
            has_statement,
            has_payload,
            stores_nothing,
            fate: Fate::Lasting,
            mention,
        }
    }
}

/// A coordination, as far as it determines the fate of its operations.
pub struct Progress<'a> {
    /// The request.
    pub request: &'a CoordinationRequest,
    /// The state of each step.
    pub steps: &'a [StepSummary],
    /// The history, if it is a workflow run.
    pub history: &'a History,
    /// Whether it was aborted.
    pub is_aborted: bool,
    /// Whether it has finished.
    pub is_finished: bool,
}

impl Progress<'_> {
    /// Returns a change for each operation, including those of a run's transaction blocks.
    pub fn changes(&self, syntaxes: &Syntaxes, subject: &Subject) -> Vec<Change> {
        let change =
            |body: &Value, fate| Change { fate, ..Change::of(body, syntaxes, Some(subject)) };
        let request = self.request;
        let states: BTreeMap<&str, StepState> =
            self.steps.iter().map(|step| (step.operation_id.as_str(), step.state)).collect();
        let mut changes = Vec::new();
        for operation in &request.operations {
            let compensation = operation.body.get("compensation");
            let fate = self.fate(states.get(operation.id.as_str()).copied(), compensation);
            let mut own = change(&operation.body, fate);
            own.fields.insert("operation_id".to_owned(), operation.id.clone());
            changes.push(own);
            // A compensation restores what was there before, which may be the subject's data.
            if let (Fate::Undone, Some(Value::Map(entries))) = (fate, compensation) {
                let store = ("store".into(), operation.store.as_str().into());
                let body = Value::Map(entries.iter().cloned().chain([store]).collect());
                let restoring = change(&body, Fate::Lasting);
                let is_located = restoring.has_statement || restoring.fields.contains_key("key");
                let may_store = is_located && !restoring.stores_nothing;
                changes
                    .extend((may_store || restoring.mention != Mention::None).then_some(restoring));
            }
        }
        for call in self.history.calls.values() {
            let scheduled = &call.scheduled;
            if scheduled.target.kind != CallKind::Transaction {
                continue;
            }
            let fates = match call.completed {
                Some((_, Completion::Raised { .. })) => [Fate::NotApplied; 2],
                _ => [Fate::Lasting, Fate::Undone],
            };
            let lists = [Some(&scheduled.arguments), scheduled.undoing.as_ref()];
            for (list, fate) in lists.into_iter().zip(fates) {
                if let Some(Value::List(bodies)) = list.and_then(|it| self.history.values.get(it)) {
                    changes.extend(bodies.iter().map(|body| change(body, fate)));
                }
            }
        }
        if let Some(store) = request.last_resource().map(|index| &request.stores[index])
            && request.operations_of(store).next().is_none()
        {
            // The statements ran on an enlisted connection.
            let body =
                vec![("store".into(), store.as_str().into()), ("statement".into(), Value::Null)];
            changes.push(change(&Value::Map(body), self.fate(None, None)));
        }
        changes
    }

    fn fate(&self, state: Option<StepState>, compensation: Option<&Value>) -> Fate {
        let request = self.request;
        // The compensation of a choreographed step contains the operation that it undoes.
        let is_undoing =
            request.root.is_some() && request.kind == CoordinationType::EventualConsistency;
        let is_undone = is_undoing || state == Some(StepState::Compensated);
        match state {
            // The completed steps of a failed run may have stored its arguments.
            _ if request.is_workflow_run() => Fate::Lasting,
            _ if self.is_aborted && !request.kind.has_steps() => Fate::NotApplied,
            Some(StepState::Failed) => Fate::NotApplied,
            Some(StepState::Pending) if self.is_finished => Fate::NotApplied,
            // A choreographed saga also reports a step without a compensation as compensated.
            _ if is_undone && compensation != Some(&Value::Null) => Fate::Undone,
            _ => Fate::Lasting,
        }
    }
}

/// Pairs each column with the values that an operation passes for it.
fn columns_of(bindings: &Bindings, operation: &Value) -> Vec<(String, String)> {
    let parameters = operation.get("parameters").map_or_default(std::slice::from_ref);
    let rows = match (operation.get("many"), parameters) {
        (Some(Value::Bool(true)), [Value::List(rows)]) => rows.as_slice(),
        _ => parameters,
    };
    let mut found = Vec::new();
    for (column, source) in &bindings.values {
        let mut values = Vec::new();
        match source {
            Source::Literal(text) => add_scalars(&text.as_str().into(), &mut values),
            Source::Parameter(index) => {
                let passed = rows.iter().filter_map(|row| row.as_list()?.get(*index));
                passed.for_each(|value| add_scalars(value, &mut values));
            }
        }
        found.extend(values.into_iter().map(|value| (column.clone(), value)));
    }
    found
}

/// The literals of a statement by the rules of every syntax, because a record does not name one.
pub(super) fn literals(statement: &str) -> Vec<Value> {
    let mut found = Vec::new();
    for syntax in Syntax::ALL {
        if syntax != Syntax::Cypher && !syntax.may_have_string(statement) {
            continue;
        }
        let mut before = Token::EDGE;
        for token in tokens(statement, syntax) {
            match token.kind {
                Kind::String => found.push(token.content(syntax).as_ref().into()),
                // `LIMIT 1` and `SELECT 1` are not values.
                Kind::Number if syntax == Syntax::Cypher && before.kind != Kind::Word => {
                    let sign = if before.is(&["-"]) { "-" } else { "" };
                    found.extend(format!("{sign}{}", token.text).parse().ok().map(Value::Int));
                }
                _ => {}
            }
            before = token;
        }
    }
    found
}

/// Adds the text of each string and integer that is short enough to be an id.
fn add_scalars(value: &Value, found: &mut Vec<String>) {
    match value.plain() {
        Value::Int(number) => found.push(number.to_string()),
        Value::Text(text) if text.len() <= ID_BYTES_MAX => found.push(text.to_string()),
        Value::List(values) => values.iter().for_each(|it| add_scalars(it, found)),
        Value::Map(all) if !value.is_omitted() => {
            for (_, item) in all {
                add_scalars(item, found);
            }
        }
        _ => {}
    }
}

/// Whether `add_scalars` omits no data of a value, and the database would show the same text.
fn has_only_scalars(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(_) | Value::Int(_) => true,
        Value::Text(text) => text.len() <= ID_BYTES_MAX,
        Value::List(values) => values.iter().all(has_only_scalars),
        Value::Map(entries) => {
            value.get("$omitted").is_none() && entries.iter().all(|(_, it)| has_only_scalars(it))
        }
        Value::Typed(typed) => {
            matches!(typed.name(), "uuid" | "tuple") && has_only_scalars(&typed.value)
        }
        Value::Float(_) | Value::Bytes(_) => false,
    }
}

/// The strings and keys in a value that are short enough to be ids. A UUID yields its text.
pub fn texts_in(value: &Value) -> Vec<String> {
    let (mut found, mut unvisited) = (Vec::new(), vec![value]);
    while let Some(value) = unvisited.pop() {
        match value.plain() {
            Value::List(values) => unvisited.extend(values),
            Value::Map(entries) => {
                found.extend(entries.iter().map(|(key, _)| key.to_string()));
                unvisited.extend(entries.iter().map(|(_, inner)| inner));
            }
            Value::Int(_) => {}
            scalar => add_scalars(scalar, &mut found),
        }
    }
    found
}
