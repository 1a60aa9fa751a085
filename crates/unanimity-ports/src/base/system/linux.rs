//! Linux-specific functions, which access processes and open folders through `/proc`.

use std::fs::{self, File};
use std::io::{self, PipeReader};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, Mode, OFlags};
use rustix::io::{DupFlags, Errno};
use rustix::process::{Pid, test_kill_process};

use super::{Descriptor, FileStat};

/// Returns an identifier for the machine's current boot and PID namespace, or an empty string if
/// unknown.
pub fn machine() -> String {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id");
    let namespace = fs::read_link("/proc/self/ns/pid");
    match (boot, namespace) {
        (Ok(boot), Ok(namespace)) => format!("{} {}", boot.trim(), namespace.display()),
        _ => String::new(),
    }
}

/// Returns the start time of a process in kernel ticks, or `None` if it is not running or is a
/// zombie. Fails if that cannot be determined.
pub fn start_of(process: u32) -> io::Result<Option<String>> {
    let status = match fs::read_to_string(format!("/proc/{process}/stat")) {
        Ok(status) => status,
        // `/proc` may hide other users' processes, but a null signal still finds them.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let id = i32::try_from(process).ok().and_then(Pid::from_raw);
            let is_gone = id.is_none_or(|id| test_kill_process(id) == Err(Errno::SRCH));
            return if is_gone { Ok(None) } else { Err(error) };
        }
        Err(error) if error.raw_os_error() == Some(libc::ESRCH) => return Ok(None),
        Err(error) => return Err(error),
    };
    let fields: Vec<&str> = after_name(&status).split_whitespace().collect();
    let is_over = matches!(fields.first(), Some(&("Z" | "X")));
    Ok(fields.get(19).filter(|_| !is_over).map(|ticks| (*ticks).to_owned()))
}

/// Whether a process is stopped by a signal such as SIGSTOP. False if that cannot be determined.
pub fn is_stopped(process: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
    matches!(after_name(&status).split_whitespace().next(), Some("T" | "t"))
}

const LOCK_LIST_READS: usize = 8;

/// Returns the process that holds a whole-file lock on this file. `None` if that cannot be
/// determined, for example because it runs in another container.
pub fn holder_of(file: &FileStat) -> Option<u32> {
    // The kernel lists one page of locks at a time, and skips a line if an earlier lock is released
    // in between. Large reads make that rare, and each attempt starts its pages at another line.
    (0..LOCK_LIST_READS).find_map(|attempt| {
        let (mut list, mut locks) = (File::open("/proc/locks").ok()?, Vec::new());
        let (mut buffer, mut size) = (vec![0; 1 << 16], 4096 - 500 * attempt);
        while let length @ 1.. = io::Read::read(&mut list, &mut buffer[..size]).ok()? {
            locks.extend_from_slice(&buffer[..length]);
            size = buffer.len();
        }
        holder_in(&String::from_utf8_lossy(&locks), file)
    })
}

fn holder_in(locks: &str, file: &FileStat) -> Option<u32> {
    let ending = format!(":{}", file.id.number);
    locks.lines().find_map(|line| {
        // `1: FLOCK ADVISORY WRITE <process> <device>:<file> 0 EOF`. A waiter's line has an arrow
        // before the lock type.
        let fields: Vec<&str> = line.split_whitespace().collect();
        let is_held = fields.get(1) == Some(&"FLOCK") && fields.get(5)?.ends_with(&ending);
        is_held.then(|| fields[4].parse().ok())?
    })
}

/// Returns a path that refers to this folder for as long as the file stays open, even if the folder
/// is renamed.
pub fn open_folder(name: &Path) -> io::Result<(PathBuf, Option<File>)> {
    let folder = File::open(name)?;
    let path = PathBuf::from(format!("/proc/self/fd/{}", folder.as_raw_fd()));
    // The fallback is safe, because without `/proc` no takeover from a stopped process happens
    // either.
    Ok((if path.is_dir() { path } else { name.to_owned() }, Some(folder)))
}

/// Returns the fields after the process name, which may itself contain any character.
fn after_name(status: &str) -> &str {
    status.rsplit_once(')').map_or("", |(_, fields)| fields)
}

/// Replaces an open file or socket with a harmless one, keeping its descriptor number in use.
///
/// # Safety
/// The descriptor must be open, and no code may rely on what it referred to.
pub unsafe fn replace_descriptor(descriptor: Descriptor, by: &PipeReader) -> io::Result<()> {
    // SAFETY: the caller guarantees that the descriptor is open, and it is not closed here.
    let old = unsafe { OwnedFd::from_raw_fd(descriptor) };
    let mut old = std::mem::ManuallyDrop::new(old);
    Ok(rustix::io::retry_on_intr(|| rustix::io::dup3(by, &mut old, DupFlags::CLOEXEC))?)
}

/// Returns how many of the bytes that were written to a TCP socket the peer has not acknowledged,
/// and how many of those have not even been sent.
#[cfg(target_os = "linux")]
pub fn send_queue(socket: &impl AsRawFd) -> io::Result<(i32, i32)> {
    const SIOCOUTQNSD: libc::Ioctl = 0x894B;
    let ask = |request: libc::Ioctl| {
        let mut bytes: libc::c_int = 0;
        // SAFETY: the descriptor is open, and both requests write one int.
        let result = unsafe { libc::ioctl(socket.as_raw_fd(), request, &raw mut bytes) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(bytes) }
    };
    Ok((ask(libc::TIOCOUTQ)?, ask(SIOCOUTQNSD)?))
}

/// A folder for sockets, whose paths have a lower length limit than file paths.
pub struct SocketFolder {
    path: PathBuf,
    /// An open descriptor, which provides a short path if the real one is too long.
    _opened: Option<OwnedFd>,
}

impl SocketFolder {
    /// Wraps an existing folder.
    pub fn of(folder: &Path) -> io::Result<Self> {
        if folder.as_os_str().len() <= super::SOCKET_FOLDER_MAX {
            return Ok(Self { path: folder.to_owned(), _opened: None });
        }
        let opened = rustix::fs::open(folder, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        let path = PathBuf::from(format!("/proc/self/fd/{}", opened.as_raw_fd()));
        Ok(Self { path, _opened: Some(opened) })
    }

    /// A path to the folder, valid for the lifetime of this value.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Preallocates a new file without writing it, so that it reads as zeros. Returns false if the file
/// system does not support this.
pub fn reserve(file: &File, bytes: u64) -> io::Result<bool> {
    match rustix::fs::fallocate(file, FallocateFlags::empty(), 0, bytes) {
        Ok(()) => Ok(true),
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(false),
        Err(error) => Err(error.into()),
    }
}
