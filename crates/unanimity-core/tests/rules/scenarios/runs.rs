//! Runs the scenarios of workflow runs, queues and schedules: commands in, the machine's effects
//! out. The journal accepts each record and responds to each read immediately.
//!
//! For all: `begin`; `resume` replaces the owner; `advance 30s`; `may-suspend`; `outdated` rejects
//! the latest suspension or seal; `sent ok|failed|closed` responds to the outstanding messages.
//!
//! For a run, before `begin`: `child`, `remote`, `joins`; later, `granted`.
//! The function responds with
//! `waits [call NAME] [recorded NAME] [topic go] [timer 30s] [costly]`,
//! `returns`, `raises`, `continues`,
//! `parks`, `interrupted`, `converted` or `resolved`. `done 0` completes a call, and `message`,
//! `abort` and `retry` go to the inbox. Every call has a compensation. A call named `child`,
//! `transaction`, `pivot` or `queued` is just that. A task can also end with `task 0` and
//! `pending`, `interrupted`, `fails` or `bug`.
//!
//! For a queue with one slot: `request RUN [debounce|replace|join]`; `report RUN STAGE`.
//!
//! For a schedule: `define WORKFLOW 10s [skip]`, `pause`, `unpause`, `run-ended`;
//! `workers WORKFLOW` responds with a roster. This process has only the workflow `job`.

use std::fmt::{Debug, Write as _};
use std::sync::Arc;

use unanimity_core::model::ids::{CoordinationId, InstanceId};
use unanimity_core::model::notes::RUN_KEY;
use unanimity_core::model::record::Record;
use unanimity_core::model::request::CoordinationRequest;
use unanimity_core::model::time::Timestamp;
use unanimity_core::model::value::Value;
use unanimity_core::model::workflow::dispatcher::{queue_id, schedule_id};
use unanimity_core::model::workflow::history::{CallKind, Completion, Target};
use unanimity_core::model::workflow::queue::{
    Claim, Declaration, Limits, Notice, QueueSpec, Report, RunOptions, Signature, Stage, Succession,
};
use unanimity_core::model::workflow::run::{Message, MessageBody, RunLog, RunStatus};
use unanimity_core::model::workflow::schedule::{
    Missed, Plan, ScheduleCommand, ScheduleDefinition, Times,
};
use unanimity_core::protocol::workflow::dispatch::{Dispatcher, Roster, Schedule};
use unanimity_core::protocol::workflow::{
    ActivationReply, Command, Delivery, Job, NewCall, Obstacle, Outgoing, Policy, Purpose,
    RunEffect, RunInput, RunMachine, Sent, Settings, Suspension, TaskAnswer, Wait, Workflow,
};
use unanimity_core::protocol::{Assignment, Effect, Input};

use super::two_phase::{Runner, duration, shown_durability, shown_outcome, shown_record};

/// What is added to the numbers of a machine's own rules, to tell them from those of the lifecycle.
pub(crate) const OWN_RULES: u8 = 64;

enum Subject {
    Run(Box<Workflow>),
    Dispatcher(Box<Dispatcher>),
}

/// A running scenario of a run, a queue or a schedule.
#[derive(Default)]
pub(super) struct RunsRunner {
    now: Timestamp,
    /// The id of the queue or the schedule.
    dispatcher: Option<CoordinationId>,
    metadata: Vec<(&'static str, &'static str)>,
    options: RunOptions,
    settings: Settings,
    epoch: u32,
    subject: Option<Subject>,
    log: RunLog,
    /// The number of the latest activation, and the events in it.
    activation: (u64, Vec<Delivery>),
    outgoing: usize,
    applied: [u64; 3],
    output: String,
}

fn id(text: &str) -> CoordinationId {
    CoordinationId::new(text).expect("a short id")
}

fn instance() -> InstanceId {
    InstanceId::new("n1").expect("a valid name")
}

fn roster_with(workflow: &str) -> Arc<Roster> {
    let workflows = vec![Signature { name: workflow.into(), ..Signature::default() }];
    let workers = [(instance(), Declaration { workflows, ..Declaration::default() })].into();
    Arc::new(Roster { alive: [instance()].into(), workers, ..Roster::default() })
}

fn policy(name: &str) -> Arc<Policy> {
    let target = Target {
        name: name.into(),
        kind: CallKind::parse(name).unwrap_or(CallKind::Step),
        is_pivot: name == "pivot",
        is_compensable: name != "pivot",
        ..Target::default()
    };
    let limits = Limits { max_running: Some(1), ..Limits::default() };
    let queue = (name == "queued").then(|| QueueSpec { name: "q".into(), limits });
    Arc::new(Policy { queue, max_retries: Some(1), ..Policy::default_for(Arc::new(target)) })
}

