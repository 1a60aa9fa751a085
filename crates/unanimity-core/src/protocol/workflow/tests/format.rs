//! Fixed samples of each version of the stored format, with every kind of entry and message.
//!
//! Journals contain this format, so a sample must never change. A new version gets a new file.

use std::collections::BTreeSet;

use super::super::History;
use super::super::dispatch::{Roster, Schedule, load_of_queue};
use crate::model::ids::InstanceId;
use crate::model::record::Record;
use crate::model::time::Timestamp;
use crate::model::value::{Typed, Value};
use crate::model::workflow::history::{Completion, Entry, HISTORY_VERSION_DEADLINE};
use crate::model::workflow::queue::{Holder, Stage};
use crate::model::workflow::rerun::{Fate, Inheritance};
use crate::model::workflow::run::{MessageBody, RunLog, RunStatus};

/// The second has the records of a run, a joined run, a queue and a schedule, in this order.
/// The third has a remote start, and a message to the registry of workers. The fourth has a
/// rerun, and changes to a queue. The fifth has a rerun that has stopped.
/// The sixth has a run with a checkpoint, which has timed out.
const SAMPLES: [&str; HISTORY_VERSION_DEADLINE as usize] = [
    include_str!("history-1.jsonl"),
    include_str!("history-2.jsonl"),
    include_str!("history-3.jsonl"),
    include_str!("history-4.jsonl"),
    include_str!("history-5.jsonl"),
    include_str!("history-6.jsonl"),
];

fn log_of(sample: &str) -> RunLog {
    let mut log = RunLog::default();
    for line in sample.lines() {
        match serde_json::from_str(line).unwrap() {
            Record::History { entries, .. } => log.batches.push(entries),
            Record::Message { message, .. } => log.messages.push(message),
            _ => {}
        }
    }
    log
}

#[test]
fn a_sample_is_written_as_it_is_read() {
    for line in SAMPLES.concat().lines() {
        let record: Record = serde_json::from_str(line).unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), line);
    }
}

#[test]
fn the_samples_have_every_kind_of_entry_and_message() {
    // A new kind does not compile here until it has a number, and then needs a sample.
    let entry_kind = |entry: &Entry| match entry {
        Entry::Started { .. } => 0,
        Entry::Value(_) => 1,
        Entry::Scheduled(_) => 2,
        Entry::AttemptStarted { .. } => 3,
        Entry::AttemptFailed { .. } => 4,
        Entry::Parked { .. } => 5,
        Entry::Redriven { .. } => 6,
        Entry::ChildStarted { .. } => 7,
        Entry::Completed { .. } => 8,
        Entry::Delivered { .. } => 9,
        Entry::Patched { .. } => 10,
        Entry::Handled { .. } => 11,
        Entry::Imported(_) => 12,
        Entry::Aborted { .. } => 13,
        Entry::Ticket(_) => 20,
        Entry::TicketMoved { .. } => 21,
        Entry::Deferred { .. } => 22,
        Entry::Admitted { .. } => 23,
        Entry::Joined(_) => 24,
        Entry::Published(_) => 25,
        Entry::Carried(_) => 26,
        Entry::Continued(_) => 27,
        Entry::Queue(_) => 28,
        Entry::Schedule(_) => 29,
    };
    let message_kind = |body: &MessageBody| match body {
        MessageBody::Value { .. } => 14,
        MessageBody::Cancel { .. } => 15,
        MessageBody::Abort { .. } => 16,
        MessageBody::Retry { .. } => 17,
        MessageBody::Resolve { .. } => 18,
        MessageBody::ChildEnded { .. } => 19,
        MessageBody::Notice { .. } => 30,
        MessageBody::Report(_) => 31,
        MessageBody::Declare(..) => 32,
        MessageBody::Schedule(_) => 33,
        MessageBody::Compact => 34,
    };
    let log = log_of(&SAMPLES.concat());
    let entries = log.batches.iter().flat_map(|batch| batch.iter()).map(entry_kind);
    let kinds = entries.chain(log.messages.iter().map(|message| message_kind(&message.body)));
    assert_eq!(kinds.collect::<BTreeSet<_>>(), (0..35).collect());
}

#[test]
fn version_1_keeps_its_meaning() {
    let history = History::of(&log_of(SAMPLES[0]));
    assert_eq!((history.version, history.events.len()), (Some(1), 4));
    let charge = &history.calls[&history.call_at("0").unwrap()];
    let items = Value::List(vec![1.into(), "a longer text".into(), 3.into()]);
    let arguments = Value::Typed(Box::new(Typed { tag: "tuple".into(), value: items }));
    assert_eq!(history.values.get(&charge.scheduled.arguments), Some(arguments));
    assert_eq!(history.completion_of(charge), Some(Completion::Returned("a longer text".into())));
    assert_eq!((charge.attempts.count, charge.attempts.errors.all().len()), (6, 4));
    assert_eq!((charge.undone_by, history.calls[&3].has_child), (Some(5), true));
    let messages = history.messages().map(|(message, is_delivered)| (&*message.id, is_delivered));
    assert_eq!(messages.collect::<Vec<_>>(), [("old", true), ("m1", false), ("cancel", false)]);
    assert_eq!(history.abort_reason.as_deref(), Some("aborted on request"));
}

