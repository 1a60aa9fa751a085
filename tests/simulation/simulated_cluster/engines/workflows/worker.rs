//! The worker of one process. It keeps the duties of `crate::protocol::workflow`, unless a flaw is
//! planted.
//!
//! An attempt takes effect when it starts, and is answered later, so a crash may lose its response.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::super::log::EPOCH;
use super::super::network::Host;
use super::super::process::{Adapters, JournalWrapper};
use super::super::protocols::WrappedJournal;
use super::checks::is_compensation_in;
use super::function::Function;
use super::program::{Declaration, Fate, request};
use super::{CallFacts, Flaw, WORKFLOW, Workflows};
use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::engine::EngineError;
use crate::model::ids::{ClusterId, CoordinationId, StoreName};
use crate::model::outcome::{Acknowledgement, Vote};
use crate::model::request::CoordinationType;
use crate::model::value::{Text, Value};
use crate::model::workflow::history::{CallKind, CallNumber, Completion};
use crate::model::workflow::run::MessageBody;
use crate::participants::workflows::{DrivenRun, WorkflowWorker};
use crate::participants::{Abilities, DeliveryCall, Participant, ParticipantError, PrepareCall};
use crate::protocol::workflow::{
    Activation, ActivationReply, Command, Delivery, Job, Purpose, Task, TaskAnswer,
};

/// The message of an error that may be retried.
pub(super) const ERROR: &str = "the service has failed";

#[derive(Default)]
struct Running {
    functions: BTreeMap<u64, Function>,
    /// The unanswered tasks that can be interrupted, each with a unique number.
    tasks: BTreeMap<(u64, CallNumber), (u64, Reply<TaskAnswer>)>,
    released: BTreeSet<u64>,
}

struct Worker {
    workflows: Arc<Workflows>,
    host: Arc<Host>,
    running: Arc<Mutex<Running>>,
}

impl Workflows {
    /// Adds the workflow to the adapters of a process.
    pub(in super::super) fn connect(
        self: &Arc<Self>,
        host: &Arc<Host>,
        mut adapters: Adapters,
    ) -> Adapters {
        let stores = super::jobs::stores(self, host).unwrap_or_else(|| {
            let (workflows, host) = (Arc::clone(self), Arc::clone(host));
            let worker = Worker { workflows, host, running: Arc::default() };
            vec![(StoreName::new(WORKFLOW).unwrap(), Arc::new(Store(worker)), true)]
        });
        adapters.stores.extend(stores);
        let (cluster, syncs) = (Arc::clone(&self.cluster), !self.has(Flaw::NoSync));
        let wrap: JournalWrapper =
            Box::new(move |inner| Arc::new(WrappedJournal::on_disk(inner, cluster, syncs)));
        Adapters { wrap_journal: self.has_disk.is_on().then_some(wrap), ..adapters }
    }

    /// Whether something fails at random, with this share of the run's failure rate.
    pub(super) fn fails(&self, percent: usize) -> bool {
        let failures = self.state().failures;
        self.network.below(10_000) < failures * percent
    }
}

/// The result of a call. Some are large enough to be shared.
fn result_of(task: &Task) -> TaskAnswer {
    let text = task.id.as_str().repeat(if task.call % 4 == 1 { 100 } else { 1 });
    TaskAnswer::Completed(Completion::Returned(text.as_str().into()), None)
}

pub(super) fn failure(is_outage: bool) -> TaskAnswer {
    let (message, summary) = (ERROR.to_owned(), ERROR.to_owned());
    TaskAnswer::Failed {
        error: Value::Null,
        message,
        summary,
        is_outage,
        is_in_doubt: false,
        policy: None,
    }
}

fn stopped() -> TaskAnswer {
    TaskAnswer::Completed(
        Completion::Stopped { message: "it was stopped".to_owned(), cause: None },
        None,
    )
}

impl Worker {
    fn run_function(&self, run: &DrivenRun, activation: &Activation) -> Result<Function, String> {
        let start = || Function::start(self.workflows.program(&run.request.id), &run.request);
        let mut function = lock(&self.running).functions.remove(&run.token);
        for job in &activation.jobs {
            match (job, &mut function) {
                (Job::Start, _) => function = Some(start()),
                (Job::Replay(history), _) => {
                    self.workflows.network.count("replays");
                    function = Some(start().replay(history)?);
                }
                (job, Some(function)) => function.deliver(job, activation.now),
                (_, None) => break,
            }
        }
        function.ok_or_else(|| "a function was activated without a replay".to_owned())
    }

