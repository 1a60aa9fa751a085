//! Creates files that only their owner can read: journals, logs, locks and node data.
//!
//! These files hold a service's data. The contents of a `FileStore` follow the umask instead.
//! Invariants:
//! - A new file has mode 0600 and a new folder 0700, regardless of the umask. A companion of
//!   another file or folder (its `model`) is group- or world-writable if the model is, because
//!   users who share one must also share the other.
//! - An existing file keeps its permissions.
//! - Symbolic links are not followed, because another user may have created them.
//! - A file created by root is owned by the model's owner, so that a command run as root does not
//!   lock the service out.

use std::fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{
    DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown, lchown,
};
use std::path::Path;

use rustix::fs::OFlags;

const WRITABLE_BY_GROUP: u32 = 0o020;
const WRITABLE_BY_ALL: u32 = 0o002;
const STICKY: u32 = 0o1000;

/// Opens a file with `options`. If the file is created, it gets private permissions.
pub fn open(path: &Path, model: Option<&Path>, options: &OpenOptions) -> io::Result<File> {
    let flags = i32::try_from(OFlags::NOFOLLOW.bits()).unwrap_or(0);
    let is_new = fs::symlink_metadata(path).is_err();
    let opened = options.clone().mode(0o600).custom_flags(flags).open(path);
    let file = opened.map_err(|error| explain(path, error))?;
    if let Some(model) = model.filter(|_| is_new).and_then(|model| fs::metadata(model).ok()) {
        if let Some(mode) = shared_mode(&model, 0o600) {
            file.set_permissions(mode)?;
        }
        if needs_chown(&model) {
            fchown(&file, Some(model.uid()), Some(model.gid()))?;
        }
    }
    Ok(file)
}

/// Creates a file, or truncates an existing one.
pub fn create(path: &Path, model: Option<&Path>) -> io::Result<File> {
    open(path, model, File::options().write(true).create(true).truncate(true))
}

/// Creates an empty file if none exists, for a library that would otherwise create it according to
/// the umask. Errors are ignored, because the library reports them when it opens the file.
pub fn prepare(path: &Path) {
    drop(open(path, None, File::options().write(true).create_new(true)));
}

/// Gives a socket that a library created the permissions of its model.
pub fn share(path: &Path, model: &Path) -> io::Result<()> {
    let model = fs::metadata(model)?;
    let own = Permissions::from_mode(0o600);
    fs::set_permissions(path, shared_mode(&model, 0o600).unwrap_or(own))?;
    if needs_chown(&model) { lchown(path, Some(model.uid()), Some(model.gid())) } else { Ok(()) }
}

/// Creates a folder and any missing parents. An existing folder is left unchanged.
pub fn make_folder(path: &Path, model: Option<&Path>) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    let made = DirBuilder::new().recursive(true).mode(0o700).create(path);
    made.map_err(|error| explain(path, error))?;
    model.map_or(Ok(()), |model| protect_folder(path, model))
}

/// Gives a new folder private permissions, or those of its model if the model is shared.
pub fn protect_folder(path: &Path, model: &Path) -> io::Result<()> {
    let Ok(model) = fs::metadata(model) else { return Ok(()) };
    let own = Permissions::from_mode(0o700);
    fs::set_permissions(path, shared_mode(&model, 0o700).unwrap_or(own))?;
    if needs_chown(&model) {
        lchown(path, Some(model.uid()), Some(model.gid()))?;
    }
    Ok(())
}

/// The mode for a companion, if other users can write to its model. Otherwise `None`.
fn shared_mode(model: &Metadata, own: u32) -> Option<Permissions> {
    let group = if model.mode() & WRITABLE_BY_GROUP != 0 { own >> 3 } else { 0 };
    let all = if model.mode() & WRITABLE_BY_ALL != 0 { own >> 6 } else { 0 };
    // In a sticky folder such as /tmp, users do not share their files.
    let is_shared = group | all != 0 && model.mode() & STICKY == 0;
    is_shared.then(|| Permissions::from_mode(own | group | all))
}

fn needs_chown(model: &Metadata) -> bool {
    model.uid() != 0 && model.mode() & STICKY == 0 && rustix::process::geteuid().is_root()
}

