//! Runs the scenarios of two-phase commit: commands in, the machine's effects out.
//!
//! Commands before `begin`: `stores a b/lists c/single`, `consensus`, `timeout 30s`, `eventual`,
//! `strong a/k b/k/read a` (operations with locks), `last-resource a`, `records-votes`.
//!
//! Then: `begin` (or `build` alone),
//! `vote a commit|read_only|abort|committed_before|unreachable|unknown "reason"`,
//! `ack a done|failed|unknown|never_prepared "reason"`, `advance 30s`, `abort "reason"`, `locked`,
//! `lock-refused "reason"`, `lock-lost "reason"`, `resolve commit "reason"`, `proposed taken|lost`,
//! `rolled-back "reason"` (the last resource did not commit), `read commit|abort|open|unknown
//! [read_only a b]`; `recorded` confirms the record that the other effects wait for, `overruled
//! commit` replaces it; `crash` loses the records that are not on disk, `crash later` only those
//! that the journal had not accepted; `resume` continues from the remaining records; `receipt a r`
//! adds a receipt to the decision, as version 0.1.0 did.
//!
//! Invariant: effects that follow a record are not shown until the record is confirmed.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use unanimity_core::model::ids::{InstanceId, StoreName};
use unanimity_core::model::outcome::{Acknowledgement, Decision, Outcome, Receipt, Vote};
use unanimity_core::model::record::{Durability, Reason, Record};
use unanimity_core::model::request::{CoordinationRequest, RequestParts};
use unanimity_core::model::time::Timestamp;
use unanimity_core::model::value::Value;
use unanimity_core::protocol::lock_plan::locks_of;
use unanimity_core::protocol::retry::Backoff;
use unanimity_core::protocol::two_phase::{ParticipantPlan, Plan, Rule, TwoPhase};
use unanimity_core::protocol::{Assignment, DecisionStatus, Effect, Input, Machine};

/// A running scenario.
pub(super) trait Runner {
    /// Runs one command; returns its output.
    fn run(&mut self, command: &str) -> String;

    /// The numbers of the applied rules.
    fn rules(&self) -> Vec<u8>;

    /// The records so far. Empty if only the machine itself decides an operator's commands.
    fn records(&self) -> &[(Timestamp, Record)] {
        &[]
    }

    /// The machine that recovery would build from some of these records.
    fn rebuilt(&self, _records: &[(Timestamp, Record)]) -> Box<dyn Machine> {
        unreachable!("there are no records")
    }
}

/// A running scenario of two-phase commit.
pub(super) struct TwoPhaseRunner {
    now: Timestamp,
    participants: Vec<ParticipantPlan>,
    consensus: bool,
    records_votes: bool,
    last: Option<StoreName>,
    timeout_seconds: f64,
    consistency: &'static str,
    operations: Vec<Value>,
    epoch: u32,
    machine: Option<TwoPhase>,
    waiting_effects: VecDeque<Effect>,
    /// The durability of the unconfirmed record.
    awaited_durability: Option<Durability>,
    /// All records that were passed to the journal; the first `accepted` ones have their position
    /// in the log, the first `durable` ones are on disk.
    records: Vec<(Timestamp, Record)>,
    accepted: usize,
    durable: usize,
    rules: Vec<Rule>,
    output: String,
}

impl TwoPhaseRunner {
    pub(super) fn new() -> Self {
        Self {
            now: Timestamp(0),
            participants: Vec::new(),
            consensus: false,
            records_votes: false,
            last: None,
            timeout_seconds: 300.0,
            consistency: "session",
            operations: Vec::new(),
            epoch: 0,
            machine: None,
            waiting_effects: VecDeque::new(),
            awaited_durability: None,
            records: Vec::new(),
            accepted: 0,
            durable: 0,
            rules: Vec::new(),
            output: String::new(),
        }
    }

    /// Runs a command that comes before `begin`. Returns false for any other command.
    fn set_up(&mut self, words: &[&str]) -> bool {
        match words {
            ["stores", names @ ..] => {
                self.participants = names.iter().map(|name| participant_plan(name)).collect();
            }
            ["consensus"] => {
                self.consensus = true;
            }
            ["records-votes"] => {
                (self.consensus, self.records_votes) = (true, true);
            }
            ["last-resource", store] => {
                self.last = Some(StoreName::new(store).expect("a short name"));
            }
            ["eventual"] => {
                self.consistency = "eventual";
            }
            ["strong", operations @ ..] => {
                self.consistency = "strong";
                self.operations = operations.iter().map(|words| operation(words)).collect();
            }
            ["timeout", time] => {
                self.timeout_seconds = duration(time).as_secs_f64();
            }
            _ => return false,
        }
        self.print("ready");
        true
    }

