//! A resource's queue, computed from the names of its lock nodes. This module does no I/O.
//!
//! **Order.** Nodes are ordered by sequence number, except that an upgrade is placed before the
//! sequence number embedded in its name. **Grants.** The granted nodes are the longest prefix of
//! the queue in which any two nodes are compatible or belong to the same requester. As a result,
//! grants are FIFO, adjacent compatible nodes are granted together, and a granted node stays
//! granted when others leave, because that only removes conflicts.
//!
//! **Upgrades.** A requester that holds a lock and requests another on the same resource would
//! queue behind requests that are waiting for its own lock. To avoid this deadlock, its node moves
//! ahead of the first waiting node. That is safe only while that node is still waiting, because
//! then no node behind it has ever been granted. The move is therefore a single transaction, which
//! checks that the first waiting node and one of its blockers still exist. If the requester's lock
//! ends first, the node queues again, because no other upgrade could move ahead of it.
//!
//! Invariants: the result depends only on the set of names. A node cannot be granted while all of
//! its `nodes_to_watch` exist, so watching those is sufficient.

use crate::model::lock::{LockMode, Owner};
use crate::protocol::lock_table::owners::Namesakes;

use super::path::ChildName;

#[derive(Clone, Debug)]
pub(super) struct QueueEntry {
    pub(super) name: ChildName,
    pub(super) child: String,
    /// Distinguishes the holders with this requester's name (see `protocol/lock_table/owners.rs`).
    namesake: usize,
    /// The entry's position (see [`Queue::rank`]).
    rank: Rank,
    /// Two nodes, one of which must leave before this node can be granted: the nearest node at or
    /// before this one that conflicts with an earlier node, and the nearest such earlier node.
    waits_for: Option<(usize, usize)>,
    /// The first waiting node behind this one that conflicts with it.
    first_blocked: Option<usize>,
}

/// The hash of a requester's name, and its number among those with that name.
type Holder<'a> = (&'a str, usize);

impl QueueEntry {
    /// Identifies the entry's requester within its queue.
    pub(super) fn holder(&self) -> Holder<'_> {
        (&self.name.requester_hash, self.namesake)
    }
}

/// The sort key of an entry: the sequence number at which it is placed, then upgrades first, then
/// its own sequence number.
type Rank = (u32, bool, u32);

/// All lock nodes in a container, in order. The conflicts of all entries are computed together, so
/// the cost per entry does not grow with the length of the queue.
#[derive(Clone, Debug, Default)]
pub(super) struct Queue {
    entries: Vec<QueueEntry>,
    /// The first sequence number, allowing for counter wraparound.
    first: u32,
    granted: usize,
}

/// Describes how an upgrade moves ahead of the waiting nodes.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct UpgradeMove {
    /// The sequence number before which the node will be placed.
    pub(super) before: u32,
    /// The node with that sequence number. It must still exist at the time of the move.
    pub(super) first: String,
    /// A node that blocks `first`. It must still exist at the time of the move.
    pub(super) guard: String,
}

impl Queue {
    /// Builds the queue, ignoring nodes created by other programs.
    pub(super) fn of(children: impl IntoIterator<Item = String>) -> Self {
        let entry = |child: String| {
            let name = ChildName::parse(&child)?;
            let (waits_for, first_blocked) = (None, None);
            let (namesake, rank) = (0, Rank::default());
            Some(QueueEntry { name, child, namesake, rank, waits_for, first_blocked })
        };
        let entries: Vec<QueueEntry> = children.into_iter().filter_map(entry).collect();
        let first = first_sequence(&entries);
        let mut queue = Self { entries, first, granted: 0 };
        for at in 0..queue.entries.len() {
            queue.entries[at].rank = queue.rank(&queue.entries[at].name);
        }
        queue.entries.sort_by_key(|entry| entry.rank);
        let mut namesakes = Namesakes::default();
        for entry in &mut queue.entries {
            entry.namesake = namesakes.number_of(&entry.name.requester_hash, entry.name.owner());
        }
        queue.granted = find_conflicts(&mut queue.entries);
        queue
    }

