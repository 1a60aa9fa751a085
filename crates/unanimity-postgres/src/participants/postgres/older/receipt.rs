//! Support for the receipts of version 0.1.0, which stored the server's transaction id with the
//! decision.
//!
//! Later versions do not write receipts, because after a failover the new primary reuses the id for
//! another transaction. Coordinations that 0.1.0 decided but did not finish have no marker, so they
//! are resolved by transaction id.

use tokio_postgres::Error;
use tokio_postgres::error::SqlState;

use super::super::client::Client;
use super::super::marker;
use super::super::marker::MarkerState;
use super::super::statement::literal;
use crate::model::outcome::Receipt;

/// Returns the marker that a transaction would have left. `None` if it is still in progress, or so
/// old that the server no longer knows its outcome.
pub(in crate::participants::postgres) async fn read_status(
    client: &Client,
    receipt: &Receipt,
) -> Result<Option<MarkerState>, Error> {
    let text = format!("SELECT pg_xact_status({}::xid8)", literal(receipt.as_str()));
    let row = match marker::last_row(client, &text).await {
        Ok(row) => row,
        // The id is in this server's future, so the transaction was lost with the primary that
        // assigned it.
        Err(error) if error.code() == Some(&SqlState::INVALID_PARAMETER_VALUE) => {
            return Ok(Some(MarkerState::None));
        }
        Err(error) => return Err(error),
    };
    Ok(match row.first().and_then(Option::as_deref) {
        Some("committed") => Some(MarkerState::Committed),
        Some("aborted") => Some(MarkerState::None),
        _ => None,
    })
}
