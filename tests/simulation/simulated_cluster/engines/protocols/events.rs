//! A store that applies events, and the invariants of event sourcing.

use std::collections::BTreeSet;

use super::super::checks::{Verdict, ensure};
use super::super::work::STORES;
use super::model::{Model, Protocol};
use super::rows;
use super::steps::{done, failed, transient, unknown};
use crate::model::ids::InstanceId;
use crate::model::request::CoordinationRequest;
use crate::model::step::{StepAnswer, TransientCause};
use crate::model::stream::StreamEvent;
use crate::model::value::Value;

/// The events that a store has applied.
#[derive(Default)]
pub(super) struct View {
    ever: BTreeSet<u64>,
    /// The events up to this position have been applied since the last rebuild.
    reached: u64,
    generation: u64,
}

impl Model {
    pub(super) fn apply_event(&self, store: &'static str, position: u64) -> StepAnswer {
        if self.draw() < self.transient {
            return transient(TransientCause::Conflict);
        }
        let drawn = self.draw();
        match drawn {
            0..6 => return failed(drawn > 0),
            6..10 => return unknown(),
            _ => {}
        }
        let mut state = self.state();
        let view = state.views.entry(store).or_default();
        view.ever.insert(position);
        view.reached += u64::from(position == view.reached + 1);
        if drawn < 14 { unknown() } else { done() }
    }

    /// Checks a call at the moment when the engine makes it.
    pub(super) fn check_event(&self, store: &'static str, at: u64, from: &InstanceId) -> Verdict {
        let leader = self.journals[0].leader();
        let row = leader.replica.projections().find(|row| row.store.as_str() == store);
        let may_run = row.is_some_and(|row| row.owner.as_ref() == Some(from))
            || leader.ended_sessions.contains(from);
        ensure(may_run, "a live process runs a projection that it does not own")?;
        let mut state = self.state();
        let has_earlier = at == 1 || state.views.entry(store).or_default().ever.contains(&(at - 1));
        ensure(has_earlier, "an event is delivered before the previous one is applied")
    }

    /// Checks the saved positions and the coordinations that have just finished.
    pub(super) fn check_projections(&self) -> Verdict {
        let (leader, mut state) = (self.journals[0].leader(), self.state());
        for row in leader.replica.projections() {
            let store = STORES.into_iter().find(|it| *it == row.store.as_str()).unwrap();
            let view = state.views.entry(store).or_default();
            if view.generation != row.generation {
                (view.generation, view.reached) = (row.generation, view.reached.min(row.position));
            }
            ensure(row.position <= view.reached, "a saved position is ahead of its store")?;
        }
        for id in state.unended.clone() {
            let Some(row) = leader.replica.coordination(&id) else { continue };
            if rows::outcome(&row).is_none() {
                continue;
            }
            state.unended.remove(&id);
            let through = row.events_through.unwrap_or_default();
            for store in &row.request.stores {
                let view = state.views.get(store.as_str());
                let has_events = view.is_some_and(|view| view.ever.contains(&through));
                ensure(has_events, "a coordination has finished before a store has its events")?;
            }
        }
        Ok(())
    }

    pub(super) fn lagging_projection(&self) -> Option<String> {
        let (last, state) = (self.journals[0].leader().replica.last_event(), self.state());
        let reached = |store: &str| state.views.get(store).map_or(0, |view| view.reached);
        let lags = |store: &&str| self.protocol == Protocol::Events && reached(store) < last;
        let store = STORES.into_iter().find(lags)?;
        Some(format!("'{store}' has {} of {last} events", reached(store)))
    }

    /// A request's events are appended together or not at all, at the versions that it expects.
    pub(super) fn check_events_of(&self, request: &CoordinationRequest) -> Verdict {
        let all = self.journals[0].leader().replica.events_after(0, 10_000);
        let own: Vec<&StreamEvent> =
            all.iter().filter(|it| it.coordination == request.id).collect();
        let count = self.row(&request.id).map_or(0, |_| request.operations.len());
        let is_together = own.windows(2).all(|pair| pair[0].position + 1 == pair[1].position);
        ensure(own.len() == count && is_together, "the events of a request are torn")?;
        for (index, (event, operation)) in own.iter().zip(&request.operations).enumerate() {
            let is_before =
                |it: &&StreamEvent| it.stream == event.stream && it.position < event.position;
            let before = all.iter().filter(is_before).count() as u64;
            ensure(event.version == before + 1, "a stream has a gap")?;
            let is_first = own[..index].iter().all(|it| it.stream != event.stream);
            let expected = operation.body.get("expected_version").and_then(Value::as_int);
            let is_expected = expected.is_none_or(|it| it.cast_unsigned() == before);
            ensure(!is_first || is_expected, "an event was appended at an unexpected version")?;
        }
        Ok(())
    }
}
