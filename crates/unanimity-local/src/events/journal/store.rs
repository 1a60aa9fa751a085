//! The bus's SQL queries, which run in a transaction opened by `writer`.
//!
//! Invariants: a line exists if and only if its group has unhandled events in the stream; only a
//! line's owner advances it.

use std::collections::HashMap;
use std::sync::Arc;

use rusqlite::{Connection, OptionalExtension, Row, params};

use crate::events::claims::{ClaimedEvent, Park, Report, StreamBatch};
use crate::events::request::UNCLAIMED;
use crate::events::{BusEvent, ParkedEvent, Unclaimed, trace};
use crate::model::time::Timestamp;

pub(super) type Sql<T> = rusqlite::Result<T>;

/// The `kind` value of a subscription to all event types.
const ALL_KINDS: &str = "";

/// The SQL condition for whether group `?1` receives event `e`.
const SUBSCRIBED: &str = "EXISTS (SELECT 1 FROM bus_wishes w WHERE w.group_id = ?1 \
     AND w.kind IN (e.kind, '') AND w.since < e.position)";

/// Assigns positions to events, and creates lines for the groups that receive them.
pub(super) struct Publication<'a> {
    connection: &'a Connection,
    first: i64,
    last: i64,
    at: Timestamp,
    groups: HashMap<String, Vec<i64>>,
}

impl<'a> Publication<'a> {
    pub(super) fn begin(connection: &'a Connection, at: Timestamp) -> Sql<Self> {
        let last = last_position(connection)?;
        Ok(Self { connection, first: last, last, at, groups: HashMap::new() })
    }

    /// Adds an event, unless it repeats the id and the type of a stored one.
    pub(super) fn add(&mut self, event: &BusEvent) -> Sql<()> {
        let position = self.last + 1;
        let added = self
            .connection
            .prepare_cached(
                "INSERT INTO bus_events VALUES (?1, ?2, ?3, ?4, ?5, ?6) \
                 ON CONFLICT (event_id) DO NOTHING",
            )?
            .execute(params![
                position,
                event.id,
                event.stream,
                event.kind,
                trace::to_column(&event.body),
                self.at.0
            ])?;
        if added == 0 {
            let is_repeat: bool = self
                .connection
                .prepare_cached("SELECT kind = ?2 FROM bus_events WHERE event_id = ?1")?
                .query_row([&event.id, &event.kind], |row| row.get(0))?;
            return if is_repeat { Ok(()) } else { self.add(&event.renamed()) };
        }
        self.last = position;
        if !self.groups.contains_key(&event.kind) {
            let groups = subscribed_groups(self.connection, &event.kind)?;
            self.groups.insert(event.kind.clone(), groups);
        }
        let mut insert = self.connection.prepare_cached(
            "INSERT INTO bus_lines VALUES (?1, ?2, ?3 - 1, ?3, ?4, NULL, 0) ON CONFLICT DO NOTHING",
        )?;
        for group in &self.groups[&event.kind] {
            insert.execute(params![group, event.stream, position, event.kind])?;
        }
        Ok(())
    }

    /// Finishes the publication, and returns the number of new events.
    pub(super) fn end(self) -> Sql<i64> {
        if self.last > self.first {
            self.connection
                .prepare_cached("UPDATE bus_meta SET last_position = ?1")?
                .execute([self.last])?;
        }
        Ok(self.last - self.first)
    }
}

pub(super) fn last_position(connection: &Connection) -> Sql<i64> {
    connection.prepare_cached("SELECT last_position FROM bus_meta")?.query_row([], |row| row.get(0))
}

fn subscribed_groups(connection: &Connection, kind: &str) -> Sql<Vec<i64>> {
    connection
        .prepare_cached("SELECT DISTINCT group_id FROM bus_wishes WHERE kind IN (?1, '')")?
        .query_map([kind], |row| row.get(0))?
        .collect()
}

/// A subscription to a group.
pub(super) struct JoinGroup<'a> {
    pub(super) name: &'a str,
    /// For a private group, the process whose exit removes the group.
    pub(super) owner: Option<&'a str>,
    pub(super) kind: Option<&'a str>,
    /// How many earlier events the group receives when it first subscribes to a type.
    pub(super) earlier_max: i64,
    pub(super) at: Timestamp,
}

