//! Reads a journal without a service, for the command line.
//!
//! Every method blocks with the GIL released. Invariant: a reader never adopts a coordination. It
//! writes only an operator's decision, subject to the journal's own rules.

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use pyo3::prelude::*;
use pyo3::types::PyDict;
use unanimity::base::reply::Reply;
use unanimity::engine::ProjectionStatus;
use unanimity::engine::locks::held_locks::held_locks;
use unanimity::engine::operator::dead_letters::dead_letters;
use unanimity::engine::operator::{board, offline};
use unanimity::engine::rewind::report;
use unanimity::engine::with_hops;
use unanimity::journal::runs::RunQuery;
use unanimity::journal::streams::Streams;
use unanimity::journal::{
    self, Journal, JournalError, JournalOptions, Removable, StoredCoordination,
};
use unanimity::model::ids::CoordinationId;
use unanimity::model::outcome::Decision;
use unanimity::model::time::Timestamp;
use unanimity::model::workflow::run::MessageBody;
use unanimity::protocol::operator::Command;

use crate::errors::Raise;
use crate::service::{coordinator, streams};
use crate::threading::futures::wait_for;
use crate::values::records;
use crate::values::rows::list_of;
use crate::workflows::census;
use crate::{errors, locks, workflows};

/// Turns a single-file copy into a journal that services accept.
#[pyfunction]
pub(crate) fn revive_journal(py: Python<'_>, file: PathBuf) -> PyResult<()> {
    errors::detached(py, || journal::sqlite::revive(&file))
}

/// Replaces a journal file's table of operations with a view.
#[pyfunction]
pub(crate) fn make_operations_view(py: Python<'_>, file: PathBuf) -> PyResult<()> {
    errors::detached(py, || journal::sqlite::make_operations_view(file.as_os_str()))
}

const NEVER: Duration = Duration::from_secs(3_600);

/// A journal that is open for reading.
#[pyclass(frozen)]
pub(crate) struct JournalReader {
    journal: Arc<dyn Journal>,
    /// If the disk is full, or the journal is of an earlier generation, a writable handle to the
    /// same journal. The first change opens it, which migrates the journal.
    for_changes: Option<(OsString, OnceLock<Arc<dyn Journal>>)>,
}

impl JournalReader {
    /// Returns a writable journal. Fails if the disk is full.
    fn for_change(&self, py: Python<'_>) -> PyResult<&Arc<dyn Journal>> {
        let Some((path, opened)) = &self.for_changes else { return Ok(&self.journal) };
        if let Some(journal) = opened.get() {
            return Ok(journal);
        }
        let journal =
            errors::detached(py, || journal::open(path, JournalOptions::default(), true))?;
        Ok(opened.get_or_init(|| journal))
    }

    /// Reads some records of a workflow run, as JSON.
    fn read_records(&self, py: Python<'_>, id: &str, query: RunQuery) -> PyResult<Option<String>> {
        let (Ok(id), Some(runs)) = (CoordinationId::new(id), self.journal.runs()) else {
            return Ok(None);
        };
        workflows::text_of_log(wait_for(py, |reply| runs.read_run(id, query, reply))?)
    }

    /// Queries the journal's event streams. Fails if it has none.
    fn query_streams<T: Send + 'static>(
        &self,
        py: Python<'_>,
        query: impl FnOnce(&dyn Streams, Reply<Result<T, JournalError>>) + Send,
    ) -> PyResult<T> {
        wait_for(py, |reply| match self.journal.streams() {
            Some(streams) => query(streams, reply),
            None => reply.send(Err(JournalError::Unavailable {
                path: "of this address".to_owned(),
                reason: self.journal.lacks_streams().unwrap_or_default().to_owned(),
            })),
        })
    }
}

/// Converts a duration that the command line has already validated. An invalid one becomes 0.
fn seconds(age: f64) -> Duration {
    Duration::try_from_secs_f64(age).unwrap_or_default()
}

