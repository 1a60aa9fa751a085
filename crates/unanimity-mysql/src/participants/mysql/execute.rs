//! Executes a caller's statement with bound parameters in the current transaction.
//!
//! Invariants: a statement is only sent if its parameters are valid, and its response is always
//! read to the end. It is prepared for a single execution and then closed, because MySQL would
//! convert the values of later executions to the types of earlier ones.

use std::borrow::Cow;

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, DriverError, Error, Params, Row};

use crate::model::failure::Explanation;
use crate::model::value::Value;
use crate::participants::Rows;
use crate::participants::parameters::MANY_HINT;
use crate::participants::sql::statement::{Statement, has_returning};

use super::insert::Insert;
use super::parameters::binding::{self, Bound, Cast, with_casts};
use super::parameters::containers::{self, Expected, is_container};
use super::parameters::kinds::{self, Kind, Tables};
use super::parameters::slots::{self, Slot};
use super::parameters::strings;
use super::parameters::time_zone::{conversions, moment};
use super::parameters::values;
use super::session::{Session, Zone};
use super::statement::{placeholders, words};
use super::text::describe;

/// If a request is larger, the driver sends each string separately.
const REQUEST_BYTES_MAX: usize = 0xff_ffff;

/// Why a statement failed.
#[derive(Debug)]
pub(crate) enum StatementError {
    /// The statement was not sent.
    Refused(String),
    Failed(Error),
}

impl From<Error> for StatementError {
    /// The driver calls its own checks of parameters fatal, like a lost connection.
    fn from(error: Error) -> Self {
        use DriverError::{MixedParams, Params, StmtParamsMismatch};
        match error {
            Error::Driver(MixedParams | Params(_) | StmtParamsMismatch { .. }) => {
                Self::Refused(format!("has invalid parameters: {error}; write ? for each of them"))
            }
            error => Self::Failed(error),
        }
    }
}

impl StatementError {
    /// The reason, phrased to follow the operation's name in a message.
    pub(crate) fn reason(&self) -> String {
        match self {
            Self::Refused(reason) => reason.clone(),
            Self::Failed(error) => format!("failed: {}", describe(error)),
        }
    }

    /// Like [`Self::reason`], with the cause.
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::Refused(_) => self.reason().into(),
            Self::Failed(error) => super::text::explain(error, self.reason()),
        }
    }

    /// Whether the connection is broken.
    pub(crate) fn is_fatal(&self) -> bool {
        matches!(self, Self::Failed(error) if error.is_fatal())
    }
}

/// The result of a statement.
#[derive(Default)]
pub(crate) struct Executed {
    /// The number of rows that it matched, changed or read.
    pub(crate) touched: u64,
    /// The rows that it returned, if it is a query.
    pub(crate) rows: Option<Rows>,
}

impl Executed {
    /// Merges in the result of another execution.
    fn add(&mut self, next: Self) {
        self.touched += next.touched;
        match (&mut self.rows, next.rows) {
            (Some(all), Some(next)) => all.rows.extend(next.rows),
            (all @ None, next) => *all = next,
            (Some(_), None) => {}
        }
    }

    fn count(&self) -> usize {
        self.rows.as_ref().map_or(0, |rows| rows.rows.len())
    }
}

/// Executes an operation's statement, either once or once per row of parameters.
pub(crate) async fn execute_statement(
    session: &mut Session,
    statement: &Statement<'_>,
    rows_max: usize,
) -> Result<Executed, StatementError> {
    let Some(rows) = statement.rows().filter(|_| statement.many == Some(true)) else {
        check_lists(session, statement).await?;
        return execute_each(session, statement.text, &[statement.parameters], rows_max).await;
    };
    if rows.is_empty() {
        return Ok(Executed::default());
    }
    let mut executed = execute_each(session, statement.text, &rows, rows_max).await?;
    executed.rows.take_if(|_| !has_returning(statement.text));
    Ok(executed)
}

/// Rejects list parameters that could be meant as rows, unless the operation sets `many`. They
/// would otherwise be written as JSON, which is only right for a JSON column.
async fn check_lists(
    session: &mut Session,
    statement: &Statement<'_>,
) -> Result<(), StatementError> {
    let rows = statement.rows().filter(|rows| !rows.is_empty() && statement.many.is_none());
    let Some(rows) = rows else { return Ok(()) };
    let wanted = placeholders(statement.text).len();
    if rows.len() != wanted {
        let given = rows.len();
        let reason =
            format!("has {given} parameters, but its statement expects {wanted}; {MANY_HINT}");
        return Err(StatementError::Refused(reason));
    }
    if rows.iter().any(|row| row.len() != wanted) {
        return Ok(());
    }
    let text = session.quoting.normalized(statement.text);
    let reading = Tables::read(&mut session.conn, &text).await?.reading(&text);
    if (0..wanted).all(|index| kinds::meets_json(&reading, index)) {
        return Ok(());
    }
    let reason = "is ambiguous because all of its parameters are lists; add many=True if each \
        list is a row, or many=False if each is a single value to store as JSON";
    Err(StatementError::Refused(reason.to_owned()))
}

