//! Checks fencing tokens in MySQL, so that a later lock holder cannot slip in between the check and
//! the write.
//!
//! See `protocol/fence.rs` for the rule. One table has four rows for each resource that was
//! locked, with the highest token for each mode. A second table holds *tickets*: one row for each
//! lock of a transaction that is about to write. A transaction first writes its tokens. It then
//! atomically deletes the tickets of all conflicting holders, writes its own, and reads their
//! tokens under a lock. The first change in the transaction being prepared is to delete its own
//! tickets. If one is missing, a later holder has deleted it. A ticket that a prepared transaction
//! has deleted stays locked until that transaction finishes, so a later holder blocks on it. (A
//! shared lock on the token would not work, because InnoDB releases shared locks at XA PREPARE.)
//!
//! Invariants: given two conflicting holders, either the second to write its token finds the
//! other's ticket, or the other finds its token. A lock whose token is already stale never waits.
//! Rows are locked by their full primary key, in a fixed order. The rows of an old resource are
//! deleted together. Like locks, tokens are not tied to a journal.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use mysql_async::{Conn, Row};

use crate::model::lock::{Fence, LockMode};
use crate::participants::sql::AttemptError;
use crate::participants::sql::fencing::{self, conflicting_keys, end_of, limit_of};
use crate::protocol::fence::highest;
use crate::protocol::token_floor::{TokenFloor, is_floor};

use super::Attempt;
use super::session::Session;
use super::text::{self, DEADLOCK, Failure, INTERRUPTED, LOCK_TIMEOUT, column, literal};

pub(crate) const CREATE: &str = "\
CREATE TABLE IF NOT EXISTS unanimity_fencing_tokens (
    resource VARBINARY(1024) NOT NULL,
    mode VARBINARY(16) NOT NULL,
    token BIGINT UNSIGNED NOT NULL,
    PRIMARY KEY (resource, mode)
) ENGINE = InnoDB;
CREATE TABLE IF NOT EXISTS unanimity_fencing_tickets (
    resource VARBINARY(1024) NOT NULL,
    mode VARBINARY(16) NOT NULL,
    holder VARBINARY(128) NOT NULL,
    PRIMARY KEY (resource, mode, holder),
    KEY (holder)
) ENGINE = InnoDB;
";

const READ_COMMITTED: &str = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED";
/// Concurrent upserts can deadlock in InnoDB regardless of their order.
const ATTEMPTS_MAX: u32 = 10;

/// A ticket's primary key, as SQL literals.
type Ticket = (String, String, String);

/// Writes and checks the tokens of the attempt's locks, and writes the tickets of `holder`, which
/// must be an SQL literal.
pub(crate) async fn issue_tickets(
    attempt: &Attempt<'_>,
    session: &mut Session,
    holder: &str,
) -> Result<(), AttemptError> {
    let fences = &attempt.call.fences[..];
    if fences.is_empty() {
        return Ok(());
    }
    let (settings, conn) = (session.settings(attempt.left(), false), &mut session.conn);
    let answers =
        run_with_deadlock_retry(conn, &format!("{settings}{}", write_tokens(fences))).await?;
    check(&answers, fences)?;
    let conflicting = answers.iter().filter_map(|row| {
        let ticket = ticket_of(row)?;
        (ticket.2 != holder && is_conflicting(row, fences)).then_some(ticket)
    });
    let conflicting: BTreeSet<Ticket> = conflicting.collect();
    let answers =
        run_with_deadlock_retry(conn, &replace_tickets(&conflicting, fences, holder)).await?;
    if let Err(refusal) = check(&answers, fences) {
        delete_tickets(conn, holder).await;
        return Err(refusal);
    }
    Ok(())
}

/// Deletes the tickets of `holder`, either in the transaction being prepared or after a read. Fails
/// if a ticket is missing, which means that a lock was lost.
pub(crate) async fn redeem_tickets(
    conn: &mut Conn,
    fences: &[Fence],
    holder: &str,
) -> Result<(), String> {
    if fences.is_empty() {
        return Ok(());
    }
    let own = tickets(fences, holder);
    let answers = text::run(conn, &delete(&own)).await;
    let answers = answers.map_err(|failure| describe_failure(&failure))?;
    if answers.iter().all(|answer| answer.affected == 1) {
        return Ok(());
    }
    Err("a lock was lost: a later holder acquired it while this transaction was in progress; \
         acquire the lock again and submit a new transaction"
        .to_owned())
}

