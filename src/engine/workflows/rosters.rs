//! Registers this process's workflows, and reads which workflows the live processes have.
//!
//! Only a process with the store [`OTHER_WORKFLOWS`] takes part. Invariant: the registry is read
//! before the live instances, so an instance that a roster lacks was dead or had not registered.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed;
use crate::journal::runs::RunQuery;
use crate::journal::{Append, Durability, JournalError};
use crate::model::ids::InstanceId;
use crate::model::time::Timestamp;
use crate::model::value::Text;
use crate::model::workflow::dispatcher::{OTHER_WORKFLOWS, REGISTRY, queue_id, workflow_of};
use crate::model::workflow::queue::{Declaration, KeyParameter, Signature};
use crate::model::workflow::run::{Message as RunMessage, MessageBody, RunLog};
use crate::protocol::workflow::dispatch::Roster;

use super::messages::append_of;
use crate::engine::Coordinator;
use crate::engine::core::Core;
use crate::engine::error::{EngineError, EngineReply};

/// How often a workflow without a process is logged.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Startup waits for the registration this many times, for this long.
const REGISTRATION_WAIT: (u32, Duration) = (500, Duration::from_millis(2));

type RosterReply = EngineReply<Arc<Roster>>;

#[derive(Default)]
pub(crate) struct Rosters {
    own: OnceLock<Arc<Roster>>,
    latest: Mutex<Option<Arc<Roster>>>,
    /// The callers that share the next read. `None` unless a read is in progress.
    waiting: Mutex<Option<Vec<RosterReply>>>,
    warned_at: Mutex<BTreeMap<Text, Timestamp>>,
    is_registering: AtomicBool,
    /// Whether another process executed workflows when the roster was last read.
    pub(crate) has_peers: AtomicBool,
}

impl Rosters {
    pub(crate) fn latest(&self) -> Option<Arc<Roster>> {
        lock(&self.latest).clone()
    }
}

impl Core {
    /// Whether this process can manage runs whose code it lacks.
    pub(crate) fn manages_runs(&self) -> bool {
        self.ports.stores.iter().any(|(name, ..)| name.as_str() == OTHER_WORKFLOWS)
    }

    /// Whether other processes can share the runs. A journal in memory has none.
    pub(crate) fn shares_runs(&self) -> bool {
        self.manages_runs() && self.are_runs_enabled() && self.ports.journal.keeps_sleepers()
    }

    /// The roster with only this process.
    pub(crate) fn own_roster(&self) -> &Arc<Roster> {
        self.rosters.own.get_or_init(|| {
            let own = self.ports.journal.instance();
            let workflows = self.own_workers().map(|(store, worker)| Signature {
                name: workflow_of(store).unwrap_or(store.as_str()).into(),
                required: worker.required().to_vec(),
                code: worker.code(),
                keyed_queue: Some(worker.keyed_queue().cloned().unwrap_or_default()),
                key: Some(worker.key_parameter())
                    .filter(|it| !it.is_empty())
                    .map(|name| KeyParameter { name, position: worker.key_position() }),
            });
            let declared = Declaration { workflows: workflows.collect(), ..Declaration::default() };
            let workers =
                self.has_workflows().then(|| (own.clone(), declared)).into_iter().collect();
            let (alive, has_unlisted) = ([own.clone()].into(), !self.manages_runs());
            Arc::new(Roster { alive, workers, has_unlisted, ..Roster::default() })
        })
    }

    fn tell_registry(&self, instance: InstanceId, declaration: Declaration) {
        // After an error, `attendance` finds the registry incomplete, and tries again.
        let reply = self.reply(|core, _: Result<bool, EngineError>| {
            core.rosters.is_registering.store(false, Ordering::SeqCst);
        });
        let body = MessageBody::Declare(instance, declaration);
        self.send(queue_id(REGISTRY), Text::default(), body, reply);
    }

    /// Tells other processes which workflows this one executes.
    pub(crate) fn register(&self) {
        let own = self.own_roster().workers.first_key_value().filter(|_| self.shares_runs());
        if let Some((instance, declaration)) = own.filter(|_| self.is_backlog_placed()) {
            let is_closing = self.is_closing.load(Ordering::SeqCst);
            self.rosters.is_registering.store(true, Ordering::SeqCst);
            self.tell_registry(instance.clone(), Declaration { is_closing, ..declaration.clone() });
        }
    }

    /// Removes this process from the registry, if closing the journal would not show that it is
    /// gone. The engine has stopped, so the message goes directly to the journal.
    pub(crate) fn deregister(&self) {
        let journal = &self.ports.journal;
        if journal.instance_outlives_close() && self.shares_runs() && self.has_workflows() {
            let body = MessageBody::Declare(journal.instance().clone(), Declaration::default());
            let message =
                RunMessage { id: Text::default(), sent_at: self.run_time(), body, lender: None };
            let append = append_of(queue_id(REGISTRY), self.clock.now(), Arc::new(message));
            journal.append(&mut vec![Append { durability: Durability::Lazy, ..append }]);
        }
    }