/// Executes a statement for each row of values. An INSERT is batched into multi-row statements.
/// Keeps up to `rows_max` of the rows that it returns.
pub(crate) async fn execute_each(
    session: &mut Session,
    statement: &str,
    rows: &[&[Value]],
    rows_max: usize,
) -> Result<Executed, StatementError> {
    let (statement, is_mariadb) = (&*session.quoting.normalized(statement), session.is_mariadb);
    session.is_used = true;
    let packet_max = session.packet_max;
    check_size(statement.len() + 2, packet_max)?;
    let (slots, strings, zones) = contexts(session, statement, rows).await?;
    // MariaDB can evaluate a variable next to `IN (SELECT ...)` as a number, which fails a write.
    let needs_literal = is_mariadb
        && zones.iter().any(|it| matches!(it, Some(Cast::Zone)))
        && words(statement).skip(1).any(|it| it.eq_ignore_ascii_case("select"));
    let conn = &mut session.conn;
    let literal: Option<String> =
        if needs_literal { conn.query_first("SELECT QUOTE(@@time_zone)").await? } else { None };
    let zone = literal.as_deref().unwrap_or("@@time_zone");
    let (kinds, mut unused) = if is_mariadb {
        (slots.iter().map(|it| if it.is_limit { Kind::Text } else { it.kind }).collect(), None)
    } else {
        let prepared = conn.prep(statement).await?;
        (kinds::of_parameters(&slots, prepared.params()), Some(prepared))
    };
    let insert = rows.get(1).and_then(|_| Insert::read(statement)).filter(|it| it.takes(rows));
    let all = async {
        let (mut executed, mut rest) = (Executed::default(), rows);
        while !rest.is_empty() {
            let (now, later) =
                rest.split_at(insert.as_ref().map_or(1, |it| it.rows_per_statement(rest)));
            let text =
                insert.as_ref().map_or(Cow::from(statement), |it| it.with_rows(now.len()).into());
            let mut bound =
                bind(now, &kinds, &slots, &zones, is_mariadb).map_err(StatementError::Refused)?;
            if is_mariadb {
                binding::check_value_tables(&text, &bound).map_err(StatementError::Refused)?;
            }
            let values = now.iter().flat_map(|row| row.iter().enumerate());
            for ((index, value), bound) in values.zip(&mut bound) {
                let kind = kinds.get(index).copied().unwrap_or_default();
                let strings = strings.get(index).copied().unwrap_or_default();
                binding::protect_string(value, bound, kind, strings, is_mariadb);
            }
            let text = with_casts(&text, &bound, zone).map_err(StatementError::Refused)?;
            check_size(request_size(&bound).max(text.len() + 2), packet_max)?;
            let prepared = match unused.take_if(|_| text == statement) {
                Some(prepared) => prepared,
                None => conn.prep(&*text).await?,
            };
            let answer = run(conn, &prepared, bound, rows_max - executed.count()).await;
            executed.add(close(conn, prepared, answer).await?);
            rest = later;
        }
        Ok(executed)
    };
    let answer = all.await;
    match unused {
        Some(prepared) => close(conn, prepared, answer).await,
        None => answer,
    }
}

/// Returns the slot, the strings and the datetime cast of each placeholder. The statement and
/// its tables are only read if a value depends on them.
async fn contexts(
    session: &mut Session,
    statement: &str,
    rows: &[&[Value]],
) -> Result<(Vec<Slot>, Vec<strings::Strings>, Vec<Option<Cast>>), StatementError> {
    let has = |test: fn(&Value) -> bool| rows.iter().copied().flatten().any(test);
    let (is_mariadb, mut tables) = (session.is_mariadb, Tables::default());
    if is_mariadb
        && !has(|it| !matches!(it, Value::Null | Value::Int(_) | Value::Float(_) | Value::Text(_)))
    {
        return Ok(Default::default());
    }
    let (mut slots, mut zones) = (slots::read(statement, &tables.reading(statement)), Vec::new());
    let has_bytes = has(|it| matches!(it, Value::Bytes(_)));
    let has_union =
        has_bytes && words(statement).any(|it| matches!(&*it, "union" | "except" | "intersect"));
    let (mut has_moment, mut needs_tables) = (false, false);
    for (value, slot) in rows.iter().flat_map(|row| row.iter().zip(&slots)) {
        has_moment |=
            moment(value).is_some() && (session.zone != Zone::Utc || slot.column.is_none());
        needs_tables |= is_mariadb && kinds::needs_column(value, slot);
        needs_tables |= strings::needs_columns(value, slot, is_mariadb, has_union);
    }
    if has_moment || needs_tables {
        tables = Tables::read(&mut session.conn, statement).await?;
        let reading = tables.reading(statement);
        slots = slots::read(statement, &reading);
        if has_moment {
            zones = conversions(session, statement, &reading, rows).await?;
        }
    }
    let strings = if has_bytes { strings::decide(statement, &slots, &tables) } else { Vec::new() };
    Ok((slots, strings, zones))
}

