//! Runs every claim of `tests/engine/journal_duties` against the replicated journal, on an
//! in-memory cluster.
//!
//! Guarantees specific to this journal are tested in `tests`. This module is inside the crate
//! because the in-memory cluster is. Invariant: dropping a client is equivalent to its process
//! exiting.

#[macro_use]
#[path = "../../../../../tests/engine/journal_duties/claim_list.rs"]
mod claim_list;
#[path = "../../../../../tests/engine/journal_duties/claims.rs"]
mod claims;
#[path = "../../../../../tests/engine/journal_duties/run_claims.rs"]
mod run_claims;
#[path = "../../../../../tests/engine/journal_duties/stream_claims.rs"]
mod stream_claims;
#[path = "../../../../../tests/engine/journal_duties/stream_load.rs"]
mod stream_load;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::ReplicatedJournal;
use crate::base::random::Random;
use crate::base::reply::Reply;
use crate::base::seed::seed;
use crate::cluster::memory::{MemoryCluster, MemoryNode};
use crate::cluster::{ClusterError, ReplicaListener, ReplicaReader, ReplicatedLog};
use crate::journal::test_kit::{self, *};
use crate::journal::{
    Answer, Durability, HistoryFilter, JournalError, JournalOptions, Removable, WatchedRead,
};
use crate::model::ids::{ClusterId, InstanceId};
use crate::model::outcome::{Decision, TransactionState};
use crate::model::record::{Reason, Record};
use crate::model::request::CoordinationType;
use crate::model::time::Timestamp;
use crate::protocol::replica::{Answer as Word, Command, Replica};
use crate::protocol::whole_reads::{Conflict, ReadSet};

fn now() -> Timestamp {
    let micros = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_micros();
    Timestamp(i64::try_from(micros).unwrap())
}

/// A cluster in which each client is a separate process.
struct Backend {
    cluster: MemoryCluster,
    count: AtomicU32,
    knows_when_alone: bool,
}

impl Backend {
    fn new() -> Self {
        let (cluster, count) = (MemoryCluster::new(), AtomicU32::new(0));
        Self { cluster, count, knows_when_alone: false }
    }

    fn client(&self) -> Client {
        let name = format!("process-{}", self.count.fetch_add(1, Ordering::Relaxed));
        let node = Mortal { node: self.cluster.node(&name), cluster: self.cluster.clone() };
        Client::over(Arc::new(ReplicatedJournal::open(Arc::new(node)).expect("opens")))
    }

    /// A cluster journal has no options.
    fn client_with(&self, _: JournalOptions) -> Client {
        self.client()
    }
}

/// A process whose session ends when it is dropped.
struct Mortal {
    node: Arc<MemoryNode>,
    cluster: MemoryCluster,
}

impl Drop for Mortal {
    fn drop(&mut self) {
        self.cluster.kill(&self.node);
    }
}

impl ReplicatedLog for Mortal {
    fn cluster(&self) -> &ClusterId {
        self.node.cluster()
    }

    fn instance(&self) -> &InstanceId {
        self.node.instance()
    }

    fn lease(&self) -> Duration {
        self.node.lease()
    }

    fn location(&self) -> String {
        self.node.location()
    }

    fn birth(&self) -> Option<u64> {
        self.node.birth()
    }

    fn listen(&self, listener: Arc<dyn ReplicaListener>) {
        self.node.listen(listener);
    }

    fn propose(&self, commands: Vec<Command>, reply: Reply<Result<Vec<Word>, ClusterError>>) {
        self.node.propose(commands, reply);
    }

    fn read(&self, look: ReplicaReader) {
        self.node.read(look);
    }

    fn read_local(&self, look: &mut dyn FnMut(&Replica)) {
        self.node.read_local(look);
    }
}

claims!(all Backend::new());

#[test]
fn whatever_is_appended_by_whomever_streams_have_no_gap_and_requests_stand_whole() {
    stream_load::whatever_is_appended_by_whomever_streams_have_no_gap_and_requests_stand_whole(
        Backend::new,
        2,
    );
}
