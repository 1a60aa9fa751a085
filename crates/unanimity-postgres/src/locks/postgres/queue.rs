//! The commands that wait for a worker, in the order in which they were issued.
//!
//! Commands that arrive during a round trip are batched into the next one, so a busy manager spends
//! less time per lock and an idle one sends immediately. Invariants: a command leaves the queue
//! only while no other worker has a command for its resource in flight. It overtakes only commands
//! for other resources, which are waiting for a stalled round trip.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use super::command::{Command, Phase, Query};
use crate::base::sync::lock;
use crate::locks::ResourceId;

/// The maximum number of resources in a batch. Each uses an entry in the server's lock table, which
/// has 64 entries per connection by default.
pub(super) const RESOURCES_MAX: usize = 64;
/// The maximum number of locks that a batch confirms.
pub(super) const CONFIRMED_MAX: usize = 256;
const COMMANDS_MAX: usize = 512;

pub(super) struct CommandQueue {
    state: Mutex<QueueState>,
    /// One for each worker.
    wakes: Vec<Notify>,
}

struct QueueState {
    queued: VecDeque<Queued>,
    /// What each worker has sent.
    in_flight: Vec<Option<Scope>>,
    /// The number of callers that are adding commands which belong together.
    pauses: usize,
}

struct Queued {
    /// `None` if the command may concern any resource.
    resource: Option<ResourceId>,
    command: Command,
    /// When to send it if no other command follows. `None` means immediately.
    lazy_until: Option<Instant>,
}

#[derive(Default)]
struct Scope {
    /// Each with the phase of its last command.
    resources: HashMap<ResourceId, Phase>,
    is_unlimited: bool,
    is_stalled: bool,
}

pub(super) enum Next {
    Batch(Vec<Command>),
    Query(Query),
}

impl CommandQueue {
    pub(super) fn new(workers: usize) -> Self {
        let in_flight = (0..workers).map(|_| None).collect();
        let state = Mutex::new(QueueState { queued: VecDeque::new(), in_flight, pauses: 0 });
        Self { state, wakes: (0..workers).map(|_| Notify::new()).collect() }
    }

    /// With a `delay`, the command waits that long for a batch that it can join.
    pub(super) fn push(
        &self,
        resource: Option<ResourceId>,
        command: Command,
        delay: Option<Duration>,
    ) {
        let lazy_until = delay.map(|delay| Instant::now() + delay);
        let mut state = lock(&self.state);
        state.queued.push_back(Queued { resource, command, lazy_until });
        self.wake(&mut state);
    }

