//! Tests of the file store, through the port, over real folders.
//!
//! Process crashes are tested in `kill_test.rs`.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use tempfile::TempDir;

use crate::model::ids::ClusterId;
use crate::model::outcome::{Acknowledgement, Vote};
use crate::model::step::{StepAnswer, Work};
use crate::model::value::Value;
use crate::participants::files::FileStore;
use crate::participants::test_kit::{
    Random, abort, answer, attach, check_exists, check_value, commit, delete, id,
    is_already_prepared, listed, map, prepare, prepare_call, put, refused, send, step, store_name,
    wait,
};
use crate::participants::*;

type Effects = Vec<(String, Option<String>)>;

struct TestFolder {
    folder: TempDir,
}

impl TestFolder {
    fn new() -> Self {
        Self { folder: TempDir::new().unwrap() }
    }

    fn root(&self) -> PathBuf {
        self.folder.path().join("root")
    }

    fn store(&self) -> FileStore {
        let store = FileStore::new(self.root(), "files");
        attach(&store);
        store
    }

    /// The staging folder of the test store.
    fn staged(&self) -> PathBuf {
        self.root().join(".unanimity/cluster-1/store/staged")
    }

    fn text(&self, key: &str) -> Option<String> {
        fs::read_to_string(self.root().join(key)).ok()
    }
}

fn get(store: &FileStore, key: &str) -> Option<Value> {
    answer(|reply| store.get(key.to_owned(), reply)).expect("the key is good")
}

#[test]
fn keys_that_differ_in_case_conflict_on_a_mount_that_ignores_case() {
    let root = TestFolder::new();
    let store = root.store();
    // This is how such a mount looks to the store.
    if !root.root().join(".UNANIMITY").exists() {
        symlink(".unanimity", root.root().join(".UNANIMITY")).unwrap();
    }
    let vote = prepare(&store, "both", vec![put("a/one", "1"), put("A/two", "2")]);
    assert!(matches!(vote, Vote::Abort { reason } if reason.contains("use one spelling")));
    assert_eq!(prepare(&store, "first", vec![put("report", "1")]), Vote::Commit);
    assert!(matches!(prepare(&store, "second", vec![put("Report", "2")]), Vote::Abort { .. }));
}

#[test]
fn a_prepared_change_is_seen_by_nobody_until_it_commits() {
    let root = TestFolder::new();
    let store = root.store();
    let operations = vec![put("a", "é"), put("deep/er/b", Value::Bytes(vec![0, 255]))];
    assert_eq!(prepare(&store, "t", operations), Vote::Commit);
    assert_eq!((get(&store, "a"), root.root().join("deep").exists()), (None, false));
    assert_eq!(listed(&store), ["t"]);
    assert_eq!(commit(&store, "t"), Acknowledgement::Done);
    assert_eq!(get(&store, "a"), Some(Value::Bytes("é".into())));
    assert_eq!(get(&store, "deep/er/b"), Some(Value::Bytes(vec![0, 255])));
    assert_eq!(listed(&store), Vec::<String>::new());
    assert_eq!(fs::read_dir(root.staged()).unwrap().count(), 0);
}

#[test]
fn puts_replace_and_deletes_remove() {
    let root = TestFolder::new();
    let store = root.store();
    prepare(&store, "t", vec![put("a", "1"), put("b", "1")]);
    commit(&store, "t");
    let operations =
        vec![put("a", "2"), delete("b"), delete("never/was"), put("c", ""), delete("c")];
    assert_eq!(prepare(&store, "u", operations), Vote::Commit);
    assert_eq!(root.text("b").as_deref(), Some("1"));
    assert_eq!(commit(&store, "u"), Acknowledgement::Done);
    assert_eq!((root.text("a").as_deref(), root.text("b")), (Some("2"), None));
    assert_eq!(root.text("c"), None);
}

#[test]
fn an_abort_leaves_nothing_and_frees_the_keys() {
    let root = TestFolder::new();
    let store = root.store();
    assert_eq!(abort(&store, "never"), Acknowledgement::Done);
    assert_eq!(prepare(&store, "t", vec![put("a/b", "1")]), Vote::Commit);
    assert_eq!(abort(&store, "t"), Acknowledgement::Done);
    assert_eq!(abort(&store, "t"), Acknowledgement::Done);
    assert_eq!(commit(&store, "t"), Acknowledgement::NeverPrepared);
    assert_eq!((root.root().join("a").exists(), listed(&store)), (false, vec![]));
    assert_eq!(prepare(&store, "u", vec![put("a", "2")]), Vote::Commit);
}

