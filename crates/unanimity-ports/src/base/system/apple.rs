//! macOS-specific functions.

use std::ffi::CStr;
use std::fs::{self, File};
use std::io::{self, PipeReader};
use std::mem::MaybeUninit;
use std::os::fd::{FromRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use super::{Descriptor, FileStat};

/// Returns an identifier for the machine's current boot, or an empty string if unknown.
pub fn machine() -> String {
    let mut name = [0_u8; 64];
    let mut length = name.len();
    // SAFETY: the buffer has the given length, and no new value is set.
    let answer = unsafe {
        libc::sysctlbyname(
            c"kern.bootsessionuuid".as_ptr(),
            name.as_mut_ptr().cast(),
            &raw mut length,
            std::ptr::null_mut(),
            0,
        )
    };
    let name = CStr::from_bytes_until_nul(&name).ok().filter(|_| answer == 0);
    name.and_then(|name| name.to_str().ok()).unwrap_or_default().to_owned()
}

/// Returns the start time of a process in microseconds, or `None` if it is not running or is a
/// zombie. Fails if that cannot be determined.
pub fn start_of(process: u32) -> io::Result<Option<String>> {
    let Some(status) = status_of(process)? else { return Ok(None) };
    let started = format!("{}{:06}", status.pbi_start_tvsec, status.pbi_start_tvusec);
    Ok((status.pbi_status != libc::SZOMB).then_some(started))
}

/// Whether a process is stopped by a signal such as SIGSTOP. False if that cannot be determined.
pub fn is_stopped(process: u32) -> bool {
    status_of(process).is_ok_and(|status| status.is_some_and(|it| it.pbi_status == libc::SSTOP))
}

fn status_of(process: u32) -> io::Result<Option<libc::proc_bsdinfo>> {
    let Ok(id) = i32::try_from(process) else { return Ok(None) };
    let mut status = MaybeUninit::<libc::proc_bsdinfo>::zeroed();
    let size = i32::try_from(size_of_val(&status)).map_err(io::Error::other)?;
    // SAFETY: the buffer has the size that this query requires.
    let filled = unsafe {
        libc::proc_pidinfo(id, libc::PROC_PIDTBSDINFO, 0, status.as_mut_ptr().cast(), size)
    };
    if filled != size {
        let error = io::Error::last_os_error();
        return if error.raw_os_error() == Some(libc::ESRCH) { Ok(None) } else { Err(error) };
    }
    // SAFETY: the struct contains only integers, and has been filled in.
    Ok(Some(unsafe { status.assume_init() }))
}

/// Returns the process that has locked a file. Always `None`, because macOS does not report it.
pub fn holder_of(_file: &FileStat) -> Option<u32> {
    None
}

/// Returns a path to a folder. Unlike on Linux, it does not follow the folder if that is renamed.
pub fn open_folder(name: &Path) -> io::Result<(PathBuf, Option<File>)> {
    Ok((name.to_owned(), None))
}

/// Replaces an open file or socket with a harmless one, keeping its descriptor number in use.
///
/// # Safety
/// The descriptor must be open, and no code may rely on what it referred to.
pub unsafe fn replace_descriptor(descriptor: Descriptor, by: &PipeReader) -> io::Result<()> {
    // SAFETY: the caller guarantees that the descriptor is open, and it is not closed here.
    let old = unsafe { OwnedFd::from_raw_fd(descriptor) };
    let mut old = std::mem::ManuallyDrop::new(old);
    rustix::io::retry_on_intr(|| rustix::io::dup2(by, &mut old))?;
    Ok(rustix::io::fcntl_setfd(&*old, rustix::io::FdFlags::CLOEXEC)?)
}

/// A folder for sockets, whose paths have a lower length limit than file paths.
pub struct SocketFolder {
    path: PathBuf,
}

impl SocketFolder {
    /// Wraps an existing folder. A long path is replaced by a symbolic link in the user's temporary
    /// folder.
    pub fn of(folder: &Path) -> io::Result<Self> {
        if folder.as_os_str().len() <= super::SOCKET_FOLDER_MAX {
            return Ok(Self { path: folder.to_owned() });
        }
        let found = fs::metadata(folder)?;
        let own = rustix::process::geteuid().as_raw();
        let name = format!("unanimity-{own}-{:x}-{:x}", found.dev(), found.ino());
        let link = std::env::temp_dir().join(name);
        let is_right = || {
            fs::symlink_metadata(&link).is_ok_and(|link| link.uid() == own)
                && fs::read_link(&link).is_ok_and(|target| target == folder)
        };
        if !is_right() {
            // Remove any stale link to a deleted folder whose inode number has been reused.
            let _ = fs::remove_file(&link);
            match symlink(folder, &link) {
                Err(_) if is_right() => {}
                made => made?,
            }
        }
        Ok(Self { path: link })
    }

    /// A path to the folder, valid for the lifetime of this value.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Always returns false, so the caller writes the file instead. See the Linux version.
pub fn reserve(_file: &File, _bytes: u64) -> io::Result<bool> {
    Ok(false)
}
