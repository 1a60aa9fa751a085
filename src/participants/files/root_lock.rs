//! The lock of all stores under one root.
//!
//! The kernel releases it when its process ends, but not while a signal such as SIGSTOP has stopped
//! that process. After [`STOPPED_MAX`] another process puts a new lock file in the place of the old
//! one, and `takeover.rs` keeps what the stopped one may still do from harming anybody.
//!
//! Invariants: a lock counts only if its file still has its name after it was taken; a holder tells
//! nobody a result before [`RootLock::check`] has succeeded after the last step that the result
//! depends on; nobody replaces a lock whose holder runs, whose holder wrote no note (version
//! 0.1.0), or whose note forbids it.

use std::cell::RefCell;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use super::disk::sync_folder;
use super::key::OWN_FOLDER;
use super::takeover;
use crate::base::system;
use crate::db::lock_file::LockFile;
use crate::db::process;

pub(super) const NAME: &str = "lock";
/// Locked while a process replaces the lock file, so that only one does.
const REPLACING: &str = "lock.replacing";
/// A holder that was stopped for so long is replaced.
const STOPPED_MAX: Duration = Duration::from_secs(3);
/// After so long the error names the holder. A prepare has 30 seconds by default.
const WAIT_MAX: Duration = Duration::from_secs(20);
/// How often a process that waits looks at the holder.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);
/// How often it tries to take the lock where no thread can wait for it.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How many threads may wait. One stays behind whenever a wait was given up.
const THREADS_MAX: usize = 8;

/// The lock, held while this lives.
pub(super) struct RootLock {
    file: LockFile,
    path: PathBuf,
}

/// What the holder wrote into the lock file.
#[derive(Debug, PartialEq)]
struct Note {
    machine: String,
    process: String,
    state: State,
}

#[derive(Debug, PartialEq)]
enum State {
    /// The holder may be replaced.
    Replaceable,
    /// It may not, because it does something that has to be done whole.
    Kept,
    /// It replaces another holder, and has not finished what `takeover.rs` does in this folder.
    Replaces(String),
}

impl Note {
    fn own(state: State) -> Self {
        type Own = (u32, String, String);
        thread_local! {
            // Not behind a mutex, which a fork could leave locked.
            static OWN: RefCell<Option<Own>> = const { RefCell::new(None) };
        }
        OWN.with_borrow_mut(|own| {
            // A forked child has another id.
            own.take_if(|(id, ..)| *id != std::process::id());
            let (_, machine, process) = own.get_or_insert_with(|| {
                (std::process::id(), process::machine(), process::process())
            });
            Self { machine: machine.clone(), process: process.clone(), state }
        })
    }

    fn read(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        let (machine, process) = (lines.next()?.to_owned(), lines.next()?.to_owned());
        let state = match lines.next()?.split_once(' ') {
            Some(("replaces", folder)) => State::Replaces(folder.to_owned()),
            Some(("may", "be replaced")) => State::Replaceable,
            _ => State::Kept,
        };
        Some(Self { machine, process, state })
    }

    fn write(&self) -> String {
        let state = match &self.state {
            State::Replaceable => "may be replaced".to_owned(),
            State::Kept => "stays".to_owned(),
            State::Replaces(folder) => format!("replaces {folder}"),
        };
        format!("{}\n{}\n{state}\n", self.machine, self.process)
    }

    fn process_id(&self) -> Option<u32> {
        self.process.split_once(' ')?.0.parse().ok()
    }

    /// Whether a signal has stopped the process that wrote this, and it is the one that holds the
    /// lock.
    fn is_of_stopped_holder(&self, path: &Path) -> bool {
        let Some(id) = self.process_id().filter(|_| self.machine == process::machine()) else {
            return false;
        };
        let holder = system::look_at(path).ok().and_then(|found| system::holder_of(&found));
        holder == Some(id) && !process::has_ended(&self.process) && system::is_stopped(id)
    }
}

impl RootLock {
    /// An error where another process has replaced this one as the holder. From then on nothing may
    /// be told that this process did.
    pub(super) fn check(&self) -> io::Result<()> {
        if self.file.is_at(&self.path) {
            return Ok(());
        }
        Err(io::Error::other(
            "this process was stopped while it changed files, and another one continued in its \
             place; try again",
        ))
    }

    /// Forbids others to replace this holder until the lock is released.
    pub(super) fn keep(&self) -> io::Result<()> {
        self.file.write_note(&Note::own(State::Kept).write())?;
        self.check()
    }
}

/// Waits for the lock of a root.
pub(super) fn lock(root: &Path) -> io::Result<RootLock> {
    let own = root.join(OWN_FOLDER);
    let path = own.join(NAME);
    loop {
        // A new file description each time, so that the lock also excludes threads of this process.
        let file = wait(&own, LockFile::open(&path)?)?;
        if !file.is_at(&path) {
            continue;
        }
        let lock = RootLock { file, path: path.clone() };
        let found = lock.file.note()?;
        if let Some(Note { state: State::Replaces(folder), .. }) = Note::read(&found) {
            takeover::finish(root, &lock, &folder)?;
        }
        let note = Note::own(State::Replaceable).write();
        if found != note {
            lock.file.write_note(&note)?;
        }
        return Ok(lock);
    }
}

