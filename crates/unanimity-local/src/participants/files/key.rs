//! File store keys: validation, resolution to paths, and the encoding of ids as folder names.
//!
//! Invariants: a valid key resolves to a path under the root and outside the metadata folder,
//! without passing through a symbolic link. A key is checked first as a string and then against the
//! disk. We assume that no attacker modifies the folders under the root between the two checks.

use std::borrow::Cow;
use std::collections::HashMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use crate::base::system;
use crate::participants::key_value::KeyOperation;

/// The metadata folder, which the store keeps under its root.
pub(super) const METADATA_FOLDER: &str = ".unanimity";

/// The longest file name that common file systems accept, in bytes.
const NAME_MAX: usize = 255;
/// The longest path that operating systems accept, minus some room for staging.
const PATH_MAX: usize = 4_000;

/// The path of a key, and whether it has a value.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum KeyTarget {
    /// The file exists.
    File(PathBuf),
    /// The key has no value.
    Absent(PathBuf),
}

impl KeyTarget {
    pub(super) fn path(&self) -> &Path {
        match self {
            Self::File(path) | Self::Absent(path) => path,
        }
    }
}

/// Validates the syntax of a key.
pub(super) fn check_text(key: &str) -> Result<(), String> {
    if key.is_empty() {
        return Err("the key is empty; use a relative path such as 'folder/file'".to_owned());
    }
    if key.starts_with('/') {
        return Err(
            "the key is an absolute path; use a path relative to the store's root".to_owned()
        );
    }
    if key.contains('\0') {
        return Err(
            "the key contains a NUL character, which is not allowed in file names".to_owned()
        );
    }
    for (index, component) in key.split('/').enumerate() {
        match component {
            "" => {
                return Err("the key has an empty component; remove the repeated or trailing '/'"
                    .to_owned());
            }
            "." | ".." => return Err(format!("the path component '{component}' is not allowed")),
            _ if component.len() > NAME_MAX => {
                return Err(format!("a path component is longer than {NAME_MAX} bytes"));
            }
            _ if index == 0 && component.eq_ignore_ascii_case(METADATA_FOLDER) => {
                return Err(format!(
                    "the folder {METADATA_FOLDER} is reserved for the store's metadata"
                ));
            }
            _ => {
                if let Some(trouble) = system::invalid_name_reason(component) {
                    return Err(format!("the path component '{component}' {trouble}"));
                }
            }
        }
    }
    Ok(())
}

/// Resolves a key to its path without following symbolic links.
pub(super) fn find(root: &Path, key: &str) -> Result<KeyTarget, String> {
    check_text(key)?;
    if root.as_os_str().len() + key.len() > PATH_MAX {
        return Err(format!(
            "the full path, including the store's root, is longer than {PATH_MAX} bytes"
        ));
    }
    let mut path = root.to_owned();
    let mut components = key.split('/').peekable();
    while let Some(component) = components.next() {
        path.push(component);
        let explain = |error: io::Error| format!("cannot access {}: {error}", path.display());
        let found = system::unless_missing(fs::symlink_metadata(&path));
        let Some(metadata) = found.map_err(explain)? else {
            return Ok(KeyTarget::Absent(root.join(key)));
        };
        let shown = path.display();
        if metadata.is_symlink() {
            return Err(format!("{shown} is a symbolic link, which the store does not follow"));
        }
        if components.peek().is_some() && !metadata.is_dir() {
            return Err(format!("{shown} is not a folder, so it cannot contain other keys"));
        }
        if components.peek().is_none() && metadata.is_dir() {
            return if contains_no_files(&path).map_err(explain)? {
                Ok(KeyTarget::Absent(path))
            } else {
                Err(format!("{shown} is a folder that contains files; a key must refer to a file"))
            };
        }
        if components.peek().is_none() && !metadata.is_file() {
            return Err(format!("{shown} is not a regular file"));
        }
    }
    Ok(KeyTarget::File(path))
}

/// Like [`find`], but rejects a key that reaches an existing file or folder under another spelling.
/// A transaction that is already decided must not use this, because it may not fail.
pub(super) fn find_exact(root: &Path, key: &str) -> Result<KeyTarget, String> {
    let found = find(root, key)?;
    if ignores_case(root) {
        found.path().ancestors().take(key.split('/').count()).try_for_each(check_spelling)?;
    }
    Ok(found)
}

/// Whether names under this root that differ only in case refer to the same file. On Linux, that
/// depends on the mount.
pub(super) fn ignores_case(root: &Path) -> bool {
    system::IGNORES_CASE || root.join(METADATA_FOLDER.to_uppercase()).exists()
}

/// Checks that operations spell each file and folder as the other operations and `held` keys do.
pub(super) fn check_case<'a>(
    operations: &[KeyOperation<'a>],
    held: impl Iterator<Item = &'a str>,
) -> Result<(), String> {
    let paths = |key: &'a str| key.match_indices('/').map(|(end, _)| &key[..end]).chain([key]);
    let mut spellings: HashMap<_, _> =
        held.flat_map(paths).map(|it| (it.to_uppercase(), it)).collect();
    for operation in operations {
        for path in paths(operation.key) {
            let first = *spellings.entry(path.to_uppercase()).or_insert(path);
            if first != path {
                return Err(operation.refuse(format_args!(
                    "this file system takes '{path}' for '{first}'; use one spelling"
                )));
            }
        }
    }
    Ok(())
}

