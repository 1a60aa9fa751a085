//! Executes the writes of runs and dispatchers to other coordinations.
//!
//! These writes are only accepted, not synced. The journal orders them before every record that
//! depends on them.
//!
//! Submits the consecutive writes of a run together, if the journal can make each depend on the
//! previous ones ([`crate::journal::runs::Runs::append_chains`]). They then share a commit.
//! Invariant: a machine cannot tell the difference. Its other effects, and the responses to its
//! writes, keep their order, and none follows a record that was rejected.

use std::sync::{Arc, LazyLock, Mutex};

use crate::base::sync::lock;
use crate::journal::runs::RunQuery;
use crate::journal::{Append, JournalError};
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::outcome::{CoordinationResult, OutcomeKind};
use crate::model::record::{Durability, Record};
use crate::model::request::CoordinationRequest;
use crate::model::value::Text;
use crate::model::workflow::dispatcher::{DROPPED, queue_id};
use crate::model::workflow::run::{Message as RunMessage, MessageBody, RunLog};
use crate::model::workflow::schedule::ScheduleCommand;
use crate::protocol::workflow::{History, Outgoing, Recall, RunEffect, RunInput, Sent};
use crate::protocol::{Effect, Input};

use super::messages::{SendReply, append_of, unavailable};
use crate::engine::Found;
use crate::engine::core::{Core, Message};
use crate::engine::drive::EngineState;
use crate::engine::error::EngineError;
use crate::engine::progress::Link;
use crate::engine::table::SlotKey;

static DROPPED_ID: LazyLock<CoordinationId> = LazyLock::new(|| queue_id(DROPPED));

/// The writes of one [`crate::protocol::workflow::RunEffect::Send`]. The machine gets one response,
/// when they have all ended and [`Sending::release`] has been called.
#[derive(Clone)]
#[must_use]
pub(crate) struct Sending {
    key: SlotKey,
    /// The results, and the number of calls of `release` that are still expected.
    progress: Arc<Mutex<(Vec<Sent>, usize)>>,
}

impl Sending {
    pub(crate) fn release(self, core: &Core) {
        let complete = {
            let (results, left) = &mut *lock(&self.progress);
            *left -= 1;
            (*left == 0).then(|| std::mem::take(results))
        };
        if let Some(results) = complete {
            core.post_input(self.key, Input::Run(RunInput::Sent(results)));
        }
    }
}

impl EngineState {
    pub(crate) fn send_all(
        &mut self,
        core: &Core,
        key: SlotKey,
        outgoing: Vec<Outgoing>,
    ) -> Sending {
        let progress = (vec![Sent::Failed; outgoing.len()], outgoing.len() + 1);
        let sending = Sending { key, progress: Arc::new(Mutex::new(progress)) };
        for (index, item) in outgoing.into_iter().enumerate() {
            let sending = sending.clone();
            let reply = core.reply(move |core, sent: Result<bool, EngineError>| {
                // The machine repeats a failed write, and the journal reports its own errors.
                if let Ok(is_open) = sent {
                    let result = if is_open { Sent::Recorded } else { Sent::Closed };
                    lock(&sending.progress).0[index] = result;
                }
                sending.release(core);
            });
            match item {
                Outgoing::Message(to, message) => {
                    let reply = match message.body {
                        MessageBody::Value { .. } if to != *DROPPED_ID => {
                            core.checking_rejection(to.clone(), message.id.clone(), reply)
                        }
                        _ => reply,
                    };
                    let append = append_of(to, core.clock.now(), message);
                    let append = Append { durability: Durability::Accepted, ..append };
                    let reply = core.redirected(&append, reply);
                    self.send(core, append, reply);
                }
                Outgoing::Start(request) => core.start_run(request, reply),
            }
        }
        sending
    }

    /// Executes a [`RunEffect::Forward`].
    pub(crate) fn forward(
        &mut self,
        core: &Core,
        key: SlotKey,
        to: CoordinationId,
        message: Arc<RunMessage>,
    ) {
        let (id, append) = (message.id.clone(), append_of(to.clone(), core.clock.now(), message));
        let reply = core.reply(move |core, sent: Result<bool, EngineError>| {
            let sent =
                sent.map_or(Sent::Failed, |it| if it { Sent::Recorded } else { Sent::Closed });
            core.post_input(key, Input::Run(RunInput::Forwarded(sent)));
        });
        let reply = core.checking_rejection(to, id, reply);
        self.send(core, Append { durability: Durability::Accepted, ..append }, reply);
    }

