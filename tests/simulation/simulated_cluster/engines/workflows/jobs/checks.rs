//! The invariants of jobs. Concurrency is measured in the workers, not taken from the queues.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::super::super::checks::{Verdict, ensure};
use super::super::super::log::EPOCH;
use super::super::super::network::Network;
use super::super::Workflows;
use super::super::checks::{CLOCK_ERROR, entries, history, is_sealed, messages, returned, status};
use super::function::{OPERATIONS, PROGRESS, QUEUED_STEP};
use super::worker::TOKENS;
use super::{Attempt, INTERVAL, Jobs, Kind, MESSAGES, key_of};
use crate::base::sync::lock;
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::notes::WORKFLOW_KEY;
use crate::model::record::Record;
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::model::workflow::dispatcher::{DROPPED, KEYS_PREFIX, queue_id};
use crate::model::workflow::history::{CallKind, Completion, Entry, Publication};
use crate::model::workflow::queue::{Change, Holder, QueueEntry, Rate, Stage, TicketId};
use crate::model::workflow::run::{MessageBody, RunState};
use crate::model::workflow::schedule::Missed;
use crate::participants::workflows::DrivenRun;
use crate::protocol::replica::Coordination;
use crate::protocol::workflow::Task;

/// How late a deadline may take effect if no process has the code.
const UNSERVED_DELAY: Duration = Duration::from_secs(38);

/// All jobs and dispatchers.
pub(super) fn rows(workflows: &Workflows) -> Vec<Arc<Coordination>> {
    let mut rows = Vec::new();
    workflows.cluster.leader().replica.visit_latest(None, &mut |row| {
        rows.push(Arc::clone(row));
        true
    });
    rows
}

/// The tickets of a queue.
fn stages(row: &Coordination) -> BTreeMap<&TicketId, Stage> {
    let mut tickets = BTreeMap::new();
    for entry in entries(row) {
        if let Entry::Queue(entry) = entry
            && let QueueEntry::Member(id, member) = &**entry
        {
            tickets.insert(id, member.as_ref().map_or(Stage::Released, |it| it.stage));
        }
    }
    // A queue remembers the latest run of each key as a released ticket.
    tickets.retain(|_, stage| *stage != Stage::Released);
    tickets
}

/// Describes a job that is open, a queue that has a ticket, or a schedule that is active.
pub(super) fn unfinished(row: &Coordination) -> Option<String> {
    let (tickets, mut is_open) = (stages(row), false);
    for entry in entries(row) {
        if let Entry::Schedule(state) = entry {
            is_open = state.is_running || state.definition.is_some();
        }
    }
    is_open |= !tickets.is_empty() || (!row.request.is_dispatcher() && row.ended_at().is_none());
    is_open
        .then(|| format!("{} ({}, {:?}) {tickets:?}", row.request.id, row.owner, status(row).state))
}

/// The number of a queue's slots whose runs are suspended until one of their steps gets a slot.
fn slots_of_sleepers(workflows: &Workflows, queue: &Coordination) -> usize {
    let sleeps = |run: Arc<Coordination>| {
        matches!(run.records.last(), Some((_, Record::Suspended { .. })))
            && status(&run).queue.as_deref() == Some("steps")
    };
    let held =
        stages(queue).into_iter().filter(|it| matches!(it.1, Stage::Granted | Stage::Started));
    held.filter(|((run, _), _)| workflows.row(run).is_some_and(sleeps)).count()
}

