//! The Windows version of `files.rs`. On Windows, a lock belongs to the handle that took it, so
//! another copy of SQLite in this process sees it and loses none of its own locks. SQLite therefore
//! keeps its default system calls.

use std::fs::File;
use std::io;
use std::ops::Deref;
use std::path::Path;

/// A SQLite file opened to inspect its raw bytes.
pub(super) struct InspectedFile(File);

impl InspectedFile {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        File::open(path).map(Self)
    }
}

impl Deref for InspectedFile {
    type Target = File;

    fn deref(&self) -> &File {
        &self.0
    }
}

/// Always true, because this cannot be determined on Windows.
pub(super) fn is_shared(_: &Path) -> bool {
    true
}

/// Always false, for the same reason.
pub(super) fn is_opened_once(_: &Path) -> bool {
    false
}

/// A no-op, because Windows has no fork.
pub(super) struct Fork;

pub(super) fn before_fork() -> Fork {
    Fork
}

impl Fork {
    pub(super) fn in_child(self) {}
}

pub(super) fn install() {}
