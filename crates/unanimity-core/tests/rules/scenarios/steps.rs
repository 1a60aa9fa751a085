//! Runs the scenarios of sagas and eventual consistency.
//!
//! Commands before `begin`: `steps a b/pivot c/after=a+b` names the operations with their options:
//! `@s2` the store (default `s`), `/after=` the dependencies, `/pivot`, `/nothing` (nothing to
//! undo), `/no` (cannot be undone), `/retries=0`, `/timeout=5s`, `/key=k`; `strong`, `eventual`
//! (consistency levels), `consensus`, `timeout 30s`.
//!
//! Answers to the latest attempt of a step: `done a "result"`, `failed a "reason"`, `rejected a
//! "reason"` (not to be retried), `unusable a "reason"` (done, with a result that cannot be
//! recorded), `unknown a "reason"`, and the transient `unreachable`, `conflict`, `disconnected`,
//! `paused` and `unheard-of` (no process knows the operation); `late a 1 done` answers attempt 1.
//!
//! Other commands: `begin`, `recorded`, `overruled abort`, `locked`, `lock-refused "reason"`,
//! `lock-lost "reason"`, `abort "reason"`, `resolve commit "reason"`, `redrive a`, `proposed
//! taken|lost`, `read commit|abort|open|unknown`, `turn 0`, `advance 30s`, `view`, `deadline`;
//! `skip 1s` advances the clock without a call to the machine; `crash` loses the records that are
//! not on disk; `resume` continues from the remaining records.
//!
//! Invariant: effects that follow a record are not shown until the record is confirmed.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use unanimity_core::model::ids::InstanceId;
use unanimity_core::model::operation::Invalid;
use unanimity_core::model::record::{Durability, Reason, Record};
use unanimity_core::model::request::{CoordinationRequest, RequestParts};
use unanimity_core::model::step::{StepAnswer, TransientCause, Work};
use unanimity_core::model::time::Timestamp;
use unanimity_core::model::value::{Text, Value};
use unanimity_core::protocol::eventual::{self, Eventual};
use unanimity_core::protocol::lock_plan::locks_of;
use unanimity_core::protocol::retry::Backoff;
use unanimity_core::protocol::saga::{self, Saga};
use unanimity_core::protocol::{Assignment, Effect, Input, Machine};

use super::two_phase::{
    Runner, decision_of, decision_status, duration, shown_durability, shown_outcome, shown_record,
    split, words_of,
};

/// Which machine a scenario tests.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Saga,
    Eventual,
}

enum StepMachine {
    Saga(Box<Saga>),
    Eventual(Box<Eventual>),
}

impl StepMachine {
    fn machine(&self) -> &dyn Machine {
        match self {
            Self::Saga(machine) => &**machine,
            Self::Eventual(machine) => &**machine,
        }
    }

    fn machine_mut(&mut self) -> &mut dyn Machine {
        match self {
            Self::Saga(machine) => &mut **machine,
            Self::Eventual(machine) => &mut **machine,
        }
    }

    fn state(&self) -> &'static str {
        match self {
            Self::Saga(machine) => machine.state().as_str(),
            Self::Eventual(machine) => machine.state().as_str(),
        }
    }

    fn rules(&self) -> Vec<u8> {
        match self {
            Self::Saga(machine) => machine.rules_applied().map(|rule| rule as u8).collect(),
            Self::Eventual(machine) => machine.rules_applied().map(|rule| rule as u8).collect(),
        }
    }
}

/// A running scenario.
pub(super) struct StepsRunner {
    kind: Kind,
    now: Timestamp,
    operations: Vec<Value>,
    consensus: bool,
    timeout_seconds: f64,
    consistency: &'static str,
    epoch: u32,
    current: Option<StepMachine>,
    /// The latest attempt of each operation.
    attempts: Vec<(Work, u32)>,
    waiting_effects: VecDeque<Effect>,
    /// The durability of the unconfirmed record.
    awaited_durability: Option<Durability>,
    /// All records that were passed to the journal; the first `durable` ones are on disk.
    records: Vec<(Timestamp, Record)>,
    durable: usize,
    rules: Vec<u8>,
    output: String,
}

impl StepsRunner {
    pub(super) fn saga() -> Self {
        Self::new(Kind::Saga)
    }

    pub(super) fn eventual() -> Self {
        Self::new(Kind::Eventual)
    }

