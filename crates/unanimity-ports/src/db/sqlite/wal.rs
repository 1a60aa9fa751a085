//! Syncs the write-ahead log of a SQLite file.
//!
//! SQLite can sync the log on every commit (synchronous=FULL). But whether a commit must be durable
//! depends on its records, and the setting cannot be changed inside a transaction. So the writer
//! uses synchronous=NORMAL, which syncs at checkpoints, and [`WriteAheadLog`] syncs the log after
//! the commits that a caller is waiting for. The log's checksums make a torn tail harmless.
//!
//! Invariants: only the log is opened, never the database file, because closing a descriptor of
//! that file would release SQLite's locks; a failed sync is never retried, because the kernel may
//! have dropped the dirty pages, and a second call would succeed without writing them.

use std::fs::{File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};

use rusqlite::{Connection, ErrorCode, Transaction, TransactionBehavior};

use crate::base::system::{FileExt as _, unless_missing};
use crate::db::identity::beside;
use crate::db::lock_file::{ClosedInChildren, close_in_children};

const REWRITE_BYTES: usize = 256 << 10;

/// Writes a connection's log again, and syncs it. After a failed sync, the log has pages that can
/// be read but are not on disk, and a power failure would lose every commit behind them.
pub fn rewrite(connection: &Connection, database: &Path) -> io::Result<()> {
    let path = beside(&database.canonicalize()?, "-wal");
    let _writing = Transaction::new_unchecked(connection, TransactionBehavior::Immediate).map_err(
        |error| match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseBusy) => io::Error::new(io::ErrorKind::WouldBlock, error),
            _ => io::Error::other(error),
        },
    )?;
    let Some(file) = unless_missing(open(&path))? else { return Ok(()) };
    let (mut buffer, mut at) = (vec![0; REWRITE_BYTES], 0);
    loop {
        let read = file.read_at(&mut buffer, at)?;
        if read == 0 {
            return file.sync_data();
        }
        file.write_all_at(&buffer[..read], at)?;
        at += read as u64;
    }
}

/// Calls [`rewrite`] if a process has left the log behind. The connection must have read the file.
pub fn adopt(connection: &Connection, database: &Path) -> io::Result<()> {
    let found = unless_missing(beside(&database.canonicalize()?, "-wal").metadata())?;
    let is_left = found.is_some_and(|it| it.len() > 0) && super::is_opened_once(database);
    match is_left.then(|| rewrite(connection, database)) {
        // A process that has started in the meantime may hold the lock for a long time.
        Some(Err(error)) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
        _ => Ok(()),
    }
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).open(path)
}

/// A forked child must not keep a deleted log on the disk.
fn keep_open(path: &Path) -> io::Result<(ClosedInChildren, File)> {
    open(path).map(|file| (close_in_children(&file), file))
}

/// The write-ahead log of a database file.
#[derive(Debug)]
pub struct WriteAheadLog {
    path: PathBuf,
    file: Option<(ClosedInChildren, File)>,
    broken: Option<String>,
}

impl WriteAheadLog {
    /// The log of `database`. It is opened early, because Linux reports the failure of another
    /// sync only to the descriptors that were open then.
    pub fn of(database: &Path) -> Self {
        let path = beside(database, "-wal");
        Self { file: keep_open(&path).ok(), path, broken: None }
    }

    /// Syncs all commits to disk. After a failure, all later calls fail too.
    pub fn sync(&mut self) -> io::Result<()> {
        if let Some(message) = &self.broken {
            return Err(io::Error::other(message.clone()));
        }
        let done = self.opened().and_then(File::sync_data);
        if let Err(error) = &done {
            self.broken = Some(error.to_string());
        }
        done
    }

    /// Call this after reopening the database, because its log may now be a different file.
    pub fn reopen(&mut self) {
        self.file = keep_open(&self.path).ok();
    }

    fn opened(&mut self) -> io::Result<&File> {
        if self.file.is_none() {
            self.file = Some(keep_open(&self.path)?);
        }
        Ok(&self.file.as_ref().expect("the file was opened just above").1)
    }
}
