//! The duties of the port, one function per claim. Each runs against every journal.

use super::*;

pub(super) fn answers_come_in_the_order_of_the_appends(backend: &Backend) {
    let client = backend.client();
    let mut tokens = Vec::new();
    let mut batch = Vec::new();
    for index in 0..3_000 {
        let name = format!("c{index}");
        let record = begin(&*client.journal, &name);
        batch.push(forced(&name, index, record));
        tokens.push(batch.last().unwrap().token);
    }
    for part in batch.chunks(700) {
        client.journal.append(&mut part.to_vec());
    }
    for token in tokens {
        let (answered, answer) = client.answer();
        assert_eq!(answered, token);
        assert!(matches!(answer, Answer::Recorded));
    }
}

pub(super) fn the_first_begin_stands_and_a_later_one_is_told_it(backend: &Backend) {
    let client = backend.client();
    assert!(matches!(client.put(forced("a", 1, begin(&*client.journal, "a"))), Answer::Recorded));
    for projected in [false, true] {
        if projected {
            client.put(forced("a", 2, decide(Decision::Commit)));
            client.put(forced("a", 3, end(Decision::Commit)));
            assert_eq!(client.history(everything()), ["a"]);
        }
        match client.put(forced("a", 9, begin(&*client.journal, "a"))) {
            Answer::Exists(stored) => {
                assert_eq!(stored.created_at, Timestamp(1));
                assert_eq!(stored.request, request("a"));
                assert_eq!(stored.completed_at.is_some(), projected);
            }
            other => panic!("{other:?}"),
        }
    }
}

pub(super) fn a_begin_is_recognized_only_by_the_token_of_its_submission(backend: &Backend) {
    let client = backend.client();
    let submit = |at| client.put(forced("a", at, begin(&*client.journal, "a")));
    assert!(matches!(submit(1), Answer::Recorded));
    assert!(matches!(submit(1), Answer::Recorded));
    assert!(matches!(submit(2), Answer::Exists(_)));
    let owner = InstanceId::new("successor").unwrap();
    client.put(forced("a", 3, Record::Adopted { owner, epoch: 2 }));
    assert!(matches!(submit(1), Answer::Exists(_)));
}

pub(super) fn the_first_decision_stands_also_within_one_batch(backend: &Backend) {
    let client = backend.client();
    client.journal.append(&mut vec![
        forced("a", 1, begin(&*client.journal, "a")),
        forced("a", 2, decide(Decision::Abort)),
        forced("a", 3, decide(Decision::Commit)),
    ]);
    assert!(matches!(client.answer().1, Answer::Recorded));
    assert!(matches!(client.answer().1, Answer::Recorded));
    assert!(matches!(client.answer().1, Answer::Decided(Decision::Abort)));
    let stored = client.find("a").unwrap();
    assert_eq!(stored.decision, Some(Decision::Abort));
    assert_eq!(stored.reason, Some(Reason::new("refused", "it was refused")));
    assert_eq!(stored.state, TransactionState::Aborting);
}

pub(super) fn a_decision_on_a_finished_coordination_is_told_the_standing_one(backend: &Backend) {
    let client = backend.client();
    client.whole("a", 1, Decision::Commit);
    assert_eq!(client.history(everything()).len(), 1);
    let answer = client.put(forced("a", 5, decide(Decision::Abort)));
    assert!(matches!(answer, Answer::Decided(Decision::Commit)), "{answer:?}");
}

pub(super) fn a_record_without_a_begin_is_refused(backend: &Backend) {
    let client = backend.client();
    let answer = client.put(forced("ghost", 1, decide(Decision::Commit)));
    assert!(matches!(answer, Answer::Failed(JournalError::Unavailable { .. })), "{answer:?}");
    assert_eq!(client.find("ghost"), None);
}

pub(super) fn two_processes_agree_on_the_first_begin_and_the_first_decision(backend: &Backend) {
    let (one, two) = (backend.client(), backend.client());
    assert_eq!(one.journal.cluster(), two.journal.cluster());
    for round in 0..50 {
        let name = format!("c{round}");
        let begun = [&one, &two]
            .map(|client| client.put(forced(&name, round, begin(&*client.journal, &name))));
        assert!(matches!(&begun[0], Answer::Recorded));
        match &begun[1] {
            Answer::Exists(stored) => assert_eq!(&stored.owner, one.journal.instance()),
            other => panic!("{other:?}"),
        }
        let decided = two.put(forced(&name, round, decide(Decision::Abort)));
        assert!(matches!(decided, Answer::Recorded));
        let late = one.put(forced(&name, round, decide(Decision::Commit)));
        assert!(matches!(late, Answer::Decided(Decision::Abort)));
        one.put(forced(&name, round, end(Decision::Abort)));
        if round % 7 == 0 {
            // One client projects the records, so that the other encounters rows that it has never
            // seen.
            one.history(everything());
        }
        assert_eq!(two.find(&name).unwrap().state, TransactionState::Aborted, "{name}");
    }
    assert_eq!(one.history(everything()), two.history(everything()));
}

