//! Checks and persists the fencing tokens of all stores under one root, using a log in the metadata
//! folder.
//!
//! `<root>/.unanimity/fencing_tokens.log` has one line for each prepare that held locks: a
//! checksum, followed by the highest tokens per resource. See `protocol/fence.rs` for the rule. The
//! log is not tied to a journal, because services with different journals may share a lock manager
//! and a folder.
//!
//! Invariants: the log is only accessed under the root lock. A line is durable before any vote
//! depends on it. A torn last line was never relied on, but a corrupt line anywhere else is an
//! error. The file is neither created nor read unless there are tokens. It is compacted once most
//! of it is obsolete, which bounds its size at twice the number of resources above the floor, or
//! about a thousand entries.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process;
use std::sync::Mutex;

use super::disk::sync_folder;
use super::key::{METADATA_FOLDER, hash};
use super::root_lock::RootLock;
use crate::base::sync::lock;
use crate::base::system::{self, FileExt as _, unless_missing};
use crate::model::lock::{Fence, LockMode, ResourceId};
use crate::protocol::fence::{self, HighestTokens};
use crate::protocol::token_floor::TokenFloor;

const NAME: &str = "fencing_tokens.log";
/// The prefix of the temporary file used for compaction. Each process adds its own suffix.
const TEMPORARY_PREFIX: &str = "fencing_tokens.new";
/// A log with fewer entries than this is not compacted.
const COMPACT_ENTRIES_MIN: usize = 1024;

type RaisedTokens = BTreeMap<ResourceId, HighestTokens>;

/// The fencing token log of one root.
pub(super) struct FenceLog {
    folder: PathBuf,
    // Poisoning is harmless: a partial write is reread or truncated, as after a crash.
    cache: Mutex<CachedLog>,
}

/// The part of the log that has been read so far.
#[derive(Default)]
struct CachedLog {
    /// Kept open so that the inode number cannot be reused by another file.
    file: Option<File>,
    /// Whether the file's directory entry is durable.
    is_name_durable: bool,
    /// The length of the valid prefix, in bytes.
    length: u64,
    entries: usize,
    resources: BTreeMap<ResourceId, HighestTokens>,
}

impl FenceLog {
    /// Does not access the disk.
    pub(super) fn new(root: &Path) -> Self {
        Self { folder: root.join(METADATA_FOLDER), cache: Mutex::default() }
    }

    /// Checks the tokens, and returns the ones to persist if the transaction proceeds.
    pub(super) fn check(
        &self,
        _guard: &RootLock,
        fences: &[Fence],
    ) -> Result<RaisedTokens, String> {
        if fences.is_empty() {
            return Ok(RaisedTokens::new());
        }
        let mut cache = lock(&self.cache);
        let path = self.folder.join(NAME);
        cache.read(&path, &self.folder).map_err(|error| {
            format!("cannot read the fencing tokens in {}: {error}", path.display())
        })?;
        fence::check(fences, |resource| cache.resources.get(resource))
            .map_err(|refusal| refusal.to_string())
    }

    /// Durably writes the tokens that [`FenceLog::check`] returned. The lock must not have been
    /// released in between.
    pub(super) fn remember(&self, guard: &RootLock, raised: RaisedTokens) -> io::Result<()> {
        if raised.is_empty() {
            return Ok(());
        }
        let mut cache = lock(&self.cache);
        cache.append(&self.folder, &raised)?;
        cache.merge(raised);
        if cache.entries > COMPACT_ENTRIES_MIN.max(2 * cache.resources.len())
            && let Err(error) = cache.compact(guard, &self.folder)
        {
            let folder = self.folder.display();
            tracing::warn!(%folder, %error, "could not compact the fencing token log");
        }
        Ok(())
    }

    /// Raises a floor, and rewrites the log without the tokens of old keys.
    pub(super) fn raise_floor(&self, guard: &RootLock, floor: &TokenFloor) -> io::Result<()> {
        self.rewrite(guard, |resources| floor.apply(resources))
    }

    /// Implements `Participant::lower_tokens`.
    pub(super) fn lower_tokens(&self, guard: &RootLock, floor: &TokenFloor) -> io::Result<()> {
        self.rewrite(guard, |resources| {
            let is_key = |resource: &ResourceId| resource.as_str().starts_with(&floor.keys);
            let keys = resources.iter().filter(|(resource, _)| is_key(resource));
            let highest = keys.flat_map(|(_, it)| it.tokens()).map(|(_, token)| token).max();
            let floors = floor.floors();
            for (resource, memory) in resources {
                if is_key(resource) || *resource == floor.resource {
                    for (mode, token) in std::mem::take(memory).tokens() {
                        memory.raise(mode, token.min(floor.token));
                    }
                } else if resource.as_str().starts_with(&floors) {
                    memory.raise(LockMode::Exclusive, highest.unwrap_or(0));
                }
            }
        })
    }

