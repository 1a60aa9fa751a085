//! Random histories of processes that keep locks, on a model of a server with delayed messages.
//!
//! The model checks each invariant of `protocol::kept_locks` at every step, and that all requests
//! finish and leave nothing behind.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use unanimity_core::model::lock::{LockId, LockMode, Owner, RequesterId, ResourceId, WaitId};
use unanimity_core::model::time::Timestamp;
use unanimity_core::protocol::kept_locks::{Effect, Finding, KeptLocks, Lock, Periods, Tenure};

use crate::random::Random;
use crate::seed::{budgeted, first_seed, from_environment, sized};

const SEEDS: u64 = 500;
const STEPS: usize = 1_500;
/// After the last new request, all others finish within this many steps.
const STEPS_TO_FINISH: usize = 100_000;

/// A broken rule, which is planted between the machine and the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    LendsUngranted,
    ReleasesUnnamed,
    InventsTokens,
    IgnoresWaiters,
    InheritsFromNobody,
    NeverTicks,
}

type Checked = Result<(), &'static str>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Holder {
    Kept(Tenure),
    Request(WaitId),
}

struct Node {
    holder: Holder,
    mode: LockMode,
    since: Timestamp,
}

enum Job {
    Effect(Effect),
    Inherit(Tenure, Lock, WaitId),
}

enum Response {
    Answered(Tenure, Option<Finding>),
    Reserved(u64),
}

struct Process {
    machine: KeptLocks,
    jobs: VecDeque<Job>,
    responses: VecDeque<Response>,
}

#[derive(PartialEq)]
enum Stage {
    Local,
    /// It has nodes for this many of its locks.
    AtServer(usize),
    /// It holds its locks. Those that are borrowed have an id and a tenure, until they are named.
    Holding(Vec<Option<(LockId, Tenure)>>),
}

struct Request {
    process: usize,
    locks: Vec<Lock>,
    arrived: Timestamp,
    granted: Timestamp,
    stage: Stage,
}

#[derive(Default)]
struct Model {
    bug: Option<Bug>,
    now: Timestamp,
    counter: u64,
    queues: BTreeMap<ResourceId, Vec<Node>>,
    processes: Vec<Process>,
    requests: BTreeMap<WaitId, Request>,
    last_id: u64,
    tenures: BTreeMap<Tenure, (Lock, Timestamp)>,
    highest: BTreeMap<(ResourceId, LockMode), u64>,
    loan_ids: BTreeSet<LockId>,
    /// The kinds of events that have occurred.
    seen: BTreeSet<&'static str>,
}

fn require(holds: bool, rule: &'static str) -> Checked {
    if holds { Ok(()) } else { Err(rule) }
}

fn name_of(id: WaitId) -> RequesterId {
    RequesterId::new(&id.0.to_string()).unwrap()
}

fn conflict(one: &Lock, other: &Lock) -> bool {
    one.resource == other.resource && !one.mode.is_compatible_with(other.mode)
}

fn granted(queue: &[Node]) -> usize {
    let conflicts =
        |at: &usize| queue[..*at].iter().any(|it| !it.mode.is_compatible_with(queue[*at].mode));
    (0..queue.len()).find(conflicts).unwrap_or(queue.len())
}

/// Usually a store's intent lock and a few keys. In some histories, all requests have the same.
fn random_locks(random: &mut Random, variety: usize) -> Vec<Lock> {
    let lock = |name: &str, mode| Lock {
        resource: ResourceId::new(name).unwrap(),
        mode,
        owner: Owner::Journal(1),
    };
    let is_unusual = random.chance(variety / 4);
    let mode = if is_unusual { LockMode::ALL[random.below(4)] } else { LockMode::IntentExclusive };
    let mut locks = vec![lock("s", mode)];
    for (name, is_usual) in [("s/a", true), ("s/b", true), ("s/c", false)] {
        if is_usual != random.chance(variety) {
            let is_shared = random.chance(variety / 2);
            locks.push(lock(name, if is_shared { LockMode::Shared } else { LockMode::Exclusive }));
        }
    }
    locks
}

impl Model {
    fn queue(&mut self, lock: &Lock) -> &mut Vec<Node> {
        self.queues.entry(lock.resource.clone()).or_default()
    }

    fn join(&mut self, lock: &Lock, holder: Holder) {
        self.counter += 1;
        let since = self.now;
        self.queue(lock).push(Node { holder, mode: lock.mode, since });
    }

    fn leave(&mut self, lock: &Lock, holder: Holder) {
        self.counter += 1;
        self.queue(lock).retain(|node| node.holder != holder);
    }