pub(super) fn what_an_owner_left_open_is_adopted_when_it_is_gone_and_not_before(backend: &Backend) {
    let (owner, heir) = (backend.client(), backend.client());
    owner.put(forced("undecided", 1, begin(&*owner.journal, "undecided")));
    owner.put(forced("decided", 2, begin(&*owner.journal, "decided")));
    owner.put(forced("decided", 3, decide(Decision::Commit)));
    owner.whole("finished", 4, Decision::Commit);
    // Project once, to check that the rows of open coordinations stay in the log.
    assert_eq!(owner.history(everything()).len(), 3);
    assert!(!heir.journal.is_alone());
    assert_eq!(heir.adopt(), []);
    let gone = owner.journal.instance().clone();
    drop(owner);
    assert_eq!(heir.journal.is_alone(), backend.knows_when_alone);
    let few = stores().into_iter().take(1).collect();
    let without = wait(|reply| heir.journal.adopt(few, reply)).unwrap();
    assert_eq!(without, [], "what needs other stores is left to a process that has them");
    let adopted = heir.adopt();
    let names: Vec<&str> = adopted.iter().map(|open| open.id.as_str()).collect();
    assert_eq!(names, ["undecided", "decided"]);
    for open in &adopted {
        assert_eq!((&open.owner, open.epoch), (heir.journal.instance(), 2));
        let (at, first) = &open.records[0];
        let request = request(open.id.as_str());
        let begin = Record::Begin {
            request,
            owner: gone.clone(),
            epoch: 1,
            locks: Vec::new(),
            stores: Vec::new(),
        };
        assert_eq!(first, &begin);
        assert!(*at == Timestamp(1) || *at == Timestamp(2));
        let last = &open.records.last().unwrap().1;
        assert_eq!(last, &Record::Adopted { owner: heir.journal.instance().clone(), epoch: 2 });
    }
    assert_eq!(adopted[1].records[1].1, decide(Decision::Commit));
    assert_eq!(heir.adopt(), [], "what is owned already is not adopted again");
}

pub(super) fn a_deposed_owner_is_told_so(backend: &Backend) {
    let client = backend.client();
    client.put(forced("a", 1, begin(&*client.journal, "a")));
    let other = InstanceId::new("other").unwrap();
    let adopted = Record::Adopted { owner: other.clone(), epoch: 2 };
    assert!(matches!(client.put(forced("a", 2, adopted.clone())), Answer::Recorded));
    assert!(matches!(client.put(forced("a", 3, adopted)), Answer::Deposed));
    for record in [decide(Decision::Commit), end(Decision::Commit)] {
        assert!(matches!(client.put(forced("a", 4, record)), Answer::Deposed));
    }
    let stored = client.find("a").unwrap();
    assert_eq!((stored.owner, stored.epoch, stored.decision), (other, 2, None));
}

pub(super) fn a_deposed_owner_can_use_the_id_again_once_it_is_removed(backend: &Backend) {
    let (first, second) = (backend.client(), backend.client());
    first.put(forced("a", 1, begin(&*first.journal, "a")));
    let adopted = Record::Adopted { owner: second.journal.instance().clone(), epoch: 2 };
    for record in [adopted, decide(Decision::Commit), end(Decision::Commit)] {
        let mut append = forced("a", 2, record);
        append.epoch = 2;
        assert!(matches!(second.put(append), Answer::Recorded));
    }
    assert_eq!(wait(|reply| second.journal.retain(Duration::ZERO, reply)), Ok(1));
    let again = first.put(forced("a", 3, begin(&*first.journal, "a")));
    assert!(matches!(again, Answer::Recorded), "{again:?}");
}

