//! Retries calls to a store promptly once its outage is over.
//!
//! A state machine backs off for up to 30 seconds, to avoid flooding an unresponsive store. During
//! that time, other coordinations may need the locks that it holds. One of the coordinations
//! waiting for a store therefore probes it twice a second. Each response lets two more retry, so
//! all have retried soon after the store returns, without a thundering herd. The more steps
//! are waiting, the longer each waits otherwise (`protocol::retry::shared_delay`).
//!
//! Invariant: a coordination whose calls never get a response retries only in its turn, however
//! many responses the others get.
//!
//! Work whose recovery no other caller would notice is probed once a second
//! (`Backoff::for_probes`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use crate::base::waits::{RETRIED, Waits};
use crate::model::ids::StoreName;
use crate::model::outcome::{Acknowledgement, Vote};
use crate::model::step::StepAnswer;
use crate::model::step::TransientCause::{ConnectionLost, Paused, Unreachable};
use crate::model::time::Timestamp;
use crate::protocol::Input;
use crate::protocol::workflow::RunInput;

use crate::engine::Coordinator;
use crate::engine::core::Core;
use crate::engine::drive::EngineState;
use crate::engine::error::EngineReply;
use crate::engine::table::{Entry, SlotKey};

/// How often an unresponsive store is probed.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// The number of coordinations that retry each time one receives a response.
pub(crate) const RETRIES_PER_RESPONSE: usize = 2;

/// How long an outage stays listed after its last error if nothing is waiting for the store. In
/// that case nothing would detect its end.
const OUTAGE_RETENTION: Duration = Duration::from_secs(60);

/// An unresponsive store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outage {
    /// The store.
    pub store: StoreName,
    /// The time of the first failed call since the last response.
    pub since: Timestamp,
    /// The latest error.
    pub message: String,
    /// The number of this process's coordinations that are waiting for the store.
    pub waiting: usize,
    /// The replaced store because of which this one was not called, if that is the error.
    pub replaced: Option<Replaced>,
}

/// A store that is not the one with which a coordination began.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("store '{store}' {cause}; {remedy}")]
pub struct Replaced {
    /// Its name.
    pub store: StoreName,
    /// What has happened to it.
    pub cause: String,
    /// What an operator can do.
    pub remedy: &'static str,
}

/// The coordinations that are waiting for each store.
#[derive(Default)]
pub(crate) struct Outages(BTreeMap<StoreName, StoreWaiters>);

#[derive(Default)]
struct StoreWaiters {
    /// The coordinations whose last call got no response.
    unanswered: BTreeSet<SlotKey>,
    /// The coordinations that are currently retrying.
    calling: BTreeSet<SlotKey>,
    /// The coordination that retried last. Retries continue round-robin after it.
    last: Option<SlotKey>,
    probed_at: Timestamp,
    outage: Option<OutagePeriod>,
    /// See [`Outage::replaced`].
    replaced: Option<Replaced>,
}

/// A period during which a store has not responded to any call.
struct OutagePeriod {
    since: Timestamp,
    last_error_at: Timestamp,
    /// The latest error.
    message: String,
}

impl StoreWaiters {
    fn is_empty(&self) -> bool {
        self.calling.is_empty() && self.unanswered.is_empty()
    }

    fn next(&mut self) -> Option<SlotKey> {
        let behind = |last| self.unanswered.range((Excluded(last), Unbounded)).next();
        let next = *self.last.and_then(behind).or_else(|| self.unanswered.first())?;
        self.unanswered.remove(&next);
        self.calling.insert(next);
        self.last = Some(next);
        Some(next)
    }
}

impl Outages {
    fn unanswered(&mut self, store: StoreName, key: SlotKey, now: Timestamp, message: String) {
        let first = || StoreWaiters { probed_at: now, ..StoreWaiters::default() };
        let waiting = self.0.entry(store).or_insert_with(first);
        let since = waiting.outage.as_ref().map_or(now, |outage| outage.since);
        waiting.outage = Some(OutagePeriod { since, last_error_at: now, message });
        waiting.calling.remove(&key);
        waiting.unanswered.insert(key);
    }

    /// Records a response. Returns whether the coordination had been waiting for this store.
    fn answered(&mut self, store: &StoreName, key: SlotKey) -> bool {
        let Some(waiting) = self.0.get_mut(store) else { return false };
        waiting.outage = None;
        waiting.calling.remove(&key) || waiting.unanswered.remove(&key)
    }

