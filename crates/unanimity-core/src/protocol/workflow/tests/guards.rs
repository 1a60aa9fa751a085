//! Tests what the machine parks a function for: crashes, the size of its history, and its stores.

use super::*;
use crate::model::ids::StoreName;
use crate::model::outcome::Decision;
use crate::model::workflow::history::Cause;

impl Run {
    /// Replaces the owner with a customized machine, and does not respond to its replay.
    fn adopt(&mut self, customize: impl FnOnce(Workflow) -> Workflow) {
        self.epoch += 1;
        let machine = Workflow::from_records(assignment(self.epoch), Settings::default(), 7, &[]);
        (self.machine, self.activation, self.task) = (customize(machine), None, None);
        self.step(Input::Resumed);
    }

    fn retry(&mut self) {
        self.send(MessageBody::Retry { call: None, reason: None });
    }

    fn message(&self) -> &str {
        self.log.summary.status.message.as_deref().unwrap_or_default()
    }

    /// Has the function receive this many events.
    fn tick(&mut self, count: usize) {
        if self.activation.is_none() {
            self.step(Input::Run(RunInput::Woken));
        }
        let event = Command::Delivered(Delivery::Time, self.now);
        self.reply(ActivationReply::Waiting(vec![event; count], Wait::default()));
    }
}

/// A run that waits for the next attempt of its call.
fn waiting() -> Run {
    let mut run = Run::start(policy(None));
    run.answer(TaskAnswer::RetryAfter(3_000 * SECOND));
    run
}

#[test]
fn a_function_that_crashes_is_parked_until_an_operator_or_new_code_retries_it() {
    for (has_new_code, survives_replay) in [(false, false), (true, false), (false, true)] {
        let mut run = waiting();
        run.send(MessageBody::Value { topic: "poison".into(), value: Value::Null });
        for _ in 0..5 {
            run.adopt(|it| it);
            if survives_replay {
                run.replay();
            }
            assert!(run.activation.is_some());
        }
        run.adopt(|it| it);
        assert!(run.activation.is_none() && run.state() == RunState::Parked);
        assert!(run.alerts.pop().unwrap().contains("kept dying while the workflow function"));
        if has_new_code {
            run.adopt(|it| it.with_code("v2".into()));
        } else {
            run.retry();
        }
        run.replay();
        run.tick(1);
        assert_ne!(run.state(), RunState::Parked);
        assert_eq!(run.log.summary.status.crashes.is_empty(), !has_new_code);
    }
}

#[test]
fn other_code_does_not_reset_the_crashes_of_a_function() {
    let (message, traceback) = ("it does not match".to_owned(), None);
    let parked = ActivationReply::Parked { message, is_bug: false, traceback };
    for reply in [parked, ActivationReply::Waiting(Vec::new(), Wait::default())] {
        let mut run = waiting();
        for _ in 0..6 {
            run.adopt(|it| it);
        }
        run.adopt(|it| it.with_code("v2".into()));
        run.reply(reply);
        run.adopt(|it| it);
        assert!(run.activation.is_none() && run.message().contains("kept dying"));
    }
}

#[test]
fn a_run_that_only_changes_its_owner_is_rarely_checked_and_never_parked() {
    let mut run = waiting();
    let batches = run.log.batches.len();
    for takeovers in 1..=30 {
        run.take_over();
        assert_eq!(run.state(), RunState::Retrying);
        assert_eq!(run.log.batches.len(), batches + takeovers / 3 * 2);
    }
}

fn with_small_limit(mut machine: Workflow) -> Workflow {
    machine.settings.history_max.0 = 100;
    machine
}

#[test]
fn a_full_history_parks_the_run_until_an_operator_lifts_the_limit() {
    let mut run = waiting();
    run.adopt(with_small_limit);
    run.replay();
    run.tick(99);
    run.adopt(with_small_limit);
    run.replay();
    run.tick(1);
    for _ in 0..2 {
        assert!(run.activation.is_none() && run.message().contains("the limit of 100 calls"));
        run.adopt(with_small_limit);
    }
    run.retry();
    for _ in 0..2 {
        run.replay();
        run.tick(100);
        assert_ne!(run.state(), RunState::Parked);
        run.adopt(with_small_limit);
    }
}

#[test]
fn received_messages_count_towards_the_size_of_a_history() {
    let mut run = waiting();
    run.machine.settings.history_max.1 = 1_000;
    run.send(MessageBody::Value {
        topic: "large".into(),
        value: Value::Text("x".repeat(2_000).into()),
    });
    let received = Command::Delivered(Delivery::Message(CANCEL_ID.into()), run.now);
    run.reply(ActivationReply::Waiting(vec![received], Wait::default()));
    run.tick(1);
    assert!(run.message().contains("has reached the limit"));
    assert_eq!(History::of(&run.log).bytes, run.machine.history.bytes);
}