    fn rewrite(&self, guard: &RootLock, change: impl FnOnce(&mut RaisedTokens)) -> io::Result<()> {
        let mut cache = lock(&self.cache);
        cache.read(&self.folder.join(NAME), &self.folder)?;
        if cache.file.is_none() {
            return Ok(());
        }
        change(&mut cache.resources);
        let written = cache.compact(guard, &self.folder);
        written.inspect_err(|_| *cache = CachedLog::default())
    }

    /// Replaces the file with a copy that no stopped process has open.
    pub(super) fn renew(&self, guard: &RootLock) -> io::Result<()> {
        for entry in fs::read_dir(&self.folder)? {
            let entry = entry?;
            // Otherwise the stopped process could still rename it over the log.
            if entry.file_name().to_string_lossy().starts_with(TEMPORARY_PREFIX) {
                unless_missing(fs::remove_file(entry.path()))?;
            }
        }
        let mut cache = lock(&self.cache);
        cache.read(&self.folder.join(NAME), &self.folder)?;
        if cache.file.is_some() { cache.compact(guard, &self.folder) } else { Ok(()) }
    }
}

impl CachedLog {
    /// Reads the lines that other processes have appended.
    fn read(&mut self, path: &Path, folder: &Path) -> io::Result<()> {
        let there = unless_missing(system::stat(path))?;
        let known = self.file.as_ref().map(system::fstat).transpose()?;
        let length = there.map_or(0, |found| found.length);
        if known.map(|found| found.id) != there.map(|found| found.id) || length < self.length {
            *self = Self::default();
        }
        if there.is_some() && self.file.is_none() {
            self.file = Some(File::options().read(true).write(true).open(path)?);
        }
        if let Some(file) = self.file.as_ref().filter(|_| length > self.length) {
            let missing = usize::try_from(length - self.length).map_err(io::Error::other)?;
            let mut bytes = vec![0; missing];
            file.read_exact_at(&mut bytes, self.length)?;
            // The writer may have died before it synced the line.
            file.sync_data()?;
            self.take(&bytes)?;
        }
        if self.file.is_some() && !self.is_name_durable {
            self.make_name_durable(folder)?;
        }
        Ok(())
    }

    fn make_name_durable(&mut self, folder: &Path) -> io::Result<()> {
        self.is_name_durable = false;
        sync_folder(folder)?;
        self.is_name_durable = true;
        Ok(())
    }

    /// Parses the complete lines, ignoring a torn line at the end.
    fn take(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while let Some(end) = bytes.iter().position(|byte| *byte == b'\n') {
            let (line, rest) = (&bytes[..end], &bytes[end + 1..]);
            match decode(line) {
                Some(raised) => self.merge(raised?),
                None if rest.is_empty() => break,
                None => {
                    let message = format!("the file is corrupt after byte {}", self.length);
                    return Err(io::Error::new(ErrorKind::InvalidData, message));
                }
            }
            self.length += end as u64 + 1;
            bytes = rest;
        }
        Ok(())
    }

    fn merge(&mut self, raised: RaisedTokens) {
        self.entries += raised.len();
        for (resource, memory) in raised {
            self.resources.entry(resource).or_default().raise_all(&memory);
        }
    }

    fn append(&mut self, folder: &Path, raised: &RaisedTokens) -> io::Result<()> {
        let line = encode(raised);
        if self.file.is_none() {
            let path = folder.join(NAME);
            let file = File::options().read(true).write(true).create_new(true).open(path)?;
            self.file = Some(file);
        }
        if !self.is_name_durable {
            self.make_name_durable(folder)?;
        }
        let Some(file) = &self.file else { return Ok(()) };
        if file.metadata()?.len() > self.length {
            file.set_len(self.length)?;
        }
        let written =
            file.write_all_at(line.as_bytes(), self.length).and_then(|()| file.sync_data());
        if written.is_err() {
            // If this fails too, the next append truncates a partial line. A complete line raises
            // the tokens too early, which is safe.
            let _ = file.set_len(self.length);
        }
        written?;
        self.length += line.len() as u64;
        Ok(())
    }

