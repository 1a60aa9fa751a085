//! The journal port. A journal makes coordination records durable, in a total order.
//!
//! The adapters are `sqlite` (a file), `postgres` and `replicated` (a cluster).
//!
//! Duties of an adapter:
//! 1. The records of a journal are totally ordered, across all processes that have it open.
//! 2. The first begin and the first decision of a coordination in that order win. A later begin
//!    gets [`Answer::Exists`] and a later decision gets [`Answer::Decided`]; neither is written. A
//!    begin that appends events is written only if every stream is at the expected version. It gets
//!    [`Answer::Appended`], and also counts as the decision to commit. A record from a deposed
//!    owner (another process has a higher epoch) gets [`Answer::Deposed`] and is not written. The
//!    same applies to the begin of a workflow call if the workflow run has a higher epoch, and to a
//!    record of a removed coordination whose id another process has used again.
//! 3. Responses are delivered in append order. [`Durability::Forced`] is acknowledged when the
//!    record is on disk. [`Durability::Accepted`] is acknowledged when the record's position in the
//!    order is fixed, which may be earlier, but never before the check in rule 2. A rejection is
//!    reported only when the record that causes it is on disk.
//!    [`Durability::Lazy`] is not acknowledged, and reaches the disk with the next commit or after
//!    a short delay.
//! 4. **Group commit**: a single writer takes all queued records and writes them in one commit. An
//!    idle writer starts immediately. Records that arrive during a commit go into the next one.
//! 5. When writes keep failing, pending begins and forced messages get [`Answer::Failed`] and are
//!    dropped. All other records are retried until they are durable, because the journal must never
//!    drop a decision.
//! 6. A failed write may have taken effect. The retry recognizes such a record by its time and
//!    content ([`crate::protocol::begin`]), and does not write it again.
//!
//! An idle journal is tested on demand (`Journal::probe`); after a failure it tests itself until it
//! can write.

pub mod changes;
mod meter;
pub mod moving;
pub mod notices;
mod options;
#[doc(hidden)]
pub mod progress;
#[doc(hidden)]
pub mod queue;
pub mod removal;
#[doc(hidden)]
pub mod results;
#[doc(hidden)]
pub mod row;
#[doc(hidden)]
pub mod rules;
#[doc(hidden)]
pub mod run_list;
pub mod runs;
pub mod search;
#[doc(hidden)]
pub mod sleep;
pub mod streams;
#[doc(hidden)]
pub mod texts;
pub mod unstarted;

use std::borrow::Cow;
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;

pub use self::meter::{Meter, MeterReading};
pub use self::options::{ConnectionPool, JournalOptions};
pub use self::texts::Texts;
use crate::base::reply::{LOST, Lost, Reply};
use crate::db::DbError;
use crate::db::decision_table::DecisionTable;
use crate::model::ids::{ClusterId, CoordinationId, InstanceId, StoreName, StreamId};
use crate::model::notes::LABELS_KEY;
use crate::model::outcome::{Decision, TransactionState};
pub use crate::model::record::Durability;
use crate::model::record::Record;
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::step::StepSummary;
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::model::workflow::run::Message;
#[doc(hidden)]
pub use crate::protocol::fold;
pub use crate::protocol::rewind::NoteChange;
pub use crate::protocol::startup::OwnerState;
pub use crate::protocol::stored::StoredCoordination;
use crate::protocol::whole_reads::{Conflict, ReadSet};

use self::changes::NewChanges;
use self::notices::Notices;
use self::runs::Runs;
use self::streams::Streams;

/// The maximum request size: half of SQLite's row size limit, to leave room for the results.
pub const REQUEST_BYTES_MAX: usize = 400 << 20;

/// Returns how many of these records fit in a write limited to `bytes_max` bytes of requests.
/// Always at least one.
pub fn count_fitting<'a>(appends: impl Iterator<Item = &'a Append>, bytes_max: usize) -> usize {
    let mut bytes = 0;
    let fitting = appends.take_while(|append| {
        bytes += append.record.json_size_bound();
        bytes <= bytes_max
    });
    fitting.count().max(1)
}

