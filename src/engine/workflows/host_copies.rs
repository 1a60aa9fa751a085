//! Copies a message for an open start to the run that the start has joined, so that no later start
//! overtakes it. [`History::copies_up_to`] has the rule.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use crate::journal::runs::RunQuery;
use crate::journal::{Append, JournalError};
use crate::model::ids::CoordinationId;
use crate::model::record::Durability;
use crate::model::value::Text;
use crate::model::workflow::run::{Message as RunMessage, RunLog};
use crate::protocol::workflow::History;

use super::messages::append_of;
use crate::engine::Coordinator;
use crate::engine::core::{Core, Message};
use crate::engine::error::{EngineError, EngineReply};

type Copies = VecDeque<Arc<RunMessage>>;

impl Coordinator {
    /// Responds when the host of a start has this message, if it needs a copy and is open.
    pub fn copy_to_host(&self, start: CoordinationId, id: Text, reply: EngineReply<()>) {
        let copy = self.core.reply(move |core, log: Result<Option<RunLog>, EngineError>| {
            let history = match log {
                Ok(Some(log)) if !log.summary.is_sealed => History::of(&log),
                other => return reply.send(other.map(drop)),
            };
            match history.copies_up_to(&id) {
                None => reply.send(Ok(())),
                Some((host, copies)) if copies.len() == 1 => {
                    core.send_in_order(host.clone(), copies.into(), reply);
                }
                Some((host, copies)) => core.send_missing(host.clone(), copies.into(), reply),
            }
        });
        self.read_run(start, copy);
    }
}

impl Core {
    /// Skips the copies that earlier senders have made. A start forwards nothing while no worker
    /// runs, so they would otherwise be repeated for each message.
    fn send_missing(&self, host: CoordinationId, mut copies: Copies, reply: EngineReply<()>) {
        let runs = match self.runs_port() {
            Ok(runs) => runs,
            Err(error) => return reply.send(Err(error)),
        };
        let to = host.clone();
        let send = self.reply(move |core, log: Result<Option<RunLog>, JournalError>| match log {
            Ok(Some(log)) => {
                let known: BTreeSet<_> = log.messages.iter().map(|it| &it.id).collect();
                copies.retain(|it| !known.contains(&it.id));
                core.send_in_order(to, copies, reply);
            }
            other => reply.send(other.map(drop).map_err(Into::into)),
        });
        runs.read_run(host, RunQuery { with_history: false, ..RunQuery::ALL }, send);
    }

    fn send_in_order(&self, host: CoordinationId, mut copies: Copies, reply: EngineReply<()>) {
        let Some(message) = copies.pop_front() else { return reply.send(Ok(())) };
        let append = append_of(host.clone(), self.clock.now(), message);
        let next = self.reply(move |core, sent: Result<bool, EngineError>| match sent {
            Ok(true) => core.send_in_order(host, copies, reply),
            other => reply.send(other.map(drop)),
        });
        // The start has the message on disk, and the journal orders the copy before later starts.
        self.post(Message::Send(Append { durability: Durability::Accepted, ..append }, next));
    }
}
