//! Workflow runs in the real engine, with a simulated worker.
//!
//! `program` generates deterministic workflow functions, and `function` interprets them. `worker`
//! runs functions and calls for one process. `clients` sends messages and redrives what is parked,
//! `checks` compares every attempt and every finished run with the journal, and `play` generates
//! the runs and faults of a seed. `reruns` runs finished runs again. `jobs` covers queues,
//! schedules, generations and streams.
//! Invariant: no reply is sent or dropped while a lock is held.

mod checks;
mod clients;
mod function;
mod jobs;
mod play;
mod program;
mod reruns;
mod scripts_test;
mod seeds_test;
mod worker;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use self::program::Program;
use super::log::Cluster;
use super::network::{Flag, Network};
use crate::base::sync::lock;
use crate::engine::Coordinator;
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::value::Text;
use crate::protocol::replica::Coordination;
use crate::protocol::workflow::Settings;

pub(super) use program::request;

/// The store name of the workflow that runs generated programs.
const WORKFLOW: &str = "workflow";
const COMPENSATION_RETRIES: u32 = 1;

/// A breach of the duties of a worker or a journal. To the checks, it looks like an engine bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flaw {
    /// The journal acknowledges the records of this kind without writing them.
    Unwritten(&'static str),
    /// The journal acknowledges forced records before they are on disk.
    NoSync,
    /// The worker does not report that it has delivered a message.
    DeliveryNotReported,
    /// The worker declares more retries than the program has.
    ExtraRetries,
    /// The worker acknowledges a compensation without running it.
    CompensationSkipped,
    /// The worker does not report the messages that the function has left unread.
    UnreadNotReported,
    /// The plan of a rerun lets the lasting calls run again, in the runs with this many ancestors.
    EffectForgotten(usize),
    /// Likewise, it gives the compensated calls their old keys.
    CompensatedKeyKept(usize),
    /// The worker schedules a job's steps without their queue.
    StepNotQueued,
    /// The worker reports each value of a job's stream twice.
    PublishedTwice,
    /// The worker resolves a remote start without its key.
    KeyForgotten,
}

/// What has really happened to a call, whatever the journal says.
#[derive(Clone, Copy, Debug, Default)]
struct CallFacts {
    has_effect: bool,
    is_undone: bool,
}

/// A message that a client sends until it gets a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sending {
    Due,
    /// It is sent again at this time, if there is no response.
    Sent(Duration),
    Accepted,
    Rejected,
}

struct Run {
    program: Arc<Program>,
    /// By message id.
    messages: BTreeMap<Text, Sending>,
    /// By the position of the call.
    calls: BTreeMap<Text, CallFacts>,
    /// Whether a client has been told that the run has started.
    is_acknowledged: bool,
}

type EngineCall = Box<dyn FnOnce(&Coordinator) + Send>;

#[derive(Default)]
struct State {
    runs: BTreeMap<CoordinationId, Run>,
    /// The calls that workers want to make to their own engines.
    engine_calls: Vec<(InstanceId, EngineCall)>,
    /// Set if the processes have the workflow of `jobs` instead.
    jobs: Option<Arc<jobs::Jobs>>,
    flaw: Option<Flaw>,
    /// The percentage of attempts and activations that fail at random.
    failures: usize,
    /// Whether an operator runs finished runs again.
    reruns: bool,
}

/// The runs of a simulation, and the services that their calls change.
pub(super) struct Workflows {
    network: Arc<Network>,
    cluster: Arc<Cluster>,
    /// Whether the journal has the durability of a file, so that a power failure loses records.
    has_disk: Flag,
    state: Mutex<State>,
}

impl Workflows {
    pub(super) fn new(network: Arc<Network>, cluster: Arc<Cluster>) -> Arc<Self> {
        Arc::new(Self { network, cluster, has_disk: Flag::default(), state: Mutex::default() })
    }

    /// Shortens the delays, so that runs are suspended and parked within a simulation.
    pub(super) fn configure(settings: &mut Settings) {
        settings.idle_before_suspension = Duration::from_millis(200);
        settings.suspension_min = Duration::from_millis(3_500);
        settings.code_retry_interval = Duration::from_secs(2);
        settings.compensation_retries = COMPENSATION_RETRIES;
    }

    pub(super) fn end_faults(&self) {
        self.state().failures = 0;
        self.state().reruns = false;
    }

    /// Drops the calls that wait for an engine, which refer to this object.
    pub(super) fn drop_engine_calls(&self) {
        let calls = std::mem::take(&mut self.state().engine_calls);
        drop(calls);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    fn has(&self, flaw: Flaw) -> bool {
        self.state().flaw == Some(flaw)
    }

    fn row(&self, id: &CoordinationId) -> Option<Arc<Coordination>> {
        self.cluster.leader().replica.coordination(id)
    }

    /// Notes a run, unless it is known, and plans a message for each of its waits.
    fn register(
        &self,
        id: &CoordinationId,
        program: impl FnOnce() -> Arc<Program>,
    ) -> Arc<Program> {
        let mut state = self.state();
        let run = state.runs.entry(id.clone()).or_insert_with(|| {
            let program = program();
            let due = |number| (format!("m{number}").into(), Sending::Due);
            let messages = (0..program.messages).map(due).collect();
            Run { program, messages, calls: BTreeMap::new(), is_acknowledged: false }
        });
        Arc::clone(&run.program)
    }

    /// The program of a run. Runs that this module has not generated all have the same one.
    fn program(&self, id: &CoordinationId) -> Arc<Program> {
        self.register(id, || Arc::new(Program::ordinary()))
    }

    fn with_run<T>(&self, id: &CoordinationId, change: impl FnOnce(&mut Run) -> T) -> T {
        change(self.state().runs.get_mut(id).expect("the run is registered"))
    }
}
