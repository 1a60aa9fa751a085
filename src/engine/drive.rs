//! Steps the state machines and executes their effects in the order that `protocol` requires.
//!
//! Invariant: effects that follow a record wait until the journal has acknowledged that record.
//!
//! `Permits`, `KeyOrder`, `Followers`, `Reports` and `Orphans` keep their state in private fields;
//! the last four never step a state machine and do not see the rest of `EngineState`.

use std::collections::HashMap;
use std::sync::Arc;

use crate::journal::{Answer, Append, OpenCoordination};
use crate::model::ids::CoordinationId;
use crate::model::outcome::{Decision, Outcome};
use crate::model::record::{Durability, Record};
use crate::model::request::CoordinationType;
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::protocol::lock_block::is_ticket;
use crate::protocol::workflow::{Capacity, RunInput};
use crate::protocol::{Effect, Input, RouteEnd};

use super::admission::key_queues::KeyOrder;
use super::admission::permits::Permits;
use super::admission::repeats::Lookups;
use super::core::{Core, Message, can_block};
use super::departure::Exit;
use super::error::{EngineError, EngineReply};
use super::locks::backlog::Lines;
use super::locks::blocks::DelayedBegins;
use super::locks::copies::Copies;
use super::locks::locking::FirstStarts;
use super::locks::orphaned_locks::LeftBehind;
use super::progress::{Hold, Link, PendingRecord, Standing};
use super::projections::ProjectionWaits;
use super::recovery::followers::Followers;
use super::recovery::handover::{Offers, OwnerReads};
use super::recovery::orphans::Orphans;
use super::recovery::reports::Reports;
use super::retention::{MarkerCleanup, Markers};
use super::stepping_aside::Aside;
use super::stores::outages::Outages;
use super::stores::whole_reads::EndedHere;
use super::table::{SlotKey, Table};
use super::workflows::messages::Senders;
use super::workflows::step_outages::StepOutages;

/// The state protected by the core's lock.
#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(crate) struct EngineState {
    pub(crate) table: Table,
    pub(crate) permits: Permits,
    pub(crate) lookups: Lookups,
    pub(crate) first_starts: FirstStarts,
    /// The buffer from the last batch of messages, reused for the next.
    pub(crate) batch_buffer: Vec<Message>,
    /// Records to send to the journal together after the current batch of messages.
    pub(crate) outgoing: Vec<Append>,
    /// The positions in `outgoing` of the records that continue a chain.
    pub(crate) chained: Vec<usize>,
    pub(crate) senders: Senders,
    pub(crate) capacity: Capacity,
    /// Whether the current thread must call [`crate::journal::Journal::write_inline`] after
    /// releasing the lock.
    pub(crate) has_journal_work: bool,
    /// The number of records sent to the journal so far.
    sequence: u64,
    pub(crate) begin_times: BeginTimes,
    pub(crate) marker_cleanup: MarkerCleanup,
    pub(crate) key_order: KeyOrder,
    pub(crate) projection_waits: ProjectionWaits,
    /// The results of the hops that have just finished.
    pub(crate) hop_results: HashMap<CoordinationId, Value>,
    pub(crate) outages: Outages,
    pub(crate) step_outages: StepOutages,
    pub(crate) followers: Followers,
    /// Resumed coordinations that have requested their locks and may still be waiting for them.
    pub(crate) resumed_waits: Vec<SlotKey>,
    /// The coordinations whose wait for locks a failing change would end.
    pub(crate) lock_waits: Vec<SlotKey>,
    /// Adopted coordinations whose id is still in the table.
    pub(crate) adopted_conflicts: HashMap<CoordinationId, OpenCoordination>,
    pub(crate) lines: Lines,
    pub(crate) copies: Copies,
    pub(crate) left_behind: LeftBehind,
    pub(crate) delayed_begins: DelayedBegins,
    pub(crate) offers: Offers,
    pub(crate) aside: Aside,
    pub(crate) owner_reads: OwnerReads,
    pub(crate) ended_here: EndedHere,
    pub(crate) orphans: Orphans,
    pub(crate) reports: Reports,
    pub(crate) closing: Option<EngineReply<()>>,
    /// Remains true after `closing` has been responded to.
    pub(crate) is_closing: bool,
    /// Whether the drain is over.
    pub(crate) is_stopped: bool,
    /// Whether the engine is closing and nothing is running any more.
    pub(crate) is_idle: bool,
}

/// Gives each begin record a different time, which is part of the token of its submission.
#[derive(Default)]
pub(crate) struct BeginTimes(Timestamp);

