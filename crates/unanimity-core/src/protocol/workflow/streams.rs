//! The streams of values that a run publishes.
//!
//! Invariants: the positions of a stream start at 1 and have no gaps, across all generations. A
//! value of the function is recorded once, although every replay publishes it again. A value of a
//! step precedes the outcome of its attempt.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::boundary::Command;
use super::{Phase, Workflow};
use crate::model::value::{Text, Value};
use crate::model::workflow::history::{CHECKPOINTS, CallNumber, Entry, Publication};
use crate::model::workflow::run::RunLog;

/// A new generation keeps the values of its predecessor, and older ones up to these totals.
const VALUES_KEPT: usize = 1_000;
const BYTES_KEPT: usize = 4 << 20;

/// The values in a run's history.
#[derive(Clone, Debug, Default)]
pub struct Streams {
    /// In order, each with whether it is from an earlier generation.
    values: Vec<(Arc<Publication>, bool)>,
    lengths: BTreeMap<Text, u64>,
    /// The length of [`CHECKPOINTS`], whose values only their calls keep.
    checkpoints: u64,
    /// The number of values that this generation's function has published, and the last of them.
    by_function: BTreeMap<Text, (u64, Arc<Publication>)>,
}

impl Streams {
    /// The number of values that each stream has ever had.
    pub fn lengths(&self) -> &BTreeMap<Text, u64> {
        &self.lengths
    }

    /// The values that are kept, in order.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = &Publication> {
        self.values.iter().map(|(value, _)| &**value)
    }

    /// The number of values that this generation's function has published.
    pub fn count_of_function(&self) -> u64 {
        self.by_function.values().map(|(count, _)| count).sum()
    }

    /// The values that earlier generations have published, in order.
    pub(crate) fn carried(&self) -> impl Iterator<Item = &Publication> {
        self.values.iter().filter(|(_, is_carried)| *is_carried).map(|(value, _)| &**value)
    }

    pub(crate) fn push(&mut self, value: &Arc<Publication>, is_carried: bool) {
        if value.stream == CHECKPOINTS {
            self.checkpoints = value.position;
            return;
        }
        let length = self.lengths.entry(value.stream.clone()).or_default();
        if value.position > *length {
            *length = value.position;
            self.values.push((Arc::clone(value), is_carried));
            if !is_carried && value.source.is_none() {
                let count = self.by_function.get(&value.stream).map_or(0, |(count, _)| *count);
                self.by_function.insert(value.stream.clone(), (count + 1, Arc::clone(value)));
            }
        }
    }

    /// The values that the next generation keeps, in order. Each stream keeps its latest.
    pub(crate) fn to_carry(&self) -> Vec<Entry> {
        let (mut kept, mut streams, mut bytes) = (Vec::new(), BTreeSet::new(), 0);
        for (index, (value, is_carried)) in self.values.iter().rev().enumerate() {
            bytes += value.value.json_size_bound();
            let is_recent = !is_carried || (index < VALUES_KEPT && bytes <= BYTES_KEPT);
            if streams.insert(&value.stream) || is_recent {
                kept.push(Entry::Carried(Arc::clone(value)));
            }
        }
        kept.reverse();
        kept
    }

    /// Removes the commands of a replay whose values are recorded. If changed code has shifted a
    /// stream's values, its further ones are removed too, because they may be repeats.
    pub(crate) fn skip_recorded(&self, commands: &mut Vec<Command>) {
        let mut recorded = self.by_function.clone();
        commands.retain(|command| {
            let Command::Publish(stream, value) = command else { return true };
            let Some((left, last)) = recorded.get_mut(stream) else { return true };
            if *left == 1 && *last.value.unpacked() == *value {
                recorded.remove(stream);
            } else {
                *left = left.saturating_sub(1);
            }
            false
        });
    }
}

/// The values of a stream in the batches that were read, in order.
pub fn published_in<'a>(log: &'a RunLog, stream: &str) -> Vec<&'a Publication> {
    // Carried values count only at the start. Later ones are from an interrupted continuation.
    let first = log.summary.status.kept.first_batch;
    let mut is_start = first + log.batches.len() as u64 == log.summary.batches;
    let values = log.batches.iter().flat_map(|batch| batch.iter()).filter_map(|entry| {
        is_start &= !matches!(entry, Entry::Continued(_));
        match entry {
            Entry::Published(value) => Some(&**value),
            Entry::Carried(value) if is_start => Some(&**value),
            _ => None,
        }
    });
    values.filter(|value| value.stream == stream).collect()
}

/// Lets the values of steps share records: those that arrive during a write wait for its end.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ValueWrites {
    pub(crate) has_unwritten: bool,
    pub(crate) is_writing: bool,
}

impl Workflow {
    pub(crate) fn publication(
        &mut self,
        (stream, mut value): (Text, Value),
        source: Option<(CallNumber, Text, u32)>,
    ) -> Entry {
        if value.pack_for_run() {
            self.raise_version();
        }
        let streams = &self.history.streams;
        let position = if stream == CHECKPOINTS {
            streams.checkpoints + 1
        } else {
            streams.lengths.get(&stream).map_or(1, |length| length + 1)
        };
        Entry::Published(Arc::new(Publication { stream, position, value, source }))
    }

    /// Appends a value, unless the attempt that has published it is over.
    pub(crate) fn step_published(
        &mut self,
        (call, attempt): (CallNumber, u32),
        item: (Text, Value),
    ) {
        let is_running =
            self.open.get(call).is_some_and(|it| it.has_task() && it.attempt == attempt);
        if let Some(target) =
            self.target_of(call).filter(|_| is_running && self.phase == Phase::Active)
        {
            let is_checkpoint = item.0 == CHECKPOINTS;
            let source = Some((call, target.name.clone(), attempt));
            let entry = self.publication(item, source);
            if is_checkpoint {
                // It must be on disk before the next attempt, or a handover.
                return self.note(entry);
            }
            self.note_lazily(entry);
            self.writes.values.has_unwritten = true;
        }
    }
}
