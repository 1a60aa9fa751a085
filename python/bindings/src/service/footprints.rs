//! The footprints of operations and coordinations, for erasure, comparison and drafts.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use unanimity::journal::search::{self, StreamPart, Traced, TracedEvent};
use unanimity::model::ids::StreamId;
use unanimity::model::request::{CoordinationRequest, RequestParts};
use unanimity::model::sql::Syntax;
use unanimity::model::value::Value;
use unanimity::protocol::footprint::{self, Fate, Ids, Subject, Syntaxes};

use crate::service::coordinator::{Coordinator, checked_id};
use crate::threading::futures::plain;
use crate::values::convert::{from_value, value_or};
use crate::values::rows::Rows;

/// The footprint of one operation. See `footprint::Change`.
#[pyclass(frozen, get_all)]
#[expect(clippy::struct_excessive_bools, reason = "the attributes of a Python object")]
pub(crate) struct Change {
    store: String,
    kind: String,
    operation_id: String,
    key: Option<String>,
    listed_as: Option<String>,
    stream: Option<String>,
    run: Option<String>,
    tables: Vec<Vec<String>>,
    names: Vec<String>,
    values: Vec<String>,
    table: Vec<String>,
    columns: Vec<(String, String)>,
    is_verbatim: bool,
    is_understood: bool,
    has_statement: bool,
    has_payload: bool,
    stores_nothing: bool,
    is_applied: bool,
    is_lasting: bool,
    mention: u8,
}

impl From<footprint::Change> for Change {
    fn from(change: footprint::Change) -> Self {
        let field = |name: &str| change.fields.get(name).cloned();
        Self {
            store: field("store").unwrap_or_default(),
            kind: field("type").unwrap_or_default(),
            operation_id: field("operation_id").unwrap_or_default(),
            key: field("key"),
            listed_as: field("listed_as"),
            stream: field("stream"),
            run: field("run"),
            tables: change.writes.tables,
            names: change.names,
            values: change.values,
            table: change.table,
            columns: change.columns,
            is_verbatim: change.is_verbatim,
            is_understood: change.writes.is_understood,
            has_statement: change.has_statement,
            has_payload: change.has_payload,
            stores_nothing: change.stores_nothing,
            is_applied: change.fate != Fate::NotApplied,
            is_lasting: change.fate == Fate::Lasting,
            mention: change.mention as u8,
        }
    }
}

#[pymethods]
impl Change {
    #[new]
    fn new(operation: &Bound<'_, PyAny>, syntaxes: BTreeMap<String, String>) -> PyResult<Self> {
        Ok(footprint::Change::of(&value_of(operation)?, &syntaxes_of(syntaxes)?, None).into())
    }
}

/// A coordination, a queue or a schedule. See `search::Traced`.
#[pyclass(frozen, get_all)]
#[expect(clippy::struct_excessive_bools, reason = "the attributes of a Python object")]
pub(crate) struct Trace {
    id: String,
    kind: &'static str,
    whole: Option<String>,
    joined: Option<String>,
    stores: Vec<String>,
    metadata: Py<PyAny>,
    messages: Vec<String>,
    changes: Vec<Py<Change>>,
    is_run: bool,
    is_finished: bool,
    is_sealed: bool,
    is_defined_by_subject: bool,
    has_continued: bool,
    has_id: bool,
    mention: u8,
}

fn trace(py: Python<'_>, traced: &Traced) -> PyResult<Py<PyAny>> {
    let request = &traced.request;
    let changes = traced.changes.iter().map(|change| Py::new(py, Change::from(change.clone())));
    let trace = Trace {
        id: request.id.to_string(),
        kind: request.kind.as_str(),
        whole: traced.whole.as_ref().map(ToString::to_string),
        joined: traced.joined.as_ref().map(ToString::to_string),
        stores: request.stores.iter().map(ToString::to_string).collect(),
        metadata: from_value(py, &request.metadata.clone().into_plain())?,
        messages: traced.messages.clone(),
        changes: changes.collect::<PyResult<_>>()?,
        is_run: request.is_workflow_run(),
        is_finished: traced.is_finished,
        is_sealed: traced.is_sealed,
        is_defined_by_subject: traced.is_defined_by_subject,
        has_continued: traced.earlier.is_some(),
        has_id: traced.has_id,
        mention: traced.mention as u8,
    };
    Ok(Py::new(py, trace)?.into_any())
}

