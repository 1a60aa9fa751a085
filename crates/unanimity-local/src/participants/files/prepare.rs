//! Stages a transaction's contents before the group committer validates it.
//!
//! Up to [`CONCURRENT_MAX`] contents are written and synced concurrently. Each job handles one
//! content and then requeues itself, so a transaction with many files delays others by only a few
//! files. The last content is synced while the committer syncs the log. Invariants: a commit vote
//! is only sent once all contents are durable; if one cannot be written or the deadline passes, all
//! are discarded.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use super::disk::Unsynced;
use super::group_commit::{GroupCommitter, Request, Staged};
use super::ledger::TransactionState;
use super::plan;
use crate::base::failpoint;
use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::model::failure::{Explanation, FailureKind};
use crate::model::outcome::Vote;
use crate::participants::PrepareCall;
use crate::participants::key_value::read_operations;
use crate::participants::worker::Turn;

/// The number of contents that one transaction stages concurrently: half of the worker threads.
const CONCURRENT_MAX: usize = super::WORKERS / 2;

/// A content to stage.
struct Put {
    /// The index of its effect.
    effect: usize,
    /// The index of its operation in the request.
    operation: usize,
}

/// A transaction whose contents are being staged. The last job to finish submits it.
struct Staging {
    committer: Arc<GroupCommitter>,
    call: PrepareCall,
    deadline: Instant,
    puts: Vec<Put>,
    next: AtomicUsize,
    result: Mutex<Result<Staged, String>>,
    /// The last content, once it has been written.
    last: Mutex<Option<Unsynced>>,
    reply: Mutex<Reply<Vote>>,
    /// Later calls for the transaction wait until this is dropped.
    _turn: Turn,
}

/// Runs the checks without the root lock, and starts staging.
pub(super) fn stage(
    committer: &Arc<GroupCommitter>,
    call: PrepareCall,
    reply: Reply<Vote>,
    turn: Turn,
) {
    // Reserve some time to deliver a response that explains the timeout.
    let deadline = Instant::now() + call.timeout * 19 / 20;
    let (puts, effects) = match committer.plan(&call) {
        Ok(Some(planned)) => planned,
        Ok(None) => return reply.send(Vote::ReadOnly),
        Err(reason) => return reply.send(committer.refuse(&call, reason)),
    };
    let concurrency = puts.len().clamp(1, CONCURRENT_MAX);
    let staging = Arc::new(Staging {
        committer: Arc::clone(committer),
        call,
        deadline,
        puts,
        next: AtomicUsize::new(0),
        result: Mutex::new(Ok(vec![None; effects])),
        last: Mutex::default(),
        reply: Mutex::new(reply),
        _turn: turn,
    });
    for _ in 1..concurrency {
        let staging = Arc::clone(&staging);
        committer.workers.run_unordered(move || staging.advance());
    }
    staging.advance();
}

impl Staging {
    /// Stages the next content, and requeues itself if there are more.
    fn advance(self: Arc<Self>) {
        let index = self.next.fetch_add(1, Ordering::Relaxed);
        if let Some(put) = self.puts.get(index) {
            let staged = self.stage(index, put);
            let mut result = lock(&self.result);
            match (&mut *result, staged) {
                (Ok(all), Ok(name)) => all[put.effect] = Some(name),
                (Ok(all), Err(reason)) => {
                    self.committer.area.discard(all);
                    self.next.store(self.puts.len(), Ordering::Relaxed);
                    *result = Err(reason);
                }
                (Err(_), Ok(name)) => self.committer.area.discard(&[Some(name)]),
                (Err(_), Err(_)) => {}
            }
        }
        if self.next.load(Ordering::Relaxed) < self.puts.len() {
            let workers = Arc::clone(&self.committer.workers);
            workers.run_unordered(move || self.advance());
        } else if let Some(staging) = Arc::into_inner(self) {
            staging.end();
        }
    }

    fn stage(&self, index: usize, put: &Put) -> Result<String, String> {
        if self.committer.is_closed.load(Ordering::Relaxed) {
            return Err("the store was closed".to_owned());
        }
        if Instant::now() > self.deadline {
            return Err(format!(
                "prepare timed out after writing {index} of {} files; increase \
                 prepare_phase_timeout_seconds, or write fewer files per transaction",
                self.puts.len()
            ));
        }
        let content = plan::content_of(&self.call.request.operations[put.operation]);
        let (area, content) = (&self.committer.area, content.unwrap_or_default());
        let explain = |error| format!("{}: {error}", area.root.display());
        if index + 1 < self.puts.len() {
            return area.stage_one(content).map_err(explain);
        }
        let (name, file) = area.write_one(content).map_err(explain)?;
        *lock(&self.last) = Some(file);
        Ok(name)
    }