#[test]
fn a_crash_keeps_what_was_prepared_and_its_keys() {
    let root = TestFolder::new();
    assert_eq!(prepare(&root.store(), "t", vec![put("a", "1")]), Vote::Commit);
    let store = root.store();
    assert_eq!(listed(&store), ["t"]);
    assert!(refused(prepare(&store, "u", vec![put("a", "2")])).contains("'t'"));
    assert_eq!(commit(&store, "t"), Acknowledgement::Done);
    drop(store);
    let store = root.store();
    assert_eq!(commit(&store, "t"), Acknowledgement::Done, "the marker outlives the process");
    assert!(matches!(abort(&store, "t"), Acknowledgement::Failed { .. }));
    assert!(refused(prepare(&store, "t", vec![put("b", "2")])).contains("committed"));
    assert_eq!(root.text("a").as_deref(), Some("1"));
    store.forget(vec![id("t")]);
    store.close();
    attach(&store);
    assert_eq!(commit(&store, "t"), Acknowledgement::NeverPrepared);
}

#[test]
fn what_was_staged_and_never_prepared_is_removed_at_the_next_start() {
    let root = TestFolder::new();
    let store = root.store();
    assert_eq!(prepare(&store, "t", vec![put("a", "1")]), Vote::Commit);
    fs::write(root.staged().join("1-0"), "x").unwrap();
    assert_eq!(listed(&store), ["t"]);
    drop(store);
    let store = root.store();
    assert_eq!(fs::read_dir(root.staged()).unwrap().count(), 1, "what is prepared stays");
    assert_eq!(commit(&store, "t"), Acknowledgement::Done);
    assert_eq!(root.text("a").as_deref(), Some("1"));
}

#[test]
fn keys_that_lead_elsewhere_are_refused() {
    let root = TestFolder::new();
    let store = root.store();
    fs::create_dir(root.root().join("folder")).unwrap();
    fs::write(root.root().join("folder/file"), "").unwrap();
    fs::write(root.root().join("file"), "").unwrap();
    let outside = root.folder.path().join("outside");
    fs::create_dir(&outside).unwrap();
    symlink(&outside, root.root().join("link")).unwrap();
    symlink(outside.join("nothing"), root.root().join("dangling")).unwrap();
    let long = "x".repeat(256);
    let deep = "x/".repeat(2_500) + "x";
    let cases = [
        ("", "empty"),
        ("/etc/passwd", "absolute"),
        ("..", "'..'"),
        ("../x", "'..'"),
        ("a/../../x", "'..'"),
        ("./a", "'.'"),
        ("a//b", "empty component"),
        ("a/", "empty component"),
        ("a\0b", "NUL"),
        (".unanimity", "is reserved for the store"),
        (".unanimity/lock", "is reserved for the store"),
        (".Unanimity/lock", "is reserved for the store"),
        (&long, "255"),
        (&deep, "longer"),
        ("folder", "is a folder"),
        ("file/x", "is not a folder"),
        ("link/x", "symbolic link"),
        ("link", "symbolic link"),
        ("dangling", "symbolic link"),
    ];
    for (key, part) in cases {
        for operation in [put(key, "v"), delete(key), check_exists(key, false)] {
            let reason = refused(prepare(&store, "t", vec![operation]));
            assert!(reason.contains(part) && reason.contains("'t:0'"), "{key:?}: {reason}");
        }
        let error = answer(|reply| store.get(key.to_owned(), reply)).expect_err("is refused");
        assert!(error.message.contains(part), "{key:?}: {error}");
    }
    assert_eq!(fs::read_dir(outside).unwrap().count(), 0);
    let fine = vec![put("...", "v"), put("a/.unanimity", "v"), put("a b\n\\", "v")];
    assert_eq!(prepare(&store, "t", fine), Vote::Commit);
}

