//! Black-box tests of the journal port's duties, for every journal implementation.
//!
//! Implementation-specific guarantees are tested next to each implementation. The replicated
//! journal runs the same claims in `crates/unanimity-raft/src/journal/replicated/duties_test.rs`,
//! which has access to the in-memory cluster. Every wait is for a response and has a timeout.

mod test_kit;

#[macro_use]
mod claim_list;
mod claims;
mod postgres;
mod postgres_lost;
mod postgres_operations;
mod postgres_owners;
mod postgres_queues;
mod run_claims;
mod run_copies;
mod sqlite;
mod stream_claims;
mod stream_load;

use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use unanimity::journal::{
    Answer, Append, Durability, HistoryFilter, Journal, JournalError, JournalOptions,
    OpenCoordination, Removable, WatchedRead,
};
use unanimity::model::ids::{CoordinationId, InstanceId};
use unanimity::model::outcome::{Decision, TransactionState};
use unanimity::model::record::{Reason, Record};
use unanimity::model::request::{CoordinationRequest, CoordinationType, RequestParts};
use unanimity::model::time::Timestamp;
use unanimity::model::value::Value;
use unanimity::protocol::whole_reads::{Conflict, ReadSet};

use crate::support::random::Random;
use crate::support::seed::seed;
use test_kit::*;

fn now() -> Timestamp {
    let micros = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_micros();
    Timestamp(i64::try_from(micros).unwrap())
}

/// The location of a journal. Each client represents a separate process.
struct Backend {
    location: String,
    /// Whether a process can detect that no other process has the journal open.
    knows_when_alone: bool,
    _folder: Option<tempfile::TempDir>,
}

impl Backend {
    fn file() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let location = folder.path().join("journal.db").to_str().unwrap().to_owned();
        Self { location, knows_when_alone: true, _folder: Some(folder) }
    }

    fn memory() -> Self {
        Self { location: "memory:".to_owned(), knows_when_alone: true, _folder: None }
    }

    fn database(dsn: String) -> Self {
        Self { location: dsn, knows_when_alone: false, _folder: None }
    }

    fn client(&self) -> Client {
        self.client_with(JournalOptions::default())
    }

    fn client_with(&self, options: JournalOptions) -> Client {
        Client::over(unanimity::journal::open(&self.location, options, false).expect("opens"))
    }
}