/// What a journal knows about prepared transactions that have its id, but no record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unrecorded {
    /// The journal may have lost their begin records.
    Own,
    /// The journal has lost no record, and may have been copied.
    Doubtful,
    /// The journal is a copy, so they belong to a twin. Its own begin records must be forced.
    Foreign,
}

/// A record to write.
#[derive(Clone, Debug)]
pub struct Append {
    /// A token chosen by the caller and returned with the response.
    pub token: u64,
    /// The coordination.
    pub id: CoordinationId,
    /// The epoch under which the caller owns the coordination.
    pub epoch: u32,
    /// When the recorded event happened. No two begins of a process have the same time.
    pub at: Timestamp,
    /// The record.
    pub record: Record,
    /// When the append is acknowledged.
    pub durability: Durability,
    /// The time of the begin record, if the caller drives the coordination.
    pub begun_at: Option<Timestamp>,
}

impl Append {
    /// A forced append whose token belongs to no caller, so that the engine ignores the response.
    pub fn forced(id: CoordinationId, epoch: u32, at: Timestamp, record: Record) -> Self {
        let durability = Durability::Forced;
        Self { token: u64::MAX, id, epoch, at, record, durability, begun_at: None }
    }

    /// Whether a stored record is the result of this append. The journal numbers messages, so their
    /// numbers are ignored.
    #[doc(hidden)]
    pub fn is_stored_as(&self, at: Timestamp, record: &Record) -> bool {
        self.at == at
            && match (&self.record, record) {
                (Record::Message { message, .. }, Record::Message { message: stored, .. }) => {
                    message == stored
                }
                (own, stored) => own == stored,
            }
    }

    /// Whether this is a request that takes effect once it is written. Recovery aborts a two-phase
    /// commit instead.
    #[doc(hidden)]
    pub fn runs_if_written(&self) -> bool {
        self.is_request()
            && !matches!(&self.record, Record::Begin { request, .. }
                if request.kind == CoordinationType::TwoPhaseCommit)
    }

    /// Whether it is a caller's new request, which fails if the journal stays unavailable.
    #[doc(hidden)]
    pub fn is_request(&self) -> bool {
        match self.record {
            Record::Begin { .. } => true,
            Record::Message { .. } => self.durability == Durability::Forced,
            _ => false,
        }
    }
}

/// The response to an append.
#[derive(Clone, Debug)]
pub enum Answer {
    /// The record was written.
    Recorded,
    /// A begin was written, together with the events that it appends.
    Appended {
        /// The global position of the last appended event.
        through: u64,
    },
    /// A begin was rejected because a stream is not at the expected version.
    VersionMismatch {
        /// The stream.
        stream: StreamId,
        /// The version that the request expects; 0 for a stream that does not exist.
        expected: u64,
        /// The actual version of the stream; 0 if it does not exist.
        actual: u64,
    },
    /// The coordination already has a begin record.
    Exists(Box<StoredCoordination>),
    /// The coordination already has a decision.
    Decided(Decision),
    /// Another process now owns the coordination, or the workflow run that calls it, with a higher
    /// epoch.
    Deposed,
    /// A workflow run has a message that its owner has not read, so it is neither suspended nor
    /// ended.
    Outdated,
    /// A message was rejected, because its run has finished or is about to.
    Closed,
    /// The record was not written, because an earlier one of its chain was rejected.
    Skipped,
    /// The record was not written and never will be.
    Failed(JournalError),
    /// A begin or a message was sent but not confirmed. If the begin was written, this process
    /// adopts it later.
    Unconfirmed(JournalError),
}

/// Receives a journal's responses and notifications, on the journal's thread or inside
/// [`Journal::write_inline`]. Implementations must not block.
pub trait AnswerSink: Send + Sync {
    /// Receives responses, in append order.
    fn answered(&self, answers: Vec<(u64, Answer)>);

    /// Called when events exist up to this global position. Events from this process are reported
    /// immediately. If the journal has a log, events from other processes are reported the next
    /// time the log is read.
    fn events_appended(&self, _through: u64) {}

    /// Called when another process may have advanced, parked or restarted a projection.
    fn projection_changed(&self, _is_restarted: bool) {}

    /// Called when another process has exited and its coordinations can be adopted. Only journals
    /// that are notified of process exits call this.
    fn owner_died(&self) {}

