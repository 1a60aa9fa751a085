//! A poll is a single statement that sends the reports and spare capacity of all members, and
//! returns newly claimed lines.
//!
//! Invariant: if a poll fails, the reports are returned to their members.

use std::collections::HashMap;
use std::sync::Arc;

use tokio_postgres::Row;
use tokio_postgres::types::ToSql;

use super::shared::{Connection, QueryError, SharedBus};
use crate::base::sync::lock;
use crate::db::postgres::{Statement, ToStatement};
use crate::events::BusEvent;
use crate::events::claims::{ClaimedEvent, Report, StreamBatch};
use crate::events::member::Member;
use crate::events::trace;

pub(super) const POLL: &str = "SELECT * FROM unanimity_bus_turn($1, $2, $3, $4, $5, $6, $7, $8, \
     $9, $10, $11, $12, $13, $14, $15)";

type Reported = Vec<(Arc<Member>, Vec<Report>)>;

#[derive(Default)]
struct Reports<'a> {
    groups: Vec<i64>,
    streams: Vec<&'a str>,
    handled: Vec<i64>,
    are_last: Vec<bool>,
    redriven_groups: Vec<i64>,
    redriven: Vec<&'a str>,
    park_groups: Vec<i64>,
    parks: Vec<&'a str>,
    park_attempts: Vec<i32>,
    park_messages: Vec<String>,
}

impl<'a> Reports<'a> {
    fn of(reported: &'a Reported) -> Self {
        let mut columns = Self::default();
        for (member, reports) in reported {
            for report in reports {
                columns.add(member.group(), report);
            }
        }
        columns
    }

    fn add(&mut self, group: i64, report: &'a Report) {
        self.groups.push(group);
        self.streams.push(&report.stream);
        self.handled.push(report.handled.unwrap_or(0));
        self.are_last.push(report.is_last);
        for id in &report.redriven {
            self.redriven_groups.push(group);
            self.redriven.push(id);
        }
        for park in &report.parked {
            self.park_groups.push(group);
            self.parks.push(&park.event_id);
            self.park_attempts.push(i32::try_from(park.attempts).unwrap_or(i32::MAX));
            // PostgreSQL text cannot contain NUL.
            self.park_messages.push(park.message.replace('\0', "\u{fffd}"));
        }
    }
}

#[derive(Default)]
struct Claims<'a> {
    members: Vec<&'a Arc<Member>>,
    groups: Vec<i64>,
    kinds: Vec<Option<&'a str>>,
    streams: Vec<i32>,
    batches: Vec<i32>,
}

impl<'a> Claims<'a> {
    fn of(reported: &'a Reported) -> Self {
        let number = |count: usize| i32::try_from(count).unwrap_or(i32::MAX);
        let mut claims = Self::default();
        for (member, _) in reported {
            let held = member.claims();
            if held.room() > 0 {
                claims.members.push(member);
                claims.groups.push(member.group());
                claims.kinds.push(member.kind.as_deref());
                claims.streams.push(number(held.room()));
                claims.batches.push(number(held.batch()));
            }
        }
        claims
    }
}

/// Polls on behalf of all members.
pub(super) async fn take(
    inner: &Arc<SharedBus>,
    connection: &Connection,
    statement: &Statement,
    session: i64,
) -> Result<(), QueryError> {
    let members = inner.members();
    lock(&inner.wakeups).polling(&members);
    let reported: Reported = members.into_iter().map(Member::with_reports).collect();
    let rows = {
        let (reports, claims) = (Reports::of(&reported), Claims::of(&reported));
        if reports.groups.is_empty() && claims.groups.is_empty() {
            return Ok(());
        }
        let answer = send(connection, statement, session, &reports, &claims).await;
        answer.map(|rows| claimed(&rows, &claims.members))
    };
    match rows {
        Ok(claimed) => {
            for (member, batches) in claimed {
                lock(&inner.wakeups).claimed(member.id);
                member.dispatch(batches);
            }
            Ok(())
        }
        Err(error) => {
            put_back(reported);
            Err(error)
        }
    }
}

/// Stores one member's reports, without claiming anything.
pub(super) async fn report(
    connection: &Connection,
    session: i64,
    member: &Arc<Member>,
) -> Result<(), QueryError> {
    let reported = vec![member.clone().with_reports()];
    let answer = {
        let reports = Reports::of(&reported);
        send(connection, POLL, session, &reports, &Claims::default()).await
    };
    if answer.is_err() {
        put_back(reported);
    }
    answer.map(|_| ())
}

fn put_back(reported: Reported) {
    for (member, reports) in reported {
        member.claims().put_back(reports);
    }
}

async fn send(
    connection: &Connection,
    statement: &(impl ToStatement + ?Sized),
    session: i64,
    reports: &Reports<'_>,
    claims: &Claims<'_>,
) -> Result<Vec<Row>, QueryError> {
    let parameters: [&(dyn ToSql + Sync); 15] = [
        &session,
        &reports.groups,
        &reports.streams,
        &reports.handled,
        &reports.are_last,
        &reports.redriven_groups,
        &reports.redriven,
        &reports.park_groups,
        &reports.parks,
        &reports.park_attempts,
        &reports.park_messages,
        &claims.groups,
        &claims.kinds,
        &claims.streams,
        &claims.batches,
    ];
    connection.query(statement, &parameters).await
}

/// Groups the claimed events by member, in order. A stream's batch stops before the first event of
/// a different type.
fn claimed(rows: &[Row], members: &[&Arc<Member>]) -> Vec<(Arc<Member>, Vec<StreamBatch>)> {
    let mut all: HashMap<usize, Vec<StreamBatch>> = HashMap::new();
    let mut is_cut = false;
    for row in rows {
        let Some(index) = usize::try_from(row.get::<_, i32>(0) - 1).ok() else { continue };
        let Some(member) = members.get(index) else { continue };
        let (stream, batches): (&str, _) = (row.get(1), all.entry(index).or_default());
        if batches.last().is_none_or(|batch| batch.stream != stream) {
            let deaths = u32::try_from(row.get::<_, i32>(7)).unwrap_or(0);
            batches.push(StreamBatch { stream: stream.to_owned(), deaths, events: Vec::new() });
            is_cut = false;
        }
        let (Some(batch), Some(item)) = (batches.last_mut(), item(row)) else { continue };
        is_cut |= member.kind.as_ref().is_some_and(|kind| *kind != item.event.kind);
        if !is_cut {
            batch.events.push(item);
        }
    }
    all.into_iter().map(|(index, batches)| (members[index].clone(), batches)).collect()
}

fn item(row: &Row) -> Option<ClaimedEvent> {
    let position = row.get::<_, Option<i64>>(2)?;
    let (id, stream, kind) = (row.get(3), row.get(1), row.get(4));
    let event = Arc::new(BusEvent { id, stream, kind, body: trace::from_column(row.get(5)) });
    Some(ClaimedEvent { position, is_redriven: row.get(6), event })
}
