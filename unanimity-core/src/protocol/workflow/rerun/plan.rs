//! Decides which results of a finished run still hold.
//!
//! Invariants: a transaction, a pivot or a step whose compensation has not run is reused, whatever
//! precedes it. Any other call that depends on a compensated one runs again, with a new idempotency
//! key. A call that may have had an effect without completing keeps its key.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::super::history::{Call, History};
use super::arguments::{digest_of, has_time, has_uuid};
use super::branches::{Earliest, task_of};
use super::children::await_again;
use super::consequences::spread;
use super::failures;
use super::matching::effects_of;
use crate::model::history::{CallKind, CallNumber, Completion, Entry, Event, Key};
use crate::model::ids::CoordinationId;
use crate::model::request::CoordinationRequest;
use crate::model::rerun::{Cue, EarlierCall, Fate, IfChanged, Inheritance, RESUMPTION_TOPIC, Seed};
use crate::model::run::{Message, MessageBody, RunLog, call_id};
use crate::model::time::Timestamp;
use crate::model::value::{Text, Value};

/// The prefix of the steps with which the package talks to a run's children.
const INTERNAL: &str = "unanimity.";
/// The step without an effect with which `durable.map` waits for its abandoned calls.
const SETTLE: &str = "unanimity.settle";
/// The steps of a draft. Once it is applied, the compensation of the first has no effect.
const DRAFT_STEPS: (&str, &str) = ("draft_create", "draft_apply");

/// A finished run.
#[derive(Clone, Copy, Debug)]
pub struct Original<'a> {
    /// Its request. The operations are not used.
    pub request: &'a CoordinationRequest,
    /// Its records.
    pub log: &'a RunLog,
    /// The message and the traceback of its error. Empty if it has completed.
    pub error: &'a str,
}

/// The ids of the children that a run has started. [`plan`] needs their plans.
pub fn children_of(run: &CoordinationId, log: &RunLog) -> Vec<CoordinationId> {
    let history = History::of(log);
    let calls = history.calls.values().filter(|it| !it.is_reused());
    calls.filter_map(|call| child_id(run, call)).collect()
}

fn child_id(run: &CoordinationId, call: &Call) -> Option<CoordinationId> {
    let (number, target) = (call.scheduled.call, &call.scheduled.target);
    (target.kind == CallKind::Child)
        .then(|| target.id.clone().unwrap_or_else(|| call_id(run, number)))
}

/// A call of the original while the plan is made. Its moments are positions among the entries.
pub(super) struct Item<'a> {
    pub(super) call: &'a Call,
    pub(super) earlier: EarlierCall,
    pub(super) made: usize,
    /// When the function received its outcome, or else had abandoned it at the latest.
    pub(super) ended: usize,
    /// If it was abandoned: when the last timer fired while it was open.
    pub(super) timed_out: Option<usize>,
    /// When its compensation was made, if it has one.
    pub(super) undone: Option<usize>,
    /// Whether its failure has ended the run.
    pub(super) is_fatal: bool,
    /// When the function received the event that has led to it.
    pub(super) cause: usize,
    /// The number of events that the function had received when it made the call.
    events: usize,
}

impl Item<'_> {
    pub(super) fn name(&self) -> &str {
        &self.earlier.target.name
    }

    pub(super) fn arguments(&self, history: &History) -> Option<Value> {
        history.values.get(&self.call.scheduled.arguments)
    }

    /// Whether it has changed something that has not been undone.
    pub(super) fn is_in_effect(&self) -> bool {
        self.call.has_succeeded() && self.earlier.fate == Fate::Reused && self.earlier.may_change()
    }

    /// Whether it may have changed something, although it has not completed.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.earlier.fate == Fate::Repeated && self.earlier.may_change()
    }

    fn is_draft(&self) -> bool {
        self.name() == DRAFT_STEPS.0 && self.earlier.target.module.starts_with(INTERNAL)
    }
}

/// The moments at which the calls were made, or at which they ended.
pub(super) fn moments<'a>(
    items: impl IntoIterator<Item = &'a Item<'a>>,
    moment: impl Fn(&Item<'_>) -> usize,
) -> Earliest<'a> {
    items.into_iter().map(|it| (it.call.scheduled.path.as_str(), moment(it))).collect()
}

