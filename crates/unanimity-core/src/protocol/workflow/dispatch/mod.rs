//! The state machine of a dispatcher: a queue or a schedule.
//!
//! A dispatcher is stored like a workflow run. It has one owner at a time, any instance can send it
//! a message, and it is suspended while it has nothing to do. This file reads its inbox, records
//! its decisions and sends them. `queue` and `schedule` make the decisions, and `registry` knows
//! which processes can act on them. `controls` has the changes of operators, and `watchdog`
//! detects a frozen owner. `dropped` uses the same storage for a list.
//!
//! Invariants: a decision is sent only after the journal has accepted its record from this owner,
//! and is sent until it has arrived. It needs no sync, because nothing leaves the journal before a
//! later record of the receiving run is on disk. A decision that is due at some time follows all
//! messages that were sent before that time, and a grant follows those that its workflow's worker
//! has sent before registering.

mod controls;
mod dropped;
mod invariants;
mod lanes;
mod latest;
mod mirror;
mod occupancy;
mod queue;
mod registry;
mod schedule;
#[cfg(test)]
mod tests;
mod timetable;
mod watchdog;

pub(crate) use dropped::dropped_item;
pub use dropped::{DISMISSED_TOPIC, DROPPED_TOPIC, dropped_in};
pub use mirror::QueueMirror;
pub(crate) use occupancy::{Limit, Occupancy};
pub use queue::{load_of_queue, position_in_queue};
pub use registry::Roster;
pub use schedule::{Schedule, run_of_schedule};
pub use timetable::Timetable;
pub use watchdog::{Progress, Remedy, Watchdog};

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use self::dropped::DroppedWork;
use self::queue::Queue;
use self::registry::Registry;
use super::boundary::{Outgoing, RunEffect, RunInput, Sent};
use super::ending::WAKE_AT_MAX;
use super::inbox::Reads;
use super::{Lifecycle, PAUSE, Phase, RunMachine, Settings, Suspension, batches, running_outcome};
use crate::model::ids::InstanceId;
use crate::model::record::{Durability, Record};
use crate::model::time::Timestamp;
use crate::model::value::Text;
use crate::model::workflow::dispatcher::{DROPPED, QUEUE, REGISTRY};
use crate::model::workflow::history::{Entry, HISTORY_VERSION};
use crate::model::workflow::run::{Kept, Message, MessageBody, RunLog, RunStatus};
use crate::model::workflow::sleep::READY;
use crate::protocol::{Assignment, Effect, Header, Input, Machine, ProtocolError, View};

/// The idle time before a suspension grows with the state, as does the cost of loading it.
const IDLE_PER_ITEM: Duration = Duration::from_millis(10);
/// How often a queue whose declarations differ checks which of their instances have exited.
const LIVENESS_INTERVAL: Duration = Duration::from_secs(5);
/// How often a dispatcher that lacks workers looks for them.
const ROSTER_INTERVAL: Duration = Duration::from_secs(1);
/// How long a roster is trusted. After that, only this process is known to be alive.
const ROSTER_AGE_MAX: Duration = Duration::from_secs(2);

/// The decisions of one kind of dispatcher. Times are those of runs.
trait Rules {
    /// Restores the state from a history. Decisions that may not have been sent are sent again.
    fn load(&mut self, entries: &mut dyn Iterator<Item = &Entry>);
    fn receive(&mut self, time: Timestamp, message: &Message);
    /// Makes the decisions that are due by this time.
    fn decide(&mut self, _time: Timestamp, _roster: &Roster) {}
    fn next_due(&self, _roster: &Roster) -> Option<Timestamp> {
        None
    }
    /// The entries for the changes since the last call. `is_last` precedes a suspension.
    fn take_changes(&mut self, is_last: bool) -> Vec<Entry>;
    /// The entries that rebuild the state. Any prefix of them leaves the state unchanged.
    fn snapshot(&self) -> Vec<Entry>;
    /// The number of entries after which a snapshot is worth its cost.
    fn entries_max(&self) -> usize;
    /// The decisions to send next. [`Self::sent`] follows unless there are none.
    fn take_outgoing(&mut self, _time: Timestamp) -> Vec<Outgoing> {
        Vec::new()
    }
    fn sent(&mut self, _time: Timestamp, _results: &[Sent]) {}
    fn status(&self) -> RunStatus;
    /// The rules of its table that have been applied, as a bit set.
    fn applied(&self) -> u64 {
        0
    }
    /// Whether more workers would change a decision.
    fn lacks_workers(&self, _roster: &Roster) -> bool {
        false
    }
    /// Whether an instance has declared something since the last call.
    fn take_new_declaration(&mut self) -> bool {
        false
    }
    /// The instances whose exit would make a difference.
    fn instances_to_check(&self, _is_new: bool) -> Vec<InstanceId> {
        Vec::new()
    }
    /// Handles a roster that was just read, and the checked instances that are not on it.
    fn found_workers(&mut self, _dead: &[InstanceId], _roster: &Roster) {}
}

