//! Random histories in which nodes are partitioned, crash and restart while all of them propose.
//! Each id must have one decision, and an acknowledged decision must hold on every node.
//!
//! The seed is printed and can be set with `SEED`. It does not control thread scheduling, so it
//! reproduces the actions but not their interleaving.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::test_kit::*;
use crate::cluster::ClusterError;
use crate::model::outcome::Decision::{self, Abort, Commit};

const ROUNDS: u64 = 12;
const NAMES: [&str; 3] = ["a", "b", "c"];

/// A linear congruential generator. Only the high bits are used.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }

    fn name(&mut self) -> &'static str {
        NAMES[usize::try_from(self.below(3)).unwrap()]
    }
}

/// The acknowledged decision of each id.
type Acknowledged = BTreeMap<String, Decision>;

/// All nodes concurrently propose conflicting decisions for a few ids.
async fn round(cluster: &Cluster, number: u64, acknowledged: &mut Acknowledged) {
    let calls = (0..4).flat_map(|call| {
        cluster.nodes.values().enumerate().map(move |(index, node)| {
            let (node, name) = (Arc::clone(node), format!("{number}-{call}"));
            let wanted = if index % 2 == 0 { Commit } else { Abort };
            tokio::spawn(async move { (name.clone(), decided(&node, &name, wanted).await) })
        })
    });
    for call in calls.collect::<Vec<_>>() {
        match call.await.unwrap() {
            (name, Ok(decision)) => {
                let first = *acknowledged.entry(name.clone()).or_insert(decision);
                assert_eq!(first, decision, "{name} has two decisions");
            }
            (
                _,
                Err(
                    ClusterError::NoQuorum { .. }
                    | ClusterError::Behind { .. }
                    | ClusterError::Unknown { .. },
                ),
            ) => {}
            (name, Err(error)) => panic!("{name}: {error}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn one_decision_stands_for_each_id_whatever_happens_to_nodes_and_links() {
    let mut random = Random(crate::base::seed::seed());
    let mut cluster = Cluster::on_disk();
    // A low threshold exercises snapshots and purges.
    cluster.threshold = 8;
    let mut cluster = cluster.of_three().await;
    let mut acknowledged = Acknowledged::new();
    for number in 0..ROUNDS {
        match random.below(4) {
            0 => cluster.net.isolate(random.name()),
            1 => {
                let name = random.name();
                cluster.crash(name).await;
                cluster.start(name, &NAMES).await;
            }
            2 => {
                // Crash all nodes together, as in a power failure.
                for name in NAMES {
                    cluster.crash(name).await;
                }
                for name in NAMES {
                    cluster.start(name, &NAMES).await;
                }
            }
            _ => {}
        }
        round(&cluster, number, &mut acknowledged).await;
        cluster.net.heal();
    }
    cluster.leader().await;
    for node in cluster.nodes.values() {
        for (name, decision) in &acknowledged {
            let standing = loop {
                // A partitioned node may need a moment to reconnect.
                if let Ok(standing) = read(node, name).await {
                    break standing;
                }
                tokio::time::sleep(node.inner.retry_pause()).await;
            };
            assert_eq!(standing.map(|made| made.decision), Some(*decision), "{name}");
        }
    }
    assert!(acknowledged.len() > 4, "nearly nothing was decided: {acknowledged:?}");
    cluster.close().await;
}