impl BeginTimes {
    pub(crate) fn next(&mut self, now: Timestamp) -> Timestamp {
        self.0 = now.max(Timestamp(self.0.0 + 1));
        self.0
    }
}

impl EngineState {
    pub(crate) fn handle(&mut self, core: &Core, message: Message) {
        match message {
            Message::Submit(submission) => self.submit(core, submission),
            Message::JournalAnswered(answers) => {
                for (token, answer) in answers {
                    if Senders::owns(token) {
                        self.senders.answered(token, answer);
                    } else {
                        self.journal_answered(core, SlotKey::from_token(token), answer);
                    }
                }
            }
            Message::MachineInput { key, input } => {
                if self.call_ends(core, key, &input) {
                    self.gather_or_step(core, key, input);
                }
            }
            Message::LocksAnswered { key, requester, result } => {
                self.locks_answered(core, key, &requester, result);
            }
            Message::Command { id, command } => self.command(core, id, command),
            Message::Wait { id, waiter } => self.wait(core, id, waiter),
            Message::Send(append, reply) => {
                self.hasten_begin(core, &append.id);
                self.send(core, append, reply);
            }
            Message::Adopted { open, report } => {
                self.adopt(core, open, report);
                self.open_admission(core);
            }
            Message::Close(reply) => self.close(core, reply),
            Message::RunInput(id, input) => self.step_run(core, &id, input),
            Message::Work(work) => work(Ok(self), core),
        }
    }

    pub(crate) fn start_next_key_batch(&mut self, core: &Core) {
        for (key, turn) in self.key_order.next_batch() {
            self.machine_input(core, key, Input::TurnCame { turn });
        }
    }

    pub(crate) fn route_ended(&mut self, core: &Core, id: &CoordinationId, end: RouteEnd) {
        if let Some(key) = self.table.recorded(id) {
            self.step(core, key, Input::RouteEnded(end));
        }
    }

    /// Sends the queued records to the journal as one batch.
    pub(crate) fn flush(&mut self, core: &Core) {
        if self.outgoing.is_empty() {
            return;
        }
        let journal = &core.ports.journal;
        if let Some(runs) = journal.runs().filter(|_| !self.chained.is_empty()) {
            runs.append_chains(&mut self.outgoing, &self.chained);
            self.chained.clear();
        } else if self.permits.busy() <= 1 {
            // Waking the journal's thread would take longer than writing the record here.
            self.has_journal_work |= journal.append_inline(&mut self.outgoing, can_block());
        } else {
            journal.append(&mut self.outgoing);
        }
    }

    /// Steps a machine and executes its effects. Does nothing if the slot is no longer in use.
    pub(crate) fn step(&mut self, core: &Core, key: SlotKey, input: Input) {
        if self.holds_for_permit(core, key, &input) {
            return;
        }
        let now = core.clock.now();
        let Some(entry) = self.table.get_mut(key) else { return };
        entry.stepped_at = now;
        entry.update_permissions(core);
        if entry.locks.is_reacquiring && matches!(input, Input::Locked { .. }) {
            entry.locks.is_reacquiring = false;
            entry.release_postponed(core);
        }
        match entry.machine.step(now, input) {
            Ok(effects) => self.effects(core, key, effects),
            // A rejected input leaves the machine unchanged, so logging it is enough.
            Err(error) => {
                tracing::error!(
                    coordination = %entry.id(),
                    %error,
                    "internal error: a state machine rejected an input"
                );
            }
        }
    }

    pub(crate) fn effects(&mut self, core: &Core, key: SlotKey, effects: Vec<Effect>) {
        let Some(entry) = self.table.get_mut(key) else { return };
        let answers = effects.iter().any(|it| matches!(it, Effect::Answer(_) | Effect::Finish(_)));
        if answers && entry.in_doubt_at.is_none() && entry.machine.run().is_none() {
            // The machine no longer watches the caller's timeout, but its response may have to wait
            // for a record: an earlier one, or one among these effects. A record is normally
            // written soon, so an in-doubt outcome is reported only a short time after the timeout.
            let deadline = entry.machine.began_at() + entry.machine.request().timeout;
            let deadline = deadline.max(core.clock.now());
            entry.in_doubt_at = Some(deadline + core.ports.options.confirm_wait);
        }
        entry.progress.add_effects(effects);
        if entry.progress.has_hold(Hold::GatheringResults) {
            return;
        }
        self.pump(core, key);
        let deadline = self.table.get_mut(key).and_then(|entry| entry.deadline());
        self.table.set_timer(key, deadline);
        self.reports.update(&self.table, key);
    }