#[derive(Clone, Debug)]
enum Kind {
    Queue(Box<Queue>),
    Schedule(Box<Schedule>),
    Registry(Registry),
    Dropped(DroppedWork),
}

impl Kind {
    fn rules(&self) -> &dyn Rules {
        match self {
            Self::Queue(queue) => &**queue,
            Self::Schedule(schedule) => &**schedule,
            Self::Registry(registry) => registry,
            Self::Dropped(list) => list,
        }
    }
}

/// What a dispatcher knows about the workers, and its requests for them.
#[derive(Clone, Debug, Default)]
struct Workers {
    /// The roster with only this process.
    own: Arc<Roster>,
    roster: Arc<Roster>,
    expires_at: Option<Timestamp>,
    has_new_declaration: bool,
    asked_at: Option<Timestamp>,
    /// The instances to check, while a request is outstanding.
    checking: Option<Vec<InstanceId>>,
    ask_at: Option<Timestamp>,
    /// The workflows that have been on a roster, each with its keyed queue.
    seen: BTreeSet<(Text, Option<Text>)>,
    /// How many reads must finish before the inbox is as recent as the roster.
    reads_behind: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sending {
    Idle,
    Outstanding,
    /// A decision was not recorded, and is sent again at this time.
    Failed(Timestamp),
}

/// The state machine of a queue or a schedule.
#[derive(Clone, Debug)]
pub struct Dispatcher {
    assignment: Assignment,
    began_at: Timestamp,
    settings: Settings,
    kind: Kind,
    phase: Phase,
    applied: u64,
    is_closing: bool,
    may_suspend: bool,
    reads: Reads,
    /// The number of messages whose effects are in the history.
    handled: u64,
    batches: u64,
    /// The number of entries and messages since the latest snapshot.
    entries: usize,
    wants_snapshot: bool,
    status: Arc<RunStatus>,
    sending: Sending,
    workers: Workers,
    idle_until: Option<Timestamp>,
}

/// The number of a log's messages whose effects are in its history.
fn handled_in(log: &RunLog) -> usize {
    let handled = |entry: &Entry| match entry {
        Entry::Handled { messages, .. } => Some(*messages),
        _ => None,
    };
    entries_of(log).rev().find_map(handled).unwrap_or(0)
}

fn entries_of(log: &RunLog) -> impl DoubleEndedIterator<Item = &Entry> {
    log.batches.iter().flat_map(|batch| batch.iter())
}

/// The state in these records, including the messages that their owner has not read yet.
fn restored<R: Rules + Default>(log: &RunLog) -> R {
    let mut rules = R::default();
    rules.load(&mut entries_of(log));
    for message in log.messages.iter().skip(handled_in(log)) {
        rules.receive(message.sent_at, message);
    }
    rules
}

impl Dispatcher {
    /// Creates the machine, which then receives [`Input::Started`] or [`Input::Resumed`].
    /// `own` is the roster with only this process.
    pub fn new(
        assignment: Assignment,
        settings: Settings,
        own: Arc<Roster>,
        now: Timestamp,
    ) -> Self {
        let kind = match assignment.request.id.as_str().split_once('/') {
            Some((QUEUE, REGISTRY)) => Kind::Registry(Registry::default()),
            Some((QUEUE, DROPPED)) => Kind::Dropped(DroppedWork::default()),
            Some((QUEUE, name)) => Kind::Queue(Box::new(Queue::new(name.into()))),
            _ => Kind::Schedule(Box::default()),
        };
        Self {
            assignment,
            began_at: now,
            settings,
            kind,
            phase: Phase::New,
            applied: 0,
            is_closing: false,
            may_suspend: false,
            reads: Reads::default(),
            handled: 0,
            batches: 0,
            entries: 0,
            wants_snapshot: false,
            status: Arc::default(),
            sending: Sending::Idle,
            workers: Workers { roster: Arc::clone(&own), own, ..Workers::default() },
            idle_until: None,
        }
    }