/// Plans the rerun of a run. `children` has the plans of its children, as far as they exist. The
/// calls named `from_step` run again, and so does what depends on them. An error says why not.
pub fn plan(
    original: Original<'_>,
    mut children: BTreeMap<CoordinationId, Inheritance>,
    from_step: Option<&str>,
) -> Result<Inheritance, String> {
    let (id, history) = (&original.request.id, History::of(original.log));
    if history.version.is_none() || history.is_too_new() {
        return Err("this release cannot read its history; start a new run instead".to_owned());
    }
    let inherited = original.request.inheritance().map_err(|error| error.to_string())?;
    let inherited = inherited.filter(|_| history.generation.is_none());
    if let Some(inherited) = inherited.as_ref().filter(|_| from_step.is_none())
        && history.calls.values().all(Call::is_reused)
        && !history.delivered_messages.contains(&super::script::resumption_id(original.request))
    {
        // This rerun ended before it had done anything.
        let mut messages = inherited.messages.clone();
        let received = history.inbox.iter();
        messages
            .extend(received.filter(|it| matches!(it.body, MessageBody::Value { .. })).cloned());
        return Ok(Inheritance { of: id.clone(), messages, ..inherited.clone() });
    }
    let mut items = items_of(original, &history, inherited.as_ref(), &mut children)?;
    keep_applied_drafts(&mut items);
    let error = history.abort_reason.as_ref().map_or(original.error, |_| "");
    let has_expired = failures::mark_fatal(&mut items, error);
    let interruption = interruption(original.log, &history, has_expired);
    failures::mark_cleanup(&mut items, interruption);
    failures::keep_handled(&mut items);
    let mut unused = unused_calls(&history, inherited.as_ref());
    if unused.iter().any(|it| it.may_change() && it.fate.keeps_key()) {
        // These may be the alternatives to the failures that this rerun has reused.
        let kept = items.iter_mut().filter(|it| it.call.is_reused() && !it.call.has_succeeded());
        kept.for_each(|it| it.earlier.keep_failure(unused.iter().any(EarlierCall::lasts)));
    }
    if let Some(name) = from_step {
        choose(name, &mut items, &mut unused)?;
    }
    spread(&mut items, &history, from_step);
    await_again(items.iter_mut().map(|it| &mut it.earlier).chain(&mut unused).collect());
    let mut plan = Inheritance {
        arguments: history.generation.as_ref().map(|it| it.arguments.clone()),
        seed: Some(own_seed(original.request, &history)),
        published: history
            .streams
            .carried()
            .map(|it| (it.stream.clone(), it.value.clone()))
            .collect(),
        stores: history.stores.clone(),
        ..Inheritance::empty(id.clone())
    };
    let mut messages: Vec<_> = history.messages().map(|(message, _)| Arc::clone(message)).collect();
    let mut early = received_early(&items, &history);
    if let Some(inherited) = inherited {
        (plan.arguments, plan.taken_ids) = (inherited.arguments, inherited.taken_ids);
        (plan.seed, plan.elsewhere) = (inherited.seed.or(plan.seed), inherited.elsewhere);
        // A rerun can receive these before it makes the calls that they respond to.
        for message in inherited.messages.iter().filter(|it| !is_resumption(it)) {
            early.remove(&message.id);
        }
        let missed = inherited.messages.into_iter().filter(|it| history.message(&it.id).is_none());
        messages.splice(..0, missed);
    }
    let is_chosen = |it: &&EarlierCall| Some(it.target.name.as_str()) == from_step;
    let own = items.iter().map(|it| &it.earlier);
    let fresh = own.filter(|it| it.fate.is_fresh_start() || is_chosen(it));
    let fresh_at = fresh.chain(unused.iter().filter(is_chosen)).map(|it| it.made_at).min();
    plan.choose_messages(messages, |it| {
        early.contains(&it.id) || fresh_at.is_none_or(|at| it.sent_at < at)
    });
    write_script(&mut plan, &mut items, &history, has_expired)?;
    plan.calls = items.into_iter().map(|it| it.earlier).chain(unused).collect();
    guard_questions(&mut plan.calls, &plan.messages);
    plan.free_ids(|it| it.fate != Fate::Reused);
    Ok(plan)
}

