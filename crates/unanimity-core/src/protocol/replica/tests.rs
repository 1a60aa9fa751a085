//! Tests each rule of the replicated state, and random histories on three replicas.

use super::test_kit::*;
use super::*;
use crate::model::ids::{ClusterId, StoreName};
use crate::model::lock::{LockError, LockMode, RequesterId, ResourceId};
use crate::model::outcome::Decision;
use crate::model::record::Record;
use crate::model::request::{CoordinationRequest, CoordinationType, TIMEOUT_MAX};
use crate::model::value::Value;

fn acquire(wait: u64, who: &str, wanted: &[(&str, LockMode)], millis: Option<u64>) -> Command {
    Command::Acquire {
        wait: WaitId(wait),
        requester: RequesterId::new(who).unwrap(),
        wanted: wanted.iter().map(|(on, mode)| (ResourceId::new(on).unwrap(), *mode)).collect(),
        timeout: millis.map(Duration::from_millis),
        lease: None,
        working_since: None,
        is_protected: false,
        coordination: None,
        journal: None,
        owner: None,
    }
}

/// A replica that receives entries directly from the test.
#[derive(Default)]
struct Feed {
    replica: Replica,
    index: u64,
    number: u64,
    effects: Vec<Effect>,
}

impl Feed {
    /// Creates a replica with a session for each of these instances.
    fn of(instances: &[&str]) -> Self {
        let mut feed = Self::default();
        for instance in instances {
            feed.put(instance, Command::KeepAlive { lease: LEASE });
        }
        feed
    }

    fn entry(&mut self, elapsed: Duration, proposals: Vec<Proposal>) -> Vec<Answered> {
        self.index += 1;
        self.effects.clear();
        let entry = Entry { elapsed, at: Timestamp(1_000_000), proposals };
        let position = Position { term: 1, index: self.index };
        self.replica.apply(position, &entry, &mut self.effects)
    }

    fn put(&mut self, instance: &str, command: Command) -> Answer {
        self.number += 1;
        let commands = vec![command];
        let proposal = Proposal { instance: name(instance), number: self.number, commands };
        let mut answered = self.entry(Duration::ZERO, vec![proposal]);
        answered.remove(0).answers.unwrap().remove(0)
    }

    fn pass(&mut self, time: Duration) {
        self.entry(time, Vec::new());
    }
}

use LockMode::{Exclusive, Shared};

#[test]
fn a_decision_is_forgotten_only_for_its_own_begin() {
    let mut feed = Feed::default();
    let begin = |text: &str| Value::Map(vec![("begin".into(), Value::from(text))]);
    let all = [("same", begin("j@1")), ("later", begin("j@2")), ("own", Value::Null)];
    for (text, evidence) in all.clone() {
        feed.put("a", Command::Decide { id: id(text), decision: Decision::Commit, evidence });
    }
    let stored = r#"[{"command":"note","key":"retention k","text":"v"},
        {"command":"forget_decisions",
        "decisions":[["same","j@1"],["later","j@1"],["own","j@1"],["unknown","j@1"]]}]"#;
    let commands: [Command; 2] = serde_json::from_str(stored).unwrap();
    assert_eq!(commands.map(|it| feed.put("a", it)), [Answer::Done, Answer::Count(1)]);
    let mut restored = Replica::restore(&feed.replica.snapshot()).unwrap();
    assert_eq!(all.map(|(text, _)| restored.decision(&id(text)).is_some()), [false, true, true]);
    assert_eq!(restored.note("retention k"), Some("v"));
    restored.mark_restored(1);
    assert_eq!(restored.note("retention k"), None);
}

#[test]
fn the_first_decision_is_final_whether_proposed_or_recorded() {
    let mut feed = Feed::of(&["a"]);
    feed.put("a", append("x", 1, 1, begin("a", "x")));
    let decide =
        |decision| Command::Decide { id: id("x"), decision, evidence: Value::Text("v".into()) };
    assert!(matches!(feed.put("a", decide(Decision::Abort)), Answer::Standing(_)));
    let commit = append("x", 1, 2, decision(Decision::Commit));
    assert_eq!(feed.put("a", commit), Answer::Decided(Decision::Abort));
    assert_eq!(feed.put("a", append("x", 1, 2, decision(Decision::Abort))), Answer::Recorded);
    feed.put("a", append("y", 1, 1, begin("a", "y")));
    feed.put("a", append("y", 1, 2, decision(Decision::Commit)));
    let late = Command::Decide { id: id("y"), decision: Decision::Abort, evidence: Value::Null };
    let Answer::Standing(standing) = feed.put("b", late) else { panic!() };
    assert_eq!(standing.decision, Decision::Commit);
}