/// Checks that processes without the code have freed the slots and carried out the cancellations.
/// A queue wakes a suspended run for its slot only when another run is waiting.
pub(super) fn check_without_workers(workflows: &Workflows) -> Verdict {
    workflows.network.count("times without workers");
    for row in rows(workflows).iter().filter(|row| row.ended_at().is_none()) {
        let id = &row.request.id;
        if row.request.is_dispatcher() {
            let (waiting, running) =
                status(row).load.as_ref().map_or((0, 0), |load| (load.waiting, load.running));
            let may_keep = waiting == 0 && *id == queue_id("runs");
            let unclaimed = if may_keep { slots_of_sleepers(workflows, row) } else { 0 };
            if unclaimed > 0 {
                workflows.network.count("slots of sleepers");
            }
            ensure(
                running <= unclaimed || id.as_str().contains(KEYS_PREFIX),
                &format!("{id} has a slot in use"),
            )?;
        } else if bodies(row).any(|it| matches!(it, MessageBody::Cancel { .. })) {
            let history = history(row);
            // Only a replay repeats the outcome that a function has chosen before a crash.
            let is_sealed = row.records.iter().any(|it| matches!(it.1, Record::Sealed { .. }));
            let has_finished = is_sealed && history.abort_reason.is_none();
            ensure(has_finished || !history.calls.is_empty(), &format!("{id} is not cancelled"))?;
        } else if deadline_of(row)
            .is_some_and(|at| at + UNSERVED_DELAY < EPOCH + workflows.network.now())
        {
            let history = history(row);
            let needs_code = history.timeout_reason().is_some() && !history.calls.is_empty();
            ensure(
                needs_code || status(row).state == RunState::Undoing,
                &format!("{id} has not timed out"),
            )?;
        }
    }
    Ok(())
}

fn bodies(row: &Coordination) -> impl Iterator<Item = &MessageBody> {
    row.records.iter().filter_map(|(_, record)| match record {
        Record::Message { message, .. } => Some(&message.body),
        _ => None,
    })
}

/// Checks that the message for a debounced run is recorded there, or in a run that it has joined.
fn check_forwarding(workflows: &Workflows, id: &CoordinationId) -> Verdict {
    let row = workflows.row(id).ok_or("a run with a message is lost")?;
    let mut all = joined_runs(workflows, &row)?;
    all.push(row);
    let is_recorded = all.iter().any(|it| history(it).has_message(id.as_str()));
    ensure(is_recorded, &format!("the message for {id} is lost"))
}

/// The run that this one has joined, the one that the latter has joined, and so on.
fn joined_runs(
    workflows: &Workflows,
    row: &Coordination,
) -> Result<Vec<Arc<Coordination>>, String> {
    let mut all: Vec<Arc<Coordination>> = Vec::new();
    while let Some(later) = status(all.last().map_or(row, |it| it)).joined.clone() {
        all.push(workflows.row(&later).ok_or("a joined run is lost")?);
    }
    Ok(all)
}

/// Checks that a joined run is listed as dropped work exactly if it has not passed on a message.
fn check_late_messages(workflows: &Workflows, row: &Coordination) -> Verdict {
    let later: Vec<_> = joined_runs(workflows, row)?.iter().map(|it| history(it)).collect();
    if later.is_empty() {
        return Ok(());
    }
    let mut is_late = false;
    for message in messages(row).iter().filter(|it| matches!(it.body, MessageBody::Value { .. })) {
        let has_arrived = later.iter().any(|it| it.has_message(&message.id));
        workflows.network.count(if has_arrived { "forwarded messages" } else { "late messages" });
        is_late |= !has_arrived;
    }
    let (dropped, item) =
        (workflows.row(&queue_id(DROPPED)), format!("{}//unread", row.request.id));
    let is_listed = dropped.iter().flat_map(|it| messages(it)).any(|it| it.id == item.as_str());
    ensure(is_listed || !is_late, "a message is lost")?;
    ensure(is_late || !is_listed, "a forwarded message is listed as dropped")
}

/// Checks a limit, and counts how often it is reached.
fn within(network: &Network, name: &'static str, count: usize, limit: Option<usize>) -> Verdict {
    if Some(count) == limit {
        network.count(name);
    }
    ensure(limit.is_none_or(|limit| count <= limit), &format!("the {name} is exceeded"))
}

fn check_rate(
    network: &Network,
    name: &'static str,
    starts: &[Timestamp],
    rate: Option<Rate>,
) -> Verdict {
    let Some(rate) = rate else { return Ok(()) };
    starts.iter().try_for_each(|first| {
        let window = *first..Timestamp(first.0 + rate.micros) - CLOCK_ERROR;
        let count = starts.iter().filter(|at| window.contains(at)).count();
        within(network, name, count, Some(rate.starts))
    })
}

fn started_at(row: &Coordination) -> Option<i64> {
    row.request.metadata.get(WORKFLOW_KEY)?.as_int()
}

