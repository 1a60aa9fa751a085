//! The root lock, which is shared by all stores under one root.
//!
//! The kernel releases the lock when its process exits, but not while the process is stopped by a
//! signal such as SIGSTOP. After [`STOPPED_MAX`], another process takes over by replacing the lock
//! file. `takeover.rs` makes sure that the stopped process can do no harm when it resumes.
//!
//! Invariants: a lock is only valid if its file is still at the lock path after it was acquired; a
//! holder reports no result until [`RootLock::check`] has succeeded after the last step that the
//! result depends on; a lock is never taken over if its holder is running, wrote no note (version
//! 0.1.0), or wrote a note that forbids it.

use std::cell::RefCell;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use super::disk::sync_folder;
use super::key::METADATA_FOLDER;
use super::takeover;
use crate::base::system;
use crate::base::tasks::spawn_thread;
use crate::db::lock_file::LockFile;
use crate::db::process;

pub(super) const NAME: &str = "lock";
/// Locked while a process replaces the lock file, so that only one process does so.
const REPLACING: &str = "lock.replacing";
/// How long a holder may be stopped before the lock is taken over.
const STOPPED_MAX: Duration = Duration::from_secs(3);
/// How long to wait before failing with an error that names the holder. The default prepare timeout
/// is 30 seconds.
const WAIT_MAX: Duration = Duration::from_secs(20);
/// How often a waiting process checks on the holder.
const HOLDER_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How often to retry the lock if no thread is available for a blocking wait.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The maximum number of waiting threads. Each abandoned wait leaves one behind.
const THREADS_MAX: usize = 8;

/// A guard that holds the lock until it is dropped.
pub(super) struct RootLock {
    file: LockFile,
    path: PathBuf,
}

/// The information that the holder writes to the lock file.
#[derive(Debug, PartialEq)]
struct Note {
    machine: String,
    process: String,
    state: State,
}

#[derive(Debug, PartialEq)]
enum State {
    /// The lock may be taken over.
    Replaceable,
    /// The lock must not be taken over, because the holder's work cannot be interrupted.
    Kept,
    /// The holder is taking over, and has not finished the work of `takeover.rs` in this folder.
    Replaces(String),
}