    /// Called when a workflow run has a new message, and this many in total. If the run is
    /// suspended, it can now be adopted. Runs of other processes may be reported too.
    fn message_arrived(&self, _run: &CoordinationId, _messages: u64, _is_suspended: bool) {}

    /// Replaces [`Self::message_arrived`] if the journal has the messages at hand, because this
    /// process has sent them to one of its own runs. `first` is the number of the first one.
    fn messages_written(&self, run: &CoordinationId, first: u64, messages: Vec<Arc<Message>>) {
        self.message_arrived(run, first + messages.len() as u64, false);
    }

    /// Called when messages may have arrived without being reported.
    fn notifications_lost(&self) {}

    /// Called when the journal has lost a record that it had confirmed to this process. It rejects
    /// all records from then on, until [`Journal::resume`].
    fn rewound(&self) {}

    /// Called when the process has a new connection to the journal, whose server may be another.
    fn reconnected(&self) {}

    /// Called when any process has written a record that [`Record::is_announced`].
    fn published(&self, _run: &CoordinationId) {}

    /// Called with `Some` when the journal can no longer write, and with `None` when it recovers.
    fn health_changed(&self, error: Option<JournalError>);
}

/// A coordination that is neither finished nor parked, with its epoch if it is suspended.
pub type Unsettled = (CoordinationId, Option<u32>);

/// A coordination that has no end record.
#[derive(Clone, Debug, PartialEq)]
pub struct OpenCoordination {
    /// Its id.
    pub id: CoordinationId,
    /// Its owner.
    pub owner: InstanceId,
    /// The ownership epoch.
    pub epoch: u32,
    /// Its records in order, starting with the begin.
    pub records: Vec<(Timestamp, Record)>,
}

/// A filter for listing coordinations. Queues and schedules are never listed or counted as such.
#[derive(Clone, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent of each other")]
pub struct HistoryFilter {
    /// Only these states; empty for all.
    pub states: Vec<TransactionState>,
    /// Only this type.
    pub kind: Option<CoordinationType>,
    /// Only coordinations that involve this store.
    pub store: Option<String>,
    /// Only coordinations that began at or after this time.
    pub since: Option<Timestamp>,
    /// Only coordinations that began at or before this time.
    pub until: Option<Timestamp>,
    /// Only unfinished coordinations. Sleeping runs are excluded unless `asleep` is set, because
    /// there may be millions of them and they need no action.
    pub open: bool,
    /// With `open`, include sleeping runs.
    pub asleep: bool,
    /// Include finished tombstones.
    pub tombstones: bool,
    /// Omit the hops of choreographed sagas that are in this journal. [`Self::matches`] cannot
    /// tell, so each journal checks this itself.
    pub omits_hops: bool,
    /// The maximum number of coordinations to return, newest first.
    pub limit: usize,
    /// Omits operation values, metadata and step results.
    pub outline: bool,
    /// Whether the journal may skip coordinations with large values. Only PostgreSQL does.
    pub only_small: bool,
    /// Only coordinations that contain one of these strings. May return a few false positives.
    pub texts: Option<Texts>,
    /// Only coordinations with all of these keys in their metadata or labels. A value is compared
    /// as a string, so "7" also matches the number.
    pub metadata: Vec<(String, String)>,
    /// Only coordinations that have failed because of this store.
    pub failing_store: Option<String>,
    /// Only coordinations with this kind of failure.
    pub failure_kind: Option<String>,
}

impl HistoryFilter {
    /// Whether neither the caller nor the search needs arguments and results.
    #[doc(hidden)]
    pub fn omits_values(&self) -> bool {
        self.outline && self.texts.is_none() && self.metadata.is_empty()
    }

    /// Whether a query may return rows that do not match, and so more of them than the limit.
    #[doc(hidden)]
    pub fn checks_rows(&self) -> bool {
        self.texts.is_some()
            || !self.metadata.is_empty()
            || self.failing_store.is_some()
            || self.failure_kind.is_some()
    }

    /// The texts of which the JSON of matching metadata contains at least one.
    #[doc(hidden)]
    pub fn metadata_needles(&self) -> Option<[String; 2]> {
        let is_verbatim = |it: char| it.is_ascii() && !it.is_control() && !"\"\\".contains(it);
        let (_, value) = self.metadata.iter().find(|(_, value)| value.chars().all(is_verbatim))?;
        Some([format!("\"{value}\""), format!(":{value}")])
    }