    fn execute(&mut self, words: &[&str]) {
        if self.set_up(words) {
            return;
        }
        match words {
            ["build"] => self.build(),
            ["begin"] => {
                if self.machine.is_none() {
                    self.build();
                }
                self.step(Input::Started);
            }
            ["vote", store, vote @ ..] => {
                let (participant, vote) = (self.participant(store), vote_of(vote));
                self.step(Input::Voted { participant, vote });
            }
            ["ack", store, answer @ ..] => {
                let (participant, answer) = (self.participant(store), answer_of(answer));
                self.step(Input::Acknowledged { participant, answer });
            }
            ["locked"] => {
                let locks = self.machine.as_ref().map_or(0, |machine| machine.locks().len());
                self.step(Input::Locked { tokens: (1..=locks as u64).collect() });
            }
            ["lock-refused", message] => {
                let reason = Reason::new("transaction.aborted.lock_timeout", *message);
                self.step(Input::LockRefused { reason });
            }
            ["lock-lost", message] => self.step(Input::LockLost { message: (*message).to_owned() }),
            ["abort", reason] => self
                .step(Input::AbortRequested { is_for_step: false, reason: (*reason).to_owned() }),
            ["resolve", decision, reason] => {
                let (decision, reason) = (decision_of(decision), (*reason).to_owned());
                self.step(Input::Resolved { decision, reason });
            }
            ["proposed", answer] => self.step(Input::Proposed { taken: *answer == "taken" }),
            ["rolled-back", reason] => {
                let reason = (*reason).to_owned();
                self.step(Input::ProposalRefused { vote: Vote::Abort { reason: reason.into() } });
            }
            ["read", answer, rest @ ..] => {
                self.step(Input::DecisionRead(decision_status(answer, rest)));
            }
            ["advance", time] => self.advance(duration(time)),
            ["recorded"] => self.recorded(),
            ["overruled", decision] => {
                assert!(self.awaited_durability.take().is_some(), "no record is unconfirmed");
                self.waiting_effects.clear();
                self.step(Input::Overruled(decision_of(decision)));
            }
            ["crash", rest @ ..] => self.crash(rest == ["later"]),
            ["receipt", store, receipt] => self.add_receipt(store, receipt),
            ["resume"] => self.resume(),
            _ => panic!("there is no command {words:?}"),
        }
    }

    fn print(&mut self, line: impl AsRef<str>) {
        let _ = writeln!(self.output, "{}", line.as_ref());
    }

    fn participant(&self, store: &str) -> usize {
        let found =
            self.participants.iter().position(|participant| participant.store.as_str() == store);
        found.unwrap_or_else(|| panic!("there is no store {store}"))
    }

    fn assignment(&self) -> Assignment {
        let mut request = CoordinationRequest::check(RequestParts {
            id: "c1".into(),
            kind: "two_phase_commit".into(),
            stores: self
                .participants
                .iter()
                .map(|participant| participant.store.as_str().into())
                .collect(),
            operations: self.operations.clone(),
            timeout_seconds: self.timeout_seconds,
            consistency: self.consistency.into(),
            metadata: Value::Map(Vec::new()),
        })
        .expect("the scenario names its stores");
        if let Some(last) = &self.last {
            request.set_last_resource(last);
        }
        Assignment {
            locks: locks_of(&request).into(),
            request: Arc::new(request),
            owner: InstanceId::new("n1").expect("a valid name"),
            epoch: self.epoch,
        }
    }

    fn plan(&self) -> Plan {
        Plan {
            participants: self.participants.clone(),
            consensus: self.consensus,
            records_votes: self.records_votes,
            lock_timeout: Duration::from_secs(30),
            prepare_timeout: Duration::from_secs(30),
            commit_timeout: Duration::from_secs(10),
            abort_wait: Duration::from_secs(1),
            backoff: Backoff { base: Duration::from_secs(1), cap: Duration::from_secs(8), seed: 7 },
        }
    }

