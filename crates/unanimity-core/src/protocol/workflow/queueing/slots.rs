//! Acquires and releases a run's slots in queues. `dispatch::queue` is the other side.
//!
//! Invariants: a queue learns of a ticket's stage only once that stage is in the run's history, so
//! a replaced owner cannot release a slot. Every grant is eventually released, even one that the
//! run no longer expects. A grant covers at most one attempt of a step.

use std::collections::{BTreeMap, VecDeque};

use super::capacity::Reservations;
use super::joining::Joining;
use super::loans::Loan;
use crate::model::notes::WORKFLOW_KEY;
use crate::model::time::Timestamp;
use crate::model::value::{Text, Value};
use crate::model::workflow::dispatcher::{KEYS_PREFIX, queue_id};
use crate::model::workflow::history::{CallNumber, Entry, JoinEvent};
use crate::model::workflow::queue::{
    Claim, Holder, Limits, Notice, PLACEHOLDER, QueueSpec, RECEIPT, Report, Stage, Succession,
    Ticket, TicketNumber,
};
use crate::model::workflow::run::MessageBody;
use crate::protocol::Effect;
use crate::protocol::workflow::boundary::{Outgoing, RunEffect, Sent};
use crate::protocol::workflow::function::Function;
use crate::protocol::workflow::rules::call::Rule;
use crate::protocol::workflow::steps::open_calls::{Activity, Group};
use crate::protocol::workflow::{Effects, PAUSE, Phase, Start, Workflow};

/// What a machine knows about the queues of its run, besides the tickets in the history.
#[derive(Clone, Debug, Default)]
pub(crate) struct Slots {
    /// The queue of the run's request, with the limits that this process declares for it.
    pub(crate) declared_queue: Option<QueueSpec>,
    /// The queue of the workflow's definition in this process.
    pub(crate) workflow_queue: Option<QueueSpec>,
    /// The key parameter of that definition; empty if it has none.
    pub(crate) key_parameter: Option<Text>,
    /// The timeout of that definition, and whether it joins. Without the definition, the registry
    /// says whether it joins.
    pub(crate) workflow_defaults: (Option<i64>, bool),
    /// The queue of the latest step that had one. Its release tells the queue the current limits.
    step_queue: Option<QueueSpec>,
    pub(crate) reservations: Reservations,
    /// For each queue with `max_per_process`: that limit, and the calls that may not request a slot
    /// yet, because the run could not use it.
    held_back: BTreeMap<Text, (usize, VecDeque<CallNumber>)>,
    pub(crate) joining: Joining,
    /// For each topic, how many messages of this sealed run came too late for the run it joined.
    pub(crate) rejected: Vec<(Text, u64)>,
    /// The loans of the outstanding receipts.
    receipts: VecDeque<Loan>,
    /// The outstanding reports and receipts.
    pub(crate) reports: Vec<(TicketNumber, Stage)>,
    /// When the reports, a forwarded message, or the last messages of a sealed run are sent again.
    pub(crate) retry_at: Option<Timestamp>,
}

impl Workflow {
    /// Whether the function may not be called yet.
    pub(crate) fn is_queued(&self) -> bool {
        let (options, history) = (&self.options, &self.history);
        let has_delay = options.succession.is_some() || options.start_at.is_some();
        (options.queue.is_some() || has_delay || options.is_remote)
            && history.began_at.is_none()
            && history.abort_reason.is_none()
            && history.joined.is_none()
    }

    /// The start time, while the run is waiting for it.
    pub(crate) fn start_time(&self) -> Option<Timestamp> {
        let tickets = &self.history.tickets;
        let is_in_queue = || tickets.is_waiting(Holder::Key) || tickets.of(Holder::Run).is_some();
        self.options.start_at.filter(|_| self.is_queued() && !is_in_queue())
    }

    /// The run's queue: as the current code declares it, or else as it was recorded.
    fn own_queue(&self) -> Option<&QueueSpec> {
        let recorded = self.options.queue.as_ref()?;
        let mut declared = self.slots.workflow_queue.iter().chain(&self.slots.declared_queue);
        declared.find(|it| it.name == recorded.name).or(Some(recorded))
    }

    /// The name of a queue in which the run is waiting.
    pub(crate) fn awaited_queue(&self) -> Option<Text> {
        let step = self.open.of(Group::Queued).next().map(Holder::Call);
        let mut holders = [Holder::Key, Holder::Run, Holder::Resumption].into_iter().chain(step);
        let tickets = &self.history.tickets;
        Some(tickets.of(holders.find(|it| tickets.is_waiting(*it))?)?.queue.name.clone())
    }

