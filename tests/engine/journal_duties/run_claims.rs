//! The duties of the port for workflow runs (`journal::runs`), which every journal must fulfil.

use std::time::Duration;

use unanimity::journal::runs::{RunFilter, RunQuery};
use unanimity::journal::{Answer, Append, Durability, Removable, Texts};
use unanimity::model::ids::{InstanceId, StoreName};
use unanimity::model::outcome::Decision;
use unanimity::model::record::Record;
use unanimity::model::time::Timestamp;
use unanimity::model::workflow::run::{Kept, RunLog, RunState};
use unanimity::protocol::workflow::published_in;

use super::test_kit::*;
use super::{Backend, now};

const HOUR: Duration = Duration::from_secs(3_600);

type Labels<'a> = &'a [(&'a str, &'a str)];

/// A process that has enabled the journal for runs.
fn worker(backend: &Backend) -> Client {
    let client = backend.client();
    client.runs();
    client
}

/// Begins a run of the workflow `left`, with one batch.
fn start(client: &Client, name: &str) {
    client.write(name, 1, begin_run(&*client.journal, (name, "left"), &[]));
    client.write(name, 2, history_batch(0, RunState::Waiting, name));
}

fn seal(seen: u64, outcome: Decision) -> Record {
    Record::Sealed { seen, outcome }
}

/// Makes a file journal write its tables, and drop from memory what it can.
fn project(client: &Client) {
    client.history(everything());
    wait(|reply| client.journal.count_ended(HOUR, Removable::All, reply)).unwrap();
}

fn message_ids(log: &RunLog) -> Vec<&str> {
    log.messages.iter().map(|message| message.id.as_str()).collect()
}

/// The runs that a process adopts, with their new epochs.
fn adopted(client: &Client) -> Vec<(String, u32)> {
    let mut runs: Vec<_> = client.adopt().iter().map(|it| (it.id.to_string(), it.epoch)).collect();
    runs.sort();
    runs
}

fn wait_for_report(client: &Client, (run, messages, is_suspended): (&str, u64, bool)) {
    let expected = (run.to_owned(), messages, is_suspended);
    while client.arrivals.recv_timeout(PATIENCE).expect("the message is reported") != expected {}
}

pub(super) fn batches_and_messages_are_numbered_without_gaps_and_read_back(backend: &Backend) {
    let client = worker(backend);
    start(&client, "run");
    let mut batches = vec![history_batch(0, RunState::Waiting, "run")];
    for (number, text) in (1..).zip(["a", "b", "c"]) {
        batches.push(history_batch(number, RunState::Retrying, text));
        client.write("run", 3, batches.last().unwrap().clone());
        client.write("run", 4, message(text));
        assert_eq!(client.arrivals.try_iter().last(), Some(("run".to_owned(), number, false)));
        if number == 2 {
            project(&client);
        }
    }
    client.write("run", 5, history_batch(1, RunState::Parked, "a repeat changes nothing"));
    let after_gap = client.put(forced("run", 5, history_batch(5, RunState::Parked, "gap")));
    assert!(matches!(after_gap, Answer::Failed(_)), "{after_gap:?}");
    let entries = |record| match record {
        Record::History { entries, .. } => entries,
        other => panic!("{other:?}"),
    };
    let batches: Vec<_> = batches.into_iter().map(entries).collect();
    for _ in 0..2 {
        let log = client.run_log("run").unwrap();
        assert_eq!((&log.batches, message_ids(&log)), (&batches, vec!["a", "b", "c"]));
        assert_eq!((log.summary.batches, log.summary.messages), (4, 3));
        assert_eq!(log.summary.status.state, RunState::Retrying);
        assert_eq!(client.find("run").unwrap().run.as_deref(), Some(&log.summary));
        let query = RunQuery { messages_from: 2, with_history: false, batches_from: 0 };
        let rest = wait(|reply| client.runs().read_run(id("run"), query, reply)).unwrap().unwrap();
        assert_eq!((rest.batches.len(), message_ids(&rest)), (0, vec!["c"]));
        project(&client);
    }
    assert_eq!(client.run_log("unknown"), None);
}