    /// Whether any store may be unresponsive.
    pub(crate) fn has_any(&self) -> bool {
        !self.0.is_empty()
    }

    /// Whether this store did not respond to its last call.
    pub(crate) fn has(&self, store: &StoreName) -> bool {
        self.0.get(store).is_some_and(|waiting| waiting.outage.is_some())
    }

    /// Removes a finished coordination.
    pub(crate) fn forget(&mut self, key: SlotKey) {
        self.0.retain(|_, waiting| {
            waiting.calling.remove(&key);
            waiting.unanswered.remove(&key);
            waiting.outage.is_some() || !waiting.is_empty()
        });
    }

    /// Removes the outages of stores that have not been called recently.
    fn expire(&mut self, now: Timestamp) {
        let is_recent = |outage: &OutagePeriod| now.since(outage.last_error_at) < OUTAGE_RETENTION;
        self.0.retain(|_, waiting| {
            !waiting.is_empty() || waiting.outage.as_ref().is_some_and(is_recent)
        });
    }

    /// Lists the unresponsive stores.
    pub(crate) fn list(&self) -> Vec<Outage> {
        let outages = self.0.iter().filter_map(|(store, waiting)| {
            let outage = waiting.outage.as_ref()?;
            let replaced = waiting.replaced.clone();
            let waiting = waiting.unanswered.len() + waiting.calling.len();
            let (since, message) = (outage.since, outage.message.clone());
            Some(Outage { store: store.clone(), since, message, waiting, replaced })
        });
        outages.collect()
    }

    fn next(&mut self, store: &StoreName) -> Option<SlotKey> {
        self.0.get_mut(store)?.next()
    }

    /// The stores that are due for another probe.
    fn due(&mut self, now: Timestamp) -> Vec<StoreName> {
        let is_due = |waiting: &StoreWaiters| now.since(waiting.probed_at) >= PROBE_INTERVAL;
        let due = self.0.iter_mut().filter(|(_, waiting)| is_due(waiting));
        due.map(|(store, waiting)| {
            waiting.probed_at = now;
            store.clone()
        })
        .collect()
    }
}

fn subject_of(store: &StoreName) -> String {
    format!("the work of store '{store}'")
}

impl EngineState {
    /// Passes an input to a state machine. A store's response also reveals whether the store is
    /// reachable.
    pub(crate) fn machine_input(&mut self, core: &Core, key: SlotKey, input: Input) {
        if let Input::Run(RunInput::Answered(call, answer)) = input {
            return self.task_answered(core, (key, call), answer);
        }
        let step = if let Input::StepAnswered { step, .. } = &input { Some(*step) } else { None };
        let change = self.outage_change(key, &input);
        let replaced = change.as_ref().and_then(|(store, _)| {
            let entry = self.table.get(key)?;
            // An abort is sent even to a replaced store.
            let is_abort =
                matches!(input, Input::Acknowledged { .. }) && entry.machine.is_aborting();
            core.replaced_store(entry, store).filter(|_| !is_abort)
        });
        self.step(core, key, input);
        match change {
            Some((store, Some(message))) => {
                core.store_waits.note(&subject_of(&store), &message, RETRIED, OUTAGE_RETENTION / 4);
                self.outages.unanswered(store.clone(), key, core.clock.now(), message);
                let waiters = self.outages.0.entry(store).or_default();
                waiters.replaced = replaced;
                let waiting = waiters.unanswered.len() + waiters.calling.len();
                match (self.table.get_mut(key), step) {
                    // The step has finished the coordination, which is no longer waiting.
                    (None, _) => self.outages.forget(key),
                    (Some(entry), Some(step)) => {
                        entry.machine.postpone_retry(core.clock.now(), step, waiting);
                    }
                    (Some(_), None) => {}
                }
            }
            // Do this even if the step finished the coordination.
            Some((store, None)) => {
                core.store_waits.clear(&subject_of(&store));
                let now = core.clock.now();
                let retry = |entry: &mut Entry| entry.machine.retry_now(now, &store);
                // The coordination may have other steps that are waiting.
                if step.is_some() && self.table.get_mut(key).is_some_and(retry) {
                    self.step(core, key, Input::TimeReached);
                }
                self.retry_calls(core, &store, RETRIES_PER_RESPONSE, retry);
            }
            _ => {}
        }
    }