/// Returns the size of the largest message that carries these values.
fn request_size(bound: &[Bound]) -> usize {
    let sizes = bound.iter().map(|it| usize::try_from(it.value.bin_len()).unwrap_or_default());
    let total = 12 + bound.len().div_ceil(8) + 2 * bound.len() + sizes.clone().sum::<usize>();
    if total > REQUEST_BYTES_MAX + 1 { sizes.max().unwrap_or_default() } else { total }
}

/// The server closes the connection after a larger message, which would look like an outage.
fn check_size(bytes: usize, packet_max: usize) -> Result<(), StatementError> {
    (bytes <= packet_max).then_some(()).ok_or_else(|| {
        StatementError::Refused(format!(
            "needs a message of {bytes} bytes, but the server's max_allowed_packet is \
         {packet_max}; pass less data, or increase that setting and restart the service"
        ))
    })
}

/// Binds the values of these rows, in order.
fn bind(
    rows: &[&[Value]],
    kinds: &[Kind],
    slots: &[Slot],
    zones: &[Option<Cast>],
    is_mariadb: bool,
) -> Result<Vec<Bound>, String> {
    let bound = rows.iter().flat_map(|row| row.iter().enumerate()).map(|(index, value)| {
        let kind = kinds.get(index).copied().unwrap_or_default();
        // A surplus value is reported with the number of placeholders.
        let mut bound = match slots.get(index).map(containers::expected_by) {
            Some(expected) if is_container(value) => containers::bind(value, kind, expected),
            // The document would be invalid, or NULL.
            Some(Expected::Member) if binding::is_binary(value) => {
                Err(binding::BINARY_IN_JSON.to_owned())
            }
            // MariaDB checks the bytes for a text column itself.
            _ if is_mariadb && matches!(value, Value::Bytes(_)) => {
                binding::bind(value, Kind::Other)
            }
            _ => binding::bind(value, kind),
        }
        .map_err(|reason| format!("has an invalid parameter {}, which {reason}", index + 1))?;
        let cast = zones.get(index).copied().flatten();
        bound.cast = cast.and_then(|it| moment(value).map(|at| it.holding(at.0))).or(bound.cast);
        Ok(bound)
    });
    bound.collect()
}

/// Closes a prepared statement, which needs no round trip. An execution error takes precedence over
/// a close error.
async fn close(
    conn: &mut Conn,
    prepared: mysql_async::Statement,
    answer: Result<Executed, StatementError>,
) -> Result<Executed, StatementError> {
    if answer.as_ref().is_err_and(StatementError::is_fatal) {
        return answer;
    }
    let closed = conn.close(prepared).await.map_err(StatementError::Failed);
    answer.and_then(|executed| closed.map(|()| executed))
}

async fn run(
    conn: &mut Conn,
    prepared: &mysql_async::Statement,
    bound: Vec<Bound>,
    rows_max: usize,
) -> Result<Executed, StatementError> {
    let (wanted, given) = (usize::from(prepared.num_params()), bound.len());
    if wanted != given {
        let reason = format!("has {given} parameters, but its statement expects {wanted}");
        return Err(StatementError::Refused(reason));
    }
    let bound: Vec<_> = bound.into_iter().map(|it| it.value).collect();
    let bound = if bound.is_empty() { Params::Empty } else { Params::Positional(bound) };
    let mut result = conn.exec_iter(prepared, bound).await?;
    let columns = result.columns().unwrap_or_default();
    let affected = result.affected_rows();
    let (mut touched, mut rows) = (0_u64, Vec::new());
    let read = result.for_each(|row: Row| {
        touched += 1;
        if rows.len() < rows_max {
            let values = row
                .unwrap_raw()
                .into_iter()
                .map(|value| value.unwrap_or(mysql_async::Value::NULL))
                .zip(columns.iter());
            rows.push(values.map(|(value, column)| values::read(value, column)).collect());
        }
    });
    read.await?;
    // A procedure returns additional result sets.
    result.drop_result().await?;
    if columns.is_empty() {
        return Ok(Executed { touched: affected, rows: None });
    }
    let types = columns.iter().map(|column| values::type_name(column).to_owned()).collect();
    let columns = columns.iter().map(|column| column.name_str().into_owned()).collect();
    Ok(Executed { touched, rows: Some(Rows { columns, types, rows }) })
}
