//! When the timeout of a start with a message begins.

use std::sync::Arc;

use super::{Run, SECOND, assignment, policy};
use crate::model::ids::CoordinationId;
use crate::model::notes::MESSAGES_KEY;
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::model::workflow::queue::{Notice, QueueSpec, RunOptions, Succession};
use crate::model::workflow::run::{Message, MessageBody};
use crate::protocol::workflow::{Role, RunInput, Settings, Workflow};
use crate::protocol::{Assignment, Input};

const TIMEOUT: i64 = 60_000_000;

fn joining() -> RunOptions {
    let succession = Some(Succession { joins: true, ..Succession::default() });
    RunOptions { succession, timeout: Some(TIMEOUT), ..RunOptions::default() }
}

fn start(options: RunOptions, role: Role, joins: bool) -> Run {
    let mut run = Run::new(policy(None));
    let fields = [("message_id", "hello"), ("topic", "says"), ("value", "")];
    let fields = Value::Map(fields.map(|(key, text)| (key.into(), text.into())).into());
    let metadata = vec![(MESSAGES_KEY.into(), Value::List(vec![fields]))];
    let id = CoordinationId::new("run").unwrap();
    let request = CoordinationRequest::of_run(id, ("chat", Value::Null), metadata, run.now);
    let assignment = Assignment { request: Arc::new(request.unwrap()), ..assignment(1) };
    run.machine = Workflow::new(assignment, Settings::default(), 7, run.now)
        .with_options(options, None)
        .with_workflow_defaults(None, joins)
        .with_role(role);
    run.step(Input::Started);
    run
}

fn grant_key(run: &mut Run) {
    let notice = Notice::Granted { is_rated: false };
    let body = MessageBody::Notice { queue: "keys".into(), ticket: 0, notice };
    let message = Message { id: "1".into(), sent_at: run.now, body, lender: None };
    run.log.messages.push(Arc::new(message));
    run.step(Input::Run(RunInput::Notified(1)));
}

fn has_full_time(run: &Run) -> bool {
    run.machine.pending_deadline() == Some(Timestamp(run.now.0 + TIMEOUT))
}

#[test]
fn the_timeout_begins_when_a_worker_has_the_run_and_its_key() {
    for role in [Role::Producer, Role::Steward] {
        let mut run = start(joining(), role, true);
        grant_key(&mut run);
        assert_eq!(run.machine.pending_deadline(), None, "{role:?}");
        run.now = run.now + 100 * SECOND;
        let request = Arc::clone(&run.machine.assignment.request);
        let assignment = Assignment { request, ..assignment(2) };
        run.machine = Workflow::from_records(assignment, Settings::default(), 7, &[])
            .with_options(joining(), None)
            .with_workflow_defaults(None, true);
        run.step(Input::Resumed);
        assert!(has_full_time(&run), "{role:?}");
    }
}

#[test]
fn the_wait_for_a_slot_counts_unless_no_worker_is_alive() {
    for role in [Role::Executor, Role::Producer, Role::Steward] {
        let queue = Some(QueueSpec { name: "chats".into(), ..QueueSpec::default() });
        let mut run = start(RunOptions { queue, ..joining() }, role, true);
        grant_key(&mut run);
        assert_eq!(has_full_time(&run), role != Role::Steward, "{role:?}");
    }
}

#[test]
fn a_remote_start_has_a_deadline_unless_its_workflow_joins() {
    for role in [Role::Executor, Role::Producer, Role::Steward] {
        for joins in [false, true] {
            let options = RunOptions { is_remote: true, succession: None, ..joining() };
            let run = start(options, role, joins);
            assert_eq!(run.machine.pending_deadline().is_none(), joins, "{role:?}");
        }
    }
}
