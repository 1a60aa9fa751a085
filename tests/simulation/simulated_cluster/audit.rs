//! Checks the replicated state after every entry that a node applies.
//!
//! `monitor` checks the responses to callers, and `final_checks` checks the end of a run. This
//! module checks these invariants:
//! - An applied entry is the same on every node, with the same responses and effects.
//! - The first decision for an id is final.
//! - The holders of a resource are compatible; no fencing token is used twice; a request that
//!   conflicts with nothing is granted.
//! - A record with an outdated epoch is rejected.
//! - The locks of a committed but undelivered coordination are not granted to any other requester,
//!   even if its process has crashed (duty 7 of `locks`).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;

use super::bugs::Bug;
use super::monitor::SharedMonitor;
use crate::consensus::raft::simulated::{AppliedEntry, Auditor};
use crate::model::ids::InstanceId;
use crate::model::lock::{Grant, LockInfo, LockMode, RequesterId, ResourceId, WaitId};
use crate::model::outcome::Decision;
use crate::model::record::Record;
use crate::model::time::Timestamp;
use crate::protocol::lock_plan::{PlannedLock, locks_of};
use crate::protocol::replica::{
    Answer, Answered, Command, Coordination, Effect, Entry, Position, Replica,
};

type Wanted = Vec<(ResourceId, LockMode)>;

/// An entry with its responses and effects on the node that applied it first.
struct Applied {
    term: u64,
    entry: Entry,
    answered: Vec<Answered>,
    effects: Vec<Effect>,
}

#[derive(Default)]
struct AuditState {
    entries: BTreeMap<u64, Applied>,
    /// The entry before an injected bug changed it.
    original: Option<Entry>,
    /// When each node applied its last entry, by its wall clock.
    last_applied_at: BTreeMap<InstanceId, Timestamp>,
    tokens: BTreeSet<(ResourceId, u64)>,
    waits: BTreeMap<(InstanceId, WaitId), Wanted>,
}

/// The auditor of one run.
pub(super) struct Audit {
    monitor: SharedMonitor,
    bug: Option<Bug>,
    state: RefCell<AuditState>,
}

/// Whether two values differ in more than timestamps. An injected clock bug must be detected by its
/// consequences.
fn differ<T: Debug + PartialEq>(one: &T, other: &T) -> bool {
    let without_times = |address: &T| -> String {
        let text = format!("{address:?}");
        let parts = text.split("Timestamp(").enumerate();
        let after =
            |part: &str| part.split_once(')').map_or(String::new(), |(_, rest)| rest.to_owned());
        parts.map(|(at, part)| if at == 0 { part.to_owned() } else { after(part) }).collect()
    };
    one != other && without_times(one) != without_times(other)
}

/// The processes whose sessions end.
fn ended(effects: &[Effect]) -> Vec<InstanceId> {
    let whose = |effect: &Effect| match effect {
        Effect::SessionEnded { instance } => Some(instance.clone()),
        _ => None,
    };
    effects.iter().filter_map(whose).collect()
}

impl Audit {
    pub(super) fn new(monitor: SharedMonitor, bug: Option<Bug>) -> Self {
        Self { monitor, bug, state: RefCell::default() }
    }

    /// Compares an entry with the first node's copy. Returns true if this is the first node.
    fn check_same_entry(
        &self,
        node: &InstanceId,
        entry: &Entry,
        applied: &AppliedEntry<'_>,
    ) -> bool {
        let Position { term, index } = applied.position;
        let mut state = self.state.borrow_mut();
        let Some(first) = state.entries.get(&index) else {
            let (answered, effects) = (applied.answered.clone(), applied.effects.clone());
            state.entries.insert(index, Applied { term, entry: entry.clone(), answered, effects });
            return true;
        };
        let (before, now) = (ended(&first.effects), ended(applied.effects));
        if first.term != term || differ(&first.entry, entry) {
            self.monitor.fail(format!("the entry {index} is another one now, on {node}"));
        } else if before != now {
            let words = format!("sessions do not end alike in {index}: on {node} {now:?}");
            self.monitor.fail(format!("{words}, elsewhere {before:?}"));
        } else if differ(&first.answered, &applied.answered)
            || differ(&first.effects, applied.effects)
        {
            self.monitor.fail(format!("the entry {index} means something else on {node}"));
        }
        false
    }