/// When the function received a cancellation, or the timer with which a wait has expired.
fn interruption(log: &RunLog, history: &History, has_expired: bool) -> Option<usize> {
    let entries = log.batches.iter().flat_map(|it| it.iter()).enumerate();
    let mut events = entries.filter_map(|(moment, entry)| match entry {
        Entry::Delivered { event, .. } => Some((moment, event)),
        _ => None,
    });
    let is_cancellation = |event: &Event| {
        let Event::Message(id) = event else { return false };
        matches!(history.message(id).map(|it| &it.body), Some(MessageBody::Cancel { .. }))
    };
    let found = if has_expired {
        events.filter(|it| *it.1 == Event::Time).last()
    } else {
        events.find(|it| is_cancellation(it.1))
    };
    found.map(|it| it.0)
}

fn own_seed(request: &CoordinationRequest, history: &History) -> Seed {
    let started = request.incarnation().unwrap_or_default();
    let number = started.saturating_add_unsigned(history.generation_number());
    Seed {
        run: request.id.clone(),
        number,
        began_at: history.began_at.or(Some(Timestamp(started))),
    }
}

/// The calls that a rerun has inherited, but has not reached. They may still be in effect.
fn unused_calls(history: &History, inherited: Option<&Inheritance>) -> Vec<EarlierCall> {
    let calls = inherited.iter().flat_map(|it| it.calls.iter().enumerate());
    let made = history.calls.values().map(|it| &it.scheduled);
    let made: BTreeSet<_> = made.map(|it| (&it.path, &it.target.name)).collect();
    // A call without an effect must not hide the one that has been made in its place.
    let is_replaced = |it: &EarlierCall| {
        matches!(it.fate, Fate::Rejected | Fate::Compensated)
            && it.child.is_none()
            && made.contains(&(&it.path, &it.target.name))
    };
    calls
        .filter(|(index, it)| !history.by_origin.contains_key(index) && !is_replaced(it))
        .map(|it| it.1.clone())
        .collect()
}

fn items_of<'a>(
    original: Original<'_>,
    history: &'a History,
    inherited: Option<&Inheritance>,
    children: &mut BTreeMap<CoordinationId, Inheritance>,
) -> Result<Vec<Item<'a>>, String> {
    let (mut made, mut ended, mut events) = (BTreeMap::new(), BTreeMap::new(), 0);
    let (mut last_event, mut last_timer) = (0, 0);
    let mut published = BTreeMap::<CallNumber, Vec<(Text, Value)>>::new();
    for (moment, entry) in original.log.batches.iter().flat_map(|it| it.iter()).enumerate() {
        match entry {
            Entry::Scheduled(it) => drop(made.insert(it.call, (moment, events, last_event))),
            Entry::Completed { call, completion: Completion::Stopped { .. }, .. } => {
                ended.insert(*call, (last_event, last_timer));
            }
            Entry::Completed { call, .. } | Entry::Delivered { event: Event::Result(call), .. } => {
                ended.insert(*call, (moment, 0));
            }
            Entry::Published(it) => {
                if let Some((call, ..)) = it.source {
                    published.entry(call).or_default().push((it.stream.clone(), it.value.clone()));
                }
            }
            _ => {}
        }
        if let Entry::Delivered { event, .. } = entry {
            (events, last_event) = (events + 1, moment);
            last_timer = if *event == Event::Time { moment } else { last_timer };
        }
    }
    let mut items = Vec::new();
    for (number, call) in &history.calls {
        let origin = call.scheduled.origin.as_deref();
        if origin.is_some_and(|it| it.index.is_none() && it.is_changed) {
            return Err(format!(
                "two calls of {}() may share an idempotency key, so it is unknown which of them \
                 is in effect; check that, and finish the work in a new run",
                call.scheduled.target.name
            ));
        }
        if call.scheduled.undoes.is_some() || origin.is_some_and(|it| it.index.is_none()) {
            continue;
        }
        let own_plan = child_id(&original.request.id, call).and_then(|id| children.remove(&id));
        let child = own_plan.or_else(|| inherited?.of_child(origin?));
        let mut earlier = earlier_call(&original.request.id, history, call, child)?;
        earlier.published = published.remove(number).unwrap_or_default();
        if let Some(replaced) = origin.and_then(|it| inherited?.calls.get(it.index?)) {
            earlier.former_digests = replaced.digests_in_effect();
            earlier.former_digests.retain(|it| *it != earlier.digest);
            if replaced.key == earlier.key {
                earlier.made_at = replaced.made_at;
            }
        }
        let undone = call.undone_by.and_then(|it| made.get(&it)).map(|it| it.0);
        let (made, events, cause) = made.get(number).copied().unwrap_or_default();
        let (ended, timer) = ended.get(number).copied().unwrap_or((usize::MAX, 0));
        let (ended, timed_out) = (ended.max(made), Some(timer).filter(|it| *it > made));
        items.push(Item {
            call,
            earlier,
            made,
            ended,
            timed_out,
            undone,
            is_fatal: false,
            cause,
            events,
        });
    }
    guard_repeated_steps(&mut items);
    Ok(items)
}

