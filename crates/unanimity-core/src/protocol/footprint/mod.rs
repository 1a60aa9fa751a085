//! The application's data in each record of a journal, so that an erasure overlooks none of it.
//!
//! `subject` decides whether a value mentions a person, `ids` whether it has one of their ids, and
//! `changes` says where an operation has written. `generations` finds what outlives a history.
//!
//! Invariant: the patterns in this file have no `..` and no catch-all arm. A new record, entry,
//! message or field therefore does not compile until it is added here. Bind it to `_` only if it
//! cannot hold data that the application has chosen at run time.

mod changes;
mod generations;
mod ids;
mod subject;

use std::borrow::Cow;

pub use changes::{Change, Fate, Progress, Syntaxes, texts_in};
pub use generations::EarlierGenerations;
pub use ids::Ids;
pub use subject::{Mention, Subject, is_short_number};

use self::subject::strongest;
use super::workflow::History;
use crate::model::failure::Failure;
use crate::model::ids::CoordinationId;
use crate::model::notes::{
    CALL_KEY, HISTORY_KEY, INCARNATION_KEY, LAST_RESOURCE_KEY, OPTIONS_KEY, REFERENCES_KEY,
    RUN_KEY, SCHEDULE_KEY, STORES_KEY, WORKFLOW_KEY,
};
use crate::model::operation::Operation;
use crate::model::outcome::{Outcome, StoreSummary};
use crate::model::privacy::PRIVATE_KEY;
use crate::model::record::Record;
use crate::model::request::{CoordinationRequest, HOP_KEY};
use crate::model::step::StepSummary;
use crate::model::trace::{TRACEPARENT, TRACESTATE};
use crate::model::value::{Text, Value};
use crate::model::workflow::history::{
    Completion, Definition, Entry, Event, Generation, JoinEvent, Publication, Scheduled, Stored,
    Target,
};
use crate::model::workflow::queue::{Control, Declaration, Notice, QueueEntry};
use crate::model::workflow::rerun::{EarlierCall, Inheritance};
use crate::model::workflow::run::{Message, MessageBody, RunStatus};
use crate::model::workflow::schedule::{ScheduleCommand, ScheduleDefinition, ScheduleState};
use crate::model::workflow::traceback::new_lines;

/// The entries of `metadata` that hold only the engine's own data, or a copy of another record's.
const ENGINE_NOTES: [&str; 13] = [
    REFERENCES_KEY,
    STORES_KEY,
    PRIVATE_KEY,
    CALL_KEY,
    HISTORY_KEY,
    INCARNATION_KEY,
    LAST_RESOURCE_KEY,
    OPTIONS_KEY,
    RUN_KEY,
    SCHEDULE_KEY,
    WORKFLOW_KEY,
    TRACEPARENT,
    TRACESTATE,
];

/// The application's data in a record.
#[derive(Debug, Default)]
pub struct Footprint<'a> {
    /// Operations, arguments, results and errors, each with the name of its field, if any.
    values: Vec<(&'a str, Cow<'a, Value>)>,
    /// Messages and names.
    texts: Vec<&'a str>,
    /// The ids of coordinations, messages and schedules.
    ids: Vec<&'a str>,
    /// Tracebacks, or some of their lines.
    tracebacks: Vec<&'a str>,
}

