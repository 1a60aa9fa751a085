//! The port of the journal, which makes the records of coordinations durable in one order.
//!
//! Its adapters are `sqlite` (a file), `postgres` and `replicated` (a cluster).
//!
//! Duties of an adapter:
//! 1. The records of one journal have one total order, across all processes that have it open.
//! 2. The first begin and the first decision of a coordination in that order win. A later begin is
//!    answered with [`Answer::Exists`], a later decision with [`Answer::Decided`]; neither is
//!    written. A begin that appends events is written only if every stream has the version that it
//!    expects, and is answered with [`Answer::Appended`]; it is a decision to commit too. A record
//!    of a deposed owner (another process has a higher epoch) is answered with [`Answer::Deposed`]
//!    and not written. So is the begin of a call of a workflow's run that has a higher epoch.
//! 3. Answers are given in the order of the appends. [`Durability::Forced`] is answered when the
//!    record is on disk; [`Durability::Accepted`] when its position in the order is certain, which
//!    may be earlier, but never before the check of rule 2; [`Durability::Lazy`] is not answered,
//!    and reaches the disk with the next commit or after a short while. [`Durability::Deferred`]
//!    may wait as long, and is answered when it is on disk.
//! 4. **Group commit**: one writer takes everything that waits and commits it once, at once when it
//!    was idle. Records that come during a commit are in the next one.
//! 5. When a write fails, waiting begins are answered with [`Answer::Failed`] and dropped. All
//!    other records are written again until they are durable, because the journal must not drop a
//!    decision.

mod fold;
mod meter;
pub mod moving;
pub mod postgres;
mod progress;
mod queue;
mod reads;
pub mod replicated;
mod row;
mod rules;
mod sleep;
pub mod sqlite;
pub mod streams;
#[cfg(test)]
mod test_kit;
mod texts;

use std::borrow::Cow;
use std::collections::HashMap;
use std::ffi::OsStr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub use self::meter::{Meter, MeterReading};
pub use self::postgres::{ConnectionPool, PostgresJournal, PostgresJournalOptions};
pub use self::reads::WatchedRead;
pub use self::replicated::ReplicatedJournal;
pub use self::sqlite::{JournalOptions, SqliteJournal};
pub use self::texts::Texts;
use crate::base::reply::{LOST, Lost, Reply};
use crate::model::ids::{ClusterId, CoordinationId, InstanceId, StoreName, StreamId};
use crate::model::outcome::{Decision, Outcome, StoreSummary, TransactionState};
pub use crate::model::record::Durability;
use crate::model::record::{Reason, Record};
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::step::StepSummary;
use crate::model::time::Timestamp;

use self::streams::Streams;

/// The largest request: half of what a row of SQLite takes, because the results need space too.
pub const REQUEST_BYTES_MAX: usize = 400 << 20;

/// How many of these records fit into one write with `bytes_max` bytes of requests. At least one.
fn count_within<'a>(appends: impl Iterator<Item = &'a Append>, bytes_max: usize) -> usize {
    let mut bytes = 0;
    let fitting = appends.take_while(|append| {
        if let Record::Begin { request, .. } = &append.record {
            bytes += request.bytes_at_most();
        }
        bytes <= bytes_max
    });
    fitting.count().max(1)
}

/// A record to write.
#[derive(Clone, Debug)]
pub struct Append {
    /// The caller's token, which comes back with the answer.
    pub token: u64,
    /// The coordination.
    pub id: CoordinationId,
    /// The epoch under which the caller owns the coordination.
    pub epoch: u32,
    /// When the recorded event happened.
    pub at: Timestamp,
    /// The record.
    pub record: Record,
    /// When the append is answered.
    pub durability: Durability,
}

