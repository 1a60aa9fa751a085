//! Reads committed rows, and handles read-only prepares.
//!
//! Everything here runs in a read-only transaction that is then rolled back, so the server rejects
//! any write. Columns whose types we cannot decode are cast to text by the server.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::join;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;
use tokio_postgres::{Error, Row};

use crate::db::postgres::describe;
use crate::model::failure::Explanation;
use crate::model::value::Value;
use crate::participants::Rows;
use crate::participants::parameters::check_count;
use crate::participants::sql::AttemptError;

use super::declarations::{Declarations, infer_or_declare, is_inference_error};
use super::descriptions::Description;
use super::executions::{bind, with_types};
use super::fencing::{self, Flush};
use super::prepared::{BEGIN_READ_ONLY, FORGET_IDS, ROLLBACK, ROLLBACK_AND_UNLOCK};
use super::session::{Request, Session, pipeline, rounded};
use super::transaction::{Closing, Transaction, explain, failed, roll_back};
use super::values::{Read, base, is_readable};
use super::{Attempt, Lease};

/// The SQL to send before and after a query.
pub(super) struct QueryWrapper {
    /// Without and with `FORGET_IDS`.
    begin: [&'static str; 2],
    sets_path: bool,
    end: &'static str,
}

/// Runs the query in a separate transaction. It has no request whose timeout could limit its idle
/// time.
pub(super) const STANDALONE: QueryWrapper = QueryWrapper {
    begin: [
        "BEGIN READ ONLY;SET LOCAL idle_in_transaction_session_timeout = '10s'",
        "BEGIN READ ONLY;SET LOCAL idle_in_transaction_session_timeout = '10s';DISCARD SEQUENCES",
    ],
    sets_path: true,
    end: ROLLBACK_AND_UNLOCK,
};

/// The query with which `unanimity doctor` reads the `search_path` that other queries ignore.
pub(super) const SESSION_PATH: &str = "SELECT setting AS session_path FROM pg_settings \
     WHERE name = 'search_path' AND setting <> reset_val";

/// Like [`STANDALONE`], but keeps the session's `search_path`.
pub(super) const IN_SESSION_PATH: QueryWrapper = QueryWrapper {
    begin: ["BEGIN READ ONLY;SET LOCAL idle_in_transaction_session_timeout = '10s'"; 2],
    sets_path: false,
    end: ROLLBACK_AND_UNLOCK,
};

/// Runs the query in a savepoint, so that an error does not abort the current transaction.
pub(super) const IN_SAVEPOINT: QueryWrapper = QueryWrapper {
    begin: ["SAVEPOINT unanimity_read"; 2],
    sets_path: false,
    end: "ROLLBACK TO unanimity_read;RELEASE unanimity_read",
};

/// PostgreSQL takes the snapshot at the first statement that reads.
const BEGIN_SNAPSHOT: &str =
    "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY;SELECT txid_current_snapshot()";

/// Begins a transaction that reads from a snapshot taken now.
pub(super) async fn begin_snapshot(lease: &mut Lease) -> Result<(), String> {
    let session = lease.session();
    let forget = if session.forgets_ids(std::iter::empty()) { FORGET_IDS } else { "" };
    let begin = format!("{BEGIN_SNAPSHOT};{};{forget}", session.client.own_path);
    let begun = session.client.batch_execute(&begin).await;
    begun.map_err(|error| describe(&error))
}

/// Ends the transaction of a snapshot.
pub(super) async fn end_snapshot(lease: &mut Lease) -> Result<(), String> {
    lease.session().clean_up(ROLLBACK_AND_UNLOCK).await.map_err(|error| describe(&error))?;
    lease.mark_clean();
    Ok(())
}

/// Runs a query.
pub(super) async fn rows(
    lease: &mut Lease,
    (text, values): (&str, &[Value]),
    around: &QueryWrapper,
) -> Result<Rows, String> {
    check_count(values).map_err(|reason| format!("the query {reason}"))?;
    let begin = around.begin[usize::from(lease.session().forgets_ids(std::iter::once(text)))];
    let path = if around.sets_path { lease.session().client.own_path.as_str() } else { "" };
    let begin = format!("{begin};{path}");
    let described = begin_and_describe(lease, [&begin, around.end], text, values).await;
    let bound = described.map_err(|error| describe(&error)).and_then(|it| {
        Ok((bind(values, &it).map_err(|reason| format!("the query {reason}"))?, it))
    });
    if bound.is_err() && lease.session().client.batch_execute(around.end).await.is_ok() {
        lease.mark_clean();
    }
    let (bound, description) = bound?;
    let casting = casting(text, &description);
    let session: &Session = lease.session();
    let client = &session.client;
    let styles = casting.as_ref().map_or_default(|_| styles(&description));
    let values = with_types(&bound, &description.declared);
    let requests: Vec<Request<'_, Vec<Row>>> = vec![
        Box::pin(async {
            if !styles.is_empty() {
                client.batch_execute(&styles).await?;
            }
            Ok(Vec::new())
        }),
        Box::pin(client.query_typed(casting.as_deref().unwrap_or(text), &values)),
        // This runs even if the query fails.
        Box::pin(async { session.clean_up(around.end).await.map(|_| Vec::new()) }),
    ];
    let mut answers = pipeline(requests).await;
    if answers.pop().is_some_and(|ended| ended.is_ok()) {
        lease.mark_clean();
    }
    if let Some(Err(error)) = answers.first() {
        return Err(format!("cannot set the style of dates: {}", describe(error)));
    }
    let table = answers.pop().unwrap_or_else(|| Ok(Vec::new())).map_err(|error| {
        let column = description.columns.iter().find(|(_, ty)| !is_readable(ty));
        match column.filter(|_| casting.is_some()) {
            Some((name, ty)) => format!(
                "cannot read the column '{name}' of type {}; select it as {name}::text ({})",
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

/// Describes a statement, pipelined after the SQL that begins its transaction.
async fn begin_and_describe(
    lease: &mut Lease,
    [begin, end]: [&str; 2],
    text: &str,
    values: &[Value],
) -> Result<Description, Error> {
    let client = &lease.session().client;
    let (begun, described) =
        join(client.batch_execute(begin), Description::fetch(client, text)).await;
    begun?;
    let inferred = match described {
        Err(error) if is_inference_error(&error) => {
            client.batch_execute(end).await?;
            client.batch_execute(begin).await?;
            infer_or_declare(client, text, values).await?
        }
        described => described?,
    };
    let mut declared = Declarations::default().describe(client, text, &inferred, &[values]).await?;
    let mut description = declared.pop().flatten().map_or(inferred, Arc::unwrap_or_clone);
    description.parsed = None;
    Ok(description)
}

/// If any columns cannot be decoded, wraps the statement to cast them to text. Columns are renamed
/// by position, because their names need not be unique.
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
    // The newline terminates any trailing comment in the statement.
    Some(format!("SELECT {} FROM ({inner}\n) AS q({})", shown.join(", "), names.join(", ")))
}

/// The SQL that gives the columns the standard text form, whatever the settings of the server. The
/// order of days and months in the input remains.
fn styles(description: &Description) -> String {
    let setting = |(_, ty): &(String, Type)| match base(ty).name().trim_start_matches('_') {
        "date" | "timestamp" | "timestamptz" => "SET LOCAL DateStyle = ISO;",
        "interval" => "SET LOCAL IntervalStyle = postgres;",
        _ => "",
    };
    description.columns.iter().map(setting).collect::<BTreeSet<_>>().into_iter().collect()
}

/// Decodes a row according to its statement's description.
fn values_of(row: &Row, description: &Description) -> Result<Vec<Value>, String> {
    let columns = description.columns.iter().enumerate();
    columns.map(|(index, (name, ty))| value_of(row, index, name, ty)).collect()
}

/// Decodes one column.
pub(super) fn value_of(row: &Row, index: usize, name: &str, ty: &Type) -> Result<Value, String> {
    let read: Option<Read> =
        row.try_get(index).map_err(|error| unreadable(name, ty, &describe(&error)))?;
    Ok(read.map_or(Value::Null, |read| read.0))
}

/// The error message for a column that cannot be decoded.
pub(super) fn unreadable(name: &str, ty: &Type, reason: &str) -> String {
    format!(
        "cannot read the column '{name}' of type {}: {reason}; select it as {name}::text",
        ty.name()
    )
}

/// Runs statements that appear to be reads, and keeps nothing. If locks are held, checks afterwards
/// that no later holder has acquired them. Returns false if a statement turns out to write.
pub(super) async fn check(attempt: &Attempt<'_>, lease: &mut Lease) -> Result<bool, Explanation> {
    let fences = &attempt.call.fences;
    if fences.is_empty() {
        return run(attempt, lease).await;
    }
    let own_path = lease.session().client.own_path.clone();
    let raise = fencing::raise(fences, Flush::Now, rounded(attempt.left()), &own_path);
    let raised = lease.session().client.batch_execute(&raise).await;
    let unchecked = |error| explain(&error, fencing::describe_failure(&error));
    raised.map_err(unchecked)?;
    if !run(attempt, lease).await? {
        return Ok(false);
    }
    let read = format!("{own_path};{}", fencing::read(fences, false));
    let rows = lease.session().client.simple_query(&read).await;
    fencing::check(&rows.map_err(unchecked)?, fences).map_err(Explanation::conflict)?;
    Ok(true)
}

async fn run(attempt: &Attempt<'_>, lease: &mut Lease) -> Result<bool, Explanation> {
    let begin = BEGIN_READ_ONLY;
    let transaction = Transaction { begin, fences: &[], ..Transaction::of(attempt) };
    let answers = match transaction.run(lease, None, Some(&Closing::new([ROLLBACK.into()]))).await {
        Ok(answers) => answers,
        Err(AttemptError::Refused(reason)) => return Err(reason),
        // Fall back to a writing transaction on another connection, which reports the error.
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
