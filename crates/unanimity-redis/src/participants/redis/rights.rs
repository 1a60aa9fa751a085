//! Checks the permissions of the logged-in user, which access rules (ACL) may restrict.
//!
//! Each new connection determines which permissions are missing, because the error from a command
//! inside a script is not specific enough. A forbidden key only fails the work that writes it. The
//! rules may change a moment later, so work that cannot be abandoned is retried for a while.
//! Invariant: the check has no side effects.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use redis::{Pipeline, RedisError, Value};
use tokio::time::Instant;

use super::connection::describe;
use super::handshake::text;
use super::scope::NO_KEY;
use crate::base::sync::lock;

const SOURCE: &str = include_str!("scripts/rights.lua");
/// How long a forbidden key is retried before the denial is considered permanent.
const DENIAL_GRACE: Duration = Duration::from_secs(60);

/// Whether an error means that the user lacks permission for the command or key.
pub(super) fn is_denial(error: &RedisError) -> bool {
    let words = ["no permissions", "The user executing the script"];
    let has = |text: &str| words.iter().any(|word| text.contains(word));
    error.code() == Some("NOPERM") || error.detail().is_some_and(has)
}

/// Describes the missing permissions, and the command that grants them.
pub(super) fn describe_missing(user: &str, missing: &[String]) -> String {
    let missing = missing.join(" ");
    format!(
        "the user '{user}' lacks required permissions; grant them with: ACL SETUSER {user} \
         {missing}"
    )
}

/// Rejects a user who is not allowed to run all the commands that the store needs.
pub(super) async fn check(
    connection: &mut MultiplexedConnection,
    user: &str,
) -> Result<(), String> {
    let mut pipeline = Pipeline::new();
    pipeline.cmd("PING");
    pipeline.cmd("INFO").arg("server");
    pipeline.cmd("SCRIPT").arg("LOAD").arg(SOURCE);
    // No script has this hash.
    pipeline.cmd("EVALSHA").arg("0".repeat(40)).arg(0);
    pipeline.cmd("EVAL").arg(SOURCE).arg(1).arg(NO_KEY);
    let answers = connection.send_packed_commands(&pipeline, 0, pipeline.len()).await;
    let answers = answers.map_err(|error| describe(&error))?;
    let mut missing = Vec::new();
    for (answer, right) in
        answers.into_iter().zip(["+ping", "+info", "+script|load", "+evalsha", "+eval"])
    {
        match answer.extract_error() {
            Ok(Value::Array(found)) => missing.extend(found.iter().map(text)),
            // Other errors are ignored here, because they recur during the handshake.
            Err(error) if is_denial(&error) => {
                let is_key = error.detail().is_some_and(|detail| detail.contains("access"));
                missing.push(if is_key { "~unanimity:*" } else { right }.to_owned());
            }
            _ => {}
        }
    }
    if missing.is_empty() { Ok(()) } else { Err(describe_missing(user, &missing)) }
}

/// Records when each piece of forbidden work was first denied.
#[derive(Default)]
pub(super) struct Denials(Mutex<HashMap<String, Instant>>);

impl Denials {
    /// Whether work that has just been denied should be retried.
    pub(super) fn should_retry(&self, work: &str) -> bool {
        let mut known = lock(&self.0);
        // Expire old entries, since work that was later allowed does not remove its own.
        known.retain(|_, since| since.elapsed() < 2 * DENIAL_GRACE);
        known.entry(work.to_owned()).or_insert_with(Instant::now).elapsed() < DENIAL_GRACE
    }
}