/// The answer to an append.
#[derive(Clone, Debug)]
pub enum Answer {
    /// The record is written.
    Recorded,
    /// A begin is written, with the events that it appends.
    Appended {
        /// The global position of its last event.
        through: u64,
    },
    /// A begin is not written, because a stream has another version than it expects.
    VersionMismatch {
        /// The stream.
        stream: StreamId,
        /// The version that the request expects; 0 for a stream that does not exist.
        expected: u64,
        /// The version of the stream; 0 where it does not exist.
        actual: u64,
    },
    /// The coordination has a begin already.
    Exists(Box<StoredCoordination>),
    /// The coordination has a decision already.
    Decided(Decision),
    /// Another process owns the coordination now, with a higher epoch, or the run that calls it.
    Deposed,
    /// It was not written, and will not be.
    Failed(JournalError),
    /// A begin that was sent, and may be written. If it is, this process adopts it later.
    Unconfirmed(JournalError),
}

/// Receives a journal's answers and notifications, on the journal's own thread or in
/// [`Journal::write_inline`]. Must not block.
pub trait AnswerSink: Send + Sync {
    /// Receives answers, in the order of the appends.
    fn answered(&self, answers: Vec<(u64, Answer)>);

    /// Is called when there are events up to this global position: at once for events of this
    /// process, and, if the journal has a log, when it reads that next for those of others.
    fn events_appended(&self, _through: u64) {}

    /// Is called when another process has ended and its coordinations may be adopted. Only journals
    /// that are notified of it call this.
    fn owner_died(&self) {}

    /// Is called when the journal cannot write (`Some`), and when it can again (`None`).
    fn health_changed(&self, error: Option<JournalError>);
}

/// The current state of a coordination.
#[derive(Clone, Debug, PartialEq)]
pub struct StoredCoordination {
    /// The request.
    pub request: Arc<CoordinationRequest>,
    /// The process that owns it, or owned it last.
    pub owner: InstanceId,
    /// The epoch of the ownership.
    pub epoch: u32,
    /// The public state.
    pub state: TransactionState,
    /// The decision, if there is one.
    pub decision: Option<Decision>,
    /// The reason for the state.
    pub reason: Option<Reason>,
    /// The outcome, once ended.
    pub outcome: Option<Outcome>,
    /// The result of each store, once ended.
    pub stores: Vec<StoreSummary>,
    /// The progress of each operation, in a coordination by steps.
    pub steps: Vec<StepSummary>,
    /// When it began.
    pub created_at: Timestamp,
    /// When its last record was made.
    pub updated_at: Timestamp,
    /// When it ended.
    pub completed_at: Option<Timestamp>,
    /// The fencing tokens of its locks, from its begin record. Empty when the record is gone.
    pub locks: Vec<u64>,
}

/// A coordination that has no end record.
#[derive(Clone, Debug, PartialEq)]
pub struct OpenCoordination {
    /// Its id.
    pub id: CoordinationId,
    /// Its owner.
    pub owner: InstanceId,
    /// The epoch of the ownership.
    pub epoch: u32,
    /// Its records, in order, from the begin.
    pub records: Vec<(Timestamp, Record)>,
}

/// Selects coordinations.
#[derive(Clone, Debug, Default)]
pub struct HistoryFilter {
    /// Only these states; empty for all.
    pub states: Vec<TransactionState>,
    /// Only this type.
    pub kind: Option<CoordinationType>,
    /// Only those in which this store takes part.
    pub store: Option<String>,
    /// Only those that began at or after this time.
    pub since: Option<Timestamp>,
    /// Only those that began at or before this time.
    pub until: Option<Timestamp>,
    /// Only those that have not ended, and of those that sleep only with `asleep`: there may be a
    /// million of them, for which nothing can be done.
    pub open: bool,
    /// With `open`, also those that sleep.
    pub asleep: bool,
    /// The greatest number of coordinations, the latest first.
    pub limit: usize,
    /// Leaves out the values of operations, the metadata, and the results of steps.
    pub outline: bool,
    /// Only those that contain one of these texts, and a few others.
    pub texts: Option<Texts>,
}

impl HistoryFilter {
    /// Whether a coordination with these columns of JSON may have the texts.
    fn may_match(&self, operations: &str, metadata: &str, steps: &str) -> bool {
        self.texts.as_ref().is_none_or(|texts| texts.are_in([operations, metadata, steps]))
    }

    /// Whether runs that sleep are left out.
    fn is_awake_only(&self) -> bool {
        self.open && !self.asleep
    }