/// Judges a call by itself.
fn earlier_call(
    run: &CoordinationId,
    history: &History,
    call: &Call,
    mut child: Option<Inheritance>,
) -> Result<EarlierCall, String> {
    let (path, target) = (call.scheduled.path.clone(), Arc::clone(&call.scheduled.target));
    let missing = || {
        let name = &target.name;
        format!(
            "retention or an erasure has removed records of its call of {name}(); start a new run"
        )
    };
    let arguments = history.values.get(&call.scheduled.arguments).ok_or_else(missing)?;
    let completion = history.completion_of(call).ok_or_else(missing)?;
    let is_undone =
        call.undone_by.and_then(|it| history.calls.get(&it)).is_some_and(Call::has_succeeded);
    let inherited_key = call.scheduled.origin.as_ref().and_then(|it| it.key.clone());
    // A rejection says nothing about the earlier attempts with the key, in any run.
    let fate = match &completion {
        _ if is_undone => Fate::Compensated,
        Completion::Returned(_) => Fate::Reused,
        _ if child.is_none() && call.has_child => return Err(missing()),
        Completion::Raised { had_no_effect: true, .. }
            if call.attempts.failures == 0
                && !call.attempts.is_in_doubt
                && inherited_key.is_none() =>
        {
            Fate::Rejected
        }
        _ => Fate::Repeated,
    };
    // Nothing is known about what the earlier generations of a child have done.
    let is_opaque = target.kind == CallKind::Child
        && child.as_ref().map_or(fate == Fate::Reused, |it| it.arguments.is_some());
    let is_once = target.kind == CallKind::Transaction || target.is_pivot || is_opaque;
    let is_lasting = is_opaque || (fate == Fate::Reused && (is_once || target.is_compensable));
    let has_messages = child.as_ref().is_some_and(|it| it.has_message(Timestamp::default()));
    let has_changes = child.iter().flat_map(|it| &it.calls).any(EarlierCall::may_change);
    let if_changed = match fate {
        // The messages of a child may be responses to what it did with its arguments.
        _ if is_lasting || has_messages => IfChanged::Fail,
        Fate::Reused if has_changes || target.id.is_some() => IfChanged::Fail,
        _ if target.is_read_only || target.name == SETTLE => IfChanged::Ignore,
        Fate::Reused | Fate::Repeated => IfChanged::Replace,
        _ if child.is_some() => IfChanged::Replace,
        _ => IfChanged::Ignore,
    };
    if let Some(child) = child.as_mut().filter(|_| fate == Fate::Reused && !has_messages) {
        // Only a new message could make it run again with its results.
        child.invalidate();
    }
    let generation = history.generation_number();
    Ok(EarlierCall {
        digest: digest_of(&arguments),
        former_digests: Vec::new(),
        wording: None,
        key: inherited_key.unwrap_or_else(|| Key {
            run: run.clone(),
            generation,
            path: path.clone(),
        }),
        made_at: call.scheduled.at,
        fate,
        if_changed,
        completion: Some(completion),
        published: Vec::new(),
        is_lasting,
        is_abandoned: call.delivered_as.is_none() && !call.has_succeeded(),
        is_cleanup: false,
        may_differ: false,
        needs_script: false,
        child: child.map(Box::new),
        path,
        target,
    })
}

