//! Simulates the runs of one key with `joins`: the real machines of the runs and their queue, on a
//! model of the journal. Effects and responses interleave randomly, writes fail, and owners are
//! replaced while they may still be working. Runs fail, are cancelled, and reach their deadlines.
//!
//! Two races matter most: the open run is sealed while another is joining it, and a run joins or
//! finishes before the message of its transaction arrives. Planted flaws show that both occur.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use unanimity_core::model::ids::{CoordinationId, InstanceId};
use unanimity_core::model::notes::MESSAGES_KEY;
use unanimity_core::model::outcome::Decision;
use unanimity_core::model::record::Record;
use unanimity_core::model::request::CoordinationRequest;
use unanimity_core::model::time::Timestamp;
use unanimity_core::model::value::{Text, Value};
use unanimity_core::model::workflow::dispatcher::{KEYS_PREFIX, queue_id};
use unanimity_core::model::workflow::history::{Completion, Entry, Event};
use unanimity_core::model::workflow::queue::{Notice, RECEIPT, Report, RunOptions, Succession};
use unanimity_core::model::workflow::run::{
    CANCEL_ID, Message, MessageBody, RECEIVE_PATCH, RunLog,
};
use unanimity_core::protocol::workflow::dispatch::{Dispatcher, Roster};
use unanimity_core::protocol::workflow::{
    Activation, ActivationReply, Admission, Command, Delivery, History, Job, Outgoing, Recall,
    RunEffect, RunInput, RunMachine, Sent, Settings, Wait, Workflow, admit,
};
use unanimity_core::protocol::{Assignment, Effect, Input};

use crate::random::Random;
use crate::seed::{first_seed, from_environment, sized};

const MESSAGES: usize = 24;
const TICK: Duration = Duration::from_millis(10);
const TICKS_MAX: usize = 100_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flaw {
    /// Nobody checks whether a sealed run has accepted an earlier attempt to forward a message.
    DoubtIgnored,
    /// A transaction sends its message only after its start.
    MessageFollowsStart,
    NoPlaceholder,
    /// A start does not take back the messages that a failed run has returned.
    ReturnIgnored,
    /// A message for an open start goes only to its host, so the start cannot know a repeat.
    StartBypassed,
    /// A sender copies its message to a host that lacks an earlier one.
    GapIgnored,
    /// A repeat goes to the last run that its start has joined, although an earlier one has it.
    RepeatRedirected,
    /// A start reads only those messages of users about which it has been notified.
    NotificationTrusted,
    /// A start no longer names its host, once that has read the messages of the start's request.
    HostForgotten,
}

struct Row {
    request: Arc<CoordinationRequest>,
    is_remote: bool,
    /// The outcome of each generation of its function.
    completion: Completion,
    epoch: u32,
    log: RunLog,
    /// When its queue first granted it the key.
    granted_at: Option<Timestamp>,
    has_begun: bool,
    has_ended: bool,
}

impl Row {
    fn read(&self, messages_from: u64, with_history: bool) -> RunLog {
        let mut log = self.log.clone();
        let kept = log.summary.status.kept;
        log.batches.drain(..usize::try_from(kept.first_batch).unwrap());
        log.batches.retain(|_| with_history);
        log.messages.drain(..usize::try_from(messages_from.max(kept.first_message)).unwrap());
        log
    }

    fn history(&self) -> History {
        History::of(&self.read(0, true))
    }

    fn is_joining(&self) -> bool {
        let is_notice = |it: &Arc<Message>| {
            matches!(it.body, MessageBody::Notice { notice: Notice::Joined(_), .. })
        };
        let status = &self.log.summary.status;
        !self.has_begun && status.joined.is_none() && self.log.messages.iter().any(is_notice)
    }

    fn has_receipt(&self) -> bool {
        let is_receipt =
            |it: &Arc<Message>| matches!(it.body, MessageBody::Notice { ticket: RECEIPT, .. });
        self.log.messages.iter().any(is_receipt)
    }

