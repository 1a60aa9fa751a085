//! Runs a query for as long as its caller waits for it.
//!
//! Invariant: a connection that may still get a cancel request never returns to the pool.

use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::cancellation::run_until;
use super::pool::{Connector as _, Purpose};
use super::{Dialect, Lease, QueryError, Store, with_default_timeout};
use crate::base::cancellation::{CANCELLED, Cancellation};
use crate::model::value::Value;
use crate::participants::{ParticipantError, Rows};

const FETCH_TIMEOUT: Duration = Duration::from_secs(300);

/// Why an attempt has failed.
enum Failure {
    NoConnection(String),
    Query(QueryError),
}

impl From<String> for Failure {
    fn from(reason: String) -> Self {
        Self::Query(reason.into())
    }
}

/// A query, and the conditions that stop it.
pub(super) struct Query {
    statement: String,
    parameters: Vec<Value>,
    until: Cancellation,
    deadline: Instant,
}

impl Query {
    pub(super) fn new(statement: String, parameters: Vec<Value>, until: Cancellation) -> Self {
        Self { statement, parameters, until, deadline: Instant::now() + FETCH_TIMEOUT }
    }

    async fn stopped(&self) {
        let _ = timeout_at(self.deadline, self.until.cancelled()).await;
    }

    fn why_stopped(&self) -> String {
        if self.until.is_cancelled() { CANCELLED } else { "the query timed out after 300 s" }
            .to_owned()
    }

    fn check<D: Dialect>(&self) -> Result<(), String> {
        if self.until.is_cancelled() {
            return Err(self.why_stopped());
        }
        let refusal = D::query_refusal(&self.statement, &self.parameters);
        refusal.map_or(Ok(()), |refusal| Err(format!("the query {refusal}")))
    }

    /// Runs the query in a separate transaction.
    pub(super) async fn run<D: Dialect>(&self, store: &Store<D>) -> Result<Rows, ParticipantError> {
        let mut rows = self.attempt(store).await;
        if D::REPEATS_LOST_QUERY && matches!(&rows, Err(Failure::Query(it)) if it.is_lost) {
            store.pool.drop_idle();
            rows = self.attempt(store).await;
        }
        let (reason, is_outage) = match rows {
            Ok(rows) => return Ok(rows),
            Err(Failure::Query(QueryError { reason, is_lost })) => (reason, is_lost),
            // Another attempt to connect would only repeat the wait.
            Err(Failure::NoConnection(reason)) => (reason, !store.pool.is_closed()),
        };
        let open = async { store.pool.connector.open().await.map_err(String::from) };
        let is_away =
            !self.until.is_cancelled() && (is_outage || with_default_timeout(open).await.is_err());
        Err(ParticipantError { is_away, ..store.error("fetch from", &reason) })
    }

    async fn attempt<D: Dialect>(&self, store: &Store<D>) -> Result<Rows, Failure> {
        self.check::<D>()?;
        let mut stopped = pin!(self.stopped());
        let mut lease = tokio::select! {
            biased;
            lease = store.pool.lease(Purpose::Work) => lease.map_err(Failure::NoConnection)?,
            () = &mut stopped => return Err(self.why_stopped().into()),
        };
        let key = Some(D::cancel_key(&mut lease));
        let work = D::fetch(&mut lease, &self.statement, &self.parameters);
        let (rows, is_stopped) = run_until(store, key, stopped, work).await;
        // In MySQL, an interrupted function may return a value instead of an error.
        if is_stopped {
            lease.discard();
            return Err(self.why_stopped().into());
        }
        rows?.map_err(Failure::Query)
    }

    /// Runs the query in the transaction of a snapshot. Closes it if the server does not respond.
    pub(super) async fn run_in<D: Dialect>(
        &self,
        store: &Store<D>,
        open: &mut Option<Lease<D>>,
    ) -> Result<Rows, String> {
        self.check::<D>()?;
        let mut lease = open.take().ok_or("the snapshot is no longer open")?;
        let key = Some(D::cancel_key(&mut lease));
        let work = D::fetch_in(&mut lease, &self.statement, &self.parameters);
        let (rows, is_stopped) = run_until(store, key, self.stopped(), work).await;
        // The end of a query is not the end of the transaction.
        lease.mark_dirty();
        if is_stopped {
            lease.discard();
        }
        *open = rows.is_ok().then_some(lease);
        if is_stopped { Err(self.why_stopped()) } else { rows? }
    }
}
