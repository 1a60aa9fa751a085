//! Commands for the server. Requests, releases and cancellations are sent in batches, and queries
//! are sent individually.
//!
//! Invariant: a command keeps its reply until the response arrives, so that it can be resent after
//! a connection failure.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use sha2::{Digest, Sha256};

use super::kept::jobs::{Job, Task};
use super::shared::State;
use crate::locks::{
    LockError, LockId, LockInfo, LockReply, LockRequest, Owner, RequesterId, ResourceId,
    WaitForGraph, WaitId,
};
use crate::model::ids::{ClusterId, hex};
use crate::model::time::Timestamp;
use crate::protocol::lock_client::Stage;

/// The longest duration sent to the server. It fits in an SQL interval.
const DURATION_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3_600);

pub(super) enum Command {
    /// Requests the lock for the wait with this number.
    Acquire(WaitId),
    /// Cancels the wait with this number.
    Cancel(WaitId),
    Release(Release),
    Confirm(Confirmation),
    Keep(Job),
    Query(Query),
}

/// The parts of a batch, in the order in which the server runs them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    Name,
    Release,
    Take,
    Check,
    /// The commands that are not jobs for kept locks.
    Ordinary,
}

/// Asks whether locks are still held, in the statement that grants a requester's other locks.
pub(super) struct Confirmation {
    pub(super) locks: Vec<LockId>,
    /// The requester, and the number of its requests.
    pub(super) with: (RequesterId, usize),
    /// Set before those requests get their replies.
    pub(super) is_confirmed: Arc<AtomicBool>,
}

pub(super) struct Release {
    pub(super) lock_id: LockId,
    pub(super) requester: RequesterId,
    pub(super) reply: Option<LockReply<bool>>,
    /// Whether an earlier attempt may have reached the server.
    pub(super) is_resent: bool,
    pub(super) began: Instant,
}

/// A command that is not batched.
pub(super) struct Query {
    pub(super) kind: QueryKind,
    pub(super) began: Instant,
}

pub(super) enum QueryKind {
    /// Spares the locks of this owner's namesakes.
    ReleaseAll(RequesterId, Option<Owner>, LockReply<usize>),
    ReleaseOrphaned(RequesterId, Owner, Option<Vec<LockId>>),
    Renew(Renewal, LockReply<bool>),
    Status(Option<ResourceId>, LockReply<Vec<LockInfo>>),
    Graph(LockReply<WaitForGraph>),
}

pub(super) struct Renewal {
    pub(super) lock_id: LockId,
    pub(super) lease: Duration,
    /// Whether this process held the lock when the renewal was requested. If so, it must still hold
    /// the lock when the response arrives, because the lease may expire in between.
    pub(super) was_held: bool,
}

impl QueryKind {
    pub(super) fn fail(self, error: LockError) {
        match self {
            Self::ReleaseAll(.., reply) => reply.send(Err(error)),
            // The engine will be notified of these locks again.
            Self::ReleaseOrphaned(..) => {}
            Self::Renew(_, reply) => reply.send(Err(error)),
            Self::Status(_, reply) => reply.send(Err(error)),
            Self::Graph(reply) => reply.send(Err(error)),
        }
    }
}

impl Command {
    pub(super) fn release(
        lock_id: LockId,
        requester: RequesterId,
        reply: Option<LockReply<bool>>,
    ) -> Self {
        let (is_resent, began) = (false, Instant::now());
        Self::Release(Release { lock_id, requester, reply, is_resent, began })
    }

    pub(super) fn query(kind: QueryKind) -> Self {
        Self::Query(Query { kind, began: Instant::now() })
    }

    pub(super) fn phase(&self) -> Phase {
        let Self::Keep(job) = self else { return Phase::Ordinary };
        match job.task {
            Task::Name(_) => Phase::Name,
            Task::Leave(..) | Task::Release(_) => Phase::Release,
            Task::Take(..) => Phase::Take,
            Task::Check(_) | Task::Reserve(_) => Phase::Check,
        }
    }

    pub(super) fn is_read_only(&self) -> bool {
        matches!(self, Self::Query(Query { kind: QueryKind::Status(..) | QueryKind::Graph(_), .. }))
    }

