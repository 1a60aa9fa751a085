//! Tracks the live processes that have a file open. Each one holds a lock file in a companion
//! folder.
//!
//! Invariants: an unlocked lock file belongs to a process that has exited; a lock file gets its
//! final name only after it is locked, so that no other process mistakes its owner for dead.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use super::identity::beside;
use super::lock_file::LockFile;
use super::{private, process};
use crate::base::sync::lock;
use crate::model::ids::generation::Generation;
use crate::model::ids::{ClusterId, InstanceId};

/// The suffix appended to the file's name to form the folder's name.
pub const FOLDER: &str = "-instances";
/// Begins a line that was added to a lock file.
const NOTE: &str = "note ";
/// How often [`wait_for_exit`] polls.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns 16 bytes in hex: `prefix`, followed by random bytes from the operating system.
fn random_hex(prefix: &[u8]) -> io::Result<String> {
    let mut bytes = [0_u8; 16];
    getrandom::fill(&mut bytes).map_err(|error| io::Error::other(error.to_string()))?;
    bytes[..prefix.len()].copy_from_slice(prefix);
    Ok(format!("{:032x}", u128::from_be_bytes(bytes)))
}

/// Generates an instance id. Ids sort by creation time.
pub fn mint_instance_id() -> io::Result<InstanceId> {
    let millis = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    let bytes = u64::try_from(millis).unwrap_or(u64::MAX).to_be_bytes();
    let mut text = random_hex(&bytes[2..])?;
    text.replace_range(20..25, &Generation::mark());
    InstanceId::new(&text).map_err(io::Error::other)
}

/// Generates a journal id.
pub fn mint_cluster_id() -> io::Result<ClusterId> {
    ClusterId::new(&random_hex(&[])?).map_err(io::Error::other)
}

/// Waits up to `patience` for all processes that have `file` open under this name to exit, and
/// returns whether they did. Creates no files.
pub fn wait_for_exit(file: &Path, patience: Duration) -> bool {
    let began = Instant::now();
    let folder = beside(file, FOLDER);
    let is_dead = |id: &InstanceId| matches!(probe(&folder, id), Liveness::Dead(_));
    while !list(&folder).is_ok_and(|ids| ids.iter().all(is_dead)) {
        if began.elapsed() >= patience {
            return false;
        }
        thread::sleep(POLL_INTERVAL);
    }
    true
}

fn list(folder: &Path) -> io::Result<Vec<InstanceId>> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };
    let ids = entries.iter().filter_map(|entry| InstanceId::new(entry.file_name().to_str()?).ok());
    Ok(ids.filter(|id| !id.as_str().starts_with('.')).collect())
}

