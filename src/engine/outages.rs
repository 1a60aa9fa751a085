//! Repeats calls to a store soon after its outage.
//!
//! A state machine waits longer after each try, up to half a minute, so that a store that does not
//! answer is not flooded. Meanwhile other coordinations need the locks that it holds. So one of the
//! coordinations that wait for a store calls it again twice a second. Each answer lets two more
//! call it: all have done so soon after the store's return, and never all at once.
//!
//! Invariant: a coordination whose call is never answered calls again only in its turn, however
//! many answers others get.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use crate::base::reply::Reply;
use crate::model::ids::StoreName;
use crate::model::outcome::{Acknowledgement, Vote};
use crate::model::step::StepAnswer;
use crate::model::step::TransientCause::{ConnectionLost, Paused, Unreachable};
use crate::model::time::Timestamp;
use crate::protocol::Input;

use super::Coordinator;
use super::core::{Core, Message};
use super::drive::EngineState;
use super::error::EngineError;
use super::table::SlotKey;

/// How often a store that does not answer is called.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// How many coordinations call again after one has received its answer.
const RELEASED_BY_ANSWER: usize = 2;

/// How long an outage is listed after its last error if nothing waits for the store, because then
/// nobody notices its end.
const LISTED_FOR: Duration = Duration::from_secs(60);

/// A store that does not answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outage {
    /// The store.
    pub store: StoreName,
    /// When the first call since the last answer failed.
    pub since: Timestamp,
    /// The latest error.
    pub message: String,
    /// How many coordinations of this process wait for it.
    pub waiting: usize,
}

/// The coordinations that wait for each store.
#[derive(Default)]
pub(super) struct Outages(BTreeMap<StoreName, StoreWaiters>);

#[derive(Default)]
struct StoreWaiters {
    /// Those whose last call got no answer.
    unanswered: BTreeSet<SlotKey>,
    /// Those that are calling again.
    calling: BTreeSet<SlotKey>,
    /// The last one that has called again. The next one is behind it.
    last: Option<SlotKey>,
    probed_at: Timestamp,
    outage: Option<OutagePeriod>,
}

/// The time in which a store has not answered anybody.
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

    /// Returns whether the coordination had waited for this store.
    fn answered(&mut self, store: &StoreName, key: SlotKey) -> bool {
        let Some(waiting) = self.0.get_mut(store) else { return false };
        waiting.outage = None;
        waiting.calling.remove(&key) || waiting.unanswered.remove(&key)
    }

    /// Removes a coordination that has ended.
    pub(super) fn forget(&mut self, key: SlotKey) {
        self.0.retain(|_, waiting| {
            waiting.calling.remove(&key);
            waiting.unanswered.remove(&key);
            waiting.outage.is_some() || !waiting.is_empty()
        });
    }

    /// Removes outages of stores that nobody has called for a while.
    fn expire(&mut self, now: Timestamp) {
        let is_recent = |outage: &OutagePeriod| now.since(outage.last_error_at) < LISTED_FOR;
        self.0.retain(|_, waiting| {
            !waiting.is_empty() || waiting.outage.as_ref().is_some_and(is_recent)
        });
    }

    /// Lists the stores that do not answer.
    pub(super) fn list(&self) -> Vec<Outage> {
        let outages = self.0.iter().filter_map(|(store, waiting)| {
            let outage = waiting.outage.as_ref()?;
            let waiting = waiting.unanswered.len() + waiting.calling.len();
            let (since, message) = (outage.since, outage.message.clone());
            Some(Outage { store: store.clone(), since, message, waiting })
        });
        outages.collect()
    }

    fn next(&mut self, store: &StoreName) -> Option<SlotKey> {
        self.0.get_mut(store)?.next()
    }

    /// The stores that are due for another call.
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

impl EngineState {
    /// Passes an input to a state machine. A store's answer also shows whether the store can be
    /// reached.
    pub(super) fn machine_input(&mut self, core: &Core, key: SlotKey, input: Input) {
        let change = self.outage_change(key, &input);
        self.step(core, key, input);
        match change {
            Some((store, Some(message))) => {
                self.outages.unanswered(store, key, core.clock.now(), message);
                // The step may have ended the coordination, which then waits for nothing.
                if self.table.get_mut(key).is_none() {
                    self.outages.forget(key);
                }
            }
            // Also if the step has ended the coordination.
            Some((store, None)) => self.retry_calls(core, &store, RELEASED_BY_ANSWER),
            _ => {}
        }
    }

    /// Returns the store that did not answer, with the error; or the store that has answered a
    /// coordination that had waited for it, without an error.
    fn outage_change(
        &mut self,
        key: SlotKey,
        input: &Input,
    ) -> Option<(StoreName, Option<String>)> {
        let error = match input {
            Input::Acknowledged { answer: Acknowledgement::Unknown { message }, .. }
            | Input::StepAnswered {
                answer:
                    StepAnswer::Transient { message, cause: Unreachable | Paused | ConnectionLost },
                ..
            } => Some(message),
            Input::Voted { vote: Vote::Unreachable { reason }, .. } => Some(reason),
            // The store may or may not be in an outage.
            Input::Voted { vote: Vote::Unknown { .. }, .. } => return None,
            Input::Acknowledged { .. } | Input::StepAnswered { .. } | Input::Voted { .. } => None,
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
            _ => return None,
        };
        let store = store.clone();
        let is_back = error.is_none() && self.outages.answered(&store, key);
        (error.is_some() || is_back).then(|| (store, error.cloned()))
    }

    /// Calls each store that does not answer, through one of the coordinations that wait for it.
    pub(super) fn probe_stores(&mut self, core: &Core) {
        let now = core.clock.now();
        self.outages.expire(now);
        for store in self.outages.due(now) {
            self.retry_calls(core, &store, 1);
        }
    }

    /// Lets some of the coordinations that wait for a store call it now.
    fn retry_calls(&mut self, core: &Core, store: &StoreName, count: usize) {
        let now = core.clock.now();
        let mut left = count;
        while left > 0
            && let Some(key) = self.outages.next(store)
        {
            // One that has called by itself in the meantime is skipped.
            let hastened = |entry: &mut super::table::Entry| entry.machine.retry_now(now, store);
            if self.table.get_mut(key).is_some_and(hastened) {
                self.step(core, key, Input::TimeReached);
                left -= 1;
            }
        }
    }
}

impl Coordinator {
    /// Lists the stores that did not answer their last call.
    pub fn outages(&self, reply: Reply<Result<Vec<Outage>, EngineError>>) {
        self.core.post(Message::ListOutages(reply));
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