/// Deletes the remaining tickets of `holder` after a rollback. Errors are ignored, because a
/// leftover ticket is harmless.
pub(crate) async fn delete_tickets(conn: &mut Conn, holder: &str) {
    // This read takes no locks.
    let find = format!(
        "SELECT resource, mode, holder FROM unanimity_fencing_tickets WHERE holder = {holder}"
    );
    let Ok(found) = text::rows(conn, &find).await else { return };
    let left: BTreeSet<Ticket> = found.iter().filter_map(ticket_of).collect();
    if !left.is_empty() {
        let _ = text::run(conn, &delete(&left)).await;
    }
}

/// Raises a floor, deletes a batch of old keys, and returns the last of them.
pub(crate) async fn forget(
    conn: &mut Conn,
    floor: &TokenFloor,
    after: &str,
) -> Result<Option<String>, AttemptError> {
    let find = format!(
        "INSERT INTO unanimity_fencing_tokens VALUES ({resource}, 'exclusive', {token}) \
         ON DUPLICATE KEY UPDATE token = GREATEST(token, VALUES(token));\
         SELECT resource, MAX(token) FROM unanimity_fencing_tokens \
         WHERE resource > {after} AND resource < {end} GROUP BY resource \
         HAVING MAX(token) < ({limit}) ORDER BY resource LIMIT 200",
        resource = literal(floor.resource.as_str()),
        token = floor.token,
        after = literal(after),
        end = literal(&end_of(&floor.keys)),
        limit = limit_of(floor, literal),
    );
    let found = run_with_deadlock_retry(conn, &find).await?;
    let mut text = format!("{READ_COMMITTED};START TRANSACTION;");
    for (resource, token) in found.iter().filter_map(|row| column(row, 0).zip(column(row, 1))) {
        let rows = format!("FROM unanimity_fencing_tokens WHERE resource = {}", literal(&resource));
        let _ = write!(
            text,
            "SELECT MAX(token) INTO @unanimity_token {rows} FOR UPDATE;\
             DELETE {rows} AND @unanimity_token = {token};"
        );
    }
    run_with_deadlock_retry(conn, &format!("{text}COMMIT")).await?;
    Ok(found.last().and_then(|row| column(row, 0)))
}

/// Returns SQL that writes the tokens, and reads the tokens and tickets of the same resources.
fn write_tokens(fences: &[Fence]) -> String {
    let (mut rows, mut names) = (Vec::new(), Vec::new());
    for (resource, tokens) in highest(fences) {
        let tokens: BTreeMap<LockMode, u64> = tokens.tokens().collect();
        let name = literal(resource.as_str());
        // Write a row for every mode, so that there is always one to lock.
        let mut modes = LockMode::ALL;
        modes.sort_unstable_by_key(|mode| mode.as_str());
        for mode in modes {
            let token = tokens.get(&mode).copied().unwrap_or(0);
            rows.push(format!("({name},'{mode}',{token})"));
        }
        names.push(name);
    }
    let (rows, names) = (rows.join(","), names.join(","));
    format!(
        "{READ_COMMITTED};\
         INSERT INTO unanimity_fencing_tokens (resource, mode, token) VALUES {rows} \
         ON DUPLICATE KEY UPDATE token = GREATEST(token, VALUES(token));\
         SELECT resource, mode, token, 'token' FROM unanimity_fencing_tokens \
         WHERE resource IN ({names});\
         SELECT resource, mode, holder FROM unanimity_fencing_tickets WHERE resource IN ({names})"
    )
}

