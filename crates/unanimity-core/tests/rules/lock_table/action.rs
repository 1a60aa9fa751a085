//! Lock table actions and their results, with numbers as names, and an adapter for the real table.
//!
//! Invariant checked here: tokens increase with every grant.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;
use std::time::Duration;

use unanimity_core::model::lock::{
    Deadlock, Grant, LockError, LockId, LockMode, RequesterId, ResourceId, WaitId,
};
use unanimity_core::model::time::Timestamp;
use unanimity_core::protocol::lock_table::{AcquireRequest, Answer, Effect, LockTable};

use super::oracle::Oracle;

/// One step. Times are in milliseconds; a claim has the number of its request.
#[derive(Clone, Copy, Debug)]
pub(super) enum Action {
    Acquire {
        number: u64,
        who: usize,
        on: usize,
        mode: LockMode,
        timeout: Option<u64>,
        lease: Option<u64>,
    },
    Release {
        number: u64,
    },
    ReleaseAll {
        who: usize,
    },
    Cancel {
        number: u64,
    },
    Downgrade {
        number: u64,
        mode: LockMode,
    },
    Renew {
        number: u64,
        lease: u64,
    },
    /// Time advances, and the table is stepped.
    Advance {
        by: u64,
    },
    /// Time advances, but the table only notices at the next step.
    AdvanceSilently {
        by: u64,
    },
}

/// A result or a notification of a step.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Notice {
    Granted(u64),
    Waits(u64),
    Refused(u64, RefusalReason),
    Lost(u64),
    Cycle { number: u64, members: Vec<usize> },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RefusalReason {
    Timeout,
    Cancelled,
    Deadlock,
}

/// An edge of the wait-for graph: the waiter and the blocker.
pub(super) type WaitEdge = (usize, usize);

/// The bugs that can be injected into a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bug {
    ReadersOvertake,
    IntentsIgnored,
    CancelGrantsNobody,
    UpgradesGoToTheEnd,
    LeasesNeverEnd,
    DeadlocksNotDetected,
    OldestIsVictim,
    ProtectedIsVictim,
}

pub(super) const BUGS: [Bug; 8] = [
    Bug::ReadersOvertake,
    Bug::IntentsIgnored,
    Bug::CancelGrantsNobody,
    Bug::UpgradesGoToTheEnd,
    Bug::LeasesNeverEnd,
    Bug::DeadlocksNotDetected,
    Bug::OldestIsVictim,
    Bug::ProtectedIsVictim,
];

/// All claims in the order of each resource: resource, requester, mode, and whether it is held.
pub(super) type ClaimList = Vec<(usize, usize, LockMode, bool)>;

/// A table that is compared with the oracle.
pub(super) trait TestedTable {
    fn apply(&mut self, action: &Action) -> Vec<Notice>;
    fn claim_list(&self) -> ClaimList;
    fn edges(&self) -> Vec<WaitEdge>;
}

impl TestedTable for Oracle {
    fn apply(&mut self, action: &Action) -> Vec<Notice> {
        self.apply(action, None).expect("what it chooses itself it does not doubt")
    }

    fn claim_list(&self) -> ClaimList {
        let mut claim_list: ClaimList =
            self.claims.iter().map(|it| (it.on, it.who, it.mode, it.is_held)).collect();
        claim_list.sort_by_key(|(on, ..)| *on);
        claim_list
    }

    fn edges(&self) -> Vec<WaitEdge> {
        self.edges()
    }
}

/// The real table.
#[derive(Clone)]
pub(super) struct RealTable {
    pub(super) table: LockTable,
    now: Timestamp,
    locks: BTreeMap<u64, (LockId, usize)>,
    last_token: u64,
    /// The tokens of the current step.
    tokens: BTreeSet<u64>,
    protected: Vec<usize>,
}

impl RealTable {
    pub(super) fn new(protected: Vec<usize>) -> Self {
        let (now, locks) = (Timestamp(0), BTreeMap::new());
        let (table, tokens) = (LockTable::new(1_000, 1), BTreeSet::new());
        Self { table, now, locks, last_token: 0, tokens, protected }
    }

    /// Whether the table has forgotten everything.
    pub(super) fn is_empty(&self) -> bool {
        self.table.is_empty() && self.table.waiting() == 0 && self.table.deadline().is_none()
    }

    /// Forgets the ids of ended claims.
    pub(super) fn forget_all_but(&mut self, living: impl Fn(u64) -> bool) {
        self.locks.retain(|number, _| living(*number));
    }

    fn add_grant(&mut self, number: u64, who: usize, grant: Grant) -> Notice {
        // One step may grant before and after its own result, so only steps are compared.
        assert!(grant.fencing_token > self.last_token, "a token does not grow");
        assert!(self.tokens.insert(grant.fencing_token), "a token came twice");
        self.locks.insert(number, (grant.lock_id, who));
        Notice::Granted(number)
    }

    fn acquire(&mut self, action: &Action, effects: &mut Vec<Effect>) -> Option<Answer> {
        let Action::Acquire { number, who, on, mode, timeout, lease } = *action else {
            return None;
        };
        let call = AcquireRequest {
            resource: resource(on),
            mode,
            requester: requester(who),
            timeout: timeout.map(Duration::from_millis),
            lease: lease.map(Duration::from_millis),
            working_since: Timestamp(i64::try_from(who).expect("is small")),
            is_protected: self.protected.contains(&who),
            submission: None,
            owner: None,
        };
        // A later effect needs the requester of this number.
        self.locks.insert(number, (LockId::from_text("none yet"), who));
        Some(self.table.acquire(self.now, WaitId(number), &call, effects))
    }

