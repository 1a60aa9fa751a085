//! A connection and its session settings.
//!
//! For its entire lifetime, each connection holds a named lock (`GET_LOCK`) with a random name.
//! This lets another connection check whether it is alive, and get its id, without any privileges
//! (see `marker.rs`). Invariant: the cached settings match those of the connection.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use mysql_async::prelude::Queryable as _;
use mysql_async::{Conn, DriverError, Error, OptsBuilder};
use tokio::time::timeout;

use crate::base::sync::lock;
use crate::participants::sql::generated_ids::{CATALOG_AGE_MAX, contains};
use crate::participants::sql::hex;
use crate::participants::sql::pool::Connector;

use super::one_phase::PREFIX;
use super::server::Server;
use super::statement::{Quoting, Words};
use super::text::{self, Failure};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection that was used within this time is not pinged.
const FRESH: Duration = Duration::from_secs(1);
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// The isolation level has different names in different servers.
const VARIABLES: &str = "SHOW SESSION VARIABLES WHERE Variable_name IN ('time_zone', \
     'system_time_zone', 'version', 'sql_mode', 'tx_isolation', 'transaction_isolation', \
     'character_set_client', 'character_set_connection', 'character_set_results')";
/// Finds the stored code in MariaDB that reads the last value of a sequence. Only routines are
/// cheap to search in all databases. Unreadable code counts if the database has a sequence.
const SEQUENCE_READERS: &str = "SELECT 1 FROM ( \
     SELECT routine_definition AS code FROM information_schema.routines \
     UNION ALL SELECT action_statement FROM information_schema.triggers \
     WHERE trigger_schema = DATABASE() \
     UNION ALL SELECT view_definition FROM information_schema.views \
     WHERE table_schema = DATABASE() \
     UNION ALL SELECT column_default FROM information_schema.columns \
     WHERE table_schema = DATABASE() AND column_default <> '') AS stored_code \
     WHERE LOWER(code) RLIKE 'lastval|currval|previous[[:space:]]+value' \
     OR IFNULL(code, '') = '' AND EXISTS (SELECT 1 FROM information_schema.tables \
     WHERE table_schema = DATABASE() AND table_type = 'SEQUENCE') LIMIT 1";

/// Opens a store's connections.
pub(crate) struct MySqlConnector {
    pub(super) server: Server,
    /// Describes the store in messages.
    pub(super) store: String,
    /// Whether stored code reads the last value of a sequence, and when that was checked.
    pub(super) has_sequence_readers: Mutex<Option<(bool, Instant)>>,
}

/// A connection.
pub(crate) struct Session {
    pub(super) conn: Conn,
    /// The name of the lock that the connection holds.
    pub(super) name: String,
    /// The cached session settings, or `None` if unknown.
    lock_wait_seconds: Option<u64>,
    reads_only: Option<bool>,
    /// Whether `LAST_INSERT_ID()` may return the id of an earlier transaction.
    may_have_id: bool,
    /// Whether the current one-phase transaction is an XA transaction.
    pub(super) is_in_xa: bool,
    pub(super) zone: Zone,
    pub(super) is_mariadb: bool,
    pub(super) quoting: Quoting,
}

/// The time zone in which the server parses and formats `timestamp` values.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Zone {
    Utc,
    /// The same offset all year.
    Fixed,
    /// A regional time zone, where an hour can repeat when the clocks are set back.
    Named,
}

impl Zone {
    /// Parses `@@time_zone`, which may defer to `@@system_time_zone`.
    fn read(session: &str, system: &str) -> Self {
        let name = if session == "SYSTEM" { system } else { session };
        match name {
            "UTC" | "Etc/UTC" | "+00:00" | "-00:00" => Self::Utc,
            // Only check the session's zone. A system zone such as `-03` may be an abbreviation for
            // a regional zone.
            _ if session.starts_with(['+', '-']) => Self::Fixed,
            _ => Self::Named,
        }
    }
}

impl Connector for MySqlConnector {
    type Session = Session;

    fn store(&self) -> &str {
        &self.store
    }

    fn server(&self) -> &str {
        &self.server.label
    }

    async fn open(&self) -> Result<Session, String> {
        let opened = timeout(CONNECT_TIMEOUT, self.connect()).await;
        opened.unwrap_or_else(|_| Err("the server did not respond within 10 s".to_owned())).map_err(
            |reason| {
                format!(
                    "{} cannot connect to {}: {reason}; check that the server is running and \
                     accepts connections at that address, and that the user, password and \
                     database in the dsn are correct",
                    self.store, self.server.label
                )
            },
        )
    }

    async fn is_alive(&self, session: &mut Session, idle: Duration) -> bool {
        if session.conn.is_disconnected() {
            return false;
        }
        idle < FRESH || matches!(timeout(PING_TIMEOUT, session.conn.ping()).await, Ok(Ok(())))
    }
}

