//! Writes chains of records to a journal that has none, one awaited record after the other.
//!
//! A journal may also write a chain atomically, which is one of the timings that this allows.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;

use crate::base::sync::lock;
use crate::journal::{Answer, Append, Durability};
use crate::model::record::Record;

/// The rest of each chain, by the token of the record that it is waiting for.
#[derive(Default)]
pub(super) struct Chains(Mutex<BTreeMap<u64, VecDeque<Append>>>);

fn is_awaited(append: &Append) -> bool {
    append.durability != Durability::Lazy
}

impl Chains {
    /// Holds back the chained records, and returns the others.
    pub(super) fn begin(&self, batch: Vec<Append>, chained: &[usize]) -> Vec<Append> {
        let (mut waiting, mut ready) = (lock(&self.0), Vec::<Append>::new());
        for (position, append) in batch.into_iter().enumerate() {
            match ready.last().filter(|_| chained.contains(&position)) {
                Some(first) => waiting.entry(first.token).or_default().push_back(append),
                None => ready.push(append),
            }
        }
        ready
    }

    /// Returns the records that may follow these responses, and adds those of skipped records.
    pub(super) fn advance(&self, answers: &mut Vec<(u64, Answer)>) -> Vec<Append> {
        let (mut waiting, mut ready, mut skipped) = (lock(&self.0), Vec::new(), Vec::new());
        for (token, answer) in &*answers {
            let mut rest = waiting.remove(token).unwrap_or_default();
            if !matches!(answer, Answer::Recorded) {
                skipped.extend(rest.drain(..).filter(is_awaited).map(|it| it.token));
            }
            while let Some(append) = rest.pop_front() {
                if is_awaited(&append) && !matches!(append.record, Record::Message { .. }) {
                    waiting.insert(append.token, std::mem::take(&mut rest));
                }
                ready.push(append);
            }
        }
        answers.extend(skipped.into_iter().map(|token| (token, Answer::Skipped)));
        ready
    }
}
