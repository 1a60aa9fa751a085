//! Simulates a power failure at every point in a file store history, and checks that nothing
//! acknowledged is lost.
//!
//! The test records the store's disk operations, syncs and responses. For each point, it builds a
//! folder with all synced changes and none, all or some of the unsynced ones. It then opens a store
//! there, replays the engine's recovery calls, and checks the result. The disk is modelled as a
//! journaling file system: renames are atomic, and changes to the same name stay in order. Each
//! kind of sync is also omitted once, to verify that the test detects it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use tempfile::TempDir;

use crate::base::reply::Reply;
use crate::model::outcome::{Acknowledgement, Vote};
use crate::model::step::{StepAnswer, Work};
use crate::model::value::Value;
use crate::participants::files::FileStore;
use crate::participants::test_kit::{
    Random, abort, answer, attach, commit, delete, delivery, prepare, prepare_call, put, step,
    step_call,
};
use crate::participants::*;

/// A change to a directory entry. A new file may be empty until the file itself is synced.
#[derive(Clone, Debug)]
pub(super) enum Change {
    Written(PathBuf, Vec<u8>),
    Moved(PathBuf, PathBuf),
    Removed(PathBuf),
    Folder(PathBuf),
}

#[derive(Clone, Debug)]
enum Event {
    Changed(Change),
    /// The log's bytes after a write.
    Log(Vec<u8>),
    /// Changes to this folder, to the log in it, or to this file are now durable.
    Synced(PathBuf),
    /// A transaction or step is requested, or receives its decision.
    Asked(&'static str),
    /// The store responded.
    Answered(&'static str),
}

/// The folder and events of the one test that is currently recording.
static RECORDING: Mutex<Option<(PathBuf, Vec<Event>)>> = Mutex::new(None);

fn recording() -> MutexGuard<'static, Option<(PathBuf, Vec<Event>)>> {
    RECORDING.lock().unwrap_or_else(PoisonError::into_inner)
}

fn note(path: &Path, event: impl FnOnce() -> Event) {
    if let Some((root, events)) = &mut *recording()
        && path.starts_with(&*root)
    {
        events.push(event());
    }
}

/// Records a change.
pub(super) fn changed(path: &Path, change: impl FnOnce() -> Change) {
    note(&named(path), || {
        Event::Changed(match change() {
            Change::Written(path, content) => Change::Written(named(&path), content),
            Change::Moved(from, to) => Change::Moved(named(&from), named(&to)),
            Change::Removed(path) => Change::Removed(named(&path)),
            Change::Folder(path) => Change::Folder(named(&path)),
        })
    });
}

/// Records the start of a sync.
pub(super) fn syncs(folder: &Path) {
    note(&named(folder), || Event::Synced(named(folder)));
}

/// Resolves a path that goes through an open directory handle.
fn named(path: &Path) -> PathBuf {
    let Ok(inner) = path.strip_prefix("/proc/self/fd") else { return path.to_owned() };
    let folder = Path::new("/proc/self/fd").join(inner.iter().next().unwrap());
    fs::read_link(&folder).unwrap().join(path.strip_prefix(&folder).unwrap())
}

/// Records a write to the log in this folder.
pub(super) fn log_written(folder: &Path) {
    note(folder, || Event::Log(fs::read(segment(folder)).unwrap()));
}

fn segment(folder: &Path) -> PathBuf {
    let paths = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|ending| ending == "log")).max().unwrap()
}

fn say(event: Event) {
    if let Some((_, events)) = &mut *recording() {
        events.push(event);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LastCall {
    Commit,
    Abort,
    /// The transaction never receives a decision.
    Open,
    /// A step instead of a transaction.
    Step,
}

/// Sequential transactions. Keys are reused, to detect old data overwriting newer data.
fn history() -> Vec<(&'static str, Vec<Value>, LastCall)> {
    vec![
        ("t1", vec![put("a", "1"), put("d/x", "1")], LastCall::Commit),
        ("t2", vec![put("a", "2"), delete("d/x")], LastCall::Commit),
        ("t3", vec![put("b", "3")], LastCall::Open),
        ("t4", vec![put("a", "4"), put("new/er/y", "4")], LastCall::Abort),
        ("t5", vec![put("c", "5"), put("new/er/y", "5")], LastCall::Commit),
        ("s6", vec![put("c", "6")], LastCall::Step),
        ("t7", vec![delete("a"), put("d/x", "7")], LastCall::Commit),
        ("s8", vec![delete("d/x")], LastCall::Step),
        ("t9", vec![put("c", "9")], LastCall::Commit),
        // An empty folder was left behind at this key.
        ("t10", vec![put("d", "10")], LastCall::Commit),
    ]
}

/// Selects the folders whose syncs are omitted.
type LeftOut<'a> = &'a dyn Fn(&Path) -> bool;

type Contents = BTreeMap<PathBuf, Vec<u8>>;

/// Collects all files below a folder.
fn contents(root: &Path, folder: &Path, found: &mut Contents) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            contents(root, &path, found);
        } else {
            let name = path.strip_prefix(root).unwrap().to_owned();
            found.insert(name, fs::read(&path).unwrap());
        }
    }
}

