//! Black-box tests of the embedded journal on real files: ordering, rules, failures and recovery.
//!
//! Performance is measured in `benches/journal.rs`. Every wait is for a response and has a timeout.

use std::path::PathBuf;
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex};

use super::*;
use crate::base::reply::Reply;
use crate::journal::test_kit::*;
use crate::journal::{Answer, Durability};
use crate::model::outcome::{Decision, TransactionState};
use crate::model::record::Record;
use crate::model::time::Timestamp;

mod backlog;
mod damage;
mod kill;
mod lists;
mod long_records;
mod random;
mod rules;
mod scattered_ids;
mod streams;
mod streams_processes;

type Client = crate::journal::test_kit::Client<SqliteJournal>;

impl Client {
    fn open(location: &str) -> Self {
        Self::with(location, JournalOptions::default())
    }

    fn with(location: &str, options: JournalOptions) -> Self {
        Self::over(Arc::new(SqliteJournal::open(location, options).expect("opens")))
    }
}

fn folder() -> (tempfile::TempDir, String) {
    let folder = tempfile::tempdir().unwrap();
    let path: PathBuf = folder.path().join("journal.db");
    let text = path.to_str().unwrap().to_owned();
    (folder, text)
}

/// Waits until the tables have every record.
fn complete_tables(client: &Client) {
    wait(|reply| client.journal.count_ended(Duration::ZERO, Removable::All, reply)).unwrap();
}