fn probe(folder: &Path, id: &InstanceId) -> Liveness {
    match LockFile::open_with(&folder.join(id.as_str()), File::options().read(true)) {
        Ok(lock) => match lock.try_lock() {
            Ok(()) => Liveness::Dead(Some(lock)),
            // When in doubt, assume that the process is alive, because adopting from a live owner
            // is worse.
            Err(_) => Liveness::Alive,
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => Liveness::Dead(None),
        Err(error) => {
            tracing::warn!(
                %error,
                "could not determine whether a process is alive, so its open coordinations will \
                 not be taken over"
            );
            Liveness::Alive
        }
    }
}

/// The folder of lock files, and this process's lock file in it.
pub struct Instances {
    folder: Option<PathBuf>,
    own: InstanceId,
    /// Locked until [`Instances::leave`].
    lock: Mutex<Option<LockFile>>,
}

/// Whether an instance's process is alive.
#[derive(Debug)]
pub enum Liveness {
    /// The process is alive.
    Alive,
    /// The process has exited. While this lock is held, other processes do not see it as dead.
    Dead(Option<LockFile>),
}

impl Instances {
    /// Creates and locks this process's lock file next to `file`, which is `None` for an in-memory
    /// journal.
    pub fn join(file: Option<&Path>) -> io::Result<Self> {
        let own = mint_instance_id()?;
        let Some(shared) = file else {
            return Ok(Self { folder: None, own, lock: Mutex::default() });
        };
        let folder = beside(shared, FOLDER);
        private::make_folder(&folder, Some(shared))?;
        let hidden = folder.join(format!(".{own}"));
        let lock = LockFile::open_with(&hidden, File::options().write(true).create_new(true))?;
        lock.try_lock()?;
        // This only helps operators to identify the process, so errors are ignored.
        let _ = fs::write(&hidden, format!("{}\n{}", process::machine(), process::process()));
        fs::rename(&hidden, folder.join(own.as_str()))?;
        Ok(Self { folder: Some(folder), own, lock: Mutex::new(Some(lock)) })
    }

    /// Observes the instances of `file` without registering as one.
    pub fn observe(file: &Path) -> io::Result<Self> {
        let (folder, own) = (Some(beside(file, FOLDER)), mint_instance_id()?);
        Ok(Self { folder, own, lock: Mutex::default() })
    }

    /// This process's id.
    pub fn own(&self) -> &InstanceId {
        &self.own
    }

    /// Whether this instance's process is alive.
    pub fn probe(&self, id: &InstanceId) -> Liveness {
        self.folder.as_ref().map_or(Liveness::Alive, |folder| probe(folder, id))
    }

    /// Removes the lock file of a dead instance.
    pub fn remove_dead(&self, id: &InstanceId) {
        if let Some(folder) = &self.folder
            && *id != self.own
        {
            // If this fails, the next process that checks finds the instance dead again.
            let _ = fs::remove_file(folder.join(id.as_str()));
        }
    }

    /// The other instances that have a lock file. Empty if the folder cannot be read, so use
    /// [`Self::is_alone`] to rule out that there are any.
    pub fn others(&self) -> Vec<InstanceId> {
        self.try_others().unwrap_or_default()
    }

    fn try_others(&self) -> io::Result<Vec<InstanceId>> {
        let all = self.folder.as_deref().map(list).transpose()?.unwrap_or_default();
        Ok(all.into_iter().filter(|id| *id != self.own).collect())
    }

    /// Whether it is certain that no other instance is alive.
    pub fn is_alone(&self) -> bool {
        let is_dead = |id: &InstanceId| matches!(self.probe(id), Liveness::Dead(_));
        self.try_others().is_ok_and(|others| others.iter().all(is_dead))
    }

    /// The live instances, starting with this one.
    pub fn alive(&self) -> Vec<InstanceId> {
        let others =
            self.others().into_iter().filter(|id| matches!(self.probe(id), Liveness::Alive));
        std::iter::once(self.own.clone()).chain(others).collect()
    }

    /// The operating-system process of each instance, if its lock file names one.
    pub fn processes(&self) -> HashMap<InstanceId, String> {
        let Some(folder) = &self.folder else { return HashMap::new() };
        let here = process::machine();
        let process = |id: &InstanceId| {
            let text = fs::read_to_string(folder.join(id.as_str())).ok()?;
            let (machine, process) = text.split_once('\n')?;
            process::label(process, machine == here)
        };
        let ids = list(folder).unwrap_or_default();
        ids.into_iter().filter_map(|id| Some((id.clone(), process(&id)?))).collect()
    }

    /// Appends a line to this process's lock file.
    pub fn add_note(&self, line: &str) -> io::Result<()> {
        let Some(folder) = &self.folder else { return Ok(()) };
        let mut file = File::options().append(true).open(folder.join(self.own.as_str()))?;
        file.write_all(format!("\n{NOTE}{line}\n").as_bytes())
    }

    /// The last complete line that an instance has added.
    pub fn note_of(&self, id: &InstanceId) -> Option<String> {
        let text = fs::read_to_string(self.folder.as_ref()?.join(id.as_str())).ok()?;
        let (complete, _) = text.rsplit_once('\n')?;
        complete.lines().rev().find_map(|line| line.strip_prefix(NOTE)).map(str::to_owned)
    }

    /// A live process of an earlier generation, for display.
    pub fn older_process(&self) -> Option<String> {
        let mut older = self.others().into_iter().filter(InstanceId::is_older);
        let id = older.find(|id| matches!(self.probe(id), Liveness::Alive))?;
        Some(self.processes().remove(&id).unwrap_or_else(|| format!("instance {id}")))
    }

    /// The processes of the other live instances, for display.
    pub fn others_alive(&self) -> io::Result<Vec<String>> {
        let names = self.processes();
        let others = self.try_others()?.into_iter();
        let others = others.filter(|id| matches!(self.probe(id), Liveness::Alive));
        let name = |id| names.get(&id).cloned().unwrap_or_else(|| format!("instance {id}"));
        Ok(others.map(name).collect())
    }

    /// Releases the lock, after which other processes may adopt this instance's coordinations.
    pub fn leave(&self) {
        let lock = lock(&self.lock).take();
        // In a forked child the lock belongs to the parent, which is still alive.
        if let (Some(folder), Some(lock)) = (&self.folder, lock)
            && lock.is_own()
        {
            // Remove the file while it is still locked. If that fails, the next process finds it
            // dead.
            let _ = fs::remove_file(folder.join(self.own.as_str()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_folder_does_not_prove_that_no_process_is_alive() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("journal.db");
        let observed = Instances::observe(&file).unwrap();
        assert!(observed.is_alone() && wait_for_exit(&file, Duration::ZERO));
        fs::write(beside(&file, FOLDER), "not a folder").unwrap();
        assert!(!observed.is_alone() && !wait_for_exit(&file, Duration::ZERO));
        assert!(observed.others_alive().is_err());
    }
}
