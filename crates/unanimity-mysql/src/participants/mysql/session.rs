//! A connection and its session settings.
//!
//! During a transaction, each connection holds a named lock (`GET_LOCK`) with a random name. This
//! lets another connection check whether it is alive, and get its id, without any privileges (see
//! `marker.rs`). Invariants: the cached settings match those of the connection; a connection that
//! has run a user's statement is reset before it returns to the pool.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::io::ErrorKind;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mysql_async::prelude::Queryable as _;
use mysql_async::{Conn, DriverError, Error, IoError, OptsBuilder};
use tokio::time::timeout;

use crate::model::ids::hex;
use crate::participants::sql::pool::{Connector, OpenError};

use super::one_phase::PREFIX;
use super::server::Server;
use super::statement::Quoting;
use super::text::{self, Failure};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection that was used within this time is not pinged.
const FRESH: Duration = Duration::from_secs(1);
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// The server's default for `wait_timeout`.
const DEFAULT_IDLE_SECONDS: u64 = 28_800;
/// The isolation level has different names in different servers. The counters show whether
/// `init_connect`, which the server skips for administrators, has set anything.
const VARIABLES: &str = "SHOW SESSION VARIABLES WHERE Variable_name IN ('time_zone', \
     'system_time_zone', 'version', 'sql_mode', 'tx_isolation', 'transaction_isolation', \
     'collation_connection', 'max_allowed_packet', 'max_statement_time', 'wait_timeout');\
     SHOW SESSION STATUS WHERE Variable_name IN ('Com_set_option', 'Com_call_procedure', 'Com_do');\
     SELECT 'init_connect', @@init_connect";

/// Opens a store's connections.
pub struct MySqlConnector {
    pub(crate) server: Server,
    /// Describes the store in messages.
    pub(crate) store: String,
}

/// A connection.
pub struct Session {
    pub(crate) conn: Conn,
    /// The name of the lock that the connection holds.
    pub(crate) name: String,
    /// The cached session settings, or `None` if unknown.
    lock_wait_seconds: Option<u64>,
    reads_only: Option<bool>,
    /// The assignments that set the session up, which a reset undoes.
    greeting: String,
    init_connect: Option<String>,
    /// Whether a user's statement has run since the last reset.
    pub(crate) is_used: bool,
    pub(crate) packet_max: usize,
    /// The `wait_timeout` with which the session began.
    idle_seconds: u64,
    /// Whether the current one-phase transaction is an XA transaction.
    pub(crate) is_in_xa: bool,
    pub(crate) zone: Zone,
    pub(crate) is_mariadb: bool,
    pub(crate) quoting: Quoting,
}

/// The time zone in which the server parses and formats `timestamp` values.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Zone {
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

    async fn open(&self) -> Result<Session, OpenError> {
        let opened = timeout(CONNECT_TIMEOUT, self.connect()).await;
        opened.unwrap_or_else(|_| Err("the server did not respond within 10 s".to_owned())).map_err(
            |reason| {
                format!(
                    "{} cannot connect to {}: {reason}; check that the server is running and \
                     accepts connections at that address, and that the user, password and \
                     database in the dsn are correct",
                    self.store, self.server.label
                )
                .into()
            },
        )
    }

    async fn is_alive(&self, session: &mut Session, idle: Duration) -> bool {
        if session.conn.is_disconnected() {
            return false;
        }
        idle < FRESH || matches!(timeout(PING_TIMEOUT, session.conn.ping()).await, Ok(Ok(())))
    }

    fn reset(session: &mut Option<Session>) -> Option<BoxFuture<'static, Option<Session>>> {
        let session = session.take_if(|it| it.is_used)?;
        Some(Box::pin(async { timeout(CONNECT_TIMEOUT, session.reset()).await.ok().flatten() }))
    }
}

