//! The file store's staging area: stages contents and moves them into place.
//!
//! `<root>/.unanimity/<journal>/<store>/staged/` holds the contents of transactions that are
//! prepared or about to be prepared. Each content is a file whose name is never reused.
//!
//! Invariants: a content and its directory entry are durable before the vote. Only the holder of
//! the root lock moves a content, so it is moved once no matter how many processes commit. Every
//! part of a commit is idempotent.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use super::disk::{self, Unsynced, make_folder};
use super::entry::{Manifest, TransactionName};
use super::key::{self, METADATA_FOLDER};
use super::root_lock::{self, RootLock};
use crate::base::clock::now;
use crate::base::failpoint;
use crate::db::private;
use crate::model::ids::{ClusterId, CoordinationId, StoreName};
use crate::model::time::Timestamp;
use crate::participants::parse_creation;

const STAGED: &str = "staged";
/// The file that records when the metadata folder was created, in microseconds.
const CREATED: &str = "created";
/// The maximum number of replaced files that a commit keeps open, so that a large commit does not
/// run out of file descriptors. Windows cannot replace an open file on every file system.
const REPLACED_MAX: usize = if cfg!(windows) { 0 } else { 64 };

/// The folders of one store of one journal under one root.
#[derive(Debug)]
pub(super) struct StagingArea {
    pub(super) root: PathBuf,
    /// The store's folder, relative to the metadata folder.
    folder: String,
    store: StoreName,
    /// When the first store was opened under this root, if that was recorded.
    pub(super) created_at: Option<Timestamp>,
}

/// The work that remains after files have been moved into place.
#[derive(Debug, Default)]
pub(super) struct MovedFiles {
    /// Folders that must be synced.
    pub(super) touched: BTreeSet<PathBuf>,
    /// Replaced files that are still open. Closing one may free its blocks and block on the device,
    /// which should not happen under the lock.
    pub(super) replaced: Vec<File>,
}

