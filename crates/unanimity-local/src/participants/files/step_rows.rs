//! The on-disk form of the file store's barrier: one row file per operation, and a slot for the
//! current step.
//!
//! `<root>/.unanimity/<journal>/<store>/steps/<xx>/<hash>` holds the rows of one operation, and is
//! named after a hash of the ids. `<root>/.unanimity/step.now/` is the slot, which all stores under
//! the root share. It holds the new content and the new row file, which describes the effect.
//!
//! The commit point of a step is the rename of the row file to its final name within the slot. The
//! content is then moved into place, and the row file is moved to its folder. A process that takes
//! the root lock and finds a row file in the slot completes the step, so no lock holder sees a
//! partial step. If the step cannot be completed and its effect is not in place, the row file is
//! removed. This rolls back the entire step, for which no response has been sent yet.
//!
//! Invariants: everything here happens under the root lock; the effect is durable before its row
//! leaves the slot; every part is idempotent.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::SystemTime;

use super::disk::{self, make_folder, overwrite, sync_folder};
use super::entry::Effect;
use super::key::{self, METADATA_FOLDER};
use super::root_lock::RootLock;
use super::staging::{self, StagingArea};
use crate::base::{failpoint, system};
use crate::model::ids::{ClusterId, StoreName};
use crate::model::value::Value;
use crate::participants::barrier::{self, BarrierState};
use crate::participants::{EndedCoordination, ExecuteCall};

/// The name cannot collide with a journal's folder, because those never contain a dot.
pub(super) const SLOT: &str = "step.now";
/// The files in the slot: the new content, and the row file that commits the step.
pub(super) const CONTENT: &str = "content";
pub(super) const DECIDED: &str = "row.json";
const STAGED: &str = "row.new";
const VERSION: i64 = 1;
/// The number of folders that rows are spread over. Each purge covers one of them.
const FOLDERS: u32 = 256;

/// Why a step was not recorded.
#[derive(Debug)]
pub(super) enum RecordError {
    /// Nothing was recorded.
    NotRecorded(io::Error),
    /// The step may have been recorded, or may be recorded later.
    Unknown(io::Error),
}

/// A file with the rows of one operation and the effect of its step.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct RowFile {
    cluster: String,
    store: String,
    coordination: String,
    operation: String,
    state: BarrierState,
    effect: Option<Effect>,
}

/// The barrier of one store of one journal under one root.
pub(super) struct Barrier {
    root: PathBuf,
    slot: PathBuf,
    cluster: ClusterId,
    store: StoreName,
    steps: AtomicU32,
}

impl Barrier {
    /// Creates the slot. The row folders are created on demand.
    pub(super) fn open(
        area: &StagingArea,
        cluster: &ClusterId,
        store: &StoreName,
    ) -> io::Result<Self> {
        let root = area.root.clone();
        let slot = root.join(METADATA_FOLDER).join(SLOT);
        make_folder(&slot)?;
        let barrier = Self {
            root,
            slot,
            cluster: cluster.clone(),
            store: store.clone(),
            steps: AtomicU32::new(seconds() % FOLDERS * barrier::PURGE_EVERY),
        };
        let guard = area.lock()?;
        barrier.finish(&guard, area)?;
        barrier.purge(&guard, barrier.folder_to_purge());
        Ok(barrier)
    }

    /// Completes or rolls back a step that a dead process left behind.
    pub(super) fn finish(&self, guard: &RootLock, area: &StagingArea) -> io::Result<()> {
        if !self.slot.join(DECIDED).exists() {
            return Ok(());
        }
        let slot = Slot::open(&self.slot, guard)?;
        let Some(row) = read_row(&slot.path(DECIDED))? else { return Ok(()) };
        match self.complete(&slot, area, &row) {
            Err(RecordError::Unknown(error)) => {
                let (id, slot) = (&row.operation, self.slot.display());
                Err(io::Error::new(
                    error.kind(),
                    format!("cannot finish operation '{id}' in {slot}: {error}"),
                ))
            }
            Ok(()) | Err(RecordError::NotRecorded(_)) => Ok(()),
        }
    }

