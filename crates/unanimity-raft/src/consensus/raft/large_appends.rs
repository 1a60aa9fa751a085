//! Lets a large append outlive openraft's timeout, which is one heartbeat interval.
//!
//! After a timeout, openraft sends the same entries again, so an append that needs longer than that
//! would never succeed. A large append therefore runs as a task, and the retries wait for it.
//!
//! A conflict that arrives after the timeout is lost too. So until the node has accepted an append,
//! a short request first shows whether it has the entry before a large one.
//!
//! Invariant: a retry is never acknowledged with the response to an earlier request. Openraft takes
//! a response as proof that the node followed this leader when the retry was sent.

use std::time::Duration;

use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use tokio::task::JoinHandle;

use super::log_store::payload_bytes;
use super::types::{LogId, Number, Types};
use crate::base::tasks::spawn_boxed;

/// The size of the proposals from which an append counts as large.
const LARGE_BYTES: u32 = 32 << 10;
/// The extra time that an append gets for each `LARGE_BYTES`.
const TIME_PER_LARGE: Duration = Duration::from_millis(125);

type Request = AppendEntriesRequest<Types>;
type Response = AppendEntriesResponse<Number>;

/// The large append to one node that has not been acknowledged yet, if there is one.
pub(super) struct LargeAppends<E> {
    pending: Option<LargeAppend<E>>,
    /// Whether the last response was not a conflict.
    is_matching: bool,
}

struct LargeAppend<E> {
    last: LogId,
    /// `None` once the node has responded.
    sending: Option<JoinHandle<Result<Response, E>>>,
}

impl<E> LargeAppend<E> {
    /// Waits for the response, which is returned only once. There is none if the runtime is
    /// shutting down.
    async fn response(&mut self) -> Option<Result<Response, E>> {
        let response = self.sending.as_mut()?.await;
        self.sending = None;
        match response {
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            response => response.ok(),
        }
    }
}

impl<E> Drop for LargeAppend<E> {
    fn drop(&mut self) {
        self.sending.iter().for_each(JoinHandle::abort);
    }
}

impl<E: Send + 'static> LargeAppends<E> {
    pub(super) fn new() -> Self {
        Self { pending: None, is_matching: false }
    }

    /// Appends entries with `send`, which receives a request and its timeout. The caller may drop
    /// this future at any point and call again.
    pub(super) async fn append<F>(
        &mut self,
        request: Request,
        timeout: Duration,
        send: impl Fn(Request, Duration) -> F,
    ) -> Result<Response, E>
    where
        F: Future<Output = Result<Response, E>> + Send + 'static,
    {
        let response = self.send_large(request, timeout, send).await?;
        self.is_matching = !matches!(response, Response::Conflict);
        Ok(response)
    }

    async fn send_large<F>(
        &mut self,
        request: Request,
        timeout: Duration,
        send: impl Fn(Request, Duration) -> F,
    ) -> Result<Response, E>
    where
        F: Future<Output = Result<Response, E>> + Send + 'static,
    {
        let Some(last) = request.entries.last().map(|entry| entry.log_id) else {
            return send(request, timeout).await;
        };
        let (vote, leader_commit) = (request.vote, request.leader_commit);
        let probe = |prev_log_id| Request { vote, prev_log_id, entries: Vec::new(), leader_commit };
        let is_retried =
            |it: &&mut LargeAppend<E>| request.entries.iter().any(|entry| entry.log_id == it.last);
        if let Some(earlier) = self.pending.as_mut().filter(is_retried) {
            // Whatever its result, a short request shows whether the node has these entries now.
            let _ = earlier.response().await;
            let sent = Some(earlier.last);
            match send(probe(sent), timeout).await? {
                Response::Success => {
                    self.pending = None;
                    return Ok(Response::PartialSuccess(sent));
                }
                higher @ Response::HigherVote(_) => return Ok(higher),
                Response::Conflict | Response::PartialSuccess(_) => self.is_matching = false,
            }
        }
        self.pending = None;
        let bytes: usize = request.entries.iter().map(payload_bytes).sum();
        let extra = TIME_PER_LARGE * (u32::try_from(bytes).unwrap_or(u32::MAX) / LARGE_BYTES);
        if extra.is_zero() {
            return send(request, timeout).await;
        }
        if !self.is_matching {
            match send(probe(request.prev_log_id), timeout).await? {
                Response::Success | Response::PartialSuccess(_) => self.is_matching = true,
                rejected => return Ok(rejected),
            }
        }
        let sending = Some(spawn_boxed(send(request, timeout + extra)));
        match self.pending.insert(LargeAppend { last, sending }).response().await {
            Some(response) => {
                self.pending = None;
                response
            }
            // The runtime is shutting down, and will drop the caller too.
            None => std::future::pending().await,
        }
    }
}
