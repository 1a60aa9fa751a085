//! Reads the open changes. The local replica suffices if it has the caller's begins, because it
//! then has all earlier ones.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::{ReplicatedJournal, fold_records};
use crate::cluster::ReplicatedLog;
use crate::journal::JournalReply;
use crate::journal::changes::{NewChanges, identities_in, is_ordered};
use crate::model::ids::CoordinationId;
use crate::protocol::replica::Replica;

/// Detects the changes that another journal has begun, so that one that is alone need not read.
#[derive(Default)]
pub(super) struct ForeignChanges {
    checked_through: AtomicU64,
    may_exist: AtomicBool,
}

impl ForeignChanges {
    /// Compares the replica's new changes with those that a proposal has just begun.
    pub(super) fn check(&self, log: &dyn ReplicatedLog, begun: &[&CoordinationId]) {
        if begun.is_empty() {
            return;
        }
        log.read_local(&mut |replica| {
            let after = self.checked_through.swap(replica.last_order(), Ordering::SeqCst);
            let new = replica.open_since(after).filter(|it| is_ordered(&it.request));
            let own = begun.iter().rev().map(|id| (*id, log.instance()));
            let differs = new.map(|it| (&it.request.id, &it.owner)).ne(own);
            self.may_exist.fetch_or(differs, Ordering::SeqCst);
        });
    }

    pub(super) fn take(&self) -> bool {
        self.may_exist.swap(false, Ordering::SeqCst)
    }
}

impl ReplicatedJournal {
    pub(super) fn read_changes(
        &self,
        after: u64,
        begun: &[CoordinationId],
        reply: JournalReply<NewChanges>,
    ) {
        let mut local = None;
        self.inner.log.read_local(&mut |replica| {
            let is_new = |id| {
                replica
                    .coordination(id)
                    .is_some_and(|it| it.order > after && it.owner == *self.inner.log.instance())
            };
            local = (!begun.is_empty() && begun.iter().all(is_new))
                .then(|| changes_after(replica, after));
        });
        match local {
            Some(found) => reply.send(Ok(found)),
            None => self.query(reply, move |replica| changes_after(replica, after)),
        }
    }
}

fn changes_after(replica: &Replica, after: u64) -> NewChanges {
    let open = replica.open_since(after).filter(|it| is_ordered(&it.request));
    let mut changes: Vec<_> = open
        .filter_map(|it| Some((fold_records(it)?, identities_in(&it.records.first()?.1))))
        .collect();
    changes.reverse();
    NewChanges { changes, seen: vec![i64::try_from(replica.last_order()).unwrap_or(0)] }
}
