//! Explores every order of events around the decision of a transaction whose store has voted.
//!
//! The machines, the journal's rule and the operator's rule are the real ones. Owners die or are
//! replaced while they run, responses are lost, and proposals arrive late. Invariant: nobody is
//! told to commit while another is told to abort.

use std::collections::{BTreeSet, HashSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use unanimity_core::model::ids::{InstanceId, StoreName};
use unanimity_core::model::outcome::{Decision, OutcomeKind, Vote};
use unanimity_core::model::record::{Durability, Record};
use unanimity_core::model::request::{CoordinationRequest, RequestParts};
use unanimity_core::model::time::Timestamp;
use unanimity_core::model::value::Value;
use unanimity_core::protocol::retry::Backoff;
use unanimity_core::protocol::stored::StoredCoordination;
use unanimity_core::protocol::two_phase::{ParticipantPlan, Plan, State, TwoPhase, admits};
use unanimity_core::protocol::{
    Assignment, DecisionStatus, Effect, Input, Machine, TwoPhaseCall, fold, operator,
};

use crate::seed::sized;

const NOW: Timestamp = Timestamp(0);

/// What can happen once, besides crashes and takeovers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Fault {
    /// An operator decides at an owner, or writes an abort without asking the cluster.
    Operator,
    /// All processes stop, and the cluster's nodes lose their data.
    EmptiedNodes,
    /// The journal loses its latest records, and the owners stop.
    LossyFailover,
}

/// A rule that is broken on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    AdopterIgnoresVotes,
    JournalAdmitsAnyAbort,
    JournalAdmitsLateVotes,
    AbortIsLazy,
    VotesAreLazy,
    CommitIsLazyAfterWithdrawal,
}

#[derive(Clone)]
struct Owner {
    machine: Rc<TwoPhase>,
    /// Stands for the machine, which cannot be hashed.
    fingerprint: u64,
    effects: VecDeque<Effect>,
    /// The records for which it does not wait.
    lazy: VecDeque<Record>,
    /// The proposal or the read that is in flight.
    call: Option<Effect>,
}

/// Another process that calls `abort_coordination`.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Aborter {
    Idle,
    Proposing(u32),
    Writing(u32),
    Done,
}

#[derive(Clone)]
struct World {
    bug: Option<Bug>,
    records_votes: bool,
    faults: Vec<Fault>,
    journal: Vec<(Timestamp, Record)>,
    cluster: Option<Decision>,
    /// A proposal that may still arrive, although nobody waits for it.
    stray: Option<Decision>,
    owners: Vec<Owner>,
    epoch: u32,
    aborter: Aborter,
    has_lost_response: bool,
    told: BTreeSet<&'static str>,
    path: Vec<&'static str>,
}

fn assignment(epoch: u32) -> Assignment {
    let request = CoordinationRequest::check(RequestParts {
        id: "c".into(),
        kind: "two_phase_commit".into(),
        stores: vec!["a".into()],
        operations: Vec::new(),
        timeout_seconds: 300.0,
        // The caller is told as early as possible.
        consistency: "eventual".into(),
        metadata: Value::Map(Vec::new()),
    });
    let (request, owner) = (Arc::new(request.unwrap()), InstanceId::new("owner").unwrap());
    Assignment { request, owner, epoch, locks: Arc::default() }
}

fn plan(records_votes: bool) -> Plan {
    let (store, wait) = (StoreName::new("a").unwrap(), Duration::from_secs(10));
    Plan {
        participants: vec![ParticipantPlan { store, lists_prepared: false, single_writer: false }],
        consensus: true,
        records_votes,
        lock_timeout: wait,
        prepare_timeout: wait,
        commit_timeout: wait,
        abort_wait: wait,
        backoff: Backoff { base: Duration::from_secs(1), cap: wait, seed: 7 },
    }
}

impl Owner {
    fn new(machine: TwoPhase) -> Self {
        let (effects, lazy) = Default::default();
        Self { machine: Rc::new(machine), fingerprint: 0, effects, lazy, call: None }
    }

