//! A simple, slow lock table that the real one is compared against. It implements the rules in the
//! user documentation with linear searches of a single list.
//!
//! With an injected bug, it replaces the real table to test the comparison. If there are several
//! cycles, it adopts the real table's choice, and checks that it is a cycle whose youngest member
//! is the victim.

use unanimity_core::model::lock::LockMode;

use super::action::{Action, Bug, Notice, RefusalReason, WaitEdge};

/// A holder or a waiter.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Claim {
    pub(super) number: u64,
    pub(super) who: usize,
    pub(super) on: usize,
    pub(super) mode: LockMode,
    pub(super) is_held: bool,
    pub(super) is_upgrade: bool,
    /// When the wait or the lease ends.
    pub(super) until: Option<u64>,
    lease: Option<u64>,
}

impl Claim {
    fn conflicts_with(&self, other: &Self) -> bool {
        use LockMode::{Exclusive, IntentExclusive, Shared};
        let modes = (self.mode, other.mode);
        let is_compatible = !matches!(
            modes,
            (Exclusive, _) | (_, Exclusive) | (Shared, IntentExclusive) | (IntentExclusive, Shared)
        );
        self.on == other.on && self.who != other.who && !is_compatible
    }
}

#[derive(Clone, Default)]
pub(super) struct Oracle {
    /// The claims in the order of each resource: holders, waiting upgrades, other waiters.
    pub(super) claims: Vec<Claim>,
    pub(super) now: u64,
    pub(super) bug: Option<Bug>,
    /// The requesters that are never a victim. A higher number means a younger requester.
    pub(super) protected: Vec<usize>,
}

impl Oracle {
    /// Takes a step. `follow` has the notices of the real table, whose choice among several cycles
    /// is adopted.
    pub(super) fn apply(
        &mut self,
        action: &Action,
        follow: Option<&[Notice]>,
    ) -> Result<Vec<Notice>, String> {
        let mut notices = Vec::new();
        if let Action::Advance { by } | Action::AdvanceSilently { by } = action {
            self.now += by;
        }
        if !matches!(action, Action::AdvanceSilently { .. }) {
            self.expire_due(&mut notices);
        }
        match *action {
            Action::Acquire { number, who, on, mode, timeout, lease } => {
                let (until, is_held) = (None, false);
                let is_upgrade = self.holds(who, on).next().is_some();
                let claim = Claim { number, who, on, mode, is_held, is_upgrade, until, lease };
                self.acquire(claim, timeout, follow, &mut notices)?;
            }
            Action::Release { number } => {
                self.remove(|claim| claim.is_held && claim.number == number);
            }
            Action::ReleaseAll { who } => {
                notices.extend(
                    self.waiting_of(who)
                        .map(|number| Notice::Refused(number, RefusalReason::Cancelled)),
                );
                self.remove(|claim| claim.who == who);
            }
            Action::Cancel { number } => {
                let is_it = |claim: &Claim| !claim.is_held && claim.number == number;
                if self.claims.iter().any(is_it) {
                    notices.push(Notice::Refused(number, RefusalReason::Cancelled));
                }
                self.remove(is_it);
                if self.bug == Some(Bug::CancelGrantsNobody) {
                    return Ok(notices);
                }
            }
            Action::Downgrade { number, mode } => self.downgrade(number, mode),
            Action::Renew { number, lease } => {
                let until = Some(self.now + lease);
                let found = self.claims.iter_mut().find(|it| it.is_held && it.number == number);
                if let Some(claim) = found {
                    claim.until = until;
                }
            }
            Action::Advance { .. } | Action::AdvanceSilently { .. } => {}
        }
        self.grant_waiters(&mut notices);
        Ok(notices)
    }

    fn holds(&self, who: usize, on: usize) -> impl Iterator<Item = &Claim> {
        self.claims.iter().filter(move |held| held.is_held && held.who == who && held.on == on)
    }

    fn waiting_of(&self, who: usize) -> impl Iterator<Item = u64> {
        let waiting = self.claims.iter().filter(move |claim| !claim.is_held && claim.who == who);
        waiting.map(|claim| claim.number)
    }

    fn remove(&mut self, goes: impl Fn(&Claim) -> bool) {
        self.claims.retain(|claim| !goes(claim));
    }

    fn downgrade(&mut self, number: u64, mode: LockMode) {
        let found = self.claims.iter().position(|it| it.is_held && it.number == number);
        let is_weaker = |held: LockMode| match mode {
            LockMode::IntentShared => true,
            LockMode::Exclusive => held == LockMode::Exclusive,
            LockMode::Shared | LockMode::IntentExclusive => {
                held == mode || held == LockMode::Exclusive
            }
        };
        if let Some(at) = found.filter(|at| is_weaker(self.claims[*at].mode)) {
            let claim = self.claims.remove(at);
            self.add_holder(Claim { mode, ..claim });
        }
    }