impl Jobs {
    /// A process that is running an attempt of a queued step.
    pub(super) fn slot_holder(&self) -> Option<InstanceId> {
        let attempts = &lock(&self.observed).attempts;
        attempts.iter().find(|(_, it)| it.is_queued).map(|((instance, ..), _)| instance.clone())
    }

    /// Checks the limits when an attempt starts. Those of replaced owners do not count.
    pub(super) fn check_attempt(
        &self,
        workflows: &Workflows,
        by: &InstanceId,
        run: &DrivenRun,
        task: &Task,
    ) -> Verdict {
        let (id, network) = (&run.request.id, &workflows.network);
        let row = workflows.row(id).ok_or("an attempt starts before its run is recorded")?;
        if row.owner != *by {
            return Ok(());
        }
        let observed = &mut *lock(&self.observed);
        let is_queued = task.target.name == QUEUED_STEP && task.compensation.is_none();
        let attempt = Attempt { run: id.clone(), epoch: row.epoch, is_queued };
        observed.attempts.insert((by.clone(), run.token, task.call), attempt);
        observed.attempts.retain(|_, it| {
            let is_current = workflows.row(&it.run).is_some_and(|row| row.epoch == it.epoch);
            if !is_current && it.is_queued {
                network.count("takeovers of slots");
            }
            is_current
        });
        observed.begun.insert(id.clone());
        observed.begun.retain(|id| workflows.row(id).is_some_and(|row| !is_sealed(&row)));
        observed.step_starts.extend(is_queued.then(|| EPOCH + network.now()));

        let (limits, attempts) = (self.steps.limits, || observed.attempts.values());
        let steps = || attempts().filter(|it| it.is_queued);
        within(network, "limit of steps", steps().count(), limits.max_running)?;
        let of_key = steps().filter(|it| key_of(&it.run) == key_of(id)).count();
        within(network, "limit of a key's steps", of_key, limits.max_per_key)?;
        let working = attempts().filter(|it| Kind::of(&it.run).has_queue()).count();
        within(network, "limit of runs", working, self.runs.limits.max_running)?;
        let here = || observed.attempts.iter().filter(|((at, ..), _)| at == by).map(|(_, it)| it);
        let steps = here().filter(|it| it.is_queued).count();
        within(network, "limit of a process's steps", steps, limits.max_per_process)?;
        let runs = here().filter(|it| Kind::of(&it.run).has_queue()).count();
        within(network, "limit of a process's runs", runs, self.runs.limits.max_per_process)?;
        let open = observed.begun.iter().filter(|it| key_of(it) == key_of(id)).count();
        if matches!(
            Kind::of(id),
            Kind::Queued | Kind::Chat | Kind::Parent | Kind::Nested | Kind::Child
        ) {
            return within(network, "limit of a key's runs", open, self.runs.limits.max_per_key);
        }
        ensure(open <= 1, "the runs of a key or a schedule overlap")
    }

    /// Checks that parents held all slots of a child's key when it was aborted as a victim.
    fn check_victim(
        &self,
        network: &Network,
        child: &CoordinationId,
        at: Timestamp,
        all: &[Arc<Coordination>],
    ) -> Verdict {
        network.count("deadlocks");
        let holders = all.iter().filter(|row| {
            let id = &row.request.id;
            (Kind::of(id), key_of(id)) == (Kind::Nested, key_of(child))
                && history(row).began_at.is_some_and(|began| began <= at + CLOCK_ERROR)
                && row.ended_at().is_some_and(|ended| ended + CLOCK_ERROR >= at)
        });
        let is_full = self.runs.limits.max_per_key.is_some_and(|most| holders.count() >= most);
        ensure(is_full, "a run is the victim of a deadlock that does not exist")
    }

