//! Takes over from a stopped holder of the root lock.
//!
//! The stopped process may resume at any time, and will then make at least the one change that it
//! was about to make. Every such change is harmless:
//! - It writes to the log, the step slot and the fencing tokens through open file and folder
//!   handles. After the takeover, other processes use new copies with the same state.
//! - It can only move a staged content into place if no other process has done so, because the name
//!   of a content is never reused.
//! - A delete could remove a file that another process has written in the meantime. A log entry (a
//!   *hold*) therefore reserves the keys that were being deleted, until the stopped process
//!   releases its lock or exits.
//!
//! Invariants: every part is idempotent; until the takeover is complete, the lock file names its
//! working folder, so that the next holder can resume it.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use super::disk::{make_folder, sync_folder};
use super::entry::{Effect, Manifest, TransactionName};
use super::fence::FenceLog;
use super::key::METADATA_FOLDER;
use super::log::Log;
use super::root_lock::{self, RootLock};
use super::step_rows::{self, SLOT};
use crate::base::system::unless_missing;
use crate::db::lock_file::LockFile;

/// The name prefix of takeover folders. It cannot collide with a journal's folder, because those
/// never contain a dot.
const PREFIX: &str = "replaced.";
/// The names of the stopped process's log, and of the new log while it is being written.
const OLD_LOG: &str = "log";
const NEW_LOG: &str = "log.new";

/// Creates the folder for the files that a stopped process may still change.
pub(super) fn folder_for(own: &Path) -> io::Result<PathBuf> {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    loop {
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let folder = own.join(format!("{PREFIX}{}-{number}", std::process::id()));
        match fs::create_dir(&folder) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            made => return made.map(|()| folder),
        }
    }
}

/// Replaces the log, the slot and the fencing tokens with copies that the stopped process does not
/// have open.
pub(super) fn finish(root: &Path, guard: &RootLock, name: &str) -> io::Result<()> {
    let own = root.join(METADATA_FOLDER);
    let old = own.join(name);
    if !old.is_dir() {
        return Ok(());
    }
    let step = replace_slot(&own, &old)?;
    FenceLog::new(root).renew(guard)?;
    replace_log(root, &old, name, step)?;
    sync_folder(&old)?;
    sync_folder(&own)
}

/// Replaces the slot, and returns the effect of the step that was in progress.
fn replace_slot(own: &Path, old: &Path) -> io::Result<Option<Effect>> {
    let (slot, replaced) = (own.join(SLOT), old.join(SLOT));
    if !replaced.exists() {
        unless_missing(fs::rename(&slot, &replaced))?;
    }
    make_folder(&slot)?;
    if replaced.join(step_rows::DECIDED).exists() {
        // Move the row last, because a committed step without its content is assumed to be in place
        // already. The next holder completes the step.
        for name in [step_rows::CONTENT, step_rows::DECIDED] {
            unless_missing(fs::rename(replaced.join(name), slot.join(name)))?;
        }
        sync_folder(&slot)?;
    }
    step_rows::effect_in(&slot)
}

fn replace_log(root: &Path, old: &Path, name: &str, step: Option<Effect>) -> io::Result<()> {
    let log = Log::folder_of(root);
    let (replaced, new) = (old.join(OLD_LOG), old.join(NEW_LOG));
    if !replaced.exists() {
        unless_missing(fs::remove_dir_all(&new))?;
        let holder = TransactionName { store: name.to_owned(), transaction: holder_of(old) };
        let hold = |deleted: Vec<String>| {
            let step = step.filter(|effect| !effect.is_put).map(|effect| effect.key);
            let keys = deleted.into_iter().chain(step).collect();
            let (effects, contents, fences) = (Vec::new(), Vec::new(), Vec::new());
            Manifest { name: holder, effects, contents, keys, fences }
        };
        if !Log::copy(root, &new, hold)? {
            return Ok(());
        }
        fs::rename(&log, &replaced)?;
    }
    if new.exists() {
        // The stopped process may have resumed and created an empty log.
        unless_missing(fs::remove_dir_all(&log))?;
        fs::rename(&new, &log)?;
    }
    Ok(())
}

fn holder_of(old: &Path) -> String {
    let process = root_lock::process_of(&old.join(root_lock::NAME));
    process.map_or_else(|| "a stopped process".to_owned(), |id| format!("process {id}"))
}

/// Whether an open transaction is a hold, which reserves keys that a stopped process may still
/// delete.
pub(super) fn is_hold(name: &TransactionName) -> bool {
    name.store.starts_with(PREFIX)
}

/// Whether the replaced process has released its lock or exited.
pub(super) fn is_released(root: &Path, name: &TransactionName) -> bool {
    let path = root.join(METADATA_FOLDER).join(&name.store).join(root_lock::NAME);
    match LockFile::open_with(&path, File::options().read(true)) {
        Ok(lock) => lock.try_lock().is_ok(),
        Err(error) => error.kind() == ErrorKind::NotFound,
    }
}

/// Removes the takeover folder of a process that has released its lock.
pub(super) fn remove(root: &Path, name: &TransactionName) {
    // On error, the leftovers only take up space until the next startup.
    let _ = fs::remove_dir_all(root.join(METADATA_FOLDER).join(&name.store));
}

/// Removes the folders of processes that died before they took over the lock.
pub(super) fn sweep<'a>(
    _guard: &RootLock,
    root: &Path,
    needed: impl Iterator<Item = &'a TransactionName>,
) -> io::Result<()> {
    let needed: Vec<&str> = needed.map(|name| &*name.store).collect();
    for entry in fs::read_dir(root.join(METADATA_FOLDER))? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with(PREFIX) && !needed.contains(&&*name) {
            unless_missing(fs::remove_dir_all(entry.path()))?;
        }
    }
    Ok(())
}
