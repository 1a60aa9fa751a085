//! Eleven injectable bugs that prove that the invariant checks can fail.
//!
//! None of them is in production code. Each is in a simulated component (the disk, the log's port
//! or the listener), or alters an entry before it is applied, or alters its result. `catches` lists
//! the error messages that must report each bug.

use std::time::Duration;

use serde_json::Value as Json;

use crate::base::simulated::Flaw;
use crate::consensus::raft::simulated::AppliedEntry;
use crate::model::lock::LockMode;
use crate::model::outcome::Decision;
use crate::model::record::Record;
use crate::protocol::replica::{Answer, Command, Effect, Entry, Replica};

/// An injected bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bug {
    /// A sync of the log returns before the data are on disk.
    NoSync,
    /// A later decision on an id replaces the first one.
    DecisionOverwritten,
    /// A node grants a lock based on its local state, before the entry is committed.
    GrantWithoutMajority,
    /// A node serves a read from its local state.
    StaleRead,
    /// Sessions end by the wall clock of each node, not by the time in the entries.
    ExpiryByWallClock,
    /// Fencing tokens come from a small pool.
    TokenReuse,
    /// A takeover does not increment the epoch.
    AdoptionWithoutEpoch,
    /// A node does not store its vote.
    VoteLost,
    /// The first granted waiter of a process is not notified.
    FirstWaitNotWoken,
    /// Shared and intent-shared conflict.
    SharedIntentRefused,
    /// The locks of coordinations end with the session of their process.
    LocksEndWithSession,
}

impl Bug {
    pub(super) const ALL: [Self; 11] = [
        Self::NoSync,
        Self::DecisionOverwritten,
        Self::GrantWithoutMajority,
        Self::StaleRead,
        Self::ExpiryByWallClock,
        Self::TokenReuse,
        Self::AdoptionWithoutEpoch,
        Self::VoteLost,
        Self::FirstWaitNotWoken,
        Self::SharedIntentRefused,
        Self::LocksEndWithSession,
    ];

    pub(super) fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|bug| format!("{bug:?}") == name)
    }

    /// Parts of the messages of the invariants that this bug breaks.
    pub(super) fn catches(self) -> &'static [&'static str] {
        match self {
            Self::NoSync => &["is another one now", "is lost", "broke its vote"],
            Self::DecisionOverwritten => &["a decision was overwritten"],
            Self::GrantWithoutMajority => &["that no majority granted"],
            Self::StaleRead => &["a stale read"],
            Self::ExpiryByWallClock => &["sessions do not end alike"],
            Self::TokenReuse => &["a token was given twice"],
            Self::AdoptionWithoutEpoch => &["a deposed owner wrote"],
            Self::VoteLost => &["broke its vote"],
            Self::FirstWaitNotWoken => &["was not woken"],
            Self::SharedIntentRefused => &["nothing that conflicts"],
            Self::LocksEndWithSession => &["is delivered"],
        }
    }

    /// A seed known to detect the bug. It is tried first to avoid a search.
    pub(super) fn caught_at(self) -> u64 {
        match self {
            Self::GrantWithoutMajority | Self::StaleRead | Self::TokenReuse => 0,
            Self::ExpiryByWallClock | Self::FirstWaitNotWoken | Self::VoteLost => 2,
            Self::SharedIntentRefused => 3,
            Self::NoSync => 4,
            Self::AdoptionWithoutEpoch | Self::DecisionOverwritten => 5,
            Self::LocksEndWithSession => 23,
        }
    }

    /// The flaw of the simulated disk or log that implements this bug.
    pub(super) fn flaw(self) -> Option<Flaw> {
        match self {
            Self::NoSync => Some(Flaw::NoSync),
            Self::VoteLost => Some(Flaw::VoteNotWritten),
            _ => None,
        }
    }

    /// Changes an entry before a node applies it. `wall_passed` is the time since its last entry.
    pub(super) fn before(self, entry: &mut Entry, wall_passed: Duration) {
        match self {
            Self::ExpiryByWallClock => entry.elapsed = wall_passed,
            Self::SharedIntentRefused => {
                let commands = entry.proposals.iter_mut().flat_map(|it| &mut it.commands);
                for command in commands {
                    if let Command::Acquire { wanted, .. } = command {
                        let intents = wanted.iter_mut().map(|(_, mode)| mode);
                        intents
                            .filter(|mode| **mode == LockMode::IntentShared)
                            .for_each(|mode| *mode = LockMode::IntentExclusive);
                    }
                }
            }
            Self::LocksEndWithSession => {
                let commands = entry.proposals.iter_mut().flat_map(|it| &mut it.commands);
                for command in commands {
                    if let Command::Acquire { journal, .. } = command {
                        *journal = None;
                    }
                }
            }
            _ => {}
        }
    }

    /// Changes the result of an applied entry.
    pub(super) fn after(self, entry: &Entry, applied: &mut AppliedEntry<'_>) {
        match self {
            Self::TokenReuse => reuse_tokens(applied),
            Self::DecisionOverwritten => overwrite(entry, applied),
            Self::AdoptionWithoutEpoch => lower_epochs(applied),
            _ => {}
        }
    }
}

