//! Removes finished coordinations from a cluster's journal.
//!
//! Invariant: a coordination started by a workflow run (`RUN//3`) is kept until the run has
//! finished, because a replay would otherwise execute it again. A finished run never reopens, so it
//! is safe to check this before proposing the removal.

use std::sync::Arc;

use super::ReplicatedJournal;
use super::queue::Inner;
use crate::base::reply::Reply;
use crate::journal::{JournalError, JournalReply};
use crate::model::ids::CoordinationId;
use crate::model::time::Timestamp;
use crate::protocol::replica::{Answer, Command, Replica};

/// The maximum number of coordinations removed per proposal.
const REMOVE_BATCH_MAX: u32 = 500;

/// Whether this coordination was started by a workflow run that is still open, in its current
/// generation.
pub(super) fn is_needed(replica: &Replica, id: &CoordinationId) -> bool {
    let id = id.as_str();
    // Earlier releases need the outermost run too, whose id may end with a slash.
    let end = id.find("//").map(|at| at + usize::from(id[at..].starts_with("///")));
    let runs = [end, id.rfind("//")].into_iter().flatten();
    runs.filter_map(|end| replica.coordination(&CoordinationId::new(&id[..end]).ok()?)).any(|run| {
        let rest = &id[run.request.id.as_str().len() + 2..];
        let call =
            rest.split(|it: char| !it.is_ascii_digit()).next().unwrap_or(rest).parse::<u32>();
        run.ended_at().is_none() && !call.is_ok_and(|call| call < run.kept().first_call)
    })
}

impl ReplicatedJournal {
    /// Removes the oldest coordinations that finished before `before`, stopping at the first one
    /// that is still needed.
    pub(super) fn remove_oldest(&self, before: Timestamp, at_most: u64, reply: JournalReply<u64>) {
        let inner = Arc::clone(&self.inner);
        let then = reply.after(move |before, reply| forget(&inner, before, at_most, 0, reply));
        self.query_in_background(then, move |replica| {
            let mut first_needed = before;
            replica.visit_latest(Some(before), &mut |it| {
                let ended_at = it.ended_at().filter(|at| *at < first_needed);
                if let Some(at) = ended_at.filter(|_| is_needed(replica, &it.request.id)) {
                    first_needed = at;
                }
                true
            });
            first_needed
        });
    }

    /// Removes the given coordinations if they finished before `before` and are no longer needed.
    pub(super) fn remove_by_id(
        &self,
        mut ids: Vec<CoordinationId>,
        before: Timestamp,
        reply: JournalReply<u64>,
    ) {
        let inner = Arc::clone(&self.inner);
        let then = reply
            .after(move |ids, reply| propose(&inner, Command::ForgetThese { ids, before }, reply));
        self.query_in_background(then, move |replica| {
            ids.retain(|id| !is_needed(replica, id));
            ids
        });
    }
}

/// Removes batches until one is incomplete or `left` coordinations have been removed.
fn forget(inner: &Arc<Inner>, before: Timestamp, left: u64, count: u64, reply: JournalReply<u64>) {
    let again = Arc::clone(inner);
    let portion = u32::try_from(left).unwrap_or(u32::MAX).min(REMOVE_BATCH_MAX);
    let answered = move |more: Result<u64, JournalError>| match more {
        Ok(more) if more == u64::from(portion) && left > more => {
            forget(&again, before, left - more, count + more, reply);
        }
        more => reply.send(more.map(|more| count + more)),
    };
    propose(inner, Command::Forget { before, at_most: portion }, Reply::new(answered));
}

/// Proposes a removal, and replies with the number of coordinations removed.
fn propose(inner: &Arc<Inner>, command: Command, reply: JournalReply<u64>) {
    inner.request(vec![command], reply, |answers| match answers.first() {
        Some(Answer::Count(count)) => Ok(*count),
        _ => Ok(0),
    });
}
