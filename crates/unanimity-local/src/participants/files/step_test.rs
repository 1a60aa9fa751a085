//! Tests steps in the file store: prepared keys, rejected operations and the on-disk format.
//!
//! The barrier rules, which all stores share, are tested in `step_test.rs`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::thread;

use tempfile::TempDir;

use crate::model::outcome::{Acknowledgement, Vote};
use crate::model::step::StepAnswer;
use crate::model::step::Work;
use crate::model::value::Value;
use crate::participants::files::FileStore;
use crate::participants::test_kit::{
    abort, attach, commit, delete, failed, map, passing, prepare, put, step, with_compensation,
};

use Work::{Compensate, Execute};

struct TestFolder {
    folder: TempDir,
    store: FileStore,
}

impl TestFolder {
    fn new() -> Self {
        let folder = TempDir::new().unwrap();
        let store = FileStore::new(folder.path().join("root"), "files");
        attach(&store);
        Self { folder, store }
    }

    fn root(&self) -> PathBuf {
        self.folder.path().join("root")
    }

    fn step(&self, id: &str, operation: Value) -> StepAnswer {
        step(&self.store, id, Execute, operation)
    }

    /// Returns the files that contain rows.
    fn rows(&self) -> Vec<PathBuf> {
        let steps = self.root().join(".unanimity/cluster-1/store/steps");
        let mut rows = Vec::new();
        for folder in fs::read_dir(steps).into_iter().flatten() {
            let files = fs::read_dir(folder.unwrap().path()).unwrap();
            rows.extend(files.map(|file| file.unwrap().path()));
        }
        rows
    }

    fn slot(&self) -> PathBuf {
        self.root().join(".unanimity/step.now")
    }
}

fn done(existed: bool) -> StepAnswer {
    StepAnswer::Done { result: map(&[("existed", Value::Bool(existed))]) }
}

#[test]
fn a_key_that_is_prepared_or_on_its_way_is_neither_seen_nor_overwritten() {
    let root = TestFolder::new();
    prepare(&root.store, "held", vec![put("a/b", "1")]);
    for operation in [put("a/b", "2"), delete("a/b"), put("a", "2"), put("a/b/c", "2")] {
        let reason = passing(root.step("c", operation));
        assert!(reason.contains("'held'") && reason.contains("'c:0'"), "{reason}");
    }
    assert_eq!(root.step("free", put("a/c", "2")), done(false));
    commit(&root.store, "held");
    assert_eq!(root.step("c", put("a/b", "2")), done(true));
    assert_eq!(fs::read_to_string(root.root().join("a/b")).unwrap(), "2");
    assert_eq!(prepare(&root.store, "t", vec![put("a/b", "3")]), Vote::Commit);
    assert_eq!(abort(&root.store, "t"), Acknowledgement::Done);
}

#[test]
fn what_a_folder_cannot_hold_fails_for_good_and_leaves_nothing() {
    let root = TestFolder::new();
    root.step("first", put("file", "1"));
    let cases = [
        (put("../x", "1"), "'..'"),
        (put("file/below", "1"), "not a folder"),
        (put("x", 1), "str or bytes, got int"),
        (put(".unanimity/x", "1"), "is reserved for the store"),
        (map(&[("type", "push".into())]), "'push'"),
    ];
    for (operation, part) in cases {
        let reason = failed(root.step("c", operation));
        assert!(reason.contains(part) && reason.contains("'c:0'"), "{reason}");
    }
    assert_eq!(root.rows().len(), 1);
    assert_eq!(fs::read_dir(root.root()).unwrap().count(), 2);
}

#[test]
fn nothing_stays_in_the_slot_and_one_file_keeps_both_rows() {
    let root = TestFolder::new();
    let operation = with_compensation(put("a", "1"), delete("a"));
    root.step("c", operation.clone());
    step(&root.store, "c", Compensate, operation);
    assert_eq!(root.rows().len(), 1);
    assert!(!root.slot().join("row.json").exists() && !root.slot().join("content").exists());
    assert_eq!(fs::read_dir(root.root()).unwrap().count(), 1);
}

#[test]
fn a_decided_step_that_cannot_be_moved_into_place_is_undone_by_the_next_start() {
    let root = TestFolder::new();
    root.step("c", put("a", "1"));
    // Simulate a crash before the move, after which a non-empty folder was created at the target.
    let row = fs::read_to_string(&root.rows()[0]).unwrap();
    fs::remove_file(&root.rows()[0]).unwrap();
    fs::remove_file(root.root().join("a")).unwrap();
    fs::create_dir(root.root().join("a")).unwrap();
    fs::write(root.root().join("a/file"), "").unwrap();
    fs::write(root.slot().join("row.json"), row).unwrap();
    fs::write(root.slot().join("content"), "1").unwrap();
    attach(&root.store);
    assert!(!root.slot().join("row.json").exists() && root.rows().is_empty());
    fs::remove_dir_all(root.root().join("a")).unwrap();
    assert_eq!(root.step("c", put("a", "1")), done(false));
}

#[test]
fn a_damaged_row_is_in_doubt_and_names_its_file() {
    let root = TestFolder::new();
    root.step("c", put("a", "1"));
    let row = root.rows().remove(0);
    fs::write(&row, "what").unwrap();
    let StepAnswer::Unknown { message } = root.step("c", put("a", "1")) else {
        panic!("a row that cannot be read tells nothing")
    };
    assert!(message.contains(&row.display().to_string()), "{message}");
}

#[test]
fn a_folder_that_cannot_be_written_is_found_before_anything_is_decided() {
    if rustix::process::geteuid().is_root() {
        // Root may write everywhere, so run this test as `nobody`, who may lack access to its path.
        let mut child = Command::new("/proc/self/exe");
        child.uid(65534).env_remove("TMPDIR").arg("--exact").arg(thread::current().name().unwrap());
        let output = child.output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
        return;
    }
    let root = TestFolder::new();
    fs::create_dir(root.root().join("d")).unwrap();
    fs::set_permissions(root.root().join("d"), fs::Permissions::from_mode(0o500)).unwrap();
    assert!(failed(root.step("c", put("d/a", "1"))).contains("is not writable"));
}
