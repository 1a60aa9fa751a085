//! Queries the server for the types of a statement's parameters and columns.
//!
//! Values are encoded according to their parameter types (see `values`). A statement is described
//! inside the transaction that runs it. The server then holds locks on its tables, so no migration
//! can run in between. Invariant: no description outlives its transaction, not even in a pooler
//! (see `db::postgres::unnamed`).

use futures_util::future::join_all;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error, Statement};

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