pub(super) fn a_run_is_suspended_or_sealed_only_when_it_has_read_its_messages(backend: &Backend) {
    let client = worker(backend);
    start(&client, "run");
    client.write("run", 3, message("one"));
    for record in [suspend(0, None), seal(0, Decision::Commit), end(Decision::Commit)] {
        let answer = client.put(forced("run", 4, record));
        assert!(matches!(answer, Answer::Outdated), "{answer:?}");
    }
    // The engine writes the last batch, the seal and the end together.
    let finish = |number, seen| {
        let lazy = |record| append("run", 5, record, Durability::Lazy);
        let last = history_batch(number, RunState::Running, "last");
        let end = forced("run", 5, end(Decision::Commit));
        client.journal.append(&mut vec![lazy(last), lazy(seal(seen, Decision::Commit)), end]);
        client.answer().1
    };
    assert!(matches!(finish(1, 0), Answer::Outdated));
    let stored = client.find("run").unwrap();
    assert_eq!((stored.run_state(), stored.decision, stored.epoch), (RunState::Running, None, 1));
    assert!(matches!(finish(2, 1), Answer::Recorded));
    assert_eq!(client.find("run").unwrap().run_state(), RunState::Completed);
    assert_eq!(client.run_log("run").unwrap().batches.len(), 3);
}

pub(super) fn only_an_open_run_accepts_a_message(backend: &Backend) {
    let client = worker(backend);
    client.write("transaction", 1, begin(&*client.journal, "transaction"));
    for name in ["sealed", "ended"] {
        start(&client, name);
        client.write(name, 3, seal(0, Decision::Abort));
    }
    client.write("ended", 4, end(Decision::Abort));
    for _ in 0..2 {
        for name in ["unknown", "transaction", "sealed", "ended"] {
            let answer = client.put(forced(name, 5, message("late")));
            assert!(matches!(answer, Answer::Closed), "{name}: {answer:?}");
        }
        project(&client);
    }
    assert_eq!(client.arrivals.try_iter().count(), 0);
    // A message needs neither an epoch nor a history.
    client.write("new", 1, begin_run(&*client.journal, ("new", "left"), &[]));
    let answer = client.put(Append { epoch: 0, ..forced("new", 2, message("early")) });
    assert!(matches!(answer, Answer::Recorded), "{answer:?}");
    assert_eq!(message_ids(&client.run_log("new").unwrap()), ["early"]);
}

pub(super) fn runs_are_listed_by_workflow_state_label_and_text_in_pages(backend: &Backend) {
    use RunState::{Asleep, Completed, Failed, Parked, Retrying, Running, Waiting};
    let client = worker(backend);
    client.whole("transaction", 2, Decision::Commit);
    let (eu, gold) = (("region", "eu"), ("tier", "gold"));
    let runs: [(&str, i64, &str, Labels<'_>, RunState); 7] = [
        ("a", 1, "left", &[eu], Completed),
        ("b", 2, "right", &[eu, gold], Failed),
        ("c", 2, "left", &[("region", "us"), gold], Asleep),
        ("d", 2, "left", &[], Parked),
        ("e", 3, "right", &[eu], Waiting),
        ("f", 4, "left", &[gold], Retrying),
        ("g", 5, "left", &[], Running),
    ];
    for (name, at, store, labels, state) in runs {
        client.write(name, at, begin_run(&*client.journal, (name, store), labels));
        let is_reported = !matches!(state, Completed | Failed | Asleep);
        if state != Running {
            let reported = if is_reported { state } else { Waiting };
            client.write(name, 6, history_batch(0, reported, &format!("customer {name}7")));
        }
        let decision = if state == Completed { Decision::Commit } else { Decision::Abort };
        if state == Asleep {
            client.write(name, 7, suspend(0, None));
        } else if !is_reported {
            client.write(name, 7, seal(0, decision));
            client.write(name, 8, end(decision));
        }
    }
    client.write("e", 9, message("from ann"));
    let all = || RunFilter { limit: 100, ..RunFilter::default() };
    let found = |filter| wait(|reply| client.runs().list_runs(filter, reply)).unwrap();
    let names = |filter| found(filter).iter().map(|it| it.request.id.as_str()).collect::<String>();
    assert_eq!(names(all()), "gfedcba");
    assert_eq!(names(RunFilter { workflow: StoreName::new("right").ok(), ..all() }), "eb");
    for (name, .., state) in runs {
        assert_eq!(names(RunFilter { states: vec![state], ..all() }), name, "{state:?}");
    }
    assert_eq!(names(RunFilter { states: vec![Parked, Completed, Asleep], ..all() }), "dca");
    let labelled = |labels: Labels<'_>| {
        let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        RunFilter { labels: labels.collect(), ..all() }
    };
    assert_eq!(
        [&[eu][..], &[eu, gold], &[("tier", "eu")]].map(|it| names(labelled(it))),
        ["eba", "b", ""]
    );
    assert_eq!(names(RunFilter { states: vec![Asleep, Waiting], ..labelled(&[gold]) }), "c");
    let texts = Texts::new(&["a7".to_owned(), "ann".to_owned(), "c7".to_owned()]);
    assert_eq!(names(RunFilter { texts, ..all() }), "eca");
    // A page ends between runs that started at the same time.
    let (mut pages, mut before) = (Vec::new(), None);
    while pages.len() < 5 {
        let filter = RunFilter { limit: 2, before, ..all() };
        pages.push(names(filter.clone()));
        let Some(last) = found(filter).pop() else { break };
        before = Some((last.created_at, last.request.id.clone()));
    }
    assert_eq!(pages, ["gf", "ed", "cb", "a", ""]);
}

