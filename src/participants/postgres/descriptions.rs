//! Queries the server for the types of a statement's parameters and columns.
//!
//! Values are encoded according to their parameter types (see `values`). A statement is described
//! inside the transaction that runs it. The server then holds locks on its tables, so no migration
//! can run in between. Invariants: no description outlives its transaction; nothing is left behind
//! on a pooler's connection.

use futures_util::future::join_all;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error, SimpleQueryMessage, Statement};

use super::Lease;

/// Finds the driver's internal queries for custom types. The driver keeps them as named prepared
/// statements for the lifetime of the client.
const TYPE_QUERIES: &str = "SELECT format('DEALLOCATE %I', name) FROM pg_prepared_statements \
     WHERE NOT from_sql AND name ~ '^s[0-9]+$' AND statement ~ 'FROM pg_catalog.pg_'";

/// The server's description of a statement.
#[derive(Clone, Debug)]
pub(super) struct Description {
    pub(super) parameters: Vec<Type>,
    /// The parameter types that were sent to the server (see `declarations`). Usually empty.
    pub(super) declared: Vec<Type>,
    pub(super) columns: Vec<(String, Type)>,
    /// The parsed statement. The driver closes it on the server when the last clone is dropped.
    /// Behind a pooler, that must happen before the transaction ends.
    pub(super) parsed: Option<Statement>,
}

impl Description {
    /// Describes a statement in the current transaction.
    pub(super) async fn fetch(client: &Client, text: &str) -> Result<Self, Error> {
        Self::fetch_declared(client, text, Vec::new()).await
    }

    /// Like `fetch`, but declares the types of the parameters.
    pub(super) async fn fetch_declared(
        client: &Client,
        text: &str,
        declared: Vec<Type>,
    ) -> Result<Self, Error> {
        let parsed = client.prepare_typed(text, &declared).await?;
        let columns = parsed.columns().iter();
        let columns = columns.map(|it| (it.name().to_owned(), it.type_().clone())).collect();
        Ok(Self { parameters: parsed.params().to_vec(), declared, columns, parsed: Some(parsed) })
    }

    /// Describes several statements in one round trip.
    pub(super) async fn fetch_all(client: &Client, texts: &[&str]) -> Vec<Result<Self, Error>> {
        join_all(texts.iter().map(|text| Self::fetch(client, text))).await
    }

    /// Whether the statement uses types that are not built in.
    pub(super) fn has_custom_types(&self) -> bool {
        let columns = self.columns.iter().map(|(_, ty)| ty);
        self.parameters.iter().chain(columns).any(|ty| Type::from_oid(ty.oid()).is_none())
    }
}

/// Returns all descriptions, or the error that aborted the transaction and the index of its
/// statement.
pub(super) fn all_or_root_error(
    answers: Vec<Result<Description, Error>>,
) -> Result<Vec<Description>, (usize, Error)> {
    let is_effect = |error: &Error| error.code() == Some(&SqlState::IN_FAILED_SQL_TRANSACTION);
    let cause = answers.iter().position(|it| it.as_ref().is_err_and(|error| !is_effect(error)));
    let answers = answers.into_iter().enumerate().skip(cause.unwrap_or(0));
    answers.map(|(index, answer)| answer.map_err(|error| (index, error))).collect()
}

/// Whether describing a statement left the driver's type queries on a pooler's connection.
pub(super) fn leaves_type_queries(lease: &mut Lease, description: &Description) -> bool {
    !lease.session().is_direct && description.has_custom_types()
}

/// Deallocates the driver's type queries. The client would try to reuse them by name, so it must
/// not describe anything else, and is closed after this transaction.
pub(super) async fn deallocate_type_queries(lease: &mut Lease) -> Result<(), Error> {
    lease.discard();
    let client = &lease.session().client;
    for answer in client.simple_query(TYPE_QUERIES).await? {
        if let SimpleQueryMessage::Row(row) = answer {
            client.batch_execute(row.get(0).unwrap_or_default()).await?;
        }
    }
    Ok(())
}

/// Deallocates the type queries in a transaction that is being abandoned and may have failed. An
/// empty transaction is chained to it, so that the pooler does not hand the connection to another
/// client first.
pub(super) async fn abandon_type_queries(lease: &mut Lease) {
    lease.discard();
    // Errors are ignored: they mean that the connection is broken, and the caller reports the
    // original cause.
    if lease.session().client.batch_execute("ROLLBACK AND CHAIN").await.is_ok() {
        let _ = deallocate_type_queries(lease).await;
    }
}
