//! Reads the rows that a writing statement returns, producing the same values as `fetch`.
//!
//! The driver receives all columns in binary form. `fetch` has the server cast the columns that
//! `values` cannot decode, but a writing statement cannot always be wrapped in a query. We
//! therefore send those values back for the server to cast to text. Invariant: either every row is
//! returned in full, or an error occurs while the transaction can still be rolled back.

use tokio_postgres::types::{FromSql, Type};
use tokio_postgres::{Client, Error, Row};

use crate::db::postgres::describe;
use crate::model::value::Value;

use super::executions::Executions;
use super::fetch::{unreadable, value_of};
use super::values::{Parameter, is_readable};

/// The number of values that one query casts.
const CASTS_PER_QUERY: usize = 1_000;

/// Why the rows of a statement could not be read.
pub(super) enum ReadError {
    /// The statement or the connection failed.
    Failed(Error),
    /// A value cannot be decoded.
    Unreadable(String),
}

/// Executes a statement. Returns the number of affected rows, and up to `rows_max` result rows as
/// maps.
pub(super) async fn query(
    client: &Client,
    executions: &Executions<'_>,
    rows_max: usize,
) -> Result<(u64, Vec<Value>), ReadError> {
    let (touched, rows) = executions.query(client, rows_max).await.map_err(ReadError::Failed)?;
    let mut maps = vec![Vec::with_capacity(executions.columns.len()); rows.len()];
    for (index, (name, ty)) in executions.columns.iter().enumerate() {
        let values = if is_readable(ty) {
            let values = rows.iter().map(|row| value_of(row, index, name, ty));
            values.collect::<Result<_, _>>().map_err(ReadError::Unreadable)?
        } else {
            cast_to_text(client, &rows, index, ty).await.map_err(|error| {
                // For example an anonymous record, which the server does not accept as input.
                let is_by_type = error.code().is_some_and(|code| code.code().starts_with("0A"));
                if is_by_type {
                    ReadError::Unreadable(unreadable(name, ty, &describe(&error)))
                } else {
                    ReadError::Failed(error)
                }
            })?
        };
        for (map, value) in maps.iter_mut().zip(values) {
            map.push((name.as_str().into(), value));
        }
    }
    Ok((touched, maps.into_iter().map(Value::Map).collect()))
}

/// Has the server cast the values of one column to text.
async fn cast_to_text(
    client: &Client,
    rows: &[Row],
    column: usize,
    ty: &Type,
) -> Result<Vec<Value>, Error> {
    let mut values = Vec::with_capacity(rows.len());
    for rows in rows.chunks(CASTS_PER_QUERY) {
        let mut parameters = Vec::with_capacity(rows.len());
        for row in rows {
            let raw: Option<Raw> = row.try_get(column)?;
            let value = raw.map_or(Parameter::Null, |raw| Parameter::Binary(raw.0));
            parameters.push((value, ty.clone()));
        }
        let casts: Vec<String> = (1..=rows.len()).map(|index| format!("${index}::text")).collect();
        let query = format!("SELECT ARRAY[{}]", casts.join(","));
        let parameters: Vec<_> = parameters.iter().map(|(it, ty)| (it as _, ty.clone())).collect();
        let texts: Vec<Option<String>> =
            client.query_typed_one(&query, &parameters).await?.try_get(0)?;
        values.extend(
            texts.into_iter().map(|it| it.map_or(Value::Null, |it| Value::Text(it.into()))),
        );
    }
    Ok(values)
}

/// A value of any type, in binary form.
struct Raw(Vec<u8>);

impl FromSql<'_> for Raw {
    fn from_sql(_: &Type, raw: &[u8]) -> Result<Self, Box<dyn std::error::Error + Sync + Send>> {
        Ok(Self(raw.to_vec()))
    }

    fn accepts(_: &Type) -> bool {
        true
    }
}