impl MySqlConnector {
    /// Replaces a session if these statements may read the last value of a sequence. MariaDB has no
    /// statement that makes a session forget those values.
    pub(super) async fn forget_sequences(
        &self,
        session: &mut Session,
        statements: &[&str],
    ) -> Result<(), String> {
        let reads_sequence = |text: &&str| {
            let is_previous = || {
                let words: Vec<String> = Words(text).collect();
                words.windows(3).any(|it| it == ["previous", "value", "for"])
            };
            contains(text, "lastval")
                || contains(text, "currval")
                || contains(text, "previous") && is_previous()
        };
        if session.is_mariadb
            && (statements.iter().any(reads_sequence) || self.may_read_sequences(session).await)
        {
            *session = self.open().await?;
        }
        Ok(())
    }

    /// Whether stored code may read a sequence. After an error, the session is replaced anyway.
    async fn may_read_sequences(&self, session: &mut Session) -> bool {
        let known = *lock(&self.has_sequence_readers);
        if let Some((found, _)) = known.filter(|(_, at)| at.elapsed() < CATALOG_AGE_MAX) {
            return found;
        }
        let Ok(results) = text::run(&mut session.conn, SEQUENCE_READERS).await else { return true };
        let found = results.iter().any(|result| !result.rows.is_empty());
        *lock(&self.has_sequence_readers) = Some((found, Instant::now()));
        found
    }

    async fn connect(&self) -> Result<Session, String> {
        let options = &self.server.options;
        let conn = match Conn::new(options.clone()).await {
            Err(Error::Driver(DriverError::NoClientSslFlagFromServer))
                if self.server.is_tls_optional =>
            {
                Conn::new(OptsBuilder::from_opts(options.clone()).ssl_opts(None)).await
            }
            conn => conn,
        };
        let mut conn = conn.map_err(|error| text::describe(&error))?;
        let name = format!("{PREFIX}{}", random()?);
        let greeting = format!(
            "SET autocommit = 1, completion_type = 'NO_CHAIN';DO GET_LOCK('{name}', 0);{VARIABLES}"
        );
        let answers = text::run(&mut conn, &greeting).await?;
        let rows = answers.last().into_iter().flat_map(|answer| &answer.rows);
        let variables: HashMap<String, String> =
            rows.filter_map(|row| Some((text::column(row, 0)?, text::column(row, 1)?))).collect();
        let value = |name: &str| variables.get(name).map_or("", String::as_str);
        let zone = Zone::read(value("time_zone"), value("system_time_zone"));
        let is_mariadb = value("version").to_lowercase().contains("mariadb");
        // The server's defaults and its `init_connect` override what the driver has asked for.
        if variables.iter().any(|(name, it)| name.starts_with("character_set") && it != "utf8mb4") {
            text::run(&mut conn, "SET NAMES utf8mb4").await?;
        }
        if variables.values().any(|it| it == "READ-UNCOMMITTED") {
            text::run(&mut conn, "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED").await?;
        }
        Ok(Session {
            conn,
            name,
            lock_wait_seconds: None,
            reads_only: Some(false),
            may_have_id: false,
            is_in_xa: false,
            zone,
            is_mariadb,
            quoting: Quoting::of(value("sql_mode")),
        })
    }
}

impl Session {
    /// Applies any settings that differ from the cached ones.
    pub(super) async fn set(
        &mut self,
        lock_wait: Duration,
        reads_only: bool,
    ) -> Result<(), Failure> {
        let text = self.settings(lock_wait, reads_only);
        if text.is_empty() {
            return Ok(());
        }
        text::run(&mut self.conn, text.trim_end_matches(';')).await.map(drop)
    }

    /// Invalidates the cached settings after a batch that should have changed them has failed.
    pub(super) fn invalidate_settings(&mut self) {
        (self.lock_wait_seconds, self.reads_only, self.may_have_id) = (None, None, true);
    }

    /// Returns SQL that applies any settings that differ, to be prepended to a batch.
    pub(super) fn settings(&mut self, lock_wait: Duration, reads_only: bool) -> String {
        let mut text = String::new();
        // Round up to a power of two, so that the value rarely changes.
        let seconds = lock_wait.as_secs().saturating_add(u64::from(lock_wait.subsec_nanos() > 0));
        let seconds = seconds.clamp(1, 1_000_000).next_power_of_two();
        if self.lock_wait_seconds.replace(seconds) != Some(seconds) {
            // Writing to a String cannot fail.
            let _ = write!(text, "SET SESSION innodb_lock_wait_timeout = {seconds};");
        }
        if self.reads_only.replace(reads_only) != Some(reads_only) {
            let mode = if reads_only { "ONLY" } else { "WRITE" };
            let _ = write!(text, "SET SESSION TRANSACTION READ {mode};");
        }
        if std::mem::take(&mut self.may_have_id) {
            text.push_str("DO LAST_INSERT_ID(0);");
        }
        text
    }

    /// Notes that a user's statement runs. A read generates no id, but can set one explicitly.
    pub(super) fn note_statement(&mut self, statement: &str) {
        self.may_have_id |= self.reads_only != Some(true) || contains(statement, "last_insert_id");
    }
}

/// Returns 32 random hexadecimal digits.
pub(super) fn random() -> Result<String, String> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes)
        .map_err(|error| format!("could not generate random numbers: {error}"))?;
    Ok(hex(&bytes))
}