    /// Checks what a query cannot, except for the texts.
    #[doc(hidden)]
    pub fn matches_contents(&self, stored: &StoredCoordination) -> bool {
        let metadata = &stored.request.metadata;
        let has = |(key, wanted): &(String, String)| {
            let label = metadata.get(LABELS_KEY).and_then(|labels| labels.get(key));
            metadata.get(key).into_iter().chain(label).any(|value| match value {
                Value::Text(text) => text == wanted,
                Value::Int(_) | Value::Bool(_) => value.to_json() == *wanted,
                _ => false,
            })
        };
        let has_failure = || {
            let Some(failure) = stored.failure() else { return false };
            let store = failure.store.as_ref().map(StoreName::as_str);
            self.failing_store.as_deref().is_none_or(|wanted| store == Some(wanted))
                && self.failure_kind.as_deref().is_none_or(|it| it == failure.kind.as_str())
        };
        self.metadata.iter().all(has)
            && (self.failing_store.is_none() && self.failure_kind.is_none() || has_failure())
    }

    /// Whether sleeping runs are excluded.
    #[doc(hidden)]
    pub fn excludes_sleeping(&self) -> bool {
        self.open && !self.asleep
    }

    /// Whether the coordination passes the filter, ignoring the limit.
    #[doc(hidden)]
    pub fn matches(&self, stored: &StoredCoordination) -> bool {
        let request = &stored.request;
        (self.states.is_empty() || self.states.contains(&stored.state))
            && !request.is_dispatcher()
            && (self.tombstones || self.open || !request.id.is_tombstone())
            && self.kind.is_none_or(|kind| kind == request.kind)
            && self.since.is_none_or(|since| stored.created_at >= since)
            && self.until.is_none_or(|until| stored.created_at <= until)
            && !(self.open && stored.completed_at.is_some())
            && !(self.excludes_sleeping() && stored.is_asleep())
            && self
                .store
                .as_ref()
                .is_none_or(|store| request.stores.iter().any(|name| name.as_str() == store))
            && self.matches_contents(stored)
            && self.texts.as_ref().is_none_or(|texts| texts.match_stored(stored))
    }

    /// Strips the fields that the filter does not ask for.
    #[doc(hidden)]
    pub fn listed(&self, found: StoredCoordination) -> StoredCoordination {
        if !self.outline {
            return found;
        }
        let request = Arc::new(found.request.outline());
        let steps = found.steps.into_iter().map(|step| StepSummary {
            result: None,
            tracebacks: Vec::new(),
            ..step
        });
        StoredCoordination { request, steps: steps.collect(), ..found }
    }
}

/// Statistics and general information about a journal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JournalStatus {
    /// The location, for display.
    pub location: String,
    /// The name and version of the database or cluster that stores the journal, for display.
    pub engine: String,
    /// The schema version.
    pub schema: u32,
    /// How many coordinations are in each state. A choreographed saga stands for its hops.
    pub states: HashMap<TransactionState, u64>,
    /// The processes that have the journal open, including this one.
    pub instances_alive: Vec<InstanceId>,
    /// A description of each instance's operating-system process, if known, for display.
    pub processes: HashMap<InstanceId, String>,
    /// The file size, if the journal is a file.
    pub space: Option<Space>,
}

/// The record of a live service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceEntry {
    /// The service's id in the journal.
    pub instance: InstanceId,
    /// A [`crate::protocol::service_record::ServiceRecord`], as one line of JSON.
    pub record: String,
}

/// The size of a journal's file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// The file size in bytes.
    pub bytes: u64,
    /// Free bytes within the file, which are reused before the file grows.
    pub free: u64,
}

/// A summary of the contents of a journal backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupSummary {
    /// The number of coordinations.
    pub coordinations: u64,
    /// The ids of the unfinished coordinations, in begin order.
    pub open: Vec<String>,
}

