//! Checks that no per-event statement does a full table scan.
//!
//! SQLite counts the rows that each statement visits without an index.

use std::ffi::CStr;

use rusqlite::{Connection, ffi};

use super::JournalBusOptions;
use super::store::{self, Claim, JoinGroup, Publication, Retention};
use super::writer::open;
use crate::events::BusEvent;
use crate::events::claims::Report;
use crate::model::time::Timestamp;
use crate::model::value::Value;

const KEPT: i64 = 2_000;
const AT: Timestamp = Timestamp(1);

fn event(number: i64) -> BusEvent {
    let (id, stream) = (format!("e{number}"), format!("s{number}"));
    BusEvent { id, kind: format!("K{}", number % 2), stream, body: Value::Null }
}

fn join(connection: &Connection, name: &str, kind: Option<&str>) -> i64 {
    let join = JoinGroup { name, owner: None, kind, earlier_max: KEPT, at: AT };
    store::join_group(connection, &join).unwrap()
}

fn publish(connection: &Connection, numbers: std::ops::Range<i64>) {
    let mut publication = Publication::begin(connection, AT).unwrap();
    for number in numbers {
        publication.add(&event(number)).unwrap();
    }
    publication.end().unwrap();
}

/// Claims one row and marks it as handled.
fn handle(connection: &Connection, group: i64, kind: Option<&str>) {
    assert!(store::has_free_stream(connection, group, kind).unwrap());
    let claim = Claim { group, kind, owner: "me", streams: 1, batch: 4 };
    for batch in store::claim(connection, &claim).unwrap() {
        let handled = batch.events.last().map(|item| item.position);
        let report = Report { stream: batch.stream, handled, is_last: true, ..Report::default() };
        store::settle(connection, group, "me", &report).unwrap();
    }
}

/// Returns each cached statement of the connection, with the rows that it scanned per execution.
fn scans(connection: &Connection) -> Vec<(String, i32)> {
    let mut found = Vec::new();
    // SAFETY: the connection is open, and no other code uses it or its statements concurrently.
    unsafe {
        let mut statement = ffi::sqlite3_next_stmt(connection.handle(), std::ptr::null_mut());
        while !statement.is_null() {
            let count = |what| ffi::sqlite3_stmt_status(statement, what, 0);
            let steps = count(ffi::SQLITE_STMTSTATUS_FULLSCAN_STEP);
            let runs = count(ffi::SQLITE_STMTSTATUS_RUN).max(1);
            let text = CStr::from_ptr(ffi::sqlite3_sql(statement)).to_string_lossy().into_owned();
            found.push((text, steps / runs));
            statement = ffi::sqlite3_next_stmt(connection.handle(), statement);
        }
    }
    found
}

#[test]
fn the_cost_of_an_event_does_not_grow_with_those_that_are_kept() {
    let folder = tempfile::tempdir().unwrap();
    let connection = open(&folder.path().join("bus"), &JournalBusOptions::default()).unwrap();
    connection.set_prepared_statement_cache_capacity(100);
    join(&connection, "away", None);
    let busy = join(&connection, "busy", Some("K1"));
    publish(&connection, 0..KEPT);
    let all = join(&connection, "all", None);
    for round in 0..5 {
        publish(&connection, KEPT + round..KEPT + round + 1);
        handle(&connection, busy, Some("K1"));
        handle(&connection, all, None);
        store::owners(&connection).unwrap();
    }
    let retention = Retention { until: Timestamp(2), events: 0, batch: 10 };
    let (until, _) = store::old_events(&connection, &retention, 0).unwrap().unwrap();
    store::remove_handled(&connection, 0, until).unwrap();
    let scans = scans(&connection);
    assert!(scans.len() > 10, "the statements are there: {scans:#?}");
    for (text, rows) in scans {
        assert!(rows <= 20, "{rows} rows for each run of {text}");
    }
}
