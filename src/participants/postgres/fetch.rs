//! Reads committed rows, and answers prepares that only read.
//!
//! Everything here runs in a read-only transaction, and is rolled back; the server refuses to
//! write. Columns of types that cannot be read here are cast to text by the server.

use std::pin::pin;

use futures_util::TryStreamExt as _;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Error, Row};

use crate::db::postgres::describe;
use crate::model::value::Value;
use crate::participants::Rows;
use crate::participants::parameters::check_count;
use crate::participants::sql::AttemptError;

use super::descriptions::{Description, DescriptionCache};
use super::fencing::{self, Flush};
use super::prepared::{BEGIN_READ_ONLY, ROLLBACK};
use super::session::{Request, pipeline, rounded};
use super::transaction::{Bound, Closing, Transaction, bind, failed, roll_back, typed};
use super::values::{Read, base, is_readable};
use super::{Attempt, Lease};

/// The texts before and behind a query.
pub(super) struct Around {
    begin: &'static str,
    end: &'static str,
}

/// A transaction of its own.
pub(super) const ALONE: Around = Around { begin: "BEGIN READ ONLY", end: "ROLLBACK" };

/// A part of the transaction that is open, which an error would end.
pub(super) const INSIDE: Around = Around {
    begin: "SAVEPOINT unanimity_read",
    end: "ROLLBACK TO unanimity_read;RELEASE unanimity_read",
};

/// PostgreSQL takes the snapshot with the first statement that reads.
const BEGIN_SNAPSHOT: &str =
    "ROLLBACK;BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY;SELECT txid_current_snapshot()";

/// Begins a transaction that reads everything as of now, in place of the one that is open.
pub(super) async fn begin_snapshot(lease: &mut Lease) -> Result<(), String> {
    let begun = lease.session().client.batch_execute(BEGIN_SNAPSHOT).await;
    begun.map_err(|error| describe(&error))
}

/// Runs a query. The server describes it again, because its table may have other columns by now.
pub(super) async fn rows(
    lease: &mut Lease,
    descriptions: &DescriptionCache,
    (text, values): (&str, &[Value]),
    around: &Around,
) -> Result<Rows, String> {
    check_count(values).map_err(|reason| format!("it {reason}"))?;
    let description = match descriptions.begin_and_fetch(lease, around.begin, text).await {
        Ok(description) => description,
        Err(error) => {
            end(lease, around).await;
            return Err(describe(&error));
        }
    };
    let bound = match bind(values, &description) {
        Ok(bound) => bound,
        Err(reason) => {
            end(lease, around).await;
            return Err(format!("it {reason}"));
        }
    };
    let casting = casting(text, &description);
    let client = &lease.session().client;
    let requests: Vec<Request<'_, Vec<Row>>> = vec![
        Box::pin(all_rows(client, casting.as_deref().unwrap_or(text), &bound)),
        // Also when the query has failed.
        Box::pin(async { client.batch_execute(around.end).await.map(|()| Vec::new()) }),
    ];
    let mut answers = pipeline(requests).await;
    if answers.pop().is_some_and(|ended| ended.is_ok()) {
        lease.mark_clean();
    }
    let table = answers.pop().unwrap_or_else(|| Ok(Vec::new())).map_err(|error| {
        let column = description.columns.iter().find(|(_, ty)| !is_readable(ty));
        match column.filter(|_| casting.is_some()) {
            Some((name, ty)) => format!(
                "cannot read the column '{name}' of type {}; write {name}::text ({})",
                ty.name(),
                describe(&error)
            ),
            None => describe(&error),
        }
    })?;
    let columns = description.columns.iter().map(|(name, _)| name.clone()).collect();
    let types = description.columns.iter().map(|(_, ty)| base(ty).name().to_owned()).collect();
    let rows = table.iter().map(|row| values_of(row, &description)).collect::<Result<_, _>>()?;
    Ok(Rows { columns, types, rows })
}