    /// Delays a reply briefly, so that a process that has started is on the roster.
    pub(crate) fn once_registered<T: Send + 'static>(
        &self,
        reply: EngineReply<T>,
    ) -> EngineReply<T> {
        let this = self.this.clone();
        Reply::new(move |answer| {
            let is_registering =
                |core: &Arc<Self>| core.rosters.is_registering.load(Ordering::SeqCst);
            let Some(core) = this.upgrade().filter(is_registering) else {
                return reply.send(answer);
            };
            core.ports.runtime.spawn_boxed(async move {
                for _ in 0..REGISTRATION_WAIT.0 {
                    if !this.upgrade().is_some_and(|core| is_registering(&core)) {
                        break;
                    }
                    tokio::time::sleep(REGISTRATION_WAIT.1).await;
                }
                reply.send(answer);
            });
        })
    }

    /// Responds with a roster that is read after this call.
    pub(crate) fn read_roster(&self, reply: RosterReply) {
        let mut waiting = lock(&self.rosters.waiting);
        if let Some(waiting) = &mut *waiting {
            return waiting.push(reply);
        }
        *waiting = Some(Vec::new());
        drop(waiting);
        self.read_roster_for(vec![reply]);
    }

    fn read_roster_for(&self, replies: Vec<RosterReply>) {
        let respond = self.reply(move |core, roster: Result<Arc<Roster>, EngineError>| {
            let mut waiting = lock(&core.rosters.waiting);
            let next = waiting.take().filter(|next| !next.is_empty());
            *waiting = next.as_ref().map(|_| Vec::new());
            drop(waiting);
            for reply in replies {
                reply.send(roster.clone());
            }
            if let Some(next) = next {
                core.read_roster_for(next);
            }
        });
        let with_log = self.reply(|core, log: Result<Option<RunLog>, JournalError>| {
            let with_instances =
                core.reply(|core, alive: Result<Vec<InstanceId>, JournalError>| {
                    let roster =
                        log.and_then(|log| Ok(Roster::of(&log.unwrap_or_default(), alive?)));
                    respond.send(roster.map(|it| core.found_roster(it)).map_err(Into::into));
                });
            if let Some(runs) = core.ports.journal.runs() {
                runs.instances(with_instances);
            }
        });
        if let Some(runs) = self.ports.journal.runs() {
            runs.read_run(queue_id(REGISTRY), RunQuery::ALL, with_log);
        }
    }

    /// Adds this process to a roster, and registers it again if the registry has lost it.
    fn found_roster(&self, mut roster: Roster) -> Arc<Roster> {
        let (own, instance) = (self.own_roster(), self.ports.journal.instance());
        let is_registering = self.rosters.is_registering.load(Ordering::SeqCst);
        let registered = roster.workers.remove(instance).map(|it| it.workflows);
        let is_lost = registered.as_ref() != own.workers.get(instance).map(|it| &it.workflows);
        let has_declared = self.runs.has_declared.load(Ordering::SeqCst)
            && self.runs.has_sent_limits.load(Ordering::SeqCst);
        // The registry drops a process that seems dead.
        if is_lost && has_declared && !is_registering {
            self.register();
        }
        roster.has_unlisted = own.has_unlisted;
        self.rosters.has_peers.store(!roster.workers.is_empty(), Ordering::Relaxed);
        roster.workers.extend(own.workers.clone());
        let roster = Arc::new(roster);
        *lock(&self.rosters.latest) = Some(Arc::clone(&roster));
        roster
    }

    /// Logs that a workflow has work but no process, and makes it known to `unanimity stuck`.
    pub(crate) fn report_unserved(&self, workflow: &str, roster: &Roster) {
        lock(&self.attendance.unserved).insert(workflow.into());
        let (now, mut warned_at) = (self.clock.now(), lock(&self.rosters.warned_at));
        warned_at.retain(|_, at| now.since(*at) < WARNING_INTERVAL);
        if warned_at.contains_key(workflow) {
            return;
        }
        warned_at.insert(workflow.into(), now);
        drop(warned_at);
        tracing::warn!(
            target: "unanimity::workflows",
            "no live process has the workflow '{workflow}', so its runs are waiting; start a \
             service that has it in workflows=[...], or cancel the runs"
        );
        if !roster.known.contains(workflow) {
            let workflows = vec![Signature { name: workflow.into(), ..Signature::default() }];
            let declaration = Declaration { workflows, ..Declaration::default() };
            self.tell_registry(InstanceId::nobody(), declaration);
        }
    }
}

impl Coordinator {
    /// Responds with whether a live process may have this workflow. With `warns`, logs if none has.
    pub fn has_worker(&self, workflow: String, warns: bool, reply: EngineReply<bool>) {
        self.core.read_roster(self.core.reply(move |core, roster: Result<Arc<Roster>, _>| {
            reply.send(roster.map(|roster| {
                let has_worker = roster.has(&workflow);
                if warns && !has_worker {
                    core.report_unserved(&workflow, &roster);
                }
                has_worker
            }));
        }));
    }
}