#[pymethods]
impl JournalReader {
    /// `is_full` is whether the disk has too little space to open the journal normally.
    #[new]
    #[pyo3(signature = (path, is_full = false))]
    fn new(py: Python<'_>, path: OsString, is_full: bool) -> PyResult<Self> {
        let options = JournalOptions {
            opens_partial_copies: true,
            migrates: false,
            // A service that has the journal open keeps its tables up to date, and a reader would
            // only get in its way. Queries that need complete tables still trigger an update.
            projection_idle: NEVER,
            projection_interval: NEVER,
            ..JournalOptions::default()
        };
        let journal = errors::detached(py, || {
            if is_full {
                journal::open_read_only(&path, &options)
            } else {
                journal::open(&path, options, true)
            }
        })?;
        let for_changes = (is_full || journal.needs_migration()).then(|| (path, OnceLock::new()));
        Ok(Self { journal, for_changes })
    }

    /// Fails if the service with this instance id, at `path`, is of an earlier generation.
    #[staticmethod]
    fn check_service(py: Python<'_>, instance: &str, path: &str) -> PyResult<()> {
        if unanimity::model::ids::InstanceId::new(instance).is_ok_and(|it| it.is_older()) {
            let process = format!("instance {instance}");
            return Err(JournalError::older_process(path, &process).raised(py));
        }
        Ok(())
    }

    /// Opens a journal without writing to it or registering as one of its processes.
    #[staticmethod]
    fn read_only(py: Python<'_>, path: OsString) -> PyResult<Self> {
        let journal =
            errors::detached(py, || journal::open_read_only(path, &JournalOptions::default()))?;
        Ok(Self { journal, for_changes: None })
    }

    fn status(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let status = wait_for(py, |reply| self.journal.status(reply))?;
        records::status(py, &status)
    }

    fn history(&self, py: Python<'_>, filter: &Bound<'_, PyDict>) -> PyResult<Py<PyAny>> {
        let (filter, listing) = (records::filter(filter)?, records::listing(filter)?);
        let found: Vec<StoredCoordination> = match listing {
            Some(listing) => errors::detached(py, || {
                offline::block_on(journal::unstarted::history(&*self.journal, filter, listing))
            })?,
            None => wait_for(py, |reply| self.journal.history(filter, reply))?,
        };
        list_of(py, &found, records::stored)
    }

    /// Durably records an operator's action in place of another record, and returns its key.
    fn record_action(
        &self,
        py: Python<'_>,
        action: Option<(Option<String>, String, String, String)>,
        replaced: Option<String>,
    ) -> PyResult<Option<String>> {
        let (journal, action) = (self.for_change(py)?, action.map(records::action_of));
        errors::detached(py, || {
            offline::block_on(board::record_action(&**journal, action, replaced))
        })
    }

    /// Reads the latest actions of operators.
    fn actions(&self, py: Python<'_>, limit: u32) -> PyResult<Py<PyAny>> {
        let read = || offline::block_on(board::actions(&*self.journal, limit));
        records::actions(py, errors::detached(py, read)?)
    }

    fn describe(&self, py: Python<'_>, id: &str) -> PyResult<Option<Py<PyAny>>> {
        let Ok(id) = CoordinationId::new(id) else { return Ok(None) };
        let found = wait_for(py, |reply| self.journal.find(id, reply))?;
        let Some(stored) = found else { return Ok(None) };
        let whole = wait_for(py, |reply| with_hops(&*self.journal, stored, reply))?;
        records::stored(py, &whole).map(Some)
    }

    /// Reads the records of a workflow run, for `RunHistory`.
    fn read_run(&self, py: Python<'_>, id: &str) -> PyResult<Option<String>> {
        self.read_records(py, id, RunQuery::ALL)
    }