    /// Reads the rows of an operation.
    pub(super) fn read(&self, _guard: &RootLock, call: &ExecuteCall) -> io::Result<BarrierState> {
        let wanted = self.row(call, BarrierState::default(), None);
        let found = read_row(&wanted.path(&self.root))?;
        if let Some(other) = found.as_ref().filter(|found| !found.has_same_ids(&wanted)) {
            let (one, two) = (&other.operation, &wanted.operation);
            let message = format!("the operations '{one}' and '{two}' hash to the same file name");
            return Err(io::Error::other(message));
        }
        Ok(found.map_or_default(|found| found.state))
    }

    /// Atomically writes the rows and the change to the key, if there is one.
    pub(super) fn record(
        &self,
        guard: &RootLock,
        area: &StagingArea,
        row: &RowFile,
        content: Option<&[u8]>,
    ) -> Result<(), RecordError> {
        let slot = Slot::open(&self.slot, guard).map_err(RecordError::NotRecorded)?;
        slot.stage(row, content).map_err(RecordError::NotRecorded)?;
        failpoint::hit("store_step_staged", self.store.as_str());
        let marked = disk::rename(&slot.path(STAGED), &slot.path(DECIDED))
            .and_then(|()| sync_folder(&slot.path));
        if let Err(error) = marked {
            return Err(slot.undo(error));
        }
        failpoint::hit("store_step_marked", self.store.as_str());
        self.complete(&slot, area, row)
    }

    /// Builds the row file for a step.
    pub(super) fn row(
        &self,
        call: &ExecuteCall,
        state: BarrierState,
        effect: Option<Effect>,
    ) -> RowFile {
        RowFile {
            cluster: self.cluster.as_str().to_owned(),
            store: self.store.as_str().to_owned(),
            coordination: call.id().as_str().to_owned(),
            operation: call.operation().id.clone(),
            state,
            effect,
        }
    }

    /// Applies the effect, then moves the row file. Idempotent.
    fn complete(&self, slot: &Slot, area: &StagingArea, row: &RowFile) -> Result<(), RecordError> {
        if let Some(effect) = &row.effect
            && let Err(error) = self.apply_effect(slot, area, effect)
        {
            let is_in_place = match key::find(&self.root, &effect.key) {
                _ if effect.is_put => !slot.path(CONTENT).exists(),
                Ok(found) => !found.path().exists(),
                Err(_) => false,
            };
            return Err(if is_in_place { RecordError::Unknown(error) } else { slot.undo(error) });
        }
        failpoint::hit("store_step_renamed", self.store.as_str());
        self.store_row(slot, row).map_err(RecordError::Unknown)
    }

    fn apply_effect(&self, slot: &Slot, area: &StagingArea, effect: &Effect) -> io::Result<()> {
        let found = key::find(&self.root, &effect.key).map_err(io::Error::other)?;
        let path = found.path();
        let mut touched = BTreeSet::new();
        if effect.is_put {
            area.put(&slot.path(CONTENT), path, &mut touched)?;
        } else {
            staging::remove(path, &mut touched)?;
        }
        touched.iter().try_for_each(|folder| sync_folder(folder))
    }

    /// Moves the row file to its folder.
    fn store_row(&self, slot: &Slot, row: &RowFile) -> io::Result<()> {
        let path = row.path(&self.root);
        let folder = path.parent().unwrap_or(&self.root);
        if !folder.is_dir() {
            let mut made = self.root.clone();
            for component in folder.strip_prefix(&self.root).into_iter().flatten() {
                made.push(component);
                make_folder(&made)?;
            }
        }
        disk::rename(&slot.path(DECIDED), &path)?;
        sync_folder(folder)
    }

    /// Removes the rows of finished coordinations.
    pub(super) fn clear(&self, guard: &RootLock, ended: &[EndedCoordination]) -> io::Result<()> {
        let mut touched = BTreeSet::new();
        for one in ended {
            guard.check()?;
            for operation in &one.operations {
                let scope = (self.cluster.as_str(), self.store.as_str());
                let path = path_of(&self.root, scope, (one.id.as_str(), operation));
                if system::unless_missing(fs::remove_file(&path))?.is_some() {
                    touched.extend(path.parent().map(Path::to_owned));
                }
            }
        }
        touched.iter().try_for_each(|folder| sync_folder(folder))
    }