    fn build(&mut self) {
        self.machine = Some(TwoPhase::new(self.assignment(), self.plan(), self.now));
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
            let line = self.shown(&effect);
            self.print(line);
            if let Effect::Record { record, durability } = effect {
                self.records.push((self.now, record));
                self.awaited_durability = (durability != Durability::Lazy).then_some(durability);
            }
        }
    }

    fn recorded(&mut self) {
        let durability = self.awaited_durability.take().expect("a record is unconfirmed");
        self.accepted = self.records.len();
        if durability == Durability::Forced {
            self.durable = self.records.len();
        }
        self.release();
    }

    /// Advances the clock and calls the machine at each deadline on the way.
    fn advance(&mut self, time: Duration) {
        let until = self.now + time;
        loop {
            let deadline = self.machine.as_ref().and_then(Machine::deadline);
            let Some(at) = deadline.filter(|at| *at <= until) else { break };
            self.now = self.now.max(at);
            self.print(format!("at {:?}", self.now.since(Timestamp(0))));
            self.step(Input::TimeReached);
        }
        self.now = until;
    }

    fn crash(&mut self, later: bool) {
        self.machine = None;
        self.waiting_effects.clear();
        self.awaited_durability = None;
        self.records.truncate(if later { self.accepted } else { self.durable });
        let kinds: Vec<_> = self.records.iter().map(|(_, record)| record.kind()).collect();
        self.print(format!("left on disk: {}", kinds.join(", ")));
    }

    /// Adds a receipt to the decision record, as version 0.1.0 did.
    fn add_receipt(&mut self, store: &str, receipt: &str) {
        let store = self.participants[self.participant(store)].store.clone();
        let Some((_, Record::Decision { receipts, .. })) = self.records.last_mut() else {
            panic!("the last record is not a decision");
        };
        receipts.push((store, Receipt::new(receipt)));
    }

    fn resume(&mut self) {
        if self.machine.is_none() {
            self.epoch += 1;
            self.machine =
                Some(TwoPhase::from_records(self.assignment(), self.plan(), &self.records));
        }
        self.accepted = self.records.len();
        self.durable = self.records.len();
        self.step(Input::Resumed);
    }

    fn shown(&self, effect: &Effect) -> String {
        match effect {
            Effect::Record { record, durability } => {
                format!("record {} ({})", shown_record(record), shown_durability(*durability))
            }
            Effect::Acquire { locks, timeout } => {
                let locks = locks.iter().map(|lock| format!("{} {}", lock.resource, lock.mode));
                let wait = timeout.map_or("for ever".to_owned(), |time| format!("for {time:?}"));
                format!("acquire {}, {wait}", locks.collect::<Vec<_>>().join(", "))
            }
            Effect::Release => "release".to_owned(),
            Effect::Propose { decision } => format!("propose {}", decision.as_str()),
            Effect::FollowUp => "follow up".to_owned(),
            Effect::CopyDecision(decision) => format!("copy {}", decision.as_str()),
            Effect::ReadDecision => "read decision".to_owned(),
            Effect::Call { participant, call, timeout } => {
                let store = &self.participants[*participant].store;
                let receipt =
                    self.machine.as_ref().and_then(|machine| machine.receipt(*participant));
                let shown =
                    receipt.map_or(String::new(), |it| format!(" with receipt {}", it.as_str()));
                format!("call {store} {}{shown}, timeout {timeout:?}", call.as_str())
            }
            Effect::Execute { .. }
            | Effect::Cancel { .. }
            | Effect::SendSlip { .. }
            | Effect::EnterTurns { .. }
            | Effect::LeaveTurn { .. }
            | Effect::Run(_)
            | Effect::AwaitProjections => unreachable!("two-phase commit has no steps"),
            Effect::Answer(outcome) => format!("answer {}", shown_outcome(outcome)),
            Effect::Finish(outcome) => format!("finish {}", shown_outcome(outcome)),
            Effect::Publish(event) => format!("publish {}", event.name()),
            Effect::Alert { message } => format!("alert: {message}"),
            Effect::Close => "close".to_owned(),
        }
    }
}

impl Runner for TwoPhaseRunner {
    fn records(&self) -> &[(Timestamp, Record)] {
        &self.records
    }

