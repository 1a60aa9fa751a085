//! The file store's disk operations. They are wrapped in functions so that tests can record them.
//!
//! Invariant: a sync is recorded before it starts and a change after it completes, so a recording
//! never claims more durability than the disk provides.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::Path;

#[cfg(test)]
use super::power_loss_test::{Change, changed, syncs};
use crate::base::system;

/// A file that has been written but not yet synced.
#[must_use]
pub(super) struct Unsynced {
    file: File,
    #[cfg(test)]
    path: std::path::PathBuf,
}

impl Unsynced {
    /// Makes the content durable. The file's name is only durable once its folder is synced.
    pub(super) fn sync(self) -> io::Result<()> {
        #[cfg(test)]
        syncs(&self.path);
        self.file.sync_data()
    }
}

/// Writes a new file.
pub(super) fn write_new(path: &Path, content: &[u8]) -> io::Result<Unsynced> {
    write(File::create_new(path)?, path, content)
}

/// Writes and syncs a file, overwriting it if it exists.
pub(super) fn overwrite(path: &Path, content: &[u8]) -> io::Result<()> {
    write(File::create(path)?, path, content)?.sync()
}

fn write(mut file: File, path: &Path, content: &[u8]) -> io::Result<Unsynced> {
    let written = file.write_all(content);
    #[cfg(test)]
    changed(path, || Change::Written(path.to_owned(), content.to_owned()));
    #[cfg(not(test))]
    let _ = path;
    written.map(|()| Unsynced {
        file,
        #[cfg(test)]
        path: path.to_owned(),
    })
}

/// Copies the mode, owner and extended attributes of the replaced file to the new content, as far
/// as this process is permitted to. Does nothing if there is no file to replace, or if they already
/// match.
pub(super) fn inherit_permissions(replaced: &Path, content: &Path) -> io::Result<()> {
    let Ok(old) = fs::symlink_metadata(replaced) else { return Ok(()) };
    if !old.is_file() || !system::copy_permissions(replaced, &old, content)? {
        return Ok(());
    }
    system::sync_file(content)
}

/// Renames a file, replacing any existing target.
pub(super) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    #[cfg(test)]
    changed(to, || Change::Moved(from.to_owned(), to.to_owned()));
    Ok(())
}

/// Removes a file, if it exists.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    system::unless_missing(fs::remove_file(path))?;
    #[cfg(test)]
    changed(path, || Change::Removed(path.to_owned()));
    Ok(())
}

/// Removes a folder and its subfolders. Fails if any of them contains a file.
pub(super) fn remove_folders(path: &Path) -> io::Result<()> {
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            remove_folders(&entry.path())?;
        }
    }
    fs::remove_dir(path)?;
    #[cfg(test)]
    changed(path, || Change::Removed(path.to_owned()));
    Ok(())
}

/// Creates a folder. Fails with `AlreadyExists` if the path exists.
pub(super) fn create_folder(path: &Path) -> io::Result<()> {
    fs::create_dir(path)?;
    #[cfg(test)]
    changed(path, || Change::Folder(path.to_owned()));
    Ok(())
}

/// Creates a folder if it is missing, and makes its name durable.
pub(super) fn make_folder(path: &Path) -> io::Result<()> {
    match create_folder(path) {
        Ok(()) => path.parent().map_or(Ok(()), sync_folder),
        Err(error) if error.kind() == ErrorKind::AlreadyExists && path.is_dir() => Ok(()),
        Err(error) => Err(error),
    }
}

/// Syncs a folder's entries.
pub(super) fn sync_folder(path: &Path) -> io::Result<()> {
    #[cfg(test)]
    syncs(path);
    system::sync_folder(path)
}
