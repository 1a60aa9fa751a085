//! An operator who redrives or resolves whatever is parked, and sometimes decides a coordination
//! that is still running.

use super::super::world::World;
use super::model::{Model, Protocol};
use super::rows;
use crate::base::reply::Reply;
use crate::engine::Coordinator;
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::outcome::{Decision, OutcomeKind};
use crate::protocol::replica::{Command, Coordination, Proposal};

/// Makes a call in the next turn of a process, if it is running.
pub(super) fn command(
    world: &World,
    process: usize,
    call: impl FnOnce(&Coordinator) + Send + 'static,
) {
    if let Some(process) = &world.processes[process] {
        let engine = process.coordinator.clone();
        process.host.inbox.add(world.network.now(), move || call(&engine));
    }
}

impl Model {
    pub(super) fn operate(&self, world: &World) {
        self.repair_stores();
        for row in self.open_rows() {
            self.resolve_heuristic(world, &row);
            let parked = rows::parked(&row);
            for (step, work) in &parked {
                let subject =
                    || format!("{}: {:?}", row.request.operations[*step].id, &row.records[1..]);
                self.verify(self.check_parking(&row, (*step, *work)), subject);
            }
            if let (Some((step, _)), Some(owner)) = (parked.first(), world.index_of(&row.owner))
                && self.network.chance(40)
            {
                self.unpark(world, owner, &row, *step);
            }
        }
        let leader = self.journals[0].leader();
        let parked = leader.replica.projections().filter(|it| it.parked.is_some());
        for projection in parked.filter(|_| self.network.chance(40)) {
            self.network.count("redriven projections");
            let name = format!("projection:{}", projection.store);
            command(world, self.network.below(world.processes.len()), move |engine| {
                engine.redrive(name, None, None, Reply::new(drop));
            });
        }
    }

    fn unpark(&self, world: &World, owner: usize, row: &Coordination, step: usize) {
        let (id, operation) = (row.request.id.clone(), row.request.operations[step].id.clone());
        let is_doomed = self.state().operations[&operation].is_doomed;
        if self.protocol == Protocol::Route || !is_doomed && self.network.chance(60) {
            self.network.count("redrives");
            return command(world, owner, move |engine| {
                engine.redrive(operation, Some(id), None, Reply::new(drop));
            });
        }
        let decision = match rows::decision(row) {
            _ if self.protocol == Protocol::Eventual => {
                self.network.pick(&[Decision::Commit, Decision::Abort])
            }
            Some(decision) => decision,
            // The pivot is in doubt, so the operator looks at the store.
            None if self.is_in_effect(&operation) => Decision::Commit,
            None => Decision::Abort,
        };
        self.network.count("resolutions");
        self.network.note(|| format!("an operator resolves {id} as {decision:?}"));
        self.state().resolved.insert(id.clone());
        command(world, owner, move |engine| {
            engine.resolve(id, decision, "by hand".to_owned(), Reply::new(drop));
        });
    }

    fn resolve_heuristic(&self, world: &World, row: &Coordination) {
        if self.protocol == Protocol::Transaction
            && !rows::heuristics(row).is_empty()
            && let (Some(owner), Some(decision)) = (world.index_of(&row.owner), rows::decision(row))
            && self.network.chance(20)
        {
            self.network.count("heuristic outcomes");
            let decision =
                self.network.pick(&[decision, decision, Decision::Commit, Decision::Abort]);
            world.resolve(owner, &row.request.id, decision);
        }
    }

    /// Removes the prepared transactions for which the operator has taken responsibility.
    fn repair_stores(&self) {
        let mut state = self.state();
        for (name, store) in &mut state.stores {
            let is_operators = |row: &Coordination| {
                rows::outcome(row).is_some()
                    && rows::heuristics(row).iter().any(|(it, _)| it.as_str() == *name)
            };
            store.prepared.retain(|id| !self.row(id).is_some_and(|row| is_operators(&row)));
        }
    }

    /// Decides a transaction at its owner, but not against what a client has been told.
    pub(super) fn decide_by_hand(&self, world: &World, id: &CoordinationId) {
        let (decision, contrary) = self.network.pick(&[
            (Decision::Commit, OutcomeKind::Aborted),
            (Decision::Abort, OutcomeKind::Committed),
        ]);
        let is_open = self.row(id).is_some_and(|row| rows::outcome(&row).is_none());
        let is_contrary = self.state().reported.contains(&(id.clone(), contrary));
        if let Some(owner) = world.owner_of(id).filter(|_| is_open && !is_contrary) {
            self.network.count("resolutions");
            self.state().resolved.insert(id.clone());
            world.resolve(owner, id, decision);
        }
    }

    /// Decides an undecided coordination behind its owner's back.
    pub(super) fn write_abort(&self, id: &CoordinationId) {
        let is_undecided =
            |row: &Coordination| rows::decision(row).is_none() && rows::outcome(row).is_none();
        let Some(row) = self.row(id).filter(|row| is_undecided(row)) else { return };
        // A last resource decides before the journal does.
        if row.request.last_resource().is_some() {
            return;
        }
        self.network.count("aborts in the journal");
        self.state().resolved.insert(id.clone());
        let record = rows::decision_record(Decision::Abort);
        let (id, epoch, at) = (id.clone(), row.epoch, crate::base::clock::now());
        self.write(Command::Append { id, epoch, at, record, begun_at: None });
    }

    /// Applies a command to the log and syncs it.
    pub(super) fn write(&self, command: Command) {
        let instance = InstanceId::new(&format!("operator.{}", self.network.next_call())).unwrap();
        self.journals[0].append(vec![Proposal { instance, number: 1, commands: vec![command] }]);
        self.journals[0].leader().sync();
    }
}