impl MySqlConnector {
    async fn connect(&self) -> Result<Session, String> {
        let options = &self.server.options;
        let conn = match Conn::new(options.clone()).await {
            Err(Error::Driver(DriverError::NoClientSslFlagFromServer))
                if self.server.is_tls_optional =>
            {
                Conn::new(OptsBuilder::from_opts(options.clone()).ssl_opts(None)).await
            }
            // rustls reports a failed handshake as invalid data.
            Err(Error::Io(IoError::Io(error)))
                if self.server.is_tls_optional && error.kind() == ErrorKind::InvalidData =>
            {
                return Err(format!(
                    "{error}; the server offers TLS, but the handshake failed. Fix its TLS \
                     settings, or add ?ssl-mode=DISABLED to the address to connect without \
                     encryption"
                ));
            }
            conn => conn,
        };
        let mut conn = conn.map_err(|error| text::describe(&error))?;
        let name = format!("{PREFIX}{}", random()?);
        let rows = text::rows(&mut conn, VARIABLES).await?;
        let variables: HashMap<String, String> = rows
            .iter()
            .filter_map(|row| Some((text::column(row, 0)?, text::column(row, 1)?)))
            .collect();
        let value = |name: &str| variables.get(name).map_or("", String::as_str);
        let zone = Zone::read(value("time_zone"), value("system_time_zone"));
        let is_mariadb = value("version").to_lowercase().contains("mariadb");
        // A reset applies the server's current defaults, which may have changed since.
        let mut greeting = format!(
            "autocommit = 1, completion_type = 'NO_CHAIN', time_zone = '{}', sql_mode = '{}'",
            value("time_zone"),
            value("sql_mode")
        );
        if is_mariadb {
            greeting.extend([", max_statement_time = ", value("max_statement_time")]);
        }
        greeting.push_str(", NAMES utf8mb4");
        if value("collation_connection").starts_with("utf8mb4") {
            greeting.extend([" COLLATE ", value("collation_connection")]);
        }
        if let Some((name, level)) = variables.iter().find(|it| it.0.ends_with("isolation")) {
            greeting.extend([", ", name, " = '", &level.replace("UNCOMMITTED", "COMMITTED"), "'"]);
        }
        greeting.extend([", @unanimity_lock = GET_LOCK('", &name, "', 0)"]);
        let has_set = variables.iter().any(|(name, it)| name.starts_with("Com_") && it != "0");
        Ok(Session {
            conn,
            name,
            lock_wait_seconds: None,
            reads_only: Some(false),
            greeting,
            init_connect: variables
                .get("init_connect")
                .filter(|it| has_set && !it.is_empty())
                .cloned(),
            is_used: false,
            packet_max: value("max_allowed_packet").parse().unwrap_or(usize::MAX),
            idle_seconds: value("wait_timeout").parse().unwrap_or(DEFAULT_IDLE_SECONDS),
            is_in_xa: false,
            zone,
            is_mariadb,
            quoting: Quoting::of(value("sql_mode")),
        })
    }
}

impl Session {
    /// Removes variables, locks, temporary tables and generated ids. The greeting is sent with the
    /// next batch. A query has none, so after one it is sent in advance.
    async fn reset(mut self) -> Option<Self> {
        self.conn.reset().await.ok().filter(|is_supported| *is_supported)?;
        if let Some(text) = &self.init_connect {
            text::run(&mut self.conn, text).await.ok()?;
        }
        let (seconds, reads_only) = (self.lock_wait_seconds.take(), self.reads_only.replace(false));
        if let (Some(seconds), Some(true)) = (seconds, reads_only) {
            self.set(Duration::from_secs(seconds), true).await.ok()?;
        }
        Some(Self { is_used: false, ..self })
    }

    /// Applies any settings that differ from the cached ones.
    pub(crate) async fn set(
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

    /// Sets the session up, unless that has happened since the last reset.
    pub(crate) async fn greet(&mut self) -> Result<(), Failure> {
        self.set(Duration::from_secs(self.lock_wait_seconds.unwrap_or(1)), false).await
    }

    /// Returns SQL after which the server closes the connection, and so rolls back its transaction,
    /// if it is idle for longer than `timeout`. The reset before its next use lifts that limit.
    pub(crate) fn limit_idle_time(&mut self, timeout: Duration) -> String {
        self.is_used = true;
        let seconds = timeout.as_secs().saturating_add(2).min(self.idle_seconds);
        format!("SET SESSION wait_timeout = {seconds};")
    }

    /// Returns SQL that lifts that limit. A prepared transaction must keep its connection.
    pub(crate) fn lift_idle_limit(&self) -> String {
        format!("SET SESSION wait_timeout = {};", self.idle_seconds)
    }

    /// Invalidates the cached settings after a batch that should have changed them has failed.
    pub(crate) fn invalidate_settings(&mut self) {
        (self.lock_wait_seconds, self.reads_only) = (None, None);
    }

    /// Returns SQL that applies any settings that differ, to be prepended to a batch.
    pub(crate) fn settings(&mut self, lock_wait: Duration, reads_only: bool) -> String {
        let mut text = String::new();
        // Round up to a power of two, so that the value rarely changes.
        let seconds = lock_wait.as_secs().saturating_add(u64::from(lock_wait.subsec_nanos() > 0));
        let seconds = seconds.clamp(1, 1_000_000).next_power_of_two();
        if self.lock_wait_seconds.replace(seconds) != Some(seconds) {
            // Writing to a String cannot fail.
            let _ = write!(
                text,
                "SET SESSION innodb_lock_wait_timeout = {seconds}, {};",
                self.greeting
            );
        }
        if self.reads_only.replace(reads_only) != Some(reads_only) {
            let mode = if reads_only { "ONLY" } else { "WRITE" };
            let _ = write!(text, "SET SESSION TRANSACTION READ {mode};");
        }
        text
    }
}

/// Returns 32 random hexadecimal digits.
pub(crate) fn random() -> Result<String, String> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes)
        .map_err(|error| format!("could not generate random numbers: {error}"))?;
    Ok(hex(&bytes))
}
