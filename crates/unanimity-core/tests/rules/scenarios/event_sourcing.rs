//! Runs the scenarios of event sourcing: commands in, the machine's effects out.
//!
//! Commands: `stores a b`, `timeout 30s`, `eventual` (before `begin`); `begin` (or `build` alone);
//! `recorded` confirms the record that the other effects wait for; `version-refused s 2 3` refuses
//! the begin record, because stream s was expected at version 2 and is at 3; `projected a`;
//! `parked a` (its projection waits for an operator);
//! `advance 30s`; `abort "reason"`; `resolve commit "reason"`; `crash` loses the records that are
//! not on disk; `resume` continues from the remaining records.
//!
//! Invariant: effects that follow a record are not shown until the record is confirmed.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::sync::Arc;

use unanimity_core::model::ids::{InstanceId, StreamId};
use unanimity_core::model::record::{Durability, Record};
use unanimity_core::model::request::{CoordinationRequest, RequestParts};
use unanimity_core::model::time::Timestamp;
use unanimity_core::model::value::{Text, Value};
use unanimity_core::protocol::event_sourcing::{EventSourcing, Rule};
use unanimity_core::protocol::{Assignment, Effect, Input, Machine};

use super::two_phase::{
    Runner, decision_of, duration, shown_durability, shown_outcome, shown_record, split,
};

/// A running scenario of event sourcing.
pub(super) struct EventSourcingRunner {
    now: Timestamp,
    stores: Vec<Text>,
    timeout_seconds: f64,
    consistency: &'static str,
    epoch: u32,
    machine: Option<EventSourcing>,
    waiting_effects: VecDeque<Effect>,
    awaited_durability: Option<Durability>,
    records: Vec<(Timestamp, Record)>,
    durable: usize,
    rules: Vec<Rule>,
    output: String,
}

impl EventSourcingRunner {
    pub(super) fn new() -> Self {
        Self {
            now: Timestamp(0),
            stores: Vec::new(),
            timeout_seconds: 300.0,
            consistency: "session",
            epoch: 0,
            machine: None,
            waiting_effects: VecDeque::new(),
            awaited_durability: None,
            records: Vec::new(),
            durable: 0,
            rules: Vec::new(),
            output: String::new(),
        }
    }

    fn execute(&mut self, words: &[&str]) {
        match words {
            ["stores", names @ ..] => {
                self.stores = names.iter().map(|name| (*name).into()).collect();
                self.print("ready");
            }
            ["eventual"] => {
                self.consistency = "eventual";
                self.print("ready");
            }
            ["timeout", time] => {
                self.timeout_seconds = duration(time).as_secs_f64();
                self.print("ready");
            }
            ["build"] => self.build(),
            ["begin"] => {
                if self.machine.is_none() {
                    self.build();
                }
                self.step(Input::Started);
            }
            ["recorded"] => self.recorded(),
            ["version-refused", stream, expected, actual] => {
                assert!(self.awaited_durability.take().is_some(), "no record is unconfirmed");
                self.waiting_effects.clear();
                self.records.clear();
                self.step(Input::VersionRefused {
                    stream: StreamId::new(stream).expect("a valid name"),
                    expected: expected.parse().expect("a version is a number"),
                    actual: actual.parse().expect("a version is a number"),
                });
            }
            ["projected", store] => {
                let found = self.stores.iter().position(|name| name == store);
                self.step(Input::Projected { participant: found.unwrap_or(self.stores.len()) });
            }
            ["parked", store] => {
                let found = self.stores.iter().position(|name| name == store);
                let participant = found.unwrap_or(self.stores.len());
                self.step(Input::ProjectionParked { participant });
            }
            ["abort", reason] => self
                .step(Input::AbortRequested { is_for_step: false, reason: (*reason).to_owned() }),
            ["resolve", decision, reason] => {
                let (decision, reason) = (decision_of(decision), (*reason).to_owned());
                self.step(Input::Resolved { decision, reason });
            }
            ["advance", time] => self.advance(time),
            ["crash"] => self.crash(),
            ["resume"] => {
                self.epoch += 1;
                self.machine = Some(EventSourcing::from_records(self.assignment(), &self.records));
                self.durable = self.records.len();
                self.step(Input::Resumed);
            }
            _ => panic!("there is no command {words:?}"),
        }
    }