fn event(py: Python<'_>, traced: &TracedEvent) -> PyResult<Py<PyAny>> {
    let TracedEvent { part, stream, version, origin, mention, has_id, owner } = traced;
    let owner = owner.clone().map(|it| from_value(py, &it.into_plain())).transpose()?;
    let part = match part {
        StreamPart::Data => "data",
        StreamPart::Snapshot => "snapshot",
        StreamPart::Names => "names",
    };
    let (position, coordination) = origin.as_ref().map_or((0, ""), |it| (it.0, it.1.as_str()));
    let row =
        (part, position, stream.as_str(), *version, coordination, *mention as u8, *has_id, owner);
    Ok(row.into_pyobject(py)?.into_any().unbind())
}

fn traces(py: Python<'_>, found: Vec<Traced>) -> PyResult<Py<PyAny>> {
    Rows::of(py, found, trace)
}

fn events(py: Python<'_>, found: Vec<TracedEvent>) -> PyResult<Py<PyAny>> {
    Rows::of(py, found, event)
}

/// A search for one person. See `search::Search`.
#[pyclass(frozen)]
pub(crate) struct Search(Arc<search::Search>);

#[pymethods]
impl Search {
    #[new]
    fn new(
        subject: &str,
        fields: Vec<String>,
        syntaxes: BTreeMap<String, String>,
    ) -> PyResult<Self> {
        let (subject, syntaxes) = (Subject::new(subject, &fields), syntaxes_of(syntaxes)?);
        Ok(Self(Arc::new(search::Search { subject, ids: Ids::default(), syntaxes })))
    }

    /// Returns a search that also looks for the ids of the person's rows.
    fn with_ids(&self, ids: Vec<String>, fields: Vec<String>) -> Self {
        let ids = Ids::new(ids, &fields);
        Self(Arc::new(search::Search { ids, ..search::Search::clone(&self.0) }))
    }

    fn has_id_in(&self, value: &Bound<'_, PyAny>) -> PyResult<bool> {
        Ok(self.0.ids.occur_in("", &value_of(value)?))
    }

    #[getter]
    fn spellings(&self) -> Vec<String> {
        self.0.subject.spellings().to_vec()
    }

    fn mention_in(&self, value: &Bound<'_, PyAny>) -> PyResult<u8> {
        let (py, value) = (value.py(), value_of(value)?);
        Ok(py.detach(|| self.0.subject.in_value(&value)) as u8)
    }

    fn find(
        &self,
        names: Vec<String>,
        service: &Bound<'_, Coordinator>,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        service.get().engine.ask(service.py(), future, traces, |engine, reply| {
            let search = Arc::clone(&self.0);
            engine.search(reply, move |it| async move { search.find(&*it, names).await });
        })
    }

    /// Deletes the notices about the person or these names. Completes the future with their number.
    fn erase_notices(
        &self,
        names: HashSet<String>,
        service: &Bound<'_, Coordinator>,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        service.get().engine.ask(service.py(), future, plain, |engine, reply| {
            engine.erase_notices(Arc::clone(&self.0), names, reply);
        })
    }

    fn find_continued(&self, service: &Bound<'_, Coordinator>, future: Py<PyAny>) -> PyResult<()> {
        service.get().engine.ask(service.py(), future, traces, |engine, reply| {
            let search = Arc::clone(&self.0);
            engine.search(reply, move |it| async move { search.find_continued(&*it).await });
        })
    }

    fn read(
        &self,
        ids: Vec<String>,
        service: &Bound<'_, Coordinator>,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        let ids =
            ids.iter().map(|id| checked_id(service.py(), id)).collect::<PyResult<Vec<_>>>()?;
        service.get().engine.ask(service.py(), future, traces, |engine, reply| {
            let search = Arc::clone(&self.0);
            engine.search(reply, move |it| async move { search.read_with_parts(&*it, &ids).await });
        })
    }

    fn find_events(
        &self,
        streams: HashSet<String>,
        service: &Bound<'_, Coordinator>,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        service.get().engine.ask(service.py(), future, events, |engine, reply| {
            let search = Arc::clone(&self.0);
            engine.search(reply, move |it| async move { search.find_events(&*it, &streams).await });
        })
    }
}

