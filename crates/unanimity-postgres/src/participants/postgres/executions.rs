//! Binds the values of a user's statement, and executes it once per row of values.
//!
//! Invariant: the server infers the parameter types from the tables as they are in this
//! transaction, except for those that `declarations` chooses. Types are never cached.

use std::iter::repeat;
use std::pin::pin;

use futures_util::TryStreamExt as _;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Error, Row};

use crate::db::postgres::one_sync;
use crate::model::value::Value;
use crate::participants::parameters::{AMBIGUOUS_LIST, MANY_HINT, has_list};
use crate::participants::sql::statement::Statement;

use super::declarations::{Declared, guess};
use super::descriptions::Description;
use super::session::{Request, pipeline};
use super::values::{Parameter, UNSPECIFIED, takes_list};

/// A statement with at least this many rows of values gets dedicated round trips.
const BATCH_MIN: usize = 16;
/// The number of rows of values that are sent in one pipeline.
const ROWS_PER_PIPELINE: usize = 4_096;

/// Converts the values to the statement's parameter types.
pub(super) fn bind(values: &[Value], description: &Description) -> Result<Vec<Parameter>, String> {
    let types = &description.parameters;
    if types.len() != values.len() {
        let (wanted, given) = (types.len(), values.len());
        return Err(format!("has {given} parameters, but its statement expects {wanted}"));
    }
    let bound = values.iter().zip(types).enumerate().map(|(index, (value, ty))| {
        Parameter::new(value, ty)
            .map_err(|reason| format!("has an invalid parameter ${}, which {reason}", index + 1))
    });
    bound.collect()
}

/// Converts the values to the form that the driver expects.
pub(super) fn with_types<'v>(
    values: &'v [Parameter],
    declared: &[Type],
) -> Vec<(&'v (dyn ToSql + Sync), Type)> {
    let types = declared.iter().chain(repeat(&*UNSPECIFIED)).cloned();
    values.iter().map(|it| it as &(dyn ToSql + Sync)).zip(types).collect()
}

/// The values for one execution.
struct BoundRow {
    values: Vec<Parameter>,
    declared: Declared,
    /// The types to declare if the statement was not described.
    guessed: Vec<Type>,
}

impl BoundRow {
    fn new(
        values: &[Value],
        inferred: &Description,
        declared: Option<&Declared>,
    ) -> Result<Self, String> {
        let declared = declared.cloned().flatten();
        let values = bind(values, declared.as_deref().unwrap_or(inferred))?;
        Ok(Self { values, declared, guessed: Vec::new() })
    }

    fn with_types(&self) -> Vec<(&(dyn ToSql + Sync), Type)> {
        with_types(&self.values, self.declared.as_ref().map_or(&self.guessed, |it| &it.declared))
    }
}

/// A statement with one row of values per execution.
pub(super) struct Executions<'a> {
    text: &'a str,
    rows: Vec<BoundRow>,
    /// The parsed statement. Without it, the server parses the text for each execution.
    parsed: Option<tokio_postgres::Statement>,
    /// The result columns, if the statement was described.
    pub(super) columns: Vec<(String, Type)>,
}

impl<'a> Executions<'a> {
    /// Binds values whose encoding does not depend on the parameter type. Returns `None` if any
    /// value's encoding does.
    pub(super) fn without_description(statement: &Statement<'a>) -> Option<Self> {
        let values = statement.parameters.iter().map(Parameter::for_any_type);
        let guessed = guess(statement.text, statement.parameters);
        let row = BoundRow { values: values.collect::<Option<_>>()?, declared: None, guessed };
        let rows = if statement.is_empty_batch() { Vec::new() } else { vec![row] };
        Some(Self { text: statement.text, rows, parsed: None, columns: Vec::new() })
    }

    /// Lists are treated as rows if the statement has a parameter that cannot be a list, or if the
    /// operation sets `many`. Otherwise a list is a single value for an array parameter.
    pub(super) fn bind(
        statement: &Statement<'a>,
        description: &Description,
        declared: &[Declared],
        is_direct: bool,
    ) -> Result<Self, String> {
        let rows = bind_rows(statement, description, declared)?;
        // Behind a pooler, the statement must be closed before the closing batch is sent. That
        // round trip only pays off for a large number of rows.
        let parsed = description.parsed.clone().filter(|_| is_direct || rows.len() >= BATCH_MIN);
        let first = rows.first().and_then(|row| row.declared.as_deref());
        let columns = first.unwrap_or(description).columns.clone();
        Ok(Self { text: statement.text, rows, parsed, columns })
    }

    /// Whether the statement needs dedicated round trips, so that nothing may be pipelined after
    /// it.
    pub(super) fn is_batch(&self) -> bool {
        self.rows.len() >= BATCH_MIN
    }