    fn check_decisions(&self, entry: &Entry, replica: &Replica) {
        let commands = entry.proposals.iter().flat_map(|proposal| &proposal.commands);
        for command in commands {
            let (Command::Decide { id, .. } | Command::Append { id, .. }) = command else {
                continue;
            };
            let Some(standing) = replica.decision(id) else { continue };
            let decided = (standing.decision, standing.index);
            let mut monitor = self.monitor.lock();
            let first = *monitor.decisions.entry(id.clone()).or_insert(decided);
            if first.0 != decided.0 {
                monitor.fail(format!("a decision was overwritten: {id}, first {first:?}"));
            }
        }
    }

    fn check_owners(&self, entry: &Entry, applied: &AppliedEntry<'_>) {
        let is_adoption = |command: &Command| matches!(command, Command::Adopt { .. });
        if entry.proposals.iter().flat_map(|it| &it.commands).any(is_adoption) {
            return;
        }
        for (proposal, answered) in entry.proposals.iter().zip(&applied.answered) {
            let answers = answered.answers.iter().flatten();
            for (command, answer) in proposal.commands.iter().zip(answers) {
                let Command::Append { id, record, epoch, .. } = command else { continue };
                let is_kept =
                    matches!(answer, Answer::Recorded) && !matches!(record, Record::Begin { .. });
                let owner = applied.replica.coordination(id).map(|it| it.owner.clone());
                // The records of a withdrawn request have no owner, unless they are adopted.
                let is_unowned = applied.replica.coordination(id).is_some_and(|it| {
                    it.request.is_withdrawn() && it.owner == InstanceId::nobody()
                });
                // Any process may record a requested abort, with the epoch of the current owner.
                let is_abort =
                    matches!(
                        record,
                        Record::Decision { decision: Decision::Abort, reason: Some(reason), .. }
                            if reason.code == "transaction.aborted.requested"
                    ) && applied.replica.coordination(id).is_some_and(|it| it.epoch == *epoch);
                if is_kept && !is_unowned && !is_abort && owner.as_ref() != Some(&proposal.instance)
                {
                    let (proposer, kind) = (&proposal.instance, record.kind());
                    self.monitor.fail(format!(
                        "a deposed owner wrote: {proposer} the {kind} of {id}, which is {owner:?}'s"
                    ));
                }
            }
        }
    }

    /// Checks that the holders of each resource are compatible.
    fn check_holders(&self, replica: &Replica) {
        let status = replica.lock_table().status(None);
        let holders: Vec<_> = status.iter().filter(|info| info.lock_id.is_some()).collect();
        for (at, one) in holders.iter().enumerate() {
            let conflicts = |other: &&&LockInfo| {
                other.resource == one.resource
                    && other.requester != one.requester
                    && !other.mode.is_compatible_with(one.mode)
            };
            if let Some(other) = holders[at + 1..].iter().find(conflicts) {
                self.monitor.fail(format!("locks do not exclude: {one:?} and {other:?}"));
            }
        }
    }

    /// Checks that a crashed process's locks pass to the process that adopts its coordination.
    fn check_undelivered(&self, replica: &Replica) {
        let prepared = self.monitor.lock().prepared.clone();
        let is_undelivered = |open: &&Arc<Coordination>| {
            let id = &open.request.id;
            let decision = replica.decision(id).map(|standing| standing.decision);
            decision == Some(Decision::Commit) && prepared.iter().any(|(other, _)| other == id)
        };
        let status = replica.lock_table().status(None);
        for open in replica.open_coordinations().filter(is_undelivered) {
            let planned = locks_of(&open.request);
            let requester = RequesterId::from(&open.request.id);
            let other = status.iter().find(|info| {
                let conflicts = |lock: &PlannedLock| {
                    lock.resource == info.resource && !lock.mode.is_compatible_with(info.mode)
                };
                info.lock_id.is_some()
                    && info.requester != requester
                    && planned.iter().any(conflicts)
            });
            if let Some(other) = other {
                let (id, whose, lock) = (&open.request.id, &other.requester, &other.resource);
                self.monitor.fail(format!("{whose} got {lock} before {id} is delivered"));
            }
        }
    }