fn answer_of(word: &str) -> TaskAnswer {
    let message = "it failed".to_owned();
    match word {
        "pending" => TaskAnswer::Pending,
        "interrupted" => TaskAnswer::Interrupted,
        "fails" => TaskAnswer::Failed {
            error: Value::Null,
            summary: message.clone(),
            message,
            is_outage: false,
            is_in_doubt: false,
            policy: None,
        },
        "bug" => TaskAnswer::NeedsCode {
            message,
            is_bug: true,
            traceback: None,
            obstacle: Obstacle::Code,
        },
        _ => panic!("there is no answer {word}"),
    }
}

/// The name of an enum's variant.
fn variant(value: &impl Debug) -> String {
    format!("{value:?}").chars().take_while(char::is_ascii_alphabetic).collect()
}

fn listed(items: impl Iterator<Item = String>) -> String {
    items.collect::<Vec<_>>().join(", ")
}

impl RunsRunner {
    pub(super) fn queue() -> Self {
        Self { dispatcher: Some(queue_id("q")), ..Self::default() }
    }

    pub(super) fn schedule() -> Self {
        Self { dispatcher: Some(schedule_id("s")), ..Self::default() }
    }

    fn execute(&mut self, words: &[&str]) {
        match words {
            ["child"] => self.metadata.push((RUN_KEY, "parent")),
            ["remote"] => self.options.is_remote = true,
            ["joins"] => {
                self.options.succession = Some(Succession { joins: true, ..Succession::default() });
            }
            ["begin"] => self.own(Input::Started),
            ["resume"] => self.own(Input::Resumed),
            ["may-suspend"] => {
                self.machine().allow_suspension(Suspension::Always);
                self.step(Input::TimeReached);
            }
            ["advance", time] => self.advance(self.now + duration(time)),
            ["outdated"] => self.step(Input::Run(RunInput::Outdated)),
            ["sent", result] => {
                let result = match *result {
                    "ok" => Sent::Recorded,
                    "closed" => Sent::Closed,
                    _ => Sent::Failed,
                };
                self.step(Input::Run(RunInput::Sent(vec![result; self.outgoing])));
            }
            ["done", call] => {
                let done = TaskAnswer::Completed(Completion::Returned(Value::Null), None);
                self.step(Input::Run(RunInput::Answered(call.parse().expect("a number"), done)));
            }
            ["task", call, answer] => {
                let call = call.parse().expect("a number");
                self.step(Input::Run(RunInput::Answered(call, answer_of(answer))));
            }
            ["workers", workflow] => {
                self.step(Input::Run(RunInput::FoundWorkers(Some(roster_with(workflow)))));
            }
            _ => match self.reply_of(words) {
                Some(reply) => self.step(Input::Run(RunInput::Replied(self.activation.0, reply))),
                None => self.send(self.message_of(words)),
            },
        }
    }

    fn reply_of(&self, words: &[&str]) -> Option<ActivationReply> {
        let delivered = |event: &Delivery| Command::Delivered(event.clone(), self.now);
        let (mut commands, unread) =
            (self.activation.1.iter().map(delivered).collect::<Vec<_>>(), Vec::new());
        Some(match words {
            ["waits", rest @ ..] => {
                let mut wait = Wait { is_costly: rest.contains(&"costly"), ..Wait::default() };
                for pair in rest.chunks(2) {
                    match *pair {
                        ["call", name] => commands.push(Command::Schedule(NewCall::new(
                            name.into(),
                            policy(name),
                            Arc::default(),
                        ))),
                        ["recorded", name] => {
                            commands.push(Command::Resume(name.into(), policy(name)));
                        }
                        ["topic", topic] => {
                            commands.push(Command::Patch(
                                format!("unanimity.receive 1 1/0 {topic}").into(),
                            ));
                        }
                        ["timer", time] => wait.timer = Some(self.now + duration(time)),
                        _ => assert_eq!(pair, ["costly"]),
                    }
                }
                ActivationReply::Waiting(commands, wait)
            }
            [end @ ("returns" | "raises")] => {
                let (error, message) = (Value::Null, "it failed".to_owned());
                let completion = match *end {
                    "returns" => Completion::Returned(Value::Null),
                    _ => Completion::Raised { error, message, had_no_effect: false },
                };
                ActivationReply::Finished { commands, completion, is_expected: false, unread }
            }
            ["continues"] => {
                ActivationReply::Continued { commands, arguments: Value::Null, unread }
            }
            ["parks"] => {
                let message = "it has a bug".to_owned();
                ActivationReply::Parked { message, is_bug: true, traceback: None }
            }
            ["interrupted"] => ActivationReply::Interrupted,
            ["converted"] => ActivationReply::Converted(Vec::new(), 0),
            ["resolved"] => ActivationReply::Resolved(Arc::default()),
            _ => return None,
        })
    }