    fn rebuilt(&self, records: &[(Timestamp, Record)]) -> Box<dyn Machine> {
        Box::new(TwoPhase::from_records(self.assignment(), self.plan(), records))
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

pub(super) fn shown_durability(durability: Durability) -> &'static str {
    match durability {
        Durability::Lazy => "lazy",
        Durability::Accepted => "accepted",
        Durability::Forced => "forced",
    }
}

pub(super) fn shown_record(record: &Record) -> String {
    match record {
        Record::Begin { request, owner, epoch, locks, .. } if locks.is_empty() => {
            let last = request.last_resource().map(|last| &request.stores[last]);
            let last = last.map_or(String::new(), |last| format!(", last resource {last}"));
            format!("begin by {owner}, epoch {epoch}{last}")
        }
        Record::Begin { owner, epoch, locks, .. } => {
            format!("begin by {owner}, epoch {epoch}, lock tokens {locks:?}")
        }
        Record::Decision { decision, reason, read_only, receipts } => {
            let mut line = format!("decision {}", decision.as_str());
            for store in read_only {
                let _ = write!(line, ", {store} read-only");
            }
            for (store, receipt) in receipts {
                let _ = write!(line, ", receipt of {store}: {}", receipt.as_str());
            }
            if let Some(reason) = reason {
                let _ = write!(line, ", {}: {}", reason.code, reason.message);
            }
            line
        }
        Record::Heuristic { store, expected, message, .. } => {
            format!("heuristic outcome of {store} against {}: {message}", expected.as_str())
        }
        Record::End { outcome, .. } => format!("end as {}", outcome.state.as_str()),
        other => other.kind().to_owned(),
    }
}

pub(super) fn shown_outcome(outcome: &Outcome) -> String {
    let mut line = format!("{:?}, {}", outcome.kind, outcome.state.as_str()).to_lowercase();
    if let Some(code) = &outcome.code {
        let _ = write!(line, ", {code}");
    }
    if let Some(message) = &outcome.message {
        let _ = write!(line, ": {message}");
    }
    line
}

fn participant_plan(name: &str) -> ParticipantPlan {
    let (name, traits) = name.split_once('/').unwrap_or((name, ""));
    ParticipantPlan {
        store: StoreName::new(name).expect("a short name"),
        lists_prepared: traits.contains("lists"),
        single_writer: traits.contains("single"),
    }
}

/// `a/k/read` is a read of key k in store a; `a` is a write without a key.
fn operation(words: &str) -> Value {
    let mut fields = vec![("type".into(), Value::from("put"))];
    for (name, word) in ["store", "key", "access"].into_iter().zip(words.split('/')) {
        fields.push((name.into(), Value::from(word)));
    }
    Value::Map(fields)
}

pub(super) fn words_of(rest: &[&str]) -> String {
    rest.first().copied().unwrap_or_default().to_owned()
}

fn vote_of(words: &[&str]) -> Vote {
    match words {
        ["commit"] => Vote::Commit,
        ["read_only"] => Vote::ReadOnly,
        ["abort", rest @ ..] => Vote::Abort { reason: words_of(rest).into() },
        ["committed_before", rest @ ..] => Vote::CommittedBefore { reason: words_of(rest).into() },
        ["unreachable", rest @ ..] => Vote::Unreachable { reason: words_of(rest).into() },
        ["unknown", rest @ ..] => Vote::Unknown { reason: words_of(rest).into() },
        _ => panic!("there is no vote {words:?}"),
    }
}

fn answer_of(words: &[&str]) -> Acknowledgement {
    match words {
        ["done"] => Acknowledgement::Done,
        ["never_prepared"] => Acknowledgement::NeverPrepared,
        ["failed", rest @ ..] => Acknowledgement::Failed { message: words_of(rest) },
        ["held", rest @ ..] => Acknowledgement::Held { message: words_of(rest) },
        ["unknown", rest @ ..] => Acknowledgement::Unknown { message: words_of(rest) },
        _ => panic!("there is no acknowledgement {words:?}"),
    }
}

pub(super) fn decision_of(word: &str) -> Decision {
    Decision::parse(word).unwrap_or_else(|| panic!("{word} is neither commit nor abort"))
}

pub(super) fn decision_status(word: &str, rest: &[&str]) -> DecisionStatus {
    let names = rest.iter().filter(|name| **name != "read_only");
    let read_only = names.map(|name| StoreName::new(name).expect("a short name")).collect();
    match word {
        "open" => DecisionStatus::Open,
        "unknown" => DecisionStatus::Unknown,
        _ => DecisionStatus::Decided { decision: decision_of(word), read_only },
    }
}

pub(super) fn duration(text: &str) -> Duration {
    let (number, unit) = match text.strip_suffix("ms") {
        Some(number) => (number, 1),
        None => (text.strip_suffix('s').expect("a time ends in s or ms"), 1_000),
    };
    Duration::from_millis(number.parse::<u64>().expect("a time is a whole number") * unit)
}

/// Splits a command into words. A double-quoted string counts as one word.
pub(super) fn split(command: &str) -> Vec<String> {
    let mut words = Vec::new();
    for (index, part) in command.split('"').enumerate() {
        if index % 2 == 1 {
            words.push(part.to_owned());
        } else {
            words.extend(part.split_whitespace().map(str::to_owned));
        }
    }
    words
}
