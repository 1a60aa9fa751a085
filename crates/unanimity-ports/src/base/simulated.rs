//! Simulated parts of the machine for tests: random numbers, the wall clock, and the disk cache.
//!
//! They only apply to a thread that has called [`begin`]. Other threads use the real ones.
//! `simulated_cluster` runs the simulation. On Linux, hashed collections and tokio's `select!` take
//! their random seeds from the C library's `getrandom`, which this file replaces. Files are real,
//! but unsynced writes can be undone to simulate a power failure. Invariant: on a single thread of
//! a new process, the same seed produces the same numbers.

use std::cell::RefCell;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::Duration;

use crate::model::time::Timestamp;

/// The unit in which a disk atomically keeps or loses a write.
const SECTOR_BYTES: usize = 512;

/// A disk or log fault that a test injects to verify that it is detected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flaw {
    /// A sync returns without writing anything to disk.
    NoSync,
    /// The log does not store the node's vote.
    VoteNotWritten,
}

/// A write that has not reached the disk yet.
struct Unsynced {
    file: File,
    inode: u64,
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
pub(crate) fn begin(seed: u64, flaw: Option<Flaw>) {
    let (wall, sync_millis, unsynced) = (Timestamp(1), (1, 1), Vec::new());
    let run = Run { random_state: seed, wall, sync_millis, flaw, unsynced };
    RUN.with(|current| *current.borrow_mut() = Some(run));
}

pub(crate) fn is_on() -> bool {
    with(|_| ()).is_some()
}

pub(crate) fn has(flaw: Flaw) -> bool {
    with(|run| run.flaw == Some(flaw)) == Some(true)
}

/// Switches to another simulated process, with its wall clock and its range of sync latencies in
/// milliseconds.
pub(crate) fn switch_process(wall: Timestamp, sync_millis: (u64, u64)) {
    with(|run| (run.wall, run.sync_millis) = (wall, sync_millis));
}

pub(crate) fn wall_clock() -> Option<Timestamp> {
    with(|run| run.wall)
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
pub(crate) fn segment_sizes() -> Option<(u64, u64)> {
    is_on().then_some((64 << 10, 128 << 10))
}

/// Fills `bytes` with the run's random numbers. Returns false outside a simulation.
pub(crate) fn fill(bytes: &mut [u8]) -> bool {
    let filled = with(|run| {
        for part in bytes.chunks_mut(8) {
            part.copy_from_slice(&draw(run).to_le_bytes()[..part.len()]);
        }
    });
    filled.is_some()
}

/// How long the next sync takes.
pub(crate) fn sync_time() -> Duration {
    let millis =
        with(|run| run.sync_millis.0 + draw(run) % (run.sync_millis.1 - run.sync_millis.0 + 1));
    Duration::from_millis(millis.unwrap_or(0))
}

/// Writes, and saves the previous content so that a power failure can restore it. `None` outside a
/// simulation.
pub(crate) fn write(file: &File, at: u64, bytes: &[u8]) -> Option<io::Result<()>> {
    is_on().then(|| {
        let mut before = vec![0; bytes.len()];
        file.read_exact_at(&mut before, at)?;
        file.write_all_at(bytes, at)?;
        let (copy, inode) = (file.try_clone()?, file.metadata()?.ino());
        let after = bytes.to_vec();
        let write = Unsynced { file: copy, inode, at, before, after };
        with(|run| run.unsynced.push(write));
        Ok(())
    })
}

/// Makes a file's writes durable. `None` outside a simulation.
pub(crate) fn sync(file: &File) -> Option<io::Result<()>> {
    is_on().then(|| {
        let inode = file.metadata()?.ino();
        if !has(Flaw::NoSync) {
            with(|run| run.unsynced.retain(|write| write.inode != inode));
        }
        Ok(())
    })
}

/// Simulates a power failure for the files in `folder`. A random unsynced write is torn, all later
/// ones are lost, and all earlier ones survive.
pub(crate) fn lose_unsynced(folder: &Path) -> io::Result<usize> {
    let mut inodes = Vec::new();
    for entry in fs::read_dir(folder)? {
        inodes.push(entry?.metadata()?.ino());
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

/// Replaces the C library's function, so that a simulated thread gets its run's random numbers.
///
/// # Safety
/// `buffer` must have room for `length` bytes, as with the C library's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: u32) -> isize {
    if length == 0 {
        return 0;
    }
    // SAFETY: the caller guarantees the length, and exclusive access to the bytes.
    let bytes = unsafe { std::slice::from_raw_parts_mut(buffer, length) };
    if !fill(bytes) && File::open("/dev/urandom").and_then(|file| read(file, bytes)).is_err() {
        return -1;
    }
    isize::try_from(length).unwrap_or(-1)
}

fn read(mut file: File, bytes: &mut [u8]) -> io::Result<()> {
    io::Read::read_exact(&mut file, bytes)
}
