//! The task that delivers the journal's events to one store.
//!
//! Invariants: the saved position is never ahead of what the store has acknowledged, so a crash may
//! repeat an event but never skips one. Nothing is written under a stale generation.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::Instant;

use crate::base::failpoint;
use crate::base::reply::answer_of;
use crate::base::sync::lock;
use crate::base::waits::{RETRIED, UNTIL_RETRY, Waits};
use crate::journal::streams::{ParkedProjection, Projection, Streams};
use crate::journal::{Journal, JournalError};
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::step::StepAnswer;
use crate::model::stream::StreamEvent;
use crate::participants::Participant;
use crate::protocol::event_sourcing::{EventDelivery, NextDelivery};
use crate::protocol::retry::Backoff;

use super::super::core::Core;
use super::calls::Callee;
use super::handle::PREFIX;
use super::unsaved::Unsaved;
use super::{STOPPED, Signals, applied_through};

/// The number of events read per query.
const PAGE: usize = 256;
/// How often the position is saved while more events are pending. A service that starts later
/// repeats the events after the saved position.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// How long after a poll the events that nobody waits for gather for the next one. A poll costs the
/// journal more than an append.
const GATHER_INTERVAL: Duration = Duration::from_millis(10);
const CLAIM_INTERVAL: Duration = Duration::from_secs(1);
/// How often a paused store's projection checks whether it may continue.
const PAUSE_INTERVAL: Duration = Duration::from_millis(500);

/// The task's state.
pub(super) struct Projector {
    core: Weak<Core>,
    signals: Arc<Signals>,
    waits: Arc<Waits>,
    journal: Arc<dyn Journal>,
    store: StoreName,
    callee: Arc<Callee>,
    attempts_max: u32,
    backoff: Backoff,
    /// The projection while this process owns it, with the position that the store has
    /// acknowledged.
    owned: Option<Projection>,
    /// Whether another process ran the projection at the last poll.
    is_elsewhere: bool,
    /// The most recently saved position.
    written: u64,
    /// Set from a call of the store until the position is saved.
    unsaved: Option<Unsaved>,
    write_at: Instant,
    claim_at: Instant,
}

impl Projector {
    pub(super) fn new(
        core: &Arc<Core>,
        store: StoreName,
        participant: Arc<dyn Participant>,
    ) -> Self {
        let options = &core.ports.options;
        let timeout = options.commit_timeout;
        Self {
            core: Arc::downgrade(core),
            signals: Arc::clone(&core.signals),
            waits: Arc::clone(&core.waits),
            journal: Arc::clone(&core.ports.journal),
            store: store.clone(),
            callee: Arc::new(Callee { core: Arc::downgrade(core), store, participant, timeout }),
            attempts_max: options.projection_attempts_max.max(1),
            backoff: options.backoff(0),
            owned: None,
            is_elsewhere: false,
            written: 0,
            unsaved: None,
            write_at: Instant::now(),
            claim_at: Instant::now(),
        }
    }

    /// Applies events until the engine is closed.
    pub(super) async fn run(mut self) {
        loop {
            let signals = Arc::clone(&self.signals);
            let (woken, moved) = (signals.appended.notified(), signals.moved_elsewhere.notified());
            let awaited = signals.awaited.notified();
            tokio::pin!(woken, moved, awaited);
            // Register before reading the journal, so that no signal is missed.
            woken.as_mut().enable();
            moved.as_mut().enable();
            awaited.as_mut().enable();
            let gathered_at = Instant::now() + GATHER_INTERVAL;
            if !self.is_running() {
                return;
            }
            match self.poll().await {
                Ok(true) => continue,
                Ok(false) => {}
                Err(JournalError::Closed) => return,
                Err(error) => {
                    tracing::warn!(
                        store = %self.store,
                        %error,
                        "the store's projection is stalled; retrying"
                    );
                }
            }
            tokio::select! {
                biased;
                () = woken, if !self.is_elsewhere => {
                    // The timeout is the usual case.
                    let _ = tokio::time::timeout_at(gathered_at, awaited).await;
                }
                () = moved, if self.is_elsewhere => {}
                () = tokio::time::sleep(signals.max_wait()) => {}
            }
        }
    }