    /// Whether this coordination belongs into the list, apart from the limit.
    fn matches(&self, stored: &StoredCoordination) -> bool {
        let request = &stored.request;
        (self.states.is_empty() || self.states.contains(&stored.state))
            && self.kind.is_none_or(|kind| kind == request.kind)
            && self.since.is_none_or(|since| stored.created_at >= since)
            && self.until.is_none_or(|until| stored.created_at <= until)
            && !(self.open && stored.completed_at.is_some())
            && !(self.is_awake_only() && stored.is_asleep())
            && self
                .store
                .as_ref()
                .is_none_or(|store| request.stores.iter().any(|name| name.as_str() == store))
            && self.texts.as_ref().is_none_or(|texts| texts.are_in_stored(stored))
    }

    /// Leaves out of a coordination what the filter does not ask for.
    fn listed(&self, found: StoredCoordination) -> StoredCoordination {
        if !self.outline {
            return found;
        }
        let request = Arc::new(found.request.outline());
        let steps = found.steps.into_iter().map(|step| StepSummary { result: None, ..step });
        StoredCoordination { request, steps: steps.collect(), ..found }
    }
}

/// Counts and facts about a journal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JournalStatus {
    /// The location, for people.
    pub location: String,
    /// The database or cluster that stores it, with its version, for people.
    pub engine: String,
    /// The version of its tables.
    pub schema: u32,
    /// How many coordinations are in each state.
    pub states: HashMap<TransactionState, u64>,
    /// The processes that have it open, this one included.
    pub instances_alive: Vec<InstanceId>,
    /// Which operating-system process each of them is, for people, as far as it is known.
    pub processes: HashMap<InstanceId, String>,
    /// The size of its file, if it is one.
    pub space: Option<Space>,
}

/// The size of a journal's file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// Bytes of the file.
    pub bytes: u64,
    /// Free bytes in the file, which are used before the file grows.
    pub free: u64,
}

/// What a backup of a journal contains.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupSummary {
    /// How many coordinations.
    pub coordinations: u64,
    /// The ids of those that had not ended, in the order in which they began.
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
    /// The file or database is no journal.
    #[error("{path} is not a journal of unanimity: {reason}")]
    Foreign {
        /// The location.
        path: String,
        /// What it is, and what to do.
        reason: String,
    },
    /// The file is damaged.
    #[error("the journal {path} is damaged: {reason}")]
    Damaged {
        /// The location.
        path: String,
        /// The damage, and what to do.
        reason: String,
    },
    /// A later version wrote it.
    #[error(
        "the journal {path} has schema {found}, this version of unanimity knows up to {known}; \
         upgrade unanimity, or use another journal"
    )]
    NewerSchema {
        /// The location.
        path: String,
        /// The version found.
        found: u32,
        /// The latest version that this release can read.
        known: u32,
    },
    /// The journal was opened, and cannot be written or read now.
    #[error("the journal {path} cannot be used now: {reason}")]
    Unavailable {
        /// The location.
        path: String,
        /// The reason, and what to do.
        reason: String,
    },
    /// It is at another place now.
    #[error("the journal {path} has moved to {to}; start the service again with that address")]
    Moved {
        /// The location.
        path: String,
        /// The new address, without its password.
        to: String,
    },
    /// It was closed.
    #[error("the journal is closed")]
    Closed,
}

impl<T> Lost for Result<T, JournalError> {
    fn lost() -> Self {
        let reason = LOST.to_owned();
        Err(JournalError::Unavailable { path: String::new(), reason })
    }
}

/// Takes the answer to a request.
pub type JournalReply<T> = Reply<Result<T, JournalError>>;

/// Opens the journal at `location`: a file, `memory:`, or the URL of a PostgreSQL database. Creates
/// a missing one, but refuses a missing one in a database with `must_exist`. Blocks.
pub fn open(
    location: impl AsRef<OsStr>,
    options: JournalOptions,
    must_exist: bool,
) -> Result<Arc<dyn Journal>, JournalError> {
    let location = location.as_ref();
    if let Some(location) = location.to_str().filter(|text| postgres::is_postgres(text)) {
        let options = PostgresJournalOptions { must_exist, ..(&options).into() };
        return Ok(Arc::new(PostgresJournal::open(location, options)?));
    }
    Ok(Arc::new(SqliteJournal::open(location, options)?))
}

