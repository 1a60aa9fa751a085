//! The duties of the port, for the file and in-memory journals.

use super::{Backend, claims, run_claims, stream_claims, stream_load};

mod file {
    use super::{Backend, claims, run_claims, stream_claims};

    claims!(all Backend::file());
}

mod memory {
    use super::{Backend, claims, run_claims, stream_claims};

    claims!(alone Backend::memory());
}

mod long {
    use super::{Backend, stream_load};

    #[test]
    fn whatever_is_appended_by_whomever_streams_have_no_gap_and_requests_stand_whole() {
        stream_load::whatever_is_appended_by_whomever_streams_have_no_gap_and_requests_stand_whole(
            Backend::file,
            4,
        );
    }
}