    fn expire_due(&mut self, notices: &mut Vec<Notice>) {
        let now = self.now;
        let is_due = |claim: &Claim| claim.until.is_some_and(|until| until <= now);
        for claim in self.claims.iter().filter(|claim| is_due(claim)) {
            let refusal_reason = Notice::Refused(claim.number, RefusalReason::Timeout);
            notices.push(if claim.is_held { Notice::Lost(claim.number) } else { refusal_reason });
        }
        if self.bug == Some(Bug::LeasesNeverEnd) {
            notices.retain(|line| !matches!(line, Notice::Lost(_)));
            return self.remove(|claim| is_due(claim) && !claim.is_held);
        }
        self.remove(is_due);
        // All are removed before other requests are granted.
        self.grant_waiters(notices);
    }

    fn acquire(
        &mut self,
        claim: Claim,
        timeout: Option<u64>,
        follow: Option<&[Notice]>,
        notices: &mut Vec<Notice>,
    ) -> Result<(), String> {
        let covers = |held: &Claim| {
            use LockMode::{Exclusive, IntentExclusive, IntentShared, Shared};
            matches!(
                (held.mode, claim.mode),
                (Exclusive, _)
                    | (Shared, Shared | IntentShared)
                    | (IntentExclusive, IntentExclusive | IntentShared)
                    | (IntentShared, IntentShared)
            )
        };
        let is_covered = self.holds(claim.who, claim.on).any(covers);
        let place = self.position_for(&claim);
        let is_blocked = self.claims[..place].iter().any(|other| self.blocks(other, &claim));
        if is_covered || !is_blocked {
            notices.push(Notice::Granted(claim.number));
            let who = claim.who;
            self.add_holder(claim);
            // A requester with several waits can complete a cycle by an upgrade that overtakes
            // others.
            return self.break_cycles(who, follow, notices);
        }
        if timeout == Some(0) {
            notices.push(Notice::Refused(claim.number, RefusalReason::Timeout));
            return Ok(());
        }
        let until = timeout.map(|timeout| self.now + timeout);
        let (who, number) = (claim.who, claim.number);
        self.claims.insert(place, Claim { until, ..claim });
        notices.push(Notice::Waits(number));
        self.break_cycles(who, follow, notices)
    }

    /// The position of a waiter: behind the holders, with upgrades first, and next to an equal one.
    fn position_for(&self, claim: &Claim) -> usize {
        let key = |it: &Claim| (it.who, it.on, it.mode, it.is_upgrade, it.is_held);
        if let Some(equal) = self.claims.iter().rposition(|other| key(other) == key(claim)) {
            return equal + 1;
        }
        let goes_ahead = claim.is_upgrade && self.bug != Some(Bug::UpgradesGoToTheEnd);
        let is_behind = |other: &Claim| {
            goes_ahead && other.on == claim.on && !other.is_held && !other.is_upgrade
        };
        self.claims.iter().position(is_behind).unwrap_or(self.claims.len())
    }

    /// Whether an earlier claim blocks another one.
    fn blocks(&self, ahead: &Claim, claim: &Claim) -> bool {
        match self.bug {
            Some(Bug::ReadersOvertake) if !ahead.is_held => false,
            Some(Bug::IntentsIgnored) if ahead.mode == LockMode::IntentExclusive => false,
            _ => claim.conflicts_with(ahead),
        }
    }

    fn add_holder(&mut self, mut claim: Claim) {
        let is_new = !claim.is_held;
        claim.is_held = true;
        claim.until = if is_new { claim.lease.map(|lease| self.now + lease) } else { claim.until };
        let waits_here = |other: &Claim| other.on == claim.on && !other.is_held;
        let place = self.claims.iter().position(waits_here).unwrap_or(self.claims.len());
        self.claims.insert(place, claim);
    }

    fn grant_waiters(&mut self, notices: &mut Vec<Notice>) {
        loop {
            let can = |at: &usize| {
                let claim = &self.claims[*at];
                !claim.is_held && !self.claims[..*at].iter().any(|ahead| self.blocks(ahead, claim))
            };
            let Some(at) = (0..self.claims.len()).find(can) else { return };
            let claim = self.claims.remove(at);
            notices.push(Notice::Granted(claim.number));
            self.add_holder(claim);
        }
    }

