//! The records of workflow runs, which follow the rules of [`crate::protocol::workflow::admit`].
//!
//! A run can have very many records, so the counts that the rules need are taken from its latest
//! ones.

use std::sync::Arc;

use super::super::command::{Answer, Coordination};
use super::{Ledger, LogPoint};
use crate::model::record::Record;
use crate::model::time::Timestamp;
use crate::model::workflow::run::{Kept, RunSummary};
use crate::model::workflow::sleep::{WOKEN, wake_key};
use crate::protocol::workflow::{Admission, admit};

impl Coordination {
    /// Prepares an unfinished saga or run that was restored from a backup.
    pub fn mark_restored(self: &mut Arc<Self>, restore: i64) {
        if self.request.kind.is_saga() && !self.latest().any(|it| matches!(it, Record::End { .. }))
        {
            let own = Arc::make_mut(self);
            Arc::make_mut(&mut own.request).mark_restored(restore);
            if let Some((_, Record::Begin { request, .. })) = own.records.first_mut() {
                *request = Arc::clone(&own.request);
            }
        }
    }

    fn latest(&self) -> impl Iterator<Item = &Record> {
        self.records.iter().rev().map(|(_, record)| record)
    }

    /// The number of messages in a run's inbox.
    pub fn message_count(&self) -> u64 {
        let count = |record: &Record| match record {
            Record::Message { number, .. } => Some(number + 1),
            _ => None,
        };
        self.latest().find_map(count).unwrap_or_else(|| self.kept().first_message)
    }

    /// The records that a run keeps.
    pub fn kept(&self) -> Kept {
        let batch = self.latest().find(|record| matches!(record, Record::History { .. }));
        batch.and_then(Record::kept).unwrap_or_default()
    }

    /// Drops the records that a run no longer keeps, and those of its earlier owners.
    pub(super) fn trim(&mut self, kept: Kept) {
        if self.kept() != kept {
            self.records.retain(|(_, record)| match record {
                Record::History { number, .. } => *number >= kept.first_batch,
                Record::Message { number, .. } => *number >= kept.first_message,
                Record::Adopted { epoch, .. } => *epoch == self.epoch,
                _ => true,
            });
        }
    }

    /// The part of the run's summary that decides about this record.
    fn summary_for(&self, record: &Record) -> Option<RunSummary> {
        self.latest().find(|record| record.is_of_run())?;
        if let Record::History { .. } = record {
            let count = |record: &Record| match record {
                Record::History { number, .. } => Some(number + 1),
                _ => None,
            };
            let batches = self.latest().find_map(count).unwrap_or(0);
            return Some(RunSummary { batches, ..RunSummary::default() });
        }
        // No message follows the seal.
        let mut recent = self.latest().take_while(|it| !matches!(it, Record::Message { .. }));
        let is_sealed = recent.any(|record| matches!(record, Record::Sealed { .. }));
        Some(RunSummary { messages: self.message_count(), is_sealed, ..RunSummary::default() })
    }

    /// The key under which a suspended run is found. See [`wake_key`].
    pub fn wake_key(&self) -> Option<String> {
        let store = self.request.stores.first().filter(|_| self.owner.is_asleep())?;
        Some(match self.latest().next()? {
            Record::Message { .. } => wake_key(store, Some(WOKEN)),
            Record::Suspended { wake_at, .. } => wake_key(store, *wake_at),
            _ => self.owner.to_string(),
        })
    }
}

impl Ledger {
    /// Appends a record of a run whose epoch is valid, or the end of any coordination.
    pub(super) fn append_checked(
        &mut self,
        point: LogPoint,
        standing: Arc<Coordination>,
        (at, record): (Timestamp, &Record),
    ) -> Answer {
        let has_ended = matches!(record, Record::Message { .. })
            && standing.latest().take(4).any(|it| matches!(it, Record::End { .. }));
        // A proposal is repeated if its response was lost, possibly after the run has finished.
        let is_repeated = || {
            let Record::Message { message, .. } = record else { return false };
            standing.records.iter().any(|(earlier_at, earlier)| {
                *earlier_at == at
                    && matches!(earlier, Record::Message { message: it, .. } if it == message)
            })
        };
        match admit(standing.summary_for(record).as_ref(), has_ended, record) {
            Admission::Write => {}
            Admission::Repeated => return Answer::Recorded,
            Admission::Outdated => return Answer::Outdated,
            Admission::Closed if is_repeated() => return Answer::Recorded,
            Admission::Closed => return Answer::Closed,
            Admission::Gap => return Answer::NoBegin,
        }
        if let Record::Message { message, .. } = record {
            let (number, message) = (standing.message_count(), Arc::clone(message));
            self.add(point, standing, at, &Record::Message { number, message });
        } else {
            self.add(point, standing, at, record);
        }
        Answer::Recorded
    }
}