    fn message_of(&self, words: &[&str]) -> MessageBody {
        let report = |run: &str, stage, claim| {
            let limits = Limits { max_running: Some(1), ..Limits::default() };
            let (ticket, declared_by) = ((id(run), 0), Some(instance()));
            MessageBody::Report(Box::new(Report { ticket, stage, claim, limits, declared_by }))
        };
        MessageBody::Schedule(match *words {
            ["message"] => return MessageBody::Value { topic: "go".into(), value: Value::Null },
            ["granted"] => {
                let notice = Notice::Granted { is_rated: false };
                return MessageBody::Notice { queue: "q".into(), ticket: 0, notice };
            }
            ["abort"] => return MessageBody::Abort { reason: "aborted on request".to_owned() },
            ["retry"] => return MessageBody::Retry { call: None, reason: None },
            ["request", run, ref how @ ..] => {
                let succession = how.first().map(|how| Succession {
                    debounce: (*how == "debounce").then_some(1_000_000),
                    debounce_max: None,
                    replaces: *how == "replace",
                    joins: *how == "join",
                });
                let claim = Claim { key: "k".into(), at: self.now, succession, ..Claim::default() };
                return report(run, Stage::Requested, Some(claim));
            }
            ["report", run, stage] => {
                return report(run, serde_json::from_value(stage.into()).expect("a stage"), None);
            }
            ["define", workflow, interval, ref how @ ..] => {
                let times = Times::Every((Timestamp(0) + duration(interval)).0);
                let missed = if how == ["skip"] { Missed::None } else { Missed::Last };
                let plan = Plan {
                    id: "s".into(),
                    workflow: workflow.into(),
                    time_parameter: None,
                    times,
                    missed,
                };
                let (arguments, metadata) = (Value::Map(Vec::new()), Value::Map(Vec::new()));
                ScheduleCommand::Define(Arc::new(ScheduleDefinition { plan, arguments, metadata }))
            }
            ["pause"] => ScheduleCommand::Pause,
            ["unpause"] => ScheduleCommand::Resume,
            ["run-ended"] => {
                let run = Schedule::of(&self.log).state().last_run.clone();
                ScheduleCommand::RunEnded(run.expect("it has started a run"))
            }
            _ => panic!("there is no command {words:?}"),
        })
    }

    fn send(&mut self, body: MessageBody) {
        let summary = &mut self.log.summary;
        summary.messages += 1;
        let (id, messages) = (summary.messages.to_string().into(), summary.messages);
        self.log.messages.push(Arc::new(Message { id, sent_at: self.now, body, lender: None }));
        self.step(Input::Run(RunInput::Notified(messages)));
    }

    /// Creates the machine of a new owner, and gives it its first input.
    fn own(&mut self, first: Input) {
        self.epoch += 1;
        let (now, metadata) = (self.now, self.metadata.iter().map(|it| (it.0.into(), it.1.into())));
        let request = match &self.dispatcher {
            Some(id) => CoordinationRequest::of_dispatcher(id, now),
            None => CoordinationRequest::of_run(
                id("parent//0"),
                ("job", Value::Null),
                metadata.collect(),
                now,
            ),
        };
        let request = Arc::new(request.expect("the names are valid"));
        let assignment =
            Assignment { request, owner: instance(), epoch: self.epoch, locks: Arc::default() };
        self.subject = Some(if self.dispatcher.is_some() {
            Subject::Dispatcher(Box::new(Dispatcher::new(
                assignment,
                self.settings,
                roster_with("job"),
                now,
            )))
        } else {
            let machine = match first {
                Input::Started => Workflow::new(assignment, self.settings, 7, now),
                _ => Workflow::from_records(assignment, self.settings, 7, &[]),
            };
            Subject::Run(Box::new(machine.with_options(self.options.clone(), None)))
        });
        self.step(first);
    }

    fn machine(&mut self) -> &mut dyn RunMachine {
        match self.subject.as_mut().expect("the scenario has begun") {
            Subject::Run(machine) => &mut **machine,
            Subject::Dispatcher(machine) => &mut **machine,
        }
    }