    /// Whether the statement is executed more than once.
    pub(super) fn is_many(&self) -> bool {
        self.rows.len() > 1
    }

    /// Executes the statement, and returns the total number of affected rows.
    pub(super) async fn execute(&self, client: &Client) -> Result<u64, Error> {
        let mut touched = 0;
        for rows in self.rows.chunks(ROWS_PER_PIPELINE) {
            let requests = rows.iter().map(|row| -> Request<'_, u64> {
                Box::pin(async move {
                    match self.parsed_for(row) {
                        Some(parsed) => client.execute_raw(parsed, &row.values).await,
                        None => client.execute_typed(self.text, &row.with_types()).await,
                    }
                })
            });
            let answers = self.send(client, requests.collect()).await;
            touched += answers.into_iter().sum::<Result<u64, _>>()?;
        }
        Ok(touched)
    }

    /// Like `execute`, but also returns up to `rows_max` result rows.
    pub(super) async fn query(
        &self,
        client: &Client,
        rows_max: usize,
    ) -> Result<(u64, Vec<Row>), Error> {
        let (mut touched, mut returned) = (0, Vec::new());
        for rows in self.rows.chunks(ROWS_PER_PIPELINE) {
            let requests = rows.iter().map(|row| -> Request<'_, (u64, Vec<Row>)> {
                Box::pin(self.query_once(client, row, rows_max))
            });
            for answer in self.send(client, requests.collect()).await {
                let (count, rows) = answer?;
                touched += count;
                returned.extend(rows);
                returned.truncate(rows_max);
            }
        }
        Ok((touched, returned))
    }

    /// Pipelines executions. Those of a batch share a Sync, so that the server parses an unnamed
    /// statement only once.
    async fn send<'r, T: Default + 'r>(
        &self,
        client: &'r Client,
        mut requests: Vec<Request<'r, T>>,
    ) -> Vec<Result<T, Error>> {
        if self.is_batch() {
            let marker = |text: &'static str| -> Request<'r, T> {
                Box::pin(async move { client.batch_execute(text).await.map(|()| T::default()) })
            };
            requests.insert(0, marker(one_sync::BEGIN));
            requests.push(marker(one_sync::END));
        }
        pipeline(requests).await
    }

    /// The parsed statement has the inferred types, so a row with declared types cannot use it.
    fn parsed_for(&self, row: &BoundRow) -> Option<&tokio_postgres::Statement> {
        self.parsed.as_ref().filter(|_| row.declared.is_none())
    }

    async fn query_once(
        &self,
        client: &Client,
        row: &BoundRow,
        rows_max: usize,
    ) -> Result<(u64, Vec<Row>), Error> {
        let stream = match self.parsed_for(row) {
            Some(parsed) => client.query_raw(parsed, &row.values).await?,
            None => client.query_typed_raw(self.text, row.with_types()).await?,
        };
        let (mut stream, mut rows) = (pin!(stream), Vec::new());
        while let Some(row) = stream.try_next().await? {
            if rows.len() < rows_max {
                rows.push(row);
            }
        }
        Ok((stream.rows_affected().unwrap_or(0), rows))
    }
}

/// Returns the values for each execution, if the statement's parameters are rows of values.
fn many_rows<'a>(statement: &Statement<'a>, description: &Description) -> Option<Vec<&'a [Value]>> {
    let is_many = statement.many.unwrap_or_else(|| !description.parameters.iter().all(takes_list));
    statement.rows().filter(|rows| is_many && !rows.is_empty())
}

/// Returns the values for each execution.
pub(super) fn value_rows<'a>(
    statement: &Statement<'a>,
    description: &Description,
) -> Vec<&'a [Value]> {
    many_rows(statement, description).unwrap_or_else(|| vec![statement.parameters])
}

fn bind_rows(
    statement: &Statement<'_>,
    description: &Description,
    declared: &[Declared],
) -> Result<Vec<BoundRow>, String> {
    if statement.is_empty_batch() {
        return Ok(Vec::new());
    }
    let Some(given) = many_rows(statement, description) else {
        let bound =
            BoundRow::new(statement.parameters, description, declared.first()).map_err(|reason| {
                let is_list = statement.rows().is_some_and(|rows| !rows.is_empty());
                let is_short = description.parameters.len() != statement.parameters.len();
                if is_list && is_short { format!("{reason}; {MANY_HINT}") } else { reason }
            });
        return Ok(vec![bound?]);
    };
    let is_one = statement.many.is_none() && description.parameters.len() == 1;
    if is_one && has_list(statement.parameters) {
        return Err(AMBIGUOUS_LIST.to_owned());
    }
    let rows = given.iter().enumerate().map(|(index, row)| {
        BoundRow::new(row, description, declared.get(index))
            .map_err(|reason| format!("has an invalid row at parameters[{index}]: it {reason}"))
    });
    rows.collect()
}
