//! Resolves a path to the canonical path of the file.
//!
//! Journals, buses and stores keep companion files next to their main file, and processes that
//! share the main file use those to find each other. Companion files are therefore named after the
//! [`RealPath`], never after the path that the user typed.
//!
//! Invariants: a relative path, `..`, a symbolic link (even a dangling one) and the file's own path
//! all resolve to the same path; later changes to the link or the working directory have no effect;
//! a file that was used under a name that cannot be resolved (a hard link, or a single-file mount)
//! is rejected.

use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::io;
use std::path::{Path, PathBuf, absolute};

use super::DbError;
use crate::base::system;

/// The maximum number of symbolic links to follow, as on Linux.
const LINKS_MAX: usize = 40;

/// The real path of a file, and the links that were followed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RealPath {
    /// Absolute, without links.
    pub path: PathBuf,
    /// The chain of symbolic links that lead to the file itself, starting with the given path.
    pub links: Vec<PathBuf>,
}

impl RealPath {
    /// Resolves a path. The file need not exist.
    pub fn of(given: &Path) -> Result<Self, DbError> {
        resolve(given).map_err(|error| DbError::Open {
            path: given.display().to_string(),
            reason: error.to_string(),
        })
    }

    /// The path for display: the given path, unless it is a link.
    pub fn label(&self, given: &Path) -> String {
        let named = if self.links.is_empty() { given } else { &self.path };
        named.display().to_string()
    }

    /// Rejects a file that was used under another name. Every file in use has a `companion` next to
    /// it. A non-empty file that has other names but no companion was opened under one of those
    /// names, so the records stored next to that name would be missing here.
    pub fn check_names(&self, companion: &str) -> Result<(), DbError> {
        let Ok(metadata) = fs::metadata(&self.path) else { return Ok(()) };
        if !metadata.is_file() || metadata.len() == 0 || beside(&self.path, companion).exists() {
            return Ok(());
        }
        let names = system::stat(&self.path).map_or(1, |found| found.names);
        let reason = if names > 1 {
            format!(
                "it has {names} names (hard links) and was used under a different name, so its \
                 latest records may be in files next to the other name; use that name or a \
                 symbolic link, or copy the file while no service is running"
            )
        } else if is_mount_point(&self.path) {
            "the file is mounted without its folder, so its latest records may be in companion \
             files that were left behind; mount its folder instead"
                .to_owned()
        } else {
            return Ok(());
        };
        Err(DbError::Open { path: self.path.display().to_string(), reason })
    }
}

/// The path of a companion file: the file's path plus a suffix.
pub fn beside(file: &Path, ending: &str) -> PathBuf {
    let mut name = OsString::from(file);
    name.push(ending);
    name.into()
}

/// Whether two paths refer to the same existing file, including through hard links and mounts.
pub fn is_same_file(one: &Path, other: &Path) -> bool {
    let (one, other) = (system::stat(one), system::stat(other));
    matches!((one, other), (Ok(one), Ok(other)) if one.id == other.id)
}

fn resolve(given: &Path) -> io::Result<RealPath> {
    let (mut current, mut links) = (absolute(given)?, Vec::new());
    while links.len() <= LINKS_MAX {
        let (Some(parent), Some(name)) = (current.parent(), current.file_name()) else {
            return fs::canonicalize(&current).map(|path| RealPath { path, links });
        };
        let Ok(parent) = fs::canonicalize(parent) else {
            // The missing folder is reported when the file is opened.
            return Ok(RealPath { path: current, links });
        };
        let path = parent.join(name);
        let Ok(found) = fs::symlink_metadata(&path) else { return Ok(RealPath { path, links }) };
        if !found.is_symlink() {
            return Ok(RealPath { path, links });
        }
        check_owner(&path, &parent, &found)?;
        current = parent.join(fs::read_link(&path)?);
        links.push(path);
    }
    Err(io::Error::other("too many levels of symbolic links; check for a loop"))
}

/// Rejects a symbolic link that another user owns in a world-writable folder, because this process
/// would write wherever the link points. Linux applies the same rule to such folders.
fn check_owner(link: &Path, folder: &Path, found: &Metadata) -> io::Result<()> {
    let Some(owner) = system::untrusted_link_owner(found, &fs::metadata(folder)?) else {
        return Ok(());
    };
    Err(io::Error::other(format!(
        "{} is a symbolic link owned by another user (id {owner}) in a world-writable folder; \
         use the path of the file itself",
        link.display()
    )))
}

/// Whether this exact path is a mount point. False on systems that do not report mounts.
fn is_mount_point(path: &Path) -> bool {
    let Ok(mounts) = fs::read_to_string("/proc/self/mountinfo") else { return false };
    let Some(path) = path.to_str() else { return false };
    // The kernel escapes these characters in octal.
    let mut escaped = path.replace('\\', "\\134");
    for (character, code) in [(' ', "\\040"), ('\t', "\\011"), ('\n', "\\012")] {
        escaped = escaped.replace(character, code);
    }
    mounts.lines().any(|line| line.split(' ').nth(4) == Some(&escaped))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn every_spelling_of_a_path_is_one_whether_the_file_is_there_or_not() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        fs::create_dir_all(root.join("shared/deep")).unwrap();
        fs::create_dir(root.join("release")).unwrap();
        symlink(root.join("shared"), root.join("current")).unwrap();
        symlink("../shared/app.db", root.join("release/app.db")).unwrap();
        symlink("release/app.db", root.join("short.db")).unwrap();
        let file = root.join("shared/app.db");
        for is_there in [false, true] {
            if is_there {
                fs::write(&file, "x").unwrap();
            }
            let spellings = [
                "shared/app.db",
                "shared/./deep/../app.db",
                "shared//app.db",
                "current/app.db",
                "release/app.db",
                "short.db",
            ];
            for spelling in spellings {
                assert_eq!(RealPath::of(&root.join(spelling)).unwrap().path, file, "{spelling}");
            }
            let links = RealPath::of(&root.join("short.db")).unwrap().links;
            assert_eq!(links, [root.join("short.db"), root.join("release/app.db")]);
        }
    }

    #[test]
    fn links_in_a_circle_are_an_error_and_a_missing_folder_is_left_to_whoever_opens() {
        let folder = tempfile::tempdir().unwrap();
        let (one, two) = (folder.path().join("one"), folder.path().join("two"));
        symlink(&one, &two).unwrap();
        symlink(&two, &one).unwrap();
        let refusal = RealPath::of(&one).unwrap_err().to_string();
        assert!(refusal.contains("too many levels of symbolic links"), "{refusal}");
        let missing = folder.path().join("no/such/file");
        assert_eq!(RealPath::of(&missing).unwrap().path, missing);
    }

    #[test]
    fn a_file_that_was_used_under_another_hard_link_is_refused_and_that_one_is_not() {
        let folder = tempfile::tempdir().unwrap();
        let (one, two) = (folder.path().join("one"), folder.path().join("two"));
        fs::write(&one, "x").unwrap();
        fs::create_dir(beside(&one, "-instances")).unwrap();
        fs::hard_link(&one, &two).unwrap();
        RealPath::of(&one).unwrap().check_names("-instances").unwrap();
        let refusal = RealPath::of(&two).unwrap().check_names("-instances").unwrap_err();
        assert!(refusal.to_string().contains("2 names (hard links)"), "{refusal}");
        assert!(is_same_file(&one, &two) && !is_same_file(&one, folder.path()));
    }
}
