//! Converts timestamps and lists to and from PostgreSQL's formats.
//!
//! Invariant: timestamps round-trip with microsecond precision.

use std::error::Error;

use bytes::BytesMut;
use tokio_postgres::types::{FromSql, IsNull, ToSql, Type, accepts, to_sql_checked};

use crate::model::ids::StoreName;
use crate::model::time::Timestamp;

/// PostgreSQL's epoch, 2000-01-01, in microseconds since 1970.
const SERVER_EPOCH: i64 = 946_684_800_000_000;

/// A timestamp, encoded as `timestamptz`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timestamptz(pub(crate) Timestamp);

impl ToSql for Timestamptz {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn Error + Sync + Send>> {
        out.extend_from_slice(&self.0.0.saturating_sub(SERVER_EPOCH).to_be_bytes());
        Ok(IsNull::No)
    }

    accepts!(TIMESTAMPTZ);
    to_sql_checked!();
}

impl FromSql<'_> for Timestamptz {
    fn from_sql(_: &Type, raw: &[u8]) -> Result<Self, Box<dyn Error + Sync + Send>> {
        let micros = i64::from_be_bytes(raw.try_into()?);
        Ok(Self(Timestamp(micros.saturating_add(SERVER_EPOCH))))
    }

    accepts!(TIMESTAMPTZ);
}

/// Replaces NUL characters, which PostgreSQL does not allow in text.
pub(crate) fn without_nul(text: &str) -> String {
    text.replace('\0', "\u{fffd}")
}

/// Formats names as a PostgreSQL array literal. An array of arrays would require all inner arrays
/// to have the same length.
pub(crate) fn text_array(names: &[StoreName]) -> String {
    let mut list = String::from("{");
    for name in names {
        list.push_str(if list.len() > 1 { ",\"" } else { "\"" });
        for character in name.as_str().chars() {
            if matches!(character, '"' | '\\') {
                list.push('\\');
            }
            list.push(character);
        }
        list.push('"');
    }
    list.push('}');
    list
}

/// Formats the column `lock_tokens`: the fencing tokens, followed by the identities of the stores
/// as negative numbers, which earlier releases skip.
pub(crate) fn token_array(locks: &[u64], stores: &[Option<Timestamp>]) -> String {
    let stores = stores.iter().map(|it| (-1 - it.map_or(0, |at| at.0.max(0))).to_string());
    let numbers: Vec<String> = locks.iter().map(u64::to_string).chain(stores).collect();
    format!("{{{}}}", numbers.join(","))
}

/// The identities of the stores in a [`token_array`].
pub(crate) fn stores_in(tokens: &[i64]) -> Vec<Option<Timestamp>> {
    let stores = tokens.iter().filter(|token| **token < 0);
    stores.map(|token| (*token != -1).then(|| Timestamp(-1 - token))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_quoted_as_an_array() {
        let name = |text: &str| StoreName::new(text).unwrap();
        assert_eq!(text_array(&[]), "{}");
        assert_eq!(text_array(&[name("a"), name("b \"c\\")]), r#"{"a","b \"c\\"}"#);
        let stores = [None, Some(Timestamp(7))];
        assert_eq!(token_array(&[1, 2], &stores), "{1,2,-1,-8}");
        assert_eq!(stores_in(&[1, 2, -1, -8]), stores);
    }
}