    /// Checks all jobs, once they have finished.
    pub(super) fn check_final_state(&self, workflows: &Workflows, missed: Missed) -> Verdict {
        let (mut rows, network) = (rows(workflows), &workflows.network);
        rows.retain(|row| !row.request.is_dispatcher());
        let (mut starts, mut times) = (Vec::new(), BTreeSet::new());
        for row in &rows {
            let id = &row.request.id;
            let verdict = match deadlock_found_at(row).filter(|_| returned(row).is_none()) {
                Some(at) => self.check_victim(network, id, at, &rows),
                None => check_outcome(network, row, &rows).and(check_streams(network, row)),
            };
            let verdict = verdict.and(check_late_messages(workflows, row));
            verdict.map_err(|invariant| format!("{invariant}: {id}"))?;
            for entry in entries(row).filter(|_| Kind::of(id).has_queue()) {
                match entry {
                    Entry::Admitted { at } => starts.push(*at),
                    Entry::Ticket(it) if it.holder == Holder::Resumption => {
                        network.count("resumptions");
                    }
                    _ => {}
                }
            }
            if Kind::of(id) == Kind::Scheduled {
                let time: jiff::Timestamp = id.as_str().split_once('@').unwrap().1.parse().unwrap();
                ensure(Some(time.as_microsecond()) <= started_at(row), "a schedule fires early")?;
                times.insert(time.as_microsecond());
            }
        }
        for (earlier, later) in times.iter().zip(times.iter().skip(1)) {
            let is_next = later - earlier == INTERVAL;
            network.count(if is_next { "consecutive times" } else { "missed times" });
            ensure(is_next || missed != Missed::All, "a schedule has lost a time")?;
        }
        let messaged = lock(&self.observed).messaged.clone();
        messaged.iter().try_for_each(|id| check_forwarding(workflows, id))?;
        check_rate(network, "rate of runs", &starts, self.runs.limits.rate)?;
        check_rate(
            network,
            "rate of steps",
            &lock(&self.observed).step_starts,
            self.steps.limits.rate,
        )
    }
}

/// Checks the grants in the history of a queue against the changes that precede them. A queue
/// drops its old records, so this must be repeated.
pub(super) fn check_controls(network: &Network, row: &Coordination) -> Verdict {
    let (mut stages, mut is_paused, mut most) = (BTreeMap::new(), false, None);
    for entry in entries(row) {
        let Entry::Queue(entry) = entry else { continue };
        match &**entry {
            QueueEntry::Declared(all) => {
                for control in all.iter().flat_map(|(_, it)| &it.controls) {
                    match control.change {
                        Change::Pause | Change::Resume => {
                            is_paused = control.change == Change::Pause;
                        }
                        Change::Override(limits) => most = limits.max_running,
                        Change::ClearOverride => most = None,
                        Change::EraseReason => {}
                    }
                }
            }
            QueueEntry::Member(id, None) => drop(stages.remove(id)),
            QueueEntry::Member(id, Some(member)) => {
                let before = stages.insert(id, member.stage);
                if is_paused && member.stage == Stage::Requested {
                    network.count("waits during a pause");
                }
                if (before, member.stage) == (Some(Stage::Requested), Stage::Granted) {
                    ensure(!is_paused || member.claim.is_resumption, "a paused queue starts work")?;
                    let is_working = |it: &&Stage| matches!(it, Stage::Granted | Stage::Started);
                    let working = stages.values().filter(is_working).count();
                    within(network, "limit of an override", working, most)?;
                }
            }
            _ => {}
        }
    }
    Ok(())
}

fn deadlock_found_at(row: &Coordination) -> Option<Timestamp> {
    row.records.iter().find_map(|(_, record)| match record {
        Record::Message { message, .. }
            if matches!(message.body, MessageBody::Resolve { is_deadlock: true, .. }) =>
        {
            Some(message.sent_at)
        }
        _ => None,
    })
}

fn deadline_of(row: &Coordination) -> Option<Timestamp> {
    let options = row.request.run_options().unwrap();
    let from = started_at(row).max(options.start_at.map(|at| at.0))?;
    Some(Timestamp(from + options.timeout?))
}