    fn new(kind: Kind) -> Self {
        Self {
            kind,
            now: Timestamp(0),
            operations: Vec::new(),
            consensus: false,
            timeout_seconds: 300.0,
            consistency: "session",
            epoch: 0,
            current: None,
            attempts: Vec::new(),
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
            ["steps", names @ ..] => {
                self.operations = names.iter().map(|name| operation(name, self.kind)).collect();
                self.attempts = vec![(Work::Execute, 1); names.len()];
                self.print("ready");
            }
            ["consensus"] => {
                self.consensus = true;
                self.print("ready");
            }
            ["strong"] => {
                self.consistency = "strong";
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
            ["begin"] if self.current.is_some() => self.step(Input::Started),
            ["begin"] => match self.build() {
                Ok(current) => {
                    self.current = Some(current);
                    self.step(Input::Started);
                }
                Err(error) => self.print(format!("refused: {error}")),
            },
            ["advance", time] => self.advance(duration(time)),
            ["skip", time] => self.now = self.now + duration(time),
            ["recorded"] => self.recorded(),
            ["overruled", decision] => {
                assert!(self.awaited_durability.take().is_some(), "no record is unconfirmed");
                self.waiting_effects.clear();
                self.step(Input::Overruled(decision_of(decision)));
            }
            ["crash"] => self.crash(),
            ["resume"] => self.resume(),
            ["view"] => self.view(),
            ["deadline"] => {
                let at = self.current.as_ref().and_then(|current| current.machine().deadline());
                self.print(at.map_or("none".into(), |at| format!("{:?}", at.since(Timestamp(0)))));
            }
            _ => {
                let input = self.input(words);
                self.step(input);
            }
        }
    }

    fn input(&self, words: &[&str]) -> Input {
        match words {
            ["late", name, attempt, answer, rest @ ..] => Input::StepAnswered {
                step: self.index(name),
                work: Work::Execute,
                attempt: attempt.parse().expect("an attempt is a number"),
                answer: answer_of(answer, rest),
            },
            [
                answer @ ("done" | "failed" | "rejected" | "unusable" | "unknown" | "unreachable"
                | "conflict" | "disconnected" | "paused" | "unheard-of"),
                name,
                rest @ ..,
            ] => {
                let step = self.index(name);
                let (work, attempt) =
                    self.attempts.get(step).copied().unwrap_or((Work::Execute, 1));
                Input::StepAnswered { step, work, attempt, answer: answer_of(answer, rest) }
            }
            ["redrive", name] => Input::Redriven { step: self.index(name), reason: None },
            ["turn", turn] => Input::TurnCame { turn: turn.parse().expect("a turn is a number") },
            ["locked"] => {
                let locks = self.current.as_ref().map_or(0, |it| it.machine().locks().len());
                Input::Locked { tokens: (1..=locks as u64).collect() }
            }
            ["lock-refused", message] => {
                let reason = Reason::new("transaction.aborted.lock_timeout", *message);
                Input::LockRefused { reason }
            }
            ["lock-lost", message] => Input::LockLost { message: (*message).to_owned() },
            ["abort", reason] => {
                Input::AbortRequested { is_for_step: false, reason: (*reason).to_owned() }
            }
            ["resolve", decision, reason] => {
                let (decision, reason) = (decision_of(decision), (*reason).to_owned());
                Input::Resolved { decision, reason }
            }
            ["proposed", answer] => Input::Proposed { taken: *answer == "taken" },
            ["read", answer, rest @ ..] => Input::DecisionRead(decision_status(answer, rest)),
            _ => panic!("there is no command {words:?}"),
        }
    }

    fn print(&mut self, line: impl AsRef<str>) {
        let _ = writeln!(self.output, "{}", line.as_ref());
    }

    fn index(&self, name: &str) -> usize {
        let is_it = |body: &Value| body.get("operation_id").and_then(Value::as_text) == Some(name);
        let found = self.operations.iter().position(is_it);
        // An unknown step is passed on, so that a scenario can test the machine's error.
        found.unwrap_or(99)
    }

    fn name(&self, step: usize) -> String {
        let id = self.operations[step].get("operation_id").and_then(Value::as_text);
        id.expect("every operation of a scenario has an id").to_owned()
    }

    fn request(&self) -> Arc<CoordinationRequest> {
        let mut stores: Vec<Text> = Vec::new();
        for body in &self.operations {
            let store = body.get("store").and_then(Value::as_text).unwrap_or_default();
            if !stores.iter().any(|known| known == store) {
                stores.push(store.into());
            }
        }
        if stores.is_empty() {
            stores.push("s".into());
        }
        let kind = match self.kind {
            Kind::Saga => "saga_orchestration",
            Kind::Eventual => "eventual_consistency",
        };
        let request = CoordinationRequest::check(RequestParts {
            id: "c1".into(),
            kind: kind.into(),
            stores,
            operations: self.operations.clone(),
            timeout_seconds: self.timeout_seconds,
            consistency: self.consistency.into(),
            metadata: Value::Map(Vec::new()),
        });
        Arc::new(request.expect("a scenario's request is valid"))
    }

    fn assignment(&self) -> Assignment {
        let request = self.request();
        Assignment {
            locks: locks_of(&request).into(),
            request,
            owner: InstanceId::new("n1").expect("a valid name"),
            epoch: self.epoch,
        }
    }

    fn saga_plan(&self) -> Result<saga::Plan, saga::CheckError> {
        Ok(saga::Plan {
            steps: saga::check(&self.request(), |_| false)?,
            consensus: self.consensus,
            lock_timeout: Duration::from_secs(30),
            step_timeout: Duration::from_secs(10),
            abort_wait: Duration::from_secs(1),
            backoff: backoff(),
        })
    }

    fn eventual_plan(&self) -> Result<eventual::Plan, Invalid> {
        Ok(eventual::Plan {
            steps: eventual::check(&self.request())?,
            lock_timeout: Duration::from_secs(30),
            step_timeout: Duration::from_secs(10),
            backoff: backoff(),
        })
    }

    fn build(&self) -> Result<StepMachine, String> {
        match self.kind {
            Kind::Saga => {
                let plan = self.saga_plan().map_err(|error| error.to_string())?;
                Ok(StepMachine::Saga(Box::new(Saga::new(self.assignment(), plan, self.now))))
            }
            Kind::Eventual => {
                let plan = self.eventual_plan().map_err(|error| error.to_string())?;
                Ok(StepMachine::Eventual(Box::new(Eventual::new(
                    self.assignment(),
                    plan,
                    self.now,
                ))))
            }
        }
    }

    fn step(&mut self, input: Input) {
        let current = self.current.as_mut().expect("the scenario has begun");
        let before = current.state();
        let result = current.machine_mut().step(self.now, input);
        let (after, rules) = (current.state(), current.rules());
        self.rules.extend(rules);
        match result {
            Ok(effects) => self.waiting_effects.extend(effects),
            Err(error) => self.print(format!("error: {error}")),
        }
        self.release();
        if before != after {
            self.print(format!("state {after}"));
        }
    }

    /// Shows the effects that are not waiting for a record.
    fn release(&mut self) {
        while self.awaited_durability.is_none() {
            let Some(effect) = self.waiting_effects.pop_front() else { return };
            let line = self.shown(&effect);
            self.print(line);
            match effect {
                Effect::Record { record, durability } => {
                    self.records.push((self.now, record));
                    self.awaited_durability =
                        (durability != Durability::Lazy).then_some(durability);
                }
                Effect::Execute { step, work, attempt, .. } => {
                    self.attempts[step] = (work, attempt);
                }
                _ => {}
            }
        }
    }

    fn recorded(&mut self) {
        assert!(self.awaited_durability.take().is_some(), "no record is unconfirmed");
        self.durable = self.records.len();
        self.release();
    }

    /// Advances the clock and calls the machine at each deadline on the way.
    fn advance(&mut self, time: Duration) {
        let until = self.now + time;
        loop {
            let deadline = self.current.as_ref().and_then(|current| current.machine().deadline());
            let Some(at) = deadline.filter(|at| *at <= until) else { break };
            self.now = self.now.max(at);
            self.print(format!("at {:?}", self.now.since(Timestamp(0))));
            self.step(Input::TimeReached);
        }
        self.now = until;
    }

    fn crash(&mut self) {
        self.current = None;
        self.waiting_effects.clear();
        self.awaited_durability = None;
        self.records.truncate(self.durable);
        let kinds: Vec<_> = self.records.iter().map(|(_, record)| record.kind()).collect();
        self.print(format!("left on disk: {}", kinds.join(", ")));
    }

    fn resume(&mut self) {
        if self.current.is_none() {
            self.epoch += 1;
            self.current = Some(match self.kind {
                Kind::Saga => {
                    let plan = self.saga_plan().expect("it was checked when it began");
                    StepMachine::Saga(Box::new(Saga::from_records(
                        self.assignment(),
                        plan,
                        &self.records,
                    )))
                }
                Kind::Eventual => {
                    let plan = self.eventual_plan().expect("it was checked when it began");
                    StepMachine::Eventual(Box::new(Eventual::from_records(
                        self.assignment(),
                        plan,
                        &self.records,
                    )))
                }
            });
        }
        self.durable = self.records.len();
        self.step(Input::Resumed);
    }

    fn view(&mut self) {
        let view = self.current.as_ref().expect("the scenario has begun").machine().view();
        self.print(shown_outcome(&view.outcome));
        let counts = &view.outcome;
        self.print(format!(
            "{} completed, {} failed",
            counts.operations_completed, counts.operations_failed
        ));
        for step in view.steps {
            let mut line = format!("{}: {}", step.operation_id, step.state.as_str());
            let _ = write!(line, ", {} attempts", step.attempts);
            if step.compensation_attempts > 0 {
                let _ = write!(line, ", {} compensation attempts", step.compensation_attempts);
            }
            if let Some(result) = step.result {
                let _ = write!(line, ", result {}", result.to_json());
            }
            if let Some(note) = step.note {
                let _ = write!(line, ", {note}");
            }
            self.print(line);
        }
    }

    fn shown(&self, effect: &Effect) -> String {
        match effect {
            Effect::Record { record, durability } => {
                format!("record {} ({})", self.record(record), shown_durability(*durability))
            }
            Effect::Acquire { locks, timeout } => {
                let locks = locks.iter().map(|lock| format!("{} {}", lock.resource, lock.mode));
                let wait = timeout.map_or("for ever".to_owned(), |time| format!("for {time:?}"));
                format!("acquire {}, {wait}", locks.collect::<Vec<_>>().join(", "))
            }
            Effect::Release => "release".to_owned(),
            Effect::Propose { decision } => format!("propose {}", decision.as_str()),
            Effect::FollowUp => unreachable!("only two-phase commit has follow-ups"),
            Effect::CopyDecision(_) => unreachable!("only two-phase commit has a last resource"),
            Effect::ReadDecision => "read decision".to_owned(),
            Effect::Run(_) => unreachable!("only a workflow run has this effect"),
            Effect::Call { .. } => unreachable!("sagas and eventual coordinations have no prepare"),
            Effect::Execute { step, work, attempt, context, timeout } => {
                let mut line = format!("{} {}, attempt {attempt}", work.as_str(), self.name(*step));
                for (at, (step, result)) in context.iter().enumerate() {
                    let sign = if at == 0 { ", with" } else { "," };
                    let _ = write!(line, "{sign} {}={}", self.name(step), result.to_json());
                }
                let _ = write!(line, ", timeout {timeout:?}");
                line
            }
            Effect::Cancel { step } => format!("cancel {}", self.name(*step)),
            Effect::EnterTurns { turns } => {
                let turns = turns.iter().map(|turn| {
                    format!("{}/{}", turn.store, turn.key.as_deref().unwrap_or_default())
                });
                format!("enter the queues of {}", turns.collect::<Vec<_>>().join(", "))
            }
            Effect::LeaveTurn { turn } => format!("leave queue {turn}"),
            Effect::AwaitProjections => "await projections".to_owned(),
            Effect::SendSlip { attempt } => format!("send the slip, attempt {attempt}"),
            Effect::Answer(outcome) => format!("answer {}", shown_outcome(outcome)),
            Effect::Finish(outcome) => format!("finish {}", shown_outcome(outcome)),
            Effect::Publish(event) => format!("publish {}", event.name()),
            Effect::Alert { message } => format!("alert: {message}"),
            Effect::Close => "close".to_owned(),
        }
    }

    fn record(&self, record: &Record) -> String {
        let name = |step: &u32| self.name(*step as usize);
        match record {
            Record::StepStarted { step, work, attempt } => {
                format!("started {} {}, attempt {attempt}", work.as_str(), name(step))
            }
            Record::StepDone { step, work, result } => {
                format!("done {} {}: {}", work.as_str(), name(step), result.to_json())
            }
            Record::StepFailed {
                step, work, message, is_unknown, is_final, is_passing, ..
            } => {
                let what = if *is_unknown { "unknown" } else { "failed" };
                let end = match (is_final, is_passing) {
                    (true, _) => ", permanently",
                    (false, true) => ", transient",
                    (false, false) => "",
                };
                format!("{what} {} {}{end}: {message}", work.as_str(), name(step))
            }
            Record::Parked { step, work, message } => {
                format!("parked {} {}: {message}", work.as_str(), name(step))
            }
            Record::Redriven { step, .. } => format!("redriven {}", name(step)),
            other => shown_record(other),
        }
    }
}

impl Runner for StepsRunner {
    fn records(&self) -> &[(Timestamp, Record)] {
        &self.records
    }