/// Why the journal cannot be opened or used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JournalError {
    /// The file or folder cannot be opened or created.
    #[error("cannot open the journal {path}: {reason}")]
    Open {
        /// The location.
        path: String,
        /// The reason, and what to do.
        reason: String,
    },
    /// The file or database is not a journal.
    #[error("{path} is not a unanimity journal: {reason}")]
    Foreign {
        /// The location.
        path: String,
        /// What was found instead, and what to do.
        reason: String,
    },
    /// The file is damaged.
    #[error("the journal {path} is damaged: {reason}")]
    Damaged {
        /// The location.
        path: String,
        /// A description of the damage, and what to do.
        reason: String,
    },
    /// The journal was written by a newer release.
    #[error(
        "the journal {path} has schema {found}, but this version of unanimity only supports up \
         to {known}; upgrade unanimity, or use another journal. See docs/operate/upgrade.md"
    )]
    NewerSchema {
        /// The location.
        path: String,
        /// The version found.
        found: u32,
        /// The latest version that this release can read.
        known: u32,
    },
    /// A process of an earlier generation is using the journal.
    #[error("cannot open the journal {path}: {reason}")]
    OlderProcess {
        /// The location.
        path: String,
        /// Which process it is, and what to do.
        reason: String,
    },
    /// The journal is open, but currently cannot be read or written.
    #[error("the journal {path} is unavailable: {reason}")]
    Unavailable {
        /// The location.
        path: String,
        /// The reason, and what to do.
        reason: String,
    },
    /// The journal has been moved.
    #[error("the journal {path} has moved to {to}; restart the service with that address")]
    Moved {
        /// The location.
        path: String,
        /// The new address, without its password.
        to: String,
    },
    /// The journal has been closed.
    #[error("the journal is closed")]
    Closed,
}

impl JournalError {
    #[doc(hidden)]
    pub fn open(path: &str, reason: impl ToString) -> Self {
        Self::Open { path: path.to_owned(), reason: reason.to_string() }
    }

    #[doc(hidden)]
    pub fn unavailable(path: &str, reason: impl ToString) -> Self {
        Self::Unavailable { path: path.to_owned(), reason: reason.to_string() }
    }

    #[doc(hidden)]
    pub fn older_process(path: &str, process: &str) -> Self {
        let reason = format!(
            "an older release of unanimity ({process}) is using this journal; stop all of its \
             processes, then start this one. See docs/operate/upgrade.md"
        );
        Self::OlderProcess { path: path.to_owned(), reason }
    }

    #[doc(hidden)]
    pub fn no_thread(path: &str, error: &std::io::Error) -> Self {
        Self::open(path, format!("{error}; this process must be able to start threads"))
    }
}

impl From<DbError> for JournalError {
    fn from(error: DbError) -> Self {
        match error {
            DbError::Open { path, reason } | DbError::Server { path, reason, .. } => {
                Self::Open { path, reason }
            }
            DbError::Foreign { path, reason } => Self::Foreign { path, reason },
            DbError::Damaged { path, reason } => Self::Damaged { path, reason },
            DbError::OlderProcess { path, reason } => Self::OlderProcess { path, reason },
            DbError::NewerSchema { path, found, known } => Self::NewerSchema { path, found, known },
        }
    }
}

impl<T> Lost for Result<T, JournalError> {
    fn lost() -> Self {
        Err(JournalError::unavailable("", LOST))
    }
}

/// Notes, as keys with their values.
pub type NoteList = Vec<(String, String)>;

/// The callback that receives the result of a request.
pub type JournalReply<T> = Reply<Result<T, JournalError>>;

/// Which of the finished coordinations may be removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Removable {
    /// All finished coordinations.
    All,
    /// Only coordinations with these ids.
    WithIds(Arc<[CoordinationId]>),
    /// Removes no coordinations. Instead, erases the data and metadata of the events at these
    /// positions, and the snapshots of their streams. The events themselves are kept, so that
    /// positions and versions have no gaps.
    EventData(Arc<[u64]>),
}

impl Removable {
    /// Whether this only asks to overwrite the traces of records that are already gone.
    #[doc(hidden)]
    pub fn is_purge(&self) -> bool {
        matches!(self, Self::WithIds(ids) if ids.is_empty())
    }

