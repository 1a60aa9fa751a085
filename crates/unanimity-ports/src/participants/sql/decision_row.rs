//! Writes and reads the decision row in the user's database.
//!
//! Each dialect defines the table and deletes its expired rows. Invariants: the first row written
//! for an id wins; a read-only server may lag, so it never reports that there is no row.

use tokio::time::timeout;

use crate::base::failpoint;
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::outcome::Decision;
use crate::participants::last_resource::{RowCall, decode_read_only, encode_read_only};
use crate::participants::markers::Attempt;
use crate::protocol::DecisionStatus;

use super::{Dialect, Scope, Store, attempt_column};

/// Returns a statement that writes a decision row.
pub(super) fn insert<D: Dialect>(
    scope: &Scope<D::Names>,
    id: &CoordinationId,
    decision: Decision,
    (read_only, attempt): (&[StoreName], Option<Attempt>),
) -> String {
    let read_only = encode_read_only(read_only, attempt);
    let [cluster, store, id, read_only] =
        [scope.cluster.as_str(), scope.store.as_str(), id.as_str(), &read_only].map(D::literal);
    let decision = decision.as_str();
    let (column, value) = attempt_column(attempt.filter(|_| D::HAS_ATTEMPT_COLUMN));
    format!(
        "INSERT INTO unanimity_decisions (cluster_id, coordination_id, decision, store_name, \
         read_only{column}) VALUES ({cluster}, {id}, '{decision}', {store}, {read_only}{value})"
    )
}

/// Returns a statement that reads a decision row. It always returns one result row, which also
/// shows whether the server is read-only.
fn select<D: Dialect>(scope: &Scope<D::Names>, id: &CoordinationId) -> String {
    let [cluster, id] = [scope.cluster.as_str(), id.as_str()].map(D::literal);
    format!(
        "SELECT {}, d.decision, d.read_only \
         FROM (SELECT 1 AS one) AS line LEFT JOIN unanimity_decisions AS d \
         ON d.cluster_id = {cluster} AND d.coordination_id = {id}",
        D::IS_READ_ONLY
    )
}

/// Writes an ABORT row unless a row exists, and returns the row.
pub(super) async fn forbid<D: Dialect>(store: &Store<D>, call: &RowCall) -> DecisionStatus {
    if !store.prepares.cancel(&call.id, call.timeout).await {
        return DecisionStatus::Unknown;
    }
    let forbidden = async {
        let scope = store.attached()?;
        failpoint::hit("store_forbid", scope.store.as_str());
        let insert = insert::<D>(&scope, &call.id, Decision::Abort, (&[], None));
        let text = D::insert_once(&insert, &select::<D>(&scope, &call.id));
        let row = D::last_row(store, &text).await?;
        failpoint::hit("store_forbidden", scope.store.as_str());
        // If the database cannot store a row for this id, there can never be a COMMIT row.
        let none = DecisionStatus::Decided { decision: Decision::Abort, read_only: Vec::new() };
        Ok::<_, String>(row.map_or(none, |row| status_of(&row)))
    };
    answer(store, call, forbidden).await
}

/// Reads the decision row.
pub(super) async fn read<D: Dialect>(store: &Store<D>, call: &RowCall) -> DecisionStatus {
    let read = async {
        let scope = store.attached()?;
        let row = D::last_row(store, &select::<D>(&scope, &call.id)).await?;
        Ok::<_, String>(row.map_or(DecisionStatus::Open, |row| status_of(&row)))
    };
    answer(store, call, read).await
}

async fn answer<D: Dialect>(
    store: &Store<D>,
    call: &RowCall,
    answer: impl Future<Output = Result<DecisionStatus, String>>,
) -> DecisionStatus {
    let answer = timeout(call.timeout, answer).await;
    answer.unwrap_or_else(|_| Err("no response".to_owned())).unwrap_or_else(|reason| {
        tracing::warn!(
            id = %call.id,
            store = store.label(),
            reason,
            "could not read the transaction's decision row"
        );
        DecisionStatus::Unknown
    })
}

fn status_of(row: &[Option<String>]) -> DecisionStatus {
    let [Some(is_read_only), decision, read_only] = row else { return DecisionStatus::Unknown };
    match decision.as_deref().map(Decision::parse) {
        Some(Some(decision)) => {
            let read_only = decode_read_only(read_only.as_deref().unwrap_or_default());
            DecisionStatus::Decided { decision, read_only }
        }
        None if matches!(&is_read_only[..], "f" | "0") => DecisionStatus::Open,
        _ => DecisionStatus::Unknown,
    }
}
