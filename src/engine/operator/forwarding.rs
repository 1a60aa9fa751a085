//! Passes a command to the process that drives its coordination, as a notice in the journal.
//!
//! The notice names the coordination, not its owner, so it follows a takeover. Invariants: a
//! process notes that it has taken a command before it executes it, so a crash never repeats one.
//! The sender reports success only after the owner's records are in the journal.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::base::clock::now;
use crate::base::reply::answer_of;
use crate::base::tasks::SpawnBoxed;
use crate::journal::notices::{Forwarded, NoticeRange, Notices, Order, Response, Topic, encode};
use crate::journal::{Journal, JournalError};
use crate::model::ids::CoordinationId;
use crate::model::outcome::Decision;
use crate::model::time::Timestamp;

use super::board::Board;
use super::commands::{Command, cannot_resolve};
use crate::engine::Coordinator;
use crate::engine::core::{Core, Message};
use crate::engine::error::{EngineError, EngineReply};
use crate::engine::visibility::Lookup;

/// How long a sender waits for a process to take its command, and in total.
const TAKE_WAIT: Duration = Duration::from_secs(10);
const RESPONSE_WAIT: Duration = Duration::from_secs(30);
/// An older command has lost its sender. This allows for a difference between the clocks.
const AGE_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The sender checks whether the coordination has finished once per this many polls.
const FIND_EVERY: u32 = 6;

/// A command that is on a [`Board`].
pub(super) struct Sent {
    command: Forwarded,
    at: Timestamp,
    subject: String,
}

impl Sent {
    pub(super) fn new(
        (journal, board): (&dyn Journal, &Board),
        id: CoordinationId,
        order: Order,
        reason: Option<String>,
    ) -> Self {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let subject = format!("{} {}", journal.instance(), COUNT.fetch_add(1, Ordering::Relaxed));
        let sent =
            Self { command: Forwarded { id, order, reason, response: None }, at: now(), subject };
        board.set(&sent.key(), Some(encode(&sent.command)));
        sent
    }

    fn key(&self) -> String {
        Topic::Command.key(self.at, &self.subject)
    }

    /// Waits for the response, and returns whether the command has had its effect.
    pub(super) async fn response(
        self,
        journal: &dyn Journal,
        board: &Board,
    ) -> Result<bool, EngineError> {
        let mut response = Ok(None);
        if let Some(port) = journal.notices() {
            response = self.poll(journal, board, port).await;
            board.set(&self.key(), None);
            // After an error, the command expires.
            drop(board.write(journal).await);
        }
        let reason = match response? {
            Some(Response::Done(has_effect)) => return Ok(has_effect),
            Some(Response::Failed(reason)) => reason,
            Some(Response::Taken) => format!(
                "the process that runs it has not confirmed the command within {RESPONSE_WAIT:?}, \
                 but may still execute it; check the coordination's state before you retry"
            ),
            None => format!(
                "no process has taken the command within {TAKE_WAIT:?}: its owner is not \
                 responding, or has exited and no service with its stores has taken over; check \
                 the coordination's state, and retry"
            ),
        };
        let Forwarded { id, order, .. } = self.command;
        Err(match order {
            Order::Abort | Order::Withdraw => {
                EngineError::CannotAbort { id: id.to_string(), reason }
            }
            Order::Resolve(_) | Order::Mark(_) => cannot_resolve(&id, &reason),
            Order::Redrive(operation) => EngineError::CannotRedrive { operation, reason },
        })
    }

    async fn poll(
        &self,
        journal: &dyn Journal,
        board: &Board,
        port: &dyn Notices,
    ) -> Result<Option<Response>, JournalError> {
        board.write(journal).await?;
        let (began, mut if_untaken) = (Instant::now(), None);
        for round in 1.. {
            sleep(POLL_INTERVAL).await;
            let range = NoticeRange::only(Topic::Command, self.at, &self.subject);
            match range.read::<Forwarded>(port).await?.pop().and_then(|(_, it)| it.response) {
                Some(Response::Taken) if began.elapsed() < RESPONSE_WAIT => {}
                None if if_untaken.is_some() || began.elapsed() >= TAKE_WAIT => break,
                // The notice is read once more, because the command may have finished the work.
                None if round % FIND_EVERY == 0 => if_untaken = self.if_finished(journal).await?,
                None => {}
                response => return Ok(response),
            }
        }
        Ok(if_untaken)
    }