    /// The SQL condition on rows of `coordination_transactions`.
    #[doc(hidden)]
    pub fn condition(&self) -> Cow<'static, str> {
        match self {
            Self::All => "true".into(),
            Self::EventData(_) => "false".into(),
            Self::WithIds(ids) if ids.is_empty() => "false".into(),
            Self::WithIds(ids) => {
                let quoted = ids.iter().map(|id| format!("'{}'", id.as_str().replace('\'', "''")));
                format!("coordination_id IN ({})", quoted.collect::<Vec<_>>().join(", ")).into()
            }
        }
    }
}

/// The engine's interface to the journal. Methods that take a [`JournalReply`] respond from the
/// journal's threads.
pub trait Journal: Send + Sync {
    /// The id of the journal.
    fn cluster(&self) -> &ClusterId;

    /// The id of this process in the journal.
    fn instance(&self) -> &InstanceId;

    /// Sets the listener. Called once, before the first append.
    fn attach(&self, sink: Arc<dyn AnswerSink>);

    /// Queues the records in order and leaves `batch` empty, keeping its capacity. Does not block.
    fn append(&self, batch: &mut Vec<Append>);

    /// Like [`Journal::append`], optimized for a single busy caller. If it returns true, the
    /// journal's thread was not woken, and the caller must call [`Journal::write_inline`] as soon
    /// as it has released every lock that other threads wait for. `can_wait` says whether the
    /// calling thread may block on the disk.
    fn append_inline(&self, batch: &mut Vec<Append>, _can_wait: bool) -> bool {
        self.append(batch);
        false
    }

    /// Writes and acknowledges the queued records on the calling thread, or wakes the journal's
    /// thread.
    fn write_inline(&self, _can_wait: bool) {}

    /// Finds a coordination, open or finished. The result reflects all earlier appends.
    fn find(&self, id: CoordinationId, reply: JournalReply<Option<StoredCoordination>>) {
        let only = |found: Result<Vec<_>, _>| found.map(|mut found| found.pop());
        self.find_all(vec![id], reply.from_answer(only));
    }

    /// Like [`Journal::find`], for several ids. Returns the coordinations that exist, in no
    /// particular order.
    fn find_all(&self, ids: Vec<CoordinationId>, reply: JournalReply<Vec<StoredCoordination>>);

    /// Like [`Journal::find_all`], for a caller that uses neither the operations, the metadata nor
    /// the results. A journal may leave those out, but keeps the key `unanimity.after_commit`.
    fn find_states(&self, ids: Vec<CoordinationId>, reply: JournalReply<Vec<StoredCoordination>>) {
        self.find_all(ids, reply);
    }

    /// Selects the unsettled coordinations without reading their requests. It may omit some.
    fn find_unsettled(&self, _ids: Vec<CoordinationId>, reply: JournalReply<Vec<Unsettled>>) {
        reply.send(Ok(Vec::new()));
    }

    /// Lists coordinations, newest first. The result reflects all earlier appends.
    fn history(&self, filter: HistoryFilter, reply: JournalReply<Vec<StoredCoordination>>);

    /// Takes over every open coordination whose owner is dead and whose stores are all in `stores`.
    /// Writes an `Adopted` record for each, with this instance and a higher epoch. Once those
    /// records are durable, returns the coordinations with their records. Never returns
    /// coordinations that this instance owns.
    fn adopt(&self, stores: Vec<StoreName>, reply: JournalReply<Vec<OpenCoordination>>);

    /// Returns the requests of all open coordinations except sleeping runs, regardless of owner and
    /// newest first. The result reflects every record written by a dead process.
    fn open_requests(&self, reply: JournalReply<Vec<Arc<CoordinationRequest>>>) {
        let filter = HistoryFilter { open: true, limit: usize::MAX, ..HistoryFilter::default() };
        let requests = |found: Vec<StoredCoordination>| {
            found.into_iter().map(|stored| stored.request).collect()
        };
        self.history(filter, reply.from_answer(move |found: Result<_, _>| found.map(requests)));
    }

    /// Makes a begin fail if it cannot be written within `limit`, because its original may have
    /// been removed by then. The begin of a part of a run has no limit.
    fn limit_begins(&self, _limit: Duration) {}

    /// Whether a change of another process may precede one that was acknowledged since the last
    /// call. If not, [`Journal::new_changes`] is unnecessary.
    fn take_foreign_changes(&self) -> bool {
        false
    }