    /// The messages that a failed run reports as unread.
    fn dropped(&self) -> Vec<Text> {
        // The reason of a cancellation is the id of the latest message before it.
        let follows = |id: &Text, message: &Arc<Message>| match &message.body {
            MessageBody::Cancel { reason, is_timeout: false, .. } => {
                reason.parse::<usize>().unwrap() >= id.parse().unwrap()
            }
            _ => false,
        };
        let history = self.history();
        let unread = history.messages().filter(|it| !it.1 && it.0.id != CANCEL_ID);
        let dropped = unread.map(|(message, _)| {
            let Message { id, lender, .. } = &**message;
            let is_cancelled = self.log.messages.iter().any(|it| follows(id, it));
            assert!(lender.is_none() || is_cancelled, "the loan {id} is dropped");
            id.clone()
        });
        let reported = self.log.summary.status.unread.first().map_or(0, |it| it.1);
        dropped.take(reported.try_into().unwrap()).collect()
    }

    /// A start that has a message of its own has the full time from when it gets the key.
    fn check_deadline(&self, timeout: Option<Duration>) {
        let history = self.history();
        if history.timeout_reason().is_some() && self.request.metadata.get(MESSAGES_KEY).is_some() {
            let due = self.granted_at.expect("it timed out in the queue") + timeout.unwrap();
            assert!(history.message(CANCEL_ID).unwrap().sent_at >= due, "it timed out early");
        }
    }
}

struct Owner {
    id: CoordinationId,
    epoch: u32,
    machine: Box<dyn RunMachine>,
    effects: VecDeque<Effect>,
    responses: Vec<RunInput>,
    /// A notification that was lost, and when a poll makes up for it.
    poll: Option<(Timestamp, u64)>,
    /// When the function returns, unless it receives a message first.
    timer: Timestamp,
    /// Until when a slow function keeps the run from doing anything.
    busy_until: Timestamp,
}

struct World {
    random: Random,
    flaw: Option<Flaw>,
    now: Timestamp,
    idle: Duration,
    timeout: Option<Duration>,
    /// The chance in percent that the notification about a user's message is lost.
    losses: usize,
    is_aiming: bool,
    rows: BTreeMap<CoordinationId, Row>,
    owners: Vec<Owner>,
    accepted: Vec<Text>,
    /// The messages that were read, in order.
    read: Vec<Text>,
    reported: Vec<Text>,
}

fn failure() -> Completion {
    Completion::Raised { error: Value::Null, message: "failed".into(), had_no_effect: false }
}

fn queue() -> CoordinationId {
    queue_id(&format!("{KEYS_PREFIX}chat"))
}

fn roster() -> Arc<Roster> {
    Arc::new(Roster { has_unlisted: true, ..Roster::default() })
}

impl World {
    fn options(&self) -> RunOptions {
        let succession = Some(Succession { joins: true, ..Succession::default() });
        let timeout = self.timeout.map(|it| it.as_micros().try_into().unwrap());
        RunOptions { succession, key: "ann".into(), timeout, ..RunOptions::default() }
    }

    fn begin(&mut self, request: CoordinationRequest) {
        let id = request.id.clone();
        let completion =
            if self.random.chance(10) { failure() } else { Completion::Returned(Value::Null) };
        let row = Row {
            request: Arc::new(request),
            is_remote: self.random.chance(30),
            completion,
            epoch: 0,
            log: RunLog::default(),
            granted_at: None,
            has_begun: false,
            has_ended: false,
        };
        self.rows.insert(id.clone(), row);
        self.own(id, Input::Started);
    }

    fn own(&mut self, id: CoordinationId, first: Input) {
        let (options, row) = (self.options(), self.rows.get_mut(&id).unwrap());
        row.epoch += 1;
        let epoch = row.epoch;
        let assignment = Assignment {
            request: Arc::clone(&row.request),
            owner: InstanceId::new("n1").unwrap(),
            epoch,
            locks: Arc::default(),
        };
        let settings = Settings::default();
        let mut machine: Box<dyn RunMachine> = if id == queue() {
            Box::new(Dispatcher::new(assignment, settings, roster(), self.now))
        } else {
            let remote = RunOptions { is_remote: true, ..RunOptions::default() };
            let machine = match first {
                Input::Started => Workflow::new(assignment, settings, 7, self.now),
                _ => Workflow::from_records(assignment, settings, 7, &[]),
            };
            Box::new(
                machine
                    .with_workflow_defaults(options.timeout, true)
                    .with_options(if row.is_remote { remote } else { options }, None),
            )
        };
        let effects = machine.step(self.now, first).unwrap().into();
        let responses = Vec::new();
        self.owners.push(Owner {
            id,
            epoch,
            machine,
            effects,
            responses,
            poll: None,
            timer: self.now,
            busy_until: self.now,
        });
    }

