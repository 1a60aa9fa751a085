//! Finds runs that wait for slots which can never become free, as when parents hold all slots of a
//! key and wait for children with that key.
//!
//! An [`Examination`] builds a wait-for graph from the journal, and asks for the records that it
//! needs. A cycle that a timer, a message or another worker process could end is only a [`Stall`].
//!
//! Invariants: the reads are not a snapshot, so a deadlock counts only if the next examination
//! finds an equal one, in which no run has a new record. Its remedy ends only work that has not
//! begun, so it aborts no run that has had an effect.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;

use serde::{Deserialize, Serialize};

use crate::model::ids::CoordinationId;
use crate::model::outcome::Decision;
use crate::model::time::Timestamp;
use crate::model::value::Text;
use crate::model::workflow::history::{CallNumber, FUNCTION};
use crate::model::workflow::queue::{Holder, Stage, Ticket, TicketId};
use crate::model::workflow::run::{MessageBody, RunLog, RunState, RunSummary};
use crate::protocol::workflow::dispatch::{Limit, Occupancy, Roster};
use crate::protocol::workflow::history::{Call, History};

/// Records that an examination needs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// The argument for [`Examination::add_queue`].
    Queue(Text),
    /// The argument for [`Examination::add_summary`].
    Summary(CoordinationId),
    /// The argument for [`Examination::add_log`].
    Log(CoordinationId),
}

/// Runs that wait for each other's slots.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stall {
    /// The runs.
    pub runs: Vec<CoordinationId>,
    /// Their queues.
    pub queues: BTreeSet<Text>,
}

/// The result of an examination.
#[derive(Debug, Default)]
pub struct Findings {
    /// The cycles that must be broken.
    pub deadlocks: Vec<SlotDeadlock>,
    /// The cycles that cannot be broken, or may end without that.
    pub stalls: Vec<Stall>,
}

/// A cycle of waits, and how to break it.
#[derive(Clone, Debug, PartialEq)]
pub struct SlotDeadlock {
    /// The cycle.
    pub stall: Stall,
    /// The numbers of batches and messages of its runs.
    versions: Vec<(u64, u64)>,
    /// The run whose calls fail: the youngest with queued calls and no pivot behind it.
    pub victim: CoordinationId,
    /// The messages that stop those calls.
    pub remedy: Vec<(CoordinationId, MessageBody)>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Node {
    Run(CoordinationId),
    /// A ticket that waits in a queue.
    Ticket(Text, TicketId),
    /// Slots of a queue.
    Slots(Text, Limit),
}

enum Waits {
    Unknown(Need),
    Nothing,
    /// It continues as soon as one of these does.
    One(Vec<Node>),
    /// It continues only when all of these do.
    All(Vec<Node>),
}

impl Waits {
    fn nodes(&self) -> &[Node] {
        match self {
            Self::One(nodes) | Self::All(nodes) => nodes,
            Self::Unknown(_) | Self::Nothing => &[],
        }
    }
}

/// An open run, without its records.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Outline {
    /// When it was started.
    pub created_at: Timestamp,
    /// The run that has called it.
    pub parent: Option<CoordinationId>,
    /// Its state in the journal.
    pub summary: RunSummary,
}

struct Run {
    outline: Outline,
    history: Option<History>,
}

/// What has been read about queues and runs.
#[derive(Default)]
pub struct Examination {
    queues: BTreeMap<Text, Occupancy>,
    /// `None` for a run that has finished, or is missing.
    runs: BTreeMap<CoordinationId, Option<Run>>,
}

/// The nodes that cannot continue, unless an unknown one can, and the edges between them.
struct Graph {
    waits: BTreeMap<Node, Waits>,
    waiters: BTreeMap<Node, Vec<Node>>,
}

impl Examination {
    /// Adds the records of a queue. The examination starts from its waiting tickets.
    pub fn add_queue(&mut self, name: Text, log: &RunLog, roster: &Roster) {
        self.queues.insert(name, Occupancy::of(log, roster));
    }