    /// When the command was queued. `None` for requests and cancellations, which have separate
    /// timeouts, and for jobs, which have none.
    pub(super) fn began(&self) -> Option<Instant> {
        match self {
            Self::Acquire(_) | Self::Cancel(_) | Self::Confirm(_) | Self::Keep(_) => None,
            Self::Release(release) => Some(release.began),
            Self::Query(query) => Some(query.began),
        }
    }

    pub(super) fn fail(self, error: LockError) {
        match self {
            Self::Acquire(_) | Self::Cancel(_) | Self::Confirm(_) | Self::Keep(_) => {}
            Self::Release(release) => {
                if let Some(reply) = release.reply {
                    reply.send(Err(error));
                }
            }
            Self::Query(query) => query.kind.fail(error),
        }
    }
}

/// Commands that are sent together, and the parameter arrays of their statement.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) requests: Vec<WaitId>,
    pub(super) cancels: Vec<WaitId>,
    pub(super) releases: Vec<Release>,
    /// Each with the names of the waits that were granted its locks.
    pub(super) confirmations: Vec<(Confirmation, Vec<String>)>,
    pub(super) columns: Columns,
}

/// The parameters of the SQL function `unanimity_lock_batch`.
#[derive(Default)]
pub(super) struct Columns {
    pub(super) releases: Vec<String>,
    pub(super) release_resources: Vec<String>,
    pub(super) release_holders: Vec<String>,
    pub(super) cancels: Vec<String>,
    pub(super) cancel_resources: Vec<String>,
    pub(super) waits: Vec<String>,
    pub(super) resources: Vec<String>,
    pub(super) modes: Vec<&'static str>,
    pub(super) requesters: Vec<String>,
    pub(super) coordinations: Vec<Option<String>>,
    pub(super) timeouts: Vec<Option<i64>>,
    pub(super) leases: Vec<Option<i64>>,
    pub(super) start_times: Vec<Option<SystemTime>>,
    pub(super) are_protected: Vec<bool>,
    pub(super) are_fast: Vec<bool>,
    pub(super) are_resent: Vec<bool>,
}