    fn append(&mut self, to: &CoordinationId, message: Arc<Message>) -> Sent {
        let Some(row) = self.rows.get_mut(to).filter(|it| !it.log.summary.is_sealed) else {
            return Sent::Closed;
        };
        if let MessageBody::Notice { notice: Notice::Granted { .. }, .. } = message.body {
            row.granted_at.get_or_insert(self.now);
        }
        let is_lost = message.body.is_for_function() && self.random.chance(self.losses);
        row.log.messages.push(message);
        row.log.summary.messages += 1;
        let count = row.log.summary.messages;
        for owner in self.owners.iter_mut().filter(|it| it.id == *to) {
            if owner.poll.is_some() || is_lost {
                let at = owner.poll.map_or(self.now + self.random.millis(10, 1_000), |it| it.0);
                owner.poll = Some((at, count));
            } else {
                owner.responses.push(RunInput::Notified(count));
            }
        }
        Sent::Recorded
    }

    /// Like `append`, but the write or its response may be lost.
    fn send(&mut self, to: &CoordinationId, message: Arc<Message>) -> Sent {
        let sent = if self.random.chance(3) { Sent::Failed } else { self.append(to, message) };
        if self.random.chance(5) { Sent::Failed } else { sent }
    }

    /// Starts a run, and returns whether its request has the message.
    fn start(&mut self, run: &CoordinationId, message: &Text) -> bool {
        let has_message = self.random.chance(60) && self.flaw != Some(Flaw::MessageFollowsStart);
        let fields = [("message_id", message.as_str()), ("topic", "says"), ("value", "")];
        let fields = Value::Map(fields.map(|(key, text)| (key.into(), text.into())).into());
        let metadata = has_message.then(|| (MESSAGES_KEY.into(), Value::List(vec![fields])));
        let metadata = metadata.into_iter().collect();
        let call = ("chat", Value::Null);
        self.begin(CoordinationRequest::of_run(run.clone(), call, metadata, self.now).unwrap());
        if self.flaw != Some(Flaw::NoPlaceholder) {
            let key = if self.random.chance(70) { "ann" } else { "" };
            let report = Report::placeholder(run.clone(), Text::default(), key.into(), self.now);
            let body = MessageBody::Report(Box::new(report));
            self.append(
                &queue(),
                Arc::new(Message { id: "".into(), sent_at: self.now, body, lender: None }),
            );
        }
        has_message
    }

    /// Appends a message for a run, or for the run that it has joined.
    fn deliver(&mut self, run: &CoordinationId, id: &str, body: MessageBody) -> bool {
        let summary = &self.rows[run].log.summary;
        let to =
            summary.status.joined.as_ref().filter(|_| summary.is_sealed).unwrap_or(run).clone();
        let is_checked = to != *run && self.flaw != Some(Flaw::RepeatRedirected);
        if is_checked && self.rows[run].history().has_left_behind(id) {
            return true;
        }
        let message = Arc::new(Message { id: id.into(), sent_at: self.now, body, lender: None });
        self.append(&to, message) == Sent::Recorded
    }