#[test]
fn folders_that_deleted_keys_left_behind_give_way_to_a_file() {
    let root = TestFolder::new();
    let store = root.store();
    let change = |name: &str, operations: Vec<Value>| {
        assert_eq!(prepare(&store, name, operations), Vote::Commit, "{name}");
        assert_eq!(commit(&store, name), Acknowledgement::Done, "{name}");
    };
    change("t1", vec![put("a/b/c", "1"), put("a/d/e", "1")]);
    change("t2", vec![delete("a/b/c"), delete("a/d/e")]);
    assert_eq!(answer(|reply| store.get("a".to_owned(), reply)), Ok(None));
    change("t3", vec![check_exists("a", false), delete("a")]);
    change("t4", vec![put("a", "4")]);
    assert_eq!(root.text("a").as_deref(), Some("4"));
    change("t5", vec![delete("a")]);
    change("t6", vec![put("a/b", "6")]);
    change("t7", vec![delete("a/b")]);
    let done = step(&store, "s8", Work::Execute, put("a", "8"));
    assert!(matches!(done, StepAnswer::Done { .. }), "{done:?}");
    assert_eq!(root.text("a").as_deref(), Some("8"));
}

#[test]
fn values_that_no_file_holds_are_refused() {
    let root = TestFolder::new();
    let store = root.store();
    for operation in [put("a", 1), put("a", Value::Null), check_value("a", Value::List(vec![]))] {
        assert!(refused(prepare(&store, "t", vec![operation])).contains("str or bytes"));
    }
    let unknown = map(&[("type", "append".into()), ("key", "a".into())]);
    assert!(refused(prepare(&store, "t", vec![unknown])).contains("'append'"));
}

#[test]
fn a_held_key_refuses_its_own_path_and_those_above_and_below() {
    let root = TestFolder::new();
    let (store, other) = (root.store(), root.store());
    let held = vec![put("a/b", "1"), check_exists("seen", false)];
    assert_eq!(prepare(&store, "first", held), Vote::Commit);
    for key in ["a/b", "a", "a/b/c", "seen"] {
        for store in [&store, &other] {
            for operation in [put(key, "2"), delete(key), check_exists(key, false)] {
                let reason = refused(prepare(store, "second", vec![operation]));
                assert!(reason.contains("'first'"), "{key}: {reason}");
            }
        }
    }
    assert_eq!(prepare(&other, "third", vec![put("a/bc", "3"), put("a/c", "3")]), Vote::Commit);
    assert_eq!(prepare(&store, "fourth", vec![put("ab", "4")]), Vote::Commit);
    assert_eq!(commit(&store, "first"), Acknowledgement::Done);
    assert_eq!(prepare(&other, "fifth", vec![put("a/b", "5")]), Vote::Commit);
}

#[test]
fn one_transaction_cannot_make_a_key_file_and_folder() {
    let root = TestFolder::new();
    let store = root.store();
    let reason = refused(prepare(&store, "t", vec![put("a/b/c", "1"), put("a", "1")]));
    assert!(reason.contains("'a'") && reason.contains("'a/b/c'"), "{reason}");
}

#[test]
fn operations_see_what_earlier_ones_of_their_transaction_did() {
    let root = TestFolder::new();
    let store = root.store();
    let good = vec![
        check_exists("a", false),
        put("a", "1"),
        check_value("a", Value::Bytes(b"1".to_vec())),
        delete("a"),
        check_exists("a", false),
        put("a", "3"),
    ];
    assert_eq!(prepare(&store, "t", good), Vote::Commit);
    commit(&store, "t");
    assert_eq!(prepare(&store, "u", vec![check_value("a", "3")]), Vote::ReadOnly);
    for wrong in [check_value("a", "4"), check_value("a", "33"), check_value("b", "")] {
        assert!(refused(prepare(&store, "v", vec![put("c", "1"), wrong])).contains("check failed"));
    }
    assert_eq!((prepare(&store, "w", vec![]), listed(&store)), (Vote::ReadOnly, vec![]));
}

#[test]
fn a_commit_whose_way_was_blocked_in_between_is_finished_when_it_is_free() {
    let root = TestFolder::new();
    let store = root.store();
    prepare(&store, "t", vec![put("a", "1"), put("d/b", "2")]);
    let outside = root.folder.path().join("outside");
    fs::create_dir(&outside).unwrap();
    symlink(&outside, root.root().join("d")).unwrap();
    let Acknowledgement::Unknown { message } = commit(&store, "t") else { panic!("not unknown") };
    assert!(message.contains("symbolic link"), "{message}");
    assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);
    assert!(matches!(abort(&store, "t"), Acknowledgement::Failed { .. }), "it has begun");
    assert!(refused(prepare(&store, "u", vec![put("a", "3")])).contains("'t'"));
    assert_eq!((listed(&store), root.text("a").as_deref()), (vec!["t".to_owned()], Some("1")));
    fs::remove_file(root.root().join("d")).unwrap();
    assert_eq!(commit(&store, "t"), Acknowledgement::Done);
    assert_eq!((root.text("a").as_deref(), root.text("d/b").as_deref()), (Some("1"), Some("2")));
}

