//! Decides what happens to the stored events of a type that a group subscribes to for the first
//! time.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use futures_util::future::try_join_all;
use tokio::time::Instant;

use super::super::check::overtaken;
use super::super::{EventBusError, OlderEvents, SubscribeRequest};
use super::consumer::Pull;
use super::member::Subscriber;
use super::names::{self, Source};
use super::order::{self, LIST_LIFETIME};
use super::progress::{Position, Progress};
use super::server::Server;
use super::{BUS, SharedBus};

/// How many events of a partition are compared by stream. Beyond that, one counts as overtaken.
const COMPARED_MAX: usize = 5_000;

impl SharedBus {
    /// Opens the consumers of a subscription to a named group. `all` lists the existing consumers.
    pub(super) async fn join_group(
        &self,
        server: &Arc<Server>,
        subscriber: &Arc<Subscriber>,
        request: &SubscribeRequest,
        all: &[String],
    ) -> Result<Vec<Pull>, EventBusError> {
        let (group, kind) = (subscriber.group.as_str(), subscriber.kind.as_deref());
        let own = names::consumers_of_kind(group, kind);
        if request.older.is_none() || all.iter().any(|name| name.starts_with(&own)) {
            return self.open_consumers(server, subscriber).await;
        }
        let mut checkpoints: Vec<Arc<Progress>> = Vec::new();
        for partition in 0..self.names.partitions {
            let name = names::consumer_name(Source::Partition(partition), group, kind);
            checkpoints.push(self.progress.of(&name, Some(self.names.progress(group, &name))));
        }
        let loads: Vec<_> = checkpoints.iter().map(|it| it.load(server)).collect();
        try_join_all(loads).await?;
        if checkpoints.iter().any(|it| it.sequence().is_some()) {
            // The group has had the type, and has only lost its consumers.
            return self.open_consumers(server, subscriber).await;
        }
        let is_checked = request.older == Some(OlderEvents::InOrder);
        if request.older == Some(OlderEvents::Skip) {
            let info = server.events.get_info().await;
            let info = info.map_err(|error| server.unavailable("cannot subscribe", &error))?;
            for checkpoint in &checkpoints {
                checkpoint.reached(Position { sequence: info.state.last_sequence, at: 0 });
            }
        } else if is_checked && self.is_overtaken(server, subscriber, all).await? {
            return Err(overtaken(BUS, request));
        }
        let sources = self.open_consumers(server, subscriber).await?;
        let all = order::consumers(self, server, Instant::now()).await?;
        if order::siblings(&all, subscriber, 0).is_empty() {
            return Ok(sources);
        }
        // Until their lists have expired, the group's other processes may not wait for this type.
        tokio::time::sleep(LIST_LIFETIME).await;
        if !is_checked || !self.is_overtaken(server, subscriber, &all).await? {
            return Ok(sources);
        }
        for source in self.names.sources(false) {
            let name = names::consumer_name(source, group, kind);
            self.progress.forget(&name);
            let deleted = server.events.delete_consumer(&name).await;
            deleted.map_err(|error| server.unavailable("cannot subscribe", &error))?;
        }
        Err(overtaken(BUS, request))
    }

    /// Whether the group has received an event that follows an unhandled one of the subscriber's
    /// type in its stream.
    async fn is_overtaken(
        &self,
        server: &Server,
        subscriber: &Subscriber,
        all: &[String],
    ) -> Result<bool, EventBusError> {
        let mut checks = Vec::new();
        for partition in 0..self.names.partitions {
            checks.push(self.is_overtaken_in(server, subscriber, all, partition));
        }
        Ok(try_join_all(checks).await?.contains(&true))
    }

    async fn is_overtaken_in(
        &self,
        server: &Server,
        subscriber: &Subscriber,
        all: &[String],
        partition: u32,
    ) -> Result<bool, EventBusError> {
        let mut received = HashMap::new();
        for name in order::siblings(all, subscriber, partition) {
            if let Some(info) = order::info(server, &name).await? {
                received.insert(info.config.filter_subject, info.delivered.stream_sequence);
            }
        }
        let until = received.values().copied().max().unwrap_or(0);
        let (source, group) = (Source::Partition(partition), subscriber.group.as_str());
        let kind = subscriber.kind.as_deref();
        let (own, any) =
            (self.names.filter(source, group, kind), self.names.filter(source, group, None));
        // Another process may have added the type at the same time, and begun to handle it.
        let begun = order::info(server, &names::consumer_name(source, group, kind)).await?;
        let mut after = begun.map_or(0, |info| info.delivered.stream_sequence);
        let mut streams = HashSet::new();
        for _ in 0..COMPARED_MAX {
            let subject = if streams.is_empty() { &own } else { &any };
            let found = order::next_message(server, subject, after).await?;
            let Some(message) = found.filter(|it| it.sequence <= until) else { return Ok(false) };
            after = message.sequence;
            let Some(event) = names::event_of(&message.payload) else { continue };
            if message.subject.as_str() == own {
                streams.insert(event.stream);
            } else if received.get(message.subject.as_str()).is_some_and(|last| after <= *last)
                && streams.contains(&event.stream)
            {
                return Ok(true);
            }
        }
        Ok(true)
    }
}
