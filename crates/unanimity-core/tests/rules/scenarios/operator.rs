//! Compares the commands that are decided without a service with those of the rebuilt machine,
//! after every record of every scenario.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::sync::Arc;

use unanimity_core::model::outcome::Decision;
use unanimity_core::model::record::Record;
use unanimity_core::model::request::CoordinationType;
use unanimity_core::model::step::{StepAnswer, TransientCause, Work};
use unanimity_core::model::time::Timestamp;
use unanimity_core::protocol::lock_plan::PlannedLock;
use unanimity_core::protocol::operator::{self, Action, Command, Rejection};
use unanimity_core::protocol::stored::StoredCoordination;
use unanimity_core::protocol::{DecisionStatus, Effect, Input, Machine, fold};

use super::two_phase::Runner;
use super::{FOLDERS, files, runner};

const COMMANDS: [Command; 3] =
    [Command::Abort, Command::Resolve(Decision::Abort), Command::Resolve(Decision::Commit)];
const REASON: &str = "by phone";

/// A coordination whose process has died after these records.
struct Crash<'a> {
    runner: &'a dyn Runner,
    records: &'a [(Timestamp, Record)],
    stored: StoredCoordination,
    name: String,
}

fn for_each_crash(mut check: impl FnMut(&Crash<'_>)) {
    for (folder, _) in FOLDERS {
        for file in files(folder) {
            let mut runner = runner(folder);
            let text = fs::read_to_string(&file).unwrap();
            for command in text.lines().filter_map(|line| line.strip_prefix("> ")) {
                // The runner keeps the record that the journal has rejected.
                if command.starts_with("overruled") {
                    break;
                }
                let known = runner.records().len();
                runner.run(command);
                for count in known + 1..=runner.records().len() {
                    let records = &runner.records()[..count];
                    let Some(mut stored) = fold::from_begin(records[0].0, &records[0].1) else {
                        continue;
                    };
                    for (at, record) in records {
                        fold::apply(&mut stored, *at, record);
                    }
                    let name = format!("{}, record {count}", file.display());
                    check(&Crash { runner: &*runner, records, stored, name });
                }
            }
        }
    }
}

impl Crash<'_> {
    /// What the next service records if it gets this input. Steps that were failing still fail, a
    /// pivot that starts only now is not reached, and all other calls stay in flight.
    fn records_of_machine(&self, input: Input) -> Vec<Record> {
        let mut machine = self.runner.rebuilt(self.records);
        let mut records = self.drive(&mut *machine, Input::Resumed);
        records.retain(|record| matches!(record, Record::Decision { .. } | Record::End { .. }));
        records.extend(self.drive(&mut *machine, input));
        records
    }

    fn drive(&self, machine: &mut dyn Machine, input: Input) -> Vec<Record> {
        let mut records = Vec::new();
        let is_recovery = input == Input::Resumed;
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            for effect in machine.step(self.stored.updated_at, input).unwrap_or_default() {
                match effect {
                    Effect::Record { record, .. } => records.push(record),
                    Effect::Acquire { locks, .. } => inputs.push_back(granted(&locks)),
                    Effect::EnterTurns { turns } => {
                        inputs.extend((0..turns.len()).map(|turn| Input::TurnCame { turn }));
                    }
                    // A last resource may have committed, so it gives no response.
                    Effect::ReadDecision if machine.last_resource().is_none() => {
                        inputs.push_back(Input::DecisionRead(DecisionStatus::Open));
                    }
                    Effect::Propose { .. } => inputs.push_back(Input::Proposed { taken: true }),
                    Effect::Execute { step, work, attempt, .. } if is_recovery => {
                        let before = &self.stored.steps[step];
                        let body = &self.stored.request.operations[step].body;
                        let is_new =
                            attempt == 1 && work == Work::Execute && body.get("pivot").is_some();
                        if is_new || before.note.is_some() && before.work() == work {
                            let cause = TransientCause::Paused;
                            let answer = StepAnswer::Transient { message: "no".into(), cause };
                            inputs.push_back(Input::StepAnswered { step, work, attempt, answer });
                        }
                    }
                    _ => {}
                }
            }
        }
        records
    }

    /// Checks that the machine records these facts, and settles no other step. It may get further.
    fn compare(&self, offline: &[Record], input: Input) -> Option<String> {
        let online: BTreeSet<_> =
            self.records_of_machine(input.clone()).iter().filter_map(fact).collect();
        let offline: BTreeSet<_> = offline.iter().filter_map(fact).collect();
        // Recovery may park a pivot just before the abort gives it up. Only its note differs then.
        let settling = if offline.contains("Abort") { "StepDone" } else { "Step" };
        let is_missing = online.difference(&offline).any(|fact| fact.starts_with(settling));
        (is_missing || !offline.is_subset(&online))
            .then(|| format!("{}: {input:?}: {offline:?} instead of {online:?}", self.name))
    }
}