#[test]
fn a_repeated_append_gets_the_same_answer_and_is_stored_once() {
    let mut feed = Feed::of(&["a"]);
    for record in [begin("a", "x"), decision(Decision::Commit), end()] {
        for _ in 0..2 {
            assert_eq!(feed.put("a", append("x", 1, 7, record.clone())), Answer::Recorded);
        }
    }
    assert_eq!(feed.replica.coordination(&id("x")).unwrap().records.len(), 3);
    assert!(matches!(feed.put("a", append("x", 1, 8, begin("a", "x"))), Answer::Exists(_)));
    assert_eq!(feed.put("a", append("ghost", 1, 1, end())), Answer::NoBegin);
}

#[test]
fn a_repeated_proposal_is_applied_once() {
    let mut feed = Feed::of(&["a"]);
    let proposal = Proposal {
        instance: name("a"),
        number: 50,
        commands: vec![acquire(1, "r", &[("k", Exclusive)], None)],
    };
    let answered = feed.entry(Duration::ZERO, vec![proposal.clone(), proposal]);
    assert!(answered[0].answers.is_some());
    assert_eq!(answered[1].answers, None);
    assert_eq!(feed.replica.lock_table().status(None).len(), 1);
}

#[test]
fn coordinations_of_a_dead_owner_are_adopted_in_order_and_the_old_owner_cannot_write() {
    let mut feed = Feed::of(&["a", "b"]);
    for text in ["z", "m", "done"] {
        feed.put("a", append(text, 1, 1, begin("a", text)));
    }
    feed.put("a", append("done", 1, 2, end()));
    let adopt = || Command::Adopt { stores: stores(), at: None };
    assert_eq!(feed.put("b", adopt()), Answer::Adopted(Vec::new()), "its owner lives");
    assert_eq!(feed.put("c", adopt()), Answer::NoSession);
    for _ in 0..7 {
        feed.pass(STEP_MAX);
        feed.put("b", Command::KeepAlive { lease: LEASE });
    }
    let few = Command::Adopt { stores: stores()[..1].to_vec(), at: None };
    assert_eq!(feed.put("b", few), Answer::Adopted(Vec::new()), "it lacks a store");
    let Answer::Adopted(adopted) = feed.put("b", adopt()) else { panic!() };
    let names: Vec<&str> = adopted.iter().map(|it| it.request.id.as_str()).collect();
    assert_eq!(names, ["z", "m"]);
    assert!(adopted.iter().all(|it| it.owner == name("b") && it.epoch == 2));
    for record in [decision(Decision::Commit), end()] {
        assert_eq!(feed.put("a", append("z", 1, 9, record)), Answer::Deposed);
    }
    assert_eq!(feed.replica.decision(&id("z")), None);
}

#[test]
fn a_session_expires_by_the_clusters_time_and_its_locks_are_released() {
    let mut feed = Feed::of(&["a", "b"]);
    feed.put("a", acquire(1, "r", &[("k", Exclusive)], None));
    assert_eq!(feed.put("b", acquire(1, "s", &[("k", Exclusive)], None)), Answer::Waits);
    assert!(feed.replica.deadline().is_some());
    for _ in 0..4 {
        feed.pass(STEP_MAX);
        assert_eq!(feed.effects, []);
    }
    feed.put("b", Command::KeepAlive { lease: LEASE });
    feed.pass(STEP_MAX);
    assert!(matches!(&feed.effects[0], Effect::Lost { instance, .. } if *instance == name("a")));
    assert!(matches!(&feed.effects[1], Effect::Granted { instance, .. } if *instance == name("b")));
    assert_eq!(feed.effects[2], Effect::SessionEnded { instance: name("a") });
    assert_eq!(feed.put("a", acquire(2, "r", &[("k", Shared)], None)), Answer::NoSession);
}