    /// The rules of the lifecycle, and of tickets or the schedule, that have been applied.
    pub fn rules_applied(&self) -> [u64; 2] {
        [self.applied, self.kind.rules().applied()]
    }

    fn apply(&mut self, rule: Lifecycle) {
        self.applied |= rule.bit();
        self.phase = rule.after(self.phase);
    }

    fn rules(&mut self) -> &mut dyn Rules {
        match &mut self.kind {
            Kind::Queue(queue) => &mut **queue,
            Kind::Schedule(schedule) => &mut **schedule,
            Kind::Registry(registry) => registry,
            Kind::Dropped(list) => list,
        }
    }

    fn run_time(&self, now: Timestamp) -> Timestamp {
        Timestamp(now.0.saturating_add(self.settings.clock_offset))
    }

    fn send_at(&self) -> Option<Timestamp> {
        if let Sending::Failed(at) = self.sending { Some(at) } else { None }
    }

    fn handle(&mut self, now: Timestamp, input: RunInput) {
        match input {
            RunInput::Read(log) => self.read(now, log),
            RunInput::Notified(messages) => self.reads.notified(messages),
            RunInput::Received(first, messages) => {
                // Decisions are made as of the latest read, which suits only a queue.
                let is_ready = self.phase == Phase::Active
                    && self.reads.current_at().is_some()
                    && matches!(self.kind, Kind::Queue(_));
                if self.reads.accept(first, messages.len(), is_ready) {
                    self.entries += messages.len();
                    self.receive(self.run_time(now), &messages);
                }
            }
            RunInput::Sent(results) => {
                let time = self.run_time(now);
                self.rules().sent(time, &results);
                let has_failed = results.contains(&Sent::Failed);
                self.sending =
                    if has_failed { Sending::Failed(now + PAUSE) } else { Sending::Idle };
            }
            RunInput::FoundWorkers(roster) => self.found_workers(now, roster),
            RunInput::Outdated => {
                self.apply(Lifecycle::Outdated);
                self.reads.expect_more();
            }
            RunInput::ClockMoved(offset) => self.settings.clock_offset = offset,
            RunInput::Closing => self.is_closing = true,
            _ => {}
        }
    }

    fn read(&mut self, now: Timestamp, log: Option<Box<RunLog>>) {
        let Some((log, with_history)) = self.reads.finish(now, log) else { return };
        self.workers.reads_behind = self.workers.reads_behind.saturating_sub(1);
        let (handled, time) = (handled_in(&log), self.run_time(now));
        if with_history {
            self.rules().load(&mut entries_of(&log));
            (self.batches, self.status) = (log.summary.batches, Arc::clone(&log.summary.status));
            self.handled = self.status.kept.first_message + handled as u64;
            self.entries = entries_of(&log).count();
            self.apply(Lifecycle::Loaded);
        }
        self.entries += log.messages.len();
        let first = if matches!(self.kind, Kind::Dropped(_)) { 0 } else { handled };
        self.receive(time, log.messages.get(first..).unwrap_or_default());
    }

    fn receive(&mut self, time: Timestamp, messages: &[Arc<Message>]) {
        for message in messages {
            self.wants_snapshot |= message.body == MessageBody::Compact;
            self.rules().receive(time, message);
        }
    }

    fn advance(&mut self, now: Timestamp, out: &mut Vec<Effect>) {
        let time = self.run_time(now);
        if self.workers.expires_at.take_if(|at| *at <= now).is_some() {
            self.workers.roster = Arc::clone(&self.workers.own);
        }
        if self.workers.reads_behind > 0 {
            self.reads.want_messages();
        } else if let Some(current_at) = self.reads.current_at().filter(|_| !self.is_closing) {
            let roster = Arc::clone(&self.workers.roster);
            self.rules().decide(current_at, &roster);
        }
        self.write(false, out);
        if self.is_closing {
            return;
        }
        if self.sending == Sending::Idle || self.send_at().is_some_and(|at| at <= now) {
            let outgoing = self.rules().take_outgoing(time);
            self.sending = if outgoing.is_empty() { Sending::Idle } else { Sending::Outstanding };
            out.extend((!outgoing.is_empty()).then_some(Effect::Run(RunEffect::Send(outgoing))));
        }
        let is_bookkeeping = matches!(self.kind, Kind::Queue(_)) && self.sending == Sending::Idle;
        if let [Effect::Record { durability, .. }] = &mut out[..]
            && is_bookkeeping
            && self.settings.has_chains
        {
            // The batch has no decision, and the next owner would derive it from the messages.
            *durability = Durability::Lazy;
        }
        if self.next_due().is_some_and(|at| at <= time) {
            self.reads.want_messages();
        }
        if let Kind::Schedule(schedule) = &mut self.kind {
            out.extend(schedule.warning.take().map(|it| Effect::Run(RunEffect::Warn(it))));
        }
        self.find_workers(now, out);
        self.advance_idle(now, out);
    }

