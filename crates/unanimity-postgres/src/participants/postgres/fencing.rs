//! Checks fencing tokens in PostgreSQL, so that a later lock holder cannot slip in between the
//! check and the write.
//!
//! See `protocol/fence.rs` for the rule. The table has four rows for each resource that was
//! locked, one per mode. A prepare first writes its token to the row for its mode, in a separate
//! transaction. Then, in the transaction being prepared, it locks the rows of all conflicting modes
//! FOR SHARE and checks their tokens. A token can therefore only be written once every conflicting
//! holder that passed its check has finished, including prepared ones, and any later check sees
//! that token. Compatible holders only wait for each other while one of them is writing its token.
//!
//! Invariants: a token is durable before the vote, because PREPARE TRANSACTION flushes all earlier
//! WAL. Rows are locked in a fixed order, so these locks alone cannot deadlock. A lock whose token
//! is already stale never waits. Like locks, the rows are not tied to a journal. The row of a floor
//! is read without a lock, so a check is repeated if it has met the deletion of old rows.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use tokio_postgres::error::SqlState;
use tokio_postgres::{Error, Row, SimpleQueryMessage};

use crate::db::postgres::{describe, one_sync, rows_of};
use crate::model::failure::Explanation;
use crate::model::lock::{Fence, LockMode};
use crate::participants::sql::AttemptError;
use crate::participants::sql::fencing::{self, conflicting_keys, end_of, limit_of};
use crate::protocol::fence::highest;
use crate::protocol::token_floor::{FLOOR_PREFIX, TokenFloor};

use super::prepared::{BEGIN, COMMIT};
use super::session::{Request, Session, internal_batch, pipeline};
use super::statement::literal;
use super::values::text_array;

/// `numeric` holds the full unsigned 64-bit range. The fill factor lets updates stay in their page,
/// where they need no index update.
pub(super) const CREATE: &str = r#"
CREATE TABLE IF NOT EXISTS unanimity_fencing_tokens (
    resource text COLLATE "C" NOT NULL,
    mode text COLLATE "C" NOT NULL,
    token numeric(20) NOT NULL,
    PRIMARY KEY (resource, mode)
) WITH (
    fillfactor = 70, autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000,
    autovacuum_vacuum_cost_delay = 0
);
"#;

/// Whether tokens must be flushed immediately, or a later PREPARE TRANSACTION will flush them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flush {
    Now,
    WithPrepare,
}

const BEGIN_RAISE: &str = "BEGIN ISOLATION LEVEL READ COMMITTED";
const WITHOUT_FLUSH: &str = "SET LOCAL synchronous_commit = off";
/// Sets the timeouts, and forces generic plans that stay efficient as the table grows.
const SETTINGS: &str = "SELECT set_config('lock_timeout', $1, true), \
     set_config('statement_timeout', $2, true), set_config('enable_seqscan', 'off', true), \
     set_config('plan_cache_mode', 'force_generic_plan', true), \
     set_config('idle_in_transaction_session_timeout', $3, true)";
static RAISE: LazyLock<String> = LazyLock::new(|| raise_statement(["$1", "$2", "$3", "$4"]));
static READ: LazyLock<String> = LazyLock::new(|| read_statement(["$1", "$2"], true));

/// The statements that a connection prepares for [`begin`].
pub(super) fn statements() -> [&'static str; 5] {
    [BEGIN_RAISE, WITHOUT_FLUSH, SETTINGS, &RAISE, &READ]
}

/// Writes the tokens, then begins the transaction that reads and locks the conflicting ones, all in
/// one round trip with one Sync. Returns the rows that were read. The caller must reset the
/// settings.
pub(super) async fn begin(
    session: &Session,
    fences: &[Fence],
    timeout: Duration,
) -> Result<Vec<Row>, Error> {
    let limits = session.limits(timeout).map(|ms| ms.to_string());
    let (raised, keys) = (raise_values(fences), read_values(fences));
    let mut rows = Vec::new();
    let read = async {
        rows = session.internal_query(&READ, &keys).await?;
        Ok(0)
    };
    let requests: Vec<Request<'_, u64>> = vec![
        internal_batch(&session.client, one_sync::BEGIN),
        session.internal_statement(BEGIN_RAISE, &[]),
        session.internal_statement(WITHOUT_FLUSH, &[]),
        session.internal_statement(SETTINGS, &limits),
        session.internal_statement(&RAISE, &raised),
        session.internal_statement(COMMIT, &[]),
        session.internal_statement(BEGIN, &[]),
        session.internal_statement(SETTINGS, &limits),
        Box::pin(read),
        internal_batch(&session.client, one_sync::END),
    ];
    let failure = pipeline(requests).await.into_iter().find_map(Result::err);
    failure.map_or(Ok(rows), Err)
}

