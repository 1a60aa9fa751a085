//! The duties of the port, for the journal in a PostgreSQL database.

use super::{Backend, claims, sleepers, stream_claims, stream_load};
use crate::support::postgres::PostgresCluster;

/// A journal in a fresh database.
pub(super) fn backend() -> Backend {
    let cluster = PostgresCluster::shared();
    Backend::database(cluster.dsn(&cluster.create_database()))
}

claims!(all backend());
claims! { backend() => sleepers: what_sleeps_is_taken_over_when_its_time_has_come_and_not_before }

#[test]
fn whatever_is_appended_by_whomever_streams_have_no_gap_and_requests_stand_whole() {
    stream_load::whatever_is_appended_by_whomever_streams_have_no_gap_and_requests_stand_whole(
        backend, 1,
    );
}
