//! Finds and expires the markers and COMMIT rows that are kept after their coordinations.
//!
//! A marker's `applied_at` is its attempt if it has microseconds, and a COMMIT row has the attempt
//! at the end of `read_only`. Invariant: the first expiry creates the indexes in a file of an
//! earlier release, so that opening a store never waits for the write lock.

use std::time::Duration;

use rusqlite::{Params, Row};

use super::SqliteStore;
use super::queue::{Job, Request};
use super::writer::Writer;
use crate::model::ids::CoordinationId;
use crate::model::time::Timestamp;
use crate::participants::last_resource::decode_attempt;
use crate::participants::markers::{Attempt, EXPIRY_BATCH, Expiry, Marker, Markers, newest};
use crate::participants::{NOT_OPEN, ParticipantError, StoreReply};

pub(super) const CREATE_INDEXES: &str = "
    CREATE INDEX IF NOT EXISTS unanimity_applied_by_time
        ON unanimity_applied (cluster_id, store_name, applied_at);
    CREATE INDEX IF NOT EXISTS unanimity_decisions_by_time
        ON unanimity_decisions (decision, decided_at);";

const TIMEOUT: Duration = Duration::from_secs(30);

/// One of the two tables. The first two parameters of its statements are the journal and the store.
struct Table {
    name: &'static str,
    id: &'static str,
    time: &'static str,
    /// The condition for the rows of this store's commits.
    own: &'static str,
    /// The condition for the start of the primary key.
    key: &'static str,
    /// The conditions for the rows of other stores' commits, each a range of an index.
    others: &'static [&'static str],
    /// The attempt in microseconds, or NULL.
    attempt: &'static str,
    read_only: &'static str,
}

const TABLES: [Table; 2] = [
    Table {
        name: "unanimity_applied",
        id: "transaction_id",
        time: "applied_at",
        own: "cluster_id = ?1 AND store_name = ?2",
        key: "cluster_id = ?1 AND store_name = ?2",
        others: &["(cluster_id, store_name) < (?1, ?2)", "(cluster_id, store_name) > (?1, ?2)"],
        attempt: "iif(length(applied_at) = 32, strftime('%s', substr(applied_at, 1, 19)) * 1000000
            + substr(applied_at, 21, 6), NULL)",
        read_only: "NULL",
    },
    Table {
        name: "unanimity_decisions",
        id: "coordination_id",
        time: "decided_at",
        // The plus keeps the primary key from being preferred to the index.
        own: "decision = 'COMMIT' AND +cluster_id = ?1 AND store_name = ?2",
        key: "cluster_id = ?1 AND +decision = 'COMMIT' AND store_name = ?2",
        others: &["decision = 'COMMIT' AND NOT (cluster_id = ?1 AND store_name = ?2)"],
        attempt: "iif(read_only GLOB '*[0-9]]', CAST(substr(read_only, -17, 16) AS INTEGER), NULL)",
        read_only: "read_only",
    },
];

impl Table {
    /// The condition for expired rows. The third and fourth parameters are the two times.
    fn expired(&self, expiry: &Expiry) -> String {
        let Self { time, attempt, .. } = self;
        format!("{time} > ?3 AND {time} < ?4 AND {attempt} NOT IN ({})", expiry.open_as_sql())
    }
}

/// Which markers to read.
pub(super) enum Selection {
    Of(CoordinationId),
    Latest { until: Timestamp, limit: usize },
    Stray(Expiry),
}

/// Which markers to delete.
pub(super) enum Deletion {
    Of(CoordinationId, Attempt),
    Expired(Expiry),
}

/// Formats a time so that it follows both forms of the same millisecond.
fn upper_bound(at: Timestamp) -> String {
    if at == Timestamp::NEVER { "A".to_owned() } else { at.to_rfc3339() }
}

fn marker_in(row: &Row<'_>) -> rusqlite::Result<Option<Marker>> {
    let Ok(id) = CoordinationId::new(&row.get::<_, String>(0)?) else { return Ok(None) };
    let written = Timestamp(row.get::<_, Option<i64>>(1)?.unwrap_or(0));
    Ok(Some(match row.get::<_, Option<String>>(3)? {
        Some(read_only) => Marker { id, at: written, attempt: decode_attempt(&read_only) },
        None => Marker::new(id, row.get::<_, Option<i64>>(2)?.map_or(written, Timestamp)),
    }))
}

impl Writer {
    fn select(
        &self,
        table: &Table,
        rest: &str,
        values: impl Params,
    ) -> rusqlite::Result<Vec<Marker>> {
        let Table { name, id, time, attempt, read_only, .. } = table;
        let text = format!(
            "SELECT {id}, strftime('%s', substr({time}, 1, 19)) * 1000000
                + substr({time}, 21, 3) * 1000, {attempt}, {read_only} FROM {name} WHERE {rest}"
        );
        let mut statement = self.connection.prepare(&text)?;
        let rows = statement.query_map(values, marker_in)?;
        rows.filter_map(Result::transpose).collect()
    }