    /// Like `read_run`, for several runs.
    fn records_of(&self, py: Python<'_>, ids: Vec<String>) -> PyResult<Vec<Option<String>>> {
        let Some(runs) = self.journal.runs() else { return Ok(vec![None; ids.len()]) };
        let ids = ids.iter().map(|id| coordinator::checked_id(py, id));
        let ids = ids.collect::<PyResult<Vec<_>>>()?;
        let logs = wait_for(py, |reply| runs.read_runs(ids, reply))?;
        logs.into_iter().map(workflows::text_of_log).collect()
    }

    /// Like `read_run`, with only the messages.
    fn read_inbox(&self, py: Python<'_>, id: &str) -> PyResult<Option<String>> {
        self.read_records(py, id, RunQuery { with_history: false, ..RunQuery::ALL })
    }

    /// Lists workflow runs, newest first.
    fn list_runs(&self, py: Python<'_>, filter: &Bound<'_, PyDict>) -> PyResult<Vec<Py<PyAny>>> {
        let Some(runs) = self.journal.runs() else { return Ok(Vec::new()) };
        let filter = workflows::filter_of(filter)?;
        let row = workflows::converter_for(&filter);
        let found = wait_for(py, |reply| runs.list_runs(filter, reply))?;
        found.iter().map(|stored| row(py, stored)).collect()
    }

    /// Counts the runs in these states, up to `limit` for each workflow and state.
    fn census(&self, py: Python<'_>, states: Vec<String>, limit: u32) -> PyResult<Py<PyAny>> {
        let runs = self.journal.runs().ok_or_else(|| JournalError::Closed.raised(py))?;
        let query = census::query_of(states, limit);
        census::to_python(py, wait_for(py, |reply| runs.census(query, reply))?)
    }

    /// Reads the states of many coordinations, each with one value of its metadata.
    fn states(&self, py: Python<'_>, ids: Vec<String>, key: &str) -> PyResult<Py<PyAny>> {
        let found = wait_for(py, |reply| self.journal.find_all(census::ids_of(ids), reply))?;
        census::states(py, found, key)
    }

    /// Sends a message to a workflow run. Returns false if there is no open run with this id.
    fn send(
        &self,
        run_id: &str,
        topic: &str,
        value: &Bound<'_, PyAny>,
        id: &str,
    ) -> PyResult<bool> {
        let py = value.py();
        let (run, journal) = (coordinator::checked_id(py, run_id)?, self.for_change(py)?);
        let body = workflows::body_of(topic, value, journal.request_bytes_max())?;
        errors::detached(py, || offline::send(journal, &run, id.into(), body))
    }

    /// Ends a step of a workflow run as an operator has decided.
    fn resolve_call(
        &self,
        py: Python<'_>,
        run_id: &str,
        call: u32,
        outcome: &str,
        reason: String,
    ) -> PyResult<bool> {
        let (run, journal) = (coordinator::checked_id(py, run_id)?, self.for_change(py)?);
        let decision = coordinator::decision(py, outcome)?;
        let body = MessageBody::Resolve { call, decision, reason, is_deadlock: false };
        errors::detached(py, || offline::send(journal, &run, "".into(), body))
    }

    fn resolve(
        &self,
        py: Python<'_>,
        id: &str,
        outcome: &str,
        reason: String,
    ) -> PyResult<Py<PyAny>> {
        let decision = coordinator::decision(py, outcome)?;
        let id = CoordinationId::new(id).map_err(|error| errors::invalid(py, error))?;
        let journal = self.for_change(py)?;
        let command = Command::Resolve(decision);
        let stored = errors::detached(py, || offline::execute(journal, &id, command, &reason))?;
        records::stored(py, &stored)
    }

    /// Like `resolve`, after a manual repair.
    fn mark(&self, py: Python<'_>, id: &str, outcome: &str, reason: &str) -> PyResult<Py<PyAny>> {
        let (id, decision) =
            (coordinator::checked_id(py, id)?, coordinator::decision(py, outcome)?);
        let journal = self.for_change(py)?;
        records::stored(
            py,
            &errors::detached(py, || offline::mark(journal, &id, decision, reason))?,
        )
    }

