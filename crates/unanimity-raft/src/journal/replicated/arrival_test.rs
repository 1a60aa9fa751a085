//! Tests moving a file journal to an in-memory cluster: what is transferred and what is rejected.

use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use unanimity_local::journal::Move;
use unanimity_local::journal::sqlite::Departure;

use super::arrival::checked_size;
use super::{ClusterArrival, ReplicatedJournal, identity};
use crate::base::reply::Reply;
use crate::cluster::memory::{MemoryCluster, MemoryNode};
use crate::cluster::{RemoteCluster, ReplicatedLog};
use crate::journal::test_kit::*;
use crate::journal::{
    Answer, Append, HistoryFilter, Journal, JournalError, JournalOptions, Removable, SqliteJournal,
};
use crate::model::ids::InstanceId;
use crate::model::outcome::Decision;
use crate::model::record::Record;
use crate::model::stream::Snapshot;
use crate::model::time::Timestamp;
use crate::model::workflow::run::RunState;
use crate::model::workflow::sleep::wake_key;
use crate::protocol::replica::{self, Command, MoveChange, MoveState, MoveStep, Rules};

/// Sends every step twice, as if a response had been lost.
struct Repeating(Arc<MemoryNode>);

impl RemoteCluster for Repeating {
    fn take(&mut self, step: &MoveStep) -> Result<MoveState, String> {
        let step = Command::Move { step: step.clone() };
        let commands = vec![Command::Upgrade { rules: Rules::LATEST }, step.clone(), step];
        let (sender, answers) = mpsc::channel();
        self.0.propose(commands, Reply::new(move |answers| drop(sender.send(answers))));
        match answers.recv().unwrap().unwrap().pop() {
            Some(replica::Answer::Moved(state)) => Ok(state),
            other => Err(format!("{other:?}")),
        }
    }
}

fn begin_move(file: &Path, cluster: &MemoryCluster, label: &str) -> Result<Move, JournalError> {
    let remote = Box::new(Repeating(cluster.node("mover")));
    Move::begin(Departure::open(file.as_os_str())?, |id| {
        Ok(Box::new(ClusterArrival::open(remote, label, id)?))
    })
}

fn copy_all(step: &mut Move) {
    while step.copy().unwrap() > 0 {}
}

fn finish(mut step: Move) {
    step.end_old(false).unwrap();
    step.hand_over(Vec::new()).unwrap();
}

fn in_file(file: &Path) -> Client<SqliteJournal> {
    Client::over(Arc::new(SqliteJournal::open(file, JournalOptions::default()).unwrap()))
}

fn in_cluster(cluster: &MemoryCluster) -> Client<ReplicatedJournal> {
    Client::over(Arc::new(ReplicatedJournal::open(cluster.node("service")).unwrap()))
}

fn refusal<T>(result: Result<T, JournalError>) -> String {
    result.err().expect("it is refused").to_string()
}

fn snapshot() -> Snapshot {
    Snapshot { stream: stream("ann"), version: 1, state: 7.into(), taken_at: Timestamp(5) }
}

/// Creates a closed journal that contains every kind of data.
fn used_file(folder: &Path) -> PathBuf {
    let file = folder.join("journal.db");
    let old = in_file(&file);
    old.whole("removed", 1, Decision::Commit);
    old.whole("committed", 2, Decision::Commit);
    old.whole("aborted", 3, Decision::Abort);
    for name in ["decided", "sleeps", "woken"] {
        old.put(forced(name, 4, begin(&*old.journal, name)));
    }
    old.put(forced("decided", 5, decide(Decision::Commit)));
    for name in ["sleeps", "woken"] {
        let owner = InstanceId::new(&wake_key(&stores()[0], None)).unwrap();
        old.put(forced(name, 5, Record::Adopted { owner, epoch: 2 }));
    }
    old.append_events("events", &[("ann", Some(0)), ("bob", Some(0))]);
    old.put(forced("events", 6, end(Decision::Commit)));
    assert_eq!(wait(|reply| old.streams().save_snapshot(snapshot(), reply)), Ok(true));
    old.journal.close();
    file
}

#[test]
fn workflow_runs_arrive_with_their_histories_and_messages() {
    let (folder, cluster) = (tempfile::tempdir().unwrap(), MemoryCluster::new());
    let (file, names) = (folder.path().join("journal.db"), ["open", "asleep", "woken", "ended"]);
    let old = in_file(&file);
    old.runs();
    for name in names {
        old.write(name, 1, begin_run(&*old.journal, (name, "left"), &[]));
        old.write(name, 2, history_batch(0, RunState::Waiting, name));
        old.write(name, 3, message("first"));
    }
    old.write("asleep", 4, suspend(1, None));
    old.write("woken", 4, suspend(1, None));
    old.write("ended", 4, Record::Sealed { seen: 1, outcome: Decision::Commit });
    old.write("ended", 5, end(Decision::Commit));
    old.journal.close();
    let mut step = begin_move(&file, &cluster, "new").unwrap();
    copy_all(&mut step);

    let old = in_file(&file);
    old.runs();
    old.write("woken", 6, message("during the copy"));
    let logs = names.map(|name| old.run_log(name));
    old.journal.close();
    finish(step);

    let new = in_cluster(&cluster);
    assert_eq!(names.map(|name| new.run_log(name)), logs);
    let mut adopted: Vec<_> = new.adopt().iter().map(|it| it.id.to_string()).collect();
    adopted.sort();
    assert_eq!(adopted, ["open", "woken"]);
    new.write("asleep", 7, message("later"));
    assert_eq!(new.adopt().iter().map(|it| it.id.as_str()).collect::<Vec<_>>(), ["asleep"]);
    assert!(matches!(new.put(forced("ended", 7, message("late"))), Answer::Closed));
}