    fn is_granted(&self, lock: &Lock, holder: Holder) -> bool {
        let queue = self.queues.get(&lock.resource).map_or(&[][..], Vec::as_slice);
        queue[..granted(queue)].iter().any(|node| node.holder == holder)
    }

    /// When each request began to wait for a lock in this mode.
    fn waiters(&mut self, lock: &Lock) -> Vec<Timestamp> {
        let queue = self.queue(lock);
        let waiting = queue[granted(queue)..].iter();
        waiting.filter(|it| !it.mode.is_compatible_with(lock.mode)).map(|it| it.since).collect()
    }

    fn begin(&mut self, process: usize, locks: Vec<Lock>, random: &mut Random, variety: usize) {
        self.last_id += 1;
        let (id, now) = (WaitId(self.last_id), self.now);
        let machine = &mut self.processes[process].machine;
        let mut stage = Stage::Local;
        if random.chance(variety / 4) {
            machine.contest(locks.iter().map(|it| (&it.resource, it.mode)));
            stage = Stage::AtServer(0);
        } else {
            let timeout = random.chance(variety / 4).then_some(Duration::ZERO);
            machine.request(now, (id, name_of(id)), locks.clone(), timeout);
        }
        self.requests.insert(id, Request { process, locks, arrived: now, granted: now, stage });
    }

    /// Takes a request's next step, or ends it.
    fn advance(&mut self, id: WaitId, is_cancelled: bool) -> Checked {
        let Request { locks, stage, .. } = &self.requests[&id];
        match *stage {
            Stage::Holding(_) => self.end(id),
            _ if is_cancelled => self.end(id),
            Stage::AtServer(count) => {
                let locks = locks.clone();
                if !locks[..count].iter().all(|lock| self.is_granted(lock, Holder::Request(id))) {
                    return Ok(());
                }
                let Some(next) = locks.get(count) else {
                    self.counter += 1;
                    return self.hold(id, vec![(self.counter, None); count]);
                };
                self.join(next, Holder::Request(id));
                self.requests.get_mut(&id).unwrap().stage = Stage::AtServer(count + 1);
            }
            Stage::Local => {}
        }
        Ok(())
    }

    fn hold(&mut self, id: WaitId, grants: Vec<(u64, Option<(LockId, Tenure)>)>) -> Checked {
        let locks = self.requests[&id].locks.clone();
        require(grants.len() == locks.len(), "a request gets all of its locks")?;
        let holders = self.requests.values().filter(|it| matches!(it.stage, Stage::Holding(_)));
        let mut held = holders.flat_map(|it| &it.locks);
        require(!held.any(|it| locks.iter().any(|lock| conflict(it, lock))), "holders exclude")?;
        for (lock, (token, _)) in locks.iter().zip(&grants) {
            for mode in LockMode::ALL.into_iter().filter(|it| !it.is_compatible_with(lock.mode)) {
                let highest = self.highest.get(&(lock.resource.clone(), mode));
                require(Some(token) > highest, "tokens increase")?;
            }
            let highest = self.highest.entry((lock.resource.clone(), lock.mode)).or_default();
            *highest = *token.max(highest);
        }
        let request = self.requests.get_mut(&id).unwrap();
        request.stage = Stage::Holding(grants.into_iter().map(|(_, loan)| loan).collect());
        request.granted = self.now;
        Ok(())
    }

    fn end(&mut self, id: WaitId) {
        let (Request { process, locks, stage, .. }, now) =
            (self.requests.remove(&id).unwrap(), self.now);
        let loans = match &stage {
            Stage::Local => return self.processes[process].machine.cancel(now, id),
            Stage::AtServer(_) => vec![None; locks.len()],
            Stage::Holding(loans) => loans.clone(),
        };
        for lock in locks {
            let is_held = self.is_granted(&lock, Holder::Request(id))
                && matches!(stage, Stage::Holding(_))
                || self.bug == Some(Bug::InheritsFromNobody);
            let Process { machine, jobs, .. } = &mut self.processes[process];
            match machine.vacate(now, (&name_of(id), &lock), is_held) {
                Some(tenure) => {
                    jobs.push_back(Job::Inherit(tenure, lock.clone(), id));
                    self.tenures.insert(tenure, (lock, now));
                }
                None => self.leave(&lock, Holder::Request(id)),
            }
        }
        let loans: Vec<LockId> = loans.into_iter().flatten().map(|(lock_id, _)| lock_id).collect();
        self.processes[process].machine.give_back(now, &loans);
    }