    fn step(&mut self, now: Timestamp, input: Input) {
        let effects = Rc::make_mut(&mut self.machine).step(now, input).unwrap_or_default();
        self.effects.extend(effects.into_iter().filter(|it| !matches!(it, Effect::Publish(_))));
        let mut hasher = DefaultHasher::new();
        format!("{:?} {:?}", self.machine, self.effects).hash(&mut hasher);
        self.fingerprint = hasher.finish();
    }
}

impl World {
    fn new(records_votes: bool, faults: &[Fault], bug: Option<Bug>) -> Self {
        let mut owner = Owner::new(TwoPhase::new(assignment(1), plan(records_votes), NOW));
        owner.step(NOW, Input::Started);
        let Some(Effect::Record { record, .. }) = owner.effects.drain(..).next() else {
            panic!("the begin comes first");
        };
        owner.step(NOW, Input::Voted { participant: 0, vote: Vote::Commit });
        Self {
            bug,
            records_votes,
            faults: faults.to_vec(),
            journal: vec![(NOW, record)],
            cluster: None,
            stray: None,
            owners: vec![owner],
            epoch: 1,
            aborter: Aborter::Idle,
            has_lost_response: false,
            told: BTreeSet::new(),
            path: Vec::new(),
        }
    }

    fn key(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        let decided = [self.stored().decision, self.cluster, self.stray];
        decided.map(|it| it.map(Decision::as_str)).hash(&mut hasher);
        self.journal.iter().for_each(|(_, it)| it.kind().hash(&mut hasher));
        for it in &self.owners {
            (it.fingerprint, it.effects.len(), it.lazy.len(), it.call.is_some()).hash(&mut hasher);
        }
        (&self.faults, self.epoch, self.aborter, self.has_lost_response).hash(&mut hasher);
        self.told.hash(&mut hasher);
        hasher.finish()
    }

    fn stored(&self) -> StoredCoordination {
        let mut stored = fold::from_begin(NOW, &self.journal[0].1).unwrap();
        self.journal.iter().for_each(|(at, record)| fold::apply(&mut stored, *at, record));
        stored
    }

    /// Returns an earlier decision, or else `Err` if the record is rejected.
    fn write(
        &mut self,
        record: Record,
        epoch: u32,
        is_owner: bool,
    ) -> Result<Option<Decision>, ()> {
        let stored = self.stored();
        let is_owner = is_owner || self.bug == Some(Bug::JournalAdmitsAnyAbort);
        if epoch < self.epoch || !admits(&record, is_owner, || stored.is_prepared()) {
            return Err(());
        }
        if stored.decision.is_none() {
            self.journal.push((NOW, record));
        } else if record.kind() == "prepared" && self.bug == Some(Bug::JournalAdmitsLateVotes) {
            return Ok(None);
        }
        Ok(stored.decision)
    }

    fn tell(&mut self, decision: Decision) {
        self.told.insert(decision.as_str());
    }

    fn is_lazy(&self, record: &Record, durability: Durability) -> bool {
        match (self.bug, record) {
            (Some(Bug::VotesAreLazy), Record::Prepared { .. })
            | (Some(Bug::AbortIsLazy), Record::Decision { decision: Decision::Abort, .. }) => true,
            (Some(Bug::CommitIsLazyAfterWithdrawal), Record::Decision { decision, .. })
                if *decision == Decision::Commit =>
            {
                true
            }
            _ => durability == Durability::Lazy,
        }
    }

    fn write_lazy(&mut self, index: usize) {
        while let Some(record) = self.owners[index].lazy.pop_front() {
            _ = self.write(record, self.owners[index].machine.epoch(), true);
        }
    }

