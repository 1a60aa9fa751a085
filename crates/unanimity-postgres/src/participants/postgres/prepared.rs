//! The internal statements that a connection keeps prepared, so that the server parses them only
//! once.
//!
//! Only a connection with a dedicated server session keeps any. Invariant: a user's statement is
//! never kept beyond its transaction, because the server would keep converting its parameters to
//! their original types even after the table has changed.

use tokio_postgres::{Client, Error, Statement};

use super::decision_row::DURABLY;
use super::session::{Request, pipeline};

/// The calls that make the server drop a machine that has vanished after 25 seconds. No other
/// timeout runs in the middle of a pipeline. The journal's sessions have the same values.
macro_rules! keepalives {
    () => {
        "set_config('tcp_keepalives_idle', '10', false), \
         set_config('tcp_keepalives_interval', '5', false), \
         set_config('tcp_keepalives_count', '3', false), \
         set_config('tcp_user_timeout', '25000', false)"
    };
}

/// Sets the timeouts for a lock, a statement and idle time in the current transaction of a direct
/// session, and the keepalives, which [`RESET_SETTINGS`] may just have removed.
pub(super) const SET_TIMEOUTS: &str = concat!(
    "SELECT set_config('lock_timeout', $1, true), set_config('statement_timeout', $2, true), \
     set_config('idle_in_transaction_session_timeout', $3, true), ",
    keepalives!()
);
/// Sets the keepalives of a direct session, and returns no row.
pub(super) const KEEP_ALIVE: &str = concat!("SELECT WHERE concat(", keepalives!(), ") IS NULL");
/// Writes the marker of a prepared transaction.
pub(super) const INSERT_MARKER: &str = "INSERT INTO unanimity_prepared \
    (gid, coordination_id, prepared_at) VALUES ($1, $2, $3::text::timestamptz)";
/// Checks deferred constraints while the settings made by the user's statements still apply.
pub(super) const CHECK_CONSTRAINTS: &str = "SET CONSTRAINTS ALL IMMEDIATE";
pub(super) const RESET_USER: &str = "SET SESSION AUTHORIZATION DEFAULT";
pub(super) const RESET_ROLE: &str = "SET ROLE 'none'";
pub(super) const RESET_SETTINGS: &str = "RESET ALL";
/// Makes `currval` and `lastval` fail until the transaction itself has used a sequence. A
/// statement need not name them, because a trigger or a stored function may call them.
pub(super) const FORGET_IDS: &str = "DISCARD SEQUENCES";
/// Even a rollback keeps session-level locks, and the statements that stored code has prepared.
/// This releases the locks, and returns an empty row if there are such statements. The connection
/// must then be closed.
pub(super) const ROLLBACK_AND_UNLOCK: &str = "ROLLBACK;\
    SELECT WHERE pg_catalog.pg_advisory_unlock_all() IS NULL \
    OR EXISTS (SELECT FROM pg_catalog.pg_prepared_statement() WHERE from_sql)";
pub(super) const UNLOCK: &str = ROLLBACK_AND_UNLOCK.split_at("ROLLBACK;".len()).1;
/// Removes what a commit would leave in the session. A transaction with any of it cannot prepare.
pub(super) const BEFORE_COMMIT: [&str; 3] = ["CLOSE ALL", "DISCARD TEMP", "UNLISTEN *"];
pub(super) const BEGIN: &str = "BEGIN";
pub(super) const BEGIN_READ_ONLY: &str = "BEGIN READ ONLY";
pub(super) const ROLLBACK: &str = "ROLLBACK";
pub(super) const COMMIT: &str = "COMMIT";

/// The internal statements that every connection prepares.
pub(super) const COMMON_STATEMENTS: [&str; 17] = [
    KEEP_ALIVE,
    SET_TIMEOUTS,
    INSERT_MARKER,
    CHECK_CONSTRAINTS,
    RESET_USER,
    RESET_ROLE,
    RESET_SETTINGS,
    FORGET_IDS,
    BEGIN,
    BEGIN_READ_ONLY,
    ROLLBACK,
    COMMIT,
    DURABLY,
    UNLOCK,
    BEFORE_COMMIT[0],
    BEFORE_COMMIT[1],
    BEFORE_COMMIT[2],
];

/// The prepared statements of a connection.
#[derive(Default)]
pub(super) struct Prepared {
    own: Vec<(&'static str, Statement)>,
}

impl Prepared {
    /// Prepares these internal statements, unless they are already prepared.
    pub(super) async fn prepare_internal(
        &mut self,
        client: &Client,
        texts: &[&'static str],
    ) -> Result<(), Error> {
        if texts.first().is_none_or(|text| self.own(text).is_some()) {
            return Ok(());
        }
        let requests = texts
            .iter()
            .map(|text| -> Request<'_, Statement> { Box::pin(client.prepare_typed(text, &[])) });
        let statements: Vec<Statement> =
            pipeline(requests.collect()).await.into_iter().collect::<Result<_, _>>()?;
        self.own.extend(texts.iter().copied().zip(statements));
        Ok(())
    }

    /// Returns the prepared form of an internal statement, if there is one.
    pub(super) fn own(&self, text: &str) -> Option<&Statement> {
        self.own.iter().find(|(known, _)| *known == text).map(|(_, statement)| statement)
    }
}