    fn reply_to(&self, run: &DrivenRun, activation: &Activation) -> ActivationReply {
        let workflows = &self.workflows;
        if matches!(activation.jobs[..], [Job::Convert]) {
            return ActivationReply::Converted(Vec::new(), 0);
        }
        let mut function = match self.run_function(run, activation) {
            Ok(function) => function,
            Err(invariant) => {
                workflows.network.fail(format!("{invariant}: {}", run.request.id));
                return ActivationReply::Interrupted;
            }
        };
        if workflows.fails(15) {
            workflows.network.count("dropped functions");
            return ActivationReply::Interrupted;
        }
        if workflows.fails(3) {
            workflows.network.count("parked functions");
            return ActivationReply::Parked {
                message: "other code".to_owned(),
                is_bug: false,
                traceback: None,
            };
        }
        let mut reply = function.reply();
        lock(&self.running).functions.insert(run.token, function);
        self.distort(&mut reply);
        reply
    }

    fn distort(&self, reply: &mut ActivationReply) {
        match (self.workflows.state().flaw, reply) {
            (Some(Flaw::DeliveryNotReported), ActivationReply::Waiting(commands, _)) => {
                commands.retain(|it| !matches!(it, Command::Delivered(Delivery::Message(_), _)));
            }
            (Some(Flaw::UnreadNotReported), ActivationReply::Finished { unread, .. }) => {
                unread.clear();
            }
            (Some(Flaw::ExtraRetries), ActivationReply::Waiting(commands, _)) => {
                for command in commands {
                    if let Command::Schedule(call) = command {
                        Arc::make_mut(&mut call.policy).max_retries = Some(9);
                    }
                }
            }
            _ => {}
        }
    }

    /// Works on a step, a transaction or a compensation.
    fn perform(&self, run: &CoordinationId, task: &Task, declaration: &Declaration) -> TaskAnswer {
        let (workflows, network) = (&self.workflows, &self.workflows.network);
        let change = |change: fn(&mut CallFacts)| {
            workflows.with_run(run, |run| {
                let facts = run.calls.entry(task.path.clone()).or_default();
                change(facts);
                *facts
            })
        };
        let is_step = declaration.kind == CallKind::Step;
        let is_compensation = task.compensation.is_some();
        let is_original =
            |number| workflows.row(run).is_some_and(|it| !is_compensation_in(&it, number));
        // A pivot that is in doubt is redriven until it succeeds.
        let is_repaired = declaration.is_pivot && task.attempt > 20;
        let facts = change(|_| {});
        let is_done = if is_original(task.call) { facts.has_effect } else { facts.is_undone };
        match (task.purpose, declaration.fate) {
            (Purpose::Isolate, _) => TaskAnswer::Pending,
            _ if is_done && !is_step => result_of(task),
            (Purpose::Inspect, _) => TaskAnswer::Pending,
            (Purpose::Stop | Purpose::Abort, _) => stopped(),
            // The journal rejects the transactions of a replaced owner.
            _ if !is_step && !workflows.is_owner(run, &self.host.instance) => {
                TaskAnswer::Interrupted
            }
            (_, Fate::IsRefused) if !is_compensation => {
                let (error, message) = (Value::Null, "it was refused".to_owned());
                TaskAnswer::Completed(
                    Completion::Raised { error, message, had_no_effect: true },
                    None,
                )
            }
            (_, fate)
                if fate == Fate::Fails && !is_compensation && !is_repaired
                    || workflows.fails(70) =>
            {
                network.count("errors");
                if is_step && !is_compensation {
                    change(|facts| facts.has_effect = true);
                }
                failure(false)
            }
            _ if workflows.fails(35) => {
                network.count("outages of services");
                failure(true)
            }
            _ if workflows.fails(25) => {
                network.count("requested retries");
                TaskAnswer::RetryAfter(Duration::from_millis(network.pick(&[0, 300, 4_000])))
            }
            _ => {
                if !is_compensation {
                    change(|facts| facts.has_effect = true);
                } else if !workflows.has(Flaw::CompensationSkipped) {
                    network.count("compensations");
                    change(|facts| facts.is_undone = true);
                }
                if workflows.fails(15) { TaskAnswer::Interrupted } else { result_of(task) }
            }
        }
    }

    /// Starts or stops a child through this process's engine.
    fn delegate(&self, run: DrivenRun, task: Task, reply: Reply<TaskAnswer>) {
        let (workflows, running) = (Arc::clone(&self.workflows), Arc::clone(&self.running));
        let program = workflows.program(&run.request.id).declaration(&task.path).child.clone();
        workflows.register(&task.id, || program.unwrap());
        let call = move |engine: &crate::engine::Coordinator| {
            let is_released = lock(&running).released.contains(&run.token);
            let reason = "its parent has stopped waiting".to_owned();
            let body = match task.purpose {
                _ if is_released => return,
                Purpose::Stop => MessageBody::cancel(reason),
                Purpose::Abort => MessageBody::Cancel { reason, is_abort: true, is_timeout: false },
                _ => {
                    workflows.network.count("children");
                    let began = (0, EPOCH + workflows.network.now());
                    let parts = request(&task.id, began, Some(&run.request.id));
                    let parts = super::reruns::inheriting(parts, task.inheritance.as_deref());
                    let started = move |_| match workflows.row(&task.id) {
                        Some(_) => TaskAnswer::Pending,
                        None => TaskAnswer::Interrupted,
                    };
                    return engine.coordinate(parts, None, reply.from_answer(started));
                }
            };
            workflows.network.count("stopped children");
            let sent = |sent: Result<bool, EngineError>| match sent {
                Ok(_) => TaskAnswer::Pending,
                Err(EngineError::NotFound { .. }) => stopped(),
                Err(_) => TaskAnswer::Interrupted,
            };
            engine.send(task.id, "cancel".into(), body, reply.from_answer(sent));
        };
        self.workflows.state().engine_calls.push((self.host.instance.clone(), Box::new(call)));
    }
}

