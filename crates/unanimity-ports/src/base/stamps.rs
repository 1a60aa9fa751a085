//! File modification stamps, which let a reader detect that files have been replaced.

use std::path::Path;
use std::time::SystemTime;

/// The modification time and size of each file, or `None` for a file that cannot be read.
pub type Stamps = Vec<Option<(SystemTime, u64)>>;

/// Reads the stamps of these files.
pub fn stamps<'a>(files: impl IntoIterator<Item = &'a Path>) -> Stamps {
    let stamp = |file: &Path| {
        let metadata = std::fs::metadata(file).ok()?;
        Some((metadata.modified().ok()?, metadata.len()))
    };
    files.into_iter().map(stamp).collect()
}
