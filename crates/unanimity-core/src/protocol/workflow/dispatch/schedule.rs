//! The rules of a schedule: which of its times get a run.
//!
//! Invariants: one record advances the schedule and chooses the run, whose id contains its time.
//! The runs of a schedule never overlap. A command takes effect as of the time when it was sent. A
//! time waits until a live process can run the definition, and is missed like any other meanwhile.

use std::sync::Arc;
use std::time::Duration;

use super::super::boundary::{Outgoing, Sent};
use super::super::rules::schedule::{Rule, State};
use super::timetable::Timetable;
use super::{Roster, Rules, restored};
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::notes::{SCHEDULE_KEY, TIME_PARAMETER_KEY};
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::model::value::{Typed, Value};
use crate::model::workflow::history::Entry;
use crate::model::workflow::run::{Message, MessageBody, RunLog, RunState, RunStatus};
use crate::model::workflow::schedule::{
    Missed, ScheduleCommand, ScheduleDefinition, ScheduleState, Times,
};

/// A time counts as missed after this delay, or after half of the time until the next one.
const DELAY_MAX: Duration = Duration::from_secs(60);

/// A schedule.
#[derive(Clone, Debug, Default)]
pub struct Schedule {
    state: ScheduleState,
    timetable: Option<Timetable>,
    /// The first time after the position.
    next: Option<Timestamp>,
    has_changed: bool,
    /// The run whose start is outstanding.
    outstanding: Option<CoordinationId>,
    phase: State,
    applied: u64,
    /// Decisions as of an earlier time would overlook the times that were missed while blocked.
    decides_from: Timestamp,
    has_warned: bool,
    pub(super) warning: Option<String>,
}

fn run_id(definition: &ScheduleDefinition, at: Timestamp) -> Option<CoordinationId> {
    let time = at.to_rfc3339().replace(".000000", "").replace("+00:00", "Z");
    CoordinationId::new(&format!("{}@{time}", definition.plan.id)).ok()
}

/// The request of a schedule's run for the time `at`. If `is_awaited`, the run reports its end.
pub fn run_of_schedule(
    definition: &ScheduleDefinition,
    (at, is_awaited): (Timestamp, bool),
    now: Timestamp,
) -> Option<CoordinationRequest> {
    let ScheduleDefinition { plan, arguments, metadata } = definition.clone();
    let (Value::Map(mut arguments), Value::Map(mut metadata)) = (arguments, metadata) else {
        return None;
    };
    if let Some(name) = plan.time_parameter {
        let time = at.to_rfc3339().replace(".000000", "");
        metadata.push((TIME_PARAMETER_KEY.into(), name.as_str().into()));
        arguments.insert(0, (name, Value::Typed(Box::new(Typed::new("datetime", time.as_str())))));
    }
    metadata.extend(is_awaited.then(|| (SCHEDULE_KEY.into(), plan.id.into())));
    let call = (plan.workflow.as_str(), Value::Map(arguments));
    CoordinationRequest::of_run(run_id(definition, at)?, call, metadata, now)
}

impl Schedule {
    /// The schedule in these records, including the commands that its owner has not read yet.
    pub fn of(log: &RunLog) -> Self {
        restored(log)
    }

    /// The state.
    pub fn state(&self) -> &ScheduleState {
        &self.state
    }

    /// The first time that has neither got its run nor been dropped, unless the schedule is paused.
    pub fn next_time(&self) -> Option<Timestamp> {
        self.next.filter(|_| !self.state.is_paused)
    }

    pub(super) fn decide_from(&mut self, time: Timestamp) {
        self.decides_from = time;
    }

    fn apply(&mut self, rule: Rule) {
        self.applied |= rule.bit();
        self.phase = rule.after(self.phase);
        self.has_changed |= !matches!(rule, Rule::Block | Rule::Unblock);
    }

    fn set_definition(&mut self, definition: Option<Arc<ScheduleDefinition>>) {
        // The times were validated before the definition was sent.
        self.timetable = definition.as_ref().and_then(|it| Timetable::new(&it.plan.times).ok());
        self.state.definition = definition;
        self.advance_to(self.state.position);
    }

    fn advance_to(&mut self, time: Timestamp) {
        let state = &mut self.state;
        state.position = state.position.max(time);
        while let Some((times, until)) = state.backlog.first() {
            let next =
                Timetable::new(times).ok().and_then(|it| it.after(state.anchor, state.position));
            self.next = next.filter(|it| it <= until);
            if self.next.is_some() {
                return;
            }
            state.position = state.position.max(state.backlog.remove(0).1);
        }
        self.next = self.timetable.as_ref().and_then(|it| it.after(state.anchor, state.position));
    }

    /// Advances to the latest time that is due, and returns it. `first` is the next one.
    fn advance_to_latest(&mut self, first: Timestamp, time: Timestamp) -> Timestamp {
        let mut latest = first;
        while let Some(next) = self.next.filter(|it| *it <= time) {
            let (timetable, until) = match self.state.backlog.first() {
                Some((times, until)) => (Timetable::new(times).ok(), time.min(*until)),
                None => (self.timetable.clone(), time),
            };
            latest = timetable.map_or(next, |it| it.latest(self.state.anchor, next, until));
            self.advance_to(latest);
        }
        latest
    }