/// Creates the group if it is missing, and adds the subscription. Returns the group's id.
pub(super) fn join_group(connection: &Connection, join: &JoinGroup) -> Sql<i64> {
    connection.execute(
        "INSERT INTO bus_groups (name, owner) VALUES (?1, ?2) ON CONFLICT DO NOTHING",
        params![join.name, join.owner],
    )?;
    let group = connection.query_row(
        "SELECT group_id FROM bus_groups WHERE name = ?1",
        [join.name],
        |row| row.get(0),
    )?;
    let Some(earliest) = earliest_of_new_kind(connection, group, join)? else { return Ok(group) };
    let kind = join.kind.unwrap_or(ALL_KINDS);
    let since = if is_overtaken(connection, group, kind, earliest)? {
        copy_earlier(connection, group, kind, earliest, join.at)?;
        last_position(connection)?
    } else {
        rewind(connection, group, kind, earliest)?;
        earliest
    };
    connection
        .execute("INSERT INTO bus_wishes VALUES (?1, ?2, ?3)", params![group, kind, since])?;
    Ok(group)
}

/// Whether the group would receive the subscription's stored events in order.
pub(super) fn keeps_order(connection: &Connection, join: &JoinGroup) -> Sql<bool> {
    let group = connection
        .query_row("SELECT group_id FROM bus_groups WHERE name = ?1", [join.name], |row| row.get(0))
        .optional()?;
    let Some(group) = group else { return Ok(true) };
    let Some(earliest) = earliest_of_new_kind(connection, group, join)? else { return Ok(true) };
    Ok(!is_overtaken(connection, group, join.kind.unwrap_or(ALL_KINDS), earliest)?)
}

/// The position after which a subscription starts, or `None` if the group already has its type.
fn earliest_of_new_kind(connection: &Connection, group: i64, join: &JoinGroup) -> Sql<Option<i64>> {
    connection
        .query_row(
            "SELECT max(last_position - ?3, 0) FROM bus_meta \
             WHERE NOT EXISTS (SELECT 1 FROM bus_wishes WHERE group_id = ?1 AND kind = ?2)",
            params![group, join.kind.unwrap_or(ALL_KINDS), join.earlier_max],
            |row| row.get(0),
        )
        .optional()
}

/// Selects each stream's first event of type `?2` after position `?3` that group `?1` lacks.
fn first_events() -> String {
    format!(
        "SELECT stream, min(position) AS head, kind FROM bus_events e NOT INDEXED \
         WHERE position > ?3 AND ?2 IN (kind, '') AND NOT {SUBSCRIBED} GROUP BY stream"
    )
}

/// Whether the group has handled or claimed an event that follows one of a new type in its stream.
fn is_overtaken(connection: &Connection, group: i64, kind: &str, earliest: i64) -> Sql<bool> {
    connection.query_row(
        &format!(
            "SELECT EXISTS (SELECT 1 FROM ({}) f \
             CROSS JOIN bus_events later ON later.stream = f.stream AND later.position > f.head \
             WHERE later.kind IN (SELECT kind FROM bus_wishes WHERE group_id = ?1) \
             AND NOT EXISTS (SELECT 1 FROM bus_lines l WHERE l.group_id = ?1 \
               AND l.stream = f.stream AND l.handled < later.position AND l.owner IS NULL))",
            first_events()
        ),
        params![group, kind, earliest],
        |row| row.get(0),
    )
}

/// Moves a group's lines back to the events of a new type. No handled event follows those.
fn rewind(connection: &Connection, group: i64, kind: &str, earliest: i64) -> Sql<()> {
    connection.execute(
        &format!(
            "INSERT INTO bus_lines SELECT ?1, stream, head - 1, head, kind, NULL, 0 FROM ({}) \
             WHERE true ON CONFLICT DO UPDATE SET handled = min(handled, excluded.handled), \
             kind = iif(excluded.head < head, excluded.kind, kind), \
             head = min(head, excluded.head)",
            first_events()
        ),
        params![group, kind, earliest],
    )?;
    Ok(())
}