    /// Reads the open changes that are not among those `seen`. The result may be stale, but
    /// reflects the begins of `begun`.
    fn new_changes(
        &self,
        _seen: Vec<i64>,
        _begun: Vec<CoordinationId>,
        reply: JournalReply<NewChanges>,
    ) {
        reply.send(Ok(NewChanges::default()));
    }

    /// Whether suspending a workflow run saves memory.
    fn keeps_sleepers(&self) -> bool {
        false
    }

    /// Starts tracking a read of stores that other coordinations may change concurrently.
    fn begin_read(&self, reply: JournalReply<Box<dyn WatchedRead>>) {
        let reason = "it does not track which commits are being delivered";
        reply.send(Err(JournalError::unavailable("this journal", reason)));
    }

    /// Returns the ids that are not in the journal.
    fn find_unknown(&self, ids: Vec<CoordinationId>, reply: JournalReply<Vec<CoordinationId>>);

    /// Replaces this service's record if `own` is given, and then reads those of all live services.
    /// A process that was considered dead may have lost its record.
    fn services(&self, _own: Option<String>, reply: JournalReply<Vec<ServiceEntry>>) {
        reply.send(Ok(Vec::new()));
    }

    /// Whether the journal has [`Journal::notes`], and outlives the process. Stores keep their
    /// markers only for such a journal.
    fn has_notes(&self) -> bool {
        false
    }

    /// Durably applies a change to the notes (`protocol::rewind`), and then reads those whose keys
    /// start with `prefix`. Those of `protocol::retention_schedule` are kept even without
    /// [`Journal::has_notes`].
    fn notes(&self, _change: NoteChange, _prefix: &'static str, reply: JournalReply<NoteList>) {
        reply.send(Ok(Vec::new()));
    }

    /// Accepts records again after [`AnswerSink::rewound`]. It first advances the counters, and
    /// writes those of these begins and decisions that it lacks. [`Journal::adopt`] then also
    /// returns all that this process owns, so the caller must have stopped driving it.
    fn resume(&self, _again: Vec<Append>, reply: JournalReply<()>) {
        reply.send(Ok(()));
    }

    /// Advances the fencing tokens and event positions past any that the journal may have lost.
    fn advance_counters(&self, reply: JournalReply<()>) {
        reply.send(Ok(()));
    }

    /// Whether this is the only live process that has the journal open.
    fn is_alone(&self) -> bool;

    /// Whether it accepts [`Record::Prepared`], and lists such a transaction for whole reads.
    fn records_votes(&self) -> bool {
        false
    }

    /// The table for copies of a consensus service's decisions, if the journal has one.
    fn consensus_log(&self, _runtime: &Handle) -> Option<Arc<dyn DecisionTable>> {
        None
    }

    /// Examines one batch of that table's rows, whose numbers follow `after`, and deletes those of
    /// removed coordinations. Returns the last number, or `None` if there are no more rows.
    fn prune_decisions(&self, _after: i64, reply: JournalReply<Option<i64>>) {
        reply.send(Ok(None));
    }

    /// Whose prepared transaction it is if it has this journal's id, but no record.
    fn unrecorded(&self) -> Unrecorded {
        Unrecorded::Own
    }

    /// The maximum size of a request, encoded as JSON.
    fn request_bytes_max(&self) -> usize {
        REQUEST_BYTES_MAX
    }

    /// The event streams, if this journal supports them.
    fn streams(&self) -> Option<&dyn Streams> {
        None
    }

    /// The notices, if this journal supports them.
    fn notices(&self) -> Option<&dyn Notices> {
        None
    }

    /// The workflow runs, if this journal supports them.
    fn runs(&self) -> Option<&dyn Runs> {
        None
    }

