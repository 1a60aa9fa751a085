//! Functions that are common to Linux and macOS.

use std::ffi::CString;
use std::fs::{self, File, Metadata, TryLockError};
use std::io;
pub use std::os::fd::{AsRawFd as HasDescriptor, RawFd as Descriptor};
pub use std::os::unix::fs::{FileExt, symlink as link_file};
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;

use rustix::fs::{Access, XattrFlags, access, getxattr, listxattr, setxattr};
use rustix::process::{Resource, Signal, geteuid, getpid, getrlimit, kill_process};
pub use tokio::net::unix::{ReadHalf as LocalReadHalf, WriteHalf as LocalWriteHalf};
pub use tokio::net::{UnixListener as LocalListener, UnixStream as LocalStream};

use super::{FileId, FileStat};

/// The Linux size limit for a file's list of extended attribute names, and for a single value.
const ATTRIBUTE_BYTES_MAX: usize = 1 << 16;

/// With less free space, a disk counts as full. A failed write may have freed a few blocks.
const FREE_BYTES_MIN: u64 = 256 << 10;

/// Opening a store needs several file descriptors at the same time.
const FREE_FILES_MIN: u64 = 8;

/// Whether file names that differ only in case usually refer to the same file.
pub const IGNORES_CASE: bool = cfg!(target_vendor = "apple");

/// The lock of one open file. Locking it again changes its mode, or else does nothing.
#[derive(Debug, Default)]
pub struct FileLock {}

impl FileLock {
    /// Blocks until the lock is acquired.
    pub fn lock(&self, file: &File) -> io::Result<()> {
        file.lock()
    }

    /// Takes the lock if it is free.
    pub fn try_lock(&self, file: &File) -> Result<(), TryLockError> {
        file.try_lock()
    }

    /// Takes the lock in shared mode, unless it is held exclusively.
    pub fn try_lock_shared(&self, file: &File) -> Result<(), TryLockError> {
        file.try_lock_shared()
    }

    /// Releases the lock, if it is held.
    pub fn unlock(&self, file: &File) -> io::Result<()> {
        file.unlock()
    }
}

/// Returns the metadata of the file at a path.
pub fn stat(path: &Path) -> io::Result<FileStat> {
    fs::metadata(path).map(|metadata| found(&metadata))
}

/// Returns the metadata of an open file.
pub fn fstat(file: &File) -> io::Result<FileStat> {
    file.metadata().map(|metadata| found(&metadata))
}

fn found(metadata: &Metadata) -> FileStat {
    let id = FileId { device: metadata.dev(), number: metadata.ino() };
    FileStat { id, length: metadata.len(), names: metadata.nlink() }
}

/// Whether the file system that has this file, or would have it, has practically no space left.
pub fn is_disk_full(path: &Path) -> bool {
    let folders = path.ancestors().chain([Path::new(".")]);
    let mut found = folders.filter_map(|folder| rustix::fs::statvfs(folder).ok());
    // A virtual file system has no blocks at all.
    found.next().is_some_and(|it| {
        it.f_blocks > 0 && it.f_bavail.saturating_mul(it.f_frsize) < FREE_BYTES_MIN
    })
}

/// Returns a hint to append to a failed open's error message, if this process is close to its open
/// file limit.
pub fn open_files_hint() -> String {
    let Some(limit) = getrlimit(Resource::Nofile).current else { return String::new() };
    // If no descriptor is free, reading this folder fails too.
    let open = fs::read_dir("/dev/fd").map_or(limit, |files| files.count() as u64);
    if open + FREE_FILES_MIN > limit {
        return format!(
            "; this process has {open} files open, and its limit is {limit}: close services \
             and stores that are no longer used, or raise the limit (ulimit -n)"
        );
    }
    String::new()
}

/// Syncs a folder's entries.
pub fn sync_folder(folder: &Path) -> io::Result<()> {
    File::open(folder)?.sync_all()
}

/// Syncs a file that was written through another handle.
pub fn sync_file(file: &Path) -> io::Result<()> {
    File::open(file)?.sync_all()
}

/// Checks that this process may create and rename files in a folder.
pub fn check_folder_writable(folder: &Path) -> io::Result<()> {
    Ok(access(folder, Access::WRITE_OK | Access::EXEC_OK)?)
}

/// Returns the reason why a file name is invalid on this platform, if any.
pub fn invalid_name_reason(_name: &str) -> Option<&'static str> {
    None
}