/// Backfills the events after a position for a group that has just subscribed to their type. They
/// are stored as redriven events, because the group is already past some of them.
fn copy_earlier(
    connection: &Connection,
    group: i64,
    kind: &str,
    earliest: i64,
    at: Timestamp,
) -> Sql<()> {
    let copied = connection.execute(
        &format!(
            "INSERT INTO bus_parked \
             SELECT ?1, event_id, position, stream, kind, body, 0, '', ?4, 1 \
             FROM bus_events e NOT INDEXED WHERE position > ?3 AND ?2 IN (kind, '') \
             AND NOT {SUBSCRIBED} ON CONFLICT DO NOTHING"
        ),
        params![group, kind, earliest, at.0],
    )?;
    if copied > 0 {
        // A claimed line picks them up when it is released.
        connection.execute(
            "INSERT INTO bus_lines SELECT ?1, stream, last_position, head, kind, NULL, 0 FROM (\
               SELECT stream, min(position) AS head, kind FROM bus_parked \
               WHERE group_id = ?1 AND is_redriven = 1 GROUP BY stream), bus_meta \
             WHERE true ON CONFLICT DO UPDATE SET head = excluded.head, kind = excluded.kind \
             WHERE owner IS NULL AND excluded.head < head",
            [group],
        )?;
    }
    Ok(())
}

pub(super) fn drop_group(connection: &Connection, group: i64) -> Sql<()> {
    connection.execute("DELETE FROM bus_groups WHERE group_id = ?1", [group])?;
    Ok(())
}

/// Stores the results of a stream, unless another process now owns the line.
pub(super) fn settle(connection: &Connection, group: i64, owner: &str, report: &Report) -> Sql<()> {
    let moved = connection
        .prepare_cached(
            "UPDATE bus_lines SET handled = max(handled, ?4), deaths = 0 \
             WHERE group_id = ?1 AND stream = ?2 AND owner = ?3",
        )?
        .execute(params![group, report.stream, owner, report.handled.unwrap_or(0)])?;
    if moved == 0 {
        return Ok(());
    }
    for event_id in &report.redriven {
        connection
            .prepare_cached("DELETE FROM bus_parked WHERE group_id = ?1 AND event_id = ?2")?
            .execute(params![group, event_id])?;
    }
    for park in &report.parked {
        self::park(connection, group, park)?;
    }
    if report.is_last { release(connection, group, &report.stream) } else { Ok(()) }
}

fn park(connection: &Connection, group: i64, park: &Park) -> Sql<()> {
    let again = connection
        .prepare_cached(
            "UPDATE bus_parked SET attempts = ?3, message = ?4, parked_at = ?5, is_redriven = 0 \
             WHERE group_id = ?1 AND event_id = ?2",
        )?
        .execute(params![group, park.event_id, park.attempts, park.message, park.at.0])?;
    if again == 0 {
        connection
            .prepare_cached(
                "INSERT INTO bus_parked SELECT ?1, event_id, position, stream, kind, body, ?3, ?4, \
                 ?5, 0 FROM bus_events WHERE event_id = ?2",
            )?
            .execute(params![group, park.event_id, park.attempts, park.message, park.at.0])?;
    }
    Ok(())
}

/// Releases a line, or deletes it if it has no unhandled events.
pub(super) fn release(connection: &Connection, group: i64, stream: &str) -> Sql<()> {
    let next = connection
        .prepare_cached(&format!(
            "SELECT position, kind FROM (\
               SELECT * FROM (SELECT position, kind FROM bus_parked INDEXED BY \
                 idx_bus_parked_redriven WHERE group_id = ?1 AND stream = ?2 AND is_redriven = 1 \
                 ORDER BY position LIMIT 1) \
               UNION ALL SELECT * FROM (SELECT e.position, e.kind FROM bus_lines l \
                 JOIN bus_events e ON e.stream = l.stream AND e.position > l.handled \
                 WHERE l.group_id = ?1 AND l.stream = ?2 AND {SUBSCRIBED} \
                 ORDER BY e.position LIMIT 1)\
             ) ORDER BY position LIMIT 1"
        ))?
        .query_row(params![group, stream], |row| <(i64, String)>::try_from(row))
        .optional()?;
    match next {
        Some((head, kind)) => connection
            .prepare_cached(
                "UPDATE bus_lines SET head = ?3, kind = ?4, owner = NULL \
                 WHERE group_id = ?1 AND stream = ?2",
            )?
            .execute(params![group, stream, head, kind])?,
        None => connection
            .prepare_cached("DELETE FROM bus_lines WHERE group_id = ?1 AND stream = ?2")?
            .execute(params![group, stream])?,
    };
    Ok(())
}