/// Opens the journal in a file whose disk is full, to look at it. Blocks.
pub fn open_on_full_disk(
    location: impl AsRef<OsStr>,
    options: JournalOptions,
) -> Result<Arc<dyn Journal>, JournalError> {
    Ok(Arc::new(sqlite::full_disk::FullDiskJournal::open(location.as_ref(), options)?))
}

/// Which of the finished coordinations may be removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Removable {
    /// All of them.
    All,
    /// Those without steps. Stores remember the steps of the others until they are asked to forget
    /// them, and would take a new coordination with the same id for the old one.
    WithoutSteps,
    /// Those with these ids.
    WithIds(Arc<[CoordinationId]>),
    /// No coordination: the data and metadata of the events at these positions, and the snapshots
    /// of their streams. The events themselves stay, because positions and versions have no gaps.
    EventData(Arc<[u64]>),
}

impl Removable {
    /// The condition in SQL, for rows of `coordination_transactions`. It agrees with
    /// `CoordinationType::has_steps`.
    fn condition(&self) -> Cow<'static, str> {
        match self {
            Self::All => "true".into(),
            Self::WithoutSteps => {
                "coordination_type IN ('two_phase_commit', 'event_sourcing')".into()
            }
            Self::EventData(_) => "false".into(),
            Self::WithIds(ids) if ids.is_empty() => "false".into(),
            Self::WithIds(ids) => {
                let quoted = ids.iter().map(|id| format!("'{}'", id.as_str().replace('\'', "''")));
                format!("coordination_id IN ({})", quoted.collect::<Vec<_>>().join(", ")).into()
            }
        }
    }
}

/// The journal for the engine. Methods with a [`JournalReply`] answer from the journal's threads.
pub trait Journal: Send + Sync {
    /// The id of the journal.
    fn cluster(&self) -> &ClusterId;

    /// The id of this process in the journal.
    fn instance(&self) -> &InstanceId;

    /// Sets the listener. Called once, before the first append.
    fn attach(&self, sink: Arc<dyn AnswerSink>);

    /// Queues records in this order, and leaves `batch` empty, with its capacity. Does not wait.
    fn append(&self, batch: &mut Vec<Append>);

    /// As [`Journal::append`], for a single busy caller. If it returns true, the journal's thread
    /// was not woken, and the caller has to call [`Journal::write_inline`] as soon as it holds no
    /// lock that others wait for. `can_wait`: whether the caller's thread may wait for the disk.
    fn append_inline(&self, batch: &mut Vec<Append>, _can_wait: bool) -> bool {
        self.append(batch);
        false
    }

    /// Writes the queued records and answers them on the caller's thread, or wakes the journal's
    /// thread.
    fn write_inline(&self, _can_wait: bool) {}

    /// Finds a coordination, open or finished. Covers every record that was appended before.
    fn find(&self, id: CoordinationId, reply: JournalReply<Option<StoredCoordination>>);

    /// As [`Journal::find`] for several ids at once. Answers those that exist, in no order.
    fn find_all(&self, ids: Vec<CoordinationId>, reply: JournalReply<Vec<StoredCoordination>>);

    /// Lists coordinations, the latest first. Covers every record that was appended before.
    fn history(&self, filter: HistoryFilter, reply: JournalReply<Vec<StoredCoordination>>);

    /// Takes over every open coordination of a dead owner that needs no other stores than `stores`.
    /// Writes an `Adopted` record for each, with this instance and a higher epoch, and returns them
    /// with their records when that is durable. Coordinations of this instance are not among them.
    fn adopt(&self, stores: Vec<StoreName>, reply: JournalReply<Vec<OpenCoordination>>);

    /// Answers the requests of all open coordinations that do not sleep, whoever owns them. Covers
    /// every record that a dead process has written.
    fn open_requests(&self, reply: JournalReply<Vec<Arc<CoordinationRequest>>>) {
        let filter = HistoryFilter { open: true, limit: usize::MAX, ..HistoryFilter::default() };
        let requests = |found: Vec<StoredCoordination>| {
            found.into_iter().map(|stored| stored.request).collect()
        };
        self.history(filter, reply.from_answer(move |found: Result<_, _>| found.map(requests)));
    }

