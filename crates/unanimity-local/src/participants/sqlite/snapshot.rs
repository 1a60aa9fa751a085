//! A snapshot of the committed rows, implemented as a read transaction on a dedicated connection.
//!
//! The write-ahead log grows while a snapshot is open, because SQLite keeps the pages that the
//! reader may need.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use rusqlite::Connection;

use super::{check_file, open_reader, statement};
use crate::base::cancellation::Cancellation;
use crate::base::sync::lock;
use crate::base::system::FileId;
use crate::model::value::Value;
use crate::participants::worker::Workers;
use crate::participants::{ParticipantError, RowSnapshot, Rows, StoreReply};

/// SQLite takes the snapshot at the transaction's first read.
const BEGIN: &str = "BEGIN; SELECT count(*) FROM sqlite_schema";

pub(super) struct SqliteSnapshot {
    path: PathBuf,
    /// The file that the store has open.
    file: Option<FileId>,
    connection: Arc<Mutex<Option<Connection>>>,
    readers: Arc<Workers>,
    process: u32,
}

impl SqliteSnapshot {
    pub(super) fn new(path: PathBuf, file: Option<FileId>, readers: Arc<Workers>) -> Self {
        Self { path, file, connection: Arc::default(), readers, process: std::process::id() }
    }

    fn run<T: Send + 'static>(
        &self,
        reply: StoreReply<T>,
        work: impl FnOnce(&mut Option<Connection>) -> Result<T, String> + Send + 'static,
    ) {
        let (connection, path) = (Arc::clone(&self.connection), self.path.clone());
        self.readers.run_unordered(move || {
            let answer = work(&mut lock(&connection));
            let explain = |what| ParticipantError::new(format!("{}: {what}", path.display()));
            reply.send(answer.map_err(explain));
        });
    }
}

impl RowSnapshot for SqliteSnapshot {
    fn take(&self, reply: StoreReply<()>) {
        let (path, file) = (self.path.clone(), self.file);
        self.run(reply, move |open| {
            check_file(&path, file)?;
            let connection = match open.take() {
                Some(connection) => {
                    connection.execute_batch("ROLLBACK").map_err(|error| error.to_string())?;
                    connection
                }
                None => open_reader(&path)?,
            };
            connection.execute_batch(BEGIN).map_err(|error| error.to_string())?;
            *open = Some(connection);
            Ok(())
        });
    }

    fn fetch_until(
        &self,
        statement: String,
        parameters: Vec<Value>,
        until: Cancellation,
        reply: StoreReply<Rows>,
    ) {
        self.run(reply, move |open| match open {
            Some(connection) => statement::query_until(connection, &statement, &parameters, &until),
            None => Err("the snapshot could not be taken".to_owned()),
        });
    }
}

impl Drop for SqliteSnapshot {
    fn drop(&mut self) {
        // A forked child must not close its parent's connection.
        if self.process != std::process::id() {
            std::mem::forget(Arc::clone(&self.connection));
        }
    }
}