#[test]
fn a_cluster_answers_as_the_file_did_also_for_what_changed_during_the_copy() {
    let (folder, cluster) = (tempfile::tempdir().unwrap(), MemoryCluster::new());
    let file = used_file(folder.path());
    let mut step = begin_move(&file, &cluster, "new").unwrap();
    copy_all(&mut step);
    assert_eq!(identity::of(&*cluster.node("early")), Ok(None), "services wait");
    cluster.restart();

    let old = in_file(&file);
    let woken = Record::Adopted { owner: old.journal.instance().clone(), epoch: 3 };
    old.put(Append { epoch: 3, ..forced("woken", 7, woken) });
    old.whole("later", 8, Decision::Commit);
    for removable in [Removable::WithIds([id("removed")].into()), Removable::EventData([2].into())]
    {
        let removed = wait(|reply| old.journal.retain_some(Duration::ZERO, removable, 9, reply));
        assert_eq!(removed, Ok(1));
    }
    let names = ["removed", "committed", "aborted", "decided", "sleeps", "events", "later"];
    let (stored, events) = (names.map(|name| old.find(name)), old.all(0, 9));
    let identity = old.journal.cluster().clone();
    old.journal.close();
    finish(step);

    let new = in_cluster(&cluster);
    assert_eq!(*new.journal.cluster(), identity);
    assert_eq!((names.map(|name| new.find(name)), new.all(0, 9)), (stored, events));
    let loaded = wait(|reply| new.streams().load_snapshot(stream("ann"), reply));
    assert_eq!(loaded, Ok(Some(snapshot())));
    let contrary = new.put(forced("decided", 9, decide(Decision::Abort)));
    assert!(matches!(contrary, Answer::Decided(Decision::Commit)), "{contrary:?}");
    let adopted: Vec<_> = new.adopt().iter().map(|it| (it.id.to_string(), it.epoch)).collect();
    assert_eq!(adopted, [("decided".to_owned(), 2), ("woken".to_owned(), 4)]);
    let open = new.history(HistoryFilter { open: true, asleep: true, ..everything() });
    assert_eq!(open, ["woken", "decided", "sleeps"]);
    let appended = new.append_events("next", &[("ann", Some(1))]);
    assert!(matches!(appended, Answer::Appended { through: 3 }), "{appended:?}");
    assert!(begin_move(&file, &cluster, "new").unwrap().has_arrived());
}

#[test]
fn the_copy_ends_although_a_service_writes_during_every_step() {
    let (folder, cluster) = (tempfile::tempdir().unwrap(), MemoryCluster::new());
    let file = used_file(folder.path());
    let mut step = begin_move(&file, &cluster, "new").unwrap();
    let mut count = 0;
    while step.copy().unwrap() > 0 {
        count += 1;
        assert!(count < 10, "it follows the service for ever");
        // Closing the journal brings its tables up to date.
        let old = in_file(&file);
        old.whole(&format!("later-{count}"), 8, Decision::Commit);
        old.journal.close();
    }
    finish(step);
    assert_eq!(in_cluster(&cluster).history(everything()).len(), 7 + count);
}

#[test]
fn a_cluster_takes_one_journal_from_one_mover_and_none_when_it_has_its_own() {
    let (one, two) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (file, other, cluster) =
        (used_file(one.path()), used_file(two.path()), MemoryCluster::new());
    let mut first = begin_move(&file, &cluster, "new").unwrap();
    assert!(refusal(begin_move(&other, &cluster, "new")).contains("another journal"));
    let mut second = begin_move(&file, &cluster, "new").unwrap();
    assert!(refusal(first.copy()).contains("has taken over this move"));
    copy_all(&mut second);
    second.cancel().unwrap();

    let new = in_cluster(&cluster);
    assert_eq!((new.history(everything()), new.all(0, 9)), (vec![], vec![]));
    assert!(
        refusal(begin_move(&file, &cluster, "new"))
            .contains("a service has already used this cluster")
    );
    assert!(in_file(&file).find("committed").is_some(), "the old journal goes on");
}

#[test]
fn a_copy_is_complete_although_another_destination_has_taken_the_list_of_changes() {
    let folder = tempfile::tempdir().unwrap();
    let (file, first, second) =
        (used_file(folder.path()), MemoryCluster::new(), MemoryCluster::new());
    let mut to_first = begin_move(&file, &first, "first").unwrap();
    copy_all(&mut to_first);
    let mut to_second = begin_move(&file, &second, "second").unwrap();
    copy_all(&mut to_second);
    assert!(refusal(to_first.copy()).contains("another `unanimity move`"));
    assert!(refusal(begin_move(&file, &first, "first")).contains("an outdated copy"));
    finish(to_second);

    let new = in_cluster(&second);
    let loaded = wait(|reply| new.streams().load_snapshot(stream("ann"), reply));
    assert_eq!(loaded, Ok(Some(snapshot())));
    let mut again = begin_move(&file, &first, "first").unwrap();
    assert!(refusal(again.end_old(false)).contains("has moved to second"));
}

#[test]
fn a_coordination_that_no_entry_can_take_is_named() {
    let begun = begin(&*in_cluster(&MemoryCluster::new()).journal, "large");
    let change = MoveChange::Coordination(vec![(Timestamp(1), begun)]);
    let size = checked_size(&change, usize::MAX).unwrap();
    assert_eq!(checked_size(&change, size), Ok(size));
    let refused = checked_size(&change, size - 1).unwrap_err();
    assert!(refused.starts_with(&format!("the coordination 'large' is {size} bytes")), "{refused}");
}
