//! The differences between Linux, macOS and Windows in files, processes and local sockets.
//!
//! Each platform has a file with the same functions, so no other layer needs to check the platform.
//! The exceptions are two platform-specific modules that have a separate file for Windows:
//! `db/private` (file permissions) and `db/sqlite/files` (SQLite locks).

#[cfg(target_vendor = "apple")]
mod apple;
#[cfg(not(any(target_vendor = "apple", windows)))]
mod linux;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(target_vendor = "apple")]
pub use apple::*;
#[cfg(not(any(target_vendor = "apple", windows)))]
pub use linux::*;
#[cfg(unix)]
pub use unix::*;
#[cfg(windows)]
pub use windows::*;

/// The longest folder path that can be used directly for a socket with a name of up to 12
/// characters. Operating systems limit socket paths to about 100 bytes.
#[cfg(unix)]
const SOCKET_FOLDER_MAX: usize = 87;

/// Turns the error for a missing file into `None`.
pub fn unless_missing<T>(result: std::io::Result<T>) -> std::io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Makes the path of a folder durable, by syncing its parents within the same file system.
pub fn sync_parents(folder: &std::path::Path) -> std::io::Result<()> {
    use std::io::ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem};
    let folder = folder.canonicalize()?;
    let device = |path: &std::path::Path| stat(path).ok().map(|found| found.id.device);
    let own = device(folder.as_path());
    for parent in folder.ancestors().skip(1).take_while(|parent| device(parent) == own) {
        match sync_folder(parent) {
            // This process has created nothing in a folder that it cannot open or sync at all.
            Err(error)
                if matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem | InvalidInput) =>
            {
                break;
            }
            synced => synced?,
        }
    }
    Ok(())
}

/// The identity of an existing file, independent of its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileId {
    /// The file system.
    pub device: u64,
    /// The file's number within the file system.
    pub number: u64,
}

/// The metadata of a file at one point in time.
#[derive(Clone, Copy, Debug)]
pub struct FileStat {
    /// The file's identity.
    pub id: FileId,
    /// The file's length in bytes.
    pub length: u64,
    /// The number of hard links to the file.
    pub names: u64,
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    fn the_holder_of_a_lock_is_found_while_other_locks_change() {
        use std::sync::atomic::{AtomicBool, Ordering};
        let folder = tempfile::tempdir().unwrap();
        let path = |number: u32| folder.path().join(number.to_string());
        let files: Vec<File> = (0..110).map(|number| File::create(path(number)).unwrap()).collect();
        let ((held, changing), is_done) = (files.split_at(100), AtomicBool::new(false));
        held.iter().try_for_each(File::lock).unwrap();
        let missed = std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    changing.iter().try_for_each(File::lock).unwrap();
                    changing.iter().try_for_each(File::unlock).unwrap();
                }
            });
            let holders = (0..500).map(|number| holder_of(&stat(&path(number % 100)).unwrap()));
            let missed = holders.filter(Option::is_none).count();
            is_done.store(true, Ordering::Relaxed);
            missed
        });
        assert_eq!(missed, 0);
    }

    #[test]
    fn a_file_has_one_id_by_all_of_its_names() {
        let folder = tempfile::tempdir().unwrap();
        let name = |name| folder.path().join(name);
        fs::write(name("one"), b"abc").unwrap();
        fs::hard_link(name("one"), name("other")).unwrap();
        symlink(name("one"), name("link")).unwrap();
        let one = stat(&name("one")).unwrap();
        assert_eq!((one.length, one.names), (3, 2));
        assert_eq!(one.id, stat(&name("other")).unwrap().id);
        assert_eq!(one.id, stat(&name("link")).unwrap().id);
        assert_eq!(one.id, fstat(&File::open(name("other")).unwrap()).unwrap().id);
        fs::write(name("third"), b"abc").unwrap();
        assert_ne!(one.id, stat(&name("third")).unwrap().id);
    }

    #[test]
    fn a_socket_in_a_folder_with_a_long_path_is_reached_by_a_short_one() {
        let top = tempfile::tempdir().unwrap();
        let folder = top.path().join("long".repeat(50));
        fs::create_dir(&folder).unwrap();
        let short = SocketFolder::of(&folder).unwrap();
        let _listener = std::os::unix::net::UnixListener::bind(short.path().join("it")).unwrap();
        assert!(folder.join("it").exists());
        let other = SocketFolder::of(&folder).unwrap();
        std::os::unix::net::UnixStream::connect(other.path().join("it")).unwrap();
    }
}
