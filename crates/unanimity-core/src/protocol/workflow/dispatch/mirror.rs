//! A reader's copy of a queue, which needs only the records that were written since its last read.

use std::borrow::Cow;

use super::queue::Queue;
use super::{Rules, handled_in};
use crate::model::ids::CoordinationId;
use crate::model::workflow::run::{Kept, RunLog};

/// The state in a prefix of a queue's history.
#[derive(Debug, Default)]
pub struct QueueMirror {
    queue: Queue,
    kept: Kept,
    batches: u64,
    handled: u64,
}

impl QueueMirror {
    /// The numbers of the first batch and the first message to read.
    pub fn wanted(&self) -> (u64, u64) {
        (self.batches, self.handled)
    }

    /// Applies a read that began at the batch `from`. Reads may overlap, and end in any order.
    /// Returns false if the read must be repeated, because the history was rewritten.
    pub fn update(&mut self, from: u64, log: &RunLog) -> bool {
        let (end, kept) = (log.summary.batches, log.summary.status.kept);
        if end < from || (end > self.batches && kept != self.kept) {
            let (batches, handled) = (kept.first_batch, kept.first_message);
            *self = Self { queue: Queue::default(), kept, batches, handled };
        }
        if from > self.batches {
            return false;
        }
        if end > self.batches {
            let numbered = (from.max(kept.first_batch)..).zip(&log.batches);
            let new = numbered.filter(|(number, _)| *number >= self.batches);
            self.queue.load(&mut new.flat_map(|(_, batch)| batch.iter()));
            self.handled = self.handled.max(kept.first_message + handled_in(log) as u64);
            self.batches = end;
        }
        true
    }

    /// Like [`super::position_in_queue`], after an update with the same records.
    pub fn position(&self, log: &RunLog, run: &CoordinationId) -> Option<usize> {
        let first = log.summary.messages.saturating_sub(log.messages.len() as u64);
        let mut queue = Cow::Borrowed(&self.queue);
        for (_, message) in (first..).zip(&log.messages).filter(|it| it.0 >= self.handled) {
            queue.to_mut().receive(message.sent_at, message);
        }
        queue.position(run)
    }
}