    /// Adds the outline of a run, or `None` unless it is open.
    pub fn add_summary(&mut self, id: CoordinationId, run: Option<Outline>) {
        self.runs.insert(id, run.map(|outline| Run { outline, history: None }));
    }

    /// Adds the records of a run.
    pub fn add_log(&mut self, id: &CoordinationId, log: RunLog) {
        if let Some(Some(run)) = self.runs.get_mut(id) {
            (run.history, run.outline.summary) = (Some(History::of(&log)), log.summary);
        }
    }

    /// The findings, or else the records that must be added first.
    pub fn result(&self) -> Result<Findings, BTreeSet<Need>> {
        let mut stalls = self.cycles(false)?;
        let certain = self.cycles(true)?;
        let ancestors = certain.iter().flat_map(|it| &it.runs).flat_map(|id| self.lineage(id));
        let unknown = ancestors.filter(|id| !self.runs.contains_key(*id));
        let needs: BTreeSet<_> = unknown.cloned().map(Need::Summary).collect();
        if !needs.is_empty() {
            return Err(needs);
        }
        let deadlocks: Vec<_> = certain.into_iter().filter_map(|it| self.deadlock_of(it)).collect();
        let is_broken = |run| deadlocks.iter().any(|it| it.victim == run);
        stalls.retain(|stall| !stall.runs.iter().cloned().any(is_broken));
        Ok(Findings { deadlocks, stalls })
    }

    /// The cycles of waits. With `is_strict`, only those that nothing else can end.
    fn cycles(&self, is_strict: bool) -> Result<Vec<Stall>, BTreeSet<Need>> {
        let roots = self.queues.iter().flat_map(|(name, queue)| {
            queue.awaited_limits().map(|limit| Node::Slots(name.clone(), limit.clone()))
        });
        let roots: BTreeSet<_> = roots.collect();
        let graph = Graph::new(roots.iter().cloned(), |node| self.waits_of(node, is_strict));
        let stuck = graph.reach(&roots, |node| graph.waits[node].nodes());
        let need = |node: &&Node| match &graph.waits[*node] {
            Waits::Unknown(need) => Some(need.clone()),
            _ => None,
        };
        let needs: BTreeSet<_> = stuck.iter().filter_map(need).collect();
        if !needs.is_empty() {
            return Err(needs);
        }
        let roots = roots.iter().filter(|it| graph.waits.contains_key(it));
        let cycles: BTreeSet<_> = roots.map(|root| graph.last_cycle_from(root)).collect();
        Ok(cycles.iter().map(stall_of).collect())
    }

    fn run(&self, id: &CoordinationId) -> Option<&Run> {
        self.runs.get(id)?.as_ref()
    }

    /// A run and its ancestors, as far as they have been read.
    fn lineage<'a>(&'a self, id: &'a CoordinationId) -> impl Iterator<Item = &'a CoordinationId> {
        // With reused ids, a run can seem to be its own ancestor.
        successors(Some(id), |id| self.run(id)?.outline.parent.as_ref()).take(self.runs.len() + 1)
    }

    fn waits_of(&self, node: &Node, is_strict: bool) -> Waits {
        let name = match node {
            Node::Run(id) if !self.runs.contains_key(id) => {
                return Waits::Unknown(Need::Summary(id.clone()));
            }
            Node::Run(id) => {
                return self.run(id).map_or(Waits::Nothing, |it| it.waits(id, is_strict));
            }
            Node::Ticket(name, _) | Node::Slots(name, _) => name,
        };
        let Some(queue) = self.queues.get(name) else {
            return Waits::Unknown(Need::Queue(name.clone()));
        };
        match node {
            Node::Ticket(_, ticket) => {
                let limits =
                    queue.limits_of(ticket).map(|it| Node::Slots(name.clone(), it.clone()));
                Waits::All(limits.collect())
            }
            Node::Slots(_, Limit::Processes(_)) if is_strict => Waits::Nothing,
            Node::Slots(_, limit) if is_strict && queue.overridden.contains(limit) => {
                Waits::Nothing
            }
            Node::Slots(_, limit) => {
                let end =
                    if matches!(limit, Limit::Key(_)) { Stage::Released } else { Stage::Paused };
                let holders = queue.full.get(limit).map_or(&[][..], Vec::as_slice);
                let is_kept = |(id, number): &TicketId| {
                    // The slot of a step is released by its attempt, whatever the run waits for.
                    let keeps =
                        |it: &Ticket| it.stage < end && !matches!(it.holder, Holder::Call(_));
                    let history = self.run(id).and_then(|it| it.history.as_ref());
                    history.is_none_or(|it| it.tickets.get(*number).is_some_and(keeps))
                };
                if holders.is_empty() || !holders.iter().all(is_kept) {
                    return Waits::Nothing;
                }
                Waits::One(holders.iter().map(|(id, _)| Node::Run(id.clone())).collect())
            }
            Node::Run(_) => Waits::Nothing,
        }
    }

