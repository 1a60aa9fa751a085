//! Lists the data keys with SCAN.
//!
//! SCAN may return a key twice. The store's internal keys, and keys that are not strings, are
//! omitted.

use redis::Value;

use crate::participants::KeyPage;

use super::Inner;
use super::scope::INTERNAL_PREFIX;

/// The number of keys that the server scans per page.
const SCAN_COUNT: usize = 1000;

/// Returns the page of keys at this cursor, with the store's prefix removed.
pub(super) async fn page(
    inner: &Inner,
    prefix: &str,
    cursor: Option<&str>,
) -> Result<KeyPage, String> {
    let page = scan(inner, &format!("{}{prefix}", inner.prefix), "string", cursor).await?;
    let keys = page.keys.iter().filter(|key| !key.starts_with(INTERNAL_PREFIX));
    let keys = keys.filter_map(|key| key.strip_prefix(inner.prefix.as_str())).map(str::to_owned);
    Ok(KeyPage { keys: keys.collect(), next: page.next })
}

/// Returns a page of the server's keys that have this prefix and type.
pub(super) async fn scan(
    inner: &Inner,
    prefix: &str,
    kind: &str,
    cursor: Option<&str>,
) -> Result<KeyPage, String> {
    let mut command = redis::cmd("SCAN");
    command.arg(cursor.unwrap_or("0")).arg("MATCH").arg(format!("{}*", escape(prefix)));
    command.arg("COUNT").arg(SCAN_COUNT).arg("TYPE").arg(kind);
    let answer = inner.ask(&command).await?;
    let parts = answer.as_sequence().unwrap_or_default();
    let (Some(next), Some(found)) =
        (parts.first().and_then(text_of), parts.get(1).and_then(Value::as_sequence))
    else {
        return Err(format!("unexpected response {answer:?} from the server"));
    };
    let keys = found.iter().filter_map(text_of).map(str::to_owned).collect();
    Ok(KeyPage { keys, next: (next != "0").then(|| next.to_owned()) })
}

/// Converts a server value to a string. Keys that are not UTF-8 belong to other programs.
pub(super) fn text_of(value: &Value) -> Option<&str> {
    match value {
        Value::BulkString(bytes) => std::str::from_utf8(bytes).ok(),
        _ => None,
    }
}

/// Escapes the special characters of a glob pattern.
pub(super) fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if matches!(character, '*' | '?' | '[' | ']' | '\\') {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}