    /// Sends a message through the handle of a run. Returns whether it was accepted.
    fn say(&mut self, run: &CoordinationId, id: &Text) -> bool {
        let body = || MessageBody::Value { topic: "says".into(), value: "".into() };
        if self.flaw == Some(Flaw::StartBypassed) {
            let host = self.rows[run].log.summary.status.joined.clone();
            return host.iter().chain([run]).any(|to| self.deliver(to, id, body()));
        }
        let is_sent = self.deliver(run, id, body());
        let row = &self.rows[run];
        let is_forgotten = self.flaw == Some(Flaw::HostForgotten) && row.has_receipt();
        let has_host = row.log.summary.status.joined.is_some() && !is_forgotten;
        self.pause_briefly();
        let history = self.rows[run].history();
        if let Some((host, mut copies)) = history.copies_up_to(id).filter(|_| is_sent && has_host) {
            copies.retain(|it| it.id == *id || self.flaw != Some(Flaw::GapIgnored));
            for message in copies {
                self.pause_briefly();
                self.append(host, message);
            }
        }
        is_sent
    }

    /// The function receives messages until none has been sent for a while.
    fn activate(&self, owner: &mut Owner, activation: &Activation) -> ActivationReply {
        let mut commands = vec![Command::Patch(format!("{RECEIVE_PATCH}1 1/0 says").into())];
        let (mut has_returned, mut is_cancelled) = (false, false);
        for job in &activation.jobs {
            match job {
                _ if has_returned => {}
                Job::Convert => return ActivationReply::Converted(Vec::new(), 0),
                Job::Resolve => return ActivationReply::Resolved(Arc::new(self.options())),
                Job::Replay(history) => {
                    let last = history.events.last();
                    is_cancelled = last.is_some_and(|it| it.0 == Event::Message(CANCEL_ID.into()));
                    has_returned = is_cancelled || last.is_some_and(|it| it.0 == Event::Time);
                    owner.timer = last.map(|it| it.1).or(history.began_at).unwrap() + self.idle;
                }
                Job::Message(message) if message.sent_at < owner.timer => {
                    let delivery = Delivery::Message(message.id.clone());
                    commands.push(Command::Delivered(delivery, activation.now));
                    owner.timer = activation.now + self.idle;
                    is_cancelled = message.id == CANCEL_ID;
                    has_returned = is_cancelled;
                }
                _ => {
                    commands.push(Command::Delivered(Delivery::Time, activation.now));
                    has_returned = true;
                }
            }
        }
        if has_returned {
            let completion =
                if is_cancelled { failure() } else { self.rows[&owner.id].completion.clone() };
            let unread = Vec::new();
            return ActivationReply::Finished { commands, completion, is_expected: false, unread };
        }
        let wait =
            Wait { timer: Some(owner.timer), topics: vec!["says".into()], ..Wait::default() };
        ActivationReply::Waiting(commands, wait)
    }

    fn write(&mut self, id: &CoordinationId, record: Record) {
        let row = self.rows.get_mut(id).unwrap();
        match record {
            Record::History { entries, status, .. } => {
                for entry in entries.iter() {
                    row.has_begun |= matches!(entry, Entry::Admitted { .. });
                    if let Entry::Delivered { event: Event::Message(id), .. } = entry
                        && id != CANCEL_ID
                    {
                        self.read.push(id.clone());
                    }
                }
                row.log.batches.push(entries);
                row.log.summary.batches += 1;
                row.log.summary.status = status;
            }
            Record::Sealed { outcome, .. } => {
                row.log.summary.is_sealed = true;
                if outcome == Decision::Abort {
                    self.reported.extend(row.dropped());
                    row.check_deadline(self.timeout);
                }
            }
            Record::End { .. } => row.has_ended = true,
            _ => {}
        }
        let running = self.rows.values().filter(|it| it.has_begun && !it.log.summary.is_sealed);
        assert!(running.count() <= 1, "the key has two running functions");
    }

