//! The functions of jobs. Before each operation, a function publishes the next integer.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use super::super::function::TOPIC;
use super::{Kind, MESSAGES};
use crate::model::notes::WORKFLOW_KEY;
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::model::value::{Text, Value};
use crate::model::workflow::history::{CallKind, Completion, Event, Target};
use crate::model::workflow::queue::QueueSpec;
use crate::model::workflow::run::MessageBody;
use crate::protocol::workflow::{
    ActivationReply, Command, Delays, Delivery, History, Job, NewCall, Policy, Wait,
};

pub(super) const PROGRESS: &str = "progress";
pub(super) const QUEUED_STEP: &str = "queued";
const CHILD: &str = "child";
/// The number of operations in each generation.
pub(super) const OPERATIONS: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Step(&'static str),
    Sleep,
    Receive,
}

pub(super) struct Function {
    kind: Kind,
    queue: QueueSpec,
    position: usize,
    published: i64,
    time: Timestamp,
    timer: Option<Timestamp>,
    inbox: VecDeque<Value>,
    received: Vec<Value>,
    is_cancelled: bool,
    commands: Vec<Command>,
}

impl Function {
    /// Calls the function, and repeats the deliveries of a history.
    pub(super) fn new(request: &CoordinationRequest, queue: QueueSpec, history: &History) -> Self {
        let started_at = request.metadata.get(WORKFLOW_KEY).and_then(Value::as_int).unwrap();
        let received = history.generation.as_ref().and_then(|it| it.arguments.as_list());
        let mut function = Self {
            kind: Kind::of(&request.id),
            queue,
            position: 0,
            published: (history.generation_number() * OPERATIONS as u64).try_into().unwrap(),
            time: history.began_at.unwrap_or(Timestamp(started_at)),
            timer: None,
            inbox: VecDeque::new(),
            received: received.unwrap_or_default().to_vec(),
            is_cancelled: false,
            commands: Vec::new(),
        };
        function.begin_operation();
        for (event, at) in &history.events {
            let job = match event {
                Event::Result(call) => {
                    let call = &history.calls[call];
                    let completion = history.completion_of(call).unwrap();
                    Job::Result { path: call.scheduled.path.clone(), completion, at: *at }
                }
                Event::Message(id) => Job::Message(Arc::clone(history.message(id).unwrap())),
                _ => Job::Time,
            };
            function.deliver(&job, *at);
        }
        let repeat = |command| match command {
            Command::Delivered(..) => None,
            Command::Schedule(call) if history.call_at(&call.path).is_some() => {
                Some(Command::Resume(call.path, call.policy))
            }
            other => Some(other),
        };
        function.commands = function.commands.into_iter().filter_map(repeat).collect();
        function
    }

    fn operation(&self) -> Option<Operation> {
        use Operation::{Receive, Sleep, Step};
        let operations: [_; OPERATIONS] = match self.kind {
            Kind::Chat => [Receive, Step(QUEUED_STEP), Receive],
            Kind::Parent | Kind::Nested => [Step("plain"), Step(CHILD), Step(QUEUED_STEP)],
            _ => [Step("plain"), Sleep, Step(QUEUED_STEP)],
        };
        operations.get(self.position).copied().filter(|_| !self.is_cancelled)
    }

    fn path(&self) -> Text {
        self.position.to_string().into()
    }

    fn begin_operation(&mut self) {
        let Some(operation) = self.operation() else { return };
        self.published += 1;
        self.commands.push(Command::Publish(PROGRESS.into(), self.published.into()));
        let pause = Duration::from_millis(300);
        match operation {
            Operation::Sleep => self.timer = Some(self.time + pause),
            Operation::Receive => self.receive(),
            Operation::Step(name) => {
                let is_queued = name == QUEUED_STEP;
                let kind = if name == CHILD { CallKind::Child } else { CallKind::Step };
                let (name, is_compensable) = (name.into(), name != CHILD);
                let target = Target { name, kind, is_compensable, ..Target::default() };
                let policy = Arc::new(Policy {
                    queue: is_queued.then(|| self.queue.clone()),
                    delays: Delays { first: pause, factor: 1.0, max: pause },
                    ..Policy::default_for(Arc::new(target))
                });
                let (path, arguments) = (self.path(), Arc::default());
                let call = NewCall::new(path, policy, arguments);
                self.commands.push(Command::Schedule(call));
            }
        }
    }

    fn next_operation(&mut self) {
        self.position += 1;
        self.begin_operation();
    }

    fn receive(&mut self) {
        if self.operation() == Some(Operation::Receive) && !self.inbox.is_empty() {
            self.received.extend(self.inbox.pop_front());
            self.next_operation();
        }
    }

    fn note(&mut self, delivery: Delivery, at: Timestamp) {
        self.time = self.time.max(at);
        self.commands.push(Command::Delivered(delivery, self.time));
    }

    pub(super) fn deliver(&mut self, job: &Job, now: Timestamp) {
        match job {
            _ if self.operation().is_none() => {}
            Job::Result { path, at, .. } => {
                assert_eq!(*path, self.path(), "the function receives a result twice");
                self.note(Delivery::Result(path.clone()), *at);
                self.next_operation();
            }
            Job::Message(message) => {
                self.note(Delivery::Message(message.id.clone()), message.sent_at);
                if let MessageBody::Value { value, .. } = &message.body {
                    self.inbox.push_back(value.clone());
                    self.receive();
                } else {
                    self.commands.push(Command::Abandon(self.path()));
                    self.is_cancelled = true;
                }
            }
            _ => {
                if let Some(due) = self.timer.take_if(|due| *due <= now) {
                    self.note(Delivery::Time, due);
                    self.next_operation();
                }
            }
        }
    }

    pub(super) fn reply(&mut self) -> ActivationReply {
        let (commands, count) = (std::mem::take(&mut self.commands), self.inbox.len() as u64);
        let unread = (count > 0).then(|| (TOPIC.into(), count)).into_iter().collect();
        let received = Value::List(self.received.clone());
        let completion = match self.operation() {
            Some(operation) => {
                let topics =
                    (operation == Operation::Receive).then(|| TOPIC.into()).into_iter().collect();
                let wait = Wait { timer: self.timer, topics, buffered: unread, is_costly: false };
                return ActivationReply::Waiting(commands, wait);
            }
            None if self.is_cancelled => {
                let message = "it was cancelled".to_owned();
                Completion::Raised { error: Value::Null, message, had_no_effect: false }
            }
            None if self.kind == Kind::Chat && !self.received.contains(&(MESSAGES - 1).into()) => {
                return ActivationReply::Continued { commands, arguments: received, unread };
            }
            None => Completion::Returned(received),
        };
        ActivationReply::Finished { commands, completion, is_expected: self.is_cancelled, unread }
    }
}