    /// Keeps the workers from taking only some of the commands that `work` adds.
    pub(super) fn together(&self, work: impl FnOnce()) {
        struct Pause<'a>(&'a CommandQueue);
        impl Drop for Pause<'_> {
            fn drop(&mut self) {
                let mut state = lock(&self.0.state);
                state.pauses -= 1;
                self.0.wake(&mut state);
            }
        }
        lock(&self.state).pauses += 1;
        let _pause = Pause(self);
        work();
    }

    /// Wakes the first idle worker, so that a light load uses one connection.
    fn wake(&self, state: &mut QueueState) {
        state.overtake_stalled();
        let idle = state.in_flight.iter().position(Option::is_none);
        if let Some(worker) = idle.filter(|_| state.can_send()) {
            self.wakes[worker].notify_one();
        }
    }

    /// Completes when there may be a command for this worker.
    pub(super) async fn due(&self, worker: usize) {
        loop {
            let lazy_until = {
                let state = lock(&self.state);
                let is_urgent = |it: &Queued| it.lazy_until.is_none();
                let first = state.queued.front().filter(|_| state.can_send());
                if first.is_some() && state.queued.iter().any(is_urgent) {
                    return;
                }
                first.and_then(|_| state.queued.iter().filter_map(|it| it.lazy_until).min())
            };
            let woken = self.wakes[worker].notified();
            match lazy_until {
                Some(until) if until <= Instant::now() => return,
                Some(until) => drop(tokio::time::timeout_at(until.into(), woken).await),
                None => woken.await,
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        lock(&self.state).queued.is_empty()
    }

    pub(super) fn take_all(&self, is_taken: impl Fn(&Command) -> bool) -> Vec<Command> {
        let mut state = lock(&self.state);
        let (taken, kept): (VecDeque<Queued>, VecDeque<Queued>) =
            state.queued.drain(..).partition(|queued| is_taken(&queued.command));
        state.queued = kept;
        self.wake(&mut state);
        taken.into_iter().map(|queued| queued.command).collect()
    }

    /// Takes the commands of one round trip. The worker must call [`Self::done`] afterwards.
    pub(super) fn next(&self, worker: usize) -> Option<Next> {
        let mut state = lock(&self.state);
        let (mut scope, mut commands) = (Scope::default(), Vec::new());
        // The response lists the released locks, so it cannot distinguish two releases of the same
        // lock.
        let mut released = HashSet::new();
        // The resource of a confirmed lock also uses an entry in the server's lock table.
        let mut confirmed = HashSet::new();
        while state.can_send() && commands.len() < COMMANDS_MAX {
            let Queued { resource, command, .. } = &state.queued[0];
            let last = resource.as_ref().and_then(|it| scope.resources.get(it)).copied();
            let has_room = scope.resources.len() < RESOURCES_MAX || last.is_some();
            let fits = match command {
                Command::Query(_) => commands.is_empty(),
                Command::Release(release) => released.insert(release.lock_id.clone()),
                Command::Confirm(confirmation) => {
                    confirmed.extend(confirmation.locks.iter().cloned());
                    commands.is_empty() || confirmed.len() <= CONFIRMED_MAX
                }
                Command::Acquire(_) | Command::Cancel(_) => true,
                // Two takes in one statement would not see each other.
                Command::Keep(_) if command.phase() == Phase::Take => last < Some(Phase::Take),
                Command::Keep(_) => last <= Some(command.phase()),
            };
            // A repeated command has no resource. Its batch has already fitted once.
            let is_alike = commands.is_empty() || resource.is_none() == scope.is_unlimited;
            if !(fits && has_room && is_alike) {
                break;
            }
            let Queued { resource, command, .. } = state.queued.pop_front()?;
            scope.is_unlimited = resource.is_none() && !command.is_read_only();
            scope.resources.extend(resource.map(|it| (it, command.phase())));
            if let Command::Query(query) = command {
                state.in_flight[worker] = Some(scope);
                self.wake(&mut state);
                return Some(Next::Query(query));
            }
            commands.push(command);
        }
        if commands.is_empty() {
            return None;
        }
        state.in_flight[worker] = Some(scope);
        self.wake(&mut state);
        Some(Next::Batch(commands))
    }

    /// Lets commands for other resources pass those that wait for this worker's round trip.
    pub(super) fn note_stall(&self, worker: usize) {
        let mut state = lock(&self.state);
        if let Some(scope) = &mut state.in_flight[worker] {
            scope.is_stalled = true;
        }
        self.wake(&mut state);
    }

    /// Ends a round trip. `repeated` are its commands if it has failed.
    pub(super) fn done(&self, worker: usize, repeated: Vec<Command>) {
        let mut state = lock(&self.state);
        for command in repeated.into_iter().rev() {
            state.queued.push_front(Queued { resource: None, command, lazy_until: None });
        }
        state.in_flight[worker] = None;
        // The worker looks for more commands by itself.
    }

    /// Forgets the round trips of workers that were stopped.
    pub(super) fn reset(&self) {
        lock(&self.state).in_flight.fill_with(|| None);
    }
}

impl QueueState {
    /// Moves the commands that wait for a stalled round trip behind those that do not.
    fn overtake_stalled(&mut self) {
        let stalled: Vec<&Scope> =
            self.in_flight.iter().flatten().filter(|scope| scope.is_stalled).collect();
        if stalled.is_empty() || self.pauses > 0 {
            return;
        }
        let mut is_barred = false;
        let is_free = |queued: &Queued| {
            let Some(resource) = &queued.resource else {
                is_barred |= !queued.command.is_read_only();
                return false;
            };
            !is_barred && stalled.iter().all(|scope| !scope.resources.contains_key(resource))
        };
        let (mut free, mut behind): (VecDeque<Queued>, VecDeque<Queued>) =
            self.queued.drain(..).partition(is_free);
        free.append(&mut behind);
        self.queued = free;
    }

    /// Whether the first command may be sent now.
    fn can_send(&self) -> bool {
        let Some(first) = self.queued.front().filter(|_| self.pauses == 0) else { return false };
        self.in_flight.iter().flatten().all(|scope| {
            !scope.is_unlimited
                && first.resource.as_ref().is_some_and(|it| !scope.resources.contains_key(it))
        })
    }
}