/// Adds the file's path and owner to an error.
fn explain(path: &Path, error: io::Error) -> io::Error {
    let is_link = fs::symlink_metadata(path).is_ok_and(|found| found.is_symlink());
    let message = match error.kind() {
        _ if is_link => {
            "it is a symbolic link, and links are not followed here; remove it".to_owned()
        }
        io::ErrorKind::PermissionDenied => {
            let owner = fs::symlink_metadata(path)
                .or_else(|_| fs::metadata(path.parent().unwrap_or(Path::new("."))));
            let owner = owner.map_or_else(|_| "another user".to_owned(), |it| user(it.uid()));
            let own = user(rustix::process::geteuid().as_raw());
            format!("{error}; it is owned by {owner}, but this process runs as {own}")
        }
        _ => return error,
    };
    io::Error::new(error.kind(), format!("{}: {message}", path.display()))
}

fn user(id: u32) -> String {
    let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
    let name = users.lines().find_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        (fields.nth(1)?.parse() == Ok(id)).then_some(name)
    });
    name.map_or_else(|| format!("user {id}"), |name| format!("{name} (user {id})"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o777
    }

    #[test]
    fn what_is_made_is_for_its_owner_alone_or_for_those_who_share_its_model() {
        let folder = tempfile::tempdir().unwrap();
        let model = folder.path().join("model");
        create(&model, None).unwrap();
        assert_eq!(mode(&model), 0o600);
        for (shared, of_file, of_folder) in
            [(0o600, 0o600, 0o700), (0o644, 0o600, 0o700), (0o664, 0o660, 0o770)]
        {
            fs::set_permissions(&model, Permissions::from_mode(shared)).unwrap();
            let (file, inner) = (folder.path().join("file"), folder.path().join("folder"));
            create(&file, Some(&model)).unwrap();
            make_folder(&inner, Some(&model)).unwrap();
            assert_eq!((mode(&file), mode(&inner)), (of_file, of_folder), "{shared:o}");
            fs::remove_file(file).unwrap();
            fs::remove_dir(inner).unwrap();
        }
        fs::set_permissions(&model, Permissions::from_mode(0o640)).unwrap();
        create(&model, None).unwrap();
        assert_eq!(mode(&model), 0o640, "it was there");
    }

    #[test]
    fn a_link_is_not_followed_and_named() {
        let folder = tempfile::tempdir().unwrap();
        let (link, target) = (folder.path().join("link"), folder.path().join("target"));
        symlink(&target, &link).unwrap();
        let refusal = create(&link, None).unwrap_err().to_string();
        assert!(refusal.contains("link: it is a symbolic link"), "{refusal}");
        assert!(!target.exists());
    }

    /// Every place that makes a file or a folder, and may.
    const MAY: [(&str, &str); 10] = [
        ("src/db/private", "implements it"),
        ("src/base/system/windows.rs", "a file that is gone at once"),
        ("src/db/lock_file.rs", "options that `private` opens with"),
        ("src/db/instance.rs", "options that `private` opens with"),
        ("src/db/segments/segment.rs", "opens what is there"),
        ("src/db/segments/spare.rs", "options that `private` opens with"),
        ("src/db/sqlite/wal.rs", "opens what is there"),
        ("src/consensus/raft/log_store/mod.rs", "opens what is there"),
        ("src/locks/host/directory.rs", "a socket, which `private` shares"),
        ("src/participants/", "content of users, in their folders"),
    ];

    #[test]
    fn no_other_place_makes_files_of_its_own() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap();
        let crates = fs::read_dir(root.join("crates")).unwrap().map(|it| it.unwrap().path());
        let mut folders: Vec<_> = crates.chain([root.into()]).map(|it| it.join("src")).collect();
        let mut found = Vec::new();
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(folder).unwrap() {
                let path = entry.unwrap().path();
                if path.is_dir() {
                    folders.push(path);
                    continue;
                }
                let name = path.strip_prefix(root).unwrap().to_str().unwrap().to_owned();
                let is_test = ["test", "simulated"].iter().any(|word| name.contains(word));
                if is_test || MAY.iter().any(|(may, _)| name.contains(may)) {
                    continue;
                }
                let text = fs::read_to_string(&path).unwrap();
                let shipped = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
                let makes = ["File::create", "File::options", "OpenOptions::new", "create_dir"];
                let makes = makes.iter().chain(&[
                    "fs::write(",
                    "LocalListener::bind",
                    "UnixListener::bind",
                ]);
                for word in makes.filter(|word| shipped.contains(**word)) {
                    found.push(format!("{name}: {word}"));
                }
            }
        }
        assert!(found.is_empty(), "use `db::private` there: {found:#?}");
    }
}
