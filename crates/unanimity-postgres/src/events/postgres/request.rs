//! Requests that are sent individually: subscribing, unsubscribing, and listing or redriving parked
//! events. All are safe to repeat, and are retried if the response is lost.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio_postgres::types::ToSql;

use super::poll;
use super::shared::{Connection, QueryError, SharedBus};
use crate::events::check::PRIVATE_GROUP_PREFIX;
use crate::events::member::Member;
use crate::events::request::{BusQueue, PendingRequest, Request, RequestResult, UNCLAIMED};
use crate::events::{BusEvent, OlderEvents, ParkedEvent, SubscribeRequest, Unclaimed, trace};
use crate::model::ids::hex;
use crate::model::time::Timestamp;

/// A new group starts with all retained events, which can take a long time to set up.
const JOIN_TIMEOUT: Duration = Duration::from_secs(120);

/// The position up to which each group has handled all events, ignoring those claimed by other
/// sessions.
const ACK_FLOORS: &str = "SELECT g.group_id, least(m.last_position, o.head - 1, (\
       SELECT l.head - 1 FROM bus_lines l WHERE l.group_id = g.group_id AND l.owner IS NULL \
       ORDER BY l.head LIMIT 1)) \
     FROM bus_groups g CROSS JOIN bus_meta m LEFT JOIN (\
       SELECT group_id, min(head) AS head FROM bus_lines WHERE owner = $1 GROUP BY group_id\
     ) AS o ON o.group_id = g.group_id WHERE g.group_id = ANY($2)";
/// Finds the function that subscribes a group, which has another name in version 2 of the tables.
const JOIN_FUNCTION: &str = "SELECT \
     to_regprocedure('unanimity_bus_subscribe(text, bigint, text, bigint, bigint)') IS NULL";
const ADD_KIND: &str = include_str!("add_kind.sql");
const HAS_KIND: &str = "SELECT FROM bus_groups g JOIN bus_wishes w USING (group_id) \
     WHERE g.name = $1 AND w.kind = $2";
const DROP: &str = "SELECT unanimity_bus_drop($1)";
const REDRIVE: &str = "SELECT unanimity_bus_redrive($1, $2)";
const PARKED: &str = "SELECT p.event_id, p.stream, p.kind, p.body, g.name, p.attempts, p.message, \
     (extract(epoch FROM p.parked_at) * 1000000)::bigint \
     FROM bus_parked p JOIN bus_groups g USING (group_id) \
     WHERE NOT p.is_redriven ORDER BY p.parked_at, p.position LIMIT $1";

/// Runs a request, or requeues it if the connection broke.
pub(super) async fn answer(
    inner: &Arc<SharedBus>,
    connection: &Connection,
    session: i64,
    mut pending: PendingRequest,
) -> Result<(), QueryError> {
    // A shared reference could not be held across an await, because the reply is not `Sync`.
    let answer = match &mut pending.request {
        Request::Subscribe(request, _) => subscribe(inner, connection, session, request).await,
        Request::Leave(member, _) => {
            leave(connection, session, member).await.map(|()| RequestResult::Left)
        }
        Request::Unclaimed(_) => connection.query(UNCLAIMED, &[]).await.map(|rows| {
            let found = rows.iter().map(|row| Unclaimed {
                group: row.get(0),
                kind: row.get(1),
                position: row.get(2),
            });
            RequestResult::Unclaimed(found.collect())
        }),
        Request::Parked(limit, _) => parked(connection, *limit).await.map(RequestResult::Parked),
        Request::Redrive { event_id, group, .. } => {
            redrive(connection, event_id, group).await.map(RequestResult::Redriven)
        }
    };
    match answer {
        Ok(answer) => {
            inner.complete(pending.request, answer, &inner.runtime);
            Ok(())
        }
        Err(QueryError::Refused(message)) => {
            pending.request.fail(inner.unavailable(&message));
            Ok(())
        }
        Err(error) => {
            inner.put_back_request(pending);
            Err(error)
        }
    }
}

/// Reads each group's position, by group id. Groups that have been removed are absent from the
/// result.
pub(super) async fn ack_floors(
    connection: &Connection,
    session: i64,
    groups: &[i64],
) -> Result<HashMap<i64, i64>, QueryError> {
    let rows = connection.query(ACK_FLOORS, &[&session, &groups]).await?;
    Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
}

