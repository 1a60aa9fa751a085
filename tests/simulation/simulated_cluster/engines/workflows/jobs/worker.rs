//! The worker for jobs. An attempt publishes a unique number when it starts and when it ends, and
//! returns that number. It cannot be interrupted.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use super::super::super::log::EPOCH;
use super::super::super::network::Host;
use super::super::worker::{Store, failure};
use super::super::{Flaw, Workflows};
use super::clients::request_of;
use super::function::Function;
use super::{Jobs, STORE};
use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::engine::{Coordinator, NamedStore};
use crate::model::ids::StoreName;
use crate::model::value::Text;
use crate::model::workflow::dispatcher::OTHER_WORKFLOWS;
use crate::model::workflow::history::{CallKind, CallNumber, Completion};
use crate::model::workflow::queue::{QueueSpec, RunOptions};
use crate::participants::workflows::{DrivenRun, WorkflowWorker};
use crate::protocol::workflow::{
    Activation, ActivationReply, Command, History, Job, Purpose, Task, TaskAnswer,
};

pub(super) const TOKENS: &str = "tokens";

struct Worker {
    workflows: Arc<Workflows>,
    jobs: Arc<Jobs>,
    host: Arc<Host>,
    has_code: bool,
    functions: Mutex<BTreeMap<u64, Function>>,
}

/// The workflows for a process, if the simulation has jobs.
pub(in super::super) fn stores(
    workflows: &Arc<Workflows>,
    host: &Arc<Host>,
) -> Option<Vec<NamedStore>> {
    let jobs = workflows.state().jobs.clone()?;
    let store = |name| -> NamedStore {
        let (workflows, jobs, host) = (Arc::clone(workflows), Arc::clone(&jobs), Arc::clone(host));
        let worker =
            Worker { workflows, jobs, host, has_code: name == STORE, functions: Mutex::default() };
        (StoreName::new(name).unwrap(), Arc::new(Store(worker)), true)
    };
    let (percent, producers) = &mut lock(&jobs.observed).producers;
    if workflows.network.chance(*percent) {
        workflows.network.count("producers");
        producers.insert(host.instance.clone());
        return Some(vec![store(OTHER_WORKFLOWS)]);
    }
    Some(vec![store(OTHER_WORKFLOWS), store(STORE)])
}

impl Worker {
    fn reply_to(&self, run: &DrivenRun, activation: &Activation) -> ActivationReply {
        let call =
            |history: &History| Function::new(&run.request, self.jobs.steps.clone(), history);
        let mut function = lock(&self.functions).remove(&run.token);
        for job in &activation.jobs {
            match job {
                Job::Convert => return ActivationReply::Converted(Vec::new(), 0),
                _ if !self.has_code => panic!("{} is activated without its code", run.request.id),
                Job::Resolve => {
                    self.workflows.network.count("remote starts");
                    let options =
                        self.jobs.options_of(&run.request.id, run.request.run_options().unwrap());
                    return ActivationReply::Resolved(Arc::new(options));
                }
                Job::Start => function = Some(call(&History::default())),
                Job::Replay(history) => function = Some(call(history)),
                job => function.as_mut().unwrap().deliver(job, activation.now),
            }
        }
        if self.workflows.fails(15) {
            return ActivationReply::Interrupted;
        }
        if self.workflows.fails(3) {
            return ActivationReply::Parked {
                message: "other code".to_owned(),
                is_bug: false,
                traceback: None,
            };
        }
        let reply = lock(&self.functions).entry(run.token).or_insert(function.unwrap()).reply();
        if matches!(&reply, ActivationReply::Continued { unread, .. } if !unread.is_empty()) {
            self.workflows.network.count("carried messages");
        }
        reply
    }

    fn distort(&self, reply: &mut ActivationReply) {
        match (self.workflows.state().flaw, reply) {
            (Some(Flaw::StepNotQueued), ActivationReply::Waiting(commands, _)) => {
                for command in commands {
                    if let Command::Schedule(call) = command {
                        Arc::make_mut(&mut call.policy).queue = None;
                    }
                }
            }
            (Some(Flaw::PublishedTwice), ActivationReply::Waiting(commands, _)) => {
                let copy = |command: &Command| match command {
                    Command::Publish(stream, value) => {
                        Some(Command::Publish(stream.clone(), value.clone()))
                    }
                    _ => None,
                };
                let copies: Vec<_> = commands.iter().filter_map(copy).collect();
                commands.extend(copies);
            }
            (Some(Flaw::KeyForgotten), ActivationReply::Resolved(options)) => {
                Arc::make_mut(options).key = Text::default();
            }
            _ => {}
        }
    }