/// A lock request on behalf of a journaled coordination.
fn acquire_lasting(wait: u64, who: &str) -> Command {
    let mut command = acquire(wait, who, &[("r", LockMode::Exclusive)], None);
    if let Command::Acquire { journal, .. } = &mut command {
        *journal = Some(ClusterId::new("j").unwrap());
    }
    command
}

#[test]
fn a_lock_of_a_journals_coordination_outlives_its_session_until_it_is_taken_over() {
    let mut feed = Feed::of(&["dead", "one", "two"]);
    assert!(matches!(feed.put("dead", acquire_lasting(1, "c1")), Answer::Granted(_)));
    let waits = acquire(1, "c2", &[("r", LockMode::Exclusive)], None);
    assert_eq!(feed.put("one", waits), Answer::Waits);
    feed.put("dead", Command::Leave);
    let journal = ClusterId::new("j").unwrap();
    assert_eq!(feed.replica.left_locks(&journal).len(), 1);
    feed.replica = Replica::restore(&feed.replica.snapshot()).unwrap();
    assert!(matches!(feed.put("two", acquire_lasting(1, "c1")), Answer::Granted(_)));
    assert!(feed.replica.left_locks(&journal).is_empty());
    assert!(feed.replica.is_waiting(&name("one"), WaitId(1)), "it has to be released first");
    let requester = RequesterId::new("c1").unwrap();
    assert_eq!(feed.put("two", Command::ReleaseAll { requester }), Answer::Count(1));
    assert!(!feed.replica.is_waiting(&name("one"), WaitId(1)));
}

#[test]
fn a_retired_process_gives_up_its_journals_work_and_keeps_its_other_locks() {
    let journal = ClusterId::new("j").unwrap();
    for (rules, is_retired) in [(Rules::REPEATED_WAITS, false), (Rules::RETIREMENT, true)] {
        for adopter in ["a", "b"] {
            let mut feed = Feed::of(&["a", "b"]);
            feed.put("a", Command::Upgrade { rules });
            let (store, at) = (stores().remove(0), Timestamp(1));
            let claim = Command::Events { change: EventsChange::Claim { store, at } };
            feed.put("a", claim.clone());
            feed.put("a", append("x", 1, 1, begin("a", "x")));
            feed.put("a", acquire_lasting(1, "x"));
            feed.put("a", acquire(2, "user", &[("own", Exclusive)], None));
            feed.put("a", Command::Retire { journal: journal.clone() });
            feed.replica = Replica::restore(&feed.replica.snapshot()).unwrap();
            let adopted = feed.put(adopter, Command::Adopt { stores: stores(), at: None });
            assert_eq!(adopted != Answer::Adopted(Vec::new()), is_retired);
            assert_eq!(feed.put("b", claim) != Answer::Projection(None), is_retired);
            assert_eq!(feed.replica.left_locks(&journal).len(), usize::from(is_retired));
            assert_eq!(feed.replica.grants_of(&name("a"), WaitId(2)).len(), 1);
        }
    }
}

#[test]
fn a_retired_process_cannot_record_even_before_an_adoption() {
    let mut feed = Feed::of(&["a", "b"]);
    feed.put("a", Command::Upgrade { rules: Rules::RETIREMENT });
    feed.put("a", append("x", 1, 1, begin("a", "x")));
    feed.put("b", append("y", 1, 1, begin("b", "y")));
    feed.put("a", Command::Retire { journal: ClusterId::new("j").unwrap() });
    let late = |owner| Record::Adopted { owner: name(owner), epoch: 2 };
    assert_eq!(feed.put("a", append("x", 1, 2, late("a"))), Answer::Deposed);
    assert_eq!(feed.put("b", append("y", 1, 2, late("b"))), Answer::Recorded);
}

#[test]
fn a_left_lock_can_be_released_by_any_process() {
    let mut feed = Feed::of(&["dead", "one"]);
    feed.put("dead", acquire_lasting(1, "c1"));
    feed.put("dead", Command::Leave);
    let left = feed.replica.left_locks(&ClusterId::new("j").unwrap());
    let (requester, lock_id) = left[0].clone();
    assert_eq!(feed.put("one", Command::Release { lock_id, requester }), Answer::Yes);
    assert!(feed.replica.lock_table().is_empty());
}

#[test]
fn a_stalled_leaders_entry_expires_no_session() {
    let mut feed = Feed::of(&["a", "b"]);
    feed.pass(Duration::from_secs(86_400));
    assert_eq!(feed.effects, []);
    assert_eq!(feed.replica.instances().count(), 2);
}