    /// Aborts a coordination. Raises if that is not possible.
    fn abort(&self, py: Python<'_>, id: &str, reason: &str) -> PyResult<bool> {
        let id = coordinator::checked_id(py, id)?;
        let journal = self.for_change(py)?;
        errors::detached(py, || offline::abort(journal, &id, reason))
    }

    /// Describes what `resolve` would record.
    fn preview(&self, py: Python<'_>, id: &str, outcome: &str) -> PyResult<Vec<String>> {
        let decision = coordinator::decision(py, outcome)?;
        let id = coordinator::checked_id(py, id)?;
        errors::detached(py, || offline::preview(&self.journal, &id, decision))
    }

    /// Lists the parked steps of all coordinations, of the latest `most`, or of one.
    #[pyo3(signature = (most = None, coordination_id = None))]
    fn dead_letters(
        &self,
        py: Python<'_>,
        most: Option<usize>,
        coordination_id: Option<&str>,
    ) -> PyResult<Py<PyAny>> {
        let coordination = coordination_id.map(|id| coordinator::checked_id(py, id)).transpose()?;
        let most = most.unwrap_or(usize::MAX);
        let letters = wait_for(py, |reply| dead_letters(&self.journal, coordination, most, reply))?;
        list_of(py, &letters, records::dead_letter)
    }

    /// Marks a parked step to be retried by the service that takes over its coordination.
    #[pyo3(signature = (operation_id, coordination_id, reason = None))]
    fn redrive(
        &self,
        py: Python<'_>,
        operation_id: &str,
        coordination_id: Option<&str>,
        reason: Option<String>,
    ) -> PyResult<bool> {
        let coordination = coordination_id.map(|id| coordinator::checked_id(py, id)).transpose()?;
        let journal = self.for_change(py)?;
        errors::detached(py, || {
            offline::redrive(journal, operation_id, coordination.as_ref(), reason)
        })
    }

    /// Marks several parked steps to be retried, given their operation and coordination ids.
    /// Returns the number marked.
    fn redrive_steps(
        &self,
        py: Python<'_>,
        steps: Vec<(String, String)>,
        reason: Option<&str>,
    ) -> PyResult<usize> {
        let steps = steps
            .into_iter()
            .map(|(operation, id)| Ok((operation, coordinator::checked_id(py, &id)?)));
        let steps = steps.collect::<PyResult<Vec<_>>>()?;
        let journal = self.for_change(py)?;
        errors::detached(py, || offline::redrive_all(journal, &steps, reason))
    }

    /// The records of the live services.
    fn services(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        locks::services(py, wait_for(py, |reply| self.journal.services(None, reply))?)
    }

    /// The locks held by open coordinations.
    fn locks(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        locks::infos(py, &errors::detached(py, || held_locks(&self.journal))?)
    }

    /// The events of all streams after a position.
    fn events(&self, py: Python<'_>, after: u64, limit: usize) -> PyResult<Py<PyAny>> {
        let found = self.query_streams(py, |it, reply| it.read_all(after, limit, reply))?;
        streams::events(py, found)
    }

    /// The events of one stream, starting at a version.
    fn stream(
        &self,
        py: Python<'_>,
        stream: &str,
        from_version: u64,
        limit: usize,
    ) -> PyResult<Py<PyAny>> {
        let stream = streams::stream_id(py, stream)?;
        let found =
            self.query_streams(py, |it, reply| it.read_stream(stream, from_version, limit, reply))?;
        streams::events(py, found)
    }

    fn stream_version(&self, py: Python<'_>, stream: &str) -> PyResult<u64> {
        let stream = streams::stream_id(py, stream)?;
        self.query_streams(py, |streams, reply| streams.stream_version(stream, reply))
    }

    /// The rows for `ProjectionRecord`.
    fn projections(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let Some(it) = self.journal.streams() else { return streams::projections(py, Vec::new()) };
        streams::projections(py, wait_for(py, |reply| ProjectionStatus::read(it, reply))?)
    }