/// Whether a subscription to `kind` can claim a line.
pub(super) fn has_free_stream(
    connection: &Connection,
    group: i64,
    kind: Option<&str>,
) -> Sql<bool> {
    // The two queries use different indexes.
    let Some(kind) = kind else {
        return connection
            .prepare_cached(
                "SELECT EXISTS (SELECT 1 FROM bus_lines INDEXED BY idx_bus_lines_free \
                 WHERE group_id = ?1 AND owner IS NULL)",
            )?
            .query_row([group], |row| row.get(0));
    };
    connection
        .prepare_cached(
            "SELECT EXISTS (SELECT 1 FROM bus_lines INDEXED BY idx_bus_lines_free_of_kind \
             WHERE group_id = ?1 AND kind = ?2 AND owner IS NULL)",
        )?
        .query_row(params![group, kind], |row| row.get(0))
}

/// A request to claim lines.
pub(super) struct Claim<'a> {
    pub(super) group: i64,
    pub(super) kind: Option<&'a str>,
    pub(super) owner: &'a str,
    pub(super) streams: usize,
    pub(super) batch: usize,
}

/// Claims free lines, oldest events first.
pub(super) fn claim(connection: &Connection, claim: &Claim) -> Sql<Vec<StreamBatch>> {
    let mut batches = Vec::new();
    for (stream, handled, deaths) in free_streams(connection, claim)? {
        let events = events(connection, claim, &stream, handled)?;
        if events.is_empty() {
            // The row is stale: there are no events left, or the next one has a different type.
            release(connection, claim.group, &stream)?;
            continue;
        }
        connection
            .prepare_cached("UPDATE bus_lines SET owner = ?3 WHERE group_id = ?1 AND stream = ?2")?
            .execute(params![claim.group, stream, claim.owner])?;
        batches.push(StreamBatch { stream, deaths, events });
    }
    Ok(batches)
}

/// Lists free lines, oldest events first, as (stream, last handled position, deaths).
fn free_streams(connection: &Connection, claim: &Claim) -> Sql<Vec<(String, i64, u32)>> {
    let limit = i64::try_from(claim.streams).unwrap_or(i64::MAX);
    let line = |row: &Row| Ok((row.get(0)?, row.get(1)?, row.get(2)?));
    let Some(kind) = claim.kind else {
        return connection
            .prepare_cached(
                "SELECT stream, handled, deaths FROM bus_lines INDEXED BY idx_bus_lines_free \
                 WHERE group_id = ?1 AND owner IS NULL ORDER BY head LIMIT ?2",
            )?
            .query_map([claim.group, limit], line)?
            .collect();
    };
    connection
        .prepare_cached(
            "SELECT stream, handled, deaths FROM bus_lines INDEXED BY idx_bus_lines_free_of_kind \
             WHERE group_id = ?1 AND kind = ?2 AND owner IS NULL ORDER BY head LIMIT ?3",
        )?
        .query_map(params![claim.group, kind, limit], line)?
        .collect()
}