fn reuse_tokens(applied: &mut AppliedEntry<'_>) {
    let answers = applied.answered.iter_mut().filter_map(|it| it.answers.as_mut()).flatten();
    let answered = answers.filter_map(|answer| match answer {
        Answer::Granted(grants) => Some(grants),
        _ => None,
    });
    let reported = applied.effects.iter_mut().filter_map(|effect| match effect {
        Effect::Granted { grants, .. } => Some(grants),
        _ => None,
    });
    for grant in answered.chain(reported).flatten() {
        grant.fencing_token %= 7;
    }
}

fn overwrite(entry: &Entry, applied: &mut AppliedEntry<'_>) {
    let mut overwritten = Vec::new();
    for (proposal, answered) in entry.proposals.iter().zip(&mut applied.answered) {
        let answers = answered.answers.iter_mut().flatten();
        for (command, answer) in proposal.commands.iter().zip(answers) {
            let (id, decision) = match command {
                Command::Decide { id, decision, .. } => (id, *decision),
                Command::Append { id, record: Record::Decision { decision, .. }, .. } => {
                    (id, *decision)
                }
                _ => continue,
            };
            let is_other =
                |replica: &Replica| replica.decision(id).is_some_and(|it| it.decision != decision);
            if is_other(applied.replica) {
                overwritten.push((id.to_string(), decision));
                *answer = Answer::Recorded;
            }
        }
    }
    for (id, decision) in overwritten {
        edit(applied.replica, |state| {
            set_decision(&mut state["ledger"]["decisions"][&id], decision);
        });
    }
}

fn set_decision(made: &mut Json, decision: Decision) {
    made["decision"] = serde_json::to_value(decision).expect("a word");
}

fn lower_epochs(applied: &mut AppliedEntry<'_>) {
    let answers = applied.answered.iter().filter_map(|it| it.answers.as_ref()).flatten();
    let adopted = answers.filter_map(|answer| match answer {
        Answer::Adopted(adopted) => Some(adopted),
        _ => None,
    });
    let ids: Vec<(String, u32)> =
        adopted.flatten().map(|it| (it.request.id.to_string(), it.epoch)).collect();
    for (id, epoch) in ids {
        edit(applied.replica, |state| {
            let coordination = &mut state["ledger"]["coordinations"][&id];
            coordination["epoch"] = (epoch - 1).into();
            if let Some([_, record]) = coordination["records"]
                .as_array_mut()
                .and_then(|records| records.last_mut())
                .and_then(|pair| pair.as_array_mut())
                .map(Vec::as_mut_slice)
            {
                record["epoch"] = (epoch - 1).into();
            }
        });
    }
}

/// Changes the replicated state through its snapshot.
fn edit(replica: &mut Replica, change: impl FnOnce(&mut Json)) {
    let mut snapshot: Json =
        serde_json::from_slice(&replica.snapshot()).expect("a snapshot is text");
    let is_upgraded = snapshot.get("state").is_some();
    change(if is_upgraded { &mut snapshot["state"] } else { &mut snapshot });
    let bytes = serde_json::to_vec(&snapshot).expect("it was text");
    *replica = Replica::restore(&bytes).expect("it is a state");
}
