//! The duties of the port, for the journal in a PostgreSQL database.

use super::{Backend, claims, run_claims, stream_claims, stream_load};
use crate::support::postgres::PostgresCluster;

/// A journal in a fresh database.
pub(super) fn backend() -> Backend {
    let cluster = PostgresCluster::shared();
    Backend::database(cluster.dsn(&cluster.create_database()))
}

claims!(all backend());

#[test]
fn whatever_is_appended_by_whomever_streams_have_no_gap_and_requests_stand_whole() {
    stream_load::whatever_is_appended_by_whomever_streams_have_no_gap_and_requests_stand_whole(
        backend, 1,
    );
}