    /// Records the changes, and replaces a history that has grown too long with a snapshot.
    fn write(&mut self, is_last: bool, out: &mut Vec<Effect>) {
        let (mut entries, received) = (self.rules().take_changes(is_last), self.reads.received());
        if entries.is_empty() && received == self.handled {
            return;
        }
        // A probe must not keep the dispatcher in memory.
        self.idle_until.take_if(|_| !entries.is_empty());
        let kept = self.status.kept;
        let messages = usize::try_from(received - kept.first_message).unwrap_or(usize::MAX);
        entries.push(Entry::Handled {
            messages,
            buffered: Vec::new(),
            forwarded: None,
            joins: Vec::new(),
        });
        (self.entries, self.handled) = (self.entries + entries.len(), received);
        self.record(entries, kept, out);
        let is_long = self.entries > self.rules().entries_max();
        if std::mem::take(&mut self.wants_snapshot) || is_long {
            let kept = Kept { first_batch: self.batches, first_message: received, first_call: 0 };
            let snapshot = self.rules().snapshot();
            self.entries = snapshot.len();
            self.record(snapshot, kept, out);
        }
    }

    fn record(&mut self, mut entries: Vec<Entry>, kept: Kept, out: &mut Vec<Effect>) {
        if self.batches == kept.first_batch {
            entries.insert(0, Entry::started(HISTORY_VERSION, 0, 0));
        }
        let status = Arc::new(RunStatus { kept, ..self.rules().status() });
        let before = std::mem::replace(&mut self.status, status).kept;
        batches::write(
            entries,
            &mut self.batches,
            (before, &self.status),
            Durability::Accepted,
            out,
        );
    }

    /// Requests the roster, if the rules need it and have not had it recently.
    fn find_workers(&mut self, now: Timestamp, out: &mut Vec<Effect>) {
        let is_new = self.rules().take_new_declaration() || self.workers.has_new_declaration;
        let (rules, workers) = (self.kind.rules(), &mut self.workers);
        (workers.has_new_declaration, workers.ask_at) = (is_new, None);
        if workers.checking.is_some() {
            return;
        }
        workers.has_new_declaration = false;
        let instances = rules.instances_to_check(is_new);
        let lacks_workers = !workers.own.has_workers() || rules.lacks_workers(&workers.roster);
        if !lacks_workers && instances.is_empty() {
            return;
        }
        let interval = if lacks_workers { ROSTER_INTERVAL } else { LIVENESS_INTERVAL };
        workers.ask_at = workers.asked_at.map(|at| at + interval).filter(|at| *at > now && !is_new);
        if workers.ask_at.is_none() {
            (workers.asked_at, workers.checking) = (Some(now), Some(instances));
            out.push(Effect::Run(RunEffect::FindWorkers));
        }
    }

    fn found_workers(&mut self, now: Timestamp, roster: Option<Arc<Roster>>) {
        // After an error, the lowest limits apply until the next check.
        let (Some(mut dead), Some(roster)) = (self.workers.checking.take(), roster) else { return };
        dead.retain(|instance| !roster.alive.contains(instance));
        self.rules().found_workers(&dead, &roster);
        // A workflow's first worker sends the placeholders of its backlog before it registers.
        for workflow in roster.workers.values().flat_map(|it| &it.workflows) {
            let is_new =
                self.workers.seen.insert((workflow.name.clone(), workflow.keyed_queue.clone()));
            if is_new && matches!(self.kind, Kind::Queue(_)) {
                self.workers.reads_behind = 1 + u8::from(self.reads.is_active());
            }
        }
        let time = self.run_time(now);
        if let Kind::Schedule(schedule) = &mut self.kind {
            schedule.decide_from(time);
        }
        (self.workers.roster, self.workers.expires_at) = (roster, Some(now + ROSTER_AGE_MAX));
    }

