//! Opens SQLite files: inspects them first, then applies the settings that durability depends on.
//!
//! Invariants: [`inspect`] never modifies the file; a write connection uses WAL mode,
//! synchronous=NORMAL (see `wal`) and foreign keys; a new file has our application id from its
//! first durable write, because the tables are created under SQLite's rollback journal, before the
//! switch to WAL.

#[cfg_attr(windows, path = "files_windows.rs")]
mod files;
mod fork;
pub mod migration;
pub mod wal;

use std::ffi::{OsStr, c_int};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rusqlite::{Connection, ErrorCode, MAIN_DB, OpenFlags, ffi};

use self::files::{InspectedFile, is_opened_once};
pub use self::fork::initialize;
use self::migration::{JOURNAL, Schema};
use super::DbError;
use super::identity::beside;
use crate::base::system::FileExt as _;

/// The application id that marks a unanimity journal in SQLite's header. It spells "unan".
pub const APPLICATION_ID: u32 = 0x756e_616e;

/// The page cache of a write connection.
pub const CACHE_KIB: i64 = 16 << 10;
/// A page cache that holds the changes of a large transaction with random keys.
pub const LARGE_CACHE_KIB: i64 = 96 << 10;

/// The reason for a file that cannot be opened for lack of space.
pub const DISK_FULL: &str = "the disk is full; free some space, then try again";

const HEADER_BYTES: usize = 100;
const STATEMENTS_CACHED: usize = 64;

/// The location of a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// In memory, until the connection closes.
    Memory,
    /// In a file.
    File(PathBuf),
}

impl Location {
    /// Parses `memory:` or a path.
    pub fn parse(text: &OsStr) -> Self {
        match text.to_str() {
            Some("memory:" | ":memory:") => Self::Memory,
            _ => Self::File(text.into()),
        }
    }

    /// The location, for display.
    pub fn describe(&self) -> String {
        match self {
            Self::Memory => "memory:".to_owned(),
            Self::File(path) => path.display().to_string(),
        }
    }
}

/// Options for opening a file.
#[derive(Clone, Debug)]
pub struct OpenOptions {
    /// How long to wait for another process's lock.
    pub busy_timeout: Duration,
    /// The maximum number of pages in the file, or `None` for no limit.
    pub pages_max: Option<u32>,
    /// Files up to this size are checked for corruption before they are opened.
    pub check_bytes_max: u64,
}

/// Opens a connection. All file connections go through here, because our copy of SQLite must be
/// initialized before it shares a file with another copy in this process.
pub fn connect(file: &Path, flags: OpenFlags) -> rusqlite::Result<Connection> {
    initialize();
    Connection::open_with_flags(file, flags | OpenFlags::SQLITE_OPEN_NO_MUTEX)
}

/// Whether another process, or another copy of SQLite in this process, may have a connection to
/// this file.
pub fn is_shared(file: &Path) -> bool {
    files::is_shared(file)
}

/// Whether the file has been removed or replaced since this connection opened it. If so, anything
/// written to it is lost.
pub fn has_moved(connection: &Connection) -> bool {
    let mut has_moved: c_int = 0;
    // SAFETY: the connection is open, and this operation writes one `int`.
    let code = unsafe {
        let (database, operation) = (c"main".as_ptr(), ffi::SQLITE_FCNTL_HAS_MOVED);
        let answer = (&raw mut has_moved).cast();
        ffi::sqlite3_file_control(connection.handle(), database, operation, answer)
    };
    code == ffi::SQLITE_OK && has_moved != 0
}

/// Makes `last_insert_rowid()` return 0, as on a new connection.
pub fn forget_last_rowid(connection: &Connection) {
    // SAFETY: the connection is open, and no other thread uses it.
    unsafe { ffi::sqlite3_set_last_insert_rowid(connection.handle(), 0) };
}

/// Opens a journal for writing, creating the file and its tables if needed.
pub fn open_writer(location: &Location, options: &OpenOptions) -> Result<Connection, DbError> {
    open_writer_of(&JOURNAL, location, options)
}

/// Opens a file with this schema for writing, creating the file and its tables if needed.
pub fn open_writer_of(
    schema: &Schema,
    location: &Location,
    options: &OpenOptions,
) -> Result<Connection, DbError> {
    let path = location.describe();
    let mut connection = match location {
        Location::Memory => Connection::open_in_memory().map_err(|e| open_error(&path, &e))?,
        Location::File(file) => {
            inspect(schema, file, options)?;
            let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE;
            connect(file, flags).map_err(|e| open_error(&path, &e))?
        }
    };
    if connection.is_readonly(MAIN_DB).map_err(|e| open_error(&path, &e))? {
        let reason = "the file is read-only; give this process write permission on it".to_owned();
        return Err(DbError::Open { path, reason });
    }
    connection.busy_timeout(options.busy_timeout).map_err(|e| open_error(&path, &e))?;
    migration::migrate(&mut connection, &path, schema)?;
    apply_settings(&connection, location, options).map_err(|e| open_error(&path, &e))?;
    if let Location::File(file) = location {
        wal::adopt(&connection, file).map_err(|error| {
            let is_full = error.kind() == std::io::ErrorKind::StorageFull;
            DbError::Open {
                path,
                reason: if is_full { DISK_FULL.into() } else { error.to_string() },
            }
        })?;
    }
    Ok(connection)
}