/// The next events of a line, stopping before the first one of a different kind.
fn events(
    connection: &Connection,
    claim: &Claim,
    stream: &str,
    handled: i64,
) -> Sql<Vec<ClaimedEvent>> {
    let batch = i64::try_from(claim.batch).unwrap_or(i64::MAX);
    let mut events: Vec<ClaimedEvent> = connection
        .prepare_cached(
            "SELECT position, event_id, stream, kind, body, 1 FROM bus_parked \
             INDEXED BY idx_bus_parked_redriven \
             WHERE group_id = ?1 AND stream = ?2 AND is_redriven = 1 ORDER BY position LIMIT ?3",
        )?
        .query_map(params![claim.group, stream, batch], item)?
        .collect::<Sql<_>>()?;
    let later: Vec<ClaimedEvent> = connection
        .prepare_cached(&format!(
            "SELECT e.position, e.event_id, e.stream, e.kind, e.body, 0 FROM bus_events e \
             WHERE e.stream = ?2 AND e.position > ?3 AND {SUBSCRIBED} ORDER BY e.position LIMIT ?4"
        ))?
        .query_map(params![claim.group, stream, handled, batch], item)?
        .collect::<Sql<_>>()?;
    events.extend(later);
    events.sort_by_key(|item| item.position);
    events.truncate(claim.batch);
    let matches_kind = |item: &ClaimedEvent| claim.kind.is_none_or(|kind| item.event.kind == kind);
    let count = events.iter().take_while(|item| matches_kind(item)).count();
    events.truncate(count);
    Ok(events)
}

fn item(row: &Row) -> Sql<ClaimedEvent> {
    Ok(ClaimedEvent {
        position: row.get(0)?,
        is_redriven: row.get(5)?,
        event: Arc::new(event(row, 1)?),
    })
}

/// Reads an event whose columns start at index `at`.
fn event(row: &Row, at: usize) -> Sql<BusEvent> {
    let body: String = row.get(at + 3)?;
    let body = trace::from_column(&body);
    Ok(BusEvent { id: row.get(at)?, stream: row.get(at + 1)?, kind: row.get(at + 2)?, body })
}

pub(super) fn unclaimed(connection: &Connection) -> Sql<Vec<Unclaimed>> {
    let read =
        |row: &Row| Ok(Unclaimed { group: row.get(0)?, kind: row.get(1)?, position: row.get(2)? });
    connection.prepare_cached(UNCLAIMED)?.query_map([], read)?.collect()
}

/// Lists parked events, oldest first.
pub(super) fn parked(connection: &Connection, limit: usize) -> Sql<Vec<ParkedEvent>> {
    connection
        .prepare_cached(
            "SELECT p.event_id, p.stream, p.kind, p.body, g.name, p.attempts, p.message, \
             p.parked_at FROM bus_parked p JOIN bus_groups g USING (group_id) \
             WHERE NOT p.is_redriven ORDER BY p.parked_at, p.position LIMIT ?1",
        )?
        .query_map([i64::try_from(limit).unwrap_or(i64::MAX)], |row| {
            Ok(ParkedEvent {
                event: event(row, 0)?,
                group: row.get(4)?,
                attempts: row.get(5)?,
                message: row.get(6)?,
                parked_at: Timestamp(row.get(7)?),
            })
        })?
        .collect()
}

/// Puts a parked event at the front of its line. Returns false if there is no such event.
pub(super) fn redrive(connection: &Connection, event_id: &str, group: &str) -> Sql<bool> {
    let found = connection
        .query_row(
            "UPDATE bus_parked SET is_redriven = 1 WHERE event_id = ?1 AND NOT is_redriven \
             AND group_id = (SELECT group_id FROM bus_groups WHERE name = ?2) \
             RETURNING group_id, stream, position, kind",
            [event_id, group],
            |row| {
                let (group, stream): (i64, String) = (row.get(0)?, row.get(1)?);
                Ok((group, stream, row.get::<_, i64>(2)?, row.get::<_, String>(3)?))
            },
        )
        .optional()?;
    let Some((group, stream, position, kind)) = found else { return Ok(false) };
    // A claimed line picks it up when it is released.
    connection.execute(
        "INSERT INTO bus_lines SELECT ?1, ?2, last_position, ?3, ?4, NULL, 0 FROM bus_meta \
         WHERE true ON CONFLICT DO UPDATE SET head = excluded.head, kind = excluded.kind \
         WHERE owner IS NULL",
        params![group, stream, position, kind],
    )?;
    Ok(true)
}