impl Note {
    fn own(state: State) -> Self {
        type Own = (u32, String, String);
        thread_local! {
            // Thread-local, because a fork could leave a mutex locked.
            static OWN: RefCell<Option<Own>> = const { RefCell::new(None) };
        }
        OWN.with_borrow_mut(|own| {
            // A forked child has a different process id.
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

    /// Whether the process that wrote this note holds the lock and is stopped by a signal.
    fn is_holder_stopped(&self, path: &Path) -> bool {
        let Some(id) = self.process_id().filter(|_| self.machine == process::machine()) else {
            return false;
        };
        let holder = system::stat(path).ok().and_then(|found| system::holder_of(&found));
        holder == Some(id) && !process::has_ended(&self.process) && system::is_stopped(id)
    }
}

impl RootLock {
    /// Fails if another process has taken over the lock. After that, this process must not report
    /// the result of anything it did under the lock.
    pub(super) fn check(&self) -> io::Result<()> {
        if self.file.is_at(&self.path) {
            return Ok(());
        }
        Err(io::Error::other(
            "this process was suspended while it was changing files, and another process took \
             over; try again",
        ))
    }

    /// Prevents a takeover until the lock is released.
    pub(super) fn keep(&self) -> io::Result<()> {
        self.file.write_note(&Note::own(State::Kept).write())?;
        self.check()
    }
}

/// Acquires the lock of a root, waiting if necessary.
pub(super) fn lock(root: &Path) -> io::Result<RootLock> {
    let own = root.join(METADATA_FOLDER);
    let path = own.join(NAME);
    loop {
        // Use a new open file description each time, so that the lock also excludes other threads
        // of this process.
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

/// Waits to lock the file, or takes over from a stopped holder.
fn wait(own: &Path, file: LockFile) -> io::Result<LockFile> {
    if file.lock_if_free()? {
        return Ok(file);
    }
    let path = own.join(NAME);
    let (began, mut stopped_since) = (Instant::now(), None);
    let mut waiting = Waiting::new(&path, file)?;
    loop {
        waiting = match waiting.step()? {
            Ok(locked) => return Ok(locked),
            Err(waiting) => waiting,
        };
        match read_note(&path).filter(|note| note.is_holder_stopped(&path)) {
            Some(note) => {
                let since = *stopped_since.get_or_insert_with(Instant::now);
                if note.state == State::Replaceable && since.elapsed() >= STOPPED_MAX {
                    match replace(own, &note) {
                        Ok(Some(locked)) => return Ok(locked),
                        Ok(None) => {}
                        // For example, the file system has no hard links. The timeout error below
                        // explains what to do.
                        Err(error) => tracing::debug!(%error, "could not take over the lock"),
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

/// A pending attempt to lock a file.
enum Waiting {
    /// A thread blocks on the lock, because the kernel wakes blocked waiters immediately. The
    /// thread cannot be interrupted, so it releases the lock if the wait has been abandoned.
    Thread(Receiver<io::Result<LockFile>>),
    Poll(LockFile),
}

/// The number of threads in this process that are waiting for a lock.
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
        match spawn_thread("unanimity-files-lock", wait) {
            Ok(_) => Ok(Self::Thread(locked)),
            Err(_) => LockFile::open(path).map(Self::Poll),
        }
    }

    /// Waits for at most [`HOLDER_CHECK_INTERVAL`]. Returns the pending attempt if the file is not
    /// locked by then.
    fn step(self) -> io::Result<Result<LockFile, Self>> {
        match self {
            Self::Thread(locked) => match locked.recv_timeout(HOLDER_CHECK_INTERVAL) {
                Ok(done) => done.map(Ok),
                Err(RecvTimeoutError::Timeout) => Ok(Err(Self::Thread(locked))),
                Err(RecvTimeoutError::Disconnected) => Err(io::Error::other(
                    "the thread that was waiting for the lock exited unexpectedly",
                )),
            },
            Self::Poll(file) => {
                let until = Instant::now() + HOLDER_CHECK_INTERVAL;
                while Instant::now() < until {
                    if file.lock_if_free()? {
                        return Ok(Ok(file));
                    }
                    thread::sleep(POLL_INTERVAL);
                }
                Ok(Err(Self::Poll(file)))
            }
        }
    }
}

/// Replaces the lock file that a stopped process holds with a new one that is already locked.
/// Returns `None` if another process got there first, or if the stopped process has resumed.
fn replace(own: &Path, stopped: &Note) -> io::Result<Option<LockFile>> {
    let path = own.join(NAME);
    let replacing = LockFile::open(&own.join(REPLACING))?;
    if replacing.try_lock().is_err() {
        return Ok(None);
    }
    let folder = takeover::folder_for(own)?;
    let name = folder.file_name().unwrap_or_default().to_string_lossy().into_owned();
    // This link lets others detect when the stopped process releases its lock.
    fs::hard_link(&path, folder.join(NAME))?;
    let next = LockFile::open(&folder.join("next"))?;
    next.try_lock()?;
    next.write_note(&Note::own(State::Replaces(name)).write())?;
    next.sync()?;
    let is_same = read_note(&path).is_some_and(|found| found == *stopped);
    if !is_same || !stopped.is_holder_stopped(&path) {
        fs::remove_dir_all(&folder)?;
        return Ok(None);
    }
    fs::rename(folder.join("next"), &path)?;
    // Sync before anything is moved, so that the takeover is still found after a power failure.
    sync_folder(own)?;
    let (root, process) = (own.parent().unwrap_or(own).display(), &stopped.process);
    let what = "took over a folder's lock from a stopped process";
    tracing::warn!(%root, %process, "{what}");
    Ok(Some(next))
}

fn describe_holder(path: &Path) -> String {
    let holder = process::holder_of(path);
    format!(
        "the lock {} is held by {}; this store is blocked until that process resumes or exits",
        path.display(),
        holder.as_deref().unwrap_or("an unknown process, possibly in another container")
    )
}

/// The id of the process that wrote the note in a lock file.
pub(super) fn process_of(path: &Path) -> Option<u32> {
    read_note(path)?.process_id()
}

fn read_note(path: &Path) -> Option<Note> {
    let file = LockFile::open_with(path, File::options().read(true)).ok()?;
    Note::read(&file.note().ok()?)
}
