//! A snapshot of the committed rows, implemented as a transaction that stays open on a dedicated
//! connection.
//!
//! Invariant: the connection does not come from the pool, and is closed afterwards.

use std::sync::Arc;

use tokio::sync::Mutex;
use tokio::time::timeout;

use super::{Dialect, FETCH_TIMEOUT, Lease, Store, with_default_timeout};
use crate::base::tasks::SpawnBoxed;
use crate::model::value::Value;
use crate::participants::{RowSnapshot, Rows, StoreReply};

pub(super) struct SqlSnapshot<D: Dialect> {
    pub(super) store: Arc<Store<D>>,
    /// `None` until the snapshot is taken, and whenever its connection is in an unknown state.
    pub(super) open: Arc<Mutex<Option<Lease<D>>>>,
}

impl<D: Dialect> Store<D> {
    async fn taken(&self, earlier: Option<Lease<D>>) -> Result<Lease<D>, String> {
        let mut lease = match earlier {
            Some(lease) => lease,
            None => self.pool.lease_dedicated().await?,
        };
        D::begin_snapshot(&mut lease).await?;
        Ok(lease)
    }

    async fn fetch_from(
        open: &mut Option<Lease<D>>,
        statement: &str,
        parameters: &[Value],
    ) -> Result<Rows, String> {
        if let Some(refusal) = D::query_refusal(statement, parameters) {
            return Err(format!("the query {refusal}"));
        }
        let mut lease = open.take().ok_or("the snapshot is no longer open")?;
        let fetched = timeout(FETCH_TIMEOUT, D::fetch_in(&mut lease, statement, parameters));
        let rows = fetched.await.map_err(|_| "the query timed out after 300 s")?;
        *open = Some(lease);
        rows
    }
}

impl<D: Dialect> RowSnapshot for SqlSnapshot<D> {
    fn take(&self, reply: StoreReply<()>) {
        let (store, open) = (Arc::clone(&self.store), Arc::clone(&self.open));
        self.store.handle.spawn_boxed(async move {
            let mut open = open.lock().await;
            let taken = with_default_timeout(store.taken(open.take())).await;
            let taken = taken.map(|lease| *open = Some(lease));
            reply.send(taken.map_err(|reason| store.error("take a snapshot of", &reason)));
        });
    }

    fn fetch(&self, statement: String, parameters: Vec<Value>, reply: StoreReply<Rows>) {
        let (store, open) = (Arc::clone(&self.store), Arc::clone(&self.open));
        self.store.handle.spawn_boxed(async move {
            let rows =
                Store::<D>::fetch_from(&mut *open.lock().await, &statement, &parameters).await;
            reply.send(rows.map_err(|reason| store.error("fetch from the snapshot of", &reason)));
        });
    }
}