    fn rebuilt(&self, records: &[(Timestamp, Record)]) -> Box<dyn Machine> {
        let assignment = self.assignment();
        match self.kind {
            Kind::Saga => {
                Box::new(Saga::from_records(assignment, self.saga_plan().unwrap(), records))
            }
            Kind::Eventual => {
                Box::new(Eventual::from_records(assignment, self.eventual_plan().unwrap(), records))
            }
        }
    }

    fn run(&mut self, command: &str) -> String {
        let words = split(command);
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        self.output.clear();
        self.execute(&words);
        if self.output.is_empty() { "nothing\n".to_owned() } else { self.output.clone() }
    }

    fn rules(&self) -> Vec<u8> {
        self.rules.clone()
    }
}

pub(super) fn backoff() -> Backoff {
    Backoff { base: Duration::from_secs(1), cap: Duration::from_secs(8), seed: 7 }
}

fn answer_of(word: &str, rest: &[&str]) -> StepAnswer {
    let message = words_of(rest);
    match word {
        "done" if rest.is_empty() => StepAnswer::Done { result: Value::Null },
        "done" => StepAnswer::Done { result: Value::Text(message.into()) },
        "failed" => StepAnswer::Failed { message: message.into(), retryable: true },
        "rejected" => StepAnswer::Failed { message: message.into(), retryable: false },
        "unknown" => StepAnswer::Unknown { message: message.into() },
        "unreachable" => {
            StepAnswer::Transient { message: message.into(), cause: TransientCause::Unreachable }
        }
        "conflict" => {
            StepAnswer::Transient { message: message.into(), cause: TransientCause::Conflict }
        }
        "unusable" => StepAnswer::Unusable { message: message.into() },
        "paused" => {
            StepAnswer::Transient { message: message.into(), cause: TransientCause::Paused }
        }
        "unheard-of" => StepAnswer::Transient {
            message: message.into(),
            cause: TransientCause::UnknownOperation,
        },
        "disconnected" => {
            StepAnswer::Transient { message: message.into(), cause: TransientCause::ConnectionLost }
        }
        _ => panic!("there is no answer {word}"),
    }
}

/// Parses an operation such as `charge@payments/after=reserve/pivot/no`.
fn operation(words: &str, kind: Kind) -> Value {
    let mut traits = words.split('/');
    let name = traits.next().unwrap_or_default();
    let (name, store) = name.split_once('@').unwrap_or((name, "s"));
    let mut fields = vec![
        ("operation_id".into(), Value::from(name)),
        ("store".into(), Value::from(store)),
        ("type".into(), Value::from("do")),
    ];
    let compensation = Value::Map(vec![("type".into(), Value::from("undo"))]);
    let mut undo = (kind == Kind::Saga).then_some(compensation);
    for word in traits {
        let (word, value) = word.split_once('=').unwrap_or((word, ""));
        let whole = || Value::Int(value.parse().expect("a whole number"));
        match word {
            "no" => undo = None,
            "nothing" => undo = Some(Value::Null),
            "badly" => undo = Some(Value::Map(Vec::new())),
            "undo" => undo = Some(Value::from(value)),
            "pivot" if value.is_empty() => fields.push(("pivot".into(), Value::Bool(true))),
            "after" => {
                let ids = value.split('+').filter(|id| !id.is_empty()).map(Value::from);
                fields.push(("depends_on".into(), Value::List(ids.collect())));
            }
            "retries" => fields.push(("max_retries".into(), whole())),
            "timeout" => fields.push(("timeout_seconds".into(), whole())),
            other => fields.push((other.into(), Value::from(value))),
        }
    }
    fields.extend(undo.map(|undo| ("compensation".into(), undo)));
    Value::Map(fields)
}
