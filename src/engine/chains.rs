//! Submits the consecutive writes of a run together, if the journal can make each depend on the
//! previous ones ([`crate::journal::runs::Runs::append_chains`]). They then share a commit.
//!
//! Invariant: a machine cannot tell the difference. Its other effects, and the responses to its
//! writes, keep their order, and none follows a record that was rejected.

use crate::model::record::Record;
use crate::protocol::Effect;
use crate::protocol::workflow::{Outgoing, RunEffect};

use super::core::Core;
use super::drive::EngineState;
use super::outgoing::Sending;
use super::table::{PendingRecord, SlotKey};

/// The size of the batches that may follow the first record of a chain, which is never split.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// What is left to do for an effect in a chain, once the previous ones are done.
pub(super) enum Link {
    /// Execute it.
    Effect(Effect),
    /// Wait for the response to its record.
    Record(PendingRecord),
    /// Let the machine have the responses to its messages.
    Messages(Sending),
}

/// The number of leading effects up to the last write that can join a chain.
fn chain_length<'a>(effects: impl Iterator<Item = &'a Effect>) -> usize {
    let (mut length, mut bytes) = (0, 0);
    for (index, effect) in effects.enumerate() {
        let can_join = match effect {
            Effect::Record { record: record @ Record::History { .. }, .. } => {
                bytes += record.json_size_bound();
                bytes <= BATCH_BYTES_MAX
            }
            Effect::Record { record, .. } => {
                matches!(record, Record::Sealed { .. } | Record::End { .. })
            }
            Effect::Run(RunEffect::Send(outgoing)) => {
                outgoing.iter().all(|it| matches!(it, Outgoing::Message(..)))
            }
            _ => continue,
        };
        if !can_join {
            break;
        }
        length = index + 1;
    }
    length
}

impl EngineState {
    /// Submits the writes that follow the record for which a run has just begun to wait.
    pub(super) fn extend_chain(&mut self, core: &Core, key: SlotKey) {
        let Some(entry) = self.table.get_mut(key).filter(|it| it.machine.run().is_some()) else {
            return;
        };
        let length = chain_length(entry.pending_effects.iter());
        if length == 0 || !core.writes_chains() {
            return;
        }
        let effects: Vec<Effect> = entry.pending_effects.drain(..length).collect();
        let (first, chained_from) = (entry.pending_record.take(), self.outgoing.len());
        let mut links = Vec::with_capacity(length);
        for effect in effects {
            links.extend(match effect {
                Effect::Record { record, durability } => {
                    self.record(core, key, record, durability);
                    self.table
                        .get_mut(key)
                        .and_then(|it| it.pending_record.take())
                        .map(Link::Record)
                }
                Effect::Run(RunEffect::Send(outgoing)) => {
                    Some(Link::Messages(self.send_all(core, key, outgoing)))
                }
                other => Some(Link::Effect(other)),
            });
        }
        self.chained.extend(chained_from..self.outgoing.len());
        if let Some(entry) = self.table.get_mut(key) {
            (entry.pending_record, entry.chain) = (first, links.into());
        }
    }
}
