//! Orders and reads the open changes.
//!
//! A row gets its position before it commits. A begin therefore locks the buckets of its keys until
//! its commit, so that the changes of one key become visible in the order of their positions. Those
//! of different keys do not, so a read remembers every open position rather than the highest.

use super::error::{Connection, Result};
use super::table::{self, first, get};
use crate::journal::changes::{NewChanges, is_ordered};
use crate::model::request::CoordinationRequest;
use crate::model::workflow::sleep::ASLEEP;

/// Bounds the locks in the server's shared table. All releases must use the same buckets.
const BUCKETS: u32 = 509;

/// Both queries use ranges of the index of owners, which leave out the sleeping runs ($1 to $2).
const OPEN: &str = "SELECT position, coordination_id FROM (\
     SELECT * FROM coordination_transactions WHERE completed_at IS NULL AND owner < $1::text \
     UNION ALL \
     SELECT * FROM coordination_transactions WHERE completed_at IS NULL AND owner >= $2::text) t \
     WHERE coordination_type = 'eventual_consistency' ORDER BY position";
/// Also leaves out the backlog of this process ($3).
const HAS_FOREIGN: &str = "SELECT EXISTS (SELECT FROM (\
     SELECT * FROM coordination_transactions WHERE completed_at IS NULL \
         AND owner < least($1::text, $3::text) \
     UNION ALL SELECT * FROM coordination_transactions WHERE completed_at IS NULL \
         AND owner > least($2::text, $3::text) AND owner < greatest($1::text, $3::text) \
     UNION ALL SELECT * FROM coordination_transactions WHERE completed_at IS NULL \
         AND owner > greatest($2::text, $3::text)) t \
     WHERE coordination_type = 'eventual_consistency')";

/// The buckets of a request's ordered keys.
pub(crate) fn buckets_of(request: &CoordinationRequest) -> impl Iterator<Item = i32> {
    let operations = if is_ordered(request) { &request.operations[..] } else { &[] };
    operations.iter().flat_map(|operation| operation.keys().names()).filter_map(|name| {
        let add = |sum: u32, byte: u8| (sum * 31 + u32::from(byte)) % BUCKETS;
        i32::try_from(name.bytes().fold(0, add)).ok()
    })
}

/// Whether another owner may have an open change.
pub(crate) async fn has_foreign(connection: &Connection, own: &str) -> bool {
    let [from, to] = ASLEEP;
    let rows = connection.query_prepared(HAS_FOREIGN, &[&from, &to, &own]).await;
    rows.and_then(|rows| first::<bool>(&rows)).unwrap_or(true)
}

pub(crate) async fn read(connection: &Connection, seen: &[i64]) -> Result<NewChanges> {
    let [from, to] = ASLEEP;
    let rows = connection.query_by_key(OPEN, &[&from, &to]).await?;
    let (mut open, mut new) = (Vec::<i64>::new(), Vec::<&str>::new());
    for row in &rows {
        let position = get(row, 0)?;
        open.push(position);
        if seen.binary_search(&position).is_err() {
            new.push(get(row, 1)?);
        }
    }
    let mut found = if new.is_empty() { Vec::new() } else { table::find(connection, &new).await? };
    found.sort_unstable_by_key(|row| row.position);
    let changes = found.into_iter().map(|row| (row.stored, row.identities)).collect();
    Ok(NewChanges { changes, seen: open })
}