impl WorkflowWorker for Worker {
    fn code(&self) -> Text {
        "v1".into()
    }

    fn activate(&self, run: DrivenRun, activation: Activation, reply: Reply<ActivationReply>) {
        let network = &self.workflows.network;
        if self.host.is_dead.is_on() {
            return;
        }
        let answer = self.reply_to(&run, &activation);
        network.note(|| {
            let is_finished = matches!(answer, ActivationReply::Finished { .. });
            let (who, id, jobs) = (&self.host.instance, &run.request.id, activation.jobs.len());
            format!("{who} activates {id} with {jobs} jobs; finished: {is_finished}")
        });
        self.host.inbox.add(network.arrival(), move || reply.send(answer));
    }

    fn work(&self, run: DrivenRun, task: Task, reply: Reply<TaskAnswer>) {
        let (workflows, network) = (&self.workflows, &self.workflows.network);
        let (id, instance) = (&run.request.id, &self.host.instance);
        if self.host.is_dead.is_on() {
            return;
        }
        let what = format!("{:?} {} ({}) from {instance}", task.purpose, task.id, task.path);
        network.note(|| what.clone());
        if task.call == crate::model::workflow::history::FUNCTION {
            return self.host.inbox.add(network.arrival(), move || reply.send(TaskAnswer::Pending));
        }
        if let Err(invariant) = workflows.check_task(id, &task, instance) {
            network.fail(format!("{invariant}: {what}"));
        }
        let program = workflows.program(id);
        let declaration = program.declaration(&task.path);
        if declaration.kind == CallKind::Child {
            return self.delegate(run, task, reply);
        }
        let answer = self.perform(id, &task, declaration);
        let (key, number) = ((run.token, task.call), network.next_call());
        let earlier = lock(&self.running).tasks.insert(key, (number, reply));
        if earlier.is_some() {
            network.fail(format!("a call has two tasks: {what}"));
        }
        let is_slow = declaration.is_slow && task.purpose == Purpose::Attempt;
        let at = if is_slow { network.after(1_000, 3_000) } else { network.arrival() };
        let running = Arc::clone(&self.running);
        self.host.inbox.add(at, move || {
            let mut running = lock(&running);
            let is_current = running.tasks.get(&key).is_some_and(|(it, _)| *it == number);
            let task = if is_current { running.tasks.remove(&key) } else { None };
            drop(running);
            if let Some((_, reply)) = task {
                reply.send(answer);
            }
        });
    }

    fn end_isolation(&self, _: u64, _: CallNumber) {}

    fn interrupt(&self, token: u64, call: CallNumber) {
        let network = &self.workflows.network;
        network.count("interruptions");
        // Some calls cannot be interrupted.
        if network.chance(70) {
            let task = lock(&self.running).tasks.remove(&(token, call));
            self.host.inbox.add(network.arrival(), move || drop(task));
        }
    }

    fn evict(&self, token: u64) {
        lock(&self.running).functions.remove(&token);
    }

    fn release(&self, token: u64) {
        self.evict(token);
        lock(&self.running).released.insert(token);
    }
}

/// The participant of a workflow.
pub(super) struct Store<W>(pub(super) W);

impl<W: WorkflowWorker + 'static> Participant for Store<W> {
    fn abilities(&self) -> Abilities {
        Abilities::default()
    }

    fn missing_for(&self, _: CoordinationType) -> Option<&'static str> {
        None
    }

    fn attach(&self, _: &ClusterId, _: &StoreName) -> Result<(), ParticipantError> {
        Ok(())
    }

    fn prepare(&self, _: PrepareCall, _: Reply<Vote>) {
        unreachable!("a workflow takes part in no transaction");
    }

    fn commit(&self, _: DeliveryCall, _: Reply<Acknowledgement>) {
        unreachable!("a workflow takes part in no transaction");
    }

    fn abort(&self, _: DeliveryCall, _: Reply<Acknowledgement>) {
        unreachable!("a workflow takes part in no transaction");
    }

    fn workflow_worker(&self) -> Option<&dyn WorkflowWorker> {
        Some(&self.0)
    }

    fn list_prepared(&self, reply: Reply<Result<Vec<CoordinationId>, ParticipantError>>) {
        reply.send(Ok(Vec::new()));
    }
}