#[test]
fn a_second_prepare_of_an_id_is_no_vote_and_keeps_the_first() {
    let root = TestFolder::new();
    let (store, other) = (root.store(), root.store());
    prepare(&store, "t", vec![put("a", "1")]);
    for store in [&store, &other] {
        assert!(is_already_prepared(&prepare(store, "t", vec![put("b", "2")])));
    }
    assert_eq!(commit(&other, "t"), Acknowledgement::Done, "another process may end it");
    assert_eq!((root.text("a").as_deref(), root.text("b")), (Some("1"), None));
    assert_eq!(commit(&store, "t"), Acknowledgement::Done);
    assert_eq!(prepare(&store, "u", vec![put("a", "2")]), Vote::Commit, "its keys are free");
}

#[test]
fn another_journals_work_is_respected_and_not_listed() {
    let root = TestFolder::new();
    let other = FileStore::new(root.root(), "files");
    other.attach(&ClusterId::new("Other/Cluster").unwrap(), &store_name()).unwrap();
    prepare(&other, "t", vec![put("a", "1")]);
    let store = root.store();
    assert_eq!(listed(&store), Vec::<String>::new());
    assert!(refused(prepare(&store, "u", vec![put("a", "2")])).contains("'t'"));
    assert_eq!(commit(&store, "t"), Acknowledgement::NeverPrepared);
    assert_eq!(commit(&other, "t"), Acknowledgement::Done);
    assert_eq!(prepare(&store, "t", vec![put("a", "2")]), Vote::Commit);
}

#[test]
fn an_abort_that_races_its_prepare_leaves_nothing_behind() {
    let root = TestFolder::new();
    let store = root.store();
    for number in 0..30 {
        let transaction = format!("t{number}");
        let vote =
            send(|reply| store.prepare(prepare_call(&transaction, vec![put("a", "1")]), reply));
        assert_eq!(abort(&store, &transaction), Acknowledgement::Done);
        assert_eq!(wait(&vote), Vote::Commit);
        assert_eq!(listed(&store), Vec::<String>::new());
    }
    assert_eq!(fs::read_dir(root.staged()).unwrap().count(), 0);
}

#[test]
fn contents_that_another_start_took_for_a_dead_ones_are_staged_again() {
    let root = TestFolder::new();
    let store = root.store();
    let hold = fs::File::open(root.root().join(".unanimity/lock")).unwrap();
    hold.lock().unwrap();
    let vote = send(|reply| store.prepare(prepare_call("t", vec![put("a", "1")]), reply));
    let staged = loop {
        // The name appears before the content is written.
        let found = fs::read_dir(root.staged()).unwrap().next();
        if let Some(path) = found.map(|entry| entry.unwrap().path())
            && fs::read(&path).unwrap() == b"1"
        {
            break path;
        }
        std::thread::yield_now();
    };
    fs::remove_file(staged).unwrap();
    hold.unlock().unwrap();
    assert_eq!(wait(&vote), Vote::Commit);
    assert_eq!(commit(&store, "t"), Acknowledgement::Done);
    assert_eq!(root.text("a").as_deref(), Some("1"));
}

#[test]
fn a_store_that_is_not_open_says_so_and_reads_all_the_same() {
    let root = TestFolder::new();
    let store = FileStore::new(root.root(), "files");
    assert!(refused(prepare(&store, "t", vec![put("a", "1")])).contains("not open"));
    assert!(matches!(commit(&store, "t"), Acknowledgement::Unknown { .. }));
    assert_eq!(get(&store, "a"), None);
    fs::write(root.root(), "a file").unwrap();
    let error = store.attach(&ClusterId::new("c").unwrap(), &store_name()).unwrap_err();
    assert!(error.message.contains("root"), "{error}");
}