    fn respond_to(&mut self, owner: &mut Owner, effect: RunEffect) -> Option<RunInput> {
        Some(match effect {
            RunEffect::Read { messages_from, with_history } => {
                let mut log = self.rows[&owner.id].read(messages_from, with_history);
                if self.flaw == Some(Flaw::NotificationTrusted) && owner.poll.is_some() {
                    log.messages.truncate(if with_history { usize::MAX } else { 0 });
                }
                RunInput::Read(Some(Box::new(log)))
            }
            RunEffect::Activate(number, activation) => {
                if matches!(activation.jobs[..], [Job::Message(_)]) && self.random.chance(25) {
                    owner.busy_until = self.now + self.random.millis(200, 3_000);
                }
                RunInput::Replied(number, self.activate(owner, &activation))
            }
            RunEffect::Send(all) => {
                let send = |outgoing| match outgoing {
                    Outgoing::Message(to, message) => self.send(&to, message),
                    Outgoing::Start(_) => unreachable!("there is no schedule"),
                };
                RunInput::Sent(all.into_iter().map(send).collect())
            }
            RunEffect::Forward(to, message) => {
                let sent = self.send(&to, Arc::clone(&message));
                let has_it = sent == Sent::Closed
                    && self.flaw != Some(Flaw::DoubtIgnored)
                    && self.rows[&to].history().has_kept(&message.id);
                RunInput::Forwarded(if has_it { Sent::Recorded } else { sent })
            }
            RunEffect::Recall(from, id) => {
                let found = Recall::of(Some(&self.rows[&from].read(0, true)), &id);
                let is_ignored = self.flaw == Some(Flaw::ReturnIgnored);
                RunInput::Recalled(if is_ignored { Recall::Kept } else { found })
            }
            RunEffect::FindWorkers => RunInput::FoundWorkers(Some(roster())),
            RunEffect::Confirm => RunInput::Confirmed,
            _ => return None,
        })
    }

    /// Lets an owner do one thing. Returns whether it continues.
    fn work(&mut self, owner: &mut Owner) -> bool {
        let poll = owner.poll.take_if(|it| it.0 <= self.now);
        owner.responses.extend(poll.map(|it| RunInput::Notified(it.1)));
        let takes_response = owner.effects.is_empty() || self.random.chance(30);
        let input = if takes_response && !owner.responses.is_empty() {
            Input::Run(owner.responses.swap_remove(self.random.below(owner.responses.len())))
        } else {
            let row = &self.rows[&owner.id];
            match owner.effects.pop_front() {
                Some(Effect::Record { .. }) if row.epoch != owner.epoch => return false,
                Some(Effect::Record { record, .. }) => {
                    let admission = admit(Some(&row.log.summary), row.has_ended, &record);
                    if admission == Admission::Write {
                        self.write(&owner.id, record);
                    }
                    if admission != Admission::Outdated {
                        return !self.rows[&owner.id].has_ended;
                    }
                    owner.effects.clear();
                    Input::Run(RunInput::Outdated)
                }
                Some(Effect::Run(effect)) => {
                    let response = self.respond_to(owner, effect);
                    owner.responses.extend(response);
                    return true;
                }
                None if owner.machine.deadline().is_some_and(|at| at <= self.now) => {
                    Input::TimeReached
                }
                _ => return true,
            }
        };
        owner.effects.extend(owner.machine.step(self.now, input).unwrap());
        true
    }

    fn tick(&mut self) {
        self.now = self.now + TICK;
        for _ in 0..self.owners.len() {
            let mut owner = self.owners.swap_remove(self.random.below(self.owners.len()));
            let row = &self.rows[&owner.id];
            // A run that changes its owner too often would be parked.
            let may_move = row.epoch == owner.epoch && (row.epoch < 4 || owner.id == queue());
            if may_move && !owner.effects.is_empty() && self.random.chance(3) {
                self.own(owner.id.clone(), Input::Resumed);
                self.owners.extend(self.random.chance(50).then_some(owner));
            } else if owner.busy_until > self.now || self.work(&mut owner) {
                self.owners.push(owner);
            }
        }
    }

    fn pause_briefly(&mut self) {
        for _ in 0..self.random.below(3) {
            self.tick();
        }
    }

    /// A randomly timed message rarely arrives while its run joins, so some pauses end then.
    fn pause(&mut self, run: &CoordinationId) {
        let most = [2, 10, 50, 300][self.random.below(4)];
        for _ in 0..=self.random.below(most) {
            self.tick();
            if self.is_aiming && self.rows[run].is_joining() {
                return;
            }
        }
    }
}