/// Waits until the file is locked, or replaces it.
fn wait(own: &Path, file: LockFile) -> io::Result<LockFile> {
    match file.try_lock() {
        Ok(()) => return Ok(file),
        Err(TryLockError::Error(error)) => return Err(error),
        Err(TryLockError::WouldBlock) => {}
    }
    let path = own.join(NAME);
    let (began, mut stopped_since) = (Instant::now(), None);
    let mut waiting = Waiting::new(&path, file)?;
    loop {
        waiting = match waiting.step()? {
            Ok(locked) => return Ok(locked),
            Err(waiting) => waiting,
        };
        match note_in(&path).filter(|note| note.is_of_stopped_holder(&path)) {
            Some(note) => {
                let since = *stopped_since.get_or_insert_with(Instant::now);
                if note.state == State::Replaceable && since.elapsed() >= STOPPED_MAX {
                    match replace(own, &note) {
                        Ok(Some(locked)) => return Ok(locked),
                        Ok(None) => {}
                        // As on a file system without hard links. The message below tells what to
                        // do.
                        Err(error) => tracing::debug!(%error, "a stopped process is not replaced"),
                    }
                }
            }
            None => stopped_since = None,
        }
        if began.elapsed() >= WAIT_MAX {
            return Err(io::Error::new(ErrorKind::TimedOut, describe_holder(&path)));
        }
    }
}

/// A wait for a locked file.
enum Waiting {
    /// A thread waits, because the kernel wakes those that wait at once. It cannot be interrupted,
    /// and releases the lock if nobody wants it any more.
    Thread(Receiver<io::Result<LockFile>>),
    Poll(LockFile),
}

/// Threads of this process that wait for a lock.
static THREADS: AtomicUsize = AtomicUsize::new(0);

impl Waiting {
    fn new(path: &Path, file: LockFile) -> io::Result<Self> {
        if THREADS.load(Ordering::Relaxed) >= THREADS_MAX {
            return Ok(Self::Poll(file));
        }
        let (sender, locked) = mpsc::channel();
        let wait = move || {
            THREADS.fetch_add(1, Ordering::Relaxed);
            let done = loop {
                match file.lock() {
                    Err(error) if error.kind() == ErrorKind::Interrupted => {}
                    done => break done,
                }
            };
            THREADS.fetch_sub(1, Ordering::Relaxed);
            let _ = sender.send(done.map(|()| file));
        };
        match thread::Builder::new().name("unanimity-files-lock".to_owned()).spawn(wait) {
            Ok(_) => Ok(Self::Thread(locked)),
            Err(_) => LockFile::open(path).map(Self::Poll),
        }
    }

    /// Waits for at most [`LOOK_INTERVAL`]. Gives the file back if it is not locked by then.
    fn step(self) -> io::Result<Result<LockFile, Self>> {
        match self {
            Self::Thread(locked) => match locked.recv_timeout(LOOK_INTERVAL) {
                Ok(done) => done.map(Ok),
                Err(RecvTimeoutError::Timeout) => Ok(Err(Self::Thread(locked))),
                Err(RecvTimeoutError::Disconnected) => {
                    Err(io::Error::other("the thread that waited for the lock has ended"))
                }
            },
            Self::Poll(file) => {
                let until = Instant::now() + LOOK_INTERVAL;
                while Instant::now() < until {
                    match file.try_lock() {
                        Ok(()) => return Ok(Ok(file)),
                        Err(TryLockError::Error(error)) => return Err(error),
                        Err(TryLockError::WouldBlock) => thread::sleep(POLL_INTERVAL),
                    }
                }
                Ok(Err(Self::Poll(file)))
            }
        }
    }
}

/// Puts a new lock file, which is locked, in the place of the one that a stopped process holds.
/// `None` if another process has done so, or the stopped one goes on.
fn replace(own: &Path, stopped: &Note) -> io::Result<Option<LockFile>> {
    let path = own.join(NAME);
    let replacing = LockFile::open(&own.join(REPLACING))?;
    if replacing.try_lock().is_err() {
        return Ok(None);
    }
    let folder = takeover::folder_for(own)?;
    let name = folder.file_name().unwrap_or_default().to_string_lossy().into_owned();
    // By this name it can be told when the stopped process lets go.
    fs::hard_link(&path, folder.join(NAME))?;
    let next = LockFile::open(&folder.join("next"))?;
    next.try_lock()?;
    next.write_note(&Note::own(State::Replaces(name)).write())?;
    next.sync()?;
    let is_same = note_in(&path).is_some_and(|found| found == *stopped);
    if !is_same || !stopped.is_of_stopped_holder(&path) {
        fs::remove_dir_all(&folder)?;
        return Ok(None);
    }
    fs::rename(folder.join("next"), &path)?;
    // Before anything is moved away, so that it is also found after a power loss.
    sync_folder(own)?;
    let (root, process) = (own.parent().unwrap_or(own).display(), &stopped.process);
    let what = "a stopped process held the lock of a folder, and was replaced";
    tracing::warn!(%root, %process, "{what}");
    Ok(Some(next))
}

fn describe_holder(path: &Path) -> String {
    let holder = process::holder_of(path);
    format!(
        "the lock {} is held by {}; this store goes on when that process continues or ends",
        path.display(),
        holder.as_deref().unwrap_or("a process, perhaps in another container")
    )
}

/// The id of the process that wrote the note in a lock file.
pub(super) fn process_of(path: &Path) -> Option<u32> {
    note_in(path)?.process_id()
}

fn note_in(path: &Path) -> Option<Note> {
    let file = LockFile::open_with(path, File::options().read(true)).ok()?;
    Note::read(&file.note().ok()?)
}