pub(super) fn a_record_of_a_removed_coordination_does_not_reach_a_new_one(backend: &Backend) {
    let (first, second) = (backend.client(), backend.client());
    first.put(forced("a", 1, begin(&*first.journal, "a")));
    let adopted = Record::Adopted { owner: second.journal.instance().clone(), epoch: 2 };
    for record in [adopted, decide(Decision::Abort), end(Decision::Abort)] {
        let mut append = forced("a", 2, record);
        append.epoch = 2;
        assert!(matches!(second.put(append), Answer::Recorded));
    }
    assert_eq!(wait(|reply| second.journal.retain(Duration::ZERO, reply)), Ok(1));
    // It has the epoch and the version that the first process knows.
    second.put(forced("a", 3, begin(&*second.journal, "a")));
    let mut late = forced("a", 4, decide(Decision::Commit));
    late.begun_at = Some(late.at - Duration::from_micros(3));
    let answer = first.put(late);
    assert!(matches!(answer, Answer::Deposed), "{answer:?}");
    let stored = second.find("a").unwrap();
    assert_eq!((&stored.owner, stored.decision), (second.journal.instance(), None));
}

pub(super) fn only_the_owner_of_a_run_begins_its_calls(backend: &Backend) {
    let (first, second) = (backend.client(), backend.client());
    let call = |(client, epoch): (&Client, u32), name: &str, kind: CoordinationType| {
        let begin = begin_in_run(&*client.journal, name, ("run", epoch), kind);
        let mut append = forced(name, 2, begin);
        append.epoch = epoch;
        client.put(append)
    };
    let adopt = |client: &Client, epoch: u32| {
        let adopted = Record::Adopted { owner: client.journal.instance().clone(), epoch };
        assert!(matches!(client.put(forced("run", epoch.into(), adopted)), Answer::Recorded));
    };
    let step = CoordinationType::SagaOrchestration;
    first.put(forced("run", 1, begin(&*first.journal, "run")));
    assert!(matches!(call((&first, 1), "run//0", step), Answer::Recorded));

    // The first process is not notified of this.
    adopt(&second, 2);
    for kind in [step, CoordinationType::TwoPhaseCommit] {
        assert!(matches!(call((&first, 1), "run//1", kind), Answer::Deposed));
    }
    assert_eq!(first.find("run//1"), None);
    assert!(matches!(call((&second, 2), "run//1", step), Answer::Recorded));
    let message = CoordinationType::EventualConsistency;
    assert!(matches!(call((&first, 1), "run//inbox/0", message), Answer::Recorded));

    // The earlier driver stays deposed even after its process adopts the run again.
    adopt(&first, 3);
    assert!(matches!(call((&first, 1), "run//2", step), Answer::Deposed));
    assert!(matches!(call((&first, 3), "run//2", step), Answer::Recorded));
}

pub(super) fn several_coordinations_are_found_at_once_open_or_not(backend: &Backend) {
    let client = backend.client();
    client.whole("old", 1, Decision::Commit);
    // After this, a file journal has it only in its tables.
    wait(|reply| client.journal.count_ended(Duration::ZERO, Removable::All, reply)).unwrap();
    client.whole("new", 2, Decision::Abort);
    client.put(forced("open", 3, begin(&*client.journal, "open")));
    let ids = ["open", "none", "old", "new"].map(id).to_vec();
    let mut found = wait(|reply| client.journal.find_all(ids, reply)).unwrap();
    found.sort_by_key(|stored| stored.created_at);
    assert_eq!(found, ["old", "new", "open"].map(|name| client.find(name).unwrap()));
}