    /// The queue after the deletion of a node.
    pub(super) fn without(&self, child: &str) -> Self {
        let children = self.entries.iter().map(|entry| &entry.child);
        Self::of(children.filter(|other| *other != child).cloned())
    }

    /// The position of a node with this name.
    fn rank(&self, name: &ChildName) -> Rank {
        let from_first = |sequence: u32| sequence.wrapping_sub(self.first);
        let ChildName { before, sequence, .. } = *name;
        (from_first(before.unwrap_or(sequence)), before.is_none(), from_first(sequence))
    }

    pub(super) fn entries(&self) -> &[QueueEntry] {
        &self.entries
    }

    /// The number of granted entries, which come first.
    pub(super) fn granted(&self) -> usize {
        self.granted
    }

    pub(super) fn index_of(&self, child: &str) -> Option<usize> {
        let rank = self.rank(&ChildName::parse(child)?);
        let from = self.entries.partition_point(|entry| entry.rank < rank);
        let same = self.entries[from..].iter().take_while(|entry| entry.rank == rank);
        same.enumerate().find(|(_, entry)| entry.child == child).map(|(at, _)| from + at)
    }

    /// The entry with this tag.
    pub(super) fn tagged(&self, tag: &str) -> Option<&QueueEntry> {
        self.entries.iter().find(|entry| entry.name.tag == tag)
    }

    /// Whether the entry at `index` is orphaned: its session has ended, and its coordination still
    /// holds the lock.
    pub(super) fn is_orphaned(&self, index: usize) -> bool {
        let beside = self.entries[index].name.companion_of();
        // The two are usually adjacent, which saves a search.
        let mut near = self.entries[index.saturating_sub(1)..].iter().take(3);
        beside.is_some_and(|tag| !near.any(|it| it.name.tag == tag) && self.tagged(tag).is_none())
    }

    /// Whether the entry at `index` is a companion whose ephemeral node is in the queue too.
    pub(super) fn is_doubled(&self, index: usize) -> bool {
        self.entries[index].name.companion_of().is_some() && !self.is_orphaned(index)
    }

    /// Whether two requesters have held locks in this mode ever since an `earlier` read. If so, no
    /// conflicting lock was granted in between. One is not enough, because it may upgrade.
    pub(super) fn is_held_since(&self, earlier: &Self, mode: LockMode) -> bool {
        let held = earlier.entries[..earlier.granted].iter().rev();
        let mut holders = held
            .filter(|it| it.name.mode == mode && self.index_of(&it.child).is_some())
            .map(QueueEntry::holder);
        holders.next().is_some_and(|first| holders.any(|other| other != first))
    }

    fn conflicts(&self, index: usize, with: usize) -> bool {
        let (one, other) = (&self.entries[index], &self.entries[with]);
        one.holder() != other.holder() && !one.name.mode.is_compatible_with(other.name.mode)
    }

    /// The entries that block the one at `index`: earlier entries that conflict with it, or with
    /// another waiting entry ahead of it.
    pub(super) fn blockers(&self, index: usize) -> impl Iterator<Item = usize> {
        (0..index).filter(move |ahead| self.blocks(*ahead, index))
    }

    /// Whether the entry at `ahead` blocks the waiting entry at `index`.
    pub(super) fn blocks(&self, ahead: usize, index: usize) -> bool {
        self.entries[ahead].first_blocked.is_some_and(|first| first <= index)
    }

    /// Whether only kept nodes block the entry at `index`. They may be idle.
    pub(super) fn is_behind_kept_only(&self, index: usize) -> bool {
        self.blockers(index).all(|ahead| self.entries[ahead].name.kept_by().is_some())
    }