impl Record {
    /// The application's data in this record. `history` has the shared values of its run.
    pub fn footprint<'a>(&'a self, history: &History) -> Footprint<'a> {
        let mut found = Footprint::default();
        match self {
            Self::Begin { request, owner: _, epoch: _, locks: _, stores: _ } => {
                found.request(request);
            }
            Self::Decision { reason, decision: _, read_only: _, receipts: _ } => {
                found.texts.extend(reason.as_ref().map(|reason| reason.message.as_str()));
                found.failure(reason.as_ref().and_then(|reason| reason.failure.as_deref()));
            }
            Self::End { outcome, stores, steps } => found.end(outcome, stores, steps),
            Self::StepDone { result, step: _, work: _ } => found.value(result),
            Self::Heuristic { message, store: _, expected: _, cause: _ }
            | Self::Parked { message, step: _, work: _ } => found.texts.push(message),
            Self::StepFailed {
                message,
                traceback,
                step: _,
                work: _,
                is_unknown: _,
                is_final: _,
                is_passing: _,
                intervention: _,
                failure,
            } => {
                found.failure(failure.as_deref());
                found.texts.push(message);
                found.tracebacks.extend(traceback.as_deref());
            }
            Self::Redriven { reason, step: _ } => found.texts.extend(reason.as_deref()),
            Self::History { entries, status, number: _ } => {
                entries.iter().for_each(|entry| found.entry(entry, history));
                found.status(status);
            }
            Self::Message { message, number: _ } => found.message(message),
            Self::Adopted { owner: _, epoch: _ }
            | Self::Prepared { read_only: _ }
            | Self::VotesWithdrawn
            | Self::StepStarted { step: _, work: _, attempt: _ }
            | Self::Suspended { seen: _, epoch: _, wake_at: _ }
            | Self::Sealed { seen: _, outcome: _ } => {}
        }
        found
    }
}

impl ScheduleDefinition {
    /// The application's data in this definition.
    pub fn footprint(&self) -> Footprint<'_> {
        let mut found = Footprint::default();
        found.definition(self);
        found
    }
}

impl Inheritance {
    /// The application's data that a rerun has copied from its original.
    pub fn footprint(&self) -> Footprint<'_> {
        let mut found = Footprint::default();
        found.inheritance(self);
        found
    }
}

impl<'a> Footprint<'a> {
    /// The footprint of these steps, for a coordination that has no end record yet.
    pub fn of_steps(steps: &'a [StepSummary]) -> Self {
        let mut found = Self::default();
        found.steps(steps);
        found
    }

    /// How surely the data refers to a subject.
    pub fn mention(&self, subject: &Subject) -> Mention {
        let values = self.values.iter().map(|(field, value)| subject.in_field(field, value));
        let texts = self.texts.iter().map(|text| subject.in_text(text));
        // A run that only refers to the id of another is not the subject's.
        let ids = self.ids.iter().map(|id| subject.in_id(id).min(Mention::Possible));
        let tracebacks = self.tracebacks.iter().map(|text| subject.in_traceback(text));
        strongest(values.chain(texts).chain(ids).chain(tracebacks))
    }

    /// Whether a value outside of a statement, or an id, is one of these.
    pub fn has_any(&self, ids: &Ids) -> bool {
        self.values.iter().any(|(field, value)| ids.occur_in(field, value))
            || self.ids.iter().any(|id| ids.occur_in_text("", id))
    }

    fn value(&mut self, value: &'a Value) {
        self.values.push(("", Cow::Borrowed(value)));
    }

    fn failure(&mut self, failure: Option<&'a Failure>) {
        self.texts.extend(failure.and_then(Failure::text));
    }

    fn stored(&mut self, stored: &'a Stored, history: &History) {
        match stored {
            Stored::Inline(value) => self.value(value),
            Stored::Shared(_) => {
                self.values.extend(history.values.get(stored).map(|it| ("", Cow::Owned(it))));
            }
        }
    }

    fn request(&mut self, request: &'a CoordinationRequest) {
        let CoordinationRequest {
            operations,
            metadata,
            id: _,
            kind: _,
            stores: _,
            timeout: _,
            consistency: _,
            root: _,
        } = request;
        for (position, Operation { id, body, store: _, kind: _ }) in operations.iter().enumerate() {
            self.value(body);
            let index = id.strip_prefix(request.id.as_str()).and_then(|it| it.strip_prefix(':'));
            let is_generated = index.and_then(|it| it.parse().ok()) == Some(position);
            self.ids.extend((!is_generated).then_some(id.as_str()));
        }
        self.metadata(metadata);
    }

    fn metadata(&mut self, metadata: &'a Value) {
        let Value::Map(entries) = metadata else { return self.value(metadata) };
        for (key, value) in entries.iter().filter(|it| !ENGINE_NOTES.contains(&it.0.as_str())) {
            self.texts.extend((key != HOP_KEY).then_some(key.as_str()));
            self.values.push((key, Cow::Borrowed(value)));
        }
    }

