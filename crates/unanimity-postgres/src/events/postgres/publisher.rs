//! Publishes events in batches: each statement sends the queued events, and the next batch starts
//! when it completes.
//!
//! Invariants: an event is acknowledged once its transaction is durable; if a response is lost, the
//! batch is resent and deduplicated by id.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use super::shared::{Connection, QueryError, Session, SharedBus, connect};
use super::wakeups;
use crate::db::postgres::Statement;
use crate::events::request::BusQueue;
use crate::events::{EventBusError, trace};
use crate::protocol::retry::{Backoff, Delays};

const BATCH_MAX: usize = 1_000;
/// PostgreSQL limits a message to 1 GB.
const BATCH_BYTES_MAX: usize = 128 << 20;
const BACKOFF: Delays = Backoff::doubling(Duration::from_millis(20), Duration::from_millis(500));

/// First names the types on the channel $5, if any group wants them. The second and the fourth
/// column count the session's stored events before and after the call.
const PUBLISH: &str = "SELECT named.count, \
     pg_stat_get_xact_tuples_inserted('bus_events'::regclass), \
     unanimity_bus_publish($1, $2, $3, $4), \
     pg_stat_get_xact_tuples_inserted('bus_events'::regclass) FROM (\
     SELECT count(pg_notify($5, $6)) WHERE EXISTS (\
         SELECT FROM bus_wishes WHERE kind = ANY($3::text[] || ''::text))) AS named";
const KINDS_OF: &str = "SELECT event_id, kind FROM bus_events WHERE event_id = ANY($1)";

/// Publishes until the bus is closed and the queue is empty.
pub(super) async fn run(inner: Arc<SharedBus>) {
    let mut connection: Option<(Session, Statement)> = None;
    let mut delays = BACKOFF;
    loop {
        if !inner.has_publishes() {
            tokio::select! {
                () = inner.to_publish.notified() => continue,
                () = inner.closing() => {}
            }
            if !inner.has_publishes() {
                return;
            }
        }
        let answer = match &connection {
            Some((connection, statement)) => send(&inner, connection, statement).await,
            None => open(&inner).await.map(|opened| connection = Some(opened)),
        };
        let Err(error) = answer else {
            delays.reset();
            continue;
        };
        connection = None;
        inner.connection_failed(error);
        if *inner.is_closing.borrow() {
            return;
        }
        tokio::time::sleep(delays.advance()).await;
    }
}

async fn open(inner: &Arc<SharedBus>) -> Result<(Session, Statement), QueryError> {
    let connection = connect(inner).await?;
    let statement = connection.prepare(PUBLISH).await?;
    inner.connection_succeeded();
    Ok((connection, statement))
}

/// Sends the queued events. If the server rejects a value, the batch is bisected, so that only the
/// event with that value fails.
async fn send(
    inner: &Arc<SharedBus>,
    connection: &Connection,
    statement: &Statement,
) -> Result<(), QueryError> {
    // A stack: the last batch is sent next, which keeps the events in publish order.
    let mut batches = vec![inner.take_publishes(BATCH_MAX, BATCH_BYTES_MAX)];
    while let Some(mut batch) = batches.pop() {
        let ids: Vec<_> = batch.iter().map(|it| it.event.id.as_str()).collect();
        let streams: Vec<_> = batch.iter().map(|it| it.event.stream.as_str()).collect();
        let kinds: Vec<_> = batch.iter().map(|it| it.event.kind.as_str()).collect();
        let bodies: Vec<_> = batch.iter().map(|it| trace::to_column(&it.event.body)).collect();
        let members = inner.members();
        let continued = wakeups::continued_groups(&members, &batch);
        let named = wakeups::payload_of(&kinds, &continued);
        let sent = connection
            .query(statement, &[&ids, &streams, &kinds, &bodies, &wakeups::KINDS, &named])
            .await;
        let stored = match sent {
            Ok(rows) => {
                let added = rows.first().map(|row| row.get::<_, i64>(3) - row.get::<_, i64>(1));
                stored_kinds(connection, &ids, added).await
            }
            Err(error) => Err(error),
        };
        match stored {
            Ok(stored) => {
                crate::base::failpoint::hit("bus", "committed");
                let mut renamed = Vec::new();
                for mut publish in batch {
                    if stored.get(&publish.event.id).is_some_and(|it| *it != publish.event.kind) {
                        publish.event = publish.event.renamed();
                        renamed.push(publish);
                    } else {
                        publish.reply.send(Ok(()));
                    }
                }
                if !renamed.is_empty() {
                    batches.push(renamed);
                }
                if !continued.is_empty() {
                    inner.wake();
                }
            }
            Err(QueryError::Refused(_)) if batch.len() > 1 => {
                let rest = batch.split_off(batch.len() / 2);
                batches.extend([rest, batch]);
            }
            Err(QueryError::Refused(reason)) => {
                let refused = EventBusError::Refused { bus: inner.server.label.clone(), reason };
                for publish in batch {
                    publish.reply.send(Err(refused.clone()));
                }
            }
            Err(error) => {
                batches.push(batch);
                inner.put_back(batches.into_iter().rev().flatten().collect());
                return Err(error);
            }
        }
    }
    Ok(())
}

/// The types that are stored under these ids. They are read only if some event was not `added`.
async fn stored_kinds(
    connection: &Connection,
    ids: &[&str],
    added: Option<i64>,
) -> Result<HashMap<String, String>, QueryError> {
    if added == i64::try_from(ids.len()).ok() {
        return Ok(HashMap::new());
    }
    let rows = connection.query(KINDS_OF, &[&ids]).await?;
    Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
}
