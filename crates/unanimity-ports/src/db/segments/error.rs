//! Log errors. They contain no path; the log's owner adds it.

use std::io;
use std::path::PathBuf;

/// Why a log operation failed.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// An I/O error. A retry may succeed.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// Another process holds the lock.
    #[error("the log is locked by another process")]
    Busy,
    /// The next records have been removed, because they are now stored elsewhere.
    #[error(
        "this transaction log no longer has the records that this process needs to read next. \
         Usually another process has compacted the log, and no data is lost; try again. If the \
         error persists, check whether files were deleted from the log's folder"
    )]
    Gap,
    /// A segment belongs to another log.
    #[error("{0}")]
    Foreign(String),
    /// The files are corrupt.
    #[error("{0}")]
    Damaged(String),
    /// The folder was removed while this process had it open. Anything written to it is lost when
    /// the process exits.
    #[error("the folder {} was removed while this process had it open", .0.display())]
    Removed(PathBuf),
    /// A sync failed, so this process cannot know what is on disk.
    #[error("{0}")]
    Broken(String),
}
