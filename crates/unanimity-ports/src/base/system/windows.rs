//! The Windows equivalents of the Unix functions.
//!
//! Windows has no fork, and a file inherits its permissions from its folder.

use std::fs::{self, File, Metadata};
use std::io::{self, PipeReader};
pub use std::os::windows::fs::symlink_file as link_file;
use std::os::windows::fs::{FileExt as WindowsFile, OpenOptionsExt};
use std::path::{Path, PathBuf};

use winapi_util::{Handle, file::information};
use windows_sys::Win32::Foundation::{ERROR_INVALID_FUNCTION, ERROR_NOT_SUPPORTED};
use windows_sys::Win32::Storage::FileSystem::{
    FILE_APPEND_DATA, FILE_FLAG_BACKUP_SEMANTICS, FILE_FLAG_DELETE_ON_CLOSE,
};
use windows_sys::Win32::System::Threading::{GetCurrentProcess, TerminateProcess};

use super::{FileId, FileStat};

mod lock;
mod pipe;

pub use lock::FileLock;
pub use pipe::{LocalListener, LocalReadHalf, LocalStream, LocalWriteHalf};

/// A placeholder for the descriptor of a file or socket that a forked child would have to close.
pub type Descriptor = ();

/// A type that has a descriptor.
pub trait HasDescriptor {}

impl<T> HasDescriptor for T {}

/// Returns an empty string, because Windows has no open file limit.
pub fn open_files_hint() -> String {
    String::new()
}

/// Names that are reserved for devices, in any folder and with any extension.
const DEVICES: [&str; 6] = ["con", "prn", "aux", "nul", "conin$", "conout$"];

/// Positional reads and writes, as on Unix.
pub trait FileExt {
    /// Reads up to the buffer's length.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Writes up to the buffer's length.
    fn write_at(&self, buffer: &[u8], offset: u64) -> io::Result<usize>;