    /// Executes effects until there is a record or a hold to wait for.
    pub(crate) fn pump(&mut self, core: &Core, key: SlotKey) {
        while let Some(entry) = self.table.get_mut(key).filter(|it| !it.progress.is_waiting()) {
            let Some(link) = entry.progress.next_link() else {
                entry.progress.clear_effects();
                entry.respond_to_repeats(core);
                entry.confirm_commands(core);
                entry.respond_if_parked(core);
                if entry.is_idle_with_permit() {
                    // The turn of a key that was free is already in the inbox.
                    core.post_work(move |state, core| state.start_waiting(core, key));
                }
                return;
            };
            match link {
                Link::Effect(Effect::Record { record, durability }) => {
                    if entry.may_repeat_removed(core, &record) {
                        let message = "not started: the journal could not be asked about this id \
                             within the retention period, so an earlier request with the id may \
                             have been executed and removed";
                        let code = "request.journal_unavailable";
                        return self.begin_refused(core, key, code, message.to_owned());
                    }
                    if self.delayed_begins.delays(entry, &record) {
                        return self.delay_begin(core, key, record, durability);
                    }
                    if let Some(lock_id) = entry.lost_read_lock(core, &record) {
                        let problem = format!("the lock {lock_id} of its block was lost");
                        return self.block_lost(core, key, &problem);
                    }
                    if self.record(core, key, record, durability) {
                        return self.extend_chain(core, key);
                    }
                }
                Link::Effect(other) => self.execute_effect(core, key, other),
                Link::Messages(sending) => sending.release(core),
                Link::Record(record) => entry.progress.await_record(record),
            }
        }
    }

    /// Queues a record. Returns whether subsequent effects must wait for the journal's response.
    pub(crate) fn record(
        &mut self,
        core: &Core,
        key: SlotKey,
        mut record: Record,
        durability: Durability,
    ) -> bool {
        let Some(entry) = self.table.get_mut(key) else { return true };
        let mut at = core.clock.now();
        if let Record::Begin { request, stores, .. } = &mut record {
            if let Some(operations) = entry.recorded.take() {
                *request = Arc::new(request.with_operations(operations));
            }
            if let Some(ticket) = &entry.locks.ticket {
                entry.origin.record_in(Arc::make_mut(request), &ticket.id);
            } else if entry.progress.standing() == Standing::Beginning && !entry.locks.was_delayed {
                // The record has waited for the run's first call.
                at = entry.machine.began_at();
            }
            (*stores, at) = (core.identities_of(request), self.begin_times.next(at));
            entry.recorded_at = Some(at);
        }
        if let Record::End { stores, steps, .. } = &mut record {
            let wait = entry.lock_wait_us();
            stores.iter_mut().take(1).for_each(|it| it.lock_wait_us = wait);
            steps.iter_mut().take(1).for_each(|it| it.lock_wait_us = wait);
        }
        self.sequence += 1;
        let decision = match &record {
            Record::Decision { decision, .. } => Some(*decision),
            Record::Begin { request, .. } if request.kind == CoordinationType::EventSourcing => {
                Some(Decision::Commit)
            }
            _ => None,
        };
        // The sender of a command relies on its decision, even after a power failure.
        let is_commanded = decision.is_some() && !entry.commands.is_empty();
        let durability = if is_commanded { Durability::Forced } else { durability };
        let is_end = matches!(record, Record::End { .. });
        let is_begin = matches!(record, Record::Begin { .. });
        if is_begin {
            entry.progress.set_standing(Standing::Beginning);
        }
        let id = entry.id().clone();
        let (epoch, begun_at) = (entry.machine.epoch(), (!is_begin).then(|| entry.begin_time()));
        let waits = durability != Durability::Lazy;
        entry.decided_at = entry.decided_at.or(decision.map(|_| at));
        if waits {
            entry.progress.await_record(PendingRecord {
                durability,
                is_begin,
                is_end,
                is_handover: matches!(record, Record::Adopted { .. }),
                decision,
                sequence: self.sequence,
                kind: record.kind(),
                at,
            });
        }
        if is_end && let Some(mut stores) = entry.machine.stores_with_markers() {
            let keeps =
                |name: &_| core.ports.store(name).and_then(|it| core.attempt_for(&**it, at));
            stores.retain(|name| keeps(name).is_none());
            let markers = Markers { id: id.clone(), stores, began_at: entry.machine.began_at() };
            self.marker_cleanup.ended(self.sequence, markers);
        }
        if is_end {
            self.note_end(core, key);
        }
        let token = key.token();
        self.outgoing.push(Append { token, id, epoch, at, record, durability, begun_at });
        waits
    }

