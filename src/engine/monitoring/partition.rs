//! Publishes an event when this process loses contact with the majority of its cluster, and another
//! when it regains it.
//!
//! The node detects a partition after two election timeouts and reports it on its own thread.
//! Invariant: each partition produces one event for its start and one for its end, however often
//! the node reports them.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};

use crate::base::sync::lock;
use crate::cluster::{QuorumLost, ReplicaListener};
use crate::model::event::CoordinationEvent;
use crate::model::time::Timestamp;
use crate::protocol::replica::{Effect, Replica};

use crate::engine::Coordinator;
use crate::engine::core::Core;

/// Receives a node's reports. Holds a weak reference to the engine, because the engine may own the
/// node.
struct ClusterListener {
    core: Weak<Core>,
    /// The node and start time of the current partition, once it has been published.
    published: Mutex<Option<(String, Timestamp)>>,
}

impl Coordinator {
    /// Returns a listener that publishes the partitions that are reported to it.
    pub fn partition_listener(&self) -> Arc<dyn ReplicaListener> {
        Arc::new(ClusterListener { core: Arc::downgrade(&self.core), published: Mutex::new(None) })
    }
}

impl ReplicaListener for ClusterListener {
    fn effects_applied(&self, _effects: &[Effect]) {}

    fn snapshot_installed(&self, _replica: &Replica) {}

    fn quorum_changed(&self, lost: Option<&QuorumLost>) {
        let Some(core) = self.core.upgrade() else { return };
        let Some(bus) = &core.ports.bus else { return };
        if core.closed.load(Ordering::SeqCst) {
            return;
        }
        // Hold the lock while publishing, so that a partition's end is never published before its
        // start.
        let mut published = lock(&self.published);
        if let Some(event) = next_event(&mut published, lost, core.clock.now()) {
            bus.emit(event, None);
        }
    }
}

/// The event to publish for the node's report, if anything has changed.
fn next_event(
    published: &mut Option<(String, Timestamp)>,
    lost: Option<&QuorumLost>,
    now: Timestamp,
) -> Option<CoordinationEvent> {
    match (lost, published.take()) {
        (Some(lost), None) => {
            *published = Some((lost.node.clone(), now));
            let (node, unreachable) = (lost.node.clone(), lost.unreachable.clone());
            Some(CoordinationEvent::Partition { node, unreachable, at: now })
        }
        (None, Some((node, detected_at))) => {
            Some(CoordinationEvent::PartitionHealed { node, detected_at, at: now })
        }
        (_, unchanged) => {
            *published = unchanged;
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_is_published_once_and_its_end_once() {
        let lost = QuorumLost {
            node: "a".to_owned(),
            unreachable: vec!["b".to_owned(), "c".to_owned()],
            message: "it hears no majority".to_owned(),
        };
        let mut published = None;
        let mut report = |lost: Option<&QuorumLost>, at| {
            next_event(&mut published, lost, Timestamp(at)).map(|event| event.name())
        };
        assert_eq!(report(None, 0), None, "nothing was wrong");
        assert_eq!(report(Some(&lost), 1), Some("PARTITION_DETECTED"));
        assert_eq!(report(Some(&lost), 2), None);
        assert_eq!(report(None, 3), Some("PARTITION_HEALED"));
        assert_eq!(report(None, 4), None);
        assert_eq!(report(Some(&lost), 5), Some("PARTITION_DETECTED"), "a second one");
    }
}