/// Overwrites the snapshots of streams. Completes the future with the number that changed first.
#[pyfunction]
pub(crate) fn erase_snapshots(
    streams: Vec<String>,
    service: &Bound<'_, Coordinator>,
    future: Py<PyAny>,
) -> PyResult<()> {
    let streams: Result<Vec<_>, _> = streams.iter().map(|it| StreamId::new(it)).collect();
    let streams = streams.map_err(|error| PyValueError::new_err(error.to_string()))?;
    let make = |py: Python<'_>, changed: Vec<StreamId>| plain(py, changed.len());
    service.get().engine.ask(service.py(), future, make, |engine, reply| {
        engine
            .search(reply, move |it| async move { search::erase_snapshots(&*it, &streams).await });
    })
}

/// Records a finished transaction without operations.
#[pyfunction]
pub(crate) fn record_empty(
    id: &str,
    store: &str,
    metadata: &Bound<'_, PyAny>,
    service: &Bound<'_, Coordinator>,
    future: Py<PyAny>,
) -> PyResult<()> {
    let request = CoordinationRequest::check(RequestParts {
        id: id.into(),
        kind: "two_phase_commit".into(),
        stores: vec![store.into()],
        operations: Vec::new(),
        timeout_seconds: 30.0,
        consistency: "session".into(),
        metadata: value_of(metadata)?,
    });
    let request = request.map_err(|error| PyValueError::new_err(error.to_string()))?;
    let make = |py: Python<'_>, (): ()| Ok(py.None());
    service
        .get()
        .engine
        .ask(service.py(), future, make, |it, reply| it.record_empty(request, reply))
}

/// Whether an id is a number that may as well be a quantity, or the id of something else.
#[pyfunction]
pub(crate) fn is_short_number(id: &str) -> bool {
    footprint::is_short_number(id)
}

/// The strings and keys in a value that are short enough to be ids.
#[pyfunction]
pub(crate) fn texts_in(value: &Bound<'_, PyAny>) -> PyResult<Vec<String>> {
    Ok(footprint::texts_in(&value_of(value)?))
}

/// The footprints of a list of operations in the journal's JSON format.
#[pyfunction]
pub(crate) fn changes_in(json: &str, syntaxes: BTreeMap<String, String>) -> PyResult<Vec<Change>> {
    let syntaxes = syntaxes_of(syntaxes)?;
    let operations = Value::from_json(json).map_err(|it| PyValueError::new_err(it.to_string()))?;
    let operations = operations.as_list().unwrap_or_default().iter();
    Ok(operations.map(|it| footprint::Change::of(it, &syntaxes, None).into()).collect())
}

fn value_of(object: &Bound<'_, PyAny>) -> PyResult<Value> {
    value_or(object, "the value", PyValueError::new_err)
}

fn syntaxes_of(names: BTreeMap<String, String>) -> PyResult<Syntaxes> {
    let parse = |(store, name): (String, String)| {
        let syntax = match name.as_str() {
            "postgresql" => Syntax::Postgres,
            "sqlite" => Syntax::Sqlite,
            "mysql" => Syntax::Mysql,
            "cypher" => Syntax::Cypher,
            _ => return Err(PyValueError::new_err(format!("unknown syntax {name:?}"))),
        };
        Ok((store, syntax))
    };
    names.into_iter().map(parse).collect()
}