    /// Fills the buffer.
    fn read_exact_at(&self, mut buffer: &mut [u8], mut offset: u64) -> io::Result<()> {
        while !buffer.is_empty() {
            match self.read_at(buffer, offset) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(length) => (buffer, offset) = (&mut buffer[length..], offset + length as u64),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Writes the entire buffer.
    fn write_all_at(&self, mut buffer: &[u8], mut offset: u64) -> io::Result<()> {
        while !buffer.is_empty() {
            match self.write_at(buffer, offset) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(length) => (buffer, offset) = (&buffer[length..], offset + length as u64),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl FileExt for File {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.seek_read(buffer, offset)
    }

    fn write_at(&self, buffer: &[u8], offset: u64) -> io::Result<usize> {
        self.seek_write(buffer, offset)
    }
}

/// Returns the metadata of the file at a path.
pub fn stat(path: &Path) -> io::Result<FileStat> {
    found(&information(Handle::from_path_any(path)?)?)
}

/// Returns the metadata of an open file.
pub fn fstat(file: &File) -> io::Result<FileStat> {
    found(&information(file)?)
}

fn found(about: &winapi_util::file::Information) -> io::Result<FileStat> {
    let id = FileId { device: about.volume_serial_number(), number: about.file_index() };
    Ok(FileStat { id, length: about.file_size(), names: about.number_of_links() })
}

/// Syncs a folder's entries, as far as its file system supports that.
pub fn sync_folder(folder: &Path) -> io::Result<()> {
    let mut options = File::options();
    // Flushing needs a right to write, and this is the one that users have in the root of a drive.
    options.access_mode(FILE_APPEND_DATA).custom_flags(FILE_FLAG_BACKUP_SEMANTICS);
    let unsupported =
        [ERROR_INVALID_FUNCTION, ERROR_NOT_SUPPORTED].map(|it| Some(it.cast_signed()));
    match options.open(folder)?.sync_all() {
        Err(error) if unsupported.contains(&error.raw_os_error()) => Ok(()),
        synced => synced,
    }
}

/// Whether file names that differ only in case usually refer to the same file.
pub const IGNORES_CASE: bool = true;

/// Syncs a file that was written through another handle.
pub fn sync_file(file: &Path) -> io::Result<()> {
    File::options().write(true).open(file)?.sync_all()
}

/// Checks that this process may create files in a folder, by creating one that is deleted on close.
pub fn check_folder_writable(folder: &Path) -> io::Result<()> {
    let name = format!(".unanimity-{}-{:?}", std::process::id(), std::thread::current().id());
    let mut options = File::options();
    options.write(true).create(true).truncate(false).custom_flags(FILE_FLAG_DELETE_ON_CLOSE);
    options.open(folder.join(name)).map(drop)
}

/// Returns the reason why a file name is invalid on this platform, if any.
pub fn invalid_name_reason(name: &str) -> Option<&'static str> {
    if name.contains(['\\', ':', '*', '?', '"', '<', '>', '|']) || name.contains(char::is_control) {
        return Some("contains a character that Windows does not allow in file names");
    }
    if name.ends_with(['.', ' ']) {
        return Some("ends with a dot or a space, which Windows would remove");
    }
    let stem = name.split('.').next().unwrap_or_default().trim_end().to_lowercase();
    let port = stem.strip_prefix("com").or_else(|| stem.strip_prefix("lpt"));
    let is_digit = |number: &str| number.chars().count() == 1 && number.contains(char::is_numeric);
    let is_port = port.is_some_and(is_digit);
    (is_port || DEVICES.contains(&stem.as_str())).then_some("is a reserved device name on Windows")
}

/// Whether a file is accessible only to its owner. Always true, because on Windows that depends on
/// its folder.
pub fn is_owner_only(_file: &Metadata) -> bool {
    true
}

/// Always `None`, because only administrators can create symbolic links on Windows.
pub fn untrusted_link_owner(_link: &Metadata, _folder: &Metadata) -> Option<u32> {
    None
}

/// Does nothing and returns false, because a file inherits its permissions from its folder.
pub fn copy_permissions(_from: &Path, _old: &Metadata, _to: &Path) -> io::Result<bool> {
    Ok(false)
}

/// Does nothing, because Windows has no fork.
pub fn descriptor_of(_opened: &impl HasDescriptor) -> Descriptor {}

/// Never called, because Windows has no fork.
///
/// # Safety
/// As on Unix.
pub unsafe fn replace_descriptor(_descriptor: Descriptor, _by: &PipeReader) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Does nothing, because Windows has no fork.
pub fn at_fork(_: extern "C" fn(), _: extern "C" fn(), _: extern "C" fn()) {}

/// Does nothing, because Windows has no signal that stops a process.
pub fn stop() {}

/// Kills this process abruptly, like a power failure. No further code runs.
pub fn die() -> ! {
    // SAFETY: the handle of the current process is always valid.
    unsafe { TerminateProcess(GetCurrentProcess(), 9) };
    // Only a fallback, because it starts Windows Error Reporting.
    std::process::abort()
}

/// Always unknown on Windows, so that no process is ever assumed to have exited.
pub fn machine() -> String {
    String::new()
}

/// Always fails, because this cannot be determined on Windows.
pub fn start_of(_process: u32) -> io::Result<Option<String>> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Whether a process is stopped. Always false, because Windows does not report it.
pub fn is_stopped(_process: u32) -> bool {
    false
}

/// Returns the process that has locked a file. Always `None`, because Windows does not report it.
pub fn holder_of(_file: &FileStat) -> Option<u32> {
    None
}

/// Returns a path to a folder. Unlike on Linux, it does not follow the folder if that is renamed.
pub fn open_folder(name: &Path) -> io::Result<(PathBuf, Option<File>)> {
    Ok((name.to_owned(), None))
}

/// A folder for sockets. On Windows, the folder is only used to derive their names.
pub struct SocketFolder {
    path: PathBuf,
}

impl SocketFolder {
    /// Wraps an existing folder.
    pub fn of(folder: &Path) -> io::Result<Self> {
        fs::canonicalize(folder).map(|path| Self { path })
    }

    /// The path to the folder.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Always returns false, so the caller writes the file instead. See the Linux version.
pub fn reserve(_file: &File, _bytes: u64) -> io::Result<bool> {
    Ok(false)
}

/// Always false. Windows names a full disk in its errors.
pub fn is_disk_full(_: &Path) -> bool {
    false
}

/// Runs `work`. Windows delivers Ctrl-C on a thread of its own.
pub fn without_signals<T>(work: impl FnOnce() -> T) -> T {
    work()
}
