//! The Windows version of `private.rs`. Files inherit the permissions of their folder, which inside
//! a user's profile grant access only to that user. Symbolic links are not followed.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::path::Path;

/// Opens a file with `options`.
pub fn open(path: &Path, _model: Option<&Path>, options: &OpenOptions) -> io::Result<File> {
    if fs::symlink_metadata(path).is_ok_and(|found| found.is_symlink()) {
        let message = "it is a symbolic link, and links are not followed here; remove it";
        return Err(io::Error::other(format!("{}: {message}", path.display())));
    }
    options.open(path)
}

/// Creates a file, or truncates an existing one.
pub fn create(path: &Path, model: Option<&Path>) -> io::Result<File> {
    open(path, model, File::options().write(true).create(true).truncate(true))
}

/// Creates an empty file if none exists. Errors are ignored, because the library that uses the file
/// reports them.
pub fn prepare(path: &Path) {
    drop(open(path, None, File::options().write(true).create_new(true)));
}

/// Does nothing, because sockets are not files on Windows.
pub fn share(_path: &Path, _model: &Path) -> io::Result<()> {
    Ok(())
}

/// Creates a folder and any missing parents. An existing folder is left unchanged.
pub fn make_folder(path: &Path, _model: Option<&Path>) -> io::Result<()> {
    DirBuilder::new().recursive(true).create(path)
}

/// Does nothing, because a folder inherits its parent's permissions.
pub fn protect_folder(_path: &Path, _model: &Path) -> io::Result<()> {
    Ok(())
}
