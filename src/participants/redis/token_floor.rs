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

/// A field of the hash of tokens.
struct Field {
    resource: String,
    mode: LockMode,
    token: u64,
}

pub(super) async fn raise(inner: &Inner, floor: &TokenFloor) -> Result<(), String> {
    let scope = inner.scope().ok_or(NOT_ATTACHED)?;
    let script = |source: &str, token: u64, fields: Vec<String>| {
        let mut command = redis::cmd("EVAL");
        command.arg(source).arg(1).arg(scope.tokens()).arg(format!("{token:020}")).arg(fields);
        command
    };
    inner.ask(&script(RAISE, floor.token, vec![format!("exclusive:{}", floor.resource)])).await?;
    let mut floors = Vec::new();
    let mut cursor = Some("0".to_owned());
    while cursor.is_some() {
        floors.extend(scan(inner, scope.tokens(), &floor.floors(), &mut cursor).await?);
    }
    let limit = floor.limit(floors.iter().map(|it| (it.resource.as_str(), it.mode, it.token)));
    cursor = Some("0".to_owned());
    while cursor.is_some() {
        let page = scan(inner, scope.tokens(), &floor.keys, &mut cursor).await?;
        let names = page.iter().map(|it| format!("{}:{}", it.mode, it.resource)).collect();
        inner.ask(&script(DELETE, limit, names)).await?;
    }
    Ok(())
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