    fn inheritance(&mut self, inheritance: &'a Inheritance) {
        let Inheritance {
            of,
            arguments,
            seed,
            calls,
            elsewhere,
            messages,
            dropped_topics,
            published,
            taken_ids,
            script: _,
            script_end: _,
            keeps_seed: _,
            keep,
            allow: _,
            guarded: _,
            root,
            is_early: _,
            is_current: _,
            stores: _,
        } = inheritance;
        let runs = taken_ids.iter().chain([of]).chain(seed.iter().map(|it| &it.run));
        let runs =
            runs.chain(elsewhere.iter().map(|it| &it.run)).chain(root.iter().map(|it| &it.0));
        self.ids.extend(runs.map(CoordinationId::as_str));
        self.values.extend(arguments.iter().map(|it| ("", Cow::Borrowed(it))));
        self.texts.extend(dropped_topics.iter().chain(keep).map(|topic| &**topic));
        self.published(published);
        for message in messages {
            self.message(message);
        }
        for call in calls {
            self.earlier_call(call);
        }
    }

    fn earlier_call(&mut self, call: &'a EarlierCall) {
        let EarlierCall {
            target,
            key,
            arguments,
            completion,
            published,
            child,
            path: _,
            digest: _,
            former_digests: _,
            draws: _,
            made_at: _,
            is_abandoned: _,
            is_cleanup: _,
            made: _,
            timers: _,
            ended: _,
            is_fatal: _,
            is_presumed: _,
            is_stale: _,
            is_skipped: _,
            is_chosen: _,
            is_free: _,
            is_lost: _,
            is_required: _,
            is_handled: _,
            is_correctable: _,
            fate: _,
            if_changed: _,
            is_lasting: _,
            needs_script: _,
        } = call;
        let runs = target.id.iter().chain(key.iter().map(|it| &it.run));
        self.ids.extend(runs.map(CoordinationId::as_str));
        self.values.extend(arguments.iter().map(|it| ("", Cow::Borrowed(it))));
        if let Some(result) = completion.as_ref().and_then(|it| self.completion(it)) {
            self.value(result);
        }
        self.published(published);
        if let Some(child) = child {
            self.inheritance(child);
        }
    }

    fn published(&mut self, values: &'a [(Text, Value)]) {
        for (stream, value) in values {
            self.texts.push(stream);
            self.value(value);
        }
    }

    fn end(&mut self, outcome: &'a Outcome, stores: &'a [StoreSummary], steps: &'a [StepSummary]) {
        let Outcome {
            message,
            kind: _,
            state: _,
            code: _,
            operations_completed: _,
            operations_failed: _,
            failure,
        } = outcome;
        self.failure(failure.as_deref());
        self.texts.extend(message.as_deref());
        for store in stores {
            let StoreSummary {
                note,
                store: _,
                vote: _,
                prepare_asked_at: _,
                voted_at: _,
                delivery_asked_at: _,
                acknowledged_at: _,
                contradiction: _,
                // The outcome's message repeats it.
                resolution: _,
                lock_wait_us: _,
                attempts: _,
            } = store;
            self.texts.extend(note.as_deref());
        }
        self.steps(steps);
    }

    fn generation(&mut self, generation: &'a Generation) {
        let Generation {
            arguments,
            received,
            awaited,
            number: _,
            at: _,
            next_ticket: _,
            is_restart: _,
            called_at: _,
            retained: _,
            backlog: _,
        } = generation;
        self.value(arguments);
        self.texts.extend(awaited.iter().map(|topic| &**topic));
        self.ids.extend(received.iter().map(|id| &**id));
    }

    fn steps(&mut self, steps: &'a [StepSummary]) {
        for step in steps {
            let StepSummary {
                result,
                note,
                redrives,
                tracebacks,
                operation_id: _,
                state: _,
                attempts: _,
                compensation_attempts: _,
                started_at: _,
                completed_at: _,
                compensation_started_at: _,
                compensated_at: _,
                parked_at: _,
                intervention: _,
                failure,
                lock_wait_us: _,
            } = step;
            self.failure(failure.as_deref());
            self.values.extend(result.iter().map(|result| ("", Cow::Borrowed(result))));
            self.texts.extend(note.iter().chain(redrives).map(String::as_str));
            self.tracebacks.extend(tracebacks.iter().map(|it| it.text.as_str()));
        }
    }