    fn claim(&self, at: Timestamp) -> Claim {
        let (key, priority) = (self.options.key.clone(), self.options.priority);
        let workflow = self.assignment.request.operations[0].kind.as_str().into();
        Claim { key, priority, at, workflow, ..Claim::default() }
    }

    /// Requests a slot, unless that has been done. Returns whether it was granted.
    fn acquire(&mut self, holder: Holder, queue: QueueSpec, claim: Claim) -> bool {
        if self.history.tickets.of(holder).is_none() {
            let (number, stage) = (self.history.tickets.next, Stage::Requested);
            let ticket = Ticket { number, holder, queue, claim, stage, is_reported: false };
            self.note(Entry::Ticket(Box::new(ticket)));
        }
        !self.history.tickets.is_waiting(holder)
    }

    pub(crate) fn advance_ticket(&mut self, holder: Holder, stage: Stage) {
        if let Some(ticket) = self.history.tickets.of(holder).filter(|it| it.stage < stage) {
            self.note(Entry::TicketMoved { ticket: ticket.number, stage, is_reported: false });
        }
    }

    /// Lets a queued run begin, once its time has come and it has its slots.
    pub(crate) fn advance_admission(&mut self, now: Timestamp, effects: &mut Effects) {
        if !self.is_queued() || self.is_joining() {
            return;
        }
        if let Some(reason) = self.history.undelivered_cancellation().map(str::to_owned) {
            return self.cancel_uncalled(&reason, effects);
        }
        if self.options.is_remote && self.has_code() {
            return self.resolve(now, effects);
        }
        let (time, request) = (self.run_time(now), &self.assignment.request);
        let started_at = request.metadata.get(WORKFLOW_KEY).and_then(Value::as_int).map(Timestamp);
        // A delayed run replaces earlier runs immediately, and later ones replace it.
        if self.options.succession.is_some() {
            let name = format!("{KEYS_PREFIX}{}", request.operations[0].kind).into();
            let queue =
                QueueSpec { name, limits: Limits { max_per_key: Some(1), ..Limits::default() } };
            let claim = self.claim(started_at.unwrap_or(time));
            let succession = self.claimed_succession();
            // A priority must not reorder the messages of a key.
            let priority = if self.options.joins() { 0 } else { claim.priority };
            let claim = Claim { succession, priority, workflow: Text::default(), ..claim };
            if !self.acquire(Holder::Key, queue, claim) {
                return;
            }
            self.start_timeout(time);
        }
        if self.start_time().is_some_and(|at| at > time) {
            return;
        }
        let claim = self.claim(started_at.max(self.options.start_at).unwrap_or(time));
        let queue = self.own_queue().cloned();
        let is_granted = queue.is_none_or(|queue| self.acquire(Holder::Run, queue, claim));
        if is_granted && self.has_code() && !self.is_closing && self.reserve_for_run() {
            self.note(Entry::Admitted { at: time });
        }
    }

    /// What the run asks of the queue of its key. With `None`, it only waits for its turn.
    pub(crate) fn claimed_succession(&self) -> Option<Succession> {
        self.options.succession.filter(|it| !it.joins || self.may_join())
    }

    fn reserve_for_run(&mut self) -> bool {
        let queue = self.own_queue().filter(|it| it.limits.max_per_process.is_some()).cloned();
        queue.is_none_or(|queue| self.slots.reservations.reserve(Holder::Run, &queue))
    }

    /// Whether the run may work. If it has given up its slot, it requests another.
    pub(crate) fn acquire_run_slot(&mut self, now: Timestamp) -> bool {
        if self.history.tickets.stage_of(Holder::Run) != Some(Stage::Paused) {
            return self.reserve_for_run();
        }
        let is_limited =
            |it: &&QueueSpec| it.limits.max_running.or(it.limits.max_per_process).is_some();
        let Some(queue) = self.own_queue().filter(is_limited).cloned() else {
            self.advance_ticket(Holder::Resumption, Stage::Released);
            return true;
        };
        let claim = Claim { is_resumption: true, ..self.claim(self.run_time(now)) };
        self.acquire(Holder::Resumption, queue, claim) && self.reserve_for_run()
    }

    /// Whether the run's steps have this many tickets in a queue.
    fn has_step_tickets(&self, queue: &str, count: usize) -> bool {
        let mut tickets = self.history.tickets.all().filter(|it| {
            matches!(it.holder, Holder::Call(_))
                && it.stage < Stage::Released
                && it.queue.name == queue
        });
        tickets.nth(count.saturating_sub(1)).is_some()
    }