    /// Compacts the log: writes one line per resource to a new file, which replaces the old one.
    fn compact(&mut self, guard: &RootLock, folder: &Path) -> io::Result<()> {
        let mut text = String::new();
        for (resource, memory) in &self.resources {
            text.push_str(&encode(&RaisedTokens::from([(resource.clone(), memory.clone())])));
        }
        let (path, unfinished) =
            (folder.join(NAME), folder.join(format!("{TEMPORARY_PREFIX}{}", process::id())));
        let mut options = File::options();
        let file = options.read(true).write(true).create(true).truncate(true).open(&unfinished)?;
        file.write_all_at(text.as_bytes(), 0)?;
        file.sync_all()?;
        guard.check()?;
        fs::rename(&unfinished, &path)?;
        self.file = Some(file);
        self.length = text.len() as u64;
        self.entries = self.resources.len();
        // A crash before this sync restores the old file, which rejects the same writers.
        self.make_name_durable(folder)
    }
}

fn encode(raised: &RaisedTokens) -> String {
    let json = serde_json::to_string(raised).expect("names and numbers are serializable");
    format!("{:032x} {json}\n", hash(json.as_bytes()))
}

/// Parses a line. Returns `None` if it is torn.
fn decode(line: &[u8]) -> Option<io::Result<RaisedTokens>> {
    let (sum, json) = std::str::from_utf8(line).ok()?.split_once(' ')?;
    if sum != format!("{:032x}", hash(json.as_bytes())) {
        return None;
    }
    let unknown = |error| {
        let message = format!("the file contains a line that this version cannot parse: {error}");
        io::Error::new(ErrorKind::InvalidData, message)
    };
    Some(serde_json::from_str(json).map_err(unknown))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::participants::files::staging::StagingArea;
    use crate::participants::test_kit::{cluster, store_name};

    struct Root {
        folder: tempfile::TempDir,
        area: StagingArea,
    }

    impl Root {
        fn new() -> Self {
            let folder = tempfile::TempDir::new().unwrap();
            let area = StagingArea::open(folder.path(), &cluster(), &store_name()).unwrap();
            Self { folder, area }
        }

        fn path(&self) -> PathBuf {
            self.folder.path().join(METADATA_FOLDER).join(NAME)
        }

        fn log(&self) -> FenceLog {
            FenceLog::new(self.folder.path())
        }

        fn show(&self, log: &FenceLog, resource: &str, token: u64) -> Result<(), String> {
            let resource = ResourceId::new(resource).unwrap();
            let guard = self.area.lock().unwrap();
            let raised =
                log.check(&guard, &[Fence { resource, mode: LockMode::Exclusive, token }])?;
            log.remember(&guard, raised).map_err(|error| error.to_string())
        }
    }

    #[test]
    fn two_that_write_in_turn_see_each_others_tokens() {
        let root = Root::new();
        let (one, other) = (root.log(), root.log());
        for token in 1..=10 {
            let (writer, reader) = if token % 2 == 0 { (&one, &other) } else { (&other, &one) };
            root.show(writer, "a\nb", 2 * token).unwrap();
            assert!(root.show(reader, "a\nb", 2 * token - 1).unwrap_err().contains("was lost"));
        }
    }

    #[test]
    fn a_torn_last_line_is_cut_off_and_a_damaged_one_before_it_is_an_error() {
        let root = Root::new();
        root.show(&root.log(), "a", 7).unwrap();
        let whole = fs::read(root.path()).unwrap();
        for torn in [&whole[..whole.len() - 1], &whole[..5], b"\0\0\0\0", b"\0\0\n"] {
            fs::write(root.path(), [&whole[..], torn].concat()).unwrap();
            let log = root.log();
            assert!(root.show(&log, "a", 6).is_err());
            root.show(&log, "b", 1).unwrap();
            assert!(root.show(&root.log(), "a", 6).unwrap_err().contains("was lost"));
            assert_eq!(fs::read_to_string(root.path()).unwrap().lines().count(), 2);
        }
        fs::write(root.path(), [b"what\n", &whole[..]].concat()).unwrap();
        let reason = root.show(&root.log(), "a", 9).unwrap_err();
        assert!(reason.contains("corrupt after byte 0") && reason.contains(NAME), "{reason}");
    }

    #[test]
    fn the_log_is_written_anew_before_it_is_long_and_forgets_nothing() {
        let root = Root::new();
        let (log, idle) = (root.log(), root.log());
        root.show(&idle, "rare", 5).unwrap();
        let mut longest = 0;
        for token in 1..=2_500 {
            root.show(&log, "hot", token).unwrap();
            if token % crate::base::seed::sized(25, 1) == 0 {
                longest = longest.max(fs::read_to_string(root.path()).unwrap().lines().count());
            }
        }
        assert!(longest <= COMPACT_ENTRIES_MIN + 1, "{longest}");
        for late in [&log, &idle, &root.log()] {
            assert!(root.show(late, "rare", 4).is_err() && root.show(late, "hot", 2_499).is_err());
        }
    }
}