struct Recording {
    before: Contents,
    root: PathBuf,
    events: Vec<Event>,
}

/// Uses a RAM disk if available, because all data loss here is simulated.
fn folder() -> TempDir {
    let memory = Path::new("/dev/shm");
    if memory.is_dir() { TempDir::new_in(memory).unwrap() } else { TempDir::new().unwrap() }
}

fn open(root: &Path) -> FileStore {
    let store = FileStore::new(root, "files");
    attach(&store);
    store
}

fn play() -> Recording {
    let place = folder();
    let root = place.path().canonicalize().unwrap();
    let store = open(&root);
    let mut before = Contents::new();
    contents(&root, &root, &mut before);
    *recording() = Some((root.clone(), Vec::new()));
    for (name, operations, ending) in history() {
        say(Event::Asked(name));
        if ending == LastCall::Step {
            let asked = step_call(name, Work::Execute, operations);
            let done = answer(|reply: Reply<StepAnswer>| {
                store.execute(
                    asked,
                    Reply::new(move |answer| {
                        say(Event::Answered(name));
                        reply.send(answer);
                    }),
                );
            });
            assert!(matches!(done, StepAnswer::Done { .. }), "{name}: {done:?}");
            continue;
        }
        let vote = answer(|reply: Reply<Vote>| {
            store.prepare(
                prepare_call(name, operations),
                Reply::new(move |vote| {
                    say(Event::Answered(name));
                    reply.send(vote);
                }),
            );
        });
        assert_eq!(vote, Vote::Commit, "{name}");
        let reply = |reply: Reply<Acknowledgement>| {
            Reply::new(move |answer| {
                say(Event::Answered(name));
                reply.send(answer);
            })
        };
        if ending != LastCall::Open {
            say(Event::Asked(name));
        }
        let ended = match ending {
            LastCall::Commit => answer(|back| store.commit(delivery(name), reply(back))),
            LastCall::Abort => answer(|back| store.abort(delivery(name), reply(back))),
            _ => Acknowledgement::Done,
        };
        assert_eq!(ended, Acknowledgement::Done, "{name}");
    }
    drop(store);
    let (root, events) = recording().take().unwrap();
    Recording { before, root, events }
}

/// How many of the unsynced writes reach the disk.
#[derive(Clone, Copy, Debug)]
enum UnsyncedWrites {
    Absent,
    Everything,
    Some,
}

impl Change {
    fn paths(&self) -> Vec<&Path> {
        match self {
            Self::Moved(from, to) => vec![from, to],
            Self::Written(path, _) | Self::Removed(path) | Self::Folder(path) => vec![path],
        }
    }

    fn is_in(&self, folder: &Path) -> bool {
        self.paths().iter().any(|path| path.parent() == Some(folder))
    }

    /// Whether this change can only be on disk if `earlier` is too.
    fn needs(&self, earlier: &Self) -> bool {
        self.paths().iter().any(|path| {
            earlier.paths().contains(path)
                || matches!(earlier, Self::Folder(folder) if path.parent() == Some(folder))
                || matches!(self, Self::Removed(folder) if earlier.is_in(folder))
        })
    }
}