    fn take_effects(&mut self, process: usize) -> Checked {
        for effect in self.processes[process].machine.take_effects() {
            match effect {
                Effect::Forward(id) => {
                    let request = self.requests.get_mut(&id).ok_or("a request has one result")?;
                    require(request.stage == Stage::Local, "a request has one result")?;
                    request.stage = Stage::AtServer(0);
                    self.seen.insert("forward");
                }
                Effect::Lend(id, loans) => {
                    let mut is_unique = true;
                    for loan in &loans {
                        is_unique &= self.loan_ids.insert(loan.lock_id.clone());
                        self.check_order(id, loan.tenure)?;
                    }
                    let grants =
                        loans.into_iter().map(|it| (it.token, Some((it.lock_id, it.tenure))));
                    self.hold(id, grants.collect())?;
                    require(is_unique, "ids are unique")?;
                    self.seen.insert("lend");
                }
                effect => {
                    if let Effect::Take(tenure, lock) = &effect {
                        self.tenures.insert(*tenure, (lock.clone(), self.now));
                    }
                    self.processes[process].jobs.push_back(Job::Effect(effect));
                }
            }
        }
        Ok(())
    }

    fn check_order(&mut self, id: WaitId, tenure: Tenure) -> Checked {
        let (lock, began) = self.tenures[&tenure].clone();
        let Request { process, arrived, .. } = self.requests[&id];
        let mut earlier = self.requests.range(..id).map(|(_, it)| it);
        let is_passed = |it: &Request| {
            (it.process, &it.stage) == (process, &Stage::Local)
                && it.locks.iter().any(|other| conflict(other, &lock))
        };
        require(!earlier.any(is_passed), "the requests of a process keep their order")?;
        let is_fair = |since: Timestamp| arrived <= began.max(since + Periods::default().turn);
        require(self.waiters(&lock).into_iter().all(is_fair), "a turn is bounded")
    }

    /// Lets the server do the next job of a process.
    fn serve(&mut self, process: usize) {
        let Some(job) = self.processes[process].jobs.pop_front() else { return };
        let asked = match job {
            Job::Effect(Effect::Take(tenure, lock)) => {
                self.join(&lock, Holder::Kept(tenure));
                tenure
            }
            Job::Inherit(tenure, lock, id) => {
                self.counter += 1;
                let queue = self.queue(&lock);
                match queue.iter_mut().find(|node| node.holder == Holder::Request(id)) {
                    Some(node) => node.holder = Holder::Kept(tenure),
                    None => queue.insert(
                        0,
                        Node { holder: Holder::Kept(tenure), mode: lock.mode, since: Timestamp(0) },
                    ),
                }
                self.seen.insert("inherit");
                tenure
            }
            Job::Effect(Effect::Check(tenure)) => tenure,
            Job::Effect(Effect::Reserve(count)) => {
                self.counter += count;
                let invented = if self.bug == Some(Bug::InventsTokens) { 100 } else { 0 };
                let counter = self.counter + invented;
                return self.processes[process].responses.push_back(Response::Reserved(counter));
            }
            Job::Effect(Effect::Name(tenure, lock_id)) => {
                if self.bug != Some(Bug::ReleasesUnnamed) {
                    self.name(tenure, &lock_id);
                }
                // The borrower's node conflicts with the kept one, which goes in the same write.
                if self.tenures[&tenure].0.mode == LockMode::Exclusive {
                    self.serve(process);
                }
                return;
            }
            Job::Effect(Effect::Release(tenure)) => {
                return self.leave(&self.tenures[&tenure].0.clone(), Holder::Kept(tenure));
            }
            Job::Effect(Effect::Lend(..) | Effect::Forward(_)) => unreachable!(),
        };
        let lock = self.tenures[&asked].0.clone();
        let is_wanted = !self.waiters(&lock).is_empty() && self.bug != Some(Bug::IgnoresWaiters);
        let is_granted =
            self.is_granted(&lock, Holder::Kept(asked)) || self.bug == Some(Bug::LendsUngranted);
        self.seen.extend((is_granted && is_wanted).then_some("wanted"));
        let finding = is_granted.then_some(Finding { counter: self.counter, is_wanted });
        self.processes[process].responses.push_back(Response::Answered(asked, finding));
    }