    pub(crate) fn execute_effect(&mut self, core: &Core, key: SlotKey, effect: Effect) {
        let Some(effect) = self.pass_if_locked(core, key, effect) else { return };
        let is_call = matches!(effect, Effect::Call { .. } | Effect::Execute { .. });
        if is_call && let Some(entry) = self.table.get_mut(key) {
            if entry.may_be_removed(core) {
                self.aside.paused.confirm_owner(key, entry, core.clock.now());
            }
            if entry.progress.has_hold(Hold::UnconfirmedOwner) {
                return entry.progress.put_back(effect);
            }
        }
        if is_call && !self.call_starts(core, key, &effect) {
            return;
        }
        match effect {
            Effect::Call { participant, call, timeout } => {
                self.call_store(core, key, participant, call, timeout);
            }
            Effect::Execute { .. } => {
                self.reclaim_permit(core, key);
                self.call_step(core, key, effect);
            }
            Effect::Cancel { step } => {
                self.cancel_step(core, key, step);
                self.cancel_unlocked_call(core, key, step);
            }
            Effect::EnterTurns { turns } => {
                self.key_order.enter(core, &mut self.table, key, &turns);
                self.lock_queued_keys(core, key, &turns);
            }
            Effect::AwaitProjections => self.await_projections(core, key),
            Effect::LeaveTurn { turn } => {
                self.key_order.leave_one(core, &self.table, key, turn);
                if self.table.get(key).is_some_and(|it| it.machine.request().operations.len() > 1) {
                    self.review_locks_soon(core, key);
                }
            }
            Effect::Propose { .. } | Effect::ReadDecision => self.call_decider(core, key, effect),
            Effect::Acquire { locks, timeout } => self.acquire(core, key, locks, timeout),
            Effect::Release => {
                self.release(core, key);
                self.release_left_behind(core, key);
            }
            Effect::Publish(event) => {
                core.publish(event, self.table.get(key).map(|entry| &**entry.machine.request()));
            }
            Effect::FollowUp => self.begin_follow_ups(core, key),
            Effect::CopyDecision(decision) => self.copy_decision(core, key, decision),
            Effect::Run(effect) => self.run_effect(core, key, effect),
            Effect::Alert { message } => self.alert(core, key, message),
            Effect::SendSlip { attempt } => self.send_slip(core, key, attempt),
            Effect::Answer(outcome) => self.answer(core, key, &outcome, false),
            Effect::Finish(outcome) => {
                if self.table.get(key).is_some_and(|it| it.machine.is_parked()) {
                    self.review_locks_soon(core, key);
                }
                self.answer(core, key, &outcome, true);
            }
            Effect::Close => self.leave(core, key, Exit::Finished),
            Effect::Record { .. } => unreachable!("`pump` handles records"),
        }
    }

    pub(crate) fn answer(
        &mut self,
        core: &Core,
        key: SlotKey,
        outcome: &Outcome,
        is_finished: bool,
    ) {
        let Some(entry) = self.table.get_mut(key) else { return };
        entry.in_doubt_at = None;
        if entry.machine.is_unrecorded() {
            core.respond_unrecorded(entry, outcome);
        } else {
            let waiters =
                if is_finished { entry.take_waiters() } else { std::mem::take(&mut entry.waiters) };
            entry.answer(core, waiters, outcome);
        }
        if is_finished {
            self.keep_hop_result(core, key);
            self.reports.update(&self.table, key);
        }
        // Deliveries that continue after the response need no permit.
        self.release_permit(core, key);
    }