    /// Why events cannot be appended right now, and what to do. `None` if they can be.
    fn lacks_streams(&self) -> Option<&'static str> {
        self.streams().is_none().then_some("it does not store events")
    }

    /// Why the default event bus cannot be stored next to this journal, and what to do.
    fn lacks_bus(&self) -> Option<&'static str> {
        None
    }

    /// Checks that a record can be written, unless a recent write has already succeeded. A journal
    /// that monitors its own health and reports it through [`AnswerSink::health_changed`] returns
    /// `Ok`.
    fn probe(&self, reply: JournalReply<()>) {
        reply.send(Ok(()));
    }

    /// Checks that the journal responds, if necessary by looking up an `unused` id. Unlike a query,
    /// it does not wait for a free reader.
    fn ping(&self, unused: CoordinationId, reply: JournalReply<()>) {
        let responded = |found: Result<Vec<StoredCoordination>, JournalError>| found.map(drop);
        self.find_states(vec![unused], reply.from_answer(responded));
    }

    /// Whether the journal has stopped permanently, so that it must be reopened to accept writes.
    fn has_ended(&self) -> bool {
        false
    }

    /// The record and commit metrics, if the journal has any.
    fn meter(&self) -> Option<&Meter> {
        None
    }

    /// The server settings that affect durability, by name. Empty if there is no server.
    fn server_facts(&self, reply: JournalReply<Vec<(String, String)>>) {
        reply.send(Ok(Vec::new()));
    }

    /// Statistics and general information, for operators.
    fn status(&self, reply: JournalReply<JournalStatus>);

    /// Removes coordinations that finished more than `age` ago, in small batches. Returns the
    /// number removed.
    fn retain(&self, age: Duration, reply: JournalReply<u64>) {
        self.retain_some(age, Removable::All, u64::MAX, reply);
    }

    /// Like [`Journal::retain`], but removes at most `at_most` coordinations, oldest first.
    fn retain_some(
        &self,
        age: Duration,
        removable: Removable,
        at_most: u64,
        reply: JournalReply<u64>,
    );

    /// Reads a note of [`crate::protocol::retention_schedule`]. The result may be slightly stale.
    fn retention_note(&self, _key: String, reply: JournalReply<Option<String>>) {
        reply.send(Ok(None));
    }

    /// Replaces such a note. It need not survive a crash, and must not survive a restore.
    fn set_retention_note(&self, _key: String, _text: String, reply: JournalReply<()>) {
        reply.send(Ok(()));
    }

    /// Counts the coordinations that [`Journal::retain_some`] could remove. Changes nothing.
    fn count_ended(&self, age: Duration, removable: Removable, reply: JournalReply<u64>);

    /// Copies the journal to a new file, including all earlier appends. The journal stays available
    /// during the copy.
    fn backup(&self, _file: PathBuf, reply: JournalReply<BackupSummary>) {
        let reason = "use `unanimity backup --config FILE` to back it up";
        reply.send(Err(JournalError::unavailable("the cluster", reason)));
    }

    /// Describes the missing records, if the journal was copied without all of its files.
    fn missing(&self) -> Option<&str> {
        None
    }

    /// Whether it was left in an earlier generation ([`JournalOptions::migrates`]), and so must
    /// only be read.
    fn needs_migration(&self) -> bool {
        false
    }

    /// Whether this journal is a backup, whose open coordinations are still running elsewhere.
    fn is_backup(&self) -> bool {
        false
    }

    /// Returns the free space in the journal file to the file system, and reports the number of
    /// bytes freed (0 if the journal is not a file). This is slow, and temporarily needs as much
    /// disk space again as the file.
    fn shrink(&self, reply: JournalReply<u64>) {
        reply.send(Ok(0));
    }

    /// What is known about each of these other processes, in the same order.
    fn owners(&self, ids: Vec<InstanceId>, reply: JournalReply<Vec<OwnerState>>) {
        reply.send(Ok(vec![OwnerState::Alive; ids.len()]));
    }

    /// Whether other processes may still see this instance as alive after [`Journal::close`].
    fn instance_outlives_close(&self) -> bool {
        false
    }

    /// Writes all queued records, then closes the journal. Blocks. Later appends get
    /// [`Answer::Failed`].
    fn close(&self);
}

/// A read of the stores that is in progress (`protocol::whole_reads`). Dropping it ends the read.
pub trait WatchedRead: Send + Sync {
    /// Returns the transactions, from all processes, that the read may have seen partially
    /// committed: those that were listed at any time since the read began. The result reflects
    /// every record that a process wrote before asking a store to commit.
    fn conflicts(&self, read: Arc<ReadSet>, reply: JournalReply<Vec<Conflict>>);
}
