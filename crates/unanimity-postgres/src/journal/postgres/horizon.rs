//! Warns about a transaction that keeps the server from removing the journal's old row versions.
//!
//! A snapshot in the journal's database does that, and so does a transaction id in any database.

use std::time::{Duration, Instant};

use super::error::{Connection, Result};
use super::table::get;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const WARNING_INTERVAL: Duration = Duration::from_secs(600);
/// A holder matters once it is this old, and 1,000 transactions have begun since.
const AGE_MIN: Duration = Duration::from_secs(30);

/// If the age of a holder is unknown, a single check needs this many transactions instead.
const TRANSACTIONS_MIN: i32 = 10_000;

/// Every snapshot goes back to the oldest transaction id, so the holder of that id ranks first. The
/// start of another role's transaction is NULL. Sessions without a user are those of autovacuum.
const OLDEST: &str = "SELECT held::text, age(held), \
         extract(epoch FROM clock_timestamp() - since)::bigint, holder, remedy FROM (\
     SELECT transaction, 0, prepared, \
         format('the prepared transaction %L in the database %I', gid, database), \
         CASE WHEN gid ~ '^unanimity([:%].*:.*:|#.*#)' \
         THEN 'start a service with its journal and its store, \
             and do not end it by hand, because its other stores may have committed' \
         ELSE 'have the program that has prepared it commit it or roll it back' END \
     FROM pg_prepared_xacts UNION ALL \
     SELECT it.held, it.rank, xact_start, \
         format('the transaction of the session with pid %s (user %I, application %L)', \
             pid, usename, application_name), \
         format('let it finish, or end it with SELECT pg_terminate_backend(%s)', pid) \
     FROM pg_stat_activity, LATERAL (VALUES (backend_xid, 0), \
         (CASE WHEN coalesce(datname = current_database(), true) THEN backend_xmin END, 1)) \
         AS it(held, rank) \
     WHERE usename IS NOT NULL AND pid <> pg_backend_pid() AND coalesce(query, '') !~* '^vacuum' \
     UNION ALL SELECT xmin, 1, NULL, format('the replication slot %I', slot_name), \
         'end the long query on its standby, or drop the slot if it is unused' \
     FROM pg_replication_slots) AS holders(held, rank, since, holder, remedy) \
     WHERE held IS NOT NULL AND age(held) >= 1000 ORDER BY age(held) DESC, rank, since LIMIT 1";

/// Whatever has the oldest transaction id or snapshot.
pub(crate) struct Holder {
    /// The transaction id from which on the server keeps all row versions.
    held: String,
    age: Option<Duration>,
    transactions: i32,
    pub(crate) problem: String,
    pub(crate) remedy: String,
}

impl Holder {
    pub(crate) async fn find(connection: &Connection) -> Result<Option<Self>> {
        let rows = connection.query_by_key(OLDEST, &[]).await?;
        let Some(row) = rows.first() else { return Ok(None) };
        let (transactions, holder): (i32, &str) = (get(row, 1)?, get(row, 3)?);
        let seconds = get::<Option<i64>>(row, 2)?.and_then(|it| it.try_into().ok());
        let problem = format!(
            "{holder} has kept vacuum from removing the journal's old row versions for \
             {transactions} transactions, so its tables grow and its queries slow down"
        );
        let age = seconds.map(Duration::from_secs);
        Ok(Some(Self { held: get(row, 0)?, age, transactions, problem, remedy: get(row, 4)? }))
    }

    pub(crate) fn is_old(&self) -> bool {
        self.age.map_or(self.transactions >= TRANSACTIONS_MIN, |age| age >= AGE_MIN)
    }
}

/// The periodic check.
pub(crate) struct Watch {
    check_at: Instant,
    /// The latest holder's transaction id, and when it was first seen.
    seen: Option<(String, Instant)>,
}

impl Watch {
    pub(crate) fn new() -> Self {
        Self { check_at: Instant::now() + CHECK_INTERVAL, seen: None }
    }

    /// Checks the server if that is due.
    pub(crate) async fn poll(&mut self, connection: &Connection, server: &str) {
        let now = Instant::now();
        if now < self.check_at {
            return;
        }
        self.check_at = now + CHECK_INTERVAL;
        let found = Holder::find(connection).await.unwrap_or_else(|error| {
            self.check_at = now + WARNING_INTERVAL;
            tracing::warn!(error = %error.at(server), "cannot check for long transactions");
            None
        });
        let Some(holder) = found else { return };
        self.seen.take_if(|(held, _)| *held != holder.held);
        let (_, since) = self.seen.get_or_insert_with(|| (holder.held.clone(), now));
        let age = holder.age.unwrap_or_default().max(now - *since);
        if age >= AGE_MIN {
            self.check_at = now + WARNING_INTERVAL;
            let seconds = age.as_secs();
            tracing::warn!(server, seconds, "{}; {}", holder.problem, holder.remedy);
        }
    }
}