/// Opens a read-only connection to a file that a writer already has open.
pub fn open_reader(file: &Path, busy_timeout: Duration) -> Result<Connection, DbError> {
    let failed = |error: rusqlite::Error| open_error(&file.display().to_string(), &error);
    let connection = connect(file, OpenFlags::SQLITE_OPEN_READ_ONLY).map_err(failed)?;
    connection.busy_timeout(busy_timeout).map_err(failed)?;
    connection.set_prepared_statement_cache_capacity(STATEMENTS_CACHED);
    Ok(connection)
}

/// Opens a file, even on a full disk. Changes stay in memory, and must not be committed.
pub fn open_without_writing(file: &Path, busy_timeout: Duration) -> Result<Connection, DbError> {
    let failed = |error: rusqlite::Error| open_error(&file.display().to_string(), &error);
    let connection = connect(file, OpenFlags::SQLITE_OPEN_READ_WRITE).map_err(failed)?;
    connection.busy_timeout(busy_timeout).map_err(failed)?;
    // Closing would otherwise move the write-ahead log of a killed process into the file.
    let keep_log = rusqlite::config::DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE;
    connection.set_db_config(keep_log, beside(file, "-wal").exists()).map_err(failed)?;
    if !beside(file, "-shm").exists() {
        // No process has the file open, and the disk may have no space for the shared-memory file.
        connection.execute_batch("PRAGMA locking_mode=EXCLUSIVE").map_err(failed)?;
    }
    let settings = "PRAGMA temp_store=MEMORY; PRAGMA cache_spill=OFF";
    connection.execute_batch(settings).map_err(failed)?;
    Ok(connection)
}

fn apply_settings(
    connection: &Connection,
    location: &Location,
    options: &OpenOptions,
) -> Result<(), rusqlite::Error> {
    connection.set_prepared_statement_cache_capacity(STATEMENTS_CACHED);
    match location {
        Location::Memory => connection.execute_batch("PRAGMA synchronous=OFF")?,
        Location::File(_) => {
            switch_to_wal(connection, options.busy_timeout)?;
            connection.execute_batch("PRAGMA synchronous=NORMAL; PRAGMA fullfsync=ON")?;
        }
    }
    connection.execute_batch(
        "PRAGMA foreign_keys=ON; PRAGMA cell_size_check=ON; PRAGMA temp_store=MEMORY; \
         PRAGMA journal_size_limit=67108864",
    )?;
    connection.pragma_update(None, "cache_size", -CACHE_KIB)?;
    if let Some(pages) = options.pages_max {
        connection.execute_batch(&format!("PRAGMA max_page_count={pages}"))?;
    }
    Ok(())
}

/// Switches a file to WAL mode, and returns the resulting journal mode. Retries for up to
/// `patience` while other processes hold the file, because SQLite does not apply its busy timeout
/// here.
pub fn switch_to_wal(
    connection: &Connection,
    patience: Duration,
) -> Result<String, rusqlite::Error> {
    let deadline = Instant::now() + patience;
    loop {
        // The statement commits after its only row, and `query_row` would ignore that failing.
        let switched = connection.query_one("PRAGMA journal_mode=WAL", [], |row| row.get(0));
        match switched {
            Ok(mode) => return Ok(mode),
            Err(error)
                if error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy)
                    && Instant::now() < deadline =>
            {
                std::thread::sleep(Duration::from_millis(5));
            }
            Err(error) => return Err(error),
        }
    }
}

/// Rejects a file that belongs to another program, is damaged, or has a newer schema. Never
/// modifies it.
pub fn inspect(schema: &Schema, file: &Path, options: &OpenOptions) -> Result<(), DbError> {
    let path = file.display().to_string();
    let opened = match InspectedFile::open(file) {
        Ok(opened) => opened,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return inspect_folder(file),
        Err(error) => return Err(DbError::Open { path, reason: error.to_string() }),
    };
    let metadata = opened
        .metadata()
        .map_err(|error| DbError::Open { path: path.clone(), reason: error.to_string() })?;
    if metadata.is_dir() {
        let reason = "it is a folder; specify a file".to_owned();
        return Err(DbError::Open { path, reason });
    }
    if metadata.len() == 0 {
        return Ok(());
    }
    inspect_header(schema, &opened, metadata.len(), file)?;
    if metadata.len() <= options.check_bytes_max { inspect_pages(file, options) } else { Ok(()) }
}

