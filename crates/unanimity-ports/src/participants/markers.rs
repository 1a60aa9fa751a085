//! The interface of a store whose commit markers are evidence against a journal that has gone back
//! in time. See `protocol/rewind` for the rules.
//!
//! In addition to the duties of a participant, such a store has these:
//!
//! 1. It reports only its own markers, for the journal to which it is attached, except in
//!    [`Markers::find_stray`]. The COMMIT row of a last resource counts as a marker.
//! 2. If it [keeps](Markers::keeps) markers, it writes the attempt of a call with the marker. The
//!    engine then does not ask it to forget the marker, but to let it [expire](Markers::expire).
//! 3. A marker without an attempt never expires, because a copy of the journal may need it.

use super::StoreReply;
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::time::Timestamp;
pub use crate::protocol::rewind::{Attempt, Marker};

/// Which markers to delete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// Markers up to this time stay.
    pub after: Timestamp,
    /// Markers from this time on stay.
    pub before: Timestamp,
    /// Replaces `before` in a store that is short of room.
    pub before_at_most: Timestamp,
    /// The markers of these attempts stay.
    pub open: Vec<Attempt>,
    /// Replaces the store's name, for the markers that this journal has written under another.
    pub name: Option<StoreName>,
}

impl Expiry {
    /// The open attempts as numbers for an SQL list, which is never empty.
    pub fn open_as_sql(&self) -> String {
        let numbers = self.open.iter().map(|it| it.time().0).chain([0]);
        numbers.map(|it| it.to_string()).collect::<Vec<_>>().join(",")
    }
}

/// A store that can look up its markers. See the module documentation for its duties.
pub trait Markers: Send + Sync {
    /// Finds the markers of an id.
    fn find(&self, id: CoordinationId, reply: StoreReply<Vec<Marker>>);

    /// Whether the store can keep the markers of several days.
    fn keeps(&self) -> bool {
        false
    }

    /// Lists the latest markers up to a time that have an attempt, newest first.
    fn list(&self, _until: Timestamp, _limit: usize, reply: StoreReply<Vec<Marker>>) {
        reply.send(Ok(Vec::new()));
    }

    /// Deletes the marker that an attempt has written for an id, but no later one.
    fn remove(&self, _id: CoordinationId, _attempt: Attempt, reply: StoreReply<()>) {
        reply.send(Ok(()));
    }

    /// Deletes a batch of expired markers. Responds with whether there may be more.
    fn expire(&self, _expiry: Expiry, reply: StoreReply<bool>) {
        reply.send(Ok(false));
    }

    /// Finds a marker of any journal and name that `expiry` describes, and responds with its time.
    /// The store's own have just been deleted, so it need not look at those.
    fn find_stray(&self, _expiry: Expiry, reply: StoreReply<Option<Timestamp>>) {
        reply.send(Ok(None));
    }
}

/// The number of markers that an SQL store deletes in one transaction.
pub const EXPIRY_BATCH: usize = 1_000;

/// Merges the markers and the COMMIT rows of a store for [`Markers::list`].
pub fn newest(mut markers: Vec<Marker>, limit: usize) -> Vec<Marker> {
    markers.sort_by_key(|it| std::cmp::Reverse(it.at));
    markers.truncate(limit);
    markers
}