#[test]
fn random_histories_with_crashes_leave_what_was_committed() {
    let mut random = Random::new();
    let root = TestFolder::new();
    let mut stores = [root.store(), root.store()];
    let mut model: BTreeMap<String, String> = BTreeMap::new();
    let mut open: Vec<(String, Effects)> = Vec::new();
    for number in 0..300 {
        let which = random.below(2);
        if random.below(10) == 0 {
            stores[which] = root.store();
        }
        let store = &stores[which];
        if random.below(2) == 0 && !open.is_empty() {
            let (transaction, effects) = open.swap_remove(random.below(open.len()));
            if random.below(3) == 0 {
                assert_eq!(abort(store, &transaction), Acknowledgement::Done);
                continue;
            }
            assert_eq!(commit(store, &transaction), Acknowledgement::Done);
            for (key, value) in effects {
                match value {
                    Some(value) => drop(model.insert(key, value)),
                    None => drop(model.remove(&key)),
                }
            }
            continue;
        }
        let effects: Effects = (0..=random.below(3))
            .map(|_| (format!("f{0}/k{0}", random.below(12)), random.below(3)))
            .map(|(key, kind)| (key, (kind > 0).then(|| number.to_string())))
            .collect();
        let operations = effects.iter().map(|(key, value)| match value {
            Some(value) => put(key, value.as_str()),
            None => delete(key),
        });
        let clash = effects
            .iter()
            .any(|(key, _)| open.iter().any(|(_, held)| held.iter().any(|(k, _)| k == key)));
        let transaction = format!("t{number}");
        match prepare(store, &transaction, operations.collect()) {
            Vote::Commit if !clash => open.push((transaction, effects)),
            Vote::Abort { .. } if clash => {}
            vote => panic!("clash {clash}, but {vote:?}"),
        }
    }
    for key in (0..12).map(|key| format!("f{key}/k{key}")) {
        assert_eq!(root.text(&key), model.get(&key).cloned(), "{key}");
    }
}

#[test]
fn a_thread_that_cannot_be_started_refuses_what_waits_and_nothing_later() {
    let root = TestFolder::new();
    let store = root.store();
    store.fail_starts(2);
    let Vote::Unreachable { reason } = prepare(&store, "t", vec![put("a", "1")]) else {
        panic!("nobody could judge it")
    };
    assert!(reason.contains("could not start a thread"), "{reason}");
    assert!(matches!(commit(&store, "t"), Acknowledgement::Unknown { .. }));
    assert_eq!(prepare(&store, "u", vec![put("a", "2")]), Vote::Commit);
    assert_eq!(commit(&store, "u"), Acknowledgement::Done);
    assert_eq!(root.text("a").as_deref(), Some("2"));
}

#[test]
fn what_cannot_be_staged_in_time_is_refused_and_leaves_nothing() {
    let root = TestFolder::new();
    let store = root.store();
    let operations = (0..50).map(|number| put(&format!("k{number}"), "1")).collect();
    let call = PrepareCall { timeout: std::time::Duration::ZERO, ..prepare_call("t", operations) };
    let reason = refused(answer(|reply| store.prepare(call, reply)));
    assert!(reason.contains("of 50 files") && reason.contains("prepare_phase"), "{reason}");
    assert_eq!(fs::read_dir(root.staged()).unwrap().count(), 0);
    assert_eq!(prepare(&store, "u", vec![put("k1", "2")]), Vote::Commit);
}

mod long {
    use super::*;

    #[test]
    fn a_large_transaction_delays_no_small_one_by_much() {
        let root = TestFolder::new();
        let store = root.store();
        let operations = (0..1_500).map(|number| put(&format!("large/{number}"), "1")).collect();
        let began = std::time::Instant::now();
        let large = send(|reply| store.prepare(prepare_call("large", operations), reply));
        let mut longest = std::time::Duration::ZERO;
        let vote = loop {
            if let Ok(vote) = large.try_recv() {
                break vote;
            }
            let (id, before) =
                (format!("t{}", began.elapsed().as_nanos()), std::time::Instant::now());
            assert_eq!(prepare(&store, &id, vec![put(&id, "1")]), Vote::Commit);
            assert_eq!(commit(&store, &id), Acknowledgement::Done);
            longest = longest.max(before.elapsed());
        };
        assert_eq!(vote, Vote::Commit);
        assert!(longest < began.elapsed() / 2, "{longest:?} of {:?}", began.elapsed());
        assert_eq!(abort(&store, "large"), Acknowledgement::Done);
        assert_eq!(fs::read_dir(root.staged()).unwrap().count(), 0);
    }
}