    /// The other fields of a status repeat the history.
    fn status(&mut self, status: &'a RunStatus) {
        let RunStatus {
            message,
            topics,
            state: _,
            calls: _,
            due: _,
            is_stuck: _,
            trouble: _,
            parked: _,
            buffered: _,
            unread: _,
            queue: _,
            joined: _,
            kept: _,
            load: _,
            is_blocked: _,
            is_past_pivot: _,
            fullness: _,
            epoch: _,
            crashes: _,
            more_topics: _,
            more_parked: _,
            more_buffered: _,
            deadline: _,
        } = status;
        self.texts.extend(message.as_deref());
        self.texts.extend(topics.iter().map(|topic| &**topic));
    }

    fn entry(&mut self, entry: &'a Entry, history: &History) {
        match entry {
            Entry::Value(definition) => match definition {
                Definition::Whole(value)
                | Definition::Collection { rest: value, base: _, shared: _ } => self.value(value),
                Definition::Text { rest, base: _, keep: _ } => self.texts.push(rest),
                Definition::Typed { tag: _, value: _ } => {}
            },
            Entry::Scheduled(Scheduled {
                arguments,
                undoing,
                target,
                call: _,
                at: _,
                path: _,
                undoes: _,
                is_after_pivot: _,
                draws: _,
                origin,
            }) => {
                self.ids.extend(origin.iter().flat_map(|it| &it.key).map(|it| it.run.as_str()));
                undoing.iter().chain([arguments]).for_each(|it| self.stored(it, history));
                let Target {
                    id,
                    name: _,
                    module: _,
                    kind: _,
                    is_read_only: _,
                    is_pivot: _,
                    is_compensable: _,
                    author: _,
                } = &**target;
                self.ids.extend(id.iter().map(CoordinationId::as_str));
            }
            Entry::Completed { completion, call: _, at: _, attempts: _ } => {
                if let Some(result) = self.completion(completion) {
                    self.stored(result, history);
                }
            }
            Entry::AttemptFailed {
                message,
                traceback,
                call: _,
                at: _,
                attempt: _,
                failure: _,
                due: _,
                is_in_doubt: _,
                is_outage: _,
            } => {
                self.texts.push(message);
                self.tracebacks.extend(new_lines(traceback));
            }
            Entry::Aborted { reason, cause: _ } => self.texts.push(reason),
            Entry::Redriven { reason, call: _ } => self.texts.extend(reason.as_deref()),
            Entry::Delivered { event, at: _ } => match event {
                Event::Message(id) => self.ids.push(id),
                Event::Result(_) | Event::Time | Event::FunctionEnded => {}
            },
            Entry::Imported(message) => self.message(message),
            Entry::Handled { forwarded, joins, messages: _, buffered: _ } => {
                self.ids.extend(forwarded.as_deref());
                for event in joins {
                    self.join_event(event);
                }
            }
            Entry::Joined(run) => self.ids.push(run.as_str()),
            Entry::Published(publication) | Entry::Carried(publication) => {
                let Publication { stream, value, position: _, source: _ } = &**publication;
                self.texts.push(stream);
                self.value(value);
            }
            Entry::Continued(generation) => self.generation(generation),
            Entry::Queue(entry) => match &**entry {
                QueueEntry::Member(ticket, member) => {
                    let successor = member.as_ref().and_then(|member| member.successor.as_ref());
                    self.ids.extend(
                        successor.into_iter().chain([&ticket.0]).map(CoordinationId::as_str),
                    );
                }
                QueueEntry::Declared(all) => all.iter().for_each(|(_, it)| self.declaration(it)),
                // A key is stored as a digest.
                QueueEntry::Served(_) | QueueEntry::Start(_, _) | QueueEntry::Notified => {}
            },
            Entry::Schedule(state) => self.schedule(state),
            Entry::Started {
                version: _,
                converted: _,
                next_call: _,
                options: _,
                stores: _,
                code: _,
            }
            | Entry::AttemptStarted { call: _, code: _ }
            | Entry::Parked { call: _, at: _ }
            | Entry::ChildStarted { call: _ }
            | Entry::Patched { name: _ }
            | Entry::Ticket(_)
            | Entry::TicketMoved { ticket: _, stage: _, is_reported: _ }
            | Entry::Deferred { call: _ }
            | Entry::Admitted { at: _ } => {}
        }
    }