    fn is_running(&self) -> bool {
        self.core.upgrade().is_some_and(|core| !core.is_stopped())
    }

    fn streams(&self) -> Result<&dyn Streams, JournalError> {
        self.journal.streams().ok_or(JournalError::Closed)
    }

    /// Claims the projection if possible and applies the next events. Returns true if there may be
    /// more.
    async fn poll(&mut self) -> Result<bool, JournalError> {
        let streams = self.streams()?;
        let rows = answer_of(|reply| streams.projections(reply));
        let row = rows.await?.into_iter().find(|row| row.store == self.store);
        self.is_elsewhere = !self.is_owner(row).await?;
        if self.is_elsewhere {
            return Ok(false);
        }
        let Some(projection) = &self.owned else { return Ok(false) };
        if projection.parked.is_some() {
            return Ok(false);
        }
        if projection.position == STOPPED {
            return self.confirm_stop().await.map(|()| false);
        }
        let streams = self.streams()?;
        let events = answer_of(|reply| streams.read_all(projection.position, PAGE, reply)).await?;
        let is_full = events.len() == PAGE;
        self.apply_all(events).await?;
        Ok(is_full)
    }

    /// Updates the local copy of the projection from the journal's row, and claims the projection
    /// if it is free.
    async fn is_owner(&mut self, row: Option<Projection>) -> Result<bool, JournalError> {
        let instance = self.journal.instance();
        match row {
            Some(row) if row.owner.as_ref() == Some(instance) => {
                let is_same = self.owned.as_ref().is_some_and(|owned| {
                    owned.generation == row.generation && owned.parked == row.parked
                });
                if !is_same {
                    self.adopt(row);
                }
                return Ok(true);
            }
            Some(row) => {
                self.owned = None;
                self.signals.set_parked(&self.store, false);
                self.report(&row);
            }
            None => {}
        }
        if Instant::now() < self.claim_at {
            return Ok(false);
        }
        self.claim_at = Instant::now() + CLAIM_INTERVAL;
        let (streams, store) = (self.streams()?, self.store.clone());
        let claimed = answer_of(|reply| streams.claim_projection(store, reply)).await?;
        let is_owner = claimed.is_some();
        if let Some(row) = claimed {
            tracing::info!(
                store = %row.store,
                position = row.position,
                "this process now runs the store's projection"
            );
            self.adopt(row);
        }
        Ok(is_owner)
    }

    fn adopt(&mut self, row: Projection) {
        self.signals.set_parked(&self.store, row.parked.is_some());
        self.written = row.position;
        self.report(&row);
        self.owned = Some(row);
    }

    /// Reports a projection's progress to the coordinations that are waiting for it.
    fn report(&self, at: &Projection) {
        let (store, position) = (at.store.clone(), applied_through(at));
        let is_parked = at.parked.is_some();
        if let Some(core) = self.core.upgrade() {
            core.post_work(move |state, core| {
                state.store_reached(core, store, position, is_parked);
            });
        }
    }

    /// Parks a projection that a rebuild has stopped, once its store has forgotten its position.
    async fn confirm_stop(&mut self) -> Result<(), JournalError> {
        let rewound = answer_of(|reply| self.callee.participant.rewind_projection(reply)).await;
        if let Err(error) = rewound {
            lock(&self.signals.errors).insert(self.store.clone(), error.to_string());
            return Ok(());
        }
        lock(&self.signals.errors).remove(&self.store);
        let (Some(core), Some(projection)) = (self.core.upgrade(), &mut self.owned) else {
            return Ok(());
        };
        projection.parked = Some(ParkedProjection {
            position: 0,
            coordination: CoordinationId::new("unanimity.rebuild").expect("this is a valid id"),
            kind: "rebuild".to_owned(),
            attempts: 0,
            message: "a rebuild has stopped the projection, and its clear has not returned; if \
                that rebuild has failed or its process has died, call rebuild_projection again"
                .to_owned(),
            at: core.clock.now(),
        });
        self.write().await?;
        self.owned.iter().for_each(|parked| self.report(parked));
        self.signals.set_parked(&self.store, self.owned.is_some());
        Ok(())
    }