    /// The position of the last event.
    fn last_event(&self, py: Python<'_>) -> PyResult<u64> {
        self.query_streams(py, |streams, reply| streams.last_position(reply))
    }

    /// The journal's retention in seconds, or None if it has no limit.
    fn retention(&self, py: Python<'_>) -> PyResult<Option<f64>> {
        let age = wait_for(py, |reply| unanimity::engine::known::retention(&self.journal, reply))?;
        Ok(age.map(|it| it.as_secs_f64()))
    }

    /// The number of coordinations that finished more than `age` seconds ago.
    fn count_ended(&self, py: Python<'_>, age: f64) -> PyResult<u64> {
        wait_for(py, |reply| self.journal.count_ended(seconds(age), Removable::All, reply))
    }

    /// The stores that need not be cleared before a transaction is removed.
    fn self_clearing_stores(&self, py: Python<'_>) -> PyResult<Vec<String>> {
        let read = |reply| unanimity::engine::known::self_clearing_stores(&*self.journal, reply);
        Ok(wait_for(py, read)?.iter().map(ToString::to_string).collect())
    }

    /// The journal's unacknowledged losses, and what is held because of them, as JSON.
    fn losses(&self, py: Python<'_>, with_commits: bool) -> PyResult<String> {
        errors::detached(py, || report::as_json(&*self.journal, with_commits))
    }

    /// Acknowledges the losses that were detected by this time.
    fn acknowledge_losses(&self, py: Python<'_>, through: i64) -> PyResult<()> {
        let journal = self.for_change(py)?;
        errors::detached(py, || report::acknowledge(&**journal, Timestamp(through)))
    }

    /// Decides a transaction that is held prepared. Returns false if it is not held.
    fn resolve_held(&self, py: Python<'_>, id: &str, commits: bool) -> PyResult<bool> {
        let journal = self.for_change(py)?;
        let id = CoordinationId::new(id).map_err(|error| errors::invalid(py, error))?;
        let decision = if commits { Decision::Commit } else { Decision::Abort };
        errors::detached(py, || report::resolve(&**journal, &id, decision))
    }

    /// Reclaims the file's free space, and returns the number of bytes.
    fn shrink(&self, py: Python<'_>) -> PyResult<u64> {
        let journal = self.for_change(py)?;
        wait_for(py, |reply| journal.shrink(reply))
    }

    /// Copies the journal into a new file. Returns the number of coordinations and the ids of the
    /// open ones.
    fn backup(&self, py: Python<'_>, file: PathBuf) -> PyResult<(u64, Vec<String>)> {
        // The backup of an earlier generation's journal must remain one.
        let journal =
            if self.journal.needs_migration() { &self.journal } else { self.for_change(py)? };
        let summary = wait_for(py, |reply| journal.backup(file, reply))?;
        Ok((summary.coordinations, summary.open))
    }

    /// Describes the records that are missing from a copy made without its log.
    fn missing(&self) -> Option<&str> {
        self.journal.missing()
    }

    /// Whether this is a backup rather than a live journal.
    fn is_backup(&self) -> bool {
        self.journal.is_backup()
    }

    /// The database server's settings, if there is a server.
    fn server_facts(&self, py: Python<'_>) -> PyResult<Vec<(String, String)>> {
        wait_for(py, |reply| self.journal.server_facts(reply))
    }

    /// The journal's id, which stores record with prepared transactions.
    fn cluster(&self) -> String {
        self.journal.cluster().to_string()
    }

    /// This reader's instance id.
    fn instance(&self) -> String {
        self.journal.instance().to_string()
    }

    /// Migrates the journal, and returns its status.
    fn migrate(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.for_change(py)?;
        self.status(py)
    }

    fn close(&self, py: Python<'_>) {
        py.detach(|| {
            self.journal.close();
            if let Some(journal) = self.for_changes.as_ref().and_then(|(_, it)| it.get()) {
                journal.close();
            }
        });
    }
}
