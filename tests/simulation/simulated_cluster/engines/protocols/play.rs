//! Submits the requests of a run, injects its faults, and checks what callers are told.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::super::checks::{Moment, Verdict, ensure};
use super::super::clients::Told;
use super::super::log::Cluster;
use super::super::network::{Flag, Weather};
use super::super::schedule::{FAULTS, Schedule};
use super::super::store::Server;
use super::super::work::STORES;
use super::super::world::World;
use super::model::{Flaw, Model, Protocol};
use super::operator::command;
use super::requests;
use super::steps::{is_after_pivot, steps_of};
use super::transactions::{ALL_STORES, Store};
use crate::base::reply::Reply;
use crate::model::ids::StoreName;
use crate::model::outcome::{CoordinationResult, Decision, OutcomeKind, TransactionState};
use crate::model::request::{ConsistencyLevel, CoordinationRequest, RequestParts};
use crate::participants::last_resource::LastResourceUse;

/// The time at which requests and faults stop.
const FAULTS_END_AT: Duration = Duration::from_secs(12);
/// How much later than its timeout a caller may be answered, if no process has a fault.
const GRACE: Duration = Duration::from_secs(3);

impl Model {
    /// Generates the model of a run.
    pub(super) fn generate(world: &mut World, protocol: Protocol, flaw: Option<Flaw>) -> Self {
        let network = Arc::clone(&world.network);
        let is_transaction = protocol == Protocol::Transaction;
        let processes = network.pick(&[1, 1, 2, 2, 3]);
        let mut journals = vec![Arc::clone(&world.cluster)];
        if protocol == Protocol::Route && network.chance(50) {
            network.count("separate journals");
            journals.push(Cluster::new(Arc::clone(&network)));
            world.separate = Some((processes, Arc::clone(&journals[1])));
        }
        if let Some(Flaw::Unwritten(kind)) = flaw {
            for journal in &journals {
                journal.leader().unwritten = Some(kind);
            }
        }
        let has_own_bus = protocol == Protocol::Route && journals.len() == 1 && network.chance(70);
        if has_own_bus {
            network.count("local hops");
        }
        let has_steps = matches!(protocol, Protocol::Saga | Protocol::Eventual);
        let has_consensus = (is_transaction || protocol == Protocol::Saga) && network.chance(45);
        let model = Self {
            protocol,
            flaw,
            processes,
            has_consensus,
            records_votes: has_consensus && is_transaction && network.chance(60),
            has_locks: !is_transaction || network.chance(75),
            has_own_bus,
            deduplicates: !has_steps || network.chance(50),
            transient: network.pick(&[0, 5, 50]),
            is_calm: Flag::default(),
            network,
            journals,
            state: Mutex::default(),
        };
        if is_transaction {
            model.generate_stores(world);
        }
        model
    }

    fn generate_stores(&self, world: &mut World) {
        use LastResourceUse::{Always, Auto, Never};
        for (index, name) in ALL_STORES.into_iter().enumerate() {
            let usage = match index {
                0 => self.network.pick(&[Never, Auto, Always]),
                1 => self.network.pick(&[Never, Auto]),
                _ => Never,
            };
            self.state().stores.insert(name, Store::generate(&self.network, usage, self.processes));
            if index >= world.servers.len() {
                let (network, cluster) = (Arc::clone(&self.network), Arc::clone(&world.cluster));
                world.servers.push(Server::new(name, network, cluster, Arc::clone(&world.by_hand)));
            }
        }
    }

    /// Starts the processes of a run.
    pub(super) fn start(self, world: &mut World) -> Arc<Self> {
        let model = Arc::new(self);
        world.model = Some(Arc::clone(&model));
        world.options.projection_attempts_max = 3;
        (0..model.processes + model.journals.len() - 1).for_each(|index| world.start(index));
        model
    }
}