pub(super) fn a_removed_run_leaves_no_records_and_an_open_one_is_kept(backend: &Backend) {
    let client = worker(backend);
    let labels = [("region", "eu")];
    for name in ["by age", "by id", "open"] {
        client.write(name, 1, begin_run(&*client.journal, (name, "left"), &labels));
        client.write(name, 2, history_batch(0, RunState::Waiting, "old"));
        client.write(name, 2, message("old"));
        if name != "open" {
            client.write(name, 3, seal(1, Decision::Commit));
            client.write(name, 4, end(Decision::Commit));
        }
    }
    for which in [Removable::WithIds([id("by id"), id("open")].into()), Removable::All] {
        assert_eq!(wait(|reply| client.journal.retain_some(HOUR, which, 9, reply)), Ok(1));
    }
    assert_eq!(message_ids(&client.run_log("open").unwrap()), ["old"]);
    // A new run with the same id inherits nothing.
    for name in ["by age", "by id"] {
        assert_eq!(client.run_log(name), None);
        start(&client, name);
        client.write(name, 3, message("new"));
        project(&client);
        let log = client.run_log(name).unwrap();
        assert_eq!((log.batches.len(), message_ids(&log)), (1, vec!["new"]));
    }
    let all = || RunFilter { limit: 100, ..RunFilter::default() };
    let labelled = RunFilter { labels: vec![("region".to_owned(), "eu".to_owned())], ..all() };
    for filter in [labelled, RunFilter { texts: Texts::new(&["old".to_owned()]), ..all() }] {
        let found = wait(|reply| client.runs().list_runs(filter, reply)).unwrap();
        assert_eq!(found.iter().map(|it| it.request.id.as_str()).collect::<Vec<_>>(), ["open"]);
    }
}

pub(super) fn a_suspended_run_is_adopted_when_it_is_due_or_has_a_message(backend: &Backend) {
    let (client, sender) = (worker(backend), worker(backend));
    let times = [("due", Some(now() - HOUR)), ("early", Some(now() + HOUR)), ("waits", None)];
    for (name, wake_at) in times {
        start(&client, name);
        client.write(name, 3, suspend(0, wake_at));
    }
    project(&client);
    let other_workflows = stores().split_off(1);
    assert_eq!(wait(|reply| client.journal.adopt(other_workflows, reply)), Ok(Vec::new()));
    assert_eq!(adopted(&client), [("due".to_owned(), 3)]);
    assert_eq!(adopted(&client), []);
    let states = times.map(|(name, _)| client.find(name).unwrap().run_state());
    assert_eq!(states, [RunState::Waiting, RunState::Asleep, RunState::Asleep]);
    for name in ["early", "waits"] {
        sender.write(name, 4, message("wake up"));
        // Any process that has the workflow may adopt it, so all are told.
        wait_for_report(&sender, (name, 1, true));
        wait_for_report(&client, (name, 1, true));
        assert_eq!(adopted(&client), [(name.to_owned(), 3)]);
        let log = client.run_log(name).unwrap();
        assert_eq!((log.batches.len(), message_ids(&log)), (1, vec!["wake up"]));
        assert_eq!(log.summary.wake_at, None);
    }
    assert_eq!(adopted(&sender), []);
    // It is an ordinary run again, even for the next process.
    drop((client, sender));
    assert_eq!(adopted(&worker(backend)), times.map(|(name, _)| (name.to_owned(), 4)));
}