    fn answered(&mut self, number: u64, answer: Answer) -> Notice {
        match answer {
            Answer::Granted(grant) => self.add_grant(number, self.locks[&number].1, grant),
            Answer::Refused(error) => Notice::Refused(number, refusal_reason(&error)),
            Answer::Waits => Notice::Waits(number),
        }
    }

    fn notices(&mut self, effect: Effect, next: Option<&Effect>) -> Notice {
        match effect {
            Effect::Granted { wait, grant } => {
                let who = self.locks[&wait.0].1;
                self.add_grant(wait.0, who, grant)
            }
            Effect::Refused { wait, error } => Notice::Refused(wait.0, refusal_reason(&error)),
            Effect::Lost { lock_id, .. } => {
                let found = self.locks.iter().find(|(_, (id, _))| *id == lock_id);
                Notice::Lost(*found.expect("what is lost was granted").0)
            }
            Effect::Deadlock(Deadlock { cycle, .. }) => {
                let Some(Effect::Refused { wait, .. }) = next else {
                    panic!("the victim is told next");
                };
                Notice::Cycle { number: wait.0, members: cycle.iter().map(number_of).collect() }
            }
        }
    }
}

impl TestedTable for RealTable {
    fn apply(&mut self, action: &Action) -> Vec<Notice> {
        let mut effects = Vec::new();
        let held = |number: u64| {
            let (id, who) = self.locks.get(&number).cloned().unwrap_or((LockId::from_text("?"), 0));
            (id, requester(who))
        };
        let now = self.now;
        let mut first = None;
        match *action {
            Action::Acquire { .. } => first = self.acquire(action, &mut effects),
            Action::Release { number } => {
                let (id, who) = held(number);
                self.table.release(now, &id, who, &mut effects);
            }
            Action::ReleaseAll { who } => {
                self.table.release_all(now, requester(who), &mut effects);
            }
            Action::Cancel { number } => {
                self.table.cancel(now, WaitId(number), &mut effects);
            }
            Action::Downgrade { number, mode } => {
                let (id, who) = held(number);
                let grant = self.table.downgrade(now, (&id, who), mode, &mut effects);
                if let Some(grant) = grant {
                    self.add_grant(number, number_of(who), grant);
                }
            }
            Action::Renew { number, lease } => {
                let id = held(number).0;
                self.table.renew(now, &id, Duration::from_millis(lease), &mut effects);
            }
            Action::Advance { by } => {
                self.now = self.now + Duration::from_millis(by);
                self.table.time_reached(self.now, &mut effects);
            }
            Action::AdvanceSilently { by } => self.now = self.now + Duration::from_millis(by),
        }
        let all = effects.clone();
        let mut notices: Vec<Notice> = Vec::new();
        for (at, effect) in effects.into_iter().enumerate() {
            notices.push(self.notices(effect, all.get(at + 1)));
        }
        // Requests that were due before were granted first, with earlier tokens.
        if let (Some(answer), Action::Acquire { number, .. }) = (first, action) {
            notices.push(self.answered(*number, answer));
        }
        self.last_token = self.tokens.pop_last().unwrap_or(self.last_token);
        self.tokens.clear();
        notices
    }

    fn claim_list(&self) -> ClaimList {
        let infos = self.table.status(None).into_iter().map(|info| {
            let on = info.resource.as_str()[1..].parse().expect("a number");
            (on, number_of(&info.requester), info.mode, info.lock_id.is_some())
        });
        infos.collect()
    }

    fn edges(&self) -> Vec<WaitEdge> {
        let graph = self.table.wait_for_graph();
        let lines = graph.iter().flat_map(|(waiter, blockers)| {
            blockers.iter().map(|blocker| (number_of(waiter), number_of(blocker)))
        });
        let mut lines: Vec<WaitEdge> = lines.collect();
        lines.sort_unstable();
        lines
    }
}

fn refusal_reason(error: &LockError) -> RefusalReason {
    match error {
        LockError::Timeout { blockers, .. } => {
            assert!(blockers.contains('\''), "somebody is named: {blockers:?}");
            RefusalReason::Timeout
        }
        LockError::Cancelled => RefusalReason::Cancelled,
        LockError::Deadlock(_) => RefusalReason::Deadlock,
        other => panic!("{other}"),
    }
}

/// The number of requesters, and of resources.
const NAMES: usize = 32;

pub(super) fn resource(number: usize) -> &'static ResourceId {
    // The names have the order of the numbers.
    static ALL: LazyLock<Vec<ResourceId>> = LazyLock::new(|| {
        let name = |number: usize| ResourceId::new(&format!("r{number:03}"));
        (0..NAMES).map(|number| name(number).expect("a short name")).collect()
    });
    &ALL[number]
}

pub(super) fn requester(number: usize) -> &'static RequesterId {
    static ALL: LazyLock<Vec<RequesterId>> = LazyLock::new(|| {
        let name = |number: usize| RequesterId::new(&format!("q{number}"));
        (0..NAMES).map(|number| name(number).expect("a short name")).collect()
    });
    &ALL[number]
}

fn number_of(requester: &RequesterId) -> usize {
    requester.as_str()[1..].parse().expect("a number")
}
