//! The parts of PostgreSQL support that need no driver: the syntax of addresses, and of `COPY`.

pub mod copy;
#[doc(hidden)]
pub mod syntax;

use self::syntax::Setting;

/// Settings that identify a string as a database address.
const ADDRESS_SETTINGS: &[&str] =
    &["host", "hostaddr", "port", "dbname", "user", "password", "service"];

/// Whether a string is a PostgreSQL address rather than a path: either a URL, or `name=value` pairs
/// in any order.
pub fn is_address(text: &str) -> bool {
    let locates = |pair: &Setting| ADDRESS_SETTINGS.contains(&pair.name.as_str());
    syntax::is_url(text) || syntax::pairs(text).is_ok_and(|pairs| pairs.iter().any(locates))
}
