//! The event stream port: reading events, snapshots, and the progress of projections into stores.
//!
//! Events are appended by a begin record of type `event_sourcing`, which the journal validates
//! against the stream versions that the request expects ([`super::Answer::VersionMismatch`]).
//!
//! Duties of an adapter:
//! 1. All events of a written begin exist, and no event of a rejected begin ever does. Versions and
//!    positions are the same in every process. Events become readable in position order, so a
//!    reader that has reached a position has missed no earlier event.
//! 2. Only events that are on disk are returned, so a power failure never loses an event that was
//!    read.
//! 3. Removing old coordinations never removes events.
//! 4. At most one live process runs a projection at a time.
//! 5. A projection's position reaches the disk some time after it is advanced. After a machine
//!    crash, the stored position may be older than the last one set, but never newer.
//! 6. New events and changes to projections are reported to the listeners of other processes if
//!    that is possible. Such a notification is only a hint, and may be lost.

use crate::model::ids::{StoreName, StreamId};
pub use crate::model::stream::{ParkedProjection, Projection};
use crate::model::stream::{Snapshot, StreamEvent};

use super::JournalReply;

/// Event streams and their projections. Responses are sent from the journal's threads.
pub trait Streams: Send + Sync {
    /// Reads a stream's events in order, starting at version `from`. The result reflects all
    /// earlier appends, and is empty if the stream does not exist.
    fn read_stream(
        &self,
        stream: StreamId,
        from: u64,
        limit: usize,
        reply: JournalReply<Vec<StreamEvent>>,
    );

    /// Reads the events of all streams after a global position, in order. The result reflects all
    /// earlier appends by any process.
    fn read_all(&self, after: u64, limit: usize, reply: JournalReply<Vec<StreamEvent>>);

    /// The version of a stream's last event, or 0 if the stream does not exist.
    fn stream_version(&self, stream: StreamId, reply: JournalReply<u64>);

    /// The global position of the last event, or 0 if there are no events.
    fn last_position(&self, reply: JournalReply<u64>);

    /// Saves a snapshot, replacing an older one. Returns false and saves nothing if the stream has
    /// not reached that version or has a newer snapshot.
    fn save_snapshot(&self, snapshot: Snapshot, reply: JournalReply<bool>);

    /// Loads the snapshot of a stream.
    fn load_snapshot(&self, stream: StreamId, reply: JournalReply<Option<Snapshot>>);

    /// Lists the streams that have a snapshot.
    fn streams_with_snapshots(&self, reply: JournalReply<Vec<StreamId>>);

    /// Returns a counter that increases with new events, and all projections. If neither has
    /// changed since an earlier call, the caller has missed nothing.
    fn progress(&self, reply: JournalReply<(u64, Vec<Projection>)>);

    /// Starts receiving the notifications of other processes, unless the journal always does.
    fn listen(&self) {}

    /// Whether the notifications of other processes reach this one.
    fn is_notified(&self) -> bool {
        false
    }

    /// Every projection that has ever been claimed, ordered by store name.
    fn projections(&self, reply: JournalReply<Vec<Projection>>) {
        self.progress(reply.from_answer(|found: Result<(u64, _), _>| found.map(|it| it.1)));
    }

    /// Makes this process the projection's owner, and returns its progress. Returns `None` while
    /// another live process owns it.
    fn claim_projection(&self, store: StoreName, reply: JournalReply<Option<Projection>>);

    /// Saves the progress of a claimed projection. Returns false and writes nothing if its owner or
    /// generation has changed.
    fn advance_projection(&self, projection: Projection, reply: JournalReply<bool>);

    /// Restarts a stopped projection, from `position` if one is given. Its owner notices the new
    /// generation. Returns `None` if the projection has never been claimed.
    fn restart_projection(
        &self,
        store: StoreName,
        position: Option<u64>,
        reply: JournalReply<Option<Projection>>,
    );
}