    /// Readies a call that was held back, once the run has room for its ticket.
    pub(crate) fn next_held_back(&mut self) -> Option<CallNumber> {
        let mut queues = self.slots.held_back.iter();
        let (queue, _) = queues.find(|(queue, (most, calls))| {
            !calls.is_empty() && !self.has_step_tickets(queue, *most)
        })?;
        let queue = queue.clone();
        let call = self.slots.held_back.get_mut(&queue)?.1.pop_front()?;
        if self.history.tickets.of(Holder::Call(call)).is_none() {
            self.leave_queue(call, false);
        }
        Some(call)
    }

    /// Whether a step may make an attempt. If not, it waits in its queue.
    pub(crate) fn acquire_step_slot(&mut self, now: Timestamp, call: CallNumber) -> bool {
        let Some(policy) = self.policies.get(&call) else { return true };
        let Some(queue) = policy.queue.clone() else { return true };
        if self.open.get(call).is_some_and(|open| open.has_slot) {
            let is_reserved = self.slots.reservations.reserve(Holder::Call(call), &queue);
            self.slots.step_queue = Some(queue);
            return is_reserved;
        }
        let mut claim = self.claim(self.run_time(now));
        claim.key = policy.key.clone().unwrap_or(claim.key);
        if !self.history.is_queued(call) {
            // An earlier owner may have made an attempt with this ticket.
            self.release_step_slot(call);
        }
        match queue.limits.max_per_process {
            // All steps of a run are in one process, so further slots would lie idle.
            Some(most)
                if !self.history.is_queued(call) && self.has_step_tickets(&queue.name, most) =>
            {
                self.slots
                    .held_back
                    .entry(queue.name)
                    .or_insert((most, [].into()))
                    .1
                    .push_back(call);
            }
            _ => drop(self.acquire(Holder::Call(call), queue, claim)),
        }
        self.open.update(call, |open| open.is_resumed = true);
        self.open.apply(Rule::Enqueue, call, Activity::Queued);
        false
    }

    pub(crate) fn release_step_slot(&mut self, call: CallNumber) {
        if self.history.tickets.of(Holder::Call(call)).is_some() {
            self.advance_ticket(Holder::Call(call), Stage::Released);
            self.slots.reservations.vacate(Holder::Call(call));
            self.leave_queue(call, false);
        }
    }

    fn leave_queue(&mut self, call: CallNumber, has_slot: bool) {
        self.open.update(call, |open| open.has_slot = has_slot);
        if self.open.get(call).is_some_and(|open| open.activity == Activity::Queued) {
            self.open.apply(Rule::Dequeue, call, Activity::Ready);
        }
    }

    /// Starts the rate limit's window for work that has begun.
    pub(crate) fn began(&mut self, holder: Holder) {
        if self.history.tickets.stage_of(holder) == Some(Stage::Granted) {
            self.advance_ticket(holder, Stage::Started);
        }
    }

    /// Gives up the run's slot in `max_running`, if it has nothing to do.
    pub(crate) fn yield_run_slot(&mut self, now: Timestamp) {
        if self.options.queue.is_none() || self.history.began_at.is_none() {
            return;
        }
        let are_calls_idle = self.open.are_all(&[Group::Delegated, Group::Parked, Group::Held]);
        let is_idle = match &self.function {
            Function::Parked { .. } => !self.open.has(Group::Working),
            Function::Waiting { .. } | Function::Evicted(_) => {
                are_calls_idle && self.execution.jobs.is_empty() && !self.is_timer_due(now)
            }
            function => {
                let is_ending = !function.is_busy() && self.may_work();
                is_ending && are_calls_idle && !self.open.is_empty()
            }
        };
        if is_idle {
            self.slots.reservations.vacate(Holder::Run);
            self.advance_ticket(Holder::Run, Stage::Paused);
            self.advance_ticket(Holder::Resumption, Stage::Released);
        }
    }

