//! The list of work that was acknowledged and then dropped. It is stored like a queue.
//!
//! An item is a message, and stays until another message with its id dismisses it. Invariant: the
//! state is the latest snapshot and all messages since, even those that are marked as handled,
//! because an owner of an earlier release handles them without effect.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Outgoing, Rules, entries_of};
use crate::model::ids::CoordinationId;
use crate::model::time::Timestamp;
use crate::model::value::{Text, Value};
use crate::model::workflow::dispatcher::{DROPPED, queue_id};
use crate::model::workflow::history::Entry;
use crate::model::workflow::run::{Message, MessageBody, RunLog, RunState, RunStatus};

/// The topic of a message that adds an item. Its value says what was dropped, and why.
pub const DROPPED_TOPIC: &str = "dropped";
/// The topic of a message that removes an item. Its value is the reason.
pub const DISMISSED_TOPIC: &str = "dismissed";

/// Beyond this number of items, the oldest tenth is replaced by one item, which has this id.
const ITEMS_MAX: usize = 10_000;
const OLDER_ID: &str = "unanimity.dropped//older";

#[derive(Clone, Debug, Default)]
pub(super) struct DroppedWork {
    items: BTreeMap<Text, Arc<Message>>,
}

/// The message that adds the item `RUN//PART`.
pub(crate) fn dropped_item(
    run: &CoordinationId,
    part: &str,
    why: String,
    sent_at: Timestamp,
) -> Outgoing {
    let id = format!("{run}//{part}").into();
    Outgoing::Message(queue_id(DROPPED), item(id, why, vec![run.as_str().into()], sent_at))
}

fn item(id: Text, why: String, runs: Vec<Value>, sent_at: Timestamp) -> Arc<Message> {
    let fields = vec![("why".into(), Value::Text(why.into())), ("runs".into(), Value::List(runs))];
    let body = MessageBody::Value { topic: DROPPED_TOPIC.into(), value: Value::Map(fields) };
    Arc::new(Message { id, sent_at, body, lender: None })
}

/// The items in these records that have not been dismissed, oldest first.
pub fn dropped_in(log: &RunLog) -> Vec<Arc<Message>> {
    let mut list = DroppedWork::default();
    list.load(&mut entries_of(log));
    for message in &log.messages {
        list.receive(message.sent_at, message);
    }
    let mut items: Vec<_> = list.items.into_values().collect();
    items.sort_by_key(|it| it.sent_at);
    items
}

impl DroppedWork {
    fn remove_oldest(&mut self) {
        let mut oldest: Vec<_> = self.items.values().cloned().collect();
        oldest.sort_by_key(|it| it.sent_at);
        oldest.truncate(ITEMS_MAX / 10);
        for item in &oldest {
            self.items.remove(&item.id);
        }
        let why = format!(
            "more than {ITEMS_MAX} items of dropped work were not dismissed, so those up to this \
             time are no longer listed; their transactions and runs still show them"
        );
        let sent_at = oldest.last().map_or_default(|it| it.sent_at);
        self.items.insert(OLDER_ID.into(), item(OLDER_ID.into(), why, Vec::new(), sent_at));
    }
}

impl Rules for DroppedWork {
    fn load(&mut self, entries: &mut dyn Iterator<Item = &Entry>) {
        for entry in entries {
            if let Entry::Imported(message) = entry {
                self.items.insert(message.id.clone(), Arc::clone(message));
            }
        }
    }

    fn receive(&mut self, _: Timestamp, message: &Message) {
        let MessageBody::Value { topic, .. } = &message.body else { return };
        if topic == DROPPED_TOPIC {
            self.items.insert(message.id.clone(), Arc::new(message.clone()));
            if self.items.len() > ITEMS_MAX {
                self.remove_oldest();
            }
        } else if topic == DISMISSED_TOPIC {
            self.items.remove(&message.id);
        }
    }

    fn take_changes(&mut self, _: bool) -> Vec<Entry> {
        Vec::new()
    }

    fn snapshot(&self) -> Vec<Entry> {
        self.items.values().cloned().map(Entry::Imported).collect()
    }

    fn entries_max(&self) -> usize {
        16 + 3 * self.items.len()
    }

    fn status(&self) -> RunStatus {
        RunStatus { state: RunState::Waiting, ..RunStatus::default() }
    }
}