#[test]
fn a_history_that_has_grown_without_a_limit_keeps_growing() {
    let mut run = waiting();
    run.tick(500);
    run.adopt(with_small_limit);
    run.replay();
    run.tick(1);
    assert_eq!((run.state(), History::of(&run.log).events.len()), (RunState::Retrying, 501));
}

#[test]
fn a_run_without_transactions_continues_in_a_service_with_other_stores() {
    let stores = |at| {
        move |it: Workflow| it.with_stores(vec![(StoreName::new("a").unwrap(), Timestamp(at))])
    };
    let target = Arc::new(Target { is_compensable: true, ..Target::default() });
    let mut run = Run::start(Policy { target, ..policy(None) });
    run.adopt(stores(1));
    run.replay();
    run.answer(TaskAnswer::Completed(Completion::Returned(7.into()), None));
    run.tick(1);
    run.adopt(stores(2));
    assert!(run.activation.is_some());
}

#[test]
fn a_deadlock_does_not_end_a_run_that_has_begun() {
    let mut run = waiting();
    let (decision, reason) = (Decision::Abort, "no slot".to_owned());
    run.send(MessageBody::Resolve { call: FUNCTION, decision, reason, is_deadlock: true });
    assert_eq!(run.state(), RunState::Retrying);
}

#[test]
fn the_stored_forms_of_code_and_outages_stay_readable() {
    for stored in [
        concat!(
            r#"{"started":{"version":2,"converted":0,"next_call":0,"#,
            r#""code":{"fingerprint":"f","accepted_restore":7}}}"#
        ),
        concat!(
            r#"{"attempt_failed":{"call":0,"at":1,"attempt":1,"failure":"error","#,
            r#""message":"down","is_outage":true}}"#
        ),
    ] {
        let read: Entry = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_string(&read).unwrap(), stored);
    }
    let read: MessageBody =
        serde_json::from_str(r#"{"cancel":{"reason":"r","is_abort":true}}"#).unwrap();
    assert_eq!(
        read,
        MessageBody::Cancel { reason: "r".to_owned(), is_abort: true, is_timeout: false }
    );
}

#[test]
fn the_stored_forms_of_causes_stay_readable() {
    for (stored, cause) in [
        (r#""cancelled: late""#, Some(Cause::Cancelled)),
        (r#""aborted on request: cancelled: late""#, None),
        (r#""late","cause":"cancelled""#, Some(Cause::Cancelled)),
        (r#""late","cause":"cancelled_while_parked""#, Some(Cause::CancelledWhileParked)),
        (r#""cancelled: late","cause":"withdrawn""#, Some(Cause::Withdrawn)),
        (r#""late","cause":"deadlock""#, Some(Cause::Deadlock)),
    ] {
        let stopped = format!(r#"{{"stopped":{{"message":{stored}}}}}"#);
        let read: Completion = serde_json::from_str(&stopped).unwrap();
        assert_eq!((read.cause(), serde_json::to_string(&read).unwrap()), (cause, stopped));
        let entry =
            serde_json::from_str(&format!(r#"{{"aborted":{{"reason":{stored}}}}}"#)).unwrap();
        assert_eq!(History::from_entries([entry].iter(), &[]).aborted(), Some(read));
    }
}

#[test]
fn the_stored_form_of_the_stores_and_the_counts_stays_readable() {
    let entry = r#"{"started":{"version":2,"converted":0,"next_call":0,"stores":[["a",1]]}}"#;
    assert_eq!(
        serde_json::to_string(&serde_json::from_str::<Entry>(entry).unwrap()).unwrap(),
        entry
    );
    let status = concat!(
        r#"{"state":"waiting","is_blocked":true,"is_past_pivot":true,"fullness":"large","#,
        r#""epoch":3,"crashes":[["v1",2]]}"#
    );
    let read: RunStatus = serde_json::from_str(status).unwrap();
    assert_eq!(serde_json::to_string(&read).unwrap(), status);
}

#[test]
fn a_history_that_is_full_of_unread_messages_gets_advice_about_them() {
    let mut run = waiting();
    run.adopt(with_small_limit);
    run.replay();
    run.tick(99);
    run.machine.buffered = vec![("orders".into(), 90)];
    run.tick(1);
    assert!(run.message().contains("90 messages are waiting"), "{}", run.message());
}