    /// Submits the writes that follow the record for which a run has just begun to wait.
    pub(crate) fn extend_chain(&mut self, core: &Core, key: SlotKey) {
        let Some(entry) = self.table.get_mut(key).filter(|it| it.machine.run().is_some()) else {
            return;
        };
        let length = chain_length(entry.progress.effects_mut().iter());
        if length == 0 || !core.writes_chains() {
            return;
        }
        let effects: Vec<Effect> = entry.progress.effects_mut().drain(..length).collect();
        let (first, chained_from) = (entry.progress.take_record(), self.outgoing.len());
        let mut links = Vec::with_capacity(length);
        for effect in effects {
            links.extend(match effect {
                Effect::Record { record, durability } => {
                    self.record(core, key, record, durability);
                    self.table
                        .get_mut(key)
                        .and_then(|it| it.progress.take_record())
                        .map(Link::Record)
                }
                Effect::Run(RunEffect::Send(outgoing)) => {
                    Some(Link::Messages(self.send_all(core, key, outgoing)))
                }
                other => Some(Link::Effect(other)),
            });
        }
        self.chained.extend(chained_from..self.outgoing.len());
        if let (Some(entry), Some(first)) = (self.table.get_mut(key), first) {
            entry.progress.await_record(first);
            entry.progress.set_chain(links.into());
        }
    }
}

impl Core {
    /// Executes a [`RunEffect::Recall`].
    pub(crate) fn recall(&self, key: SlotKey, from: CoordinationId, id: Text) {
        let respond =
            move |core: &Self, found| core.post_input(key, Input::Run(RunInput::Recalled(found)));
        let check = move |core: &Arc<Self>, log: Result<Option<RunLog>, JournalError>| {
            respond(core, log.map_or(Recall::Failed, |log| Recall::of(log.as_ref(), &id)));
        };
        match self.runs_port() {
            Ok(runs) => runs.read_run(from, RunQuery::ALL, self.reply(check)),
            Err(_) => respond(self, Recall::Failed),
        }
    }

    /// Wraps the reply for a message that a run passes on. An earlier attempt may have been
    /// recorded, so a rejection counts only if neither `to` nor a run that it joined has kept it.
    fn checking_rejection(&self, to: CoordinationId, id: Text, reply: SendReply) -> SendReply {
        self.reply(move |core, sent: Result<bool, EngineError>| match sent {
            Ok(false) => core.find_kept(to, id, reply),
            sent => reply.send(sent),
        })
    }

    fn find_kept(&self, run: CoordinationId, id: Text, reply: SendReply) {
        let runs = match self.runs_port() {
            Ok(runs) => runs,
            Err(error) => return reply.send(Err(error)),
        };
        let check = move |core: &Arc<Self>, log: Result<Option<RunLog>, JournalError>| match log {
            Ok(Some(log)) if History::of(&log).has_kept(&id) => reply.send(Ok(true)),
            Ok(log) => match log.and_then(|it| it.summary.status.joined.clone()) {
                Some(joined) => core.find_kept(joined, id, reply),
                None => reply.send(Ok(false)),
            },
            Err(error) => reply.send(Err(error.into())),
        };
        runs.read_run(run, RunQuery::ALL, self.reply(check));
    }

    /// Starts a run or a dispatcher, unless it exists. Responds with whether it is open.
    pub(crate) fn start_run(&self, request: Arc<CoordinationRequest>, reply: SendReply) {
        if self.worker_of(&request).is_none() && !request.is_dispatcher() {
            // A process that has the workflow adopts the run.
            let id = request.id.clone();
            let record = Record::begin(request, InstanceId::nobody(), 1, Vec::new());
            let append = Append::forced(id, 1, self.clock.now(), record);
            return self.post(Message::Send(append, reply));
        }
        let waiter = reply.from_answer(|result: Result<CoordinationResult, EngineError>| {
            let outcome = result?.outcome;
            match (outcome.kind, outcome.code.as_deref()) {
                (_, Some("request.conflict" | "request.erased")) => Ok(false),
                (OutcomeKind::Refused, _) | (_, Some("journal.unconfirmed")) => {
                    Err(unavailable(outcome.message.unwrap_or_default()))
                }
                (kind, _) => Ok(kind == OutcomeKind::Unknown),
            }
        });
        self.submit(request, (None, None), waiter, true);
    }

