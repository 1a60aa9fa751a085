//! Private files, private folders and lock files, for the Python side of the package.
//!
//! They follow the rules of `private` and `lock_file` in `unanimity::db`, like everything that the
//! engine creates.

use std::fs::TryLockError;
use std::path::PathBuf;

use pyo3::prelude::*;
use unanimity::base::system;
use unanimity::db::{lock_file, private};

/// Creates an empty file if it is missing. Errors are ignored, because opening the file reports
/// them.
#[pyfunction]
#[expect(clippy::needless_pass_by_value, reason = "extracted from Python")]
pub(crate) fn make_private_file(path: PathBuf) {
    private::prepare(&path);
}

/// Creates a folder and its parents if they are missing, with the permissions of `model`.
#[pyfunction]
#[pyo3(signature = (path, model = None))]
#[expect(clippy::needless_pass_by_value, reason = "extracted from Python")]
pub(crate) fn make_private_folder(path: PathBuf, model: Option<PathBuf>) -> PyResult<()> {
    private::make_folder(&path, model.as_deref()).map_err(Into::into)
}

/// Writes a folder's entries to permanent storage.
#[pyfunction]
#[expect(clippy::needless_pass_by_value, reason = "extracted from Python")]
pub(crate) fn sync_folder(py: Python<'_>, path: PathBuf) -> PyResult<()> {
    py.detach(|| system::sync_folder(&path)).map_err(Into::into)
}

/// An open lock file. The lock is released by `unlock`, when the object is dropped, or when the
/// process exits.
#[pyclass(frozen)]
pub(crate) struct LockFile(lock_file::LockFile);

#[pymethods]
impl LockFile {
    #[new]
    #[expect(clippy::needless_pass_by_value, reason = "extracted from Python")]
    fn new(path: PathBuf) -> PyResult<Self> {
        lock_file::LockFile::open(&path).map(Self).map_err(Into::into)
    }

    /// Acquires the lock. Returns false if another thread or process holds it.
    fn try_lock(&self) -> PyResult<bool> {
        match self.0.try_lock() {
            Ok(()) => Ok(true),
            Err(TryLockError::WouldBlock) => Ok(false),
            Err(TryLockError::Error(error)) => Err(error.into()),
        }
    }

    /// Releases the lock.
    fn unlock(&self) -> PyResult<()> {
        self.0.unlock().map_err(Into::into)
    }
}
