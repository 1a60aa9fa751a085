//! Writes the records of multi-megabyte requests on a separate thread, so that the writer can serve
//! other callers.
//!
//! Only a coordination's first record can be this large, and the engine waits for its response
//! before sending the next one. The order of a coordination's records is therefore preserved.
//!
//! A begin record of a megabyte or more goes into a separate file, which becomes the log's next
//! segment.

use std::sync::Arc;
use std::sync::mpsc::{self, SendError};

use super::log;
use super::queue::Queue;
use crate::base::tasks::spawn_thread;
use crate::db::segments::{PreparedSegment, SegmentPreparer};
use crate::journal::Append;
use crate::journal::queue::Pending;
use crate::model::record::Record;

/// A request counts as long if its size upper bound reaches this value. A one-megabyte string does.
const LONG_RECORD_BYTES_MIN: usize = 6 << 20;

/// Routes long records through a separate thread.
pub(crate) struct LongRecords {
    preparer: SegmentPreparer,
    queue: Arc<Queue>,
}

impl LongRecords {
    pub(crate) fn new(preparer: SegmentPreparer, queue: &Arc<Queue>) -> Self {
        Self { preparer, queue: Arc::clone(queue) }
    }

    /// Removes the long records from a batch. Each is queued once it is on disk.
    pub(crate) fn take_from(&self, batch: &mut Vec<Append>) {
        batch.extract_if(.., |append| is_long(append)).for_each(|append| self.send(append));
    }

    fn send(&self, append: Append) {
        let (preparer, queue) = (self.preparer.clone(), Arc::clone(&self.queue));
        let (given, taken) = mpsc::sync_channel(1);
        let work = move || {
            let Ok(append) = taken.recv() else { return };
            let mut pending = Pending::new(append);
            pending.segment = prepared(&preparer, &pending.append);
            queue.append_prepared(pending);
        };
        // If the thread cannot start, the receiver is dropped, and the send below fails.
        let _ = spawn_thread("unanimity-long", work);
        if let Err(SendError(append)) = given.send(append) {
            // Fall back to letting the writer write it like any other record.
            self.queue.append_prepared(Pending::new(append));
        }
    }
}

fn is_long(append: &Append) -> bool {
    matches!(&append.record, Record::Begin { request, .. }
        if request.json_size_bound() >= LONG_RECORD_BYTES_MIN)
}

/// Writes a record to a separate segment. Returns `None` on an error, which the writer will then
/// hit too, and report.
fn prepared(preparer: &SegmentPreparer, append: &Append) -> Option<PreparedSegment> {
    let mut payload = Vec::new();
    log::encode(append, &mut payload).ok()?;
    preparer.prepare(&payload).ok()
}