    fn journal_answered(&mut self, core: &Core, key: SlotKey, answer: Answer) {
        let Some(entry) = self.table.get_mut(key) else { return };
        let Some(answer) = entry.progress.unless_held(answer) else { return };
        if matches!(answer, Answer::Recorded) && entry.progress.standing() == Standing::Beginning {
            // The record is still pending, so no store has been called.
            self.check_locks_after_begin(core, key);
        }
        // The chain of a skipped record was dropped with the rejection of an earlier one.
        let entry = self.table.get_mut(key).filter(|_| !matches!(answer, Answer::Skipped));
        let Some(entry) = entry else { return };
        let Some(record) = entry.progress.take_record() else { return };
        core.observe_record(entry, &record, &answer);
        if !matches!(answer, Answer::Unconfirmed(_)) {
            entry
                .release_ticket(core, matches!(answer, Answer::Recorded | Answer::Appended { .. }));
        }
        // Do this before the effects, so that a postponed abort precedes the stores' responses.
        entry.release_postponed(core);
        if let Answer::Appended { through } = answer {
            entry.events_through = Some(through);
        }
        match answer {
            // While its votes are written, a machine may learn the decision from the cluster.
            Answer::Decided(existing)
                if record.decision.or_else(|| entry.machine.view().decision) != Some(existing) =>
            {
                entry.progress.clear_effects();
                entry.in_doubt_at = None;
                self.step(core, key, Input::Overruled(existing));
            }
            Answer::Recorded if record.is_handover => self.handed_over(core, key),
            Answer::Recorded | Answer::Appended { .. } | Answer::Decided(_) => {
                entry.is_commit_unsent |= record.is_begin;
                entry.progress.set_standing(Standing::Recorded);
                if record.durability.is_on_disk() {
                    self.marker_cleanup.durable(core, record.sequence);
                }
                self.pump(core, key);
                self.reports.update(&self.table, key);
            }
            Answer::Outdated | Answer::Closed | Answer::Skipped => {
                entry.progress.clear_effects();
                self.step(core, key, Input::Run(RunInput::Outdated));
            }
            Answer::Exists(stored) if is_ticket(&stored.request.id) => {
                self.block_lost(core, key, "the lock of its block was lost");
            }
            Answer::Exists(stored) if stored.request.id.is_tombstone() => {
                let message = format!(
                    "the request '{}' has already finished, and its result was erased with a \
                     person's data; it was not executed again. To do this work again, for \
                     example for a person who has returned, use a new id",
                    entry.id()
                );
                self.begin_refused(core, key, "request.erased", message);
            }
            Answer::Exists(stored) => self.leave(core, key, Exit::Repeated(&stored)),
            Answer::VersionMismatch { stream, expected, actual } => {
                entry.progress.clear_effects();
                self.step(core, key, Input::VersionRefused { stream, expected, actual });
            }
            Answer::Failed(error) if record.is_begin => {
                let message = format!("not started: {error}");
                self.begin_refused(core, key, "request.journal_unavailable", message);
            }
            Answer::Failed(error) | Answer::Unconfirmed(error) => {
                self.leave(core, key, Exit::Abandoned(&error));
            }
            Answer::Deposed if record.is_begin => {
                let message = "not started: another process has taken over its workflow run";
                self.begin_refused(core, key, "journal.deposed", message.to_owned());
            }
            Answer::Deposed => self.deposed(core, key),
        }
    }

    pub(crate) fn timer_fired(&mut self, core: &Core) {
        let now = core.clock.now();
        while let Some(key) = self.table.pop_due(now) {
            self.expire_postponed(core, key, now);
            let Some(entry) = self.table.get_mut(key) else { continue };
            if entry.is_queued() {
                self.queue_deadline(core, key, now);
                continue;
            }
            if entry.in_doubt_at.is_some_and(|at| at <= now) {
                entry.respond_in_doubt(core);
            }
            entry.respond_to_repeats(core);
            match entry.deadline() {
                Some(at) if at <= now => self.step(core, key, Input::TimeReached),
                later => self.table.set_timer(key, later),
            }
        }
    }

    /// Handles the maintenance tick: removes markers, lends permits, probes unresponsive stores,
    /// lets resumed coordinations bypass parked ones, and polls other processes' coordinations.
    pub(crate) fn maintain(&mut self, core: &Core) {
        self.marker_cleanup.send(core, 1);
        self.lend_permits(core);
        self.probe_stores(core);
        self.probe_steps(core);
        self.bypass_parked(core);
        self.end_waits_for_failing(core);
        self.maintain_lines(core);
        self.look_up_waiting(core);
        self.find_copies(core);
        self.offer_held(core);
        self.watch_dependencies(core);
        self.release_idle_work(core);
        self.read_owners(core);
        self.followers.query(core);
        self.senders.expire(core.clock.now());
        self.close_when_idle();
    }

    /// Empties the table and sends an error to all waiting callers.
    pub(crate) fn fail_callers(&mut self, error: &EngineError) {
        self.senders.fail(error);
        let mut waiters = Vec::new();
        for mut entry in self.table.drain() {
            waiters.append(&mut entry.take_waiters());
            entry.commands.drain(..).for_each(|command| command.fail(error.clone()));
            entry.postponed.drain(..).for_each(|postponed| postponed.fail(error.clone()));
        }
        waiters.extend(self.followers.take_waiters());
        for waiter in waiters {
            waiter.send(Err(error.clone()));
        }
    }
}