    fn advance(&mut self, until: Timestamp) {
        while let Some(at) = self.machine().deadline().filter(|at| *at <= until) {
            self.now = self.now.max(at);
            let _ = writeln!(self.output, "at {:?}", self.now.since(Timestamp(0)));
            self.step(Input::TimeReached);
        }
        self.now = until;
    }

    fn step(&mut self, input: Input) {
        let now = self.now;
        let effects = self.machine().step(now, input).expect("the input is possible");
        let applied = match &self.subject {
            Some(Subject::Run(machine)) => machine.rules_applied().to_vec(),
            Some(Subject::Dispatcher(machine)) => machine.rules_applied().to_vec(),
            None => Vec::new(),
        };
        for (all, new) in self.applied.iter_mut().zip(applied) {
            *all |= new;
        }
        let mut read = None;
        for effect in effects {
            if let Effect::Run(RunEffect::Read { messages_from, with_history }) = effect {
                read = Some((messages_from, with_history));
            } else {
                let line = self.carry_out(effect);
                let _ = writeln!(self.output, "{line}");
            }
        }
        if let Some((first, with_history)) = read {
            let mut log = self.log.clone();
            log.batches.retain(|_| with_history);
            log.messages.drain(..usize::try_from(first).expect("there are few messages"));
            self.step(Input::Run(RunInput::Read(Some(Box::new(log)))));
        }
    }

    /// Executes an effect, and describes it.
    fn carry_out(&mut self, effect: Effect) -> String {
        match effect {
            Effect::Record { record: Record::History { number, entries, status }, durability } => {
                let kinds = listed(entries.iter().map(variant));
                let shown = match self.dispatcher {
                    Some(_) => shown_load(&status),
                    None => format!("[{kinds}] as {}", status.state.as_str()),
                };
                self.log.batches.push(entries);
                (self.log.summary.batches, self.log.summary.status) = (number + 1, status);
                format!("record {shown} ({})", shown_durability(durability))
            }
            Effect::Record { record, durability } => {
                format!("record {} ({})", shown_record(&record), shown_durability(durability))
            }
            Effect::Run(RunEffect::Activate(number, activation)) => {
                let event = |job: &Job| match job {
                    Job::Result { path, .. } => Some(Delivery::Result(path.clone())),
                    Job::Message(message) => Some(Delivery::Message(message.id.clone())),
                    Job::Time => Some(Delivery::Time),
                    _ => None,
                };
                self.activation = (number, activation.jobs.iter().filter_map(event).collect());
                format!("activate: {}", listed(activation.jobs.iter().map(variant)))
            }
            Effect::Run(RunEffect::Work(task)) if task.purpose != Purpose::Attempt => {
                format!("call {}: {}", task.call, variant(&task.purpose).to_lowercase())
            }
            Effect::Run(RunEffect::Work(task)) => {
                let what = if task.compensation.is_some() { "the compensation of " } else { "" };
                format!(
                    "call {}: attempt {} of {what}{}",
                    task.call, task.attempt, task.target.name
                )
            }
            Effect::Run(RunEffect::Send(outgoing)) => {
                self.outgoing = outgoing.len();
                format!("send {}", listed(outgoing.iter().map(shown_outgoing)))
            }
            Effect::Run(other) => variant(&other).to_lowercase(),
            Effect::Finish(outcome) => format!("finish {}", shown_outcome(&outcome)),
            Effect::Publish(event) => format!("publish {}", event.name()),
            other => variant(&other).to_lowercase(),
        }
    }
}

fn shown_load(status: &RunStatus) -> String {
    match (&status.load, status.due) {
        (Some(load), _) => format!("{} waiting, {} running", load.waiting, load.running),
        (None, Some(due)) => format!("next time {:?}", due.since(Timestamp(0))),
        (None, None) => "no next time".to_owned(),
    }
}

fn shown_outgoing(outgoing: &Outgoing) -> String {
    match outgoing {
        Outgoing::Start(request) => format!("the start of {}", request.id),
        Outgoing::Message(to, message) => match &message.body {
            MessageBody::Notice { notice, .. } => format!("{} to {to}", variant(notice)),
            other => format!("{} to {to}", variant(other)),
        },
    }
}

impl Runner for RunsRunner {
    fn run(&mut self, command: &str) -> String {
        self.execute(&command.split_whitespace().collect::<Vec<_>>());
        let output = std::mem::take(&mut self.output);
        if output.is_empty() { "nothing\n".to_owned() } else { output }
    }

    fn rules(&self) -> Vec<u8> {
        let is_applied =
            |it: &u8| self.applied[usize::from(it / OWN_RULES)] & (1 << (it % OWN_RULES)) != 0;
        (0..3 * OWN_RULES).filter(is_applied).collect()
    }
}