    /// Wraps the reply for a message. If the journal rejects the message, it is sent again: after
    /// its dispatcher has been created, or to the run that its run has joined.
    pub(crate) fn redirected(&self, append: &Append, reply: SendReply) -> SendReply {
        let Record::Message { message, .. } = &append.record else { return reply };
        let reply = self.attending(&message.body, reply);
        let resend = match message.body {
            MessageBody::Value { .. } if append.id == *DROPPED_ID => Self::send_to_new_dispatcher,
            MessageBody::Value { .. } | MessageBody::Cancel { .. } => Self::send_to_joined,
            MessageBody::Report(_)
            | MessageBody::Declare(..)
            | MessageBody::Schedule(ScheduleCommand::Define(_)) => Self::send_to_new_dispatcher,
            _ => return reply,
        };
        let append = append.clone();
        self.reply(move |core, sent: Result<bool, EngineError>| match sent {
            Ok(false) => resend(core, append, reply),
            sent => reply.send(sent),
        })
    }

    /// Wraps the reply for a message, so that a run without a process is ended promptly.
    fn attending(&self, body: &MessageBody, reply: SendReply) -> SendReply {
        if !matches!(body, MessageBody::Cancel { .. } | MessageBody::Abort { .. }) {
            return reply;
        }
        let wanted = Arc::clone(&self.attendance.wanted);
        reply.from_answer(move |sent: Result<bool, EngineError>| {
            wanted.notify_one();
            sent
        })
    }

    fn send_to_new_dispatcher(&self, append: Append, reply: SendReply) {
        let Some(request) = CoordinationRequest::of_dispatcher(&append.id, self.run_time()) else {
            return reply.send(Ok(false));
        };
        let created = self.reply(|core, is_open: Result<bool, EngineError>| match is_open {
            Ok(true) => core.post(Message::Send(append, reply)),
            other => reply.send(other),
        });
        self.start_run(Arc::new(request), created);
    }

    fn send_to_joined(&self, append: Append, reply: SendReply) {
        let id = append.id.clone();
        let follow = self.reply(move |core, found: Result<Option<Found>, EngineError>| match found
            .map(|found| found?.stored.joined().cloned())
        {
            Ok(Some(joined)) => core.redirect_unless_repeated(append, joined, reply),
            other => reply.send(other.map(|_| false)),
        });
        self.find_stored(&id, follow);
    }

    fn redirect_unless_repeated(&self, append: Append, joined: CoordinationId, reply: SendReply) {
        let runs = match self.runs_port() {
            Ok(runs) => runs,
            Err(error) => return reply.send(Err(error)),
        };
        let start = append.id.clone();
        let redirect = move |core: &Arc<Self>, log: Result<Option<RunLog>, JournalError>| {
            let is_repeated = |log: &RunLog| {
                matches!(&append.record, Record::Message { message, .. }
                    if History::of(log).has_left_behind(&message.id))
            };
            match log.map(|log| log.as_ref().is_some_and(is_repeated)) {
                Ok(true) => core.report_if_open(joined, reply),
                Ok(false) => {
                    let append = Append { id: joined, ..append };
                    let reply = core.redirected(&append, reply);
                    core.post(Message::Send(append, reply));
                }
                Err(error) => reply.send(Err(error.into())),
            }
        };
        runs.read_run(start, RunQuery::ALL, self.reply(redirect));
    }

    /// Answers a repeated message like a new one, without recording it.
    fn report_if_open(&self, run: CoordinationId, reply: SendReply) {
        let runs = match self.runs_port() {
            Ok(runs) => runs,
            Err(error) => return reply.send(Err(error)),
        };
        let report = move |_: &Arc<Self>, log: Result<Option<RunLog>, JournalError>| {
            let is_open = log.map(|log| log.is_some_and(|it| !it.summary.is_sealed));
            reply.send(is_open.map_err(Into::into));
        };
        let summary = RunQuery { messages_from: u64::MAX, with_history: false, batches_from: 0 };
        runs.read_run(run, summary, self.reply(report));
    }
}

/// The size of the batches that may follow the first record of a chain, which is never split.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// The number of leading effects up to the last write that can join a chain.
fn chain_length<'a>(effects: impl Iterator<Item = &'a Effect>) -> usize {
    let (mut length, mut bytes) = (0, 0);
    for (index, effect) in effects.enumerate() {
        let can_join = match effect {
            Effect::Record { record: record @ Record::History { .. }, .. } => {
                bytes += record.json_size_bound();
                bytes <= BATCH_BYTES_MAX
            }
            Effect::Record { record, .. } => {
                matches!(record, Record::Sealed { .. } | Record::End { .. })
            }
            Effect::Run(RunEffect::Send(outgoing)) => {
                outgoing.iter().all(|it| matches!(it, Outgoing::Message(..)))
            }
            _ => continue,
        };
        if !can_join {
            break;
        }
        length = index + 1;
    }
    length
}
