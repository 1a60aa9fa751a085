//! Builds the records of a history: its begin record, and the batches of its entries.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::model::record::{Durability, Record};
use crate::model::workflow::history::Entry;
use crate::model::workflow::run::{Kept, RunStatus};
use crate::protocol::{Assignment, Effect};

/// The size from which entries are split into several records.
const BATCH_BYTES: usize = 4 << 20;

/// Requests the begin record.
pub(crate) fn begin(assignment: &Assignment, durability: Durability) -> Effect {
    let Assignment { request, owner, epoch, .. } = assignment.clone();
    let record = Record::Begin { request, owner, epoch, locks: Vec::new(), stores: Vec::new() };
    Effect::Record { record, durability }
}

/// Requests the records for these entries, and counts them in `batches`. All but the last keep
/// what `kept` does, so that nothing is dropped before its replacement is complete.
pub(crate) fn write(
    entries: Vec<Entry>,
    batches: &mut u64,
    (kept, status): (Kept, &Arc<RunStatus>),
    durability: Durability,
    out: &mut Vec<Effect>,
) {
    let mut left = VecDeque::from(entries);
    loop {
        let mut bytes = 0;
        let fits = |entry: &&Entry| {
            bytes += entry.json_size_bound();
            bytes <= BATCH_BYTES
        };
        let count = left.iter().take_while(fits).count().max(1).min(left.len());
        let (number, entries) = (*batches, left.drain(..count).collect());
        *batches += 1;
        if left.is_empty() {
            let record = Record::History { number, entries, status: Arc::clone(status) };
            return out.push(Effect::Record { record, durability });
        }
        let status = Arc::new(RunStatus { kept, ..(**status).clone() });
        let record = Record::History { number, entries, status };
        out.push(Effect::Record { record, durability: Durability::Accepted });
    }
}