fn granted(locks: &[PlannedLock]) -> Input {
    Input::Locked { tokens: vec![1; locks.len()] }
}

fn fact(record: &Record) -> Option<String> {
    match record {
        // Recovery itself may abort, with another reason.
        Record::Decision { decision, .. } => Some(format!("{decision:?}")),
        Record::End { outcome, .. } => Some(format!("{:?} {:?}", outcome.kind, outcome.state)),
        Record::StepStarted { .. } => None,
        other => Some(format!("{other:?}")),
    }
}

fn input_of(command: Command) -> Input {
    let reason = REASON.to_owned();
    match command {
        Command::Abort => Input::AbortRequested { is_for_step: false, reason },
        Command::Resolve(decision) => Input::Resolved { decision, reason },
    }
}

#[test]
fn a_command_without_a_service_agrees_with_the_rebuilt_machine_or_is_rejected() {
    let mut differences = Vec::new();
    let mut accepted = BTreeMap::<String, usize>::new();
    for_each_crash(|crash| {
        let kind = crash.stored.request.kind.as_str();
        for command in COMMANDS {
            if let Ok(Action::Record(records)) = operator::decide(&crash.stored, command, REASON) {
                *accepted.entry(format!("{kind} {command:?}")).or_default() += 1;
                differences.extend(crash.compare(&records, input_of(command)));
            }
        }
        for (step, summary) in crash.stored.steps.iter().enumerate() {
            if let Some(record) = operator::redrive(&crash.stored, &summary.operation_id, None) {
                *accepted.entry(format!("{kind} redrive")).or_default() += 1;
                differences
                    .extend(crash.compare(&[record], Input::Redriven { step, reason: None }));
            }
        }
    });
    assert!(differences.is_empty(), "{}", differences.join("\n"));
    println!("{accepted:#?}");
    assert_eq!(accepted.len(), 11, "each command is accepted by the types that support it");
}

#[test]
fn the_comparison_detects_an_abort_that_ignores_the_pivot() {
    let mut detected = 0;
    for_each_crash(|crash| {
        let action = operator::decide(&crash.stored, Command::Abort, REASON);
        if matches!(action, Err(Rejection::PivotInDoubt(_))) {
            let abort = [Record::decision(Decision::Abort, None)];
            detected += usize::from(crash.compare(&abort, input_of(Command::Abort)).is_some());
        }
    });
    assert!(detected > 0);
}

#[test]
fn no_command_changes_a_choreographed_saga() {
    for_each_crash(|crash| {
        let mut stored = crash.stored.clone();
        Arc::make_mut(&mut stored.request).kind = CoordinationType::SagaChoreography;
        for command in COMMANDS {
            let action = operator::decide(&stored, command, REASON);
            assert!(matches!(action, Ok(Action::Nothing) | Err(_)), "{}", crash.name);
        }
    });
}
