//! Raises a floor of the fencing tokens, and deletes the tokens below it (`protocol::token_floor`).
//!
//! Invariant: a script compares and changes each field, so a token that has just been raised stays.

use redis::Value;

use super::Inner;
use super::keys::{escape, text_of};
use crate::model::lock::LockMode;
use crate::participants::NOT_ATTACHED;
use crate::protocol::token_floor::TokenFloor;

/// Tokens are strings of 20 digits.
const RAISE: &str = "if (redis.call('HGET', KEYS[1], ARGV[2]) or '') < ARGV[1] then \
     redis.call('HSET', KEYS[1], ARGV[2], ARGV[1]) end";
const DELETE: &str = "for index = 2, #ARGV do \
     if (redis.call('HGET', KEYS[1], ARGV[index]) or '') < ARGV[1] then \
     redis.call('HDEL', KEYS[1], ARGV[index]) end end";
const LOWER: &str = "for index = 2, #ARGV do \
     if (redis.call('HGET', KEYS[1], ARGV[index]) or '') > ARGV[1] then \
     redis.call('HSET', KEYS[1], ARGV[index], ARGV[1]) end end";

/// A field of the hash of tokens.
struct Field {
    resource: String,
    mode: LockMode,
    token: u64,
}

impl Field {
    fn name(&self) -> String {
        format!("{}:{}", self.mode, self.resource)
    }
}

fn script(source: &str, key: &str, token: u64, fields: Vec<String>) -> redis::Cmd {
    let mut command = redis::cmd("EVAL");
    command.arg(source).arg(1).arg(key).arg(format!("{token:020}")).arg(fields);
    command
}

pub(super) async fn raise(inner: &Inner, floor: &TokenFloor) -> Result<(), String> {
    let scope = inner.scope().ok_or(NOT_ATTACHED)?;
    let (key, own) = (scope.tokens(), format!("exclusive:{}", floor.resource));
    inner.ask(&script(RAISE, key, floor.token, vec![own])).await?;
    let floors = scan_all(inner, key, &floor.floors()).await?;
    let limit = floor.limit(floors.iter().map(|it| (it.resource.as_str(), it.mode, it.token)));
    let mut cursor = Some("0".to_owned());
    while cursor.is_some() {
        let page = scan(inner, key, &floor.keys, &mut cursor).await?;
        inner.ask(&script(DELETE, key, limit, page.iter().map(Field::name).collect())).await?;
    }
    Ok(())
}

/// Implements `Participant::lower_tokens`.
pub(super) async fn lower(inner: &Inner, floor: &TokenFloor) -> Result<(), String> {
    let scope = inner.scope().ok_or(NOT_ATTACHED)?;
    let key = scope.tokens();
    let keys = scan_all(inner, key, &floor.keys).await?;
    let highest = keys.iter().map(|it| it.token).max().unwrap_or(0);
    for found in scan_all(inner, key, &floor.floors()).await? {
        let field = format!("exclusive:{}", found.resource);
        inner.ask(&script(RAISE, key, highest, vec![field])).await?;
    }
    for some in keys.chunks(1000) {
        inner.ask(&script(LOWER, key, floor.token, some.iter().map(Field::name).collect())).await?;
    }
    let own = format!("exclusive:{}", floor.resource);
    inner.ask(&script(LOWER, key, floor.token, vec![own])).await.map(drop)
}

async fn scan_all(inner: &Inner, key: &str, prefix: &str) -> Result<Vec<Field>, String> {
    let (mut found, mut cursor) = (Vec::new(), Some("0".to_owned()));
    while cursor.is_some() {
        found.extend(scan(inner, key, prefix, &mut cursor).await?);
    }
    Ok(found)
}

/// Reads a page of the fields whose resources have a prefix. The cursor is `None` after the last.
async fn scan(
    inner: &Inner,
    key: &str,
    prefix: &str,
    cursor: &mut Option<String>,
) -> Result<Vec<Field>, String> {
    let mut command = redis::cmd("HSCAN");
    command.arg(key).arg(cursor.take()).arg("MATCH").arg(format!("*:{}*", escape(prefix)));
    let response = inner.ask(command.arg("COUNT").arg(1000)).await?;
    let Some([next, Value::Array(found)]) = response.as_sequence() else {
        return Err(format!("unexpected response {response:?} from the server"));
    };
    *cursor = text_of(next).filter(|next| *next != "0").map(str::to_owned);
    let field = |pair: &[Value]| {
        let (mode, resource) = text_of(pair.first()?)?.split_once(':')?;
        let token = text_of(pair.get(1)?)?.parse().ok()?;
        Some(Field { resource: resource.to_owned(), mode: LockMode::parse(mode)?, token })
    };
    Ok(found.chunks(2).filter_map(field).filter(|it| it.resource.starts_with(prefix)).collect())
}