#[test]
fn a_closed_session_releases_its_locks_at_once() {
    let mut feed = Feed::of(&["a", "b"]);
    feed.put("a", acquire(1, "r", &[("k", Exclusive)], None));
    feed.put("b", acquire(1, "s", &[("k", Exclusive)], None));
    feed.put("a", Command::Leave);
    assert!(matches!(&feed.effects[0], Effect::Granted { instance, .. } if *instance == name("b")));
}

#[test]
fn several_locks_are_granted_all_or_none() {
    let mut feed = Feed::of(&["a", "b"]);
    feed.put("a", acquire(1, "r", &[("k2", Exclusive)], None));
    let both = [("k1", Exclusive), ("k2", Exclusive)];
    assert!(matches!(feed.put("b", acquire(1, "s", &both, Some(0))), Answer::Refused(_)));
    assert_eq!(feed.replica.lock_table().status(None).len(), 1, "nothing is left behind");
    assert_eq!(feed.put("b", acquire(2, "s", &both, Some(900))), Answer::Waits);
    feed.pass(STEP_MAX);
    assert!(matches!(
        &feed.effects[..],
        [Effect::Refused { wait: WaitId(2), error: LockError::Timeout { .. }, .. }]
    ));
    assert_eq!(feed.replica.lock_table().status(None).len(), 1);
    assert_eq!(feed.put("b", acquire(3, "s", &both, None)), Answer::Waits);
    feed.put("a", Command::ReleaseAll { requester: RequesterId::new("r").unwrap() });
    let Effect::Granted { grants, wait: WaitId(3), .. } = &feed.effects[0] else { panic!() };
    assert_eq!(grants.iter().map(|it| it.resource.as_str()).collect::<Vec<_>>(), ["k1", "k2"]);
    assert_eq!(feed.replica.grants_of(&name("b"), WaitId(3)), *grants);
}

#[test]
fn a_process_that_releases_everything_leaves_no_state() {
    let mut feed = Feed::of(&["a", "b"]);
    feed.put("a", acquire(1, "r", &[("k", Shared)], None));
    feed.put("b", acquire(1, "s", &[("k", Exclusive)], None));
    // This queues behind the exclusive wait and is unblocked when that is removed. Both belong to
    // b.
    feed.put("b", acquire(2, "t", &[("k", Shared)], None));
    feed.put("b", Command::Leave);
    assert_eq!(feed.replica.lock_table().status(None).len(), 1);
}

#[test]
fn a_deadlock_between_processes_has_one_victim() {
    let mut feed = Feed::of(&["a", "b"]);
    feed.put("a", acquire(1, "r", &[("k1", Exclusive)], None));
    feed.pass(Duration::from_millis(1));
    feed.put("b", acquire(1, "s", &[("k2", Exclusive)], None));
    assert_eq!(feed.put("a", acquire(2, "r", &[("k2", Exclusive)], None)), Answer::Waits);
    assert_eq!(feed.put("b", acquire(2, "s", &[("k1", Exclusive)], None)), Answer::Waits);
    assert!(matches!(feed.effects[0], Effect::Deadlock(_)));
    assert!(matches!(
        &feed.effects[1],
        Effect::Refused { instance, error: LockError::Deadlock(_), .. } if *instance == name("b")
    ));
}

#[test]
fn tokens_are_at_least_the_log_index_and_survive_a_snapshot() {
    let mut feed = Feed::of(&["a"]);
    feed.index = 1_000;
    let token = |feed: &mut Feed, wait| {
        let Answer::Granted(grants) = feed.put("a", acquire(wait, "r", &[("k", Shared)], None))
        else {
            panic!()
        };
        feed.put("a", Command::ReleaseAll { requester: RequesterId::new("r").unwrap() });
        grants[0].fencing_token
    };
    let first = token(&mut feed, 1);
    assert!(first >= 1_001);
    feed.replica = Replica::restore(&feed.replica.snapshot()).unwrap();
    assert!(token(&mut feed, 2) > first);
}