pub(super) fn a_run_that_an_earlier_release_has_suspended_still_wakes(backend: &Backend) {
    let older = backend.client();
    let times = [("due", Some(now() - HOUR)), ("early", Some(now() + HOUR)), ("waits", None)];
    for (name, until) in times {
        older.write(name, 1, begin_run(&*older.journal, (name, "left"), &[]));
        // Release 3d7cb57c encoded the time in the name of the owner.
        let until = until.map_or_else(|| "a message".to_owned(), Timestamp::to_rfc3339);
        let owner = InstanceId::new(&format!("asleep, left until {until}")).unwrap();
        older.write(name, 2, Record::Adopted { owner, epoch: 2 });
    }
    project(&older);
    drop(older);
    let client = worker(backend);
    assert_eq!(adopted(&client), [("due".to_owned(), 3)]);
    assert_eq!(client.run_log("due"), Some(RunLog::default()));
    let asleep = RunFilter { states: vec![RunState::Asleep], limit: 9, ..RunFilter::default() };
    assert_eq!(wait(|reply| client.runs().list_runs(asleep, reply)).unwrap().len(), 2);
    client.write("waits", 3, message("wake up"));
    assert_eq!(adopted(&client), [("waits".to_owned(), 3)]);
    // A process that has no workflows wakes a run by handing it over.
    let woken = Record::Adopted { owner: InstanceId::nobody(), epoch: 3 };
    client.put(Append { epoch: 3, ..forced("early", 3, woken) });
    assert_eq!(adopted(&client), [("early".to_owned(), 4)]);
}

pub(super) fn concurrent_senders_share_one_inbox_and_its_owner_is_told(backend: &Backend) {
    const EACH: u64 = 20;
    let (owner, senders) = (worker(backend), [worker(backend), worker(backend)]);
    start(&owner, "run");
    for number in 0..EACH {
        for (index, sender) in senders.iter().enumerate() {
            let message = message(&format!("{index}:{number:02}"));
            sender.journal.append(&mut vec![Append { epoch: 0, ..forced("run", 3, message) }]);
        }
        owner.write("run", 3, history_batch(number + 1, RunState::Waiting, "busy"));
    }
    for sender in &senders {
        for _ in 0..EACH {
            let (_, answer) = sender.answer();
            assert!(matches!(answer, Answer::Recorded), "{answer:?}");
        }
    }
    wait_for_report(&owner, ("run", 2 * EACH, false));
    let log = owner.run_log("run").unwrap();
    assert_eq!((log.summary.batches, log.summary.messages), (EACH + 1, 2 * EACH));
    for index in 0..senders.len() {
        let sent: Vec<_> = (0..EACH).map(|number| format!("{index}:{number:02}")).collect();
        let mut received = message_ids(&log);
        received.retain(|id| id.starts_with(&format!("{index}:")));
        assert_eq!(received, sent);
    }
}

pub(super) fn the_next_process_reads_the_run_and_its_former_owner_cannot_write(backend: &Backend) {
    let first = worker(backend);
    start(&first, "run");
    first.write("run", 3, message("projected"));
    project(&first);
    first.write("run", 4, history_batch(1, RunState::Retrying, "second"));
    first.write("run", 4, message("recent"));
    let log = first.run_log("run");
    drop(first);
    let second = worker(backend);
    assert_eq!(adopted(&second), [("run".to_owned(), 2)]);
    assert_eq!(second.run_log("run"), log);
    let next = || history_batch(2, RunState::Running, "third");
    for record in [next(), suspend(2, None), seal(2, Decision::Commit)] {
        let answer = second.put(forced("run", 5, record));
        assert!(matches!(answer, Answer::Deposed), "{answer:?}");
    }
    assert!(matches!(
        second.put(Append { epoch: 2, ..forced("run", 6, next()) }),
        Answer::Recorded
    ));
    assert_eq!(second.run_log("run").unwrap().batches.len(), 3);
}