    /// Whether a process keeps a lock in this mode for this journal.
    pub(super) fn is_kept_for(&self, mode: LockMode, owner: Option<Owner>) -> bool {
        let mut granted = self.entries[..self.granted].iter().map(|entry| &entry.name);
        granted.any(|name| name.mode == mode && name.kept_by().is_some() && name.owner() == owner)
    }

    /// Whether the entry at `index` blocks another one.
    pub(super) fn is_waited_for(&self, index: usize) -> bool {
        self.entries[index].first_blocked.is_some()
    }

    /// The nodes to watch for the entry at `index`, which cannot be granted until one of them is
    /// deleted. If the entry itself conflicts with an earlier one, watching that node is enough. If
    /// it is compatible with all earlier entries, then two of those conflict with each other, and
    /// deleting either may unblock it. Empty for a granted entry.
    pub(super) fn nodes_to_watch(&self, index: usize) -> Vec<&str> {
        let Some((waiter, ahead)) = self.entries[index].waits_for else { return Vec::new() };
        let child = |index: usize| self.entries[index].child.as_str();
        let mut nodes = vec![child(ahead)];
        nodes.extend((waiter != index).then(|| child(waiter)));
        // Once the first node is granted, this one must move ahead, like an upgrade.
        let of_first = self.repeated(index).map(|first| self.nodes_to_watch(first));
        nodes.extend(of_first.into_iter().flatten());
        if self.entries[index].name.before.is_some() {
            nodes.extend(self.own_lock(index).map(child));
        }
        // A kept node may be replaced by a lock of this requester, and this one then moves ahead.
        nodes.extend(self.kept_blockers(index).filter(|at| *at != ahead).map(child));
        nodes
    }

    fn kept_blockers(&self, index: usize) -> impl Iterator<Item = usize> {
        let is_kept = |at: &usize| self.entries[*at].name.kept_by().is_some();
        (0..self.granted).filter(move |at| self.blocks(*at, index)).filter(is_kept)
    }

    /// The first granted entry of this entry's requester.
    fn own_lock(&self, index: usize) -> Option<usize> {
        let own = self.entries[index].holder();
        self.entries[..self.granted].iter().position(|it| it.holder() == own)
    }

    /// Whether this entry has moved ahead, but its requester no longer holds a lock.
    pub(super) fn has_lost_priority(&self, index: usize) -> bool {
        self.entries[index].name.before.is_some() && self.own_lock(index).is_none()
    }

    /// The first entry with the requester and the mode of this one, unless it is this one.
    pub(super) fn repeated(&self, index: usize) -> Option<usize> {
        let own = &self.entries[index];
        self.entries[..index]
            .iter()
            .position(|it| it.name.mode == own.name.mode && it.holder() == own.holder())
    }

    /// Whether the entry at `index` is likely to be granted when the node that it watches leaves.
    /// An exclusive node usually leaves as the only holder.
    pub(super) fn is_next(&self, index: usize) -> bool {
        self.entries[index].waits_for.is_none_or(|(_, ahead)| {
            let watched = &self.entries[ahead];
            let mut before = self.entries[..ahead].iter();
            self.kept_blockers(index).all(|at| at == ahead)
                && (watched.name.mode == LockMode::Exclusive
                    || before.all(|it| it.holder() == watched.holder()))
        })
    }

    /// The move for the entry at `index`, if its requester already holds a lock and another
    /// requester is waiting ahead of it.
    pub(super) fn upgrade_move(&self, index: usize) -> Option<UpgradeMove> {
        let own = &self.entries[index];
        let is_own = |entry: &QueueEntry| entry.holder() == own.holder();
        let first = self.granted;
        if own.name.before.is_some() || self.own_lock(index).is_none() || index <= first {
            return None;
        }
        if self.entries[first..index].iter().all(is_own) {
            return None;
        }
        let in_the_way = |ahead: &usize| self.conflicts(first, *ahead);
        // The requester's own lock is the best guard, because it stays in place while this request
        // waits.
        let own_guard = (0..first).filter(in_the_way).find(|ahead| is_own(&self.entries[*ahead]));
        let guard = own_guard.or_else(|| (0..first).rev().find(in_the_way))?;
        let ChildName { before, sequence, .. } = self.entries[first].name;
        let child = |index: usize| self.entries[index].child.clone();
        Some(UpgradeMove {
            before: before.unwrap_or(sequence),
            first: child(first),
            guard: child(guard),
        })
    }
}