    /// Purges one folder every [`barrier::PURGE_EVERY`] steps.
    pub(super) fn purge_old_rows(&self, guard: &RootLock) {
        if self.steps.fetch_add(1, Ordering::Relaxed).is_multiple_of(barrier::PURGE_EVERY) {
            self.purge(guard, self.folder_to_purge());
        }
    }

    fn folder_to_purge(&self) -> u32 {
        self.steps.load(Ordering::Relaxed) / barrier::PURGE_EVERY % FOLDERS
    }

    /// Removes expired row files from one folder. Errors are ignored, because leftover rows are
    /// harmless.
    fn purge(&self, _guard: &RootLock, number: u32) {
        let folder = folder_of_rows(&self.root, self.cluster.as_str(), self.store.as_str());
        let Ok(entries) = fs::read_dir(folder.join(format!("{number:02x}"))) else { return };
        let is_old = |entry: &fs::DirEntry| {
            let written = entry.metadata().and_then(|metadata| metadata.modified());
            let age = written.ok().and_then(|at| SystemTime::now().duration_since(at).ok());
            age.is_some_and(|age| age > barrier::RETENTION)
        };
        let most = usize::try_from(barrier::PURGE_BATCH).unwrap_or(usize::MAX);
        for entry in entries.flatten().filter(is_old).take(most) {
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// An open handle on the slot. After a takeover (see `takeover.rs`), other processes use a new
/// slot, while this path still refers to the old one.
struct Slot {
    path: PathBuf,
    _folder: Option<File>,
}

impl Slot {
    fn open(name: &Path, guard: &RootLock) -> io::Result<Self> {
        let (path, folder) = system::open_folder(name)?;
        // If the lock was taken over, this may be another process's slot.
        guard.check()?;
        Ok(Self { path, _folder: folder })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    fn stage(&self, row: &RowFile, content: Option<&[u8]>) -> io::Result<()> {
        // An uncommitted step may have left both files behind.
        if let Some(content) = content {
            overwrite(&self.path(CONTENT), content)?;
        }
        overwrite(&self.path(STAGED), row.encode().as_bytes())?;
        // Recovery assumes that a committed step whose content is missing from the slot was already
        // moved into place.
        if content.is_some() { sync_folder(&self.path) } else { Ok(()) }
    }

    /// Rolls back a committed step whose effect is not in place.
    fn undo(&self, error: io::Error) -> RecordError {
        let undone = disk::remove(&self.path(DECIDED)).and_then(|()| sync_folder(&self.path));
        match undone {
            Ok(()) => RecordError::NotRecorded(error),
            Err(_) => RecordError::Unknown(error),
        }
    }
}

fn folder_of_rows(root: &Path, cluster: &str, store: &str) -> PathBuf {
    root.join(METADATA_FOLDER).join(staging::folder_of(cluster, store)).join("steps")
}

/// The path of an operation's row file.
fn path_of(
    root: &Path,
    (cluster, store): (&str, &str),
    (coordination, operation): (&str, &str),
) -> PathBuf {
    let ids = format!("{coordination}\0{operation}");
    let name = format!("{:032x}", key::hash(ids.as_bytes()));
    folder_of_rows(root, cluster, store).join(&name[..2]).join(name)
}

fn seconds() -> u32 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u32::try_from(since.as_secs() % 1_000_000).unwrap_or(0)
}

impl RowFile {
    /// The path of the file.
    fn path(&self, root: &Path) -> PathBuf {
        let scope = (&*self.cluster, &*self.store);
        path_of(root, scope, (&self.coordination, &self.operation))
    }

    fn has_same_ids(&self, other: &Self) -> bool {
        let ids = |row: &'_ Self| (row.coordination.clone(), row.operation.clone());
        ids(self) == ids(other)
    }

    fn encode(&self) -> String {
        let text = |text: &str| Value::Text(text.into());
        let rows = self.state.rows().map(|(work, result)| {
            let mut entries = vec![("work".into(), text(work.as_str()))];
            entries.extend(result.map(|result| ("result".into(), result.clone())));
            Value::Map(entries)
        });
        let mut entries = vec![
            ("version".into(), VERSION.into()),
            ("cluster_id".into(), text(&self.cluster)),
            ("store_name".into(), text(&self.store)),
            ("coordination_id".into(), text(&self.coordination)),
            ("operation_id".into(), text(&self.operation)),
            ("rows".into(), Value::List(rows.collect())),
        ];
        if let Some(effect) = &self.effect {
            entries.push(("effect".into(), effect.encode()));
        }
        Value::Map(entries).to_json()
    }

    fn decode(json: &str) -> Option<Self> {
        let value = Value::from_json(json).ok()?;
        let text = |key: &str| Some(value.get(key)?.as_text()?.to_owned());
        if value.get("version")?.as_int()? != VERSION {
            return None;
        }
        let mut state = BarrierState::default();
        for row in value.get("rows")?.as_list()? {
            state.add_value(row.get("work")?.as_text()?, row.get("result").cloned());
        }
        let effect = match value.get("effect") {
            Some(effect) => Some(Effect::decode(effect)?),
            None => None,
        };
        Some(Self {
            cluster: text("cluster_id")?,
            store: text("store_name")?,
            coordination: text("coordination_id")?,
            operation: text("operation_id")?,
            state,
            effect,
        })
    }
}

/// Returns the effect of the committed step in a slot, if any.
pub(super) fn effect_in(slot: &Path) -> io::Result<Option<Effect>> {
    Ok(read_row(&slot.join(DECIDED))?.and_then(|row| row.effect))
}

fn read_row(path: &Path) -> io::Result<Option<RowFile>> {
    let Some(json) = system::unless_missing(fs::read_to_string(path))? else { return Ok(None) };
    RowFile::decode(&json).map(Some).ok_or_else(|| {
        let message = format!("{} is not a row file that this version can read", path.display());
        io::Error::new(ErrorKind::InvalidData, message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::step::Work;
    use crate::participants::barrier::Executed;
    use crate::participants::test_kit::{cluster, put, step_call, store_name};

    #[test]
    fn a_row_file_comes_back_and_a_bad_one_is_refused() {
        let row = RowFile {
            cluster: "c".to_owned(),
            store: "s".to_owned(),
            coordination: "t\"é".to_owned(),
            operation: "t:0".to_owned(),
            state: BarrierState {
                executed: Some(Executed::Done(Value::Bytes(vec![0, 255]))),
                compensated: Some(Value::Null),
            },
            effect: Some(Effect { key: "a/b".to_owned(), is_put: true }),
        };
        assert_eq!(RowFile::decode(&row.encode()), Some(row.clone()));
        let empty = RowFile {
            state: BarrierState::default().with(Work::Compensate, Value::Null),
            effect: None,
            ..row.clone()
        };
        assert_eq!(RowFile::decode(&empty.encode()), Some(empty));
        for (from, to) in [("a/b", "../b"), (":1", ":2"), ("put", "push"), ("{", "[")] {
            assert_eq!(RowFile::decode(&row.encode().replace(from, to)), None, "{from}");
        }
    }
    #[test]
    fn row_files_whose_journal_is_gone_are_removed_after_ten_years() {
        let folder = tempfile::TempDir::new().unwrap();
        let area = StagingArea::open(folder.path(), &cluster(), &store_name()).unwrap();
        let barrier = Barrier::open(&area, &cluster(), &store_name()).unwrap();
        let guard = area.lock().unwrap();
        let mut paths = Vec::new();
        for number in 0..40 {
            let call = step_call(&format!("c{number}"), Work::Execute, vec![put("a", "1")]);
            let row = barrier.row(
                &call,
                BarrierState::default().with(Work::Compensate, Value::Null),
                None,
            );
            barrier.record(&guard, &area, &row, None).unwrap();
            let age = std::time::Duration::from_secs((3_648 + number / 10) * 86_400);
            let file = fs::File::options().write(true).open(row.path(&area.root)).unwrap();
            file.set_modified(SystemTime::now() - age).unwrap();
            paths.push(row.path(&area.root));
        }
        for folder in 0..FOLDERS {
            barrier.purge(&guard, folder);
        }
        let left: Vec<bool> = paths.iter().map(|path| path.exists()).collect();
        let expected: Vec<bool> = (0..40).map(|number| number < 20).collect();
        assert_eq!(left, expected);
    }
}