/// In a loop, a call with other arguments may be for another item, and must not get the key of a
/// step that is or may be in effect.
fn guard_repeated_steps(items: &mut [Item<'_>]) {
    let mut counts = BTreeMap::<&str, BTreeMap<&str, usize>>::new();
    for call in items.iter().map(|it| &it.call.scheduled) {
        *counts.entry(&call.target.name).or_default().entry(task_of(&call.path)).or_default() += 1;
    }
    for item in items {
        let tasks = &counts[item.call.scheduled.target.name.as_str()];
        let is_repeated = tasks[task_of(&item.earlier.path)] > 1;
        // Tasks that share a list of items may divide it differently.
        item.earlier.needs_script = item.earlier.is_positional()
            && !item.earlier.is_internal()
            && is_repeated
            && tasks.len() > 1;
        let is_unclear =
            item.earlier.needs_script || (is_repeated && !item.earlier.is_positional());
        let has_key = item.is_in_effect() || item.is_in_doubt();
        // A call in doubt in a task of its own keeps its key, since a fix usually corrects it.
        // So does a closure: an agent makes each of its successive requests in a new task.
        let is_parallel = tasks.len() > 1 && item.is_in_effect() && !item.earlier.is_closure();
        if (is_unclear || is_parallel) && has_key && item.earlier.target.kind == CallKind::Step {
            item.earlier.if_changed = IfChanged::Fail;
        }
    }
}

fn keep_applied_drafts(items: &mut [Item<'_>]) {
    let mut unapplied = Vec::new();
    for index in 0..items.len() {
        let item = &items[index];
        if item.is_draft() {
            unapplied.push(index);
        } else if item.name() == DRAFT_STEPS.1 && item.earlier.is_closure() && item.is_in_effect() {
            // The history does not say which of them it was.
            for draft in unapplied.drain(..) {
                (items[draft].earlier.fate, items[draft].earlier.is_lasting) = (Fate::Reused, true);
            }
        }
    }
}

/// Marks the calls that the operator wants to run again.
fn choose(name: &str, items: &mut [Item<'_>], unused: &mut [EarlierCall]) -> Result<(), String> {
    let first_unused = unused.iter().position(|it| it.target.name == name).unwrap_or(unused.len());
    unused[first_unused..]
        .iter_mut()
        .filter(|it| it.target.name != name)
        .for_each(EarlierCall::invalidate);
    let calls = items.iter_mut().map(|it| &mut it.earlier).chain(unused);
    let (chosen, others): (Vec<_>, Vec<_>) = calls.partition(|it| it.target.name == name);
    if chosen.is_empty() {
        let names: BTreeSet<_> = others.iter().map(|it| it.target.name.as_str()).collect();
        let names = names.into_iter().filter(|it| !it.starts_with(INTERNAL)).collect::<Vec<_>>();
        let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        return Err(format!("it has no step named '{name}' (its steps: {names})"));
    }
    for call in chosen {
        let is_step = call.target.kind == CallKind::Step && !call.target.is_pivot;
        let has_succeeded = call.has_returned();
        if call.is_lasting && !is_step && call.fate == Fate::Reused && has_succeeded {
            return Err(format!(
                "{name}() is still in effect, and never takes effect a second time; choose a later \
                 step, or start a new run"
            ));
        }
        if call.fate == Fate::Reused {
            call.is_lasting = false;
            call.fate = if has_succeeded { Fate::Chosen } else { Fate::Repeated };
        }
        call.invalidate();
    }
    Ok(())
}

/// The messages that the function had received before it made the first call that gets a new key.
fn received_early(items: &[Item<'_>], history: &History) -> BTreeSet<Text> {
    let fresh = items.iter().find(|it| it.earlier.fate.is_fresh_start());
    let events = history.events.iter().take(fresh.map_or(0, |it| it.events));
    let id_of =
        |event: &Event| if let Event::Message(id) = event { Some(id.clone()) } else { None };
    events.filter_map(|it| id_of(&it.0)).collect()
}

/// A message that is delivered again may be a response to a step before it, which must therefore
/// not run with other arguments.
fn guard_questions(calls: &mut [EarlierCall], messages: &[Arc<Message>]) {
    let latest = messages.iter().filter(|it| !is_resumption(it)).map(|it| it.sent_at).max();
    for call in calls.iter_mut().filter(|it| latest > Some(it.made_at)) {
        let may_have_asked = call.has_returned() || call.fate.keeps_key() && call.may_change();
        if call.target.kind == CallKind::Step && !call.is_internal() && may_have_asked {
            call.if_changed = IfChanged::Fail;
        }
    }
}

/// Chooses the events that the rerun can repeat.
fn write_script(
    plan: &mut Inheritance,
    items: &mut [Item<'_>],
    history: &History,
    has_expired: bool,
) -> Result<(), String> {
    let fresh = items.iter().find(|it| it.earlier.fate.is_fresh_start());
    // That call needs the present time and new random values for its arguments.
    let most = fresh.map_or(usize::MAX, |it| it.events.saturating_sub(1));
    let begins_fresh = fresh.is_some_and(|it| it.events == 0);
    let unfinished =
        items.iter().find(|it| it.earlier.fate != Fate::Reused && it.call.delivered_as.is_none());
    let expiry = history.events.iter().rposition(|it| has_expired && it.0 == Event::Time);
    let timers_until = unfinished.map(|it| it.events).into_iter().chain(expiry).min();
    let reused = items.iter().enumerate().filter(|(_, it)| it.earlier.fate == Fate::Reused);
    let calls: BTreeMap<_, _> = reused.map(|(index, it)| (it.call.scheduled.call, index)).collect();
    let kept: BTreeMap<_, _> =
        plan.messages.iter().enumerate().map(|(index, it)| (&it.id, index)).collect();
    let cues = history.events.iter().take(most).enumerate().map_while(|(position, (event, at))| {
        let cue = match event {
            Event::Result(call) => Cue::Call(*calls.get(call)?),
            Event::Message(id) => Cue::Message(*kept.get(id)?),
            // This may be the timeout that has ended a call, or the run.
            Event::Time if timers_until.is_none_or(|it| position < it) => Cue::Time,
            Event::Time | Event::FunctionEnded => return None,
        };
        Some((cue, *at))
    });
    plan.script = cues.collect();
    let length = plan.script.len();
    let next = history.events.get(length).filter(|it| length == most && it.0 == Event::Time);
    plan.script_end = next.map(|(_, at)| *at).unwrap_or_default();
    let has_time_of_original = plan.seed.as_ref().is_some_and(|it| it.began_at.is_some());
    let is_scripted = |it: &Item<'_>| it.events <= length && has_time_of_original && !begins_fresh;
    plan.keeps_seed = plan.seed.is_some() && needs_same_ids(items, history, is_scripted);
    if begins_fresh {
        let seed = plan.seed.take().filter(|_| plan.keeps_seed);
        plan.seed = seed.map(|it| Seed { began_at: None, ..it });
    }
    for item in items {
        let is_scripted = is_scripted(item);
        let is_new = |it: Value| has_time(&it) || !plan.keeps_seed && has_uuid(&it);
        item.earlier.may_differ =
            !is_scripted && item.is_in_effect() && item.arguments(history).is_some_and(is_new);
        let is_in_loop = item.earlier.if_changed == IfChanged::Fail && item.earlier.child.is_none();
        if is_scripted && is_in_loop && item.is_in_doubt() {
            // Only a fix can change its arguments, which makes it a call for another item.
            item.earlier.if_changed = IfChanged::Ignore;
        }
        item.earlier.needs_script |= is_scripted && item.earlier.is_positional();
        if item.is_draft() && item.earlier.fate == Fate::Reused && !is_scripted {
            return Err("it has a draft that is still in effect, after a call that would run \
                        again; start a new run instead"
                .to_owned());
        }
    }
    Ok(())
}

/// Whether a call that may be in effect needs the original's random ids after the script, and the
/// function would draw them in the same order, and give none of them to a call with a new key.
fn needs_same_ids(
    items: &[Item<'_>],
    history: &History,
    is_scripted: impl Fn(&Item<'_>) -> bool,
) -> bool {
    let has_id = |it: &Item<'_>| it.arguments(history).is_some_and(|it| has_uuid(&it));
    let is_obstacle = |it: &Item<'_>| match it.earlier.fate {
        _ if task_of(&it.earlier.path) != task_of(&items[0].earlier.path) || it.is_draft() => true,
        Fate::Reused => false,
        _ if !it.call.has_succeeded() && !it.is_fatal => true,
        fate => fate != Fate::Repeated && (it.earlier.is_closure() || has_id(it)),
    };
    items.iter().any(|it| (it.is_in_effect() || it.is_in_doubt()) && !is_scripted(it) && has_id(it))
        && !items.iter().any(is_obstacle)
}

/// Whether a message is the one that has ended the script of a rerun.
pub(super) fn is_resumption(message: &Message) -> bool {
    matches!(&message.body, MessageBody::Value { topic, .. } if topic == RESUMPTION_TOPIC)
}

impl EarlierCall {
    /// Whether only its position identifies it, because nothing is recorded about its arguments.
    pub(super) fn is_positional(&self) -> bool {
        self.is_closure() && self.digest == digest_of(&Value::Map(Vec::new()))
    }

    pub(super) fn is_internal(&self) -> bool {
        self.is_closure() && self.target.name.starts_with(INTERNAL)
    }

    /// Whether it can change the application's data.
    pub(super) fn may_change(&self) -> bool {
        !self.target.is_read_only && !self.is_internal()
    }

    /// The digests of all arguments with which it may have had an effect.
    fn digests_in_effect(&self) -> Vec<Text> {
        if !self.fate.keeps_key() {
            return Vec::new();
        }
        let own = (!effects_of(self, false).is_empty()).then_some(&self.digest);
        self.former_digests.iter().chain(own).cloned().collect()
    }

    /// Whether it has completed with a change that was not undone, but would run again.
    pub(super) fn is_dependent_change(&self) -> bool {
        self.fate == Fate::Dependent && self.may_change()
    }

    /// Whether it, or a call of the child that it has started, is in effect whatever precedes it.
    pub(super) fn lasts(&self) -> bool {
        self.is_lasting || self.child.as_ref().is_some_and(|it| it.calls.iter().any(Self::lasts))
    }

    /// Reuses its failure, because the function may have done something else instead.
    pub(super) fn keep_failure(&mut self, is_lasting: bool) {
        (self.fate, self.is_lasting) = (Fate::Reused, self.is_lasting || is_lasting);
        if self.may_change() {
            self.if_changed = IfChanged::Fail;
        }
    }

    /// Notes that a call before this one no longer holds.
    pub(super) fn invalidate(&mut self) {
        if self.is_lasting {
            return;
        }
        // The alternative to a failure has not been undone, so the call must not be made.
        if self.fate != Fate::Reused || self.has_returned() {
            self.fate = if self.fate == Fate::Reused { Fate::Dependent } else { self.fate };
            (self.completion, self.published) = (None, Vec::new());
        }
        let Some(child) = &mut self.child else {
            if self.fate != Fate::Reused {
                self.if_changed = IfChanged::Ignore;
            }
            return;
        };
        child.invalidate();
        if self.fate != Fate::Reused {
            self.if_changed = IfChanged::Replace;
        }
    }
}

impl Inheritance {
    /// Keeps the messages that are delivered again, and the topics of the others.
    fn choose_messages(&mut self, all: Vec<Arc<Message>>, is_kept: impl Fn(&Message) -> bool) {
        for message in all {
            let MessageBody::Value { topic, .. } = &message.body else { continue };
            if is_kept(&message) {
                self.messages.push(message);
            } else {
                self.dropped_topics.push(topic.clone());
            }
        }
    }

    /// An inheritance without results.
    pub(super) fn empty(of: CoordinationId) -> Self {
        Self {
            of,
            arguments: None,
            seed: None,
            script: Vec::new(),
            script_end: Timestamp::default(),
            keeps_seed: false,
            calls: Vec::new(),
            elsewhere: Vec::new(),
            messages: Vec::new(),
            dropped_topics: Vec::new(),
            published: Vec::new(),
            taken_ids: Vec::new(),
            stores: Vec::new(),
        }
    }
}