    fn define(&mut self, at: Timestamp, definition: &Arc<ScheduleDefinition>) {
        if self.state.definition.is_none() {
            if self.state.position > at + DELAY_MAX {
                // A clock was ahead before the schedule was deleted.
                self.state.position = at;
            }
            // Round times make readable ids.
            let is_fine = matches!(definition.plan.times, Times::Every(it) if it % 1_000_000 != 0);
            let unit = if is_fine { 1_000 } else { 1_000_000 };
            (self.state.anchor, self.state.is_paused) = (Timestamp(at.0 - at.0 % unit), false);
        }
        // The new times do not apply to the past, and a pause drops the old ones.
        let old = self.state.definition.as_ref().map(|it| &it.plan.times);
        if self.next_time().is_none_or(|next| next > at) {
            self.advance_to(at);
        } else if let Some(old) = old.filter(|it| **it != definition.plan.times) {
            self.state.backlog.push((old.clone(), at));
        }
        self.set_definition(Some(Arc::clone(definition)));
    }

    fn run_ended(&mut self, at: Timestamp) {
        self.apply(Rule::RunEnded);
        (self.state.is_running, self.state.starting) = (false, None);
        match &self.state.definition {
            Some(definition) if definition.plan.missed == Missed::None => self.advance_to(at),
            Some(_) => {}
            None => self.state.last_run = None,
        }
    }
}

impl Rules for Schedule {
    fn load(&mut self, entries: &mut dyn Iterator<Item = &Entry>) {
        for entry in entries {
            if let Entry::Schedule(state) = entry {
                self.state = (**state).clone();
            }
        }
        if self.state.is_running {
            self.phase =
                if self.state.starting.is_some() { State::Starting } else { State::Running };
        }
        self.set_definition(self.state.definition.clone());
    }

    fn receive(&mut self, _: Timestamp, message: &Message) {
        let MessageBody::Schedule(command) = &message.body else { return };
        let (state, at) = (&mut self.state, message.sent_at);
        match command {
            ScheduleCommand::Define(definition) => self.define(at, definition),
            ScheduleCommand::Pause => state.is_paused = true,
            ScheduleCommand::Resume if state.is_paused => {
                state.is_paused = false;
                self.advance_to(at);
            }
            ScheduleCommand::Delete => {
                state.last_run.take_if(|_| !state.is_running);
                state.backlog.clear();
                self.set_definition(None);
            }
            ScheduleCommand::RunEnded(run)
                if state.is_running && state.last_run.as_ref() == Some(run) =>
            {
                return self.run_ended(at);
            }
            ScheduleCommand::Resume | ScheduleCommand::RunEnded(_) => return,
        }
        self.apply(Rule::Command);
        if self.phase == State::Blocked {
            self.apply(Rule::Unblock);
        }
    }

    fn decide(&mut self, time: Timestamp, roster: &Roster) {
        let first = self.next_due(roster).filter(|at| *at <= time && self.decides_from <= time);
        let Some((first, definition)) = first.zip(self.state.definition.clone()) else { return };
        if !roster.can_run(&definition) {
            return self.apply(Rule::Block);
        }
        self.has_warned = false;
        let at = match definition.plan.missed {
            Missed::All => first,
            Missed::Last | Missed::None => self.advance_to_latest(first, time),
        };
        self.advance_to(at);
        let tolerance = self.next.map_or(DELAY_MAX, |next| DELAY_MAX.min(next.since(at) / 2));
        if definition.plan.missed == Missed::None && time.since(at) > tolerance {
            return self.apply(Rule::Skip);
        }
        self.apply(Rule::Start);
        let state = &mut self.state;
        (state.anchor, state.last_run, state.is_running) = (at, run_id(&definition, at), true);
        state.starting = Some((definition, at));
        // The next time may be that of a new interval, which counts from the new anchor.
        self.advance_to(at);
    }

    fn next_due(&self, _: &Roster) -> Option<Timestamp> {
        self.next_time().filter(|_| self.phase == State::Idle)
    }

    fn lacks_workers(&self, _: &Roster) -> bool {
        self.phase == State::Blocked
    }

    fn found_workers(&mut self, _: &[InstanceId], roster: &Roster) {
        let Some(definition) =
            self.state.definition.as_ref().filter(|_| self.phase == State::Blocked)
        else {
            return;
        };
        if roster.can_run(definition) {
            self.apply(Rule::Unblock);
        } else if !std::mem::replace(&mut self.has_warned, true) {
            self.warning = Some(format!(
                "the schedule '{}' is due, but no live process has a workflow '{}' that accepts \
                 its arguments; start such a process, or define the schedule again",
                definition.plan.id, definition.plan.workflow
            ));
        }
    }

    fn take_changes(&mut self, _: bool) -> Vec<Entry> {
        if std::mem::take(&mut self.has_changed) { self.snapshot() } else { Vec::new() }
    }

    fn snapshot(&self) -> Vec<Entry> {
        vec![Entry::Schedule(Box::new(self.state.clone()))]
    }

    fn entries_max(&self) -> usize {
        // A deleted schedule must not keep its arguments.
        if self.state.definition.is_some() { 32 } else { 0 }
    }

    fn take_outgoing(&mut self, time: Timestamp) -> Vec<Outgoing> {
        let starting = self.state.starting.as_ref();
        let request =
            starting.and_then(|(definition, at)| run_of_schedule(definition, (*at, true), time));
        self.outstanding = request.as_ref().map(|request| request.id.clone());
        request.map(|request| Outgoing::Start(Arc::new(request))).into_iter().collect()
    }

    fn sent(&mut self, _: Timestamp, results: &[Sent]) {
        if self.outstanding.take() != self.state.last_run || self.phase != State::Starting {
            return;
        }
        match results {
            [Sent::Recorded] => {
                self.state.starting = None;
                self.apply(Rule::Started);
            }
            [Sent::Closed] => self.run_ended(self.state.position),
            _ => {}
        }
    }

    fn applied(&self) -> u64 {
        self.applied
    }

    fn status(&self) -> RunStatus {
        RunStatus { state: RunState::Waiting, due: self.next_time(), ..RunStatus::default() }
    }
}
