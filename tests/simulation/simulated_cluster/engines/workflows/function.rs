//! Interprets a program as a deterministic workflow function.
//!
//! The function passes everything that it has received to each call, and returns it. A replay with
//! other deliveries, times or values therefore makes calls with other arguments.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use super::super::checks::ensure;
use super::program::{Block, Operation, Program};
use crate::model::notes::WORKFLOW_KEY;
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::model::value::{Text, Value};
use crate::model::workflow::history::{Completion, Event};
use crate::model::workflow::rerun::RESUMPTION_TOPIC;
use crate::model::workflow::run::{Message, MessageBody};
use crate::protocol::workflow::{ActivationReply, Command, Delivery, History, Job, NewCall, Wait};

pub(super) const TOPIC: &str = "news";

pub(super) struct Function {
    program: Arc<Program>,
    /// The index of the current operation.
    position: usize,
    time: Timestamp,
    timer: Option<Timestamp>,
    seen: Vec<Value>,
    awaited: BTreeSet<Text>,
    /// The calls of the current block that have ended.
    ended: Vec<Text>,
    /// The messages that have been delivered and not received.
    pub(super) inbox: VecDeque<Value>,
    is_past_pivot: bool,
    commands: Vec<Command>,
    /// The calls that it has abandoned, or wants compensated.
    pub(super) rejected: BTreeSet<Text>,
    pub(super) completion: Option<Completion>,
}

impl Function {
    pub(super) fn start(program: Arc<Program>, request: &CoordinationRequest) -> Self {
        let started_at = request.metadata.get(WORKFLOW_KEY).and_then(Value::as_int).unwrap();
        let seed = request.inheritance().unwrap().and_then(|it| it.seed);
        let mut function = Self {
            program,
            position: 0,
            time: seed.and_then(|it| it.began_at).unwrap_or(Timestamp(started_at)),
            timer: None,
            seen: Vec::new(),
            awaited: BTreeSet::new(),
            ended: Vec::new(),
            inbox: VecDeque::new(),
            is_past_pivot: false,
            commands: Vec::new(),
            rejected: BTreeSet::new(),
            completion: None,
        };
        function.begin_operation();
        function
    }

    /// Repeats the deliveries of a history. Fails unless the function makes the recorded calls.
    pub(super) fn replay(mut self, history: &History) -> Result<Self, String> {
        const DIFFERS: &str = "a replay differs from the history";
        for (event, at) in &history.events {
            let is_expected = self.completion.is_none()
                && match event {
                    Event::Result(number) => {
                        let call = history.calls.get(number).ok_or(DIFFERS)?;
                        let completion = history.completion_of(call).ok_or(DIFFERS)?;
                        self.take_result(&call.scheduled.path, &completion, *at)
                    }
                    Event::Message(id) => {
                        self.take_message(history.message(id).ok_or(DIFFERS)?, *at);
                        true
                    }
                    Event::Time => self.fire_timer(*at),
                    Event::FunctionEnded => false,
                };
            ensure(is_expected && self.time == *at, &format!("{DIFFERS} at {event:?}"))?;
        }
        let calls = history.calls.values().filter(|call| call.scheduled.undoes.is_none());
        let mut recorded: BTreeMap<_, _> =
            calls.map(|it| (it.scheduled.path.clone(), it)).collect();
        for command in std::mem::take(&mut self.commands) {
            match command {
                Command::Delivered(..) => {}
                Command::Schedule(new) if recorded.contains_key(&new.path) => {
                    let call = recorded.remove(&new.path).unwrap();
                    let arguments = history.values.get(&call.scheduled.arguments);
                    ensure(arguments.as_ref() == Some(&*new.arguments), DIFFERS)?;
                    if call.completed.is_none() || new.policy.target.is_compensable {
                        self.commands.push(Command::Resume(new.path, new.policy));
                    }
                }
                other => self.commands.push(other),
            }
        }
        ensure(recorded.is_empty(), &format!("{DIFFERS}, which has more calls"))?;
        Ok(self)
    }

    /// Delivers a result, a message or the time, after the timers that were due before it.
    pub(super) fn deliver(&mut self, job: &Job, now: Timestamp) {
        let at = match job {
            Job::Result { at, .. } => *at,
            Job::Message(message) => message.sent_at,
            _ => now,
        };
        while self.fire_timer(at) {}
        // A rerun's script has no times of its own.
        let at = if at == Timestamp::default() { now } else { at };
        match job {
            _ if self.completion.is_some() => {}
            Job::Result { path, completion, .. } => drop(self.take_result(path, completion, at)),
            Job::Message(message) => self.take_message(message, at),
            _ => {}
        }
    }