    /// Whether a store that reads the earlier events itself has applied a page in one call. If not,
    /// single calls find the event that fails.
    async fn has_caught_up(&mut self, events: &[Arc<StreamEvent>]) -> bool {
        let [_, .., last] = events else { return false };
        self.callee.participant.catches_up()
            && !self.is_paused()
            && self.call_store(std::slice::from_ref(last), 1).await.0 == 1
    }

    fn is_paused(&self) -> bool {
        self.core.upgrade().is_some_and(|core| core.pauses.of(&self.store).is_some())
    }

    /// Whether the projection was restarted or taken over since this task last read its row.
    async fn is_superseded(&self) -> bool {
        let Some(owned) = &self.owned else { return true };
        let Ok(streams) = self.streams() else { return false };
        let rows = answer_of(|reply| streams.projections(reply)).await.unwrap_or_default();
        let row = rows.iter().find(|row| row.store == self.store);
        row.is_some_and(|row| row.generation != owned.generation || row.owner != owned.owner)
    }

    async fn apply_all(&mut self, events: Vec<StreamEvent>) -> Result<(), JournalError> {
        let events: Vec<_> = events.into_iter().map(Arc::new).collect();
        let mut rest = if self.has_caught_up(&events).await { &[] } else { &events[..] };
        while !rest.is_empty() {
            let next = self.apply(&mut rest).await?;
            if self.owned.is_none() {
                return Ok(());
            }
            let Some(next) = next else {
                return self.write().await.and(Err(JournalError::Closed));
            };
            if let NextDelivery::Park { attempts, message } = next {
                return self.park(&rest[0], attempts, message).await;
            }
            if Instant::now() >= self.write_at {
                self.write().await?;
            }
            if self.owned.is_none() {
                return Ok(());
            }
        }
        self.write().await
    }

    /// Saves the position. If the projection has been restarted or taken over in the meantime, it
    /// is reloaded.
    async fn write(&mut self) -> Result<(), JournalError> {
        let _unsaved = self.unsaved.take();
        let Some(projection) = self.owned.clone() else { return Ok(()) };
        if projection.position == self.written && projection.parked.is_none() {
            return Ok(());
        }
        let position = projection.position;
        let streams = self.streams()?;
        let is_current = answer_of(|reply| streams.advance_projection(projection, reply)).await;
        failpoint::hit("projection_written", self.store.as_str());
        self.write_at = Instant::now() + WRITE_INTERVAL;
        match is_current {
            Ok(true) => self.written = position,
            // The row is reloaded, and the events after its position are repeated.
            Ok(false) | Err(_) => self.owned = None,
        }
        is_current.map(drop)
    }

    /// Parks the projection. The alert is raised only after that is saved, because an operator may
    /// redrive it immediately.
    async fn park(
        &mut self,
        event: &StreamEvent,
        attempts: u32,
        error: String,
    ) -> Result<(), JournalError> {
        let (Some(core), Some(projection)) = (self.core.upgrade(), &mut self.owned) else {
            return Ok(());
        };
        projection.parked = Some(ParkedProjection {
            position: event.position,
            coordination: event.coordination.clone(),
            kind: event.kind.clone(),
            attempts,
            message: error.clone(),
            at: core.clock.now(),
        });
        self.write().await?;
        let Some(parked) = &self.owned else { return Ok(()) };
        self.report(parked);
        let store = &self.store;
        let message = format!(
            "the projection of store '{store}' is parked at event {} (version {} of stream \
             '{}') after try {attempts}: {error}; fix the cause, then redrive \
             '{PREFIX}{store}'",
            event.position, event.version, event.stream,
        );
        tracing::error!(
            coordination = %event.coordination,
            %store,
            trouble = message,
            "manual intervention required"
        );
        core.raise_alert(&event.coordination, message);
        self.signals.set_parked(&self.store, true);
        Ok(())
    }

