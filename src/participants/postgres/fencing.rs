//! Checks fencing tokens in PostgreSQL, so that no later holder of a lock can come in between.
//!
//! `protocol/fence.rs` has the rule. The table has four rows for each resource that was ever
//! locked, one for each mode. A prepare first writes its token into its own row, in a transaction
//! of its own. Then, in the transaction that it prepares, it locks the rows of all incompatible
//! modes FOR SHARE, and checks their tokens. So a token is written only when every incompatible
//! holder that has checked is over, also a prepared one, and a later check sees that token.
//! Compatible holders wait for each other only while one of them writes.
//!
//! Invariants: a token is on disk before the vote, because PREPARE TRANSACTION flushes everything
//! before it. Rows are locked in one order, so these locks alone cannot deadlock. A lock whose
//! token is refused already waits for nothing. No row is deleted, because a stopped process may
//! continue at any time. The rows belong to no journal, as locks do not either.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use tokio_postgres::error::SqlState;
use tokio_postgres::{Error, Row, SimpleQueryMessage};

use crate::db::postgres::{describe, one_sync};
use crate::model::lock::{Fence, LockMode};
use crate::participants::sql::fencing::{self, conflicting_keys};
use crate::protocol::fence::highest;

use super::prepared::{BEGIN, COMMIT};
use super::session::{Request, Session, own_text, pipeline};
use super::statement::literal;
use super::values::text_array;

/// A numeric has room for all 64 bits. Updates that find room in their page touch no index.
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

/// Whether tokens must be on disk at once, or a PREPARE TRANSACTION flushes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flush {
    Now,
    WithPrepare,
}

const BEGIN_RAISE: &str = "BEGIN ISOLATION LEVEL READ COMMITTED";
const WITHOUT_FLUSH: &str = "SET LOCAL synchronous_commit = off";
/// The limits of time, and plans that are made once and stay good while the table grows.
const SETTINGS: &str = "SELECT set_config('lock_timeout', $1, true), \
     set_config('statement_timeout', $2, true), set_config('enable_seqscan', 'off', true), \
     set_config('plan_cache_mode', 'force_generic_plan', true)";
static RAISE: LazyLock<String> = LazyLock::new(|| raise_statement(["$1", "$2", "$3", "$4"]));
static READ: LazyLock<String> = LazyLock::new(|| read_statement(["$1", "$2"], true));

/// The statements that a connection prepares for [`begin`].
pub(super) fn statements() -> [&'static str; 5] {
    [BEGIN_RAISE, WITHOUT_FLUSH, SETTINGS, &RAISE, &READ]
}

/// Writes the tokens, and begins the transaction that reads and locks those in conflict, in one
/// round trip with one Sync. Returns what it has read. The caller resets the settings.
pub(super) async fn begin(
    session: &Session,
    fences: &[Fence],
    timeout: Duration,
) -> Result<Vec<Row>, Error> {
    let limits = session.limits(timeout).map(|ms| ms.to_string());
    let (raised, keys) = (raise_values(fences), read_values(fences));
    let mut rows = Vec::new();
    let read = async {
        rows = session.own_query(&READ, &keys).await?;
        Ok(0)
    };
    let requests: Vec<Request<'_, u64>> = vec![
        own_text(&session.client, one_sync::BEGIN),
        session.own_statement(BEGIN_RAISE, &[]),
        session.own_statement(WITHOUT_FLUSH, &[]),
        session.own_statement(SETTINGS, &limits),
        session.own_statement(&RAISE, &raised),
        session.own_statement(COMMIT, &[]),
        session.own_statement(BEGIN, &[]),
        session.own_statement(SETTINGS, &limits),
        Box::pin(read),
        own_text(&session.client, one_sync::END),
    ];
    let failure = pipeline(requests).await.into_iter().find_map(Result::err);
    failure.map_or(Ok(rows), Err)
}

/// A text that writes the tokens of these locks, in a transaction of its own. `timeout` bounds the
/// wait for earlier holders that are prepared here.
pub(super) fn raise(fences: &[Fence], flush: Flush, timeout: Duration) -> String {
    // Shorter than the statement's timeout, so that the error tells a lock wait from a slow
    // statement.
    let ms = (timeout.as_millis() * 9 / 10).max(1);
    let commit = if flush == Flush::Now { "on" } else { "off" };
    let values = raise_values(fences).map(|array| literal(&array));
    let insert = raise_statement(values.each_ref().map(String::as_str));
    format!(
        "{BEGIN_RAISE};SET LOCAL lock_timeout = {ms};SET LOCAL synchronous_commit = {commit};\
         {insert};COMMIT;"
    )
}

/// The statement that writes tokens, with the arrays of [`raise_values`] as literals or parameters.
/// OFFSET prevents a join, so that each row is looked up by its key.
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

/// A row for each resource and mode, as four arrays: resource, mode, token, and the modes in which
/// a higher token means that the lock is lost.
fn raise_values(fences: &[Fence]) -> [String; 4] {
    let mut rows = Vec::new();
    for (resource, tokens) in highest(fences) {
        let tokens: BTreeMap<LockMode, u64> = tokens.tokens().collect();
        for mode in LockMode::ALL {
            let token = tokens.get(&mode).copied().unwrap_or(0);
            // Locks that are held together do not count.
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

/// A text that reads the tokens which conflict with these locks. In the transaction that is
/// prepared it also locks their rows.
pub(super) fn read(fences: &[Fence], is_locking: bool) -> String {
    let values = read_values(fences).map(|array| literal(&array));
    read_statement(values.each_ref().map(String::as_str), is_locking)
}

/// The statement that reads tokens, with the arrays of [`read_values`] as literals or parameters.
fn read_statement([resources, modes]: [&str; 2], is_locking: bool) -> String {
    let locking = if is_locking { " FOR SHARE" } else { "" };
    format!(
        "SELECT k.resource, k.mode, found.token::text FROM ( \
         SELECT * FROM unnest({resources}::text::text[], {modes}::text::text[]) \
         AS u(resource, mode) ORDER BY resource COLLATE \"C\", mode COLLATE \"C\") AS k, \
         LATERAL (SELECT t.token FROM unanimity_fencing_tokens t \
         WHERE t.resource = k.resource AND t.mode = k.mode OFFSET 0{locking}) AS found"
    )
}

/// The keys of the tokens that conflict with these locks, as two arrays: resource and mode.
fn read_values(fences: &[Fence]) -> [String; 2] {
    let keys = conflicting_keys(fences);
    let resources = text_array(keys.iter().map(|(resource, _)| resource.as_str()));
    [resources, text_array(keys.iter().map(|(_, mode)| *mode))]
}

/// Checks locks against the answer to [`read`]; the error is the refusal.
pub(super) fn check(answer: &[SimpleQueryMessage], fences: &[Fence]) -> Result<(), String> {
    let rows = answer.iter().filter_map(|message| match message {
        SimpleQueryMessage::Row(row) => {
            Some([0, 1, 2].map(|index| row.get(index).unwrap_or_default().to_owned()))
        }
        _ => None,
    });
    fencing::check(fences, rows)
}

/// Checks locks against the answer to [`begin`]; the error is the refusal.
pub(super) fn check_rows(rows: &[Row], fences: &[Fence]) -> Result<(), String> {
    let columns = |row: &Row| [0, 1, 2].map(|index| row.try_get(index).unwrap_or_default());
    fencing::check(fences, rows.iter().map(columns))
}

/// Why tokens could not be checked.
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