    fn record_grants(&self, wanted: &Wanted, grants: &[Grant]) {
        let mut state = self.state.borrow_mut();
        for ((_, mode), grant) in wanted.iter().zip(grants) {
            if self.monitor.lock().granted.insert(grant.lock_id.clone(), *mode).is_some() {
                // The requester already held the lock and received the same grant again.
                continue;
            }
            if !state.tokens.insert((grant.resource.clone(), grant.fencing_token)) {
                let (resource, token) = (&grant.resource, grant.fencing_token);
                self.monitor.fail(format!("a token was given twice: {token} of {resource}"));
            }
        }
    }

    fn record_locks(&self, entry: &Entry, applied: &AppliedEntry<'_>) {
        for (proposal, answered) in entry.proposals.iter().zip(&applied.answered) {
            let answers = answered.answers.iter().flatten();
            for (command, answer) in proposal.commands.iter().zip(answers) {
                let Command::Acquire { wait, wanted, requester, .. } = command else { continue };
                match answer {
                    Answer::Granted(grants) => self.record_grants(wanted, grants),
                    Answer::Waits => {
                        let key = (proposal.instance.clone(), *wait);
                        self.state.borrow_mut().waits.insert(key, wanted.clone());
                        self.check_wait(entry, requester, wanted, applied);
                        self.monitor.count("waits");
                    }
                    _ => {}
                }
            }
        }
        for effect in applied.effects.iter() {
            match effect {
                Effect::Granted { instance, wait, grants } => {
                    let wanted = self.state.borrow_mut().waits.remove(&(instance.clone(), *wait));
                    self.record_grants(&wanted.unwrap_or_default(), grants);
                }
                Effect::Deadlock(_) => self.monitor.count("deadlocks"),
                Effect::SessionEnded { .. } => self.monitor.count("sessions ended"),
                _ => {}
            }
        }
    }

    /// Checks that a lone waiter conflicts with a holder, according to Gray's matrix.
    fn check_wait(
        &self,
        entry: &Entry,
        requester: &RequesterId,
        wanted: &Wanted,
        applied: &AppliedEntry<'_>,
    ) {
        let commands = entry.proposals.iter().flat_map(|it| &it.commands);
        let commands = commands.filter(|it| !matches!(it, Command::KeepAlive { .. })).count();
        let table = applied.replica.lock_table();
        if commands != 1 || !applied.effects.is_empty() || table.waiting() != 1 {
            return;
        }
        let is_in_the_way = |info: &LockInfo| {
            let Some(lock_id) = &info.lock_id else { return false };
            let mode = self.monitor.lock().granted.get(lock_id).copied().unwrap_or(info.mode);
            info.requester != *requester
                && wanted.iter().any(|(resource, asked)| {
                    *resource == info.resource && !asked.is_compatible_with(mode)
                })
        };
        if !table.status(None).iter().any(is_in_the_way) {
            let words = "waits for nothing that conflicts";
            self.monitor.fail(format!("{requester} {words}: {wanted:?}"));
        }
    }
}

impl Auditor for Audit {
    fn before(&self, node: &InstanceId, _at: Position, entry: &Entry) -> Entry {
        let mut state = self.state.borrow_mut();
        state.original = Some(entry.clone());
        let now = crate::base::simulated::wall_clock().unwrap_or_default();
        let last = state.last_applied_at.insert(node.clone(), now).unwrap_or(now);
        let mut entry = entry.clone();
        if let Some(bug) = self.bug {
            bug.before(&mut entry, now.since(last));
        }
        entry
    }

    fn after(&self, node: &InstanceId, mut applied: AppliedEntry<'_>) -> Vec<Answered> {
        let Some(entry) = self.state.borrow_mut().original.take() else { return applied.answered };
        if let Some(bug) = self.bug {
            bug.after(&entry, &mut applied);
        }
        if self.check_same_entry(node, &entry, &applied) {
            self.monitor
                .note(|| format!("   {node} carries out {:?}: {entry:?}", applied.position));
            self.monitor.count("entries");
            self.check_decisions(&entry, applied.replica);
            self.check_owners(&entry, &applied);
            self.check_holders(applied.replica);
            self.check_undelivered(applied.replica);
            self.record_locks(&entry, &applied);
        }
        applied.answered
    }
}