    /// Calls the store until it has applied some events, which are taken from the slice, or the
    /// projection must be parked at the first remaining one. Returns `None` if the engine is
    /// closing, or if this task no longer owns the projection.
    async fn apply(
        &mut self,
        events: &mut &[Arc<StreamEvent>],
    ) -> Result<Option<NextDelivery>, JournalError> {
        let mut delivery = EventDelivery::new(self.attempts_max, self.backoff);
        let mut attempt = 0;
        let name = self.store.clone();
        let subject = || format!("the projection of store '{name}'");
        loop {
            if !self.is_running() {
                return Ok(None);
            }
            // A rebuild must not wait for the end of an outage or a pause.
            let may_be_stale = attempt > 0 || self.is_paused() || self.owned.is_none();
            if may_be_stale && self.is_superseded().await {
                lock(&self.signals.errors).remove(&self.store);
                self.waits.clear(&subject());
                self.owned = None;
                return Ok(None);
            }
            if self.is_paused() {
                self.write().await?;
                tokio::time::sleep(PAUSE_INTERVAL).await;
                continue;
            }
            attempt += 1;
            let (applied, failure) = self.call_store(events, attempt).await;
            if applied > 0 {
                self.waits.clear(&subject());
                *events = &events[applied..];
                (delivery, attempt) = (EventDelivery::new(self.attempts_max, self.backoff), 1);
            }
            let Some(failure) = failure else { return Ok(Some(NextDelivery::Applied)) };
            let next = delivery.answered(failure);
            let NextDelivery::Again { pause, message, is_passing } = next else {
                lock(&self.signals.errors).remove(&self.store);
                self.waits.clear(&subject());
                return Ok(self.is_running().then_some(next));
            };
            self.waits.note(&subject(), &message, RETRIED, UNTIL_RETRY);
            let earlier = lock(&self.signals.errors).insert(self.store.clone(), message.clone());
            if is_passing && earlier.is_none() {
                tracing::warn!(
                    store = %self.store,
                    trouble = message,
                    "the store's projection is stalled; retrying"
                );
            }
            self.write().await?;
            tokio::time::sleep(pause).await;
        }
    }

    /// Calls the store for the first events, until the position is due to be saved. Returns how
    /// many it has applied, and the failure of the next one.
    async fn call_store(
        &mut self,
        events: &[Arc<StreamEvent>],
        attempt: u32,
    ) -> (usize, Option<StepAnswer>) {
        self.unsaved.get_or_insert_with(|| self.signals.unsaved.add(&self.store));
        let mut answers = self.callee.call(events, attempt, self.write_at);
        let mut applied = 0;
        while let Some(answer) = self.next_answer(&mut answers).await {
            if !matches!(answer, StepAnswer::Done { .. }) {
                return (applied, Some(answer));
            }
            lock(&self.signals.errors).remove(&self.store);
            if let Some(projection) = &mut self.owned {
                projection.position = events[applied].position;
            }
            self.owned.iter().for_each(|projection| self.report(projection));
            applied += 1;
        }
        (applied, None)
    }

    async fn next_answer(&self, answers: &mut UnboundedReceiver<StepAnswer>) -> Option<StepAnswer> {
        let timeout = self.callee.timeout;
        if let Ok(answer) = tokio::time::timeout(timeout, answers.recv()).await {
            return answer;
        }
        // Only the store can end the call, and another must not overlap it.
        let message = format!("the store did not respond within {timeout:?}");
        lock(&self.signals.errors).insert(self.store.clone(), message);
        answers.recv().await
    }
}