/// Whether a file is accessible only to its owner.
pub fn is_owner_only(file: &Metadata) -> bool {
    let of_others = file.mode() & 0o077;
    of_others == 0
}

/// Returns the owner of a symbolic link in this folder, if that is another user and the folder is
/// world-writable.
pub fn untrusted_link_owner(link: &Metadata, folder: &Metadata) -> Option<u32> {
    let own = geteuid().as_raw();
    let is_trusted = folder.mode() & 0o002 == 0 || [own, folder.uid()].contains(&link.uid());
    (!is_trusted).then(|| link.uid())
}

/// Copies the mode, owner and extended attributes from one file to another, as far as this process
/// is permitted to. Returns false if they already match.
pub fn copy_permissions(from: &Path, old: &Metadata, to: &Path) -> io::Result<bool> {
    let rights = |found: &Metadata| (found.mode() & 0o7777, found.uid(), found.gid());
    let attributes = attributes_of(from);
    if rights(old) == rights(&fs::metadata(to)?) && attributes.is_empty() {
        return Ok(false);
    }
    // Best effort: only root can change a file's owner, and some file systems have no extended
    // attributes.
    if chown(to, Some(old.uid()), Some(old.gid())).is_err() {
        let _ = chown(to, None, Some(old.gid()));
    }
    fs::set_permissions(to, old.permissions())?;
    for (name, value) in attributes {
        let _ = setxattr(to, name.as_c_str(), &value, XattrFlags::empty());
    }
    Ok(true)
}

/// The names and values of a file's extended attributes.
fn attributes_of(path: &Path) -> Vec<(CString, Vec<u8>)> {
    let mut names = vec![0; ATTRIBUTE_BYTES_MAX];
    let length = listxattr(path, names.as_mut_slice()).unwrap_or(0);
    let names = names[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty());
    let read = names.filter_map(|name| {
        let name = CString::new(name).ok()?;
        let mut value = vec![0; ATTRIBUTE_BYTES_MAX];
        let length = getxattr(path, name.as_c_str(), value.as_mut_slice()).ok()?;
        value.truncate(length);
        Some((name, value))
    });
    read.collect()
}

/// Returns the descriptor of an open file or socket.
pub fn descriptor_of(opened: &impl HasDescriptor) -> Descriptor {
    opened.as_raw_fd()
}

/// Registers handlers that run on the forking thread: before each fork, and after it in the parent
/// and the child. No interpreter code runs between them.
pub fn at_fork(before: extern "C" fn(), in_parent: extern "C" fn(), in_child: extern "C" fn()) {
    // SAFETY: the functions live as long as the process. The call only fails when out of memory, in
    // which case forks behave as they would without the handlers.
    unsafe { libc::pthread_atfork(Some(before), Some(in_parent), Some(in_child)) };
}

/// Stops this process until it receives SIGCONT. The calling thread does nothing more until then.
pub fn stop() {
    // SAFETY: this only sends a signal.
    unsafe { libc::raise(libc::SIGSTOP) };
}

/// Kills this process abruptly, like a power failure. No further code runs.
pub fn die() -> ! {
    let _ = kill_process(getpid(), Signal::KILL);
    // The signal cannot be caught. The abort is a fallback for systems that forbid sending it.
    std::process::abort()
}

/// Runs `work` with signals blocked, so that the threads which it starts never receive one.
pub fn without_signals<T>(work: impl FnOnce() -> T) -> T {
    // Those that a thread causes itself, and that of profilers.
    let own = [libc::SIGSEGV, libc::SIGBUS, libc::SIGILL, libc::SIGFPE, libc::SIGPROF];
    let (mut all, mut before) = (std::mem::MaybeUninit::uninit(), std::mem::MaybeUninit::uninit());
    // SAFETY: `sigfillset` and `pthread_sigmask` initialize the two sets, which outlive the calls.
    unsafe {
        libc::sigfillset(all.as_mut_ptr());
        for signal in own {
            libc::sigdelset(all.as_mut_ptr(), signal);
        }
        libc::pthread_sigmask(libc::SIG_BLOCK, all.as_ptr(), before.as_mut_ptr());
    }
    let result = work();
    // SAFETY: the call above has initialized the set.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, before.as_ptr(), std::ptr::null_mut()) };
    result
}