impl Batch {
    /// Builds a batch, skipping obsolete commands.
    pub(super) fn of(commands: Vec<Command>, state: &mut State, instance: &str) -> Self {
        let mut batch = Self::default();
        let mut requested = HashMap::new();
        for command in commands {
            match command {
                Command::Acquire(number) => {
                    batch.add_request(number, state, instance, &mut requested);
                }
                Command::Cancel(number) => batch.add_cancel(number, state, instance),
                Command::Release(release) => batch.add_release(release),
                Command::Confirm(confirmation) => {
                    batch.add_confirmation(confirmation, state, instance);
                }
                // Workers send jobs and queries separately.
                Command::Keep(_) | Command::Query(_) => {}
            }
        }
        batch
    }

    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty() && self.cancels.is_empty() && self.releases.is_empty()
    }

    /// `requested` says for each resource in the batch whether all its requests are intent locks.
    fn add_request(
        &mut self,
        number: WaitId,
        state: &mut State,
        instance: &str,
        requested: &mut HashMap<ResourceId, bool>,
    ) {
        let Some(wait) = state.client.wait(number) else { return };
        if wait.stage != Stage::Queued {
            return;
        }
        if wait.end_reason.is_some() {
            // An earlier attempt may have left a row on the server.
            return self.add_cancel(number, state, instance);
        }
        let request = &wait.request;
        let columns = &mut self.columns;
        columns.waits.push(wait_name(instance, number, request));
        columns.resources.push(request.resource.as_str().to_owned());
        columns.modes.push(request.mode.as_str());
        columns.requesters.push(request.requester.as_str().to_owned());
        let coordination = request.coordination.as_ref().map(|id| id.as_str().to_owned());
        columns.coordinations.push(coordination);
        columns.timeouts.push(request.timeout.map(micros));
        columns.leases.push(request.lease.map(micros));
        columns.start_times.push(request.working_since.map(system_time));
        columns.are_protected.push(request.is_protected);
        // Within one statement, two requests for the same resource do not see each other's effects.
        let is_intent = request.mode.is_intent();
        let only_intents = requested.get(&request.resource).map(|earlier| *earlier && is_intent);
        requested.insert(request.resource.clone(), only_intents.unwrap_or(is_intent));
        columns.are_fast.push(only_intents.unwrap_or(true) && !wait.is_resent);
        columns.are_resent.push(wait.is_resent);
        self.requests.push(number);
        state.client.sent(number);
    }

    fn add_cancel(&mut self, number: WaitId, state: &State, instance: &str) {
        let Some(wait) = state.client.wait(number) else { return };
        self.columns.cancels.push(wait_name(instance, number, &wait.request));
        self.columns.cancel_resources.push(wait.request.resource.as_str().to_owned());
        self.cancels.push(number);
    }

    /// The server responds to the cancellation of a granted request with its grant, and changes
    /// nothing. It also keeps other sessions from releasing that lock until the statement commits.
    fn add_confirmation(&mut self, confirmation: Confirmation, state: &State, instance: &str) {
        let held = confirmation.locks.iter().map(|lock_id| state.client.lock(lock_id));
        let Some(held) = held.collect::<Option<Vec<_>>>() else { return };
        let mut names = Vec::with_capacity(held.len());
        for held in held {
            names.push(wait_name(instance, held.data, &held.request));
            self.columns.cancel_resources.push(held.request.resource.as_str().to_owned());
        }
        self.columns.cancels.extend_from_slice(&names);
        self.confirmations.push((confirmation, names));
    }

    /// Sets the results of the confirmations, given the waits that have their locks.
    pub(super) fn confirm(&self, granted: &HashSet<&str>) {
        let Columns { requesters, waits, .. } = &self.columns;
        for (Confirmation { with: (requester, count), is_confirmed, .. }, names) in
            &self.confirmations
        {
            let own = requesters.iter().zip(waits).filter(|(of, _)| *of == requester.as_str());
            let is_granted = |name: &String| granted.contains(name.as_str());
            let has_all = own.filter(|(_, name)| is_granted(name)).count() == *count;
            is_confirmed.store(has_all && names.iter().all(is_granted), Ordering::Release);
        }
    }

    fn add_release(&mut self, release: Release) {
        let Some((resource, _, _)) = LockId::parse(release.lock_id.as_str()) else { return };
        self.columns.releases.push(release.lock_id.as_str().to_owned());
        self.columns.release_resources.push(resource.as_str().to_owned());
        self.columns.release_holders.push(release.requester.as_str().to_owned());
        self.releases.push(release);
    }

    /// Converts the batch back into commands after a connection failure. The server may already
    /// have executed them.
    pub(super) fn into_commands(self, state: &mut State) -> Vec<Command> {
        let releases = self.releases.into_iter().map(|mut release| {
            release.is_resent = true;
            Command::Release(release)
        });
        let mut commands: Vec<Command> = releases.collect();
        commands.extend(self.cancels.into_iter().map(Command::Cancel));
        let requests = self.requests.into_iter().filter(|number| state.client.requeue(*number));
        commands.extend(requests.map(Command::Acquire));
        commands
    }
}

/// The name of a wait on the server: `instance:number#owner@journal`. The owner and the journal are
/// optional. With a journal, the lock outlives the session.
pub(super) fn wait_name(instance: &str, WaitId(number): WaitId, request: &LockRequest) -> String {
    let owner = request.owner.map_or_default(|it| format!("#{it}"));
    match &request.journal {
        Some(journal) => format!("{instance}:{number}{owner}@{}", journal_tag(journal)),
        None => format!("{instance}:{number}{owner}"),
    }
}

/// Extracts the number from a wait's name, if the wait belongs to this instance.
pub(super) fn wait_number(instance: &str, name: &str) -> Option<WaitId> {
    let number = name.strip_prefix(instance)?.strip_prefix(':')?;
    number.split(['#', '@']).next()?.parse().ok().map(WaitId)
}

/// A short tag that identifies a journal and contains no spaces.
pub(super) fn journal_tag(journal: &ClusterId) -> String {
    hex(&Sha256::digest(journal.as_str())[..8])
}

/// Converts a duration to microseconds for the server.
pub(super) fn micros(duration: Duration) -> i64 {
    i64::try_from(duration.min(DURATION_MAX).as_micros()).unwrap_or(i64::MAX)
}

/// Converts a timestamp for the driver. Times before 1970 are clamped to 1970.
fn system_time(time: Timestamp) -> SystemTime {
    let since = Duration::from_micros(u64::try_from(time.0).unwrap_or(0)).min(DURATION_MAX);
    UNIX_EPOCH + since
}

/// Converts a time returned by the driver.
pub(super) fn timestamp(time: SystemTime) -> Timestamp {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp(i64::try_from(since.as_micros()).unwrap_or(i64::MAX))
}