fn inspect_folder(file: &Path) -> Result<(), DbError> {
    let folder = match file.parent() {
        Some(folder) if !folder.as_os_str().is_empty() => folder,
        _ => Path::new("."),
    };
    if folder.is_dir() {
        return Ok(());
    }
    let reason = format!("the folder {} does not exist; create it first", folder.display());
    Err(DbError::Open { path: file.display().to_string(), reason })
}

fn inspect_header(
    schema: &Schema,
    opened: &fs::File,
    length: u64,
    file: &Path,
) -> Result<(), DbError> {
    let path = file.display().to_string();
    let mut header = [0; HEADER_BYTES];
    let whole = opened.read_exact_at(&mut header, 0).is_ok();
    if header == [0; HEADER_BYTES] && beside(file, "-journal").exists() {
        // The power failed during the first commit, which SQLite rolls back.
        return Ok(());
    }
    if !header.starts_with(b"SQLite format 3\0") {
        let reason = "it is not a SQLite file; use a different file".to_owned();
        return Err(DbError::Foreign { path, reason });
    }
    if !whole {
        return Err(truncated(path, length, HEADER_BYTES as u64));
    }
    let number = |at: usize| {
        u32::from_be_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]])
    };
    if number(68) != schema.application_id {
        let reason = "it is another program's SQLite file; use a different file".to_owned();
        return Err(DbError::Foreign { path, reason });
    }
    if number(60) > schema.accepted {
        return Err(DbError::NewerSchema { path, found: number(60), known: schema.accepted });
    }
    let page_bytes = match u16::from_be_bytes([header[16], header[17]]) {
        1 => 65_536,
        bytes => u64::from(bytes),
    };
    let expected = page_bytes * u64::from(number(28));
    // The page count is only valid if the two counters agree. Also, another process may be writing
    // or may have died mid-write, in which case the missing pages are in the `-wal` or `-journal`
    // file.
    if number(24) == number(92) && length < expected && !is_being_written(file) {
        // Reread the length, because a writer may have finished since it was first read.
        let length = opened.metadata().map_or(length, |metadata| metadata.len());
        if length < expected {
            return Err(truncated(path, length, expected));
        }
    }
    Ok(())
}

fn truncated(path: String, length: u64, expected: u64) -> DbError {
    let reason = format!(
        "it is truncated ({length} bytes, expected {expected}); restore it from a backup, or \
         move it away to start with a new file"
    );
    DbError::Damaged { path, reason }
}

fn is_being_written(file: &Path) -> bool {
    let has_content = |path| fs::metadata(path).is_ok_and(|metadata| metadata.len() > 0);
    has_content(beside(file, "-wal")) || has_content(beside(file, "-journal"))
}

fn inspect_pages(file: &Path, options: &OpenOptions) -> Result<(), DbError> {
    let path = file.display().to_string();
    let connection = open_reader(file, options.busy_timeout)?;
    match connection.query_row("PRAGMA quick_check(1)", [], |row| row.get::<_, String>(0)) {
        Ok(verdict) if verdict == "ok" => Ok(()),
        Ok(verdict) => Err(damaged(path, &verdict)),
        // A process died before it switched the file to WAL. Only a write connection can roll back
        // its changes.
        Err(error) if error.sqlite_extended_error_code() == Some(ffi::SQLITE_READONLY_ROLLBACK) => {
            Ok(())
        }
        Err(error) => Err(open_error(&path, &error)),
    }
}

fn damaged(path: String, found: &str) -> DbError {
    let reason = format!(
        "SQLite reports \"{}\"; restore it from a backup, or move it away to start with a new file",
        found.replace('\n', " ")
    );
    DbError::Damaged { path, reason }
}

/// Converts an SQLite error from opening a file, and adds advice.
pub fn open_error(path: &str, error: &rusqlite::Error) -> DbError {
    let path = path.to_owned();
    match error.sqlite_error_code() {
        // SQLite reports a failure to grow its shared-memory file as an I/O error.
        Some(ErrorCode::DiskFull | ErrorCode::SystemIoFailure | ErrorCode::CannotOpen)
            if crate::base::system::is_disk_full(Path::new(&path)) =>
        {
            DbError::Open { path, reason: DISK_FULL.to_owned() }
        }
        Some(ErrorCode::NotADatabase | ErrorCode::DatabaseCorrupt) => {
            damaged(path, &error.to_string())
        }
        Some(ErrorCode::CannotOpen | ErrorCode::ReadOnly | ErrorCode::PermissionDenied) => {
            let reason = format!(
                "{error}; the file and its folder must exist and be writable by this process, \
                 because SQLite creates two more files next to it"
            );
            DbError::Open { path, reason }
        }
        Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => {
            let reason = format!(
                "{error}; another process has locked it, so try again when that process is done"
            );
            DbError::Open { path, reason }
        }
        _ => DbError::Open { path, reason: error.to_string() },
    }
}
