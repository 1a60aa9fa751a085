//! Simulated parts of the machine for tests: random numbers, the wall clock, and the disk cache.
//!
//! They only apply to a thread that has called [`begin`]. Other threads use the real ones.
//! `tests/simulation` runs the simulation. Files are real, but unsynced writes can be undone to
//! simulate a power failure. Invariants: on a single thread of a new process, the same seed
//! produces the same numbers. Without debug assertions, [`is_on`] is the constant `false`, so a
//! release contains none of the hooks.

use std::cell::RefCell;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::Duration;

use super::system::{FileExt as _, FileId, fstat, stat};
use crate::model::time::Timestamp;

const HAS_HOOKS: bool = cfg!(debug_assertions);

/// The unit in which a disk atomically keeps or loses a write.
const SECTOR_BYTES: usize = 512;

/// A disk or log fault that a test injects to verify that it is detected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    /// A sync returns without writing anything to disk.
    NoSync,
    /// The log does not store the node's vote.
    VoteNotWritten,
}

/// A write that has not reached the disk yet.
struct Unsynced {
    file: File,
    inode: FileId,
    at: u64,
    before: Vec<u8>,
    after: Vec<u8>,
}

struct Run {
    random_state: u64,
    wall: Timestamp,
    sync_millis: (u64, u64),
    flaw: Option<Flaw>,
    unsynced: Vec<Unsynced>,
}

thread_local! {
    static RUN: RefCell<Option<Run>> = const { RefCell::new(None) };
}

fn with<T>(work: impl FnOnce(&mut Run) -> T) -> Option<T> {
    // The thread-local is unavailable while the thread is exiting.
    RUN.try_with(|run| run.try_borrow_mut().ok().and_then(|mut run| run.as_mut().map(work)))
        .ok()
        .flatten()
}

/// Starts the simulation on this thread.
#[expect(clippy::assertions_on_constants, reason = "other tests must build for a release")]
pub fn begin(seed: u64, flaw: Option<Flaw>) {
    assert!(HAS_HOOKS, "a simulation needs debug assertions; build it without --release");
    let (wall, sync_millis, unsynced) = (Timestamp(1), (1, 1), Vec::new());
    let run = Run { random_state: seed, wall, sync_millis, flaw, unsynced };
    RUN.with(|current| *current.borrow_mut() = Some(run));
}

#[inline]
pub fn is_on() -> bool {
    HAS_HOOKS && with(|_| ()).is_some()
}

#[inline]
pub fn has(flaw: Flaw) -> bool {
    is_on() && with(|run| run.flaw == Some(flaw)) == Some(true)
}

/// Switches to another simulated process, with its wall clock and its range of sync latencies in
/// milliseconds.
pub fn switch_process(wall: Timestamp, sync_millis: (u64, u64)) {
    with(|run| (run.wall, run.sync_millis) = (wall, sync_millis));
}

#[inline]
pub fn wall_clock() -> Option<Timestamp> {
    if HAS_HOOKS { with(|run| run.wall) } else { None }
}

/// Returns the run's next random number (`SplitMix64`; Steele, Lea, Flood 2014).
fn draw(run: &mut Run) -> u64 {
    run.random_state = run.random_state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut mixed = run.random_state;
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// Returns log segment sizes that are small enough for a short run to fill several. `None` outside
/// a simulation.
#[inline]
pub fn segment_sizes() -> Option<(u64, u64)> {
    is_on().then_some((64 << 10, 128 << 10))
}

/// Fills `bytes` with the run's random numbers. Returns false outside a simulation.
pub fn fill(bytes: &mut [u8]) -> bool {
    let filled = with(|run| {
        for part in bytes.chunks_mut(8) {
            part.copy_from_slice(&draw(run).to_le_bytes()[..part.len()]);
        }
    });
    filled.is_some()
}

/// How long the next sync takes.
pub fn sync_time() -> Duration {
    let millis =
        with(|run| run.sync_millis.0 + draw(run) % (run.sync_millis.1 - run.sync_millis.0 + 1));
    Duration::from_millis(millis.unwrap_or(0))
}

/// Writes, and saves the previous content so that a power failure can restore it. `None` outside a
/// simulation.
#[inline]
pub fn write(file: &File, at: u64, bytes: &[u8]) -> Option<io::Result<()>> {
    is_on().then(|| {
        let mut before = vec![0; bytes.len()];
        file.read_exact_at(&mut before, at)?;
        file.write_all_at(bytes, at)?;
        let (copy, inode) = (file.try_clone()?, fstat(file)?.id);
        let after = bytes.to_vec();
        let write = Unsynced { file: copy, inode, at, before, after };
        with(|run| run.unsynced.push(write));
        Ok(())
    })
}

/// Makes a file's writes durable. `None` outside a simulation.
#[inline]
pub fn sync(file: &File) -> Option<io::Result<()>> {
    is_on().then(|| {
        let inode = fstat(file)?.id;
        if !has(Flaw::NoSync) {
            with(|run| run.unsynced.retain(|write| write.inode != inode));
        }
        Ok(())
    })
}

/// Simulates a power failure for the files in `folder`. A random unsynced write is torn, all later
/// ones are lost, and all earlier ones survive.
pub fn lose_unsynced(folder: &Path) -> io::Result<usize> {
    let mut inodes = Vec::new();
    for entry in fs::read_dir(folder)? {
        inodes.push(stat(&entry?.path())?.id);
    }
    let lost = with(|run| {
        let all = std::mem::take(&mut run.unsynced);
        let (writes, others) =
            all.into_iter().partition(|write: &Unsynced| inodes.contains(&write.inode));
        run.unsynced = others;
        let writes: Vec<Unsynced> = writes;
        let cut = usize::try_from(draw(run) % (writes.len() as u64 + 1)).unwrap_or(0);
        let torn = draw(run);
        for write in writes[cut..].iter().rev() {
            write.file.write_all_at(&write.before, write.at)?;
        }
        if let Some(write) = writes.get(cut) {
            tear(write, torn)?;
        }
        Ok(writes.len() - cut)
    });
    lost.unwrap_or(Ok(0))
}

/// Applies a random subset of a write's sectors.
fn tear(write: &Unsynced, random: u64) -> io::Result<()> {
    let mut at = write.at;
    let mut rest = write.after.as_slice();
    let mut random = random;
    while !rest.is_empty() {
        let in_sector = SECTOR_BYTES - usize::try_from(at).unwrap_or(0) % SECTOR_BYTES;
        let (part, others) = rest.split_at(in_sector.min(rest.len()));
        if random.is_multiple_of(4) {
            write.file.write_all_at(part, at)?;
        }
        (at, rest, random) = (at + part.len() as u64, others, random.rotate_right(2));
    }
    Ok(())
}