/// Runs the phase that injects faults.
pub(super) fn play(world: &mut World, protocol: Protocol, flaw: Option<Flaw>) {
    let network = Arc::clone(&world.network);
    let model = Model::generate(world, protocol, flaw).start(world);
    let (count, is_transaction) = (model.processes, protocol == Protocol::Transaction);
    let loses_power = is_transaction && network.chance(60);
    // A local lock manager never fails while its process runs, so such a run has no other faults.
    let loses_locks = loses_power && model.has_locks && count == 1 && network.chance(50);
    let lost = if loses_locks { 0 } else { network.pick(&[0, 2, 8]) };
    let weather = Weather { lost, slow: network.pick(&[0, 2, 10]) };
    network.set_weather(weather);
    // The number of faults per 1,000 turns.
    let faults = if loses_locks { 0 } else { network.pick(&[0, 2, 4, 8]) };
    let faults = if loses_power { faults / 4 } else { faults };
    network.note(|| format!("{protocol:?}, {weather:?}, {faults} faults in 1000 turns"));
    let mut schedule = Schedule::new(Arc::clone(&network), world.processes.len());
    let (mut submitted, mut was_down) = (Vec::new(), false);
    while network.now() < FAULTS_END_AT && !network.has_failed() {
        if network.chance(if is_transaction { 3 } else { 1 }) {
            submitted.push(plan_request(&model, &mut schedule, count));
        }
        let is_down = world.processes.iter().all(Option::is_none);
        if was_down && !is_down {
            greet_restart(&model, &mut schedule, &submitted);
        }
        was_down = is_down;
        // A decision is missing from the journal only briefly, so some faults aim at that moment.
        let deciding = model.state().deciding.take().and_then(|it| world.index_of(&it));
        let aimed = deciding.filter(|_| network.chance(10));
        let has_accepted = world.cluster.leader().disk.has_accepted();
        if loses_power && (aimed.is_some() || has_accepted && network.below(1_000) < 8) {
            model.fail_power(world, &mut schedule, loses_locks);
        } else if faults > 0 && aimed.is_some() || network.below(1_000) < faults {
            let index = aimed.unwrap_or_else(|| network.below(world.processes.len()));
            inject_fault(world, &mut schedule, index);
        }
        model.state().faulty_until = schedule.last_fault_end();
        if protocol == Protocol::Events && network.below(1_000) == 0 {
            network.count("rebuilds");
            let store = StoreName::new(network.pick(&STORES)).unwrap();
            command(world, network.below(count), |it| {
                it.restart_projection(store, 0, Reply::new(drop));
            });
        }
        schedule.run_due(world);
        world.tick();
    }
}

fn inject_fault(world: &mut World, schedule: &mut Schedule, index: usize) {
    let fault = world.network.pick(&FAULTS);
    if fault == "crash"
        && world.network.chance(50)
        && let Some(process) = &world.processes[index]
    {
        process.node.lose_outgoing();
    }
    schedule.fault(world, index, fault);
}

/// Submits new requests that compete with recovery, and repeats the latest transactions.
fn greet_restart(model: &Arc<Model>, schedule: &mut Schedule, submitted: &[RequestParts]) {
    for _ in 0..3 {
        plan_request(model, schedule, model.processes);
    }
    if model.protocol != Protocol::Transaction {
        return;
    }
    let is_lost = |parts: &&RequestParts| {
        model.state().lost_begins.iter().any(|id| id.as_str() == parts.id.as_str())
    };
    for parts in submitted.iter().filter(is_lost).chain(submitted.last()) {
        let (same_model, parts) = (Arc::clone(model), parts.clone());
        let process = model.network.below(model.processes);
        schedule.plan(model.network.after(0, 1_000), move |world| {
            same_model.submit(world, process, parts, false);
        });
    }
}

