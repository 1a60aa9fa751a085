//! Appends messages to the inboxes of workflow runs. An operator's command for a run is a message
//! too, so it works from any process, and also while the run is suspended.
//!
//! Invariant: a sender is told that its message was sent only once the message is on disk.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::base::reply::Reply;
use crate::journal::runs::RunSupport;
use crate::journal::{Answer, Append, JournalError};
use crate::model::ids::CoordinationId;
use crate::model::notes::SCHEDULE_KEY;
use crate::model::record::Record;
use crate::model::time::Timestamp;
use crate::model::value::Text;
use crate::model::workflow::dispatcher;
use crate::model::workflow::run::{Message as RunMessage, MessageBody};
use crate::protocol::operator::{self, Rejection};

use super::runs::no_runs;
use crate::engine::core::{Core, Message};
use crate::engine::drive::EngineState;
use crate::engine::error::{EngineError, EngineReply};
use crate::engine::operator::commands::{Command, already_finished, cannot_resolve, is_aborting};
use crate::engine::operator::queries::found_result;
use crate::engine::{Coordinator, Found};

/// How long a sender waits for a journal that does not respond.
const SEND_WAIT: Duration = Duration::from_secs(30);
const UNCONFIRMED: &str = "it has not confirmed the message, which may still be delivered; send \
    the message again with the same id";
/// The tokens of messages start here, above those of all slots.
const FIRST_TOKEN: u64 = 1 << 63;

/// Receives false if the run has finished.
pub(crate) type SendReply = EngineReply<bool>;

/// The senders that are waiting for the journal.
#[derive(Default)]
pub(crate) struct Senders {
    /// By token, and therefore in the order of their deadlines.
    waiting: BTreeMap<u64, (Timestamp, SendReply)>,
    count: u64,
}

impl Senders {
    pub(crate) fn owns(token: u64) -> bool {
        token >= FIRST_TOKEN
    }

    pub(crate) fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(crate) fn answered(&mut self, token: u64, answer: Answer) {
        if let Some((_, reply)) = self.waiting.remove(&token) {
            reply.send(match answer {
                Answer::Recorded => Ok(true),
                // A schedule has repeated the start of its run.
                Answer::Exists(run) => {
                    Ok(run.completed_at.is_none()
                        && run.request.metadata.get(SCHEDULE_KEY).is_some())
                }
                Answer::Failed(error) => Err(error.into()),
                Answer::Unconfirmed(error) => Err(unconfirmed(&error)),
                Answer::Skipped => Err(unavailable("its sender was rejected".to_owned())),
                _ => Ok(false),
            });
        }
    }

    pub(crate) fn expire(&mut self, now: Timestamp) {
        while let Some(first) = self.waiting.first_entry().filter(|first| first.get().0 <= now) {
            first.remove().1.send(Err(unavailable(UNCONFIRMED.to_owned())));
        }
    }

    pub(crate) fn fail(&mut self, error: &EngineError) {
        for (_, reply) in std::mem::take(&mut self.waiting).into_values() {
            reply.send(Err(error.clone()));
        }
    }
}

pub(crate) fn unavailable(reason: String) -> EngineError {
    JournalError::Unavailable { path: "of this service".to_owned(), reason }.into()
}

pub(crate) fn unconfirmed(error: &JournalError) -> EngineError {
    unavailable(format!("{UNCONFIRMED} ({error})"))
}

/// The append for a message.
pub(crate) fn append_of(run: CoordinationId, at: Timestamp, message: Arc<RunMessage>) -> Append {
    Append::forced(run, 0, at, Record::Message { number: 0, message })
}

impl EngineState {
    pub(crate) fn send(&mut self, core: &Core, mut append: Append, reply: SendReply) {
        append.token = FIRST_TOKEN + self.senders.count;
        self.senders.count += 1;
        if matches!(append.record, Record::Begin { .. }) {
            append.at = self.begin_times.next(append.at);
        }
        self.senders.waiting.insert(append.token, (core.clock.now() + SEND_WAIT, reply));
        self.outgoing.push(append);
    }
}