    fn start_child(&self, parent: &DrivenRun, task: &Task, reply: Reply<TaskAnswer>) {
        let (workflows, id) = (Arc::clone(&self.workflows), task.id.clone());
        workflows.network.count("queued children");
        let options = self.jobs.options_of(&id, RunOptions::default());
        let parts =
            request_of(&id, EPOCH + workflows.network.now(), &options, Some(&parent.request.id));
        let started =
            move |_| workflows.row(&id).map_or(TaskAnswer::Interrupted, |_| TaskAnswer::Pending);
        let start =
            |engine: &Coordinator| engine.coordinate(parts, None, reply.from_answer(started));
        self.workflows.state().engine_calls.push((self.host.instance.clone(), Box::new(start)));
    }
}

impl WorkflowWorker for Worker {
    fn code(&self) -> Text {
        "v1".into()
    }

    fn queue(&self) -> Option<&QueueSpec> {
        self.has_code.then_some(&self.jobs.runs)
    }

    fn step_queues(&self) -> &[QueueSpec] {
        std::slice::from_ref(&self.jobs.steps)
    }

    fn activate(&self, run: DrivenRun, activation: Activation, reply: Reply<ActivationReply>) {
        if !self.host.is_dead.is_on() {
            let mut answer = self.reply_to(&run, &activation);
            self.distort(&mut answer);
            self.host.inbox.add(self.workflows.network.arrival(), move || reply.send(answer));
        }
    }

    fn work(&self, run: DrivenRun, task: Task, reply: Reply<TaskAnswer>) {
        let (workflows, network) = (&self.workflows, &self.workflows.network);
        let (host, jobs, token) = (Arc::clone(&self.host), Arc::clone(&self.jobs), run.token);
        if host.is_dead.is_on() {
            return;
        }
        if task.purpose != Purpose::Attempt {
            return host.inbox.add(network.arrival(), move || reply.send(TaskAnswer::Pending));
        }
        assert!(self.has_code, "{} is attempted without its code", task.id);
        if task.target.kind == CallKind::Child {
            return self.start_child(&run, &task, reply);
        }
        network.note(|| format!("{} attempts {}", host.instance, task.id));
        if let Err(invariant) = jobs.check_attempt(workflows, &host.instance, &run, &task) {
            network.fail(format!("{invariant}: {}", task.id));
        }
        let number = i64::try_from(network.next_call()).unwrap();
        let answer = if task.compensation.is_none() && workflows.fails(60) {
            failure(network.chance(50))
        } else {
            TaskAnswer::Completed(Completion::Returned(number.into()), None)
        };
        let (end, attempt) = (network.after(10, 400), (task.call, task.attempt));
        let perform = move |engine: &Coordinator| {
            if task.is_rated {
                engine.attempt_began(token, task.call);
            }
            engine.publish(token, attempt, TOKENS.into(), number.into());
            let (engine, key) = (engine.clone(), (host.instance.clone(), token, task.call));
            host.inbox.add(end, move || {
                engine.publish(token, attempt, TOKENS.into(), number.into());
                lock(&jobs.observed).attempts.remove(&key);
                reply.send(answer);
            });
        };
        workflows.state().engine_calls.push((self.host.instance.clone(), Box::new(perform)));
    }

    fn interrupt(&self, _: u64, _: CallNumber) {}

    fn end_isolation(&self, _: u64, _: CallNumber) {}

    fn evict(&self, token: u64) {
        lock(&self.functions).remove(&token);
    }

    fn release(&self, token: u64) {
        self.evict(token);
        let attempts = &mut lock(&self.jobs.observed).attempts;
        attempts.retain(|(instance, run, _), _| (instance, *run) != (&self.host.instance, token));
    }
}