fn simulate(seed: u64, flaw: Option<Flaw>) -> Result<(), &'static str> {
    let mut random = Random::new(seed);
    let mut world = World {
        idle: random.millis(20, 800),
        timeout: {
            let timeout = random.millis(300, 5_000);
            random.chance(50).then_some(timeout)
        },
        losses: [0, 20, 90][random.below(3)],
        is_aiming: random.chance(50),
        random,
        flaw,
        now: Timestamp(1),
        rows: BTreeMap::new(),
        owners: Vec::new(),
        accepted: Vec::new(),
        read: Vec::new(),
        reported: Vec::new(),
    };
    world.begin(CoordinationRequest::of_dispatcher(&queue(), world.now).unwrap());
    let (mut run, mut to_repeat) = (queue(), Vec::new());
    let starts = [30, 70][world.random.below(2)];
    for number in 0..MESSAGES {
        let message = Text::from(number.to_string());
        let is_start = number == 0 || world.random.chance(starts);
        if is_start {
            run = CoordinationId::new(&format!("run-{number}")).unwrap();
        }
        let mut is_accepted = is_start && world.start(&run, &message);
        for _ in 0..world.random.below(2) + usize::from(!is_accepted) {
            world.pause(&run);
            is_accepted |= world.say(&run, &message);
        }
        let is_committed = is_start && flaw == Some(Flaw::MessageFollowsStart);
        if world.random.chance(10) {
            world.deliver(&run, CANCEL_ID, MessageBody::cancel(message.to_string()));
            // The next message is certain to be later.
            world.tick();
        }
        to_repeat.extend(is_accepted.then(|| (run.clone(), message.clone())));
        world.accepted.extend((is_accepted || is_committed).then_some(message));
        world.pause(&run);
        for (run, message) in to_repeat.iter().rev().take(4) {
            world.say(run, message);
        }
    }
    let has_ended = (0..TICKS_MAX).any(|_| {
        world.tick();
        world.rows.values().filter(|it| !it.has_ended).count() == 1
    });
    let order = (world.read.len() + world.reported.len()).cmp(&world.accepted.len());
    world.accepted.retain(|it| !world.reported.contains(it));
    match order {
        _ if !has_ended => Err("a run never finishes"),
        std::cmp::Ordering::Less => Err("a message is lost"),
        std::cmp::Ordering::Greater => Err("a message is read twice"),
        std::cmp::Ordering::Equal if world.read == world.accepted => Ok(()),
        std::cmp::Ordering::Equal => Err("messages are out of order"),
    }
}

#[test]
fn each_accepted_message_is_read_once_and_in_order_or_reported_with_a_failed_run() {
    let first = from_environment("SEED").unwrap_or_else(first_seed);
    for seed in first..first + from_environment("SEEDS").unwrap_or(sized(20, 3_000)) {
        println!("SEED={seed}");
        assert_eq!(simulate(seed, None), Ok(()), "SEED={seed}");
    }
}

/// The gate runs too few seeds to reach the rarer races, so each of these seeds must also pass.
#[test]
fn every_planted_flaw_is_detected() {
    // Each flaw, its verdict, and the seed at which the search begins.
    let flaws = [
        (Flaw::DoubtIgnored, "a message is read twice", 1),
        (Flaw::MessageFollowsStart, "a message is lost", 1),
        (Flaw::NoPlaceholder, "messages are out of order", 1),
        (Flaw::ReturnIgnored, "a message is lost", 1),
        (Flaw::StartBypassed, "a message is read twice", 1),
        (Flaw::GapIgnored, "messages are out of order", 33),
        (Flaw::GapIgnored, "a message is read twice", 2_194),
        (Flaw::RepeatRedirected, "a message is read twice", 62),
        (Flaw::NotificationTrusted, "messages are out of order", 325),
        (Flaw::HostForgotten, "messages are out of order", 1_637),
    ];
    for (flaw, verdict, first) in flaws {
        let seed = (first..first + 10_000).find(|seed| simulate(*seed, Some(flaw)) == Err(verdict));
        let seed = seed.unwrap_or_else(|| panic!("{flaw:?} is not detected"));
        println!("{flaw:?}: SEED={seed}");
        assert_eq!(simulate(seed, None), Ok(()), "SEED={seed}");
    }
}