    fn join_event(&mut self, event: &'a JoinEvent) {
        match event {
            JoinEvent::Lent(id, run) | JoinEvent::Acknowledged(id, run) => {
                self.ids.extend([id.as_str(), run.as_str()]);
            }
            JoinEvent::Settled(id) | JoinEvent::Recalled(id) | JoinEvent::Returned(id) => {
                self.ids.push(id);
            }
            JoinEvent::Called(_) => {}
        }
    }

    /// Adds an error, or returns the result for the caller to add.
    fn completion<V>(&mut self, completion: &'a Completion<V>) -> Option<&'a V> {
        match completion {
            Completion::Returned(result) => return Some(result),
            Completion::Raised { error, message, had_no_effect: _ } => {
                self.value(error);
                self.texts.push(message);
            }
            Completion::Stopped { message, cause: _ } => self.texts.push(message),
        }
        None
    }

    fn message(&mut self, message: &'a Message) {
        let Message { id, body, lender, sent_at: _ } = message;
        self.ids.extend(lender.as_ref().map(CoordinationId::as_str));
        match body {
            MessageBody::Value { topic, value } => {
                self.ids.push(id);
                self.texts.push(topic);
                self.value(value);
            }
            MessageBody::Cancel { reason, is_abort: _, is_timeout: _ }
            | MessageBody::Abort { reason }
            | MessageBody::Resolve { reason, call: _, decision: _, is_deadlock: _ } => {
                self.texts.push(reason);
            }
            MessageBody::Retry { reason, call: _ } => self.texts.extend(reason.as_deref()),
            MessageBody::ChildEnded { completion, call: _ } => {
                if let Some(result) = self.completion(completion) {
                    self.value(result);
                }
            }
            MessageBody::Notice { notice, queue: _, ticket: _ } => match notice {
                Notice::Joined(run) => self.ids.push(run.as_str()),
                Notice::Accepted | Notice::Granted { is_rated: _ } => {}
            },
            MessageBody::Report(report) => self.ids.push(report.ticket.0.as_str()),
            MessageBody::Schedule(command) => match command {
                ScheduleCommand::Define(definition) => self.definition(definition),
                ScheduleCommand::RunEnded(run) => self.ids.push(run.as_str()),
                ScheduleCommand::Pause | ScheduleCommand::Resume | ScheduleCommand::Delete => {}
            },
            MessageBody::Declare(_, declaration) => self.declaration(declaration),
            MessageBody::Compact => {}
        }
    }

    fn declaration(&mut self, declaration: &'a Declaration) {
        let Declaration { controls, limits: _, workflows: _, is_closing: _ } = declaration;
        for Control { reason, by: _, change: _, at: _ } in controls {
            self.texts.push(reason);
        }
    }

    fn schedule(&mut self, state: &'a ScheduleState) {
        let ScheduleState {
            definition,
            starting,
            last_run,
            is_paused: _,
            position: _,
            anchor: _,
            is_running: _,
            backlog: _,
        } = state;
        let starting = starting.iter().map(|(definition, _)| definition);
        definition.iter().chain(starting).for_each(|it| self.definition(it));
        self.ids.extend(last_run.iter().map(CoordinationId::as_str));
    }

    fn definition(&mut self, definition: &'a ScheduleDefinition) {
        let ScheduleDefinition { plan, arguments, metadata } = definition;
        self.ids.push(&plan.id);
        self.value(arguments);
        self.metadata(metadata);
    }
}
