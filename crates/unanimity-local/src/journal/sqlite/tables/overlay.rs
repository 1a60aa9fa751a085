//! An overlay of the log records not yet applied to the tables, so that queries need not wait for
//! them.
//!
//! After a crash, the tables may be hundreds of thousands of records behind, and another process
//! may hold their write lock. A query therefore reads the tables as they are, and uses the writer's
//! view for each coordination that has newer records. Invariant: the result reflects every record
//! queued before the query.

use std::cmp::Reverse;
use std::collections::HashMap;

use rusqlite::{Connection, OptionalExtension, params_from_iter};

use super::query::{history_query, states};
use super::table;
use crate::journal::sqlite::error::Result;
use crate::journal::sqlite::view::Summary;
use crate::journal::{HistoryFilter, StoredCoordination};
use crate::model::ids::CoordinationId;
use crate::model::outcome::TransactionState;
use crate::model::time::Timestamp;
use crate::model::workflow::dispatcher;

/// A snapshot of the coordinations that have records not yet applied to the tables.
#[derive(Default)]
pub(crate) struct Overlay(HashMap<CoordinationId, OverlayEntry, foldhash::fast::RandomState>);

/// The current state of one coordination.
struct OverlayEntry {
    /// The position of its first unapplied record.
    position: i64,
    summary: Summary,
}

impl Overlay {
    /// Adds a coordination, unless it is already present.
    pub(crate) fn add(&mut self, id: &CoordinationId, position: i64, summary: &Summary) {
        if !self.0.contains_key(id) {
            let coordination = OverlayEntry { position, summary: summary.clone() };
            self.0.insert(id.clone(), coordination);
        }
    }

    /// Lists coordinations, newest first.
    pub(crate) fn history(
        &self,
        connection: &Connection,
        filter: &HistoryFilter,
    ) -> Result<Vec<StoredCoordination>> {
        // The rows of the overlaid coordinations are stale and will be skipped, so fetch extra
        // rows.
        let limit = filter.limit.saturating_add(self.0.len());
        let (sql, parameters) = history_query(
            &HistoryFilter { limit, ..filter.clone() },
            table::has_sleepers(connection)?,
        );
        let mut statement = connection.prepare_cached(&sql)?;
        let mut rows = statement.query(params_from_iter(parameters))?;
        let mut ahead = self.latest(connection, filter)?.into_iter().peekable();
        let mut found = Vec::new();
        while found.len() < filter.limit {
            let Some(row) = rows.next()? else { break };
            let id = row.get_ref(0)?.as_str().map_err(rusqlite::Error::from)?;
            if self.0.contains_key(id) {
                continue;
            }
            if !table::may_match(connection, row, filter)? {
                continue;
            }
            let stored = if filter.omits_values() {
                table::read_summary(row)?
            } else {
                table::read(connection, row)?
            };
            if !filter.matches_contents(&stored) {
                continue;
            }
            while let Some(later) = ahead.next_if(|later| later.created_at >= stored.created_at) {
                found.push(later);
            }
            found.push(stored);
        }
        found.extend(ahead);
        found.truncate(filter.limit);
        Ok(found.into_iter().map(|stored| filter.listed(stored)).collect())
    }

    /// The newest overlaid coordinations that match the filter, newest first.
    fn latest(
        &self,
        connection: &Connection,
        filter: &HistoryFilter,
    ) -> Result<Vec<StoredCoordination>> {
        type Found = (Reverse<(Timestamp, i64)>, StoredCoordination);
        let shorten = |found: &mut Vec<Found>| {
            found.sort_unstable_by_key(|(order, _)| *order);
            found.truncate(filter.limit);
        };
        let mut found: Vec<Found> = Vec::new();
        for OverlayEntry { position, summary } in self.0.values() {
            let stored = summary.get();
            if filter.matches(&stored)
                && !(filter.omits_hops && self.is_hop(connection, &stored)?)
            {
                found.push((Reverse((stored.created_at, *position)), stored.into_owned()));
            }
            // Truncate along the way to bound memory, since most matches will not make the limit.
            if found.len() / 2 > filter.limit.max(100) {
                shorten(&mut found);
            }
        }
        shorten(&mut found);
        Ok(found.into_iter().map(|(_, stored)| stored).collect())
    }

    /// Whether this is a hop of a choreographed saga that is in this journal.
    fn is_hop(&self, connection: &Connection, stored: &StoredCoordination) -> Result<bool> {
        let Some(saga) = &stored.request.root else { return Ok(false) };
        Ok(self.0.contains_key(saga) || table::exists(connection, saga)?)
    }

    /// How many coordinations are in each state.
    pub(crate) fn states(&self, connection: &Connection) -> Result<HashMap<TransactionState, u64>> {
        let _snapshot = super::table::snapshot(connection)?;
        let mut states = states(connection)?;
        let mut outdated = connection.prepare_cached(&format!(
            "SELECT state FROM coordination_transactions \
             WHERE coordination_id = ?1 AND NOT {}",
            super::query::IS_HOP
        ))?;
        for (id, OverlayEntry { summary, .. }) in
            self.0.iter().filter(|(id, _)| dispatcher::kind_of(id).is_none())
        {
            let row: Option<String> =
                outdated.query_row([id.as_str()], |row| row.get(0)).optional()?;
            if let Some(count) = row
                .and_then(|name| TransactionState::parse(&name))
                .and_then(|it| states.get_mut(&it))
            {
                *count = count.saturating_sub(1);
            }
            let stored = summary.get();
            *states.entry(stored.state).or_default() +=
                u64::from(!self.is_hop(connection, &stored)?);
        }
        states.retain(|_, count| *count > 0);
        Ok(states)
    }
}