pub(super) fn a_run_drops_the_records_that_it_no_longer_keeps(backend: &Backend) {
    let client = worker(backend);
    for (name, is_projected) in [("recent", false), ("projected", true)] {
        start(&client, name);
        client.write(name, 3, history_batch(1, RunState::Waiting, "obsolete"));
        client.write(name, 3, message("obsolete"));
        client.write(name, 3, message("unread"));
        if is_projected {
            project(&client);
        }
        let kept = Kept { first_batch: 2, first_message: 1, first_call: 0 };
        client.write(name, 4, publishing_batch(2, kept));
        client.write(name, 5, publishing_batch(3, kept));
        client.write(name, 5, message("later"));
        client.write(name, 6, history_batch(1, RunState::Waiting, "obsolete repeat"));
        for _ in 0..2 {
            for (batches_from, positions) in [(0, &[2, 3][..]), (3, &[3]), (4, &[]), (9, &[])] {
                let query = RunQuery { batches_from, ..RunQuery::ALL };
                let log = wait(|it| client.runs().read_run(id(name), query, it)).unwrap().unwrap();
                let found: Vec<_> =
                    published_in(&log, "news").iter().map(|it| it.position).collect();
                assert_eq!((&found[..], log.batches.len()), (positions, positions.len()));
                assert_eq!(message_ids(&log), ["unread", "later"]);
                assert_eq!((log.summary.batches, log.summary.messages), (4, 3));
            }
            project(&client);
        }
    }
    // A search would find records that are only hidden.
    for (text, count) in [("obsolete", 0), ("unread", 2)] {
        let filter =
            RunFilter { texts: Texts::new(&[text.to_owned()]), limit: 9, ..RunFilter::default() };
        assert_eq!(wait(|reply| client.runs().list_runs(filter, reply)).unwrap().len(), count);
    }
}

pub(super) fn the_next_process_continues_the_numbers_of_dropped_records(backend: &Backend) {
    let first = worker(backend);
    start(&first, "run");
    first.write("run", 3, message("old"));
    project(&first);
    first.write(
        "run",
        4,
        publishing_batch(1, Kept { first_batch: 1, first_message: 1, first_call: 0 }),
    );
    let log = first.run_log("run");
    drop(first);
    let second = worker(backend);
    assert_eq!(adopted(&second), [("run".to_owned(), 2)]);
    assert_eq!(second.run_log("run"), log);
    second.write("run", 5, message("new"));
    wait_for_report(&second, ("run", 2, false));
    let log = second.run_log("run").unwrap();
    assert_eq!((log.batches.len(), message_ids(&log)), (1, vec!["new"]));
}

pub(super) fn every_process_is_told_of_a_published_value(backend: &Backend) {
    let (owner, reader) = (worker(backend), worker(backend));
    start(&owner, "silent");
    start(&owner, "run");
    owner.write("run", 3, publishing_batch(1, Kept::default()));
    for client in [&reader, &owner] {
        assert_eq!(client.publishers.recv_timeout(PATIENCE), Ok(id("run")));
        assert_eq!(published_in(&client.run_log("run").unwrap(), "news").len(), 1);
    }
}

pub(super) fn retention_removes_only_the_calls_of_earlier_generations(backend: &Backend) {
    let client = worker(backend);
    start(&client, "run");
    let calls = ["run//2", "run//9//30", "run//9", "run//10", "run//11//0", "run//100"];
    for (at, name) in (3..).zip(calls) {
        client.whole(name, at, Decision::Commit);
    }
    let remove = || wait(|reply| client.journal.retain_some(HOUR, Removable::All, 9, reply));
    assert_eq!(remove(), Ok(0));
    client.write(
        "run",
        20,
        publishing_batch(1, Kept { first_batch: 1, first_message: 0, first_call: 10 }),
    );
    assert_eq!(remove(), Ok(3));
    assert_eq!(calls.map(|it| client.find(it).is_some()), [false, false, false, true, true, true]);
}
