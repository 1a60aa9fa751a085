//! What reaches a process from outside: requests, an operator, users of locks, and the stores'
//! responses.
//!
//! Invariant checked here: the outcome that a client gets matches the decision.

use std::sync::Arc;
use std::time::Duration;

use super::host::{Call, Output};
use super::process::{Job, Process};
use super::store::LocalTransaction;
use super::world::{Event, NAMES, World};
use crate::base::reply::{Lost, Reply, answer_of};
use crate::cluster::ReplicatedLog as _;
use crate::consensus::Consensus;
use crate::engine::EngineError;
use crate::locks::LockManager as _;
use crate::model::ids::CoordinationId;
use crate::model::lock::{LockMode, LockRequest, RequesterId, ResourceId};
use crate::model::outcome::{CoordinationResult, Decision, OutcomeKind};
use crate::model::value::Value;

impl World {
    /// Runs a job in a node's process, if it has one, as soon as that is not suspended.
    fn tell(&mut self, node: usize, job: impl FnOnce(&Process) + 'static) {
        if let Some(process) = &mut self.nodes[node].process {
            process.jobs.push(Box::new(job));
        }
    }

    pub(super) fn id_of(&self, request: usize) -> CoordinationId {
        CoordinationId::new(&self.requests[request].id).expect("it is short")
    }

    pub(super) fn begin(&mut self, node: usize, request: usize) {
        let parts = self.requests[request].clone();
        self.tell(node, move |process| {
            let host = Arc::clone(&process.host);
            host.lock().clients += 1;
            let waiter = Reply::new(move |result: Result<CoordinationResult, EngineError>| {
                host.lock().clients -= 1;
                let Ok(CoordinationResult { id, outcome, .. }) = result else { return };
                // A request that was aborted before its begin record may be repeated and commit.
                if outcome.kind != OutcomeKind::Aborted || host.lock().begun.contains(&id) {
                    host.send(Output::Outcome(id, outcome.kind));
                }
            });
            process.engine.coordinate(parts, None, waiter);
        });
    }

    pub(super) fn request_abort(&mut self, node: usize, request: usize) {
        let (id, reason) = (self.id_of(request), "changed my mind".to_owned());
        self.tell(node, move |process| process.engine.abort(id, reason, Reply::new(drop)));
    }

    /// An operator proposes an abort through another process. It never proposes a commit, because a
    /// store may not have prepared.
    pub(super) fn operator_aborts(&mut self, node: usize, request: usize) {
        let id = self.id_of(request);
        self.tell(node, move |process| {
            Consensus::propose(&*process.raft, &id, Decision::Abort, Value::Null, Reply::new(drop));
        });
    }

    /// Reads the replicated state; `MonitoredLog` checks that it is not stale.
    pub(super) fn read_state(&mut self, node: usize) {
        self.tell(node, |process| {
            process.host.monitor.count("reads");
            process.log.read(Box::new(|_| ()));
        });
    }

    /// A client temporarily locks one or two entire stores, in an order that can deadlock.
    pub(super) fn client_locks(&mut self, node: usize, number: u64) {
        let store = self.run.random.below(self.stores.len());
        let count = if self.random.chance(30) { 2 } else { 1 };
        let mode = if self.random.chance(70) { LockMode::Shared } else { LockMode::Exclusive };
        let request = LockRequest {
            resource: ResourceId::from(&self.stores[store].name),
            mode,
            requester: RequesterId::new(&format!("client {number}")).expect("it is short"),
            timeout: Some(self.random.millis(0, 3_000)),
            lease: self.random.chance(50).then(|| self.random.millis(200, 1_500)),
            working_since: None,
            is_protected: false,
            coordination: None,
            journal: None,
            owner: None,
        };
        let downwards = self.stores[..=store].iter().rev().take(count);
        let resources: Vec<_> = downwards.map(|store| ResourceId::from(&store.name)).collect();
        let stays = self.random.millis(50, 1_500);
        self.tell(node, move |process| {
            let (locks, host) = (Arc::clone(&process.locks), Arc::clone(&process.host));
            host.lock().clients += 1;
            process.runtime.spawn(async move {
                let mut grants = Vec::new();
                for resource in resources {
                    let request = LockRequest { resource, ..request.clone() };
                    let granted = answer_of(|reply| _ = locks.acquire(request, reply)).await;
                    let Ok(grant) = granted else { break };
                    grants.push(grant);
                    tokio::time::sleep(stays).await;
                }
                for grant in grants {
                    let holder = &request.requester;
                    drop(answer_of(|reply| locks.release(&grant.lock_id, holder, reply)).await);
                }
                host.lock().clients -= 1;
            });
        });
    }

    /// Handles what a process has sent.
    pub(super) fn handle_output(&mut self, node: usize, output: Output) {
        match output {
            Output::Call { store, id, call } => {
                let (from, delay) = ((node, self.nodes[node].incarnation), self.delay());
                self.schedule(delay, Event::CallArrives { from, store, id, call });
            }
            Output::Outcome(id, kind) => {
                self.monitor.note(|| format!("{} reports {id} as {kind:?}", NAMES[node]));
                self.report(id, kind);
            }
        }
    }

    fn delay(&mut self) -> Duration {
        let hangs = self.faults.hangs;
        if self.chance(hangs) {
            self.random.millis(1_500, 8_000)
        } else {
            self.random.millis(1, 30)
        }
    }

    pub(super) fn call_arrives(
        &mut self,
        from: (usize, u64),
        index: usize,
        id: &CoordinationId,
        call: Call,
    ) {
        let (is_fault_free, loss) = (self.is_fault_free(), self.faults.loss);
        let is_lost = self.chance(loss);
        let store = &mut self.stores[index];
        let job = match call {
            Call::Prepare(fences, reply) => {
                let vote = store.prepare(id, &fences, &mut self.run.random, is_fault_free);
                respond(reply, vote, is_lost)
            }
            Call::Commit(reply) => match store.commit(id) {
                Ok(acknowledgement) => respond(reply, acknowledgement, is_lost),
                Err(broken) => return self.monitor.fail(broken),
            },
            Call::Abort(reply) => respond(reply, store.abort(id), is_lost),
        };
        let state = store.transactions.get(id);
        self.monitor.note(|| format!("   s{index} has {id} as {state:?}, lost: {is_lost}"));
        if matches!(state, Some(LocalTransaction::Prepared(_))) {
            self.monitor.lock().prepared.insert((id.clone(), index));
        } else {
            self.monitor.lock().prepared.remove(&(id.clone(), index));
        }
        let delay = self.delay();
        self.schedule(delay, Event::Answered { to: from, job });
    }

    /// Checks the outcome that a client gets against the decision.
    fn report(&mut self, id: CoordinationId, kind: OutcomeKind) {
        let standing = self.monitor.lock().decisions.get(&id).map(|(decision, _)| *decision);
        let has_writer = self.stores.iter().any(|store| store.promised.contains(&id));
        let is_committed = standing == Some(Decision::Commit);
        let is_wrong = match kind {
            OutcomeKind::Committed => !is_committed && has_writer,
            OutcomeKind::Aborted => is_committed,
            OutcomeKind::Heuristic => true,
            _ => false,
        };
        if is_wrong {
            self.monitor.fail(format!("{id} is told as {kind:?}, and {standing:?} stands"));
        }
        self.reported.entry(id).or_default().push(kind);
    }
}

fn respond<T: Lost + 'static>(reply: Reply<T>, response: T, is_lost: bool) -> Job {
    Box::new(move |_| reply.send(if is_lost { T::lost() } else { response }))
}