    /// The response for a coordination that has finished without the command.
    async fn if_finished(&self, journal: &dyn Journal) -> Result<Option<Response>, JournalError> {
        let ids = vec![self.command.id.clone()];
        let found = answer_of(|reply| journal.find_states(ids, reply)).await?.pop();
        let Some(stored) = found.filter(|it| it.completed_at.is_some()) else { return Ok(None) };
        Ok(Some(match self.command.order {
            Order::Abort | Order::Withdraw => {
                Response::Done(stored.decision == Some(Decision::Abort))
            }
            Order::Resolve(asked) | Order::Mark(asked) if stored.decision == Some(asked) => {
                Response::Done(true)
            }
            Order::Resolve(_) | Order::Mark(_) => {
                Response::Failed(format!("it has already finished as {}", stored.state.as_str()))
            }
            Order::Redrive(_) => Response::Done(false),
        }))
    }
}

impl Core {
    /// Sends a command to the process that drives a coordination.
    pub(super) fn pass_to_owner(
        &self,
        id: CoordinationId,
        (order, reason): (Order, Option<String>),
        reply: EngineReply<bool>,
    ) {
        let Some(core) = self.this.upgrade() else { return };
        if self.ports.journal.notices().is_none() && order == Order::Abort {
            return reply.send(Ok(false));
        }
        let sent = Sent::new((&*self.ports.journal, &self.board), id, order, reason);
        self.ports.runtime.spawn_boxed(async move {
            reply.send(sent.response(&*core.ports.journal, &core.board).await);
        });
    }

    /// Starts the commands for the coordinations that this process drives.
    pub(super) async fn take_commands(
        self: &Arc<Self>,
        port: &dyn Notices,
    ) -> Result<(), EngineError> {
        let range = Topic::Command.between(Some(now() - AGE_MAX), None);
        let mut open = range.read::<Forwarded>(port).await?;
        open.retain(|(_, command)| command.response.is_none());
        if open.is_empty() {
            return Ok(());
        }
        let own: Vec<(String, Forwarded)> = answer_of(|reply| {
            self.post_request(reply, move |state, _, reply| {
                open.retain(|(_, command)| match state.table.lookup(&command.id) {
                    Lookup::Recorded(_) => true,
                    // Otherwise this is a repeat of the coordination that is meant.
                    Lookup::Waiting(_) | Lookup::Beginning(_) => command.order == Order::Withdraw,
                    Lookup::Absent => false,
                });
                reply.send(Ok(open));
            });
        })
        .await?;
        for (key, command) in &own {
            self.respond(key, command, Response::Taken);
        }
        self.board.write(&*self.ports.journal).await?;
        for (key, command) in own.into_iter().rev() {
            let core = Arc::clone(self);
            self.ports.runtime.spawn_boxed(async move {
                let response = match core.execute_forwarded(command.clone()).await {
                    Ok(has_effect) => Response::Done(has_effect),
                    Err(
                        EngineError::CannotAbort { reason, .. }
                        | EngineError::CannotResolve { reason, .. }
                        | EngineError::CannotRedrive { reason, .. },
                    ) => Response::Failed(reason),
                    Err(error) => Response::Failed(error.to_string()),
                };
                core.respond(&key, &command, response);
                core.write_notices_soon();
            });
        }
        Ok(())
    }

    fn respond(&self, key: &str, command: &Forwarded, response: Response) {
        // The sender may be gone, and the reason may be personal data.
        let command = Forwarded { reason: None, response: Some(response), ..command.clone() };
        self.board.set(key, Some(encode(&command)));
    }

    async fn execute_forwarded(self: &Arc<Self>, command: Forwarded) -> Result<bool, EngineError> {
        let Forwarded { id, order, reason, .. } = command;
        let (engine, stated) =
            (Coordinator { core: Arc::clone(self) }, reason.clone().unwrap_or_default());
        match order {
            Order::Abort | Order::Withdraw => {
                answer_of(|reply| engine.abort(id, stated, reply)).await
            }
            Order::Resolve(decision) => {
                answer_of(|reply| engine.resolve(id, decision, stated, reply)).await.map(|_| true)
            }
            Order::Mark(decision) => {
                answer_of(|reply| engine.mark(id, decision, stated, reply)).await.map(|_| true)
            }
            Order::Redrive(operation_id) => {
                let redrive = |reply| Command::Redrive { operation_id, reason, reply };
                answer_of(|reply| self.post(Message::Command { id, command: redrive(reply) })).await
            }
        }
    }
}