async fn end(lease: &mut Lease, around: &Around) {
    if lease.session().client.batch_execute(around.end).await.is_ok() {
        lease.mark_clean();
    }
}

async fn all_rows(client: &Client, text: &str, values: &[Bound]) -> Result<Vec<Row>, Error> {
    pin!(client.query_typed_raw(text, typed(values)).await?).try_collect().await
}

/// The same statement with the columns that cannot be read cast to text, if there are any.
/// Columns are renamed by place, because several may have one name.
fn casting(text: &str, description: &Description) -> Option<String> {
    let columns = &description.columns;
    if columns.iter().all(|(_, ty)| is_readable(ty)) {
        return None;
    }
    let names: Vec<String> = (0..columns.len()).map(|index| format!("c{index}")).collect();
    let shown: Vec<String> = columns
        .iter()
        .zip(&names)
        .map(|((_, ty), name)| if is_readable(ty) { name.clone() } else { format!("{name}::text") })
        .collect();
    let inner = text.trim_end_matches(|c: char| c.is_whitespace() || c == ';');
    // The line break ends a comment that the statement may end with.
    Some(format!("SELECT {} FROM ({inner}\n) AS q({})", shown.join(", "), names.join(", ")))
}

/// The values of a row, by the shape of its statement.
pub(super) fn values_of(row: &Row, description: &Description) -> Result<Vec<Value>, String> {
    let values = description.columns.iter().enumerate().map(|(index, (name, ty))| {
        let read: Option<Read> = row.try_get(index).map_err(|error| {
            let (ty, error) = (ty.name(), describe(&error));
            format!("cannot read the column '{name}' of type {ty}: {error}; write {name}::text")
        })?;
        Ok(read.map_or(Value::Null, |read| read.0))
    });
    values.collect()
}

/// Runs statements that look like reads, and keeps nothing. Under locks it checks afterwards
/// whether a later holder came meanwhile. False when a statement writes.
pub(super) async fn check(attempt: &Attempt<'_>, lease: &mut Lease) -> Result<bool, String> {
    let fences = &attempt.call.fences;
    if fences.is_empty() {
        return run(attempt, lease).await;
    }
    let raise = fencing::raise(fences, Flush::Now, rounded(attempt.left()));
    let raised = lease.session().client.batch_execute(&raise).await;
    raised.map_err(|error| fencing::describe_failure(&error))?;
    if !run(attempt, lease).await? {
        return Ok(false);
    }
    let rows = lease.session().client.simple_query(&fencing::read(fences, false)).await;
    fencing::check(&rows.map_err(|error| fencing::describe_failure(&error))?, fences)?;
    Ok(true)
}

async fn run(attempt: &Attempt<'_>, lease: &mut Lease) -> Result<bool, String> {
    let begin = BEGIN_READ_ONLY;
    let transaction = Transaction { begin, fences: &[], ..Transaction::of(attempt, false) };
    let answers = match transaction.run(lease, None, Some(&Closing::new([ROLLBACK.into()]))).await {
        Ok(answers) => answers,
        Err(AttemptError::Refused(reason)) => return Err(reason),
        // The writing transaction reports the error, on another connection.
        Err(_) => return Ok(false),
    };
    if matches!(answers.closed, Some(Ok(()))) {
        lease.mark_clean();
    } else {
        roll_back(lease).await;
    }
    for (statement, answer) in attempt.statements.iter().zip(answers.rows) {
        match answer {
            Ok(rows) => statement.mismatch(rows).map_or(Ok(()), Err)?,
            Err(error) if error.code() == Some(&SqlState::READ_ONLY_SQL_TRANSACTION) => {
                return Ok(false);
            }
            Err(error) if transaction.is_outdated(&error) => return Ok(false),
            Err(error) => return Err(failed(statement, &error)),
        }
    }
    Ok(true)
}