/// The lowest sequence number. If the counter may have wrapped around, this is the number after the
/// widest gap, because the sequence numbers in a queue are close together.
fn first_sequence(entries: &[QueueEntry]) -> u32 {
    let mut all: Vec<u32> = entries
        .iter()
        .flat_map(|entry| [entry.name.sequence, entry.name.before.unwrap_or(entry.name.sequence)])
        .collect();
    all.sort_unstable();
    let (Some(least), Some(greatest)) = (all.first(), all.last()) else { return 0 };
    let mut widest = (least.wrapping_sub(*greatest), *least);
    for pair in all.windows(2) {
        widest = widest.max((pair[1] - pair[0], pair[1]));
    }
    if greatest - least <= u32::MAX / 2 { *least } else { widest.1 }
}

/// The last entries seen in one mode, from two different requesters. Two are needed because a
/// requester does not conflict with itself.
#[derive(Clone, Copy, Default)]
struct LastOfMode<'a> {
    last: Option<(usize, Holder<'a>)>,
    /// The last entry whose requester differs from that of `last`.
    other: Option<usize>,
}

impl<'a> LastOfMode<'a> {
    fn record(&mut self, at: usize, holder: Holder<'a>) {
        if let Some((before, whose)) = self.last
            && whose != holder
        {
            self.other = Some(before);
        }
        self.last = Some((at, holder));
    }

    fn of_other_requester(&self, holder: Holder<'_>) -> Option<usize> {
        let (at, whose) = self.last?;
        if whose == holder { self.other } else { Some(at) }
    }
}

/// The last entries seen in each mode during a pass.
type LastByMode<'a> = [LastOfMode<'a>; LockMode::ALL.len()];

/// The last entry of each mode that conflicts with `entry`.
fn last_conflicting(
    last_by_mode: &LastByMode<'_>,
    entry: &QueueEntry,
) -> impl Iterator<Item = usize> {
    let others = LockMode::ALL.into_iter().zip(last_by_mode);
    let last_conflicting = others.filter(|(mode, _)| !mode.is_compatible_with(entry.name.mode));
    last_conflicting.filter_map(|(_, latest)| latest.of_other_requester(entry.holder()))
}

/// Computes the conflicts of all entries. Returns the number of granted entries.
fn find_conflicts(entries: &mut [QueueEntry]) -> usize {
    let mut waits_for = Vec::with_capacity(entries.len());
    let mut last_by_mode = LastByMode::default();
    let mut last = None;
    for (at, entry) in entries.iter().enumerate() {
        let nearest = last_conflicting(&last_by_mode, entry).max();
        last = nearest.map(|ahead| (at, ahead)).or(last);
        waits_for.push(last);
        last_by_mode[entry.name.mode as usize].record(at, entry.holder());
    }
    let granted = waits_for.iter().position(Option::is_some).unwrap_or(entries.len());
    let mut first_blocked = vec![None; entries.len()];
    let mut last_by_mode = LastByMode::default();
    for (at, entry) in entries.iter().enumerate().rev() {
        first_blocked[at] = last_conflicting(&last_by_mode, entry).min();
        if at >= granted {
            last_by_mode[entry.name.mode as usize].record(at, entry.holder());
        }
    }
    for ((entry, waits_for), first_blocked) in entries.iter_mut().zip(waits_for).zip(first_blocked)
    {
        (entry.waits_for, entry.first_blocked) = (waits_for, first_blocked);
    }
    granted
}

#[cfg(test)]
#[path = "queue_test.rs"]
mod tests;