    fn name(&mut self, tenure: Tenure, lock_id: &LockId) {
        for (id, request) in &mut self.requests {
            let Stage::Holding(loans) = &mut request.stage else { continue };
            if loans.iter_mut().any(|loan| loan.take_if(|(own, _)| own == lock_id).is_some()) {
                let lock = &self.tenures[&tenure].0;
                let queue = self.queues.get_mut(&lock.resource).unwrap();
                let at = queue.iter().position(|node| node.holder == Holder::Kept(tenure));
                let node = Node { holder: Holder::Request(*id), mode: lock.mode, since: self.now };
                queue.insert(at.unwrap_or(queue.len()), node);
                self.seen.insert("name");
            }
        }
    }

    fn respond(&mut self, process: usize) {
        let Process { machine, responses, .. } = &mut self.processes[process];
        match responses.pop_front() {
            Some(Response::Answered(tenure, finding)) => {
                machine.answered(self.now, (tenure, &self.tenures[&tenure].0), finding);
            }
            Some(Response::Reserved(counter)) => machine.reserved(self.now, counter),
            None => {}
        }
    }

    fn tick(&mut self, process: usize) -> Checked {
        if self.bug != Some(Bug::NeverTicks) {
            self.processes[process].machine.tick(self.now);
        }
        self.take_effects(process)?;
        let (periods, jobs) = (Periods::default(), &self.processes[process].jobs);
        let is_named = |(lock_id, _): &(LockId, Tenure)| {
            jobs.iter().any(|it| matches!(it, Job::Effect(Effect::Name(_, id)) if id == lock_id))
        };
        let is_shown = |it: &Request| match &it.stage {
            Stage::Local => self.now < it.arrived + 10 * periods.forward_after,
            Stage::Holding(loans) => {
                self.now < it.granted + periods.name_after || loans.iter().flatten().all(is_named)
            }
            Stage::AtServer(_) => true,
        };
        let mut own = self.requests.values().filter(|it| it.process == process);
        require(own.all(is_shown), "the server learns of long holds and waits")
    }

    /// Whether a crash would leave each holder a node that keeps its lock.
    fn check_nodes(&self) -> Checked {
        for (id, request) in &self.requests {
            let Stage::Holding(loans) = &request.stage else { continue };
            for (lock, loan) in request.locks.iter().zip(loans) {
                let holder = loan.as_ref().map_or(Holder::Request(*id), |it| Holder::Kept(it.1));
                require(self.is_granted(lock, holder), "the server backs each lock")?;
            }
        }
        Ok(())
    }

    fn is_over(&self) -> bool {
        self.requests.is_empty()
            && self.queues.values().all(Vec::is_empty)
            && self.processes.iter().all(|it| it.machine.is_idle() && it.jobs.is_empty())
    }
}

fn run(seed: u64, bug: Option<Bug>) -> Result<BTreeSet<&'static str>, &'static str> {
    let random = &mut Random::new(seed);
    let process = |number: u64| Process {
        machine: KeptLocks::new(Periods::default(), (number + 1) << 40),
        jobs: VecDeque::new(),
        responses: VecDeque::new(),
    };
    let mut model =
        Model { bug, processes: (0..=seed % 3).map(process).collect(), ..Model::default() };
    let (variety, callers) = ([0, 8, 40][random.below(3)], 1 + random.below(8));
    let tick_max = [1, 4, 30][random.below(3)];
    for step in 0..STEPS + STEPS_TO_FINISH {
        if step >= STEPS && model.is_over() {
            return Ok(model.seen);
        }
        let process = random.below(model.processes.len());
        match random.below(100) {
            0..15 if step < STEPS && model.requests.len() < callers => {
                let locks = random_locks(random, variety);
                model.begin(process, locks, random, variety);
            }
            0..35 => {
                let chosen = model.requests.keys().nth(random.below(model.requests.len()));
                if let Some(id) = chosen.copied() {
                    model.advance(id, random.chance(2))?;
                }
            }
            35..65 => model.serve(process),
            65..90 => model.respond(process),
            90 if random.chance(variety) => model.processes[process].machine.reveal(None),
            _ => {
                model.now = model.now + random.millis(0, tick_max);
                model.tick(process)?;
            }
        }
        (0..model.processes.len()).try_for_each(|process| model.take_effects(process))?;
        model.check_nodes()?;
    }
    Err("all work ends")
}

#[test]
fn random_histories_keep_the_invariants() {
    let (first, mut seen) = (from_environment("SEED").unwrap_or_else(first_seed), BTreeSet::new());
    for seed in budgeted(first..first + sized(SEEDS, 100 * SEEDS)) {
        seen.extend(run(seed, None).unwrap_or_else(|rule| panic!("SEED={seed}: {rule}")));
    }
    assert_eq!(Vec::from_iter(seen), ["forward", "inherit", "lend", "name", "wanted"]);
}