fn plan_request(model: &Arc<Model>, schedule: &mut Schedule, processes: usize) -> RequestParts {
    let network = &model.network;
    let number = model.state().requests.len();
    let parts = requests::request(network, model.protocol, &format!("c{number}"));
    let request = model.register(parts.clone());
    let steps = (model.protocol == Protocol::Saga).then(|| steps_of(&request));
    for (step, operation) in request.operations.iter().enumerate() {
        // A step after the pivot is retried until it succeeds.
        let may_fail = steps.as_ref().is_none_or(|steps| !is_after_pivot(steps, step));
        let is_doomed = may_fail && network.chance(10);
        model.state().operations.entry(operation.id.clone()).or_default().is_doomed = is_doomed;
    }
    let is_only = network.chance(75);
    for delay in [0, 1_000].into_iter().take(if is_only { 1 } else { 2 }) {
        let (model, parts, process) = (Arc::clone(model), parts.clone(), network.below(processes));
        schedule.plan(network.after(0, delay), move |world| {
            model.submit(world, process, parts, is_only);
        });
    }
    if model.protocol == Protocol::Saga && network.chance(25) {
        let (model, id, is_direct) = (Arc::clone(model), request.id.clone(), network.chance(30));
        schedule.plan(network.after(0, 300), move |world| match world.owner_of(&id) {
            _ if is_direct => model.write_abort(&id),
            Some(owner) => drop(world.abort(owner, &id)),
            None => {}
        });
    }
    if model.protocol == Protocol::Transaction && network.chance(30) {
        let (model, id, choice) = (Arc::clone(model), request.id.clone(), network.below(4));
        let (process, spread) = (network.below(processes), network.pick(&[80, 80, 1_000]));
        schedule.plan(network.after(10, spread), move |world| match choice {
            0 => model.write_abort(&id),
            1 => model.decide_by_hand(world, &id),
            _ => drop(world.abort(process, &id)),
        });
    }
    parts
}

impl Model {
    pub(super) fn register(&self, parts: RequestParts) -> Arc<CoordinationRequest> {
        let request = Arc::new(CoordinationRequest::check(parts).expect("the request is valid"));
        let mut state = self.state();
        state.requests.insert(request.id.clone(), Arc::clone(&request));
        state.unended.insert(request.id.clone());
        request
    }

    pub(super) fn submit(
        self: Arc<Self>,
        world: &World,
        process: usize,
        parts: RequestParts,
        is_only: bool,
    ) -> Told<CoordinationResult> {
        let request = CoordinationRequest::check(parts.clone()).expect("the request is valid");
        let (id, began) = (request.id.clone(), self.network.now());
        world.call(
            (process, "submit", &id),
            move |engine, _, reply| engine.coordinate(parts, None, reply),
            move |moment, result| {
                let is_punctual = self.network.now() <= began + request.timeout + GRACE;
                let faulty_until = self.state().faulty_until;
                let had_fault = !faulty_until.is_zero() && began < faulty_until + GRACE;
                ensure(is_punctual || had_fault, "a caller is not answered in time")?;
                if self.protocol == Protocol::Transaction {
                    return self.check_transaction_result(moment, &request, result);
                }
                self.check_result(moment, &request, result.outcome.kind, is_only)?;
                // Otherwise the result may be that of a request that ended without a record.
                if is_only || moment.before.is_some() {
                    self.check_finished(&request.id, result.outcome.state)?;
                }
                Ok(())
            },
        )
    }

    fn check_result(
        &self,
        moment: &Moment,
        request: &CoordinationRequest,
        kind: OutcomeKind,
        is_only: bool,
    ) -> Verdict {
        let is_route = self.protocol == Protocol::Route;
        // An eventual choreography is acknowledged as soon as it is accepted.
        if is_route
            && request.consistency == ConsistencyLevel::Eventual
            && kind == OutcomeKind::Committed
        {
            return ensure(moment.after.is_some(), "a commit was reported and is not recorded");
        }
        if is_only {
            self.state().reported.push((request.id.clone(), kind));
        }
        let mut effects = request.operations.iter().map(|it| self.is_in_effect(&it.id));
        let (is_recorded, decision) =
            (moment.after.is_some(), moment.after.as_ref().and_then(|it| it.decision));
        match kind {
            OutcomeKind::Committed => {
                let is_committed = match self.protocol {
                    Protocol::Transaction | Protocol::Saga => decision == Some(Decision::Commit),
                    Protocol::Eventual | Protocol::Events => is_recorded,
                    Protocol::Route => is_recorded && effects.all(|is_in_effect| is_in_effect),
                };
                ensure(is_committed, "a commit was reported and is not recorded")
            }
            // A request that fails before its begin record leaves no trace, and its id free.
            OutcomeKind::Aborted if !is_recorded || !is_only && moment.before.is_none() => Ok(()),
            OutcomeKind::Aborted => {
                let end = moment.after.as_ref().and_then(|it| it.end);
                let is_aborted = decision == Some(Decision::Abort)
                    || is_route
                        && end != Some(TransactionState::Committed)
                        && !effects.any(|it| it);
                ensure(is_aborted, "an abort was reported and is not recorded")
            }
            _ => Ok(()),
        }
    }
}