    /// Handles a message from a queue. Returns false if it must wait for the outstanding reports.
    pub(crate) fn noticed(&mut self, queue: &Text, number: TicketNumber, notice: &Notice) -> bool {
        // The caller of a joining run waits until its messages have reached the open run.
        let is_joining = self.may_join() && matches!(notice, Notice::Joined(_));
        if self.respond_by().is_some() && !is_joining {
            self.start = Start::Written;
        }
        let known = self.history.tickets.get(number).map(|it| (it.stage, it.holder));
        let is_obsolete = number == PLACEHOLDER && !self.options.is_remote && !self.may_join();
        match (notice, known) {
            (Notice::Granted { is_rated }, Some((Stage::Requested, holder))) => {
                let reports_start = *is_rated || (holder == Holder::Key && self.options.joins());
                let stage = if reports_start { Stage::Granted } else { Stage::Started };
                self.note(Entry::TicketMoved { ticket: number, stage, is_reported: true });
                if let Holder::Call(call) = holder {
                    self.leave_queue(call, true);
                }
            }
            // The outstanding release may have preceded the request that was granted.
            (Notice::Granted { .. }, Some((Stage::Released, _))) => {
                return self.slots.reports.is_empty();
            }
            (Notice::Accepted, None) if !is_obsolete => {}
            (Notice::Granted { .. } | Notice::Accepted, None) => {
                self.note(Entry::Ticket(Box::new(Ticket {
                    number,
                    holder: Holder::Nobody,
                    queue: QueueSpec { name: queue.clone(), ..QueueSpec::default() },
                    claim: Claim::default(),
                    stage: Stage::Released,
                    is_reported: false,
                })));
            }
            (Notice::Joined(run), _) if self.is_queued() => {
                let mut earlier = self.history.inbox[..self.reads.scanned].iter();
                let is_cancelled = earlier.any(|it| matches!(it.body, MessageBody::Cancel { .. }));
                if is_joining {
                    let has_key = !self.history.tickets.is_waiting(Holder::Key);
                    return has_key || self.join(run, is_cancelled);
                }
                // An earlier cancellation must not be forwarded to the other run.
                if !is_cancelled {
                    self.note(Entry::Joined(run.clone()));
                }
            }
            _ => {}
        }
        true
    }

    pub(crate) fn report(&self, now: Timestamp, ticket: &Ticket, stage: Stage) -> Outgoing {
        let declared = match ticket.holder {
            Holder::Call(call) => self.policies.get(&call).and_then(|it| it.queue.as_ref()),
            _ => self.slots.declared_queue.as_ref(),
        };
        let declared = declared
            .into_iter()
            .chain(&self.slots.step_queue)
            .find(|it| it.name == ticket.queue.name);
        let report = Report {
            ticket: (self.assignment.request.id.clone(), ticket.number),
            stage,
            claim: (stage == Stage::Requested).then(|| ticket.claim.clone()),
            limits: declared.unwrap_or(&ticket.queue).limits,
            declared_by: declared.map(|_| self.assignment.owner.clone()),
        };
        let body = MessageBody::Report(Box::new(report));
        Outgoing::command(queue_id(&ticket.queue.name), self.run_time(now), body)
    }

    /// Sends the reports whose stages are in a record.
    pub(crate) fn advance_reports(&mut self, now: Timestamp, effects: &mut Effects) {
        if self.phase != Phase::Active {
            return;
        }
        self.slots.retry_at.take_if(|at| *at <= now);
        let is_blocked = self.slots.retry_at.is_some() || !self.slots.reports.is_empty();
        if is_blocked || self.has_news() || !self.prepare_host_report(effects) {
            return;
        }
        let tickets = self.history.tickets.unreported();
        let (mut outstanding, mut reports): (Vec<_>, Vec<_>) =
            tickets.map(|it| ((it.number, it.stage), self.report(now, it, it.stage))).unzip();
        let loans = self.read_loans();
        outstanding.extend(loans.iter().map(|_| (RECEIPT, Stage::Released)));
        reports.extend(loans.iter().map(|it| self.receipt(now, it)));
        (self.slots.reports, self.slots.receipts) = (outstanding, loans.into());
        if !reports.is_empty() {
            effects.late.push(Effect::Run(RunEffect::Send(reports)));
        }
    }

    pub(crate) fn reported(&mut self, now: Timestamp, results: &[Sent]) {
        let outstanding = std::mem::take(&mut self.slots.reports);
        for ((ticket, stage), result) in outstanding.into_iter().zip(results) {
            let loan = if ticket == RECEIPT { self.slots.receipts.pop_front() } else { None };
            if let Some((id, lender)) = loan.filter(|_| *result != Sent::Failed) {
                self.note_lazily(self.join_entry(JoinEvent::Acknowledged(id, lender)));
            } else if *result != Sent::Recorded {
                self.slots.retry_at = Some(now + PAUSE);
            } else if self.history.tickets.get(ticket).is_some_and(|it| it.stage == stage) {
                self.note_lazily(Entry::TicketMoved { ticket, stage, is_reported: true });
            }
        }
    }

    /// Whether the queues know the stage of every ticket.
    pub(crate) fn has_reported(&self) -> bool {
        self.slots.reports.is_empty() && self.history.tickets.unreported().next().is_none()
    }
}