/// Returns SQL that writes the tokens of these locks in a separate transaction. `timeout` limits
/// the wait for earlier holders that are prepared in this database.
pub(super) fn raise(fences: &[Fence], flush: Flush, timeout: Duration, own_path: &str) -> String {
    // Shorter than the statement timeout, so that the error distinguishes a lock wait from a slow
    // statement.
    let ms = (timeout.as_millis() * 9 / 10).max(1);
    let commit = if flush == Flush::Now { "on" } else { "off" };
    let values = raise_values(fences).map(|array| literal(&array));
    let insert = raise_statement(values.each_ref().map(String::as_str));
    format!(
        "{BEGIN_RAISE};{own_path};SET LOCAL lock_timeout = {ms};\
         SET LOCAL synchronous_commit = {commit};{insert};COMMIT;"
    )
}

/// Builds the statement that writes tokens, with the arrays from [`raise_values`] as literals or
/// parameters. OFFSET prevents a join, so that each row is looked up by its key.
fn raise_statement([resources, modes, tokens, against]: [&str; 4]) -> String {
    format!(
        "INSERT INTO unanimity_fencing_tokens AS f (resource, mode, token) \
         SELECT s.resource, s.mode, s.token FROM unnest({resources}::text::text[], \
         {modes}::text::text[], {tokens}::text::numeric[], {against}::text::text[]) \
         AS s(resource, mode, token, against) \
         WHERE NOT EXISTS (SELECT FROM unanimity_fencing_tokens t WHERE t.resource = s.resource \
         AND (t.mode = s.mode AND t.token >= s.token \
         OR t.token > s.token AND t.mode = ANY (string_to_array(s.against, ' '))) OFFSET 0) \
         ORDER BY s.resource COLLATE \"C\", s.mode COLLATE \"C\" \
         ON CONFLICT (resource, mode) DO UPDATE SET token = EXCLUDED.token \
         WHERE f.token < EXCLUDED.token"
    )
}

/// Returns one row per resource and mode, as four arrays: resource, mode, token, and the modes in
/// which a higher token means that the lock was lost.
fn raise_values(fences: &[Fence]) -> [String; 4] {
    let mut rows = Vec::new();
    for (resource, tokens) in highest(fences) {
        let tokens: BTreeMap<LockMode, u64> = tokens.tokens().collect();
        for mode in LockMode::ALL {
            let token = tokens.get(&mode).copied().unwrap_or(0);
            // Locks that this transaction holds together do not conflict.
            let counts = |other: &LockMode| {
                token > 0 && !tokens.contains_key(other) && !mode.is_compatible_with(*other)
            };
            let against: Vec<&str> =
                LockMode::ALL.into_iter().filter(counts).map(LockMode::as_str).collect();
            let name = resource.as_str().to_owned();
            rows.push([name, mode.to_string(), token.to_string(), against.join(" ")]);
        }
    }
    [0, 1, 2, 3].map(|column| text_array(rows.iter().map(|row| row[column].as_str())))
}

/// Returns SQL that reads the tokens which conflict with these locks. In the transaction being
/// prepared, it also locks their rows.
pub(super) fn read(fences: &[Fence], is_locking: bool) -> String {
    let values = read_values(fences).map(|array| literal(&array));
    read_statement(values.each_ref().map(String::as_str), is_locking)
}

/// Builds the statement that reads tokens, with the arrays from [`read_values`] as literals or
/// parameters.
fn read_statement([resources, modes]: [&str; 2], is_locking: bool) -> String {
    let locking = if is_locking { " FOR SHARE" } else { "" };
    let token = "SELECT t.token FROM unanimity_fencing_tokens t \
         WHERE t.resource = k.resource AND t.mode = k.mode";
    let is_floor = format!("k.resource LIKE '{FLOOR_PREFIX}%'");
    format!(
        "SELECT k.resource, k.mode, found.token::text FROM ( \
         SELECT * FROM unnest({resources}::text::text[], {modes}::text::text[]) \
         AS u(resource, mode) ORDER BY resource COLLATE \"C\", mode COLLATE \"C\") AS k, \
         LATERAL (SELECT * FROM ({token} AND NOT {is_floor} OFFSET 0{locking}) AS locked \
         UNION ALL ({token} AND {is_floor} OFFSET 0)) AS found"
    )
}