impl StagingArea {
    /// Creates the folders and makes them durable.
    pub(super) fn open(root: &Path, cluster: &ClusterId, store: &StoreName) -> io::Result<Self> {
        fs::create_dir_all(root)?;
        let root = root.canonicalize()?;
        let folder = folder_of(cluster.as_str(), store.as_str());
        let mut own = root.join(METADATA_FOLDER);
        let is_new = !own.exists();
        make_folder(&own)?;
        if is_new {
            // Staged content may be meant for a file that only its owner can read.
            private::protect_folder(&own, &root)?;
            // Of several processes that open a new folder, only one may record the time.
            match fs::File::create_new(own.join(CREATED)) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                created => {
                    drop(created?);
                    // Written in place, a power failure could leave zeros instead of the time.
                    let draft = own.join(CREATED).with_extension("new");
                    disk::overwrite(&draft, now().0.to_string().as_bytes())?;
                    disk::rename(&draft, &own.join(CREATED))?;
                }
            }
        }
        let created_at = read_creation(&own.join(CREATED))?;
        for component in folder.split('/').chain([STAGED]) {
            let inner = own.join(component);
            // An earlier process may have created the folder, and failed to sync it.
            if inner.is_dir() { disk::sync_folder(&own) } else { make_folder(&inner) }?;
            own = inner;
        }
        Ok(Self { root, folder, store: store.clone(), created_at })
    }

    /// Acquires the root lock, waiting if necessary.
    pub(super) fn lock(&self) -> io::Result<RootLock> {
        root_lock::lock(&self.root)
    }

    /// The store's name in the service.
    pub(super) fn store_name(&self) -> &str {
        self.store.as_str()
    }

    /// Returns the log's name for a transaction of this store.
    pub(super) fn name_of(&self, id: &CoordinationId) -> TransactionName {
        TransactionName { store: self.folder.clone(), transaction: id.as_str().to_owned() }
    }

    /// Whether a transaction belongs to this store.
    pub(super) fn is_own(&self, name: &TransactionName) -> bool {
        name.store == self.folder
    }

    fn metadata_path(&self, content: &str) -> PathBuf {
        self.root.join(METADATA_FOLDER).join(content)
    }

    /// The folder that holds the staged contents.
    pub(super) fn staged(&self) -> PathBuf {
        self.metadata_path(&self.folder).join(STAGED)
    }

    /// Writes and syncs contents. Their names are only durable once the folder
    /// [`StagingArea::staged`] is synced. On error, all of them are discarded.
    pub(super) fn stage(&self, contents: &[Option<&[u8]>]) -> io::Result<Vec<Option<String>>> {
        let mut staged = Vec::with_capacity(contents.len());
        for content in contents {
            match content.map(|content| self.stage_one(content)).transpose() {
                Ok(name) => staged.push(name),
                Err(error) => {
                    self.discard(&staged);
                    return Err(error);
                }
            }
        }
        Ok(staged)
    }

    /// Writes and syncs a single content.
    pub(super) fn stage_one(&self, content: &[u8]) -> io::Result<String> {
        let (name, file) = self.write_one(content)?;
        file.sync().inspect_err(|_| drop(disk::remove(&self.metadata_path(&name))))?;
        Ok(name)
    }

    /// Writes a content, which the caller must sync. On error, the file is removed.
    pub(super) fn write_one(&self, content: &[u8]) -> io::Result<(String, Unsynced)> {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        loop {
            let number = COUNT.fetch_add(1, Ordering::Relaxed);
            let name = format!("{}/{STAGED}/{}-{number}", self.folder, std::process::id());
            match disk::write_new(&self.metadata_path(&name), content) {
                Ok(file) => {
                    failpoint::hit("store_content", self.store.as_str());
                    return Ok((name, file));
                }
                // Left behind by a dead process that had the same id.
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                Err(error) => {
                    let _ = disk::remove(&self.metadata_path(&name));
                    return Err(error);
                }
            }
        }
    }

    /// Whether all staged contents still exist. A process that was starting up may have removed
    /// them as leftovers of a dead process.
    pub(super) fn has_all(&self, staged: &[Option<String>]) -> bool {
        staged.iter().flatten().all(|content| self.metadata_path(content).exists())
    }

    /// Removes staged contents. Errors are ignored, because the next startup removes any leftovers.
    pub(super) fn discard(&self, staged: &[Option<String>]) {
        for content in staged.iter().flatten() {
            let _ = disk::remove(&self.metadata_path(content));
        }
    }

    /// Removes staged contents that do not belong to an open transaction.
    pub(super) fn sweep<'a>(
        &self,
        _guard: &RootLock,
        open: impl Iterator<Item = &'a Manifest>,
    ) -> io::Result<()> {
        let needed: BTreeSet<PathBuf> = open
            .flat_map(|one| one.contents.iter().flatten())
            .map(|path| self.metadata_path(path))
            .collect();
        for entry in fs::read_dir(self.staged())? {
            let path = entry?.path();
            if path.is_file() && !needed.contains(&path) {
                disk::remove(&path)?;
            }
        }
        Ok(())
    }

    /// Makes a transaction's changes visible, one atomic file at a time. Idempotent. The caller
    /// must sync the touched folders.
    pub(super) fn move_files(
        &self,
        _guard: &RootLock,
        manifest: &Manifest,
        moved: &mut MovedFiles,
    ) -> io::Result<()> {
        for (index, effect) in manifest.effects.iter().enumerate() {
            if index > 0 {
                failpoint::hit("store_rename", self.store.as_str());
            }
            let found = key::find(&self.root, &effect.key).map_err(io::Error::other)?;
            let path = found.path();
            if moved.replaced.len() < REPLACED_MAX {
                moved.replaced.extend(File::open(path));
            }
            match manifest.contents.get(index).into_iter().flatten().next() {
                Some(content) => {
                    self.put(&self.metadata_path(content), path, &mut moved.touched)?;
                }
                None => remove(path, &mut moved.touched)?,
            }
        }
        Ok(())
    }

    /// Moves one content into place. If the content is gone, an earlier attempt moved it, but may
    /// not have synced the folders.
    pub(super) fn put(
        &self,
        content: &Path,
        path: &Path,
        touched: &mut BTreeSet<PathBuf>,
    ) -> io::Result<()> {
        let folders: Vec<&Path> =
            path.ancestors().skip(1).take_while(|folder| folder.starts_with(&self.root)).collect();
        touched.extend(folders.first().map(|parent| (*parent).to_owned()));
        if !content.try_exists()? {
            touched.extend(folders.into_iter().map(Path::to_owned));
            return Ok(());
        }
        for pair in folders.windows(2).rev() {
            let (folder, above) = (pair[0], pair[1]);
            match disk::create_folder(folder) {
                Ok(()) => drop(touched.insert(above.to_owned())),
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
            }
        }
        if path.is_dir() {
            // An empty folder left behind by deleted keys.
            disk::remove_folders(path)?;
        }
        disk::inherit_permissions(path, content)?;
        disk::rename(content, path)
    }
}

/// Reads the store's identity. The file is empty until its creator has written it.
fn read_creation(path: &Path) -> io::Result<Option<Timestamp>> {
    let explain = |kind, what: String| io::Error::new(kind, format!("{}: {what}", path.display()));
    match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(explain(error.kind(), error.to_string())),
        Ok(text) => parse_creation(&text).map_err(|what| explain(ErrorKind::InvalidData, what)),
    }
}

/// Returns the folder of a journal's store, relative to the metadata folder.
pub(super) fn folder_of(cluster: &str, store: &str) -> String {
    format!("{}/{}", key::escape(cluster), key::escape(store))
}

/// Removes a file, unless an earlier attempt already did. A folder is left alone, because it is not
/// a value.
pub(super) fn remove(path: &Path, touched: &mut BTreeSet<PathBuf>) -> io::Result<()> {
    if !path.is_dir() {
        disk::remove(path)?;
    }
    touched.extend(path.parent().filter(|parent| parent.is_dir()).map(Path::to_owned));
    Ok(())
}