    /// Executes an owner's next effect, as the ordering law and the caller's duties require.
    fn execute(&mut self, index: usize) {
        match self.owners[index].effects.pop_front().unwrap() {
            Effect::Record { record, durability } if self.is_lazy(&record, durability) => {
                self.owners[index].lazy.push_back(record);
            }
            Effect::Record { record, .. } => {
                self.write_lazy(index);
                let written = self.write(record, self.owners[index].machine.epoch(), true);
                let owner = &mut self.owners[index];
                match written {
                    Ok(Some(first)) if owner.machine.view().decision != Some(first) => {
                        owner.effects.clear();
                        owner.step(NOW, Input::Overruled(first));
                    }
                    Ok(_) => {}
                    Err(()) => drop(self.owners.remove(index)),
                }
            }
            call @ (Effect::Propose { .. } | Effect::ReadDecision) => {
                self.owners[index].call = Some(call);
            }
            Effect::Call { call: TwoPhaseCall::Commit, .. } => self.tell(Decision::Commit),
            Effect::Call { call: TwoPhaseCall::Abort, .. } => self.tell(Decision::Abort),
            Effect::Answer(it) if it.kind == OutcomeKind::Committed => self.tell(Decision::Commit),
            Effect::Answer(it) if it.kind == OutcomeKind::Aborted => self.tell(Decision::Abort),
            _ => {}
        }
    }

    fn respond(&mut self, index: usize, is_lost: bool) {
        self.has_lost_response |= is_lost;
        let input = match self.owners[index].call.take() {
            Some(Effect::Propose { decision }) if is_lost => {
                self.stray = Some(decision);
                Input::Proposed { taken: false }
            }
            Some(Effect::Propose { decision }) => {
                Input::Proposed { taken: *self.cluster.get_or_insert(decision) == decision }
            }
            _ if is_lost => Input::DecisionRead(DecisionStatus::Unknown),
            _ => Input::DecisionRead(self.cluster.map_or(DecisionStatus::Open, |decision| {
                DecisionStatus::Decided { decision, read_only: Vec::new() }
            })),
        };
        self.owners[index].step(NOW, input);
    }

    fn take_over(&mut self) {
        self.epoch += 1;
        let mut records = self.journal.clone();
        if self.bug == Some(Bug::AdopterIgnoresVotes) {
            records.retain(|(_, it)| it.kind() != "prepared");
        }
        let plan = plan(self.records_votes);
        let mut owner = Owner::new(TwoPhase::from_records(assignment(self.epoch), plan, &records));
        owner.step(NOW, Input::Resumed);
        // At most one replaced owner is still running.
        self.owners.drain(..self.owners.len().saturating_sub(1));
        self.owners.push(owner);
    }

    fn abort_elsewhere(&mut self) {
        self.aborter = match self.aborter {
            Aborter::Idle if operator::abort_next_to_owner(&self.stored(), "").is_some() => {
                Aborter::Proposing(self.epoch)
            }
            Aborter::Proposing(epoch)
                if *self.cluster.get_or_insert(Decision::Abort) == Decision::Abort =>
            {
                Aborter::Writing(epoch)
            }
            Aborter::Writing(epoch) => {
                if self.write(Record::decision(Decision::Abort, None), epoch, false) == Ok(None) {
                    self.tell(Decision::Abort);
                }
                Aborter::Done
            }
            _ => Aborter::Done,
        };
    }

