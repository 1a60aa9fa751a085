//! The statements that one connection has prepared, so that the server neither parses nor plans
//! them again.
//!
//! Our own texts are prepared with the first transaction; a user's statement when it is run for the
//! fifth time, as other drivers do it. Only a connection whose session is ours alone keeps any.
//! Invariant: a statement that is forgotten here is closed on the server.

use std::collections::HashMap;

use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error, Statement};

use super::decision_row::DURABLY;
use super::session::{Request, pipeline};

/// How many statements of users are counted or prepared.
const KEPT_MAX: usize = 200;
const USES_MIN: u32 = 5;

/// The limits of the time for a lock and for a statement, until the transaction ends.
pub(super) const LIMIT_TIMES: &str = "SELECT set_config('lock_timeout', $1, true), \
                                      set_config('statement_timeout', $2, true)";
/// Writes the marker of a prepared transaction.
pub(super) const INSERT_MARKER: &str =
    "INSERT INTO unanimity_prepared (gid, coordination_id) VALUES ($1, $2)";
/// Checks deferred constraints, while the settings are still those of the statements.
pub(super) const CHECK_CONSTRAINTS: &str = "SET CONSTRAINTS ALL IMMEDIATE";
pub(super) const RESET_USER: &str = "SET SESSION AUTHORIZATION DEFAULT";
pub(super) const RESET_ROLE: &str = "SET ROLE 'none'";
pub(super) const RESET_SETTINGS: &str = "RESET ALL";
pub(super) const BEGIN: &str = "BEGIN";
pub(super) const BEGIN_READ_ONLY: &str = "BEGIN READ ONLY";
pub(super) const ROLLBACK: &str = "ROLLBACK";
pub(super) const COMMIT: &str = "COMMIT";

/// Our own statements that every connection prepares.
pub(super) const USUAL: [&str; 11] = [
    LIMIT_TIMES,
    INSERT_MARKER,
    CHECK_CONSTRAINTS,
    RESET_USER,
    RESET_ROLE,
    RESET_SETTINGS,
    BEGIN,
    BEGIN_READ_ONLY,
    ROLLBACK,
    COMMIT,
    DURABLY,
];

/// The prepared statements of a connection.
#[derive(Default)]
pub(super) struct Prepared {
    own: Vec<(&'static str, Statement)>,
    users: HashMap<String, Users>,
    uses: u64,
}

/// A user's statement, with the types that its parameters are declared to have.
struct Users {
    types: Vec<u32>,
    times: u32,
    last_use: u64,
    statement: Option<Statement>,
}

impl Prepared {
    /// Prepares some of our own texts, unless that was done.
    pub(super) async fn prepare_own(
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

    /// One of our own texts, if it is prepared.
    pub(super) fn own(&self, text: &str) -> Option<&Statement> {
        self.own.iter().find(|(known, _)| *known == text).map(|(_, statement)| statement)
    }

    /// A user's statement, if it is prepared with these types.
    pub(super) fn users(&self, text: &str, types: &[u32]) -> Option<&Statement> {
        self.users.get(text).filter(|it| it.types == types)?.statement.as_ref()
    }

    /// Notes a use of a user's statement, and prepares it if it is used often.
    pub(super) async fn note_use(&mut self, client: &Client, text: &str, types: &[Type]) {
        self.uses += 1;
        let oids = || types.iter().map(Type::oid).collect::<Vec<_>>();
        if !self.users.contains_key(text) {
            self.make_room();
            let new = Users { types: oids(), times: 0, last_use: 0, statement: None };
            self.users.insert(text.to_owned(), new);
        }
        let Some(known) = self.users.get_mut(text) else { return };
        if !types.iter().map(Type::oid).eq(known.types.iter().copied()) {
            *known = Users { types: oids(), times: 0, last_use: 0, statement: None };
        }
        known.last_use = self.uses;
        known.times = known.times.saturating_add(1);
        if known.times == USES_MIN {
            // Where that fails, the statement itself tells why.
            known.statement = client.prepare_typed(text, types).await.ok();
        }
    }

    /// Forgets the statements of users, because one of them may not fit its table any more.
    pub(super) fn forget_users(&mut self) {
        self.users.clear();
    }

    fn make_room(&mut self) {
        if self.users.len() < KEPT_MAX {
            return;
        }
        let oldest = self.users.iter().min_by_key(|(_, it)| it.last_use);
        if let Some(text) = oldest.map(|(text, _)| text.clone()) {
            self.users.remove(&text);
        }
    }
}
