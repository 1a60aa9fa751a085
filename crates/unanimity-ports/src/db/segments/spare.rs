//! Preallocates the next segment as a zero-filled file. Syncing a preallocated file costs half as
//! much as syncing a growing one, because no metadata changes.
//!
//! Invariant: a spare segment is complete and on disk before it receives a record.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use super::faults;
use crate::base::sync::lock;
use crate::base::system;
use crate::db::private;

/// The number of bytes written per sync. A concurrent sync of the log waits for one chunk rather
/// than the entire file.
const CHUNK_BYTES: usize = 256 << 10;
/// The name prefix of spare segments.
pub(super) const PREFIX: &str = "spare-";

/// A zero-filled file with a unique name.
pub(super) struct ZeroedFile {
    pub(super) file: File,
    pub(super) name: TemporaryName,
    pub(super) bytes: u64,
}

/// Removes its file when dropped, unless the file was renamed.
pub(super) struct TemporaryName(Option<PathBuf>);

impl TemporaryName {
    pub(super) fn rename(mut self, to: &Path) -> io::Result<()> {
        if let Some(path) = &self.0 {
            fs::rename(path, to)?;
        }
        self.0 = None;
        Ok(())
    }
}

impl Drop for TemporaryName {
    fn drop(&mut self) {
        if let Some(path) = &self.0 {
            // A leftover file is removed the next time the log is opened.
            let _ = fs::remove_file(path);
        }
    }
}

/// A job that may run on any thread.
pub type SpareJob = Box<dyn FnOnce() + Send>;

/// Keeps one spare segment ready. The log's owner runs the job that creates it.
pub(super) struct SpareSegments {
    folder: PathBuf,
    // Locked only to add or take a spare segment.
    ready: Arc<Mutex<Option<ZeroedFile>>>,
}

impl SpareSegments {
    pub(super) fn new(folder: &Path) -> Self {
        Self { folder: folder.to_owned(), ready: Arc::default() }
    }

    /// Returns the job that creates the next spare segment.
    pub(super) fn job(&self, bytes: u64) -> SpareJob {
        let (folder, ready) = (self.folder.clone(), Arc::downgrade(&self.ready));
        Box::new(move || {
            // An error such as a full disk is reported later, when the segment is needed.
            if let Ok(zeroed) = make(&folder, bytes, Syncs::EachChunk)
                && let Some(ready) = ready.upgrade()
            {
                *lock(&ready) = Some(zeroed);
            }
        })
    }

    /// Takes a spare segment of at least `bytes` bytes, or creates one. `is_for_one_write` says
    /// whether a single write will fill it.
    pub(super) fn take(&self, bytes: u64, is_for_one_write: bool) -> io::Result<ZeroedFile> {
        let ready = lock(&self.ready).take().filter(|zeroed| zeroed.bytes >= bytes);
        let syncs = if is_for_one_write { Syncs::WithContent } else { Syncs::Once };
        ready.map_or_else(|| make(&self.folder, bytes, syncs), Ok)
    }
}

/// When a zero-filled file is synced.
#[derive(Clone, Copy, PartialEq)]
enum Syncs {
    /// After each chunk, because the log is syncing its own records concurrently.
    EachChunk,
    /// Once, with its header, because the log is waiting for the file.
    Once,
    /// With the record that fills it. Writing zeros first would be wasted work.
    WithContent,
}

fn make(folder: &Path, bytes: u64, syncs: Syncs) -> io::Result<ZeroedFile> {
    create_with(folder, bytes, |file| fill(file, bytes, syncs))
}

/// Creates a uniquely named file of `bytes` bytes, whose contents `fill` writes.
pub(super) fn create_with(
    folder: &Path,
    bytes: u64,
    fill: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<ZeroedFile> {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let number = COUNT.fetch_add(1, Ordering::Relaxed);
    let path = folder.join(format!("{PREFIX}{}-{number}", std::process::id()));
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(true);
    faults::check()?;
    let mut file = private::open(&path, Some(folder), &options)?;
    let name = TemporaryName(Some(path));
    faults::check()?;
    fill(&mut file)?;
    Ok(ZeroedFile { file, name, bytes })
}

fn fill(file: &mut File, bytes: u64, syncs: Syncs) -> io::Result<()> {
    if syncs == Syncs::WithContent && system::reserve(file, bytes)? {
        return Ok(());
    }
    let zeros = vec![0; CHUNK_BYTES];
    let mut left = bytes;
    while left > 0 {
        let part = usize::try_from(left).unwrap_or(CHUNK_BYTES).min(CHUNK_BYTES);
        file.write_all(&zeros[..part])?;
        if syncs == Syncs::EachChunk {
            file.sync_data()?;
        }
        left -= part as u64;
    }
    if syncs == Syncs::EachChunk {
        file.sync_all()?;
    }
    Ok(())
}