impl Core {
    /// Sends a message. Responds with false if there is no open run with this id.
    pub(crate) fn send(&self, run: CoordinationId, id: Text, body: MessageBody, reply: SendReply) {
        let message = Arc::new(RunMessage { id, sent_at: self.run_time(), body, lender: None });
        let append = append_of(run, self.clock.now(), message);
        let reply = self.redirected(&append, reply);
        let runs = match self.runs_port() {
            Ok(runs) if runs.is_enabled() => return self.post(Message::Send(append, reply)),
            Ok(runs) => runs,
            Err(error) => return reply.send(Err(error)),
        };
        runs.enable(self.reply(|core, support: Result<RunSupport, JournalError>| match support {
            Ok(RunSupport::Enabled) => core.post(Message::Send(append, reply)),
            Ok(support) => reply.send(Err(unavailable(no_runs(Some(&support))))),
            Err(error) => reply.send(Err(error.into())),
        }));
    }

    /// Executes a command for a workflow run.
    pub(crate) fn command_run(&self, id: CoordinationId, command: Command) {
        let message = match &command {
            Command::Abort { reason, .. } => operator::Command::Abort.message(reason),
            Command::Resolve { decision, reason, .. } => {
                operator::Command::Resolve(*decision).message(reason)
            }
            Command::Redrive { .. } => return self.command_elsewhere(id, command),
        };
        let run = id.clone();
        let respond =
            self.reply(move |core, sent: Result<bool, EngineError>| match (sent, command) {
                (Err(error), command) => command.fail(error),
                (Ok(true), Command::Abort { reply, .. }) => reply.send(Ok(true)),
                (Ok(_), command) => core.respond_about_run(run, command),
            });
        if let Ok(body) = message
            && dispatcher::kind_of(&id).is_none()
        {
            self.send(id, Text::default(), body, respond);
        } else {
            respond.send(Ok(false));
        }
    }

    /// Responds to a command with the state that the journal has for the run.
    fn respond_about_run(&self, id: CoordinationId, command: Command) {
        let run = id.clone();
        let respond = Reply::new(move |found: Result<Option<Found>, EngineError>| {
            let stored = match found {
                Ok(Some(found)) => found.stored,
                Ok(None) => return command.fail(EngineError::NotFound { id: run.to_string() }),
                Err(error) => return command.fail(error),
            };
            match command {
                Command::Resolve { decision, waiter, .. } => waiter.send(match &stored.outcome {
                    _ if stored.decision == Some(decision) => Ok(found_result(&stored)),
                    Some(end) => Err(already_finished(&run, end)),
                    None => Err(cannot_resolve(&run, &Rejection::CompletesRun)),
                }),
                Command::Abort { reply, .. } | Command::Redrive { reply, .. } => {
                    reply.send(Ok(is_aborting(&stored)));
                }
            }
        });
        self.find_stored(&id, respond);
    }
}

impl Coordinator {
    /// Sends a message to a workflow run. Responds with false if the run has finished.
    pub fn send(&self, run: CoordinationId, id: Text, mut body: MessageBody, reply: SendReply) {
        if let MessageBody::Value { value, .. } = &mut body {
            value.pack_for_run();
        }
        let same_run = run.clone();
        let checked = self.core.reply(move |core, sent: Result<bool, EngineError>| {
            if !matches!(sent, Ok(false)) {
                return reply.send(sent);
            }
            let id = same_run.to_string();
            // A run that still accepts messages has started after this one was rejected.
            let is_closed = |Found { stored, .. }: Found| {
                let is_sealed = stored.run.is_some_and(|it| it.is_sealed);
                stored.request.is_withdrawn()
                    || stored.request.is_workflow_run()
                        && (stored.completed_at.is_some() || is_sealed)
            };
            let reply = reply.from_answer(move |found: Result<Option<Found>, EngineError>| {
                found?.is_some_and(is_closed).then_some(false).ok_or(EngineError::NotFound { id })
            });
            core.find_stored(&same_run, reply);
        });
        self.core.send(run, id, body, checked);
    }

    /// See [`crate::journal::runs::Runs::sends_to_joined_starts`].
    pub fn sends_to_joined_starts(&self) -> Option<u64> {
        self.core.ports.journal.runs()?.sends_to_joined_starts()
    }
}