    /// Whether a run of a workflow can sleep without a process: with an owner of
    /// [`InstanceId::asleep`] it takes no memory, and [`Journal::adopt`] takes it over when its
    /// time has come.
    fn keeps_sleepers(&self) -> bool {
        false
    }

    /// Begins a read of stores, which others may change meanwhile.
    fn begin_read(&self, reply: JournalReply<Box<dyn WatchedRead>>) {
        reply.send(Err(JournalError::Unavailable {
            path: "this journal".to_owned(),
            reason: "it does not tell what is being delivered".to_owned(),
        }));
    }

    /// Returns those of these ids that the journal does not know.
    fn find_unknown(&self, ids: Vec<CoordinationId>, reply: JournalReply<Vec<CoordinationId>>);

    /// Whether this is the only live process that has the journal open.
    fn is_alone(&self) -> bool;

    /// The greatest size of a request, as JSON.
    fn request_bytes_max(&self) -> usize {
        REQUEST_BYTES_MAX
    }

    /// The streams of events, if this journal supports them.
    fn streams(&self) -> Option<&dyn Streams> {
        None
    }

    /// Why no events can be appended now, and what to do. `None` if they can.
    fn lacks_streams(&self) -> Option<&'static str> {
        self.streams().is_none().then_some("it keeps no events")
    }

    /// Tests whether a record can be written, unless a recent write has shown it. A journal that
    /// tests this by itself, and reports it by [`AnswerSink::health_changed`], answers `Ok`.
    fn probe(&self, reply: JournalReply<()>) {
        reply.send(Ok(()));
    }

    /// Whether the journal has ended for good: only a process that opens it again can write.
    fn has_ended(&self) -> bool {
        false
    }

    /// The counters of records and commits, if the journal has any.
    fn meter(&self) -> Option<&Meter> {
        None
    }

    /// Settings of the server that durability depends on, by name. Empty without a server.
    fn server_facts(&self, reply: JournalReply<Vec<(String, String)>>) {
        reply.send(Ok(Vec::new()));
    }

    /// Counts and facts, for operators.
    fn status(&self, reply: JournalReply<JournalStatus>);

    /// Removes coordinations that ended longer ago than `age`, in small portions. Returns how many.
    fn retain(&self, age: Duration, reply: JournalReply<u64>) {
        self.retain_some(age, Removable::All, u64::MAX, reply);
    }

    /// As [`Journal::retain`] for at most `at_most` coordinations, the oldest first.
    fn retain_some(
        &self,
        age: Duration,
        removable: Removable,
        at_most: u64,
        reply: JournalReply<u64>,
    );

    /// Whether [`Removable::WithIds`] is supported now.
    fn removes_by_id(&self) -> bool {
        true
    }

    /// How many [`Journal::retain_some`] would remove at most. Changes nothing.
    fn count_ended(&self, age: Duration, removable: Removable, reply: JournalReply<u64>);

    /// Copies the journal into a new file, with every record that was appended before. Others use
    /// the journal meanwhile.
    fn backup(&self, _file: PathBuf, reply: JournalReply<BackupSummary>) {
        reply.send(Err(JournalError::Unavailable {
            path: "the cluster".to_owned(),
            reason: "a backup is made by `unanimity backup --config FILE`".to_owned(),
        }));
    }

    /// Which records are missing, if the journal is a copy without all of its files.
    fn missing(&self) -> Option<&str> {
        None
    }

    /// Whether this journal is a backup, whose open coordinations go on somewhere else.
    fn is_backup(&self) -> bool {
        false
    }

    /// Returns free space in the journal's file to the disk, and answers how many bytes; 0 where
    /// the journal is no file. Takes long, and needs as much space again meanwhile.
    fn shrink(&self, reply: JournalReply<u64>) {
        reply.send(Ok(0));
    }

    /// Writes everything that waits, then closes. Blocks. Later appends are answered with
    /// [`Answer::Failed`].
    fn close(&self);
}