#[test]
fn only_ended_coordinations_are_removed_oldest_first() {
    let mut feed = Feed::of(&["a"]);
    for (at, text) in [(1, "x"), (2, "y"), (3, "open")] {
        feed.put("a", append(text, 1, at, begin("a", text)));
        if text != "open" {
            feed.put("a", append(text, 1, at, end()));
        }
    }
    let forget = |at_most| Command::Forget { before: Timestamp(9), at_most };
    assert_eq!(feed.put("a", forget(1)), Answer::Count(1));
    assert!(feed.replica.coordination(&id("x")).is_none());
    assert_eq!(feed.put("a", forget(5)), Answer::Count(1));
    assert_eq!(feed.replica.recent_coordinations().count(), 1);
}

#[test]
fn named_coordinations_are_removed_if_they_have_ended() {
    let mut feed = Feed::of(&["a"]);
    for (at, text) in [(1, "old"), (2, "x"), (3, "open"), (8, "late")] {
        feed.put("a", append(text, 1, at, begin("a", text)));
        feed.put("a", append(text, 1, at, decision(Decision::Commit)));
        if text != "open" {
            feed.put("a", append(text, 1, at, end()));
        }
    }
    let ids: Vec<_> = ["x", "open", "late", "nobody"].map(id).into();
    let forget =
        |ids: &[CoordinationId]| Command::ForgetThese { ids: ids.to_vec(), before: Timestamp(8) };
    feed.replica = Replica::restore(&feed.replica.snapshot()).unwrap();
    assert_eq!(feed.put("a", forget(&ids)), Answer::Count(1));
    let is_kept = |text| {
        let kept = feed.replica.coordination(&id(text)).is_some();
        assert_eq!(kept, feed.replica.decision(&id(text)).is_some(), "{text}");
        kept
    };
    assert_eq!(["old", "x", "open", "late"].map(is_kept), [true, false, true, true]);
    assert_eq!(feed.put("a", forget(&ids)), Answer::Count(0));
    // A forgotten id is treated as new.
    assert_eq!(feed.put("a", append("x", 1, 9, begin("a", "x"))), Answer::Recorded);
}