    /// The response to the current activation.
    pub(super) fn reply(&mut self) -> ActivationReply {
        let commands = std::mem::take(&mut self.commands);
        let count = self.inbox.len() as u64;
        let unread = (count > 0).then(|| (TOPIC.into(), count)).into_iter().collect();
        if let Some(completion) = self.completion.clone() {
            return ActivationReply::Finished { commands, completion, is_expected: false, unread };
        }
        let topics = self.is_receiving().then(|| TOPIC.into()).into_iter().collect();
        let is_costly = self.program.is_costly;
        ActivationReply::Waiting(
            commands,
            Wait { timer: self.timer, topics, buffered: unread, is_costly },
        )
    }

    fn is_receiving(&self) -> bool {
        matches!(self.program.operations.get(self.position), Some(Operation::Receive(_)))
    }

    fn block(&self) -> Option<&Block> {
        match self.program.operations.get(self.position)? {
            Operation::Calls(block) => Some(block),
            _ => None,
        }
    }

    fn note(&mut self, delivery: Delivery, at: Timestamp) {
        self.time = self.time.max(at);
        self.seen.push(format!("{delivery:?} at {}", self.time.0).as_str().into());
        self.commands.push(Command::Delivered(delivery, self.time));
    }

    fn begin_operation(&mut self) {
        let program = Arc::clone(&self.program);
        match program.operations.get(self.position) {
            None => self.completion = Some(Completion::Returned(Value::List(self.seen.clone()))),
            Some(Operation::Sleep(time)) => self.timer = Some(self.time + *time),
            Some(Operation::Receive(timeout)) => {
                self.timer = timeout.map(|timeout| self.time + timeout);
                self.receive();
            }
            Some(Operation::Calls(block)) => {
                self.timer = block.timeout.map(|timeout| self.time + timeout);
                for (index, declaration) in block.calls.iter().enumerate() {
                    let path = Text::from(format!("{}.{index}", self.position));
                    let policy = Arc::new(declaration.policy(&path));
                    let arguments = Arc::new(Value::List(self.seen.clone()));
                    self.awaited.insert(path.clone());
                    let call = NewCall::new(path, policy, arguments);
                    self.commands.push(Command::Schedule(call));
                }
            }
        }
    }

    fn stop_waiting(&mut self) {
        for path in std::mem::take(&mut self.awaited) {
            self.rejected.insert(path.clone());
            self.commands.push(Command::Abandon(path));
        }
        self.timer = None;
    }

    fn next_operation(&mut self) {
        self.stop_waiting();
        self.ended.clear();
        self.position += 1;
        self.begin_operation();
    }

    fn fail(&mut self, message: &str) {
        self.stop_waiting();
        let (error, message) = (Value::List(self.seen.clone()), message.to_owned());
        self.completion = Some(Completion::Raised { error, message, had_no_effect: false });
    }

    fn receive(&mut self) {
        if self.is_receiving()
            && let Some(value) = self.inbox.pop_front()
        {
            self.seen.push(value);
            self.next_operation();
        }
    }

    fn fire_timer(&mut self, now: Timestamp) -> bool {
        let Some(due) = self.timer.filter(|due| *due <= now) else { return false };
        self.note(Delivery::Time, due);
        self.next_operation();
        true
    }

    fn take_result(&mut self, path: &Text, completion: &Completion, at: Timestamp) -> bool {
        if !self.awaited.remove(path) {
            return false;
        }
        self.note(Delivery::Result(path.clone()), at);
        self.ended.push(path.clone());
        let (is_race, is_caught) = self.block().map(|it| (it.is_race, it.is_caught)).unwrap();
        match completion {
            Completion::Returned(value) => {
                self.seen.push(value.clone());
                self.is_past_pivot |= self.program.declaration(path).is_pivot;
                if is_race || self.awaited.is_empty() {
                    self.next_operation();
                }
            }
            _ if is_caught => {
                self.stop_waiting();
                self.rejected.extend(self.ended.clone());
                self.commands.push(Command::Compensate(self.ended.clone()));
                self.next_operation();
            }
            _ => self.fail("a call has failed"),
        }
        true
    }

    fn take_message(&mut self, message: &Message, at: Timestamp) {
        let delivery = Delivery::Message(message.id.clone());
        if matches!(&message.body, MessageBody::Value { topic, .. } if topic == RESUMPTION_TOPIC) {
            self.timer = self.timer.map(|due| due + at.since(self.time));
            self.time = self.time.max(at);
            return self.commands.push(Command::Delivered(delivery, self.time));
        }
        self.note(delivery, at);
        if let MessageBody::Value { value, .. } = &message.body {
            self.inbox.push_back(value.clone());
            return self.receive();
        }
        // A running pivot is awaited, and its failure ends the function anyway.
        if !self.is_past_pivot && !self.block().is_some_and(|block| block.calls[0].is_pivot) {
            self.fail("it was cancelled");
        }
    }
}