#[test]
fn version_2_keeps_its_meaning() {
    let mut log = log_of(SAMPLES[1]);
    let history = History::of(&log);
    assert_eq!((history.version, history.generation_number()), (Some(2), 1));
    assert_eq!(history.tickets.stage_of(Holder::Run), Some(Stage::Paused));
    assert_eq!((history.is_queued(3), history.streams.lengths()["tokens"]), (true, 8));
    assert_eq!(history.joined.unwrap().as_str(), "later");
    log.messages.clear();
    assert_eq!(Schedule::of(&log).next_time(), Some(Timestamp(5_400_000_000)));
}

#[test]
fn version_3_keeps_its_meaning() {
    let log = log_of(SAMPLES[2]);
    let options = History::of(&log).options.unwrap();
    assert_eq!(options.queue.as_ref().unwrap().limits.max_per_process, Some(2));
    assert!(Roster::of(&log, [InstanceId::new("one").unwrap()]).has("ingest"));
}

#[test]
fn version_4_keeps_its_meaning() {
    let log = log_of(SAMPLES[3]);
    assert!(History::of(&log).calls[&0].is_reused());
    let load = load_of_queue(&log);
    assert_eq!((load.limits.max_running, load.controls.len()), (Some(5), 2));
    let text = include_str!("inheritance-4.json").trim_end();
    let inheritance: Inheritance = serde_json::from_str(text).unwrap();
    let fates: Vec<_> = inheritance.calls.iter().map(|it| it.fate).collect();
    assert_eq!(fates, [Fate::Reused, Fate::Repeated]);
}

#[test]
fn version_5_keeps_its_meaning() {
    let history = History::of(&log_of(SAMPLES[4]));
    assert!(history.is_stopped() && matches!(history.aborted(), Some(Completion::Raised { .. })));
    let text = include_str!("inheritance-5.json").trim_end();
    let inheritance: Inheritance = serde_json::from_str(text).unwrap();
    assert_eq!(serde_json::to_string(&inheritance).unwrap(), text);
    assert!(inheritance.keep.contains("charge") && inheritance.calls[0].is_required);
}

#[test]
fn version_6_keeps_its_meaning() {
    let history = History::of(&log_of(SAMPLES[5]));
    assert_eq!(history.options.as_ref().unwrap().timeout, Some(60));
    assert_eq!(history.calls[&0].checkpoint.as_ref().unwrap().value, 7.into());
    assert!(history.streams.lengths().is_empty() && !history.has_cancel_request());
    assert_eq!(history.aborted().unwrap().error_message(), Some("WorkflowTimedOut: late"));
}

#[test]
fn the_compact_values_of_version_6_keep_their_meaning() {
    use crate::model::ids::CoordinationId;
    use crate::model::request::CoordinationRequest;
    use crate::model::workflow::history::Stored;

    let arguments = Value::from_json(r#"{"pages":{"$bytes":{"tuple":["a","b"]}}}"#).unwrap();
    let id = CoordinationId::new("run").unwrap();
    let request =
        CoordinationRequest::of_run(id, ("w", arguments), Vec::new(), Timestamp(0)).unwrap();
    let mut log = log_of(include_str!("values-6.jsonl"));
    assert_eq!(History::of(&log).values.get(&Stored::Shared(0)), None);
    super::super::resolve_arguments(&mut log.batches[0], &request);
    let values = History::of(&log).values;
    assert_eq!(values.get(&Stored::Shared(0)), Some("b".into()));
    assert_eq!(values.get(&Stored::Shared(1)), Some(Value::List(vec![Value::Float(1.5)])));
    let tag = r#"py1:["stored elsewhere",[],[],0]"#;
    let placeholder = Typed::new(tag, Value::List(Vec::new()));
    assert_eq!(request.without_arguments().arguments(), Some(&Value::from(placeholder)));
}

#[test]
fn a_joining_run_keeps_its_meaning() {
    let history = History::of(&log_of(include_str!("joining-6.jsonl")));
    assert!(history.options.as_ref().unwrap().joins());
    assert!(history.generation.as_ref().is_some_and(|it| it.is_restart && it.awaited.len() == 1));
    assert_eq!(history.undelivered().map(|it| &*it.id).collect::<Vec<_>>(), ["second"]);
}

#[test]
fn loans_keep_their_meaning() {
    let history = History::of(&log_of(include_str!("loans-6.jsonl")));
    assert!(history.options.as_ref().unwrap().is_default_timeout);
    assert!(history.generation.as_ref().is_some_and(|it| (it.retained, it.backlog) == (3, 2)));
    assert!(history.message("first").unwrap().lender.is_some() && history.has_returned("first"));
    assert_eq!(history.loans.lent.keys().map(|it| &**it).collect::<Vec<_>>(), ["own"]);
    assert_eq!(history.called_at.map(|it| it.0), Some(7));
}

#[test]
fn buffered_topics_keep_their_meaning() {
    let entry = Entry::Handled {
        messages: 2,
        buffered: vec![("reply".into(), 1)],
        forwarded: None,
        joins: Vec::new(),
    };
    let text = r#"{"handled":{"messages":2,"buffered":[["reply",1]]}}"#;
    assert_eq!(serde_json::to_string(&entry).unwrap(), text);
    let status: RunStatus = serde_json::from_str(r#"{"more_buffered":20}"#).unwrap();
    assert_eq!(status.more_buffered, 20);
}