/// Releases the lines of a dead process, counting a failed attempt for each, and deletes its
/// private groups.
pub(super) fn release_dead(connection: &Connection, dead: &str) -> Sql<()> {
    connection.execute("DELETE FROM bus_groups WHERE owner = ?1", [dead])?;
    connection.execute("UPDATE bus_lines SET deaths = deaths + 1 WHERE owner = ?1", [dead])?;
    for (group, stream) in owned(connection, dead)? {
        release(connection, group, &stream)?;
    }
    Ok(())
}

/// The processes that hold claims or private groups.
pub(super) fn owners(connection: &Connection) -> Sql<Vec<String>> {
    connection
        .prepare_cached(
            "SELECT owner FROM bus_groups WHERE owner IS NOT NULL UNION \
             SELECT owner FROM bus_lines WHERE owner IS NOT NULL",
        )?
        .query_map([], |row| row.get(0))?
        .collect()
}

/// The position of the oldest event that a process has claimed, per group.
pub(super) fn oldest_held(connection: &Connection, owner: &str) -> Sql<HashMap<i64, i64>> {
    connection
        .prepare_cached("SELECT group_id, min(head) FROM bus_lines WHERE owner = ?1 GROUP BY 1")?
        .query_map([owner], |row| Ok((row.get(0)?, row.get(1)?)))?
        .collect()
}

/// The position up to which a group has handled all unclaimed events, or `None` if the group does
/// not exist.
pub(super) fn ack_floor(connection: &Connection, group: i64) -> Sql<Option<i64>> {
    connection
        .prepare_cached(
            "SELECT coalesce((SELECT head - 1 FROM bus_lines INDEXED BY idx_bus_lines_free \
             WHERE group_id = ?1 AND owner IS NULL ORDER BY head LIMIT 1), last_position) \
             FROM bus_meta WHERE EXISTS (SELECT 1 FROM bus_groups WHERE group_id = ?1)",
        )?
        .query_row([group], |row| row.get(0))
        .optional()
}

/// The retention policy for events that all groups have handled.
pub(super) struct Retention {
    /// Events published after this time are kept.
    pub(super) until: Timestamp,
    /// At most this many events are kept.
    pub(super) events: i64,
    pub(super) batch: i64,
}

/// Finds a batch of expired events after `cursor`. Returns its last position, and whether more may
/// follow. Timestamps increase with position, so the first recent event ends the batch.
pub(super) fn old_events(
    connection: &Connection,
    retention: &Retention,
    cursor: i64,
) -> Sql<Option<(i64, bool)>> {
    let oldest = last_position(connection)? - retention.events;
    let (reached, seen): (Option<i64>, i64) = connection
        .prepare_cached(
            "SELECT max(position), count(*) FROM (SELECT position, published_at FROM bus_events \
             WHERE position > ?1 ORDER BY position LIMIT ?4) \
             WHERE position <= ?2 OR published_at < ?3",
        )?
        .query_row(params![cursor, oldest, retention.until.0, retention.batch], |row| {
            Ok((row.get(0)?, row.get(1)?))
        })?;
    Ok(reached.map(|reached| (reached, seen == retention.batch)))
}

/// Deletes the events between two positions that every group has handled.
pub(super) fn remove_handled(connection: &Connection, after: i64, until: i64) -> Sql<usize> {
    // The cross join forces the join order, so that lines are looked up by index.
    connection
        .prepare_cached(
            "DELETE FROM bus_events WHERE position > ?1 AND position <= ?2 AND NOT EXISTS (\
             SELECT 1 FROM bus_groups g CROSS JOIN bus_lines l ON l.group_id = g.group_id \
             AND l.stream = bus_events.stream AND l.handled < bus_events.position)",
        )?
        .execute([after, until])
}

pub(super) fn owned(connection: &Connection, owner: &str) -> Sql<Vec<(i64, String)>> {
    connection
        .prepare_cached("SELECT group_id, stream FROM bus_lines WHERE owner = ?1")?
        .query_map([owner], |row| Ok((row.get(0)?, row.get(1)?)))?
        .collect()
}