pub(super) fn only_one_of_two_heirs_adopts(backend: &Backend) {
    let owner = backend.client();
    for index in 0..200 {
        let name = format!("c{index}");
        owner.put(forced(&name, index, begin(&*owner.journal, &name)));
    }
    drop(owner);
    let heirs = [backend.client(), backend.client()];
    let adopted: Vec<_> = std::thread::scope(|scope| {
        let threads = heirs.each_ref().map(|heir| {
            let journal = heir.journal.clone();
            scope.spawn(move || wait(|reply| journal.adopt(stores(), reply)).unwrap())
        });
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    let mut names: Vec<_> = adopted.iter().map(|open| open.id.clone()).collect();
    names.sort();
    names.dedup();
    assert_eq!((adopted.len(), names.len()), (200, 200));
}

pub(super) fn lazy_and_accepted_records_reach_the_file(backend: &Backend) {
    let client = backend.client();
    let accepted = append("a", 1, begin(&*client.journal, "a"), Durability::Accepted);
    assert!(matches!(client.put(accepted), Answer::Recorded));
    client.journal.append(&mut vec![append("a", 2, decide(Decision::Abort), Durability::Lazy)]);
    drop(client);
    assert_eq!(backend.client().find("a").unwrap().decision, Some(Decision::Abort));
}

pub(super) fn a_lazy_record_is_written_without_company(backend: &Backend) {
    let (client, other) = (backend.client(), backend.client());
    client.journal.append(&mut vec![append(
        "a",
        1,
        begin(&*client.journal, "a"),
        Durability::Lazy,
    )]);
    let deadline = std::time::Instant::now() + PATIENCE;
    while other.find("a").is_none() {
        assert!(std::time::Instant::now() < deadline, "it never came");
        std::thread::yield_now();
    }
}

pub(super) fn everything_comes_back_from_the_tables_as_it_was_in_memory(backend: &Backend) {
    let client = backend.client();
    client.put(forced("a", 1, begin(&*client.journal, "a")));
    client.put(forced("a", 2, decide(Decision::Abort)));
    let open = client.find("a").unwrap();
    let listed = wait(|reply| client.journal.history(everything(), reply)).unwrap();
    assert_eq!(listed, [open]);
    client.put(forced("a", 3, end(Decision::Abort)));
    let finished = client.find("a").unwrap();
    assert_eq!(finished.stores.len(), 1);
    assert_eq!(finished.completed_at, Some(Timestamp(3)));
    let listed = wait(|reply| client.journal.history(everything(), reply)).unwrap();
    assert_eq!(listed.as_slice(), std::slice::from_ref(&finished));
    assert_eq!(client.find("a"), Some(finished));
}

pub(super) fn open_requests_are_listed_newest_first(backend: &Backend) {
    let client = backend.client();
    client.whole("finished", 1_000, Decision::Commit);
    let mut names = ["d", "a", "g", "c", "h", "b", "f", "e"];
    for (at, name) in (2_000..).zip(names) {
        client.put(forced(name, at, begin(&*client.journal, name)));
    }
    let open = wait(|reply| client.journal.open_requests(reply)).unwrap();
    names.reverse();
    assert_eq!(open.iter().map(|request| request.id.as_str()).collect::<Vec<_>>(), names);
}

pub(super) fn history_filters_and_lists_the_latest_first(backend: &Backend) {
    let client = backend.client();
    client.whole("committed", 1_000, Decision::Commit);
    client.whole("aborted", 2_000, Decision::Abort);
    client.put(forced("open", 3_000, begin(&*client.journal, "open")));
    assert_eq!(client.history(everything()), ["open", "aborted", "committed"]);
    let filter = HistoryFilter { limit: 2, ..everything() };
    assert_eq!(client.history(filter), ["open", "aborted"]);
    let states = vec![TransactionState::Committed, TransactionState::Preparing];
    let filter = HistoryFilter { states, ..everything() };
    assert_eq!(client.history(filter), ["open", "committed"]);
    let filter = HistoryFilter { since: Some(Timestamp(2_000)), ..everything() };
    assert_eq!(client.history(filter), ["open", "aborted"]);
    let filter = HistoryFilter { until: Some(Timestamp(2_000)), ..everything() };
    assert_eq!(client.history(filter), ["aborted", "committed"]);
    assert_eq!(client.history(HistoryFilter { open: true, ..everything() }), ["open"]);
    let states = vec![TransactionState::Committed, TransactionState::Preparing];
    let filter = HistoryFilter { states, open: true, limit: 1, ..everything() };
    assert_eq!(client.history(filter), ["open"]);
    let filter = HistoryFilter { store: Some("right".to_owned()), ..everything() };
    assert_eq!(client.history(filter).len(), 3);
    let filter = HistoryFilter { store: Some("%".to_owned()), ..everything() };
    assert_eq!(client.history(filter).len(), 0);
    let kind = Some(CoordinationType::EventSourcing);
    assert_eq!(client.history(HistoryFilter { kind, ..everything() }).len(), 0);
    let facts = wait(|reply| client.journal.status(reply)).unwrap();
    assert_eq!(facts.states[&TransactionState::Committed], 1);
    assert_eq!(facts.states[&TransactionState::Preparing], 1);
    assert_eq!(facts.instances_alive, [client.journal.instance().clone()]);
}

/// Returns the coordinations that the read may have seen partially, and whether each has finished.
fn conflicts(read: &dyn WatchedRead) -> Vec<(String, bool)> {
    let mut set = ReadSet::default();
    for store in stores() {
        set.add_store(&store);
    }
    let found = wait(|reply| read.conflicts(Arc::new(set), reply)).expect("conflicts answers");
    let named =
        |it: Conflict| (it.id.map_or("unknown".to_owned(), |id| id.to_string()), it.is_over);
    let mut found: Vec<(String, bool)> = found.into_iter().map(named).collect();
    found.sort();
    found
}

fn reader_is_told(writer: &Client, reader: &Client) {
    let begin_read = || wait(|reply| reader.journal.begin_read(reply)).expect("begin_read answers");
    let told = |name: &str, is_over| (name.to_owned(), is_over);
    writer.whole("before", 1, Decision::Commit);
    writer.put(forced("a", 2, begin(&*writer.journal, "a")));
    let first = begin_read();
    assert_eq!(conflicts(&*first), [], "no store is told before the decision");
    writer.put(forced("a", 3, decide(Decision::Commit)));
    assert_eq!(conflicts(&*first), [told("a", false)]);
    let second = begin_read();
    writer.put(forced("a", 4, end(Decision::Commit)));
    writer.whole("short", 5, Decision::Commit);
    writer.whole("aborted", 6, Decision::Abort);
    assert_eq!(conflicts(&*first), [told("a", true), told("short", true)]);
    drop(first);
    assert_eq!(conflicts(&*second), [told("a", true), told("short", true)]);
    assert_eq!(conflicts(&*begin_read()), []);
}

pub(super) fn a_reader_is_told_what_was_delivered_meanwhile(backend: &Backend) {
    let client = backend.client();
    reader_is_told(&client, &client);
}

pub(super) fn a_reader_is_told_what_another_process_delivers(backend: &Backend) {
    let (writer, reader) = (backend.client(), backend.client());
    reader_is_told(&writer, &reader);
    // This happened before the reader started following the log.
    writer.put(forced("left", 7, begin(&*writer.journal, "left")));
    writer.put(forced("left", 8, decide(Decision::Commit)));
    drop(writer);
    let late = wait(|reply| reader.journal.begin_read(reply)).expect("begin_read answers");
    assert_eq!(conflicts(&*late), [("left".to_owned(), false)], "it is not delivered yet");
}

pub(super) fn unknown_ids_are_those_that_never_began(backend: &Backend) {
    let client = backend.client();
    client.whole("finished", 1, Decision::Commit);
    assert_eq!(client.history(everything()).len(), 1);
    client.put(forced("open", 2, begin(&*client.journal, "open")));
    let ids = ["ghost", "finished", "open", "other"].map(id).to_vec();
    let unknown = wait(|reply| client.journal.find_unknown(ids, reply)).unwrap();
    assert_eq!(unknown, ["ghost", "other"].map(id));
}

pub(super) fn retention_removes_what_ended_long_ago_and_never_what_is_open(backend: &Backend) {
    let client = backend.client();
    let recent = now().0;
    for index in 0..1_203 {
        let name = format!("old{index}");
        let records = [begin(&*client.journal, &name), decide(Decision::Commit)];
        let lazy = records.map(|record| append(&name, index, record, Durability::Lazy));
        client.journal.append(&mut lazy.into());
        client.journal.append(&mut vec![append(&name, 9, end(Decision::Commit), Durability::Lazy)]);
    }
    client.put(forced("open", 1, begin(&*client.journal, "open")));
    client.whole("recent", recent, Decision::Commit);
    let day = Duration::from_secs(86_400);
    assert_eq!(wait(|reply| client.journal.count_ended(day, Removable::All, reply)), Ok(1_203));
    for at_most in [1, 7, 600] {
        let some =
            wait(|reply| client.journal.retain_some(day, Removable::All, at_most, reply)).unwrap();
        assert_eq!(some, at_most);
    }
    assert_eq!(wait(|reply| client.journal.count_ended(day, Removable::All, reply)), Ok(595));
    let removed = wait(|reply| client.journal.retain(day, reply)).unwrap();
    assert_eq!(removed, 595);
    assert_eq!(client.history(everything()), ["recent", "open"]);
    assert_eq!(client.find("old7"), None);
    let again = wait(|reply| client.journal.retain(day, reply)).unwrap();
    assert_eq!(again, 0);
}

pub(super) fn a_closed_journal_refuses_and_its_file_opens_again(backend: &Backend) {
    let client = backend.client();
    client.whole("a", 1, Decision::Commit);
    client.journal.close();
    let answer = client.put(forced("b", 1, begin(&*client.journal, "b")));
    assert!(matches!(answer, Answer::Failed(JournalError::Closed)), "{answer:?}");
    let found = wait(|reply| client.journal.find(id("a"), reply));
    assert_eq!(found, Err(JournalError::Closed));
    let again = backend.client();
    assert_eq!(again.journal.cluster(), client.journal.cluster());
    assert_ne!(again.journal.instance(), client.journal.instance());
    assert_eq!(again.find("a").unwrap().state, TransactionState::Committed);
}