    fn successors(&self) -> Vec<Self> {
        let mut next = Vec::new();
        let mut add = |name, fault: Option<Fault>, change: &dyn Fn(&mut Self)| {
            if fault.is_none_or(|it| self.faults.contains(&it)) {
                let mut world = self.clone();
                world.faults.retain(|it| Some(*it) != fault);
                world.path.push(name);
                change(&mut world);
                next.push(world);
            }
        };
        for (index, owner) in self.owners.iter().enumerate() {
            add("an owner dies", None, &|it| drop(it.owners.remove(index)));
            add("lazy records are written", None, &|it| it.write_lazy(index));
            if !owner.effects.is_empty() {
                add("an effect runs", None, &|it| it.execute(index));
            }
            if owner.call.is_some() {
                add("the cluster responds", None, &|it| it.respond(index, false));
            }
            if owner.call.is_some() && !self.has_lost_response {
                add("a response is lost", None, &|it| it.respond(index, true));
            }
            if owner.machine.state() == State::InDoubt {
                let due = owner.machine.deadline().unwrap();
                add("time passes", None, &|it| it.owners[index].step(due, Input::TimeReached));
            }
            for decision in [Decision::Commit, Decision::Abort] {
                let input = Input::Resolved { decision, reason: String::new() };
                // An operator who resolves a delivery only takes over the stores.
                if owner.machine.view().decision.is_none() {
                    let resolve = |it: &mut Self| it.owners[index].step(NOW, input.clone());
                    add("an operator resolves it", Some(Fault::Operator), &resolve);
                }
            }
        }
        if self.epoch <= sized(1, 2) {
            add("another process takes over", None, &Self::take_over);
        }
        if let Some(decision) = self.stray {
            add("a proposal arrives late", None, &|it| {
                (it.cluster, it.stray) = (it.cluster.or(Some(decision)), None);
            });
        }
        add("an abort proceeds", None, &Self::abort_elsewhere);
        if let Aborter::Proposing(epoch) = self.aborter {
            let skip = |it: &mut Self| it.aborter = Aborter::Writing(epoch);
            add("the abort skips the cluster", Some(Fault::Operator), &skip);
        }
        add("the nodes are emptied", Some(Fault::EmptiedNodes), &|it| {
            (it.cluster, it.stray, it.aborter) = (None, None, Aborter::Idle);
            it.owners.clear();
        });
        for length in 1..self.journal.len() {
            add("the journal loses records", Some(Fault::LossyFailover), &|it| {
                it.journal.truncate(length);
                it.owners.clear();
            });
        }
        next
    }

    /// Returns the number of states, or the shortest way to a mixed outcome.
    fn explore(self) -> Result<usize, Vec<&'static str>> {
        let (mut seen, mut queue) = (HashSet::new(), VecDeque::from([self]));
        let mut told = BTreeSet::new();
        while let Some(world) = queue.pop_front() {
            if world.told.len() > 1 {
                return Err(world.path);
            }
            told.extend(world.told.iter().copied());
            queue.extend(world.successors().into_iter().filter(|it| seen.insert(it.key())));
        }
        assert_eq!(told.len(), 2, "both decisions occur");
        Ok(seen.len())
    }
}

#[test]
fn no_order_of_events_gives_a_mixed_outcome() {
    use Fault::{EmptiedNodes, LossyFailover, Operator};
    for faults in [&[Operator, EmptiedNodes][..], &[LossyFailover]] {
        let states = World::new(true, faults, None).explore();
        println!("{faults:?}: {states:?} states");
        assert!(states.is_ok(), "{faults:?}: {states:?}");
    }
}

/// The decision exists only in the journal, so this is no cost of the recorded votes.
#[test]
fn a_failover_that_loses_an_operators_decision_is_unsafe_in_both_protocols() {
    for records_votes in [false, true] {
        let world = World::new(records_votes, &[Fault::Operator, Fault::LossyFailover], None);
        assert!(world.explore().is_err());
    }
}

#[test]
fn each_rule_is_needed() {
    for (bug, fault) in [
        (Bug::AdopterIgnoresVotes, Fault::EmptiedNodes),
        (Bug::AdopterIgnoresVotes, Fault::Operator),
        (Bug::JournalAdmitsAnyAbort, Fault::Operator),
        (Bug::JournalAdmitsLateVotes, Fault::Operator),
        (Bug::AbortIsLazy, Fault::EmptiedNodes),
        (Bug::VotesAreLazy, Fault::EmptiedNodes),
        (Bug::CommitIsLazyAfterWithdrawal, Fault::EmptiedNodes),
    ] {
        let found = World::new(true, &[fault], Some(bug)).explore();
        println!("{bug:?}: {found:?}");
        assert!(found.is_err(), "{bug:?} is not detected with {fault:?}");
    }
}
