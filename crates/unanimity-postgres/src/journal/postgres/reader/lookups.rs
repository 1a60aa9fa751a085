//! Finds coordinations by id. The lookups that arrive during one statement share the next.
//!
//! Invariants: the writer adds a lookup, so its statement sees the earlier records of its ids. A
//! damaged row fails only the lookups that ask for it.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};

use futures_util::future::LocalBoxFuture;

use super::{Query, with_retries};
use crate::base::sync::lock;
use crate::journal::postgres::PostgresJournal;
use crate::journal::postgres::error::{Connection, Result};
use crate::journal::postgres::pool::Pool;
use crate::journal::postgres::shared::Inner;
use crate::journal::postgres::table::{self, Extent};
use crate::journal::postgres::writing::queue::Request;
use crate::journal::{JournalError, JournalReply, StoredCoordination};
use crate::model::ids::CoordinationId;

/// A lookup of more ids has its own statement, so that it delays no other.
const IDS_MAX: usize = 16;
/// The number of lookups per statement, which bounds the size of its result.
const LOOKUPS_MAX: usize = 256;

type Found = Vec<StoredCoordination>;

/// The ids that one caller asks for.
pub(crate) struct Lookup {
    pub(crate) ids: Vec<CoordinationId>,
    extent: Extent,
    pub(crate) reply: JournalReply<Found>,
}

impl PostgresJournal {
    pub(crate) fn look_up(
        &self,
        ids: Vec<CoordinationId>,
        extent: Extent,
        reply: JournalReply<Found>,
    ) {
        if ids.len() > IDS_MAX {
            return self.query(reply, async move |it, _| find(it, &ids, extent).await);
        }
        self.inner.queue.submit(Request::Find(Lookup { ids, extent, reply }));
    }
}

async fn find(connection: &Connection, ids: &[CoordinationId], extent: Extent) -> Result<Found> {
    let names: Vec<&str> = ids.iter().map(CoordinationId::as_str).collect();
    Ok(table::select(connection, &names, extent).await?.into_iter().map(|it| it.stored).collect())
}

impl Lookup {
    pub(super) async fn serve_alone(self, inner: &Inner, pool: &Pool<'_>) {
        let Self { ids, extent, reply } = self;
        let read = async |it: &Connection, _: &Inner| find(it, &ids, extent).await;
        reply.send(with_retries(inner, pool, read).await);
    }
}

/// The lookups that wait for a statement. `None` while no query serves them.
#[derive(Clone, Default)]
pub(crate) struct Lookups(Arc<Mutex<Option<Vec<Lookup>>>>);

impl Lookups {
    /// Returns the query that the reader must run, unless it has one already.
    pub(crate) fn add(&self, lookup: Lookup) -> Option<Box<dyn Query>> {
        let mut waiting = lock(&self.0);
        let is_served = waiting.is_some();
        waiting.get_or_insert_default().push(lookup);
        if is_served { None } else { Some(Box::new(self.clone())) }
    }

    /// Takes the oldest lookup, and those that can share its statement.
    fn take(&self) -> Vec<Lookup> {
        let mut guard = lock(&self.0);
        let waiting = guard.get_or_insert_default();
        let extent = waiting.first().map(|it| it.extent);
        waiting.extract_if(.., |it| Some(it.extent) == extent).take(LOOKUPS_MAX).collect()
    }

    async fn serve_some(&self, inner: &Inner, pool: &Pool<'_>) -> Result<(), JournalError> {
        let some = self.take();
        let Some(extent) = some.first().map(|it| it.extent) else { return Ok(()) };
        let ids: BTreeSet<_> = some.iter().flat_map(|it| &it.ids).collect();
        let ids: Vec<CoordinationId> = ids.into_iter().cloned().collect();
        let read = async |it: &Connection, _: &Inner| find(it, &ids, extent).await;
        match with_retries(inner, pool, read).await {
            Ok(found) => {
                let by_id: HashMap<_, _> = found.iter().map(|it| (&it.request.id, it)).collect();
                for Lookup { ids, reply, .. } in some {
                    let own = ids.iter().filter_map(|id| by_id.get(id).copied());
                    reply.send(Ok(own.cloned().collect()));
                }
            }
            Err(JournalError::Damaged { .. }) => {
                for lookup in some {
                    lookup.serve_alone(inner, pool).await;
                }
            }
            Err(error) => {
                for lookup in some {
                    lookup.reply.send(Err(error.clone()));
                }
                return Err(error);
            }
        }
        Ok(())
    }
}

impl Query for Lookups {
    fn run<'a>(self: Box<Self>, inner: &'a Inner, pool: &'a Pool<'a>) -> LocalBoxFuture<'a, ()> {
        Box::pin(async move {
            loop {
                if let Err(error) = self.serve_some(inner, pool).await {
                    // The others have waited through the same outage.
                    return self.fail(error);
                }
                if lock(&self.0).take_if(|waiting| waiting.is_empty()).is_some() {
                    return;
                }
                if !inner.queue.is_shut() {
                    // Other queries may be waiting for the connection.
                    return inner.send_to_reader(Request::Query(self));
                }
            }
        })
    }

    fn fail(self: Box<Self>, error: JournalError) {
        let waiting = lock(&self.0).take();
        for lookup in waiting.into_iter().flatten() {
            lookup.reply.send(Err(error.clone()));
        }
    }
}