    /// The calls of a run that wait for a slot, each with the run and the call that end the wait.
    fn queued_calls<'a>(
        &'a self,
        id: &'a CoordinationId,
        run: &'a Run,
    ) -> impl Iterator<Item = (&'a Call, CoordinationId, CallNumber)> {
        let calls = run.open_calls().filter(|_| run.outline.summary.status.is_blocked);
        calls.filter_map(|(number, call)| {
            let Some(child) = call.child_in(id) else {
                let is_in_doubt = call.scheduled.target.is_pivot && call.attempts.count > 0;
                return (!is_in_doubt).then(|| (call, id.clone(), number));
            };
            let is_queued = self.run(&child)?.outline.summary.status.state == RunState::Queued;
            is_queued.then_some((call, child, FUNCTION))
        })
    }

    fn deadlock_of(&self, stall: Stall) -> Option<SlotDeadlock> {
        let runs = || stall.runs.iter().filter_map(|id| Some((id, self.run(id)?)));
        let candidates = runs().filter(|(id, run)| self.queued_calls(id, run).next().is_some());
        // After its pivot, a run could neither compensate nor repeat a call that has failed. The
        // failure of a descendant would reach it too.
        let is_past_pivot = |id: &CoordinationId| {
            self.run(id).is_some_and(|it| it.outline.summary.status.is_past_pivot)
        };
        let candidates = candidates.filter(|(id, _)| !self.lineage(id).any(is_past_pivot));
        let (victim, run) = candidates.max_by_key(|(id, run)| (run.outline.created_at, *id))?;
        let names: Vec<_> = stall.queues.iter().map(|name| format!("'{name}'")).collect();
        let stop = |(queued, to, call): (&Call, CoordinationId, CallNumber)| {
            let reason = format!(
                "deadlock: {}() can never get a slot, because the runs that hold the slots of the \
                 queue {} are waiting for slots too; give children and steps a queue or a key \
                 that their callers do not use",
                queued.scheduled.target.name,
                names.join(" and ")
            );
            let decision = Decision::Abort;
            (to, MessageBody::Resolve { call, decision, reason, is_deadlock: true })
        };
        let remedy = self.queued_calls(victim, run).map(stop).collect();
        let versions = runs()
            .map(|(_, it)| (it.outline.summary.batches, it.outline.summary.messages))
            .collect();
        let victim = victim.clone();
        Some(SlotDeadlock { stall, versions, victim, remedy })
    }
}

fn stall_of(cycle: &BTreeSet<&Node>) -> Stall {
    let mut stall = Stall::default();
    for node in cycle {
        match node {
            Node::Run(id) => stall.runs.push(id.clone()),
            Node::Slots(name, _) => drop(stall.queues.insert(name.clone())),
            Node::Ticket(..) => {}
        }
    }
    stall
}

impl Run {
    fn open_calls(&self) -> impl Iterator<Item = (CallNumber, &Call)> {
        let calls = self.history.iter().flat_map(|history| &history.calls);
        calls.filter(|(_, it)| it.completed.is_none()).map(|(number, it)| (*number, it))
    }

