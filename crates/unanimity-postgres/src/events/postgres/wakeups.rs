//! Decides which notifications this process responds to, so that the polls for an event do not grow
//! with the number of processes.
//!
//! A publisher names its event types on [`KINDS`], just before the notification that any release
//! sends. Of the members that accept them, two kinds poll immediately: those whose last polls
//! found events, and each other one in turn, which spreads the work. The rest share a later poll.
//! A publisher that is handling the event's stream continues it itself, and names its groups too.
//! Invariant: a notification that names no types wakes every member that has room.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::events::SubscriptionId;
use crate::events::member::Member;
use crate::events::request::Publish;

/// The channel on which a publisher has a line for each type and each such group.
pub(super) const KINDS: &str = "unanimity_bus_kinds";
const KIND: &str = "type ";
const GROUP: &str = "group ";
/// A member that holds this many streams lets the others compete for more.
const CONTINUED_MAX: usize = 64;
/// A notification has fewer than 8,000 bytes.
const PAYLOAD_MAX: usize = 4_000;
/// How long a member leaves an event to the others.
const LATER: Duration = Duration::from_millis(50);
/// One poll can come up empty because an earlier one has claimed the event already.
const MISSES_MAX: u32 = 2;

/// The payload for [`KINDS`]. It is empty, which stands for all types, if they do not fit.
pub(super) fn payload_of(kinds: &[&str], groups: &[&str]) -> String {
    let kinds: BTreeSet<&&str> = kinds.iter().collect();
    let kinds = kinds.into_iter().map(|kind| format!("{KIND}{kind}"));
    let lines: Vec<_> = kinds.chain(groups.iter().map(|group| format!("{GROUP}{group}"))).collect();
    let payload = lines.join("\n");
    let fits = payload.len() <= PAYLOAD_MAX && !lines.iter().any(|line| line.contains('\n'));
    if fits { payload } else { String::new() }
}

/// The groups in which this process will claim some of these events, because it is handling their
/// stream. It then stores its report and makes its claim in one commit.
pub(super) fn continued_groups<'a>(members: &'a [Arc<Member>], batch: &[Publish]) -> Vec<&'a str> {
    let is_handled = |stream: &str| members.iter().any(|member| member.claims().has(stream));
    let continued = batch.iter().map(|it| &it.event).filter(|event| is_handled(&event.stream));
    let kinds: BTreeSet<&String> = continued.map(|event| &event.kind).collect();
    let continues = |member: &&Arc<Member>| {
        let claims = member.claims();
        member.kind.as_ref().is_some_and(|kind| kinds.contains(kind))
            && claims.room() > 0
            && claims.count() < CONTINUED_MAX
    };
    members.iter().filter(continues).filter_map(|member| member.name.as_deref()).collect()
}

#[derive(Default)]
struct Standing {
    /// The number of notifications that concerned the member.
    notifications: u64,
    /// The consecutive polls for a notification that found nothing.
    misses: u32,
    is_notified: bool,
}

#[derive(Default)]
pub(super) struct Wakeups {
    /// The server process that has just named types, and the types.
    named: Option<(i32, String)>,
    members: HashMap<SubscriptionId, Standing>,
    /// The number of other sessions, and how many of them have a lower id.
    others: (u64, u64),
    poll_at: Option<Instant>,
}

impl Wakeups {
    pub(super) fn name(&mut self, sender: i32, kinds: &str) {
        self.named = (!kinds.is_empty()).then(|| (sender, kinds.to_owned()));
    }

    pub(super) fn set_others(&mut self, own: i64, others: impl Iterator<Item = i64>) {
        self.others =
            others.fold((0, 0), |(all, lower), id| (all + 1, lower + u64::from(id < own)));
    }

    /// Returns whether to poll now. Otherwise, [`Self::poll_at`] may have changed.
    pub(super) fn notified(&mut self, sender: i32, members: &[Arc<Member>]) -> bool {
        let mut members = members.iter().filter(|member| member.claims().room() > 0);
        let Some((_, kinds)) = self.named.take().filter(|(named, _)| *named == sender) else {
            return members.next().is_some();
        };
        let has = |prefix: &str, name: &str| {
            kinds.split('\n').any(|line| line.strip_prefix(prefix) == Some(name))
        };
        let is_named = |kind: &String| has(KIND, kind);
        let (mut is_due, (others, rank)) = (false, self.others);
        for member in members.filter(|member| member.kind.as_ref().is_none_or(is_named)) {
            self.poll_at.get_or_insert_with(|| Instant::now() + LATER);
            if member.name.as_ref().is_some_and(|group| has(GROUP, group)) {
                continue;
            }
            let standing = self.members.entry(member.id).or_default();
            standing.notifications += 1;
            standing.is_notified = true;
            is_due |= member.is_own()
                || standing.misses < MISSES_MAX
                || standing.notifications % (others + 1) == rank;
        }
        is_due
    }

    /// When the poll for the notifications that were left to others is due.
    pub(super) fn poll_at(&self) -> Option<Instant> {
        self.poll_at
    }

    /// Notes the start of a poll, which covers all notifications so far.
    pub(super) fn polling(&mut self, members: &[Arc<Member>]) {
        self.poll_at = None;
        self.members.retain(|id, standing| {
            let is_notified = std::mem::take(&mut standing.is_notified);
            standing.misses = standing.misses.saturating_add(u32::from(is_notified));
            members.iter().any(|member| member.id == *id)
        });
    }

    /// Notes that a poll has found events for a member.
    pub(super) fn claimed(&mut self, member: SubscriptionId) {
        self.members.entry(member).or_default().misses = 0;
    }
}