/// Returns the keys of the tokens that conflict with these locks, as two arrays: resource and mode.
fn read_values(fences: &[Fence]) -> [String; 2] {
    let keys = conflicting_keys(fences);
    let resources = text_array(keys.iter().map(|(resource, _)| resource.as_str()));
    [resources, text_array(keys.iter().map(|(_, mode)| *mode))]
}

/// Checks the locks against the result of [`read`]. An error is the reason for rejecting the
/// transaction.
pub(super) fn check(answer: &[SimpleQueryMessage], fences: &[Fence]) -> Result<(), String> {
    let rows =
        rows_of(answer).map(|row| [0, 1, 2].map(|at| row.get(at).unwrap_or_default().to_owned()));
    fencing::check(fences, rows)
}

/// Checks the locks against the result of [`begin`]. An error is the reason for rejecting the
/// transaction.
pub(super) fn check_rows(rows: &[Row], fences: &[Fence]) -> Result<(), String> {
    let columns = |row: &Row| [0, 1, 2].map(|index| row.try_get(index).unwrap_or_default());
    fencing::check(fences, rows.iter().map(columns))
}

/// Asks for another attempt if some of the rows to lock have just been deleted.
pub(super) fn check_count(count: usize, fences: &[Fence]) -> Result<(), AttemptError> {
    if count < conflicting_keys(fences).len() {
        return Err(AttemptError::Blocked(Explanation::conflict(
            "old fencing tokens were being removed",
        )));
    }
    Ok(())
}

/// Returns SQL that raises a floor, deletes a batch of old keys, and selects the last of them. It
/// continues the transaction in which its sender has set the path.
pub(super) fn forget(floor: &TokenFloor, after: &str) -> String {
    format!(
        "{BEGIN_RAISE} READ WRITE;SET LOCAL lock_timeout = 5000;\
         INSERT INTO unanimity_fencing_tokens AS f VALUES ({resource}, 'exclusive', {token}) \
         ON CONFLICT (resource, mode) DO UPDATE SET token = greatest(f.token, EXCLUDED.token);\
         WITH batch AS (SELECT resource FROM unanimity_fencing_tokens \
             WHERE resource > {after} AND resource < {end} GROUP BY resource \
             HAVING max(token) < ({limit}) ORDER BY resource LIMIT 1000), \
         deleted AS (DELETE FROM unanimity_fencing_tokens WHERE ctid = ANY (ARRAY( \
             SELECT ctid FROM unanimity_fencing_tokens WHERE token < ({limit}) \
             AND resource = ANY (ARRAY(SELECT resource FROM batch)) FOR UPDATE SKIP LOCKED))) \
         SELECT max(resource) FROM batch;COMMIT",
        resource = literal(floor.resource.as_str()),
        token = floor.token,
        after = literal(after),
        end = literal(&end_of(&floor.keys)),
        limit = limit_of(floor, literal),
    )
}

/// Explains why the tokens could not be checked.
pub(super) fn describe_failure(error: &Error) -> String {
    let waited = [SqlState::LOCK_NOT_AVAILABLE, SqlState::QUERY_CANCELED];
    let has_waited = error.code().is_some_and(|code| waited.contains(code));
    fencing::describe_failure(&describe(error), has_waited)
}

#[cfg(test)]
mod tests {
    use crate::model::lock::ResourceId;

    use super::*;

    #[test]
    fn a_token_is_written_unless_an_incompatible_mode_has_a_higher_one() {
        let resource = ResourceId::new("b\"").unwrap();
        let fences = [Fence { resource, mode: LockMode::Shared, token: 7 }];
        let [resources, modes, tokens, against] = raise_values(&fences);
        assert_eq!(resources, r#"{"b\"","b\"","b\"","b\""}"#);
        assert_eq!(modes, r#"{"intent_shared","intent_exclusive","shared","exclusive"}"#);
        assert_eq!(tokens, r#"{"0","0","7","0"}"#);
        assert_eq!(against, r#"{"","","intent_exclusive exclusive",""}"#);
        assert_eq!(read_values(&fences)[1], r#"{"exclusive","intent_exclusive"}"#);
    }
}
