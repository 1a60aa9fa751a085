//! Looks up and expires the markers of an SQL store. See `participants/markers.rs` for the duties.

use super::{Dialect, Scope, SqlParticipant, Store, with_default_timeout};
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::time::Timestamp;
use crate::participants::StoreReply;
use crate::participants::markers::{Attempt, Expiry, Marker, Markers};

/// What an INSERT adds to its columns and to its values, in order to fill the column `attempt`.
pub fn attempt_column(attempt: Option<Attempt>) -> (&'static str, String) {
    attempt.map_or_default(|it| (", attempt", format!(", {}", it.time().0)))
}

/// The part of the dialect `D` that implements [`Markers`].
pub trait MarkerDialect<D: Dialect> {
    /// Whether a COMMIT row that is kept also has its attempt in a separate column.
    const HAS_ATTEMPT_COLUMN: bool = false;

    fn keeps_markers(&self) -> bool;

    /// The names of the transactions that the same journal has made under another store name.
    fn names_under(scope: &Scope<D::Names>, name: &StoreName) -> D::Names;

    fn find_markers(
        store: &Store<D>,
        scope: &Scope<D::Names>,
        id: &CoordinationId,
    ) -> impl Future<Output = Result<Vec<Marker>, String>> + Send;

    fn list_markers(
        store: &Store<D>,
        scope: &Scope<D::Names>,
        until: Timestamp,
        limit: usize,
    ) -> impl Future<Output = Result<Vec<Marker>, String>> + Send;

    fn remove_marker(
        store: &Store<D>,
        scope: &Scope<D::Names>,
        id: &CoordinationId,
        attempt: Attempt,
    ) -> impl Future<Output = Result<(), String>> + Send;

    fn expire_markers(
        store: &Store<D>,
        scope: &Scope<D::Names>,
        expiry: &Expiry,
    ) -> impl Future<Output = Result<bool, String>> + Send;

    fn find_stray(
        store: &Store<D>,
        expiry: &Expiry,
    ) -> impl Future<Output = Result<Option<Timestamp>, String>> + Send;
}

impl<S: SqlParticipant> Markers for S {
    fn keeps(&self) -> bool {
        self.store().dialect.keeps_markers()
    }

    fn find(&self, id: CoordinationId, reply: StoreReply<Vec<Marker>>) {
        self.store().answer(reply, |store| async move {
            let found = async { S::Dialect::find_markers(&store, &*store.attached()?, &id).await };
            with_default_timeout(found).await.map_err(|it| store.error("read the markers of", &it))
        });
    }

    fn list(&self, until: Timestamp, limit: usize, reply: StoreReply<Vec<Marker>>) {
        self.store().answer(reply, |store| async move {
            let found =
                async { S::Dialect::list_markers(&store, &*store.attached()?, until, limit).await };
            with_default_timeout(found).await.map_err(|it| store.error("read the markers of", &it))
        });
    }

    fn remove(&self, id: CoordinationId, attempt: Attempt, reply: StoreReply<()>) {
        self.store().answer(reply, |store| async move {
            let done = async {
                S::Dialect::remove_marker(&store, &*store.attached()?, &id, attempt).await
            };
            with_default_timeout(done).await.map_err(|it| store.error("delete a marker of", &it))
        });
    }

    fn expire(&self, expiry: Expiry, reply: StoreReply<bool>) {
        self.store().answer(reply, |store| async move {
            let done = async {
                let own = store.attached()?;
                let other = expiry.name.as_ref().map(|name| Scope {
                    cluster: own.cluster.clone(),
                    store: name.clone(),
                    names: S::Dialect::names_under(&own, name),
                });
                S::Dialect::expire_markers(&store, other.as_ref().unwrap_or(&own), &expiry).await
            };
            with_default_timeout(done).await.map_err(|it| store.error("delete markers of", &it))
        });
    }

    fn find_stray(&self, expiry: Expiry, reply: StoreReply<Option<Timestamp>>) {
        self.store().answer(reply, |store| async move {
            let found = with_default_timeout(S::Dialect::find_stray(&store, &expiry)).await;
            found.map_err(|it| store.error("read the markers of", &it))
        });
    }
}