fn check_spelling(path: &Path) -> Result<(), String> {
    let real = if system::IGNORES_CASE {
        fs::canonicalize(path)
    } else {
        fs::symlink_metadata(path).and_then(|_| listed_spelling(path))
    };
    match real {
        Ok(real) if real.file_name() != path.file_name() => Err(format!(
            "this file system takes {} for the existing {}; use that spelling, or a key that \
             differs in more than case",
            path.display(),
            real.display()
        )),
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(format!("cannot access {}: {error}", path.display()))
        }
        _ => Ok(()),
    }
}

/// Returns a path as its folder lists it, because `canonicalize` keeps the given case on Linux.
fn listed_spelling(path: &Path) -> io::Result<PathBuf> {
    let upper = |path: &Path| path.to_string_lossy().to_uppercase();
    let (wanted, mut found) = (upper(path), path.to_owned());
    for entry in fs::read_dir(path.parent().unwrap_or(path))? {
        match entry?.path() {
            listed if listed == path => return Ok(listed),
            listed if upper(&listed) == wanted => found = listed,
            _ => {}
        }
    }
    Ok(found)
}

/// Returns a form that is equal for keys that may refer to the same file.
pub(super) fn folded(key: &str) -> Cow<'_, str> {
    if system::IGNORES_CASE { key.to_uppercase().into() } else { key.into() }
}

/// Whether a folder contains no files at any depth. Deleting keys leaves such folders behind.
fn contains_no_files(folder: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if !entry.file_type()?.is_dir() || !contains_no_files(&entry.path())? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Checks that a rename from the metadata folder to this path can be expected to succeed.
pub(super) fn check_writable(root: &Path, path: &Path) -> Result<(), String> {
    if path.is_dir() {
        // The file will replace this folder and its subfolders.
        check_folder(root, path)?;
    }
    let folder = path
        .ancestors()
        .skip(1)
        .take_while(|ancestor| ancestor.starts_with(root))
        .find(|ancestor| ancestor.is_dir())
        .unwrap_or(root);
    check_folder(root, folder)
}

fn check_folder(root: &Path, folder: &Path) -> Result<(), String> {
    let explain = |what: io::Error| format!("cannot access {}: {what}", folder.display());
    let device = |path: &Path| system::stat(path).map(|found| found.id.device);
    if device(folder).map_err(explain)? != device(&root.join(METADATA_FOLDER)).map_err(explain)? {
        return Err(format!(
            "{} is on a different file system from the store's root, so files cannot be moved \
             there atomically; create a separate store with that folder as its root",
            folder.display()
        ));
    }
    system::check_folder_writable(folder)
        .map_err(|error| format!("the folder {} is not writable: {error}", folder.display()))
}

/// Encodes an id as a folder name that is also safe on case-insensitive file systems. Long names
/// are truncated and end in a hash, so readers compare the id that is stored inside.
pub(super) fn escape(id: &str) -> String {
    use std::fmt::Write as _;
    let mut name = String::with_capacity(id.len());
    for byte in id.bytes() {
        match byte {
            b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' => name.push(char::from(byte)),
            // Writing to a String cannot fail.
            _ => drop(write!(name, "%{byte:02x}")),
        }
    }
    if name.len() > 200 {
        name.truncate(150);
        let _ = write!(name, "~{:032x}", hash(id.as_bytes()));
    }
    name
}

/// 128-bit FNV-1a. Names on disk need a hash that is stable across versions.
pub(super) fn hash(bytes: &[u8]) -> u128 {
    const OFFSET: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    const PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;
    bytes.iter().fold(OFFSET, |hash, byte| (hash ^ u128::from(*byte)).wrapping_mul(PRIME))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_spelling_of_a_file_is_read_from_its_folder() {
        let folder = tempfile::TempDir::new().unwrap();
        let path = |name: &str| folder.path().join(name);
        fs::write(path("Report"), "").unwrap();
        for (given, listed) in [("Report", "Report"), ("rEPORT", "Report"), ("new", "new")] {
            assert_eq!(listed_spelling(&path(given)).unwrap(), path(listed));
        }
    }

    #[test]
    fn ids_become_names_that_differ_and_stay_short() {
        assert_eq!(escape("order-1_a"), "order-1_a");
        assert_eq!(escape("A/.."), "%41%2f%2e%2e");
        let (one, other) = (format!("{}1", "é".repeat(120)), format!("{}2", "é".repeat(120)));
        assert!(escape(&one).len() < 200 && escape(&one) != escape(&other));
        assert_eq!(hash(b"a"), 0xd228_cb69_6f1a_8caf_7891_2b70_4e4a_8964);
    }
}