#[test]
fn the_model_detects_a_broken_rule() {
    for (bug, rule) in [
        (Bug::LendsUngranted, "holders exclude"),
        (Bug::ReleasesUnnamed, "the server backs each lock"),
        (Bug::InventsTokens, "tokens increase"),
        (Bug::IgnoresWaiters, "a turn is bounded"),
        (Bug::InheritsFromNobody, "the server backs each lock"),
        (Bug::NeverTicks, "the server learns of long holds and waits"),
    ] {
        assert!((0..SEEDS).any(|seed| run(seed, Some(bug)) == Err(rule)), "{bug:?}");
    }
}

#[test]
fn a_hot_key_is_taken_once_and_each_token_costs_at_most_one_write() {
    let mut machine = KeptLocks::new(Periods::default(), 1 << 40);
    let (mut counter, mut takes, mut lent) = (1, 0, VecDeque::<Vec<LockId>>::new());
    let (mut now, mut finished) = (Timestamp(0), 0);
    let mut kept = BTreeMap::new();
    for id in (0..1_000).map(WaitId) {
        machine.request(now, (id, name_of(id)), random_locks(&mut Random::new(0), 0), None);
    }
    while finished < 1_000 {
        let effects = machine.take_effects();
        if effects.is_empty() {
            machine.give_back(now, &lent.pop_front().expect("a request is granted"));
            finished += 1;
            // The line moves, so it stays here for much longer than one that is stuck.
            now = now + Duration::from_millis(2);
            machine.tick(now);
        }
        for effect in effects {
            match effect {
                Effect::Take(tenure, lock) => {
                    takes += 1;
                    let finding = Finding { counter, is_wanted: false };
                    machine.answered(now, (tenure, &lock), Some(finding));
                    kept.insert(tenure, lock);
                }
                Effect::Check(tenure) => {
                    let finding = Finding { counter, is_wanted: false };
                    machine.answered(now, (tenure, &kept[&tenure]), Some(finding));
                }
                Effect::Reserve(count) => {
                    counter += count;
                    machine.reserved(now, counter);
                }
                Effect::Lend(_, loans) => {
                    lent.push_back(loans.into_iter().map(|it| it.lock_id).collect());
                }
                other => panic!("{other:?}"),
            }
        }
    }
    assert_eq!(takes, 3);
    assert!(counter <= 1_050, "{counter}");
}

#[test]
fn a_line_that_is_stuck_is_forwarded_in_its_order() {
    let (periods, ids) = (Periods::default(), [1, 2, 3].map(WaitId));
    let mut machine = KeptLocks::new(periods, 1 << 40);
    let locks = random_locks(&mut Random::new(0), 0);
    for id in ids {
        machine.request(Timestamp(0), (id, name_of(id)), locks.clone(), None);
    }
    let mut forwarded_at = |now: Timestamp| {
        machine.tick(now);
        let id = |effect| if let Effect::Forward(id) = effect { Some(id) } else { None };
        machine.take_effects().into_iter().filter_map(id).collect::<Vec<_>>()
    };
    assert_eq!(forwarded_at(Timestamp(-1) + periods.forward_after), []);
    assert_eq!(forwarded_at(Timestamp(0) + periods.forward_after), ids);
}

#[test]
fn the_checks_that_no_request_waits_for_are_made_together() {
    let (periods, locks) = (Periods::default(), random_locks(&mut Random::new(0), 0));
    let mut machine = KeptLocks::new(periods, 1 << 40);
    for id in [1, 2].map(WaitId) {
        machine.request(Timestamp(0), (id, name_of(id)), locks.clone(), None);
    }
    for effect in machine.take_effects() {
        let Effect::Take(tenure, lock) = effect else { panic!("{effect:?}") };
        let finding = Finding { counter: 1, is_wanted: false };
        machine.answered(Timestamp(0), (tenure, &lock), Some(finding));
    }
    machine.reserved(Timestamp(0), 100);
    let loans = machine.take_effects().into_iter().flat_map(|effect| match effect {
        Effect::Lend(_, loans) => loans,
        _ => Vec::new(),
    });
    let now = Timestamp(0) + periods.keep;
    machine.give_back(now, &loans.map(|it| it.lock_id).collect::<Vec<_>>());
    assert!(matches!(machine.take_effects()[..], [Effect::Lend(WaitId(2), _)]));
    machine.tick(now);
    let checks = machine.take_effects();
    assert!(checks.iter().all(|it| matches!(it, Effect::Check(_))), "{checks:?}");
    assert_eq!(checks.len(), locks.len());
}
