//! The rendezvous directory next to the journal. It contains a lock file, a socket, the server's
//! record and the limit of its fencing tokens.
//!
//! Invariants: the process that holds the lock file is the server, and loses the lock when it
//! exits. Only the server modifies the socket and the record.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};

use crate::base::system::{
    LocalListener, LocalStream, SocketFolder, is_stopped, sync_folder, unless_missing,
};
use crate::db::identity::{RealPath, beside};
use crate::db::lock_file::LockFile;
use crate::db::{private, process};
use crate::locks::local::LocalLockManager;

const RECORD: &str = "locks.note";
const TOKENS: &str = "locks.tokens";

pub(super) struct LockDirectory {
    folder: PathBuf,
    /// A path to the same folder, for sockets.
    sockets: SocketFolder,
}

/// Identifies a lock manager and its process, so that other processes on the machine can check
/// whether it is alive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Process {
    machine: String,
    /// The process id and start time.
    run: String,
    /// The manager's sequence number within the process.
    manager: u64,
}

impl Process {
    /// Creates the identity of a new manager in this process.
    pub(super) fn new() -> Self {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let manager = COUNT.fetch_add(1, Ordering::Relaxed);
        Self { machine: process::machine(), run: process::process(), manager }
    }

    /// Whether the process is known to have exited.
    pub(super) fn has_ended(&self) -> bool {
        let own = process::machine();
        if own.split(' ').next() != self.machine.split(' ').next() {
            // The record predates a reboot.
            return !own.is_empty() && !self.machine.is_empty();
        }
        own == self.machine && process::has_ended(&self.run)
    }

    /// The id of the process, if it is known to be stopped.
    pub(super) fn id_if_stopped(&self) -> Option<u32> {
        let id = self.run.split_once(' ')?.0.parse().ok()?;
        (process::machine() == self.machine && is_stopped(id) && !self.has_ended()).then_some(id)
    }
}

/// The state recorded by the most recent server.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ServerRecord {
    #[serde(rename = "guests")]
    pub(super) clients: Vec<Process>,
    /// Whether the server held no locks itself when it was closed.
    pub(super) is_clean: bool,
}

impl ServerRecord {
    /// The other clients that are alive.
    pub(super) fn live_clients(&self, own: &Process) -> Vec<Process> {
        self.clients.iter().filter(|it| *it != own && !it.has_ended()).cloned().collect()
    }
}

impl LockDirectory {
    /// The directory for the existing journal in `file`.
    pub(super) fn of(file: &Path) -> io::Result<Self> {
        let file = RealPath::of(file).map_err(io::Error::other)?.path;
        let folder = beside(&file, "-log");
        private::make_folder(&folder, Some(&file))?;
        let sockets = SocketFolder::of(&folder)?;
        Ok(Self { folder, sockets })
    }

    /// Locks the lock file. Returns `None` if another process holds it.
    pub(super) fn try_lock(&self) -> io::Result<Option<LockFile>> {
        let lock = LockFile::open(&self.folder.join("locks"))?;
        Ok(lock.lock_if_free()?.then_some(lock))
    }

    fn socket(&self) -> PathBuf {
        self.sockets.path().join("locks.socket")
    }

    /// Binds the socket. Only the server may call this.
    pub(super) fn listen(&self) -> io::Result<LocalListener> {
        let socket = self.socket();
        unless_missing(fs::remove_file(&socket))?;
        let listener = LocalListener::bind(&socket)?;
        private::share(&socket, &self.folder)?;
        Ok(listener)
    }

    pub(super) async fn connect(&self) -> io::Result<LocalStream> {
        LocalStream::connect(self.socket()).await
    }

    /// Makes the tokens of a new table higher than those of all earlier servers. A failing disk
    /// leaves that to the clock, because recovery needs locks.
    pub(super) fn continue_tokens(&self, table: &LocalLockManager) {
        let warn = |error: io::Error| {
            tracing::warn!(%error, "cannot store the fencing limit; do not set the clock back");
        };
        let (folder, path) = (self.folder.clone(), self.folder.join(TOKENS));
        let stored = unless_missing(fs::read_to_string(&path)).and_then(|text| {
            text.map_or(Ok(0), |text| text.parse::<u64>().map_err(io::Error::other))
        });
        let store = move |limit: u64| -> io::Result<()> {
            let draft = beside(&path, ".new");
            let mut file = private::create(&draft, Some(&folder))?;
            file.write_all(limit.to_string().as_bytes())?;
            file.sync_data()?;
            fs::rename(draft, &path)?;
            sync_folder(&folder)
        };
        let stored = stored.map_err(warn).unwrap_or(0);
        table.continue_tokens(stored, Box::new(move |limit| store(limit).unwrap_or_else(warn)));
    }

    /// Reads the record. A missing or unreadable record is treated as having no clients.
    pub(super) fn read_record(&self) -> ServerRecord {
        let text = fs::read(self.folder.join(RECORD)).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    /// Replaces the record atomically. Only the server may call this.
    pub(super) fn write(&self, record: &ServerRecord) {
        let (draft, path) = (self.folder.join("locks.note.new"), self.folder.join(RECORD));
        let written = private::create(&draft, Some(&self.folder))
            .and_then(|file| Ok(serde_json::to_writer(file, record)?))
            .and_then(|()| fs::rename(draft, path));
        if let Err(error) = written {
            tracing::debug!(%error, "could not write the lock server's state file");
        }
    }
}
