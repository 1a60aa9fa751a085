//! The calls of clients and operators. Every response is checked when it is produced.

use std::fmt::Debug;
use std::sync::{Arc, Mutex};

use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::engine::LIST_WAIT;
use crate::engine::{Coordinator, EngineError, Found};
use crate::model::ids::CoordinationId;
use crate::model::outcome::{CoordinationResult, Decision};

use super::checks::{Facts, Moment, Verdict};
use super::work::Work;
use super::world::World;

type EngineReply<T> = Reply<Result<T, EngineError>>;

/// The response to a call, once it has arrived.
pub(super) struct Told<T>(Arc<Mutex<Option<Result<T, EngineError>>>>);

impl<T: Clone> Told<T> {
    pub(super) fn get(&self) -> Option<Result<T, EngineError>> {
        lock(&self.0).clone()
    }
}

impl World {
    /// Makes a call about a coordination in the next turn of a process.
    pub(super) fn call<T: Debug + Send + 'static>(
        &self,
        (process, what, id): (usize, &'static str, &CoordinationId),
        call: impl FnOnce(&Coordinator, CoordinationId, EngineReply<T>) + Send + 'static,
        check: impl FnOnce(&Moment, &T) -> Verdict + Send + 'static,
    ) -> Told<T> {
        let told = Arc::new(Mutex::new(None));
        let Some(process) = &self.processes[process] else { return Told(told) };
        let (host, coordinator) = (Arc::clone(&process.host), process.coordinator.clone());
        let (network, cluster) = (Arc::clone(&self.network), Arc::clone(&self.cluster));
        let (id, slot) = (id.clone(), Arc::clone(&told));
        process.host.inbox.add(self.network.now(), move || {
            let number = network.next_call();
            let name = format!("call {number}, {what} {id} at {}", host.instance);
            network.note(|| name.clone());
            lock(&host.open_calls).insert(number, name.clone());
            let (before, same_id) = (Facts::of(&cluster.leader(), &id), id.clone());
            let reply = Reply::new(move |answer: Result<T, EngineError>| {
                if host.is_dead.is_on() {
                    return;
                }
                lock(&host.open_calls).remove(&number);
                network.count(what);
                network.note(|| format!("{name}: {answer:?}"));
                let after = Facts::of(&cluster.leader(), &id);
                let (process, is_closing) = (host.instance.clone(), host.is_closing.is_on());
                let moment = Moment { before, after, process, is_closing };
                let verdict = match &answer {
                    Ok(answer) => check(&moment, answer),
                    Err(error) => moment.error(error),
                };
                if let Err(invariant) = verdict {
                    let journal = &moment.after;
                    network.fail(format!("{invariant}: {name}: {answer:?}; journal: {journal:?}"));
                }
                *lock(&slot) = Some(answer);
            });
            call(&coordinator, same_id, reply);
        });
        Told(told)
    }

    pub(super) fn submit(&mut self, process: usize, work: &Work) -> Told<CoordinationResult> {
        self.ids.insert(work.id.clone());
        let (parts, variant) = (work.parts(), work.variant);
        self.call(
            (process, "submit", &work.id),
            move |engine, _, reply| engine.coordinate(parts, None, reply),
            move |moment, result| moment.result(result, Some(variant)),
        )
    }

    pub(super) fn status(
        &self,
        process: usize,
        id: &CoordinationId,
    ) -> Told<Option<CoordinationResult>> {
        self.call((process, "status", id), Coordinator::status, |it, told| it.status(told.as_ref()))
    }

    pub(super) fn describe(&self, process: usize, id: &CoordinationId) -> Told<Option<Found>> {
        let check = |moment: &Moment, told: &Option<Found>| moment.description(told.as_ref());
        self.call((process, "describe", id), Coordinator::describe, check)
    }

    pub(super) fn wait_for(&self, process: usize, id: &CoordinationId) -> Told<CoordinationResult> {
        self.call((process, "wait_for", id), Coordinator::wait_for, |it, told| {
            it.result(told, None)
        })
    }

    /// Reports whether the process lists this id as active.
    pub(super) fn is_listed(&self, process: usize, id: &CoordinationId) -> Told<bool> {
        let (network, asked) = (Arc::clone(&self.network), self.network.now());
        let node = self.processes[process].as_ref().map(|it| Arc::clone(&it.node));
        self.call(
            (process, "list", id),
            |engine, id, reply| {
                let has_id = move |ids: Vec<CoordinationId>| ids.contains(&id);
                engine
                    .active(reply.from_answer(move |ids: Result<_, EngineError>| ids.map(has_id)));
            },
            move |moment, is_listed| {
                // Without the journal, a process cannot know whether its end record has arrived.
                let is_cut_off = node.is_some_and(|it| it.is_cut_off.is_on());
                let is_unanswered = is_cut_off || network.now() >= asked + LIST_WAIT;
                if is_unanswered { Ok(()) } else { moment.listing(*is_listed) }
            },
        )
    }

    pub(super) fn abort(&self, process: usize, id: &CoordinationId) -> Told<bool> {
        self.call(
            (process, "abort", id),
            |engine, id, reply| engine.abort(id, "a client wants it".to_owned(), reply),
            |moment, is_aborted| moment.abort(*is_aborted),
        )
    }

    pub(super) fn resolve(
        &self,
        process: usize,
        id: &CoordinationId,
        decision: Decision,
    ) -> Told<CoordinationResult> {
        lock(&self.by_hand).resolved.insert(id.clone());
        self.call(
            (process, "resolve", id),
            move |engine, id, reply| engine.resolve(id, decision, "by hand".to_owned(), reply),
            |moment, result| moment.result(result, None),
        )
    }

    /// Redrives a step. If `names_id` is false, the engine has to find its coordination.
    pub(super) fn redrive(
        &self,
        process: usize,
        (id, step): (&CoordinationId, u32),
        names_id: bool,
    ) -> Told<bool> {
        let network = Arc::clone(&self.network);
        self.call(
            (process, "redrive", id),
            move |engine, id, reply| {
                engine.redrive(format!("{id}:{step}"), names_id.then_some(id), None, reply);
            },
            move |moment, is_redriven| {
                if *is_redriven {
                    network.count("accepted redrives");
                }
                moment.redrive(*is_redriven)
            },
        )
    }
}