/// Returns SQL that deletes conflicting tickets, writes those of `holder`, and reads the
/// conflicting tokens under a lock.
fn replace_tickets(conflicting: &BTreeSet<Ticket>, fences: &[Fence], holder: &str) -> String {
    let mut text = format!("{READ_COMMITTED};START TRANSACTION;");
    if !conflicting.is_empty() {
        text.push_str(&delete(conflicting));
        text.push(';');
    }
    for (resource, mode, holder) in tickets(fences, holder) {
        let _ = write!(
            text,
            "INSERT IGNORE INTO unanimity_fencing_tickets (resource, mode, holder) \
             VALUES ({resource}, {mode}, {holder});"
        );
    }
    for (resource, mode) in conflicting_keys(fences) {
        let _ = write!(
            text,
            "SELECT resource, mode, token, 'token' FROM unanimity_fencing_tokens \
             WHERE resource = {} AND mode = '{mode}' LOCK IN SHARE MODE;",
            literal(resource.as_str())
        );
    }
    text.push_str("COMMIT");
    text
}

fn tickets(fences: &[Fence], holder: &str) -> BTreeSet<Ticket> {
    let ticket = |fence: &Fence| {
        (literal(fence.resource.as_str()), literal(fence.mode.as_str()), holder.to_owned())
    };
    fences.iter().filter(|fence| !is_floor(&fence.resource)).map(ticket).collect()
}

fn delete(tickets: &BTreeSet<Ticket>) -> String {
    let each = tickets.iter().map(|(resource, mode, holder)| {
        format!(
            "DELETE FROM unanimity_fencing_tickets \
             WHERE resource = {resource} AND mode = {mode} AND holder = {holder}"
        )
    });
    each.collect::<Vec<_>>().join(";")
}

/// Runs SQL, retrying after a deadlock.
async fn run_with_deadlock_retry(conn: &mut Conn, text: &str) -> Result<Vec<Row>, AttemptError> {
    let mut tries = 1;
    loop {
        match text::rows(conn, text).await {
            Ok(answers) => return Ok(answers),
            Err(Failure { error, .. }) if text::is_outage(&error) => {
                return Err(AttemptError::Disconnected(text::describe(&error)));
            }
            Err(failure) => {
                // A transaction may still be open, unless a deadlock has already rolled it back.
                let _ = text::run(conn, "ROLLBACK").await;
                if text::code(&failure.error) != Some(DEADLOCK) || tries == ATTEMPTS_MAX {
                    return Err(AttemptError::Refused(text::explain(
                        &failure.error,
                        describe_failure(&failure),
                    )));
                }
                tries += 1;
            }
        }
    }
}

/// Checks the locks against the token rows in these results.
fn check(answers: &[Row], fences: &[Fence]) -> Result<(), AttemptError> {
    // Token rows have four columns, and ticket rows have three.
    let rows = answers.iter().filter(|row| row.len() == 4);
    let rows = rows.map(|row| [0, 1, 2].map(|index| column(row, index).unwrap_or_default()));
    fencing::check(fences, rows).map_err(AttemptError::conflict)
}

fn ticket_of(row: &Row) -> Option<Ticket> {
    if row.len() != 3 {
        return None;
    }
    let [resource, mode, holder] = [0, 1, 2].map(|index| column(row, index));
    Some((literal(&resource?), literal(&mode?), literal(&holder?)))
}

fn is_conflicting(row: &Row, fences: &[Fence]) -> bool {
    let (resource, mode) = (column(row, 0), column(row, 1));
    let mode = mode.as_deref().and_then(LockMode::parse);
    fences.iter().any(|fence| {
        resource.as_deref() == Some(fence.resource.as_str())
            && mode.is_none_or(|mode| !fence.mode.is_compatible_with(mode))
    })
}

/// Explains why the tokens could not be checked.
fn describe_failure(failure: &Failure) -> String {
    let code = text::code(&failure.error);
    let has_waited = code.is_some_and(|code| [LOCK_TIMEOUT, INTERRUPTED].contains(&code));
    fencing::describe_failure(&text::describe(&failure.error), has_waited)
}

#[cfg(test)]
mod tests {
    use crate::model::lock::ResourceId;

    use super::*;

    #[test]
    fn all_modes_of_a_resource_get_a_row_in_one_order() {
        let resource = ResourceId::new("b").unwrap();
        let text = write_tokens(&[Fence { resource, mode: LockMode::Shared, token: 1 }]);
        let rows = "(X'62','exclusive',0),(X'62','intent_exclusive',0),\
                    (X'62','intent_shared',0),(X'62','shared',1)";
        assert!(text.contains(rows), "{text}");
    }
}
