//! The handshake for a new connection: checks the server and its settings, and loads the scripts.
//!
//! `rights` has already checked that the user is allowed to do all this, and `settings` evaluates
//! the responses. Invariants: a rejection says what to change; a server that has been used before
//! is sent no command that it would reject when out of memory, so that commits still reach it.

use std::collections::HashMap;

use redis::aio::MultiplexedConnection;
use redis::{Cmd, Value};

use super::connection::{SharedConnection, describe};
use super::scope::{CREATED_KEY, VERSION_KEY};
use super::script::Script;
use super::settings::{self, ConfigValues, Settings};
use super::sync;
use crate::base::clock::now;
use crate::base::sync::lock;
use crate::participants::parse_creation;

/// The version of the data format that the scripts use.
const VERSION: &str = "1";

pub(super) async fn ask(
    connection: &mut MultiplexedConnection,
    command: &Cmd,
) -> Result<Value, String> {
    let answer = connection.send_packed_command(command).await.and_then(Value::extract_error);
    answer.map_err(|error| describe(&error))
}

/// Converts a server value to a string.
pub(super) fn text(value: &Value) -> String {
    match value {
        Value::BulkString(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Value::SimpleString(text) | Value::VerbatimString { text, .. } => text.clone(),
        _ => String::new(),
    }
}

/// Evaluates the server's INFO, and its CONFIG if the user may read it. Checks that the server is
/// writable.
pub(super) async fn settings(
    connection: &mut MultiplexedConnection,
    shared: &SharedConnection,
) -> Result<Settings, String> {
    let info = ask(connection, &redis::cmd("INFO")).await;
    let info = text(&info.map_err(|what| format!("the INFO command failed ({what})"))?);
    let fields = settings::fields(&info);
    if let Some(reason) = settings::unusable(&fields) {
        return Err(reason);
    }
    check_version(connection).await?;
    note_creation(shared, &ask(connection, redis::cmd("GET").arg(CREATED_KEY)).await?)?;
    let values = ConfigValues {
        append_fsync: config(connection, "appendfsync").await,
        no_fsync_on_rewrite: config(connection, "no-appendfsync-on-rewrite").await,
    };
    let waits = wait(connection, &fields, &values, shared).await;
    Ok(settings::evaluate(&fields, &values, waits))
}

/// Updates the store's identity from the value of [`CREATED_KEY`].
pub(super) fn note_creation(shared: &SharedConnection, value: &Value) -> Result<(), String> {
    let invalid = |what| format!("the key {CREATED_KEY} is damaged: {what}");
    *lock(&shared.created_at) = parse_creation(&text(value)).map_err(invalid)?;
    Ok(())
}

async fn config(connection: &mut MultiplexedConnection, name: &str) -> Option<String> {
    let answer = ask(connection, redis::cmd("CONFIG").arg("GET").arg(name)).await.ok()?;
    let mut pairs = answer.as_map_iter()?;
    pairs.next().map(|(_, value)| text(value))
}

/// Whether responses should wait for the disk. This requires that the user has asked for it, that
/// it is needed, and that the server supports it.
async fn wait(
    connection: &mut MultiplexedConnection,
    fields: &HashMap<&str, &str>,
    values: &ConfigValues,
    shared: &SharedConnection,
) -> bool {
    if !shared.waits_for_disk || !settings::may_wait(fields, values) {
        return false;
    }
    match sync::probe(connection).await {
        Ok(()) => true,
        Err(error) => {
            tracing::warn!(
                server = shared.label,
                error,
                "the WAITAOF command failed on the Redis server, so the store will not wait for \
                 writes to reach the disk"
            );
            false
        }
    }
}

/// Rejects a server that holds data from a later version. On first use, this also checks that the
/// server is writable.
async fn check_version(connection: &mut MultiplexedConnection) -> Result<(), String> {
    let found = ask(connection, redis::cmd("GET").arg(VERSION_KEY)).await?;
    match text(&found).as_str() {
        VERSION => Ok(()),
        "" => {
            let created = now().0.to_string();
            let note = redis::cmd("SET").arg(CREATED_KEY).arg(created).arg("NX").to_owned();
            ask(connection, &note).await?;
            let set = redis::cmd("SET").arg(VERSION_KEY).arg(VERSION).arg("NX").to_owned();
            ask(connection, &set).await.map(drop)
        }
        other => Err(format!(
            "the key {VERSION_KEY} specifies format version {other}, but this version of \
             unanimity supports {VERSION}; upgrade unanimity"
        )),
    }
}

/// Loads the scripts, and returns their hashes.
pub(super) async fn load(connection: &mut MultiplexedConnection) -> Result<Vec<String>, String> {
    let mut hashes = Vec::new();
    for script in Script::ALL {
        let load = redis::cmd("SCRIPT").arg("LOAD").arg(script.source()).to_owned();
        let answer = ask(connection, &load).await;
        hashes.push(text(&answer.map_err(|what| format!("cannot load scripts ({what})"))?));
    }
    Ok(hashes)
}
