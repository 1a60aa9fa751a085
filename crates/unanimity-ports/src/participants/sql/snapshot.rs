//! A snapshot of the committed rows, implemented as a transaction that stays open.
//!
//! Invariants: only a brief snapshot takes its connection from the pool; a connection is
//! reused only once the transaction has ended.

use std::sync::Arc;

use tokio::sync::Mutex;

use super::fetch::Query;
use super::pool::Purpose;
use super::{Dialect, Lease, Store, with_default_timeout};
use crate::base::cancellation::Cancellation;
use crate::base::tasks::SpawnBoxed;
use crate::model::value::Value;
use crate::participants::{RowSnapshot, Rows, StoreReply};

pub(super) struct SqlSnapshot<D: Dialect> {
    store: Arc<Store<D>>,
    is_brief: bool,
    /// `None` until the snapshot is taken, and whenever its connection is in an unknown state.
    open: Arc<Mutex<Option<Lease<D>>>>,
    process: u32,
}

impl<D: Dialect> SqlSnapshot<D> {
    pub(super) fn new(store: Arc<Store<D>>, is_brief: bool) -> Self {
        Self { store, is_brief, open: Arc::default(), process: std::process::id() }
    }
}

impl<D: Dialect> Drop for SqlSnapshot<D> {
    fn drop(&mut self) {
        // A forked child has no runtime, and must not use its parent's connection.
        if self.process != std::process::id() {
            return;
        }
        let open = Arc::clone(&self.open);
        self.store.handle.spawn_boxed(async move {
            let lease = open.lock().await.take();
            if let Some(mut lease) = lease {
                // After a failure, the connection is closed, which ends the transaction too.
                drop(with_default_timeout(D::end_snapshot(&mut lease)).await);
            }
        });
    }
}

impl<D: Dialect> Store<D> {
    async fn taken(&self, earlier: Option<Lease<D>>, is_brief: bool) -> Result<Lease<D>, String> {
        let mut lease = match earlier {
            Some(mut lease) => {
                D::end_snapshot(&mut lease).await?;
                lease.mark_dirty();
                lease
            }
            None if is_brief => self.pool.lease(Purpose::Work).await?,
            None => self.pool.lease_dedicated().await?,
        };
        D::begin_snapshot(&mut lease).await?;
        Ok(lease)
    }
}

impl<D: Dialect> RowSnapshot for SqlSnapshot<D> {
    fn take(&self, reply: StoreReply<()>) {
        let (store, open) = (Arc::clone(&self.store), Arc::clone(&self.open));
        let is_brief = self.is_brief;
        self.store.handle.spawn_boxed(async move {
            let mut open = open.lock().await;
            let taken = with_default_timeout(store.taken(open.take(), is_brief)).await;
            let taken = taken.map(|lease| *open = Some(lease));
            reply.send(taken.map_err(|reason| store.error("take a snapshot of", &reason)));
        });
    }

    fn fetch_until(
        &self,
        statement: String,
        parameters: Vec<Value>,
        until: Cancellation,
        reply: StoreReply<Rows>,
    ) {
        let (store, open) = (Arc::clone(&self.store), Arc::clone(&self.open));
        self.store.handle.spawn_boxed(async move {
            let mut open = open.lock().await;
            let rows = Query::new(statement, parameters, until).run_in(&store, &mut open).await;
            drop(open);
            reply.send(rows.map_err(|reason| store.error("fetch from the snapshot of", &reason)));
        });
    }
}