    /// Returns a store that did not respond, together with the error, or a store that responded to
    /// a waiting coordination, without an error.
    fn outage_change(
        &mut self,
        key: SlotKey,
        input: &Input,
    ) -> Option<(StoreName, Option<String>)> {
        let error = match input {
            Input::Acknowledged { answer: Acknowledgement::Unknown { message }, .. } => {
                Some(message)
            }
            Input::StepAnswered { answer, .. } => match answer.plain() {
                StepAnswer::Transient { message, cause: Unreachable | Paused | ConnectionLost } => {
                    Some(&message.text)
                }
                _ => None,
            },
            Input::Voted { vote: Vote::Unreachable { reason }, .. }
            | Input::ProposalRefused { vote: Vote::Unreachable { reason } } => Some(&reason.text),
            // This does not reveal whether the store has an outage.
            Input::Voted { vote: Vote::Unknown { .. }, .. } => return None,
            Input::Acknowledged { .. }
            | Input::Voted { .. }
            | Input::ProposalRefused { .. }
            | Input::Proposed { taken: true } => None,
            _ => return None,
        };
        if error.is_none() && self.outages.0.is_empty() {
            return None;
        }
        let request = self.table.get_mut(key)?.machine.request();
        let store = match input {
            Input::Acknowledged { participant, .. } | Input::Voted { participant, .. } => {
                request.stores.get(*participant)?
            }
            Input::StepAnswered { step, .. } => &request.operations.get(*step)?.store,
            _ => request.stores.get(request.last_resource()?)?,
        };
        let store = store.clone();
        let is_back = error.is_none() && self.outages.answered(&store, key);
        (error.is_some() || is_back).then(|| (store, error.cloned()))
    }

    /// Probes each unresponsive store through one of the coordinations that are waiting for it.
    pub(crate) fn probe_stores(&mut self, core: &Core) {
        let now = core.clock.now();
        self.outages.expire(now);
        for store in self.outages.due(now) {
            self.retry_calls(core, &store, 1, |entry| entry.machine.probe(now, &store));
        }
    }

    /// Makes some of the coordinations that are waiting for a store retry now. `hasten` returns
    /// false for one that has already retried on its own timer.
    fn retry_calls(
        &mut self,
        core: &Core,
        store: &StoreName,
        count: usize,
        hasten: impl Fn(&mut Entry) -> bool,
    ) {
        let mut left = count;
        while left > 0
            && let Some(key) = self.outages.next(store)
        {
            if self.table.get_mut(key).is_some_and(&hasten) {
                self.step(core, key, Input::TimeReached);
                left -= 1;
            }
        }
    }
}

impl Coordinator {
    /// The work of this process that cannot proceed.
    pub fn waits(&self) -> Arc<Waits> {
        Arc::clone(&self.core.waits)
    }

    /// Lists the stores that did not respond to their last call.
    pub fn outages(&self, reply: EngineReply<Vec<Outage>>) {
        self.core.post_request(reply, |state, _, reply| reply.send(Ok(state.outages.list())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_that_waits_has_its_turn_and_one_without_an_answer_holds_up_nobody() {
        let keys: Vec<_> = (1..=3).map(SlotKey::from_token).collect();
        let store = StoreName::new("cache").unwrap();
        let mut outages = Outages::default();
        for key in &keys {
            outages.unanswered(store.clone(), *key, Timestamp(0), "away".to_owned());
        }
        assert_eq!(outages.due(Timestamp(0)), []);
        for key in [0, 1, 2, 0, 1] {
            assert_eq!(outages.next(&store), Some(keys[key]));
            outages.unanswered(store.clone(), keys[key], Timestamp(1), "still away".to_owned());
        }
        let expected = Outage {
            store: store.clone(),
            since: Timestamp(0),
            message: "still away".to_owned(),
            waiting: 3,
            replaced: None,
        };
        assert_eq!(outages.list(), [expected]);
        assert!(outages.answered(&store, keys[2]) && !outages.answered(&store, keys[2]));
        assert_eq!(outages.list(), []);
        assert_eq!([outages.next(&store), outages.next(&store)], [Some(keys[0]), Some(keys[1])]);
        assert_eq!(outages.next(&store), None);
        for key in keys {
            outages.forget(key);
        }
        assert!(outages.0.is_empty());
    }
}