    fn waits(&self, id: &CoordinationId, is_strict: bool) -> Waits {
        let RunSummary { status, messages, is_sealed, wake_at, .. } = &self.outline.summary;
        let waiting = |queue: &Text, number| Node::Ticket(queue.clone(), (id.clone(), number));
        let is_blocked = status.is_blocked
            || (!is_strict && status.state == RunState::Waiting && !status.calls.is_empty());
        if *is_sealed || (is_strict && wake_at.is_some()) {
            return Waits::Nothing;
        }
        let history = match (&self.history, &status.queue) {
            (Some(history), _) => history,
            (None, None) if !is_blocked => return Waits::Nothing,
            // A backlog needs no reads. Without a message, no ticket of the run has been granted.
            (None, Some(queue)) if *messages == 0 && status.calls.is_empty() => {
                return Waits::One(vec![waiting(queue, Occupancy::ANY_TICKET)]);
            }
            (None, _) => return Waits::Unknown(Need::Log(id.clone())),
        };
        let has_command =
            history.inbox.iter().skip(history.handled).any(|it| !it.body.is_for_function());
        if has_command || history.undelivered_cancellation().is_some() {
            return Waits::Nothing;
        }
        let requested = |holder| {
            let ticket = history.tickets.of(holder).filter(|it| it.stage == Stage::Requested)?;
            Some(waiting(&ticket.queue.name, ticket.number))
        };
        if let Some(own) =
            [Holder::Key, Holder::Run, Holder::Resumption].into_iter().find_map(requested)
        {
            return Waits::One(vec![own]);
        }
        let of_call = |(number, call): (CallNumber, &Call)| {
            call.child_in(id).map(Node::Run).or_else(|| requested(Holder::Call(number)))
        };
        let calls: Vec<_> = self.open_calls().filter_map(of_call).collect();
        if !is_blocked || calls.is_empty() || history.undelivered().next().is_some() {
            return Waits::Nothing;
        }
        Waits::One(calls)
    }
}

impl Graph {
    fn new(roots: impl Iterator<Item = Node>, waits_of: impl Fn(&Node) -> Waits) -> Self {
        let (mut waits, mut waiters) = (BTreeMap::new(), BTreeMap::<_, Vec<_>>::new());
        let (mut next, mut free) = (roots.collect::<Vec<_>>(), Vec::new());
        while let Some(node) = next.pop() {
            if waits.contains_key(&node) {
                continue;
            }
            let found = waits_of(&node);
            for other in found.nodes() {
                waiters.entry(other.clone()).or_default().push(node.clone());
                next.push(other.clone());
            }
            if found.nodes().is_empty() && !matches!(found, Waits::Unknown(_)) {
                free.push(node.clone());
            }
            waits.insert(node, found);
        }
        while let Some(node) = free.pop() {
            if waits.remove(&node).is_none() {
                continue;
            }
            for waiter in waiters.remove(&node).unwrap_or_default() {
                let is_free = match waits.get(&waiter) {
                    Some(Waits::All(all)) => !all.iter().any(|it| waits.contains_key(it)),
                    _ => true,
                };
                free.extend(is_free.then_some(waiter));
            }
        }
        Self { waits, waiters }
    }

    /// The nodes of the graph that can be reached from these.
    fn reach<'a>(
        &'a self,
        from: impl IntoIterator<Item = &'a Node>,
        edges: impl Fn(&'a Node) -> &'a [Node],
    ) -> BTreeSet<&'a Node> {
        let (mut next, mut seen) = (Vec::from_iter(from), BTreeSet::new());
        while let Some(node) = next.pop() {
            if self.waits.contains_key(node) && seen.insert(node) {
                next.extend(edges(node));
            }
        }
        seen
    }

    /// Follows the waits to nodes that wait only for each other. Breaking any other would not help.
    fn last_cycle_from<'a>(&'a self, mut node: &'a Node) -> BTreeSet<&'a Node> {
        loop {
            let awaited = self.reach([node], |it| self.waits[it].nodes());
            let waiting = self.reach([node], |it| match self.waiters.get(it) {
                Some(waiters) if awaited.contains(it) => waiters,
                _ => &[],
            });
            let further = awaited.difference(&waiting).next().copied();
            match further {
                Some(further) => node = further,
                None => return awaited,
            }
        }
    }
}