    /// The edges of the wait-for graph.
    pub(super) fn edges(&self) -> Vec<WaitEdge> {
        let mut edges = Vec::new();
        for (at, claim) in self.claims.iter().enumerate().filter(|(_, claim)| !claim.is_held) {
            let ahead = self.claims[..at].iter().filter(|ahead| self.blocks(ahead, claim));
            edges.extend(ahead.map(|other| (claim.who, other.who)));
        }
        edges.sort_unstable();
        edges.dedup();
        edges
    }

    /// Whether a requester is part of a cycle.
    pub(super) fn is_in_cycle(edges: &[WaitEdge], who: usize) -> bool {
        let mut reached = vec![who];
        let mut at = 0;
        while at < reached.len() {
            let here = reached[at];
            for (_, to) in edges.iter().filter(|(from, _)| *from == here) {
                if *to == who {
                    return true;
                }
                if !reached.contains(to) {
                    reached.push(*to);
                }
            }
            at += 1;
        }
        false
    }

    fn break_cycles(
        &mut self,
        asker: usize,
        follow: Option<&[Notice]>,
        notices: &mut Vec<Notice>,
    ) -> Result<(), String> {
        if self.bug == Some(Bug::DeadlocksNotDetected) {
            return Ok(());
        }
        if let Some(follow) = follow {
            let cycles = follow.iter().filter_map(|line| match line {
                Notice::Cycle { number, members } => Some((*number, members)),
                _ => None,
            });
            for (number, members) in cycles {
                self.check_cycle(number, members)?;
                self.refuse_victim(number, members.clone(), notices);
            }
        } else {
            while let Some(members) = self.some_cycle(vec![asker]) {
                let Some(number) = self.wait_of_victim(&members) else { return Ok(()) };
                self.refuse_victim(number, members, notices);
            }
        }
        Ok(())
    }

    fn refuse_victim(&mut self, number: u64, members: Vec<usize>, notices: &mut Vec<Notice>) {
        notices.push(Notice::Cycle { number, members });
        notices.push(Notice::Refused(number, RefusalReason::Deadlock));
        self.remove(|claim| !claim.is_held && claim.number == number);
        self.grant_waiters(notices);
    }

    fn check_cycle(&self, number: u64, members: &[usize]) -> Result<(), String> {
        let edges = self.edges();
        for (at, who) in members.iter().enumerate() {
            let next = members[(at + 1) % members.len()];
            if !edges.contains(&(*who, next)) {
                return Err(format!("{who} does not wait for {next} in {members:?}: {edges:?}"));
            }
        }
        let youngest = members.iter().filter(|who| !self.protected.contains(who)).max();
        let waits = self.waiting_of(members[0]).any(|wait| wait == number);
        if youngest != members.first() || !waits {
            return Err(format!("wait {number} had to give way in {members:?}"));
        }
        Ok(())
    }

    /// Finds a cycle with a victim, for a table with an injected bug.
    fn some_cycle(&self, path: Vec<usize>) -> Option<Vec<usize>> {
        let last = *path.last()?;
        for (_, to) in self.edges().into_iter().filter(|(from, _)| *from == last) {
            if to == path[0] {
                let members = self.rotated_to_victim(path.clone());
                if self.wait_of_victim(&members).is_some() {
                    return Some(members);
                }
                continue;
            }
            if !path.contains(&to) {
                let found = self.some_cycle([path.as_slice(), &[to]].concat());
                if found.is_some() {
                    return found;
                }
            }
        }
        None
    }

    fn rotated_to_victim(&self, mut members: Vec<usize>) -> Vec<usize> {
        let is_candidate = |who: &&usize| match self.bug {
            Some(Bug::ProtectedIsVictim) => true,
            _ => !self.protected.contains(who),
        };
        let candidates = members.iter().filter(is_candidate);
        let victim = match self.bug {
            Some(Bug::OldestIsVictim) => candidates.min(),
            _ => candidates.max(),
        };
        let first = victim.and_then(|victim| members.iter().position(|who| who == victim));
        members.rotate_left(first.unwrap_or(0));
        members
    }

    fn wait_of_victim(&self, members: &[usize]) -> Option<u64> {
        let (victim, next) = (members[0], members[1 % members.len()]);
        if self.protected.contains(&victim) && self.bug != Some(Bug::ProtectedIsVictim) {
            return None;
        }
        let found = self.claims.iter().enumerate().find(|(at, claim)| {
            let is_own = !claim.is_held && claim.who == victim;
            let blocks_it = |ahead: &Claim| ahead.who == next && self.blocks(ahead, claim);
            is_own && self.claims[..*at].iter().any(blocks_it)
        });
        found.map(|(_, claim)| claim.number)
    }
}