/// Returns which changes are on disk, by event index.
fn kept(
    events: &[Event],
    is_left_out: LeftOut<'_>,
    chance: &mut dyn FnMut() -> bool,
) -> BTreeSet<usize> {
    let change = |index: usize| match &events[index] {
        Event::Changed(change) => Some(change),
        _ => None,
    };
    let mut kept: BTreeSet<usize> = BTreeSet::new();
    for (at, event) in events.iter().enumerate() {
        if let Event::Synced(folder) = event
            && !is_left_out(folder)
        {
            kept.extend((0..at).filter(|one| change(*one).is_some_and(|one| one.is_in(folder))));
        }
    }
    kept.extend((0..events.len()).filter(|one| change(*one).is_some() && chance()));
    for later in (0..events.len()).rev() {
        if kept.contains(&later) {
            let needs =
                |one: &usize| change(later).zip(change(*one)).is_some_and(|(a, b)| a.needs(b));
            let needed: Vec<usize> = (0..later).filter(needs).collect();
            kept.extend(needed);
        }
    }
    kept
}

/// Returns the log as it is on disk: the synced part, or later writes with the last one possibly
/// torn.
fn kept_log(
    events: &[Event],
    is_left_out: LeftOut<'_>,
    unsynced: UnsyncedWrites,
    random: &mut Random,
) -> Option<Vec<u8>> {
    let is_log = |folder: &Path| folder.ends_with("transactions.log") && !is_left_out(folder);
    let synced =
        events.iter().rposition(|event| matches!(event, Event::Synced(one) if is_log(one)));
    let written = |event: &Event| match event {
        Event::Log(bytes) => Some(bytes.clone()),
        _ => None,
    };
    let mut durable = events[..synced.unwrap_or(0)].iter().rev().find_map(written);
    let later: Vec<Vec<u8>> = events[synced.unwrap_or(0)..].iter().filter_map(written).collect();
    match unsynced {
        UnsyncedWrites::Absent => durable,
        UnsyncedWrites::Everything => later.last().cloned().or(durable),
        UnsyncedWrites::Some => {
            let whole = random.below(later.len() + 1);
            durable = later[..whole].last().cloned().or(durable);
            if let (Some(durable), Some(next)) = (&mut durable, later.get(whole)) {
                for (old, new) in durable.chunks_mut(512).zip(next.chunks(512)) {
                    if random.below(2) == 0 {
                        old.copy_from_slice(new);
                    }
                }
            }
            durable
        }
    }
}

/// Builds the folder as it would be on disk after these events.
fn fail_power(
    recording: &Recording,
    events: &[Event],
    is_left_out: LeftOut<'_>,
    unsynced: UnsyncedWrites,
    random: &mut Random,
) -> TempDir {
    let place = folder();
    let root = place.path().canonicalize().unwrap();
    let here = |path: &Path| root.join(path.strip_prefix(&recording.root).unwrap());
    let write = |path: &Path, bytes: &[u8]| {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    };
    for (path, bytes) in &recording.before {
        write(&root.join(path), bytes);
    }
    fs::create_dir_all(root.join(".unanimity/cluster-1/store/staged")).unwrap();
    fs::create_dir_all(root.join(".unanimity/step.now")).unwrap();
    let log = kept_log(events, is_left_out, unsynced, random);
    let mut chance = || match unsynced {
        UnsyncedWrites::Absent => false,
        UnsyncedWrites::Everything => true,
        UnsyncedWrites::Some => random.below(2) == 0,
    };
    for index in kept(events, is_left_out, &mut chance) {
        match &events[index] {
            Event::Changed(Change::Written(path, bytes)) => {
                let is_sync = |event: &Event| matches!(event, Event::Synced(one) if one == path);
                let is_synced = !is_left_out(path) && events[index..].iter().any(is_sync);
                write(&here(path), if is_synced || chance() { bytes } else { &[] });
            }
            Event::Changed(Change::Moved(from, to)) => fs::rename(here(from), here(to)).unwrap(),
            Event::Changed(Change::Removed(path)) => {
                let path = here(path);
                drop(if path.is_dir() { fs::remove_dir(path) } else { fs::remove_file(path) });
            }
            Event::Changed(Change::Folder(path)) => fs::create_dir_all(here(path)).unwrap(),
            _ => {}
        }
    }
    if let Some(bytes) = log {
        fs::write(segment(&root.join(".unanimity/transactions.log")), bytes).unwrap();
    }
    place
}