    fn select_stray(&self, table: &Table, expiry: &Expiry) -> rusqlite::Result<Vec<Marker>> {
        let (after, before) = (expiry.after.to_rfc3339(), expiry.before.to_rfc3339());
        let values = [self.owner.cluster.as_str(), self.owner.store.as_str(), &after, &before];
        let mut found = Vec::new();
        for others in table.others {
            let rest = format!("{others} AND {} LIMIT 1", table.expired(expiry));
            found.extend(self.select(table, &rest, values)?);
        }
        Ok(found)
    }

    pub(super) fn read_markers(&self, which: &Selection) -> Result<Vec<Marker>, ParticipantError> {
        let (cluster, store) = (self.owner.cluster.as_str(), self.owner.store.as_str());
        let mut found = Vec::new();
        for table @ Table { id, time, own, key, attempt, .. } in &TABLES {
            let some = match which {
                Selection::Of(wanted) => {
                    self.select(table, &format!("{key} AND {id} = ?3"), self.key(wanted))
                }
                Selection::Latest { until, limit } => {
                    let rest = format!(
                        "{own} AND {time} <= ?3 AND {attempt} > 0
                         ORDER BY {time} DESC LIMIT {limit}"
                    );
                    self.select(table, &rest, [cluster, store, &upper_bound(*until)])
                }
                Selection::Stray(expiry) => self.select_stray(table, expiry),
            };
            found.extend(some.map_err(|error| ParticipantError::new(self.describe(&error)))?);
        }
        Ok(match which {
            Selection::Of(_) | Selection::Stray(_) => found,
            Selection::Latest { limit, .. } => newest(found, *limit),
        })
    }

    /// Deletes markers while holding the writer lock. Returns `None` if the request must wait.
    pub(super) fn delete_kept(
        &mut self,
        which: &Deletion,
    ) -> Option<Result<bool, ParticipantError>> {
        let deleted = self.immediately(|writer| {
            writer.connection.execute_batch(CREATE_INDEXES)?;
            let mut is_full = false;
            for table in &TABLES {
                is_full |= writer.delete_from(table, which)? >= EXPIRY_BATCH;
            }
            Ok(is_full)
        })?;
        Some(deleted.map_err(|error| ParticipantError::new(self.describe(&error))))
    }

    fn delete_from(&self, table: &Table, which: &Deletion) -> rusqlite::Result<usize> {
        let Table { name, id, own, key, attempt, .. } = table;
        let (cluster, store) = (self.owner.cluster.as_str(), self.owner.store.as_str());
        match which {
            Deletion::Of(wanted, of) => self.connection.execute(
                &format!("DELETE FROM {name} WHERE {key} AND {id} = ?3 AND {attempt} = ?4"),
                (cluster, store, wanted.as_str(), of.time().0),
            ),
            Deletion::Expired(expiry) => {
                let expired = format!(
                    "SELECT {id} FROM {name} WHERE {own} AND {} LIMIT {EXPIRY_BATCH}",
                    table.expired(expiry)
                );
                let store = expiry.name.as_ref().map_or(store, |name| name.as_str());
                let values =
                    (cluster, store, expiry.after.to_rfc3339(), expiry.before.to_rfc3339());
                // Look first, because even a DELETE of nothing takes the write lock.
                if !self.connection.prepare(&expired)?.exists(values.clone())? {
                    return Ok(0);
                }
                let text = format!("DELETE FROM {name} WHERE {key} AND {id} IN ({expired})");
                self.connection.execute(&text, values)
            }
        }
    }
}

impl SqliteStore {
    fn read_markers(&self, which: Selection, reply: StoreReply<Vec<Marker>>) {
        if let Some(Request::ReadMarkers(_, reply)) = self.send(Request::ReadMarkers(which, reply))
        {
            reply.send(Err(ParticipantError::new(NOT_OPEN)));
        }
    }
}

impl Markers for SqliteStore {
    fn keeps(&self) -> bool {
        true
    }

    fn find(&self, id: CoordinationId, reply: StoreReply<Vec<Marker>>) {
        self.read_markers(Selection::Of(id), reply);
    }

    fn list(&self, until: Timestamp, limit: usize, reply: StoreReply<Vec<Marker>>) {
        self.read_markers(Selection::Latest { until, limit }, reply);
    }

    fn remove(&self, id: CoordinationId, attempt: Attempt, reply: StoreReply<()>) {
        let reply = reply.after(|_: bool, reply| reply.send(Ok(())));
        self.submit(TIMEOUT, Job::DeleteMarkers { which: Deletion::Of(id, attempt), reply });
    }

    fn find_stray(&self, expiry: Expiry, reply: StoreReply<Option<Timestamp>>) {
        let oldest = |found: Vec<Marker>, reply: StoreReply<_>| {
            reply.send(Ok(found.iter().map(|it| it.at).min()));
        };
        self.read_markers(Selection::Stray(expiry), reply.after(oldest));
    }

    fn expire(&self, expiry: Expiry, reply: StoreReply<bool>) {
        self.submit(TIMEOUT, Job::DeleteMarkers { which: Deletion::Expired(expiry), reply });
    }
}