/// Checks that a run neither times out before its deadline, nor begins after it.
fn check_deadline(network: &Network, row: &Coordination) -> Verdict {
    let history = history(row);
    let Some(deadline) = deadline_of(row) else {
        return ensure(history.timeout_reason().is_none(), "a run without a deadline times out");
    };
    let is_late = |entry: &Entry| matches!(entry, Entry::Admitted { at } if *at >= deadline);
    ensure(!entries(row).any(is_late), "a run begins after its deadline")?;
    if history.timeout_reason().is_some() {
        network.count(if history.began_at.is_some() { "timeouts" } else { "timeouts in queues" });
        let is_due = row.ended_at().is_some_and(|at| at + CLOCK_ERROR >= deadline);
        return ensure(is_due, "a run times out early");
    }
    let has_overrun = history.calls.values().any(|it| it.scheduled.at >= deadline);
    ensure(!has_overrun || history.has_cancel_request(), "a run ignores its deadline")
}

fn check_outcome(network: &Network, row: &Coordination, all: &[Arc<Coordination>]) -> Verdict {
    let (id, history, status) = (&row.request.id, history(row), status(row));
    let mut later = all
        .iter()
        .filter(|it| key_of(&it.request.id) == key_of(id) && started_at(it) > started_at(row));
    if let (Some(began), Some(due)) =
        (history.began_at, row.request.run_options().unwrap().start_at)
    {
        network.count("delayed runs");
        ensure(began >= due, "a run begins before its start time")?;
    }
    if let Some(joined) = &status.joined {
        network.count("joined runs");
        ensure(history.calls.is_empty(), "a joined run has worked")?;
        return ensure(later.any(|it| it.request.id == *joined), "a debounced start is lost");
    }
    check_deadline(network, row)?;
    match (Kind::of(id), returned(row)) {
        (_, None) if history.timeout_reason().is_some() => Ok(()),
        (Kind::Chat, result) => {
            let sent = Value::List((0..MESSAGES).map(Value::from).collect());
            ensure(result == Some(&sent), "messages are not received once and in order")?;
            let first = status.kept.first_message;
            let has_old_message = row.records.iter().any(
                |(_, record)| matches!(record, Record::Message { number, .. } if *number < first),
            );
            ensure(history.calls.len() == 1 && !has_old_message, "an earlier generation is kept")
        }
        (Kind::Replacing | Kind::Latest, None) => {
            let has_begun = !history.calls.is_empty();
            network.count(if has_begun { "replaced runs" } else { "replaced waiting runs" });
            ensure(later.next().is_some(), "the newest run is replaced")
        }
        (Kind::Queued, None) => {
            network.count("cancelled runs");
            ensure(history.messages().next().is_some(), "a run fails without a cancellation")
        }
        (_, result) => ensure(result.is_some(), "a run has failed"),
    }
}

fn stream<'a>(row: &'a Coordination, name: &str) -> Vec<&'a Publication> {
    let values = entries(row).filter_map(|entry| match entry {
        Entry::Published(it) | Entry::Carried(it) if it.stream == name => Some(&**it),
        _ => None,
    });
    values.collect()
}

fn check_streams(network: &Network, row: &Coordination) -> Verdict {
    let (progress, tokens, history) = (stream(row, PROGRESS), stream(row, TOKENS), history(row));
    for values in [&progress, &tokens] {
        ensure(values.iter().zip(1..).all(|(it, next)| it.position == next), "a stream has a gap")?;
    }
    let is_in_order = progress.iter().zip(1..).all(|(it, next)| it.value.as_int() == Some(next));
    let is_complete =
        progress.len() as u64 == (history.generation_number() + 1) * OPERATIONS as u64;
    let has_returned = returned(row).is_some() && status(row).joined.is_none();
    ensure(is_in_order && (is_complete || !has_returned), "a value does not appear exactly once")?;
    for (number, call) in
        history.calls.iter().filter(|(_, it)| it.scheduled.target.kind != CallKind::Child)
    {
        let Some(Completion::Returned(result)) = history.completion_of(call) else { continue };
        let attempt =
            |it: &Publication| it.source.as_ref().filter(|it| it.0 == *number).map(|it| it.2);
        let last = tokens.iter().filter_map(|it| attempt(it)).max();
        if last > Some(1) {
            network.count("values of retries");
        }
        let values = tokens.iter().filter(|it| attempt(it) == last).map(|it| &it.value);
        ensure(values.eq([&result; 2]), "the last attempt's values are not those of the result")?;
    }
    Ok(())
}