    fn end(self) {
        let Self { committer, call, result, last, reply, _turn, .. } = self;
        let reply = reply.into_inner().unwrap_or_else(PoisonError::into_inner);
        let staged = match result.into_inner().unwrap_or_else(PoisonError::into_inner) {
            Ok(staged) => staged,
            Err(reason) => {
                let reason = Explanation::new(reason, FailureKind::Outage);
                return reply.send(committer.refuse(&call, reason));
            }
        };
        let Some(last) = last.into_inner().unwrap_or_else(PoisonError::into_inner) else {
            return committer.submit(Request::Prepare { call, staged, reply });
        };
        let [logged, synced] = JointVote::split(reply);
        committer.submit(Request::Prepare { call, staged, reply: logged });
        synced.send(match last.sync() {
            Ok(()) => Vote::Commit,
            // The transaction may already be in the log, so it needs an abort.
            Err(error) => Vote::Unknown {
                reason: format!("{}: {error}", committer.area.root.display()).into(),
            },
        });
    }
}

/// Combines two votes: the committer's, and the result of syncing the last content.
struct JointVote {
    votes: [Option<Vote>; 2],
    reply: Option<Reply<Vote>>,
}

impl JointVote {
    /// Returns a reply for each of the two votes. The first vote wins, unless it is a commit vote.
    fn split(reply: Reply<Vote>) -> [Reply<Vote>; 2] {
        let joint = Arc::new(Mutex::new(Self { votes: [None, None], reply: Some(reply) }));
        [0, 1].map(|index| {
            let joint = Arc::clone(&joint);
            Reply::new(move |vote| {
                let complete = lock(&joint).add(index, vote);
                if let Some((reply, vote)) = complete {
                    reply.send(vote);
                }
            })
        })
    }

    fn add(&mut self, index: usize, vote: Vote) -> Option<(Reply<Vote>, Vote)> {
        self.votes[index] = Some(vote);
        let [Some(first), Some(second)] = &self.votes else { return None };
        let vote = if *first == Vote::Commit { second } else { first };
        Some((self.reply.take()?, vote.clone()))
    }
}

impl GroupCommitter {
    /// Returns the contents to stage and the number of effects, or `None` if there are no
    /// operations.
    fn plan(&self, call: &PrepareCall) -> Result<Option<(Vec<Put>, usize)>, Explanation> {
        let operations = read_operations(call)?;
        if operations.is_empty() {
            return Ok(None);
        }
        for operation in &operations {
            plan::check_operation(operation)
                .map_err(|what| operation.fail(FailureKind::Rejected, what))?;
        }
        let plan = plan::plan(&self.area.root, &operations, Some(call))?;
        if !plan.effects.is_empty() {
            failpoint::hit("store_prepare", call.store.as_str());
        }
        let all = call.request.operations.iter().enumerate();
        let own: Vec<usize> =
            all.filter(|(_, one)| one.store == call.store).map(|(index, _)| index).collect();
        let sources = plan.contents.iter().zip(&plan.sources).enumerate();
        let puts = sources
            .filter(|(_, (content, _))| content.is_some())
            .map(|(effect, (_, source))| Put { effect, operation: own[*source] });
        Ok(Some((puts.collect(), plan.effects.len())))
    }

    /// Returns the vote for a transaction that could not be staged. Its id may already be prepared.
    fn refuse(&self, call: &PrepareCall, reason: Explanation) -> Vote {
        match self.state(&lock(&self.log), call.id()) {
            Ok(TransactionState::Prepared(_) | TransactionState::Decided(_)) => {
                call.already_prepared()
            }
            _ => Vote::Abort { reason },
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_vote_waits_for_the_log_and_the_content_and_needs_both() {
        let unknown = || Vote::Unknown { reason: "no sync".into() };
        let refused = || Vote::Abort { reason: "held".into() };
        for (of_log, of_content, expected) in [
            (Vote::Commit, Vote::Commit, Vote::Commit),
            (Vote::Commit, unknown(), unknown()),
            (refused(), unknown(), refused()),
        ] {
            let (sender, votes) = mpsc::channel();
            let [logged, synced] =
                JointVote::split(Reply::new(move |vote| sender.send(vote).unwrap()));
            logged.send(of_log);
            assert!(votes.try_recv().is_err());
            synced.send(of_content);
            assert_eq!(votes.try_recv(), Ok(expected));
        }
    }
}
