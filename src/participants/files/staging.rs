//! The file store's own folder: stages contents, and moves them into place.
//!
//! `<root>/.unanimity/<journal>/<store>/staged/` has the contents of prepared transactions and of
//! those that are about to be prepared, each in a file with a name that is used once.
//!
//! Invariants: a content and its name in the folder are on disk before the vote. Only the holder of
//! the root's lock moves a content, so it is moved once, however many processes commit. Every part
//! of a commit may be repeated.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use super::disk::{self, Unsynced, make_folder};
use super::entry::{Manifest, TransactionName};
use super::key::{self, OWN_FOLDER};
use super::root_lock::{self, RootLock};
use crate::base::clock::now;
use crate::base::failpoint;
use crate::db::private;
use crate::model::ids::{ClusterId, CoordinationId, StoreName};
use crate::model::time::Timestamp;

const STAGED: &str = "staged";
/// The file with the time at which the root's own folder was created, in microseconds.
const CREATED: &str = "created";
/// How many replaced files a commit keeps open, so that a large one does not use up the limit.
const REPLACED_MAX: usize = 64;

/// The folders of one store of one journal under one root.
#[derive(Debug)]
pub(super) struct StagingArea {
    pub(super) root: PathBuf,
    /// The store's folder, below the root's own folder.
    folder: String,
    store: StoreName,
}

/// The work that remains after files were moved into place.
#[derive(Debug, Default)]
pub(super) struct MovedFiles {
    /// Folders that have to be synced.
    pub(super) touched: BTreeSet<PathBuf>,
    /// Replaced files, still open. Closing one may free its blocks and wait for the device, which
    /// the holder of the lock should not.
    pub(super) replaced: Vec<File>,
}

impl StagingArea {
    /// Creates the folders, durably.
    pub(super) fn open(root: &Path, cluster: &ClusterId, store: &StoreName) -> io::Result<Self> {
        fs::create_dir_all(root)?;
        let root = root.canonicalize()?;
        let folder = folder_of(cluster.as_str(), store.as_str());
        let mut own = root.join(OWN_FOLDER);
        let is_new = !own.exists();
        make_folder(&own)?;
        if is_new {
            // Staged content may replace a file that only its owner can read.
            private::protect_folder(&own, &root)?;
            disk::write_over(&own.join(CREATED), now().0.to_string().as_bytes())?;
        }
        for component in folder.split('/').chain([STAGED]) {
            own.push(component);
            make_folder(&own)?;
        }
        Ok(Self { root, folder, store: store.clone() })
    }

    /// When the first store was opened here, if that was noted.
    pub(super) fn created_at(&self) -> Option<Timestamp> {
        let text = fs::read_to_string(self.root.join(OWN_FOLDER).join(CREATED)).ok()?;
        text.parse().ok().map(Timestamp)
    }

    /// Waits for the lock of the root.
    pub(super) fn lock(&self) -> io::Result<RootLock> {
        root_lock::lock(&self.root)
    }

    /// The name under which the service knows the store.
    pub(super) fn store_name(&self) -> &str {
        self.store.as_str()
    }

    /// The name of a transaction of this store.
    pub(super) fn name_of(&self, id: &CoordinationId) -> TransactionName {
        TransactionName { store: self.folder.clone(), transaction: id.as_str().to_owned() }
    }

    /// Whether a transaction is one of this store's.
    pub(super) fn is_own(&self, name: &TransactionName) -> bool {
        name.store == self.folder
    }

    fn own_path(&self, content: &str) -> PathBuf {
        self.root.join(OWN_FOLDER).join(content)
    }

    /// The folder that has the staged contents.
    pub(super) fn staged(&self) -> PathBuf {
        self.own_path(&self.folder).join(STAGED)
    }

    /// Writes and syncs contents. Their names are durable only after a sync of the folder
    /// [`StagingArea::staged`]. On an error nothing is kept.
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

    /// The same for one content.
    pub(super) fn stage_one(&self, content: &[u8]) -> io::Result<String> {
        let (name, file) = self.write_one(content)?;
        file.sync().inspect_err(|_| drop(disk::remove(&self.own_path(&name))))?;
        Ok(name)
    }

    /// Writes a content, which the caller syncs. On an error nothing is kept.
    pub(super) fn write_one(&self, content: &[u8]) -> io::Result<(String, Unsynced)> {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        loop {
            let number = COUNT.fetch_add(1, Ordering::Relaxed);
            let name = format!("{}/{STAGED}/{}-{number}", self.folder, std::process::id());
            match disk::write_new(&self.own_path(&name), content) {
                Ok(file) => {
                    failpoint::hit("store_content", self.store.as_str());
                    return Ok((name, file));
                }
                // A dead process with the same id has left it.
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                Err(error) => {
                    let _ = disk::remove(&self.own_path(&name));
                    return Err(error);
                }
            }
        }
    }

    /// Whether all staged contents still exist. A process that started may have taken them for
    /// those of a dead one.
    pub(super) fn has_all(&self, staged: &[Option<String>]) -> bool {
        staged.iter().flatten().all(|content| self.own_path(content).exists())
    }

    /// Removes staged contents. The next start removes what stays.
    pub(super) fn discard(&self, staged: &[Option<String>]) {
        for content in staged.iter().flatten() {
            let _ = disk::remove(&self.own_path(content));
        }
    }

    /// Removes staged contents of no open transaction.
    pub(super) fn sweep<'a>(
        &self,
        _guard: &RootLock,
        open: impl Iterator<Item = &'a Manifest>,
    ) -> io::Result<()> {
        let needed: BTreeSet<PathBuf> = open
            .flat_map(|one| one.contents.iter().flatten())
            .map(|path| self.own_path(path))
            .collect();
        for entry in fs::read_dir(self.staged())? {
            let path = entry?.path();
            if path.is_file() && !needed.contains(&path) {
                disk::remove(&path)?;
            }
        }
        Ok(())
    }

    /// Makes a transaction's changes visible, each file whole. May be repeated. The caller syncs
    /// the folders that were touched.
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
                Some(content) => self.put(&self.own_path(content), path, &mut moved.touched)?,
                None => remove(path, &mut moved.touched)?,
            }
        }
        Ok(())
    }

    /// Moves one content into place. If the content is gone, an earlier try has moved it, whose
    /// folders may not be on disk yet.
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
            // Deleted keys have left it behind.
            disk::remove_folders(path)?;
        }
        disk::take_over_rights(path, content)?;
        disk::rename(content, path)
    }
}

/// The folder of a store of a journal, below the root's own folder.
pub(super) fn folder_of(cluster: &str, store: &str) -> String {
    format!("{}/{}", key::escape(cluster), key::escape(store))
}

/// Removes a file. An earlier try may have removed it. A folder stays, because it is no value.
pub(super) fn remove(path: &Path, touched: &mut BTreeSet<PathBuf>) -> io::Result<()> {
    if !path.is_dir() {
        disk::remove(path)?;
    }
    touched.extend(path.parent().filter(|parent| parent.is_dir()).map(Path::to_owned));
    Ok(())
}