    fn advance_idle(&mut self, now: Timestamp, out: &mut Vec<Effect>) {
        let (soon, workers) = (self.run_time(now) + self.settings.suspension_min, &self.workers);
        // A process without workflows keeps a dispatcher only while there is no worker.
        let is_stand_in = !workers.own.has_workers();
        let is_needed = workers.ask_at.is_some()
            || workers.checking.is_some()
            || self.next_due().is_some_and(|at| at < soon);
        if !self.may_suspend || (is_needed && !is_stand_in) {
            self.idle_until = None;
            return;
        }
        let is_relieved = is_stand_in && workers.roster.has_workers();
        let waiting = self.status.load.as_ref().map_or(0, |load| load.waiting);
        let reload = IDLE_PER_ITEM.saturating_mul(u32::try_from(waiting).unwrap_or(u32::MAX));
        let until =
            *self.idle_until.get_or_insert(now + self.settings.idle_before_suspension + reload);
        if !self.is_idle() || (until > now && !is_relieved) {
            return;
        }
        self.write(true, out);
        let due = self.next_due().map(|at| (at - self.settings.wake_lead_time).min(WAKE_AT_MAX));
        let wake_at = if is_stand_in { Some(READY) } else { due };
        let record = Record::Suspended { seen: self.handled, epoch: self.epoch() + 1, wake_at };
        self.idle_until = None;
        self.apply(Lifecycle::Suspend);
        out.push(Effect::Record { record, durability: Durability::Accepted });
        out.push(Effect::Run(RunEffect::Leave));
    }
}

impl RunMachine for Dispatcher {
    fn allow_suspension(&mut self, suspension: Suspension) {
        self.may_suspend = suspension == Suspension::Always;
    }

    fn can_hand_over(&self) -> bool {
        matches!(self.phase, Phase::Loading | Phase::Active)
    }

    fn status(&self) -> &RunStatus {
        &self.status
    }

    fn is_idle(&self) -> bool {
        self.phase == Phase::Active && !self.reads.is_active() && self.sending == Sending::Idle
    }

    fn is_outcome_current(&self) -> bool {
        true
    }

    fn next_due(&self) -> Option<Timestamp> {
        self.kind.rules().next_due(&self.workers.roster)
    }
}

impl Dispatcher {
    fn transition(&mut self, now: Timestamp, input: Input) -> Result<Vec<Effect>, ProtocolError> {
        let mut out = Vec::new();
        match (self.phase, input) {
            (Phase::New, Input::Started) => {
                out.push(batches::begin(&self.assignment, Durability::Accepted));
                out.push(Effect::Answer(running_outcome()));
                self.apply(Lifecycle::Begin);
            }
            (Phase::New, Input::Resumed) => {
                self.apply(Lifecycle::Resume);
                self.reads.want_history();
            }
            (_, Input::Run(input)) => self.handle(now, input),
            (_, Input::TimeReached) => {}
            (_, input) => {
                return Err(ProtocolError::Impossible { input: input.name(), state: "dispatcher" });
            }
        }
        if self.phase == Phase::Active {
            self.advance(now, &mut out);
        }
        if matches!(self.phase, Phase::Loading | Phase::Active) && !self.is_closing {
            out.extend(self.reads.begin(now, self.run_time(now)));
        }
        Ok(out)
    }
}

impl Machine for Dispatcher {
    fn step(&mut self, now: Timestamp, input: Input) -> Result<Vec<Effect>, ProtocolError> {
        crate::protocol::invariants::step(self, (now, input), Self::transition)
    }

    fn deadline(&self) -> Option<Timestamp> {
        if self.is_closing || !matches!(self.phase, Phase::Loading | Phase::Active) {
            return None;
        }
        let due = self.next_due().filter(|_| !self.reads.is_active());
        let due = due.map(|at| Timestamp(at.0.saturating_sub(self.settings.clock_offset)));
        let idle_until = self.idle_until.filter(|_| self.is_idle());
        let own = [self.reads.retry_at(), self.send_at(), self.workers.ask_at, idle_until];
        own.into_iter().flatten().chain(due).min()
    }

    fn view(&self) -> View {
        let outcome = running_outcome();
        View {
            state: outcome.state,
            decision: None,
            outcome,
            stores: Vec::new(),
            steps: Vec::new(),
        }
    }

    fn header(&self) -> Header<'_> {
        Header {
            assignment: &self.assignment,
            began_at: self.began_at,
            awaits_response: self.phase == Phase::New,
            is_unrecorded: false,
        }
    }

    fn is_aborting(&self) -> bool {
        false
    }
}