    fn print(&mut self, line: impl AsRef<str>) {
        let _ = writeln!(self.output, "{}", line.as_ref());
    }

    fn assignment(&self) -> Assignment {
        let operation = Value::Map(vec![
            ("store".into(), self.stores[0].as_str().into()),
            ("type".into(), "happened".into()),
            ("stream".into(), "s".into()),
        ]);
        let request = CoordinationRequest::check(RequestParts {
            id: "c1".into(),
            kind: "event_sourcing".into(),
            stores: self.stores.clone(),
            operations: vec![operation],
            timeout_seconds: self.timeout_seconds,
            consistency: self.consistency.into(),
            metadata: Value::Map(Vec::new()),
        })
        .expect("the scenario names its stores");
        Assignment {
            request: Arc::new(request),
            owner: InstanceId::new("n1").expect("a valid name"),
            epoch: self.epoch,
            locks: Arc::default(),
        }
    }

    fn build(&mut self) {
        self.machine = Some(EventSourcing::new(self.assignment(), self.now));
        self.print("state New");
    }

    fn step(&mut self, input: Input) {
        let machine = self.machine.as_mut().expect("the scenario has begun");
        let before = machine.state();
        let result = machine.step(self.now, input);
        let after = machine.state();
        self.rules.extend(machine.rules_applied());
        match result {
            Ok(effects) => self.waiting_effects.extend(effects),
            Err(error) => self.print(format!("error: {error}")),
        }
        self.release();
        if before != after {
            self.print(format!("state {}", after.as_str()));
        }
    }

    /// Shows the effects that are not waiting for a record.
    fn release(&mut self) {
        while self.awaited_durability.is_none() {
            let Some(effect) = self.waiting_effects.pop_front() else { return };
            self.print(shown(&effect));
            if let Effect::Record { record, durability } = effect {
                self.records.push((self.now, record));
                self.awaited_durability = (durability != Durability::Lazy).then_some(durability);
            }
        }
    }

    fn recorded(&mut self) {
        assert!(self.awaited_durability.take().is_some(), "no record is unconfirmed");
        self.durable = self.records.len();
        self.release();
    }

    fn advance(&mut self, time: &str) {
        let until = self.now + duration(time);
        while let Some(at) =
            self.machine.as_ref().and_then(Machine::deadline).filter(|at| *at <= until)
        {
            self.now = self.now.max(at);
            self.print(format!("at {:?}", self.now.since(Timestamp(0))));
            self.step(Input::TimeReached);
        }
        self.now = until;
    }

    fn crash(&mut self) {
        self.machine = None;
        self.waiting_effects.clear();
        self.awaited_durability = None;
        self.records.truncate(self.durable);
        let kinds: Vec<_> = self.records.iter().map(|(_, record)| record.kind()).collect();
        self.print(format!("left on disk: {}", kinds.join(", ")));
    }
}

fn shown(effect: &Effect) -> String {
    match effect {
        Effect::Record { record, durability } => {
            format!("record {} ({})", shown_record(record), shown_durability(*durability))
        }
        Effect::AwaitProjections => "await projections".to_owned(),
        Effect::Answer(outcome) => format!("answer {}", shown_outcome(outcome)),
        Effect::Finish(outcome) => format!("finish {}", shown_outcome(outcome)),
        Effect::Publish(event) => format!("publish {}", event.name()),
        Effect::Close => "close".to_owned(),
        other => panic!("event sourcing has no effect {other:?}"),
    }
}

impl Runner for EventSourcingRunner {
    fn records(&self) -> &[(Timestamp, Record)] {
        &self.records
    }

    fn rebuilt(&self, records: &[(Timestamp, Record)]) -> Box<dyn Machine> {
        Box::new(EventSourcing::from_records(self.assignment(), records))
    }

    fn run(&mut self, command: &str) -> String {
        let words = split(command);
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        self.output.clear();
        self.execute(&words);
        if self.output.is_empty() { "nothing\n".to_owned() } else { self.output.clone() }
    }

    fn rules(&self) -> Vec<u8> {
        self.rules.iter().map(|rule| *rule as u8).collect()
    }
}