/// Creates a group and its subscription if they are missing. An unnamed group belongs to the
/// session, and starts at the current position. A named group starts after `behind`, or with all
/// retained events.
pub(super) async fn join(
    inner: &SharedBus,
    connection: &Connection,
    session: i64,
    (name, kind): (Option<&str>, Option<&str>),
    behind: Option<i64>,
) -> Result<i64, QueryError> {
    let kept_max = i64::try_from(inner.options.kept_max).unwrap_or(i64::MAX);
    let earlier_max = if name.is_some() { kept_max } else { 0 };
    let owner = name.is_none().then_some(session);
    let group_name = match name {
        Some(name) => name.to_owned(),
        None => format!("{PRIVATE_GROUP_PREFIX}{session}/{}", random_id()?),
    };
    let found = connection.query(JOIN_FUNCTION, &[]).await?;
    let is_renamed = found.first().is_some_and(|row| row.get(0));
    let function = if is_renamed { "unanimity_bus_join" } else { "unanimity_bus_subscribe" };
    let join = format!("SELECT {function}($1, $2, $3, $4, $5)");
    let parameters: [&(dyn ToSql + Sync); 5] = [&group_name, &owner, &kind, &earlier_max, &behind];
    let rows = connection.query_within(JOIN_TIMEOUT, &join, &parameters).await?;
    let missing = || QueryError::Unavailable("the server did not create the group".to_owned());
    Ok(rows.first().ok_or_else(missing)?.get(0))
}

/// Adds a type to a group if its stored events can arrive in order. Returns whether the group has
/// the type.
async fn add_kind(
    connection: &Connection,
    name: &str,
    kind: &str,
    earlier_max: usize,
) -> Result<bool, QueryError> {
    // A block needs no privilege to create functions, but it takes no parameters.
    let text =
        |text: &str| format!("convert_from(decode('{}', 'hex'), 'UTF8')", hex(text.as_bytes()));
    let block = format!(
        "DO $block$ DECLARE v_name text := {}; v_kind text := {}; v_earlier_max bigint := {}; \
         BEGIN\n{ADD_KIND}END $block$",
        text(name),
        text(kind),
        i64::try_from(earlier_max).unwrap_or(i64::MAX),
    );
    connection.query_within(JOIN_TIMEOUT, &block, &[]).await?;
    Ok(!connection.query(HAS_KIND, &[&name, &kind]).await?.is_empty())
}

fn random_id() -> Result<String, QueryError> {
    let number = getrandom::u64().map_err(|error| QueryError::Refused(error.to_string()))?;
    Ok(format!("{number:016x}"))
}

async fn subscribe(
    inner: &Arc<SharedBus>,
    connection: &Connection,
    session: i64,
    request: &SubscribeRequest,
) -> Result<RequestResult, QueryError> {
    let subscription = (request.group.as_deref(), request.kind.as_deref());
    let older = request.older;
    if let (Some(name), Some(older)) = (subscription.0, older) {
        let earlier_max = if older == OlderEvents::Skip { 0 } else { inner.options.kept_max };
        let kind = subscription.1.unwrap_or_default();
        let is_added = add_kind(connection, name, kind, earlier_max).await?;
        if !is_added && older == OlderEvents::InOrder {
            return Ok(RequestResult::Overtaken);
        }
    }
    let group = join(inner, connection, session, subscription, None).await?;
    // Record the position now, so that no later event is missed even if the group is removed
    // immediately.
    let ack_floors = ack_floors(connection, session, &[group]).await?;
    Ok(RequestResult::Joined(group, ack_floors.get(&group).copied()))
}

/// Stores a member's final reports, then deletes its group if that is private.
async fn leave(
    connection: &Connection,
    session: i64,
    member: &Arc<Member>,
) -> Result<(), QueryError> {
    poll::report(connection, session, member).await?;
    if member.is_own() {
        connection.query(DROP, &[&member.group()]).await?;
    }
    Ok(())
}

async fn redrive(connection: &Connection, event_id: &str, group: &str) -> Result<bool, QueryError> {
    let rows = connection.query(REDRIVE, &[&event_id, &group]).await?;
    Ok(rows.first().is_some_and(|row| row.get(0)))
}

async fn parked(connection: &Connection, limit: usize) -> Result<Vec<ParkedEvent>, QueryError> {
    let rows = connection.query(PARKED, &[&i64::try_from(limit).unwrap_or(i64::MAX)]).await?;
    let parked = rows.iter().map(|row| ParkedEvent {
        event: BusEvent {
            id: row.get(0),
            stream: row.get(1),
            kind: row.get(2),
            body: trace::from_column(row.get(3)),
        },
        group: row.get(4),
        attempts: u32::try_from(row.get::<_, i32>(5)).unwrap_or(0),
        message: row.get(6),
        parked_at: Timestamp(row.get(7)),
    });
    Ok(parked.collect())
}