/// Recovers as the engine would after a power failure, and returns any violation.
fn recover(root: &Path, events: &[Event]) -> Result<(), String> {
    let count = |wanted: &str, is_answer: bool| {
        let is_it = |event: &&Event| match event {
            Event::Asked(name) => !is_answer && *name == wanted,
            Event::Answered(name) => is_answer && *name == wanted,
            _ => false,
        };
        events.iter().filter(is_it).count()
    };
    let store = open(root);
    let mut expected: BTreeMap<String, Option<String>> = BTreeMap::new();
    for (name, operations, ending) in history() {
        let (asked, answered) = (count(name, false), count(name, true));
        if asked == 0 {
            continue;
        }
        let is_done = match ending {
            LastCall::Step => {
                let operation = operations[0].clone();
                let done = step(&store, name, Work::Execute, operation);
                if !matches!(done, StepAnswer::Done { .. }) {
                    return Err(format!("the step {name}: {done:?}"));
                }
                true
            }
            // A transaction that has only voted may end either way.
            LastCall::Commit if asked == 2 => true,
            LastCall::Open => answered == 1,
            _ => false,
        };
        if ending != LastCall::Step {
            let ended = if is_done { commit(&store, name) } else { abort(&store, name) };
            if ended != Acknowledgement::Done {
                return Err(format!("{name}, {is_done}, {answered} answers: {ended:?}"));
            }
        }
        for operation in operations.iter().filter(|_| is_done) {
            let text = |key: &str| operation.get(key).and_then(Value::as_text).map(str::to_owned);
            expected.insert(text("key").unwrap(), text("value"));
        }
    }
    for (key, value) in expected {
        let found = fs::read_to_string(root.join(&key)).ok();
        if found != value {
            return Err(format!("'{key}' holds {found:?}, not {value:?}"));
        }
    }
    let vote = prepare(&store, "after", vec![put("a", "10"), put("b", "10"), put("c", "10")]);
    if vote == Vote::Commit { Ok(()) } else { Err(format!("keys are held: {vote:?}")) }
}

/// Returns a violation caused by any of the power failures, or `None` if there is none.
fn trouble(recording: &Recording, is_left_out: LeftOut<'_>, step: usize) -> Option<String> {
    let mut random = Random::new();
    for end in (0..=recording.events.len()).step_by(step) {
        let events = &recording.events[..end];
        let random_ones = (0..crate::base::seed::sized(1, 2)).map(|_| UnsyncedWrites::Some);
        let extremes = [UnsyncedWrites::Absent, UnsyncedWrites::Everything];
        for unsynced in extremes.into_iter().chain(random_ones) {
            let place = fail_power(recording, events, is_left_out, unsynced, &mut random);
            if let Err(what) = recover(&place.path().canonicalize().unwrap(), events) {
                return Some(format!(
                    "after {end} events, {unsynced:?}, {:?}: {what}",
                    events.last()
                ));
            }
        }
    }
    None
}

/// Whether the log is synced between the commit of a transaction and the move of its first file.
fn is_decision_synced_first(recording: &Recording, name: &str) -> bool {
    let events = &recording.events;
    let commit = events.iter().rposition(|event| matches!(event, Event::Asked(it) if *it == name));
    events[commit.unwrap()..]
        .iter()
        .take_while(|event| !matches!(event, Event::Changed(Change::Moved(..))))
        .any(|event| matches!(event, Event::Synced(one) if one.ends_with("transactions.log")))
}

#[test]
fn a_loss_of_power_at_any_moment_takes_nothing_that_was_said_and_leaves_no_half() {
    let recording = play();
    assert_eq!(trouble(&recording, &|_| false, crate::base::seed::sized(3, 1)), None);
    assert!(is_decision_synced_first(&recording, "t5"), "a half of two files could stay");
    assert!(!is_decision_synced_first(&recording, "t9"), "one file waits for two syncs in a row");
    // Every kind of sync is necessary: omitting it loses data.
    let kinds: [(&str, LeftOut<'_>); 4] = [
        ("the contents", &|path| path.parent().is_some_and(|folder| folder.ends_with("staged"))),
        ("the staging folder", &|folder| folder.ends_with("staged")),
        ("the log", &|folder| folder.ends_with("transactions.log")),
        ("the places", &|folder| !folder.iter().any(|part| part == ".unanimity")),
    ];
    for (kind, is_left_out) in kinds {
        assert!(trouble(&recording, is_left_out, 1).is_some(), "nothing needs the sync of {kind}");
    }
}