#[test]
fn a_cluster_follows_newer_rules_from_an_entry_on_and_older_releases_stop_there() {
    let mut feed = Feed::of(&["a"]);
    let events = |text| append(text, 1, 1, begin_events("a", text, &["s".to_owned()], None));
    assert_eq!(feed.put("a", events("x")), Answer::Recorded, "as older releases do it");
    assert!(serde_json::from_slice::<State>(&feed.replica.snapshot()).is_ok());
    feed.put("a", Command::Upgrade { rules: Rules::LATEST });
    assert_eq!(feed.put("a", events("y")), Answer::Appended { through: 1 });
    assert_eq!(feed.put("a", events("y")), Answer::Appended { through: 1 }, "it was repeated");
    let snapshot = feed.replica.snapshot();
    assert!(serde_json::from_slice::<State>(&snapshot).is_err(), "they would lose the events");
    assert_eq!(Replica::restore(&snapshot).unwrap().last_event(), 1);
    let newer = Rules::LATEST.number() + 1;
    let upgrade = format!(r#"{{"command":"upgrade","rules":{newer}}}"#);
    let refused = serde_json::from_str::<Command>(&upgrade).unwrap_err().to_string();
    assert!(refused.contains("install the newer release"), "{refused}");
}

#[test]
fn a_repeated_wait_goes_behind_the_first_once_the_cluster_is_upgraded() {
    for (rules, waiting) in [(Rules::RUNS, 2), (Rules::REPEATED_WAITS, 3)] {
        let mut feed = Feed::of(&["a"]);
        feed.put("a", Command::Upgrade { rules });
        for (wait, who) in (1..).zip(["holder", "ann", "bob", "ann"]) {
            feed.replica = Replica::restore(&feed.replica.snapshot()).unwrap();
            feed.put("a", acquire(wait, who, &[("r", Exclusive)], None));
        }
        let restored = Replica::restore(&feed.replica.snapshot()).unwrap();
        assert_eq!(restored.lock_table().waiting(), waiting, "{rules:?}");
    }
}

#[test]
fn a_restore_repeats_no_position_or_token_even_if_the_clock_is_behind() {
    let issue = |feed: &mut Feed| {
        let (wait, text) = (feed.number, format!("x{}", feed.number));
        feed.put("a", append(&text, 1, 1, begin_events("a", &text, &["s".to_owned()], None)));
        feed.put("a", acquire(wait, &text, &[(text.as_str(), Exclusive)], None));
        (feed.replica.last_event(), feed.replica.lock_table().next_token())
    };
    let mut feed = Feed::of(&["a"]);
    feed.put("a", Command::Upgrade { rules: Rules::LATEST });
    // The feed's clock stands still, so the first restore leaves the counters ahead of it.
    for _ in 0..2 {
        let backup = feed.replica.snapshot();
        let lost = issue(&mut feed);
        feed.replica = Replica::restore(&backup).unwrap();
        feed.index += RESTORE_GAP;
        let issued = issue(&mut feed);
        assert!(issued.0 > lost.0 && issued.1 > lost.1, "{issued:?} after {lost:?}");
    }
}

#[test]
fn events_of_an_id_that_was_decided_to_abort_are_not_appended() {
    let mut feed = Feed::of(&["a"]);
    feed.put("a", Command::Upgrade { rules: Rules::LATEST });
    let (id, evidence) = (id("x"), Value::Null);
    feed.put("a", Command::Decide { id, decision: Decision::Abort, evidence });
    let begin = append("x", 1, 1, begin_events("a", "x", &["s".to_owned()], None));
    assert_eq!(feed.put("a", begin), Answer::Decided(Decision::Abort));
    assert_eq!((feed.replica.last_event(), feed.replica.open_coordinations().count()), (0, 0));
}

#[test]
fn a_run_that_sleeps_is_adopted_when_its_time_has_come_and_does_not_grow() {
    let mut feed = Feed::of(&["a", "b"]);
    let adopt = |feed: &mut Feed, stores: &[StoreName], at| {
        let adopt = Command::Adopt { stores: stores.to_vec(), at: Some(Timestamp(at)) };
        let Answer::Adopted(found) = feed.put("b", adopt) else { panic!("it has a session") };
        found.iter().map(|it| (it.request.id.to_string(), it.records.len())).collect::<Vec<_>>()
    };
    feed.put("a", append("waits", 1, 1, begin("a", "waits")));
    feed.put("a", append("waits", 2, 2, asleep(None, 2)));
    feed.put("a", append("timer", 1, 1, begin("a", "timer")));
    for (epoch, until) in [(2, 100), (4, 200), (6, 300)] {
        let sleep = || append("timer", epoch, until - 50, asleep(Some(until), epoch));
        assert_eq!(feed.put("a", sleep()), Answer::Recorded);
        assert_eq!(feed.put("a", sleep()), Answer::Recorded, "its answer was lost");
        assert_eq!(feed.replica.open_coordinations().count(), 0);
        assert_eq!(adopt(&mut feed, &stores(), until - 1), []);
        assert_eq!(adopt(&mut feed, &stores()[1..], until), [], "it lacks the workflow");
        assert_eq!(adopt(&mut feed, &stores(), until), [("timer".to_owned(), 3)]);
    }
    assert_eq!(
        feed.put("a", Command::Forget { before: Timestamp(999), at_most: 9 }),
        Answer::Count(0)
    );
}

#[test]
fn a_suspended_run_is_adopted_when_it_is_due_or_has_a_message_and_does_not_grow() {
    let mut feed = Feed::of(&["a"]);
    let adopt = |feed: &mut Feed, at| {
        let adopt = Command::Adopt { stores: stores(), at: Some(Timestamp(at)) };
        let Answer::Adopted(found) = feed.put("a", adopt) else { panic!("it has a session") };
        found.iter().map(|it| it.records.len()).collect::<Vec<_>>()
    };
    let suspend = |epoch, wake_at: Option<i64>| {
        let wake_at = wake_at.map(Timestamp);
        append("run", epoch, 2, Record::Suspended { seen: 0, epoch: epoch + 1, wake_at })
    };
    feed.put("a", append("run", 1, 1, begin_run("a", "run")));
    for (epoch, until) in [(1, 100), (3, 200), (5, 300)] {
        assert_eq!(feed.put("a", suspend(epoch, Some(until))), Answer::Recorded);
        feed.replica = Replica::restore(&feed.replica.snapshot()).unwrap();
        assert_eq!(feed.replica.open_coordinations().count(), 0);
        assert_eq!((adopt(&mut feed, until - 1), adopt(&mut feed, until)), (vec![], vec![3]));
    }
    feed.put("a", suspend(7, None));
    assert!(adopt(&mut feed, 999).is_empty());
    feed.put("a", append("run", 0, 3, message("one")));
    assert!(matches!(feed.effects[..], [Effect::MessageArrived { messages: 1, .. }]));
    assert_eq!(adopt(&mut feed, 3), [4]);
}

#[test]
fn a_message_whose_answer_was_lost_is_acknowledged_after_its_run_has_finished() {
    let mut feed = Feed::of(&["a"]);
    let sealed = Record::Sealed { seen: 1, outcome: Decision::Commit };
    for (at, record) in (1..).zip([begin_run("a", "run"), message("one"), sealed, end()]) {
        assert_eq!(feed.put("a", append("run", 1, at, record)), Answer::Recorded);
    }
    assert_eq!(feed.put("a", append("run", 0, 2, message("one"))), Answer::Recorded);
    assert_eq!(feed.put("a", append("run", 0, 5, message("one"))), Answer::Closed);
    assert_eq!(feed.put("a", append("run", 0, 2, message("two"))), Answer::Closed);
}

/// A cluster into which mover 1 has started moving a journal.
fn arriving() -> Feed {
    let mut feed = Feed::default();
    feed.put("a", Command::Upgrade { rules: Rules::LATEST });
    let begun = feed.put("a", move_step(1, 0, Vec::new()));
    assert_eq!(begun, Answer::Moved(MoveState::Arriving(Copied::default())));
    feed
}

fn moved(text: &str) -> MoveChange {
    MoveChange::Coordination(vec![(Timestamp(1), begin("old", text))])
}

fn finish(last_event: u64) -> MoveChange {
    MoveChange::Finish { projections: Vec::new(), last_event }
}

#[test]
fn late_steps_of_a_move_change_nothing_and_the_last_one_brings_the_identity() {
    let mut feed = arriving();
    let (id_of_identity, evidence) = (id(IDENTITY), "new".into());
    let identify = Command::Decide { id: id_of_identity, decision: Decision::Commit, evidence };
    assert_eq!(feed.put("a", identify), Answer::No);
    feed.put("a", move_step(1, 1, vec![moved("x")]));
    feed.put("a", move_step(1, 2, vec![MoveChange::Remove(id("x"))]));
    feed.put("a", move_step(1, 1, vec![moved("x")]));
    assert_eq!(feed.replica.coordination(&id("x")), None);
    feed.put("a", move_step(2, 0, Vec::new()));
    let late = feed.put("a", move_step(1, 3, vec![finish(0)]));
    assert_eq!((late, feed.replica.identity()), (Answer::Moved(MoveState::OtherMover), None));
    for _ in 0..2 {
        let finished = feed.put("a", move_step(2, 1, vec![finish(1_000)]));
        assert_eq!(finished, Answer::Moved(MoveState::Arrived));
    }
    assert_eq!(feed.replica.identity().unwrap().evidence, "old".into());
    let events = append("y", 1, 1, begin_events("a", "y", &["s".to_owned()], None));
    assert_eq!(feed.put("a", events), Answer::Appended { through: 1_001 });
    assert_eq!(feed.replica.events_after(5, 9).len(), 1);
}

#[test]
fn a_move_that_is_given_up_never_begins_and_leaves_the_decisions_of_what_is_open() {
    let mut feed = arriving();
    // The cluster makes decisions for the file journal.
    let evidence = Value::Null;
    feed.put("a", Command::Decide { id: id("x"), decision: Decision::Commit, evidence });
    feed.put("a", move_step(1, 1, vec![moved("x")]));
    let steps = [MoveChange::Discard, finish(0), MoveChange::Discard];
    let states: Vec<Answer> = (2..)
        .zip(steps)
        .map(|(number, it)| feed.put("a", move_step(1, number, vec![it])))
        .collect();
    let expected = [MoveState::Discarding, MoveState::Discarding, MoveState::Empty];
    assert_eq!(states, expected.map(Answer::Moved));
    assert_eq!((feed.replica.coordination(&id("x")), feed.replica.last_order()), (None, 0));
    assert_eq!(feed.replica.decision(&id("x")).unwrap().decision, Decision::Commit);
}

/// Checks the invariants of every state, including that the highest token only increases.
fn assert_sound(replica: &Replica, seed: u64) {
    let held: Vec<_> = replica.lock_table().status(None);
    for one in held.iter().filter(|it| it.lock_id.is_some()) {
        let owner = replica.holder_of(one.lock_id.as_ref().unwrap());
        let owner = owner.unwrap_or_else(|| panic!("seed {seed}: {one:?} is nobody's"));
        assert!(replica.instances().any(|it| it == owner), "seed {seed}: {owner} is dead");
        for other in held.iter().filter(|it| it.lock_id.is_some()) {
            let is_fine = one.resource != other.resource
                || one.requester == other.requester
                || one.mode.is_compatible_with(other.mode);
            assert!(is_fine, "seed {seed}: {one:?} beside {other:?}");
        }
    }
}

fn random_history(seed: u64) {
    let mut history = RandomHistory::new(seed);
    let mut replicas = [Replica::new(), Replica::new(), Replica::new()];
    let mut last_token = 0;
    // Keyed by id and begin number, because a forgotten id is treated as new.
    let mut decided: std::collections::BTreeMap<(CoordinationId, u64), Decision> =
        std::collections::BTreeMap::new();
    for index in 1..150 {
        let entry = history.next(index, &replicas[0]);
        let position = Position { term: 1, index };
        if history.below(3) == 0 {
            replicas[1] = Replica::restore(&replicas[1].snapshot()).unwrap();
        }
        let mut effects = [Vec::new(), Vec::new(), Vec::new()];
        let mut answered = Vec::new();
        for (at, replica) in replicas.iter_mut().enumerate() {
            // The third replica receives the entry after a serialization round trip.
            let copy = serde_json::to_vec(&entry).unwrap();
            let copy: Entry = serde_json::from_slice(&copy).unwrap();
            let entry = if at == 2 { &copy } else { &entry };
            answered.push(replica.apply(position, entry, &mut effects[at]));
        }
        assert!(effects[1..].iter().all(|it| *it == effects[0]), "seed {seed}, entry {index}");
        assert!(answered[1..].iter().all(|it| *it == answered[0]), "seed {seed}, entry {index}");
        assert_sound(&replicas[0], seed);
        if index % 8 == 0 {
            let bytes = replicas[0].snapshot();
            assert!(replicas[1..].iter().all(|it| it.snapshot() == bytes), "seed {seed}, {index}");
        }
        let next = replicas[0].lock_table().next_token();
        assert!(next >= last_token && next >= index, "seed {seed}: tokens went back");
        last_token = next;
        if replicas[0].last_order() == 0 {
            // A move was abandoned, so begin numbers restart.
            decided.clear();
        }
        for coordination in replicas[0].recent_coordinations() {
            let id = &coordination.request.id;
            if let Some(standing) = replicas[0].decision(id) {
                let begun = (id.clone(), coordination.order);
                let first = *decided.entry(begun).or_insert(standing.decision);
                assert_eq!(first, standing.decision, "seed {seed}: {id} was decided otherwise");
            }
        }
    }
}

#[test]
fn three_replicas_are_equal_after_random_histories_with_restores_and_repeats() {
    (0..3).for_each(random_history);
}

mod long {
    #[test]
    fn three_replicas_are_equal_after_more_random_histories() {
        (3..12).for_each(super::random_history);
    }
}

#[test]
fn an_open_saga_of_a_backup_has_no_time_to_run_out_of() {
    let mut feed = Feed::of(&["a"]);
    for (text, kind) in [("saga", "saga_orchestration"), ("commit", "two_phase_commit")] {
        let Record::Begin { request, owner, epoch, locks, .. } = begin("a", text) else {
            unreachable!()
        };
        let kind = CoordinationType::parse(kind).unwrap();
        let request = Arc::new(CoordinationRequest { kind, ..(*request).clone() });
        feed.put(
            "a",
            append(text, 1, 1, Record::Begin { request, owner, epoch, locks, stores: Vec::new() }),
        );
    }
    let before = feed.replica.coordination(&id("saga")).unwrap().request.timeout;
    feed.replica.mark_restored(1);
    let saga = feed.replica.coordination(&id("saga")).unwrap();
    assert_eq!(saga.request.timeout, TIMEOUT_MAX);
    assert!(
        matches!(&saga.records[0].1, Record::Begin { request, .. } if *request == saga.request)
    );
    assert_eq!(feed.replica.coordination(&id("commit")).unwrap().request.timeout, before);
}
