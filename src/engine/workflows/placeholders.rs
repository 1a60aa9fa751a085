//! Keeps the places of runs that were started without their definitions, until they have keys.
//!
//! The process that starts such a run finds its queue in the registry, and requests a placeholder
//! there, with the key if the registry says how to compute it.
//! If no worker has ever declared that queue, the first one does so for the backlog, before
//! it adopts runs or queues. Invariant: one of the two sees the other, because the starter reads
//! the registry after recording the run, and the worker lists the runs after registering.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::try_join_all;
use tokio::sync::OnceCell;

use super::messages::{SendReply, append_of};
use crate::base::reply::answer_of;
use crate::base::tasks::SpawnBoxed;
use crate::engine::Coordinator;
use crate::engine::core::{Core, Message};
use crate::engine::error::{EngineError, EngineReply};
use crate::journal::runs::RunFilter;
use crate::journal::{Append, Durability};
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::model::value::Text;
use crate::model::workflow::dispatcher::{KEYS_PREFIX, REGISTRY, queue_id, workflow_of};
use crate::model::workflow::queue::{Report, Signature};
use crate::model::workflow::run::{Message as RunMessage, MessageBody, RunState};
use crate::protocol::workflow::dispatch::Roster;

const RUNS_PER_PAGE: usize = 200;

/// Set once the waiting runs of this process's workflows have their placeholders.
pub(crate) type Backlog = OnceCell<()>;

/// The request for a run's placeholder, if it needs one. A delayed run has time to get its key.
fn placeholder_of(
    request: &CoordinationRequest,
    queue: &str,
    key: Text,
    now: Timestamp,
) -> Option<Report> {
    let options = request.run_options().ok().filter(|it| it.is_remote || it.joins())?;
    let at = request.incarnation().map(Timestamp).max(options.start_at)?;
    // Runs join without a worker, so their placeholders must apply without one.
    let workflow =
        if queue.starts_with(KEYS_PREFIX) { "" } else { workflow_of(&request.stores[0])? };
    let key = if options.joins() { options.key } else { key };
    (options.start_at <= Some(now))
        .then(|| Report::placeholder(request.id.clone(), workflow.into(), key, at))
}

impl Core {
    fn keyed_queues(&self) -> impl Iterator<Item = (&StoreName, &Text)> {
        self.own_workers().filter_map(|(store, it)| Some((store, it.keyed_queue()?)))
    }

    pub(crate) fn is_backlog_placed(&self) -> bool {
        self.runs.backlog.initialized()
            || self.keyed_queues().next().is_none()
            || !self.shares_runs()
    }

    /// Places the backlog unless that has been done, and then calls `then`, even after an error.
    pub(crate) fn with_backlog_placed(&self, then: impl FnOnce(&Self) + Send + 'static) {
        let Some(core) = self.this.upgrade().filter(|_| !self.is_backlog_placed()) else {
            return then(self);
        };
        self.ports.runtime.spawn_boxed(async move {
            if let Err(error) = core.runs.backlog.get_or_try_init(|| core.place_backlog()).await {
                tracing::warn!(%error, "could not queue the waiting workflow runs; retrying");
            }
            then(&core);
        });
    }

    async fn place_backlog(&self) -> Result<(), EngineError> {
        let roster = answer_of(|reply| self.read_roster(reply)).await?;
        let known = |store| roster.signatures.get(workflow_of(store)?)?.keyed_queue.as_ref();
        let new: Vec<_> = self.keyed_queues().filter(|it| known(it.0) != Some(it.1)).collect();
        if new.is_empty() {
            return Ok(());
        }
        // A worker that finds the registration skips all this, so the bulk must precede it.
        let mut placed = BTreeSet::new();
        self.place_runs(&new, &mut placed).await?;
        for (queue, body) in self.limits_to_declare() {
            answer_of(|reply| self.send(queue, Text::default(), body, reply)).await?;
        }
        for (instance, declaration) in &self.own_roster().workers {
            let body = MessageBody::Declare(instance.clone(), declaration.clone());
            answer_of(|reply| self.send(queue_id(REGISTRY), Text::default(), body, reply)).await?;
        }
        self.place_runs(&new, &mut placed).await
    }

    async fn place_runs(
        &self,
        workflows: &[(&StoreName, &Text)],
        placed: &mut BTreeSet<CoordinationId>,
    ) -> Result<(), EngineError> {
        let runs = self.runs_port()?;
        for &(store, queue) in workflows {
            let mut filter = RunFilter {
                workflow: Some(store.clone()),
                states: vec![RunState::Queued],
                limit: RUNS_PER_PAGE,
                ..RunFilter::default()
            };
            loop {
                let page = answer_of(|reply| runs.list_runs(filter.clone(), reply)).await?;
                let mut writes = Vec::new();
                for run in &page {
                    if let Some(report) =
                        placeholder_of(&run.request, queue, Text::default(), self.run_time())
                        && placed.insert(run.request.id.clone())
                    {
                        writes.push(answer_of(|reply| self.send_placeholder(queue, report, reply)));
                    }
                }
                try_join_all(writes).await?;
                let Some(last) = page.last() else { break };
                filter.before = Some((last.created_at, last.request.id.clone()));
            }
        }
        Ok(())
    }

    /// The message needs no sync, because it matters only once a later start is on disk.
    fn send_placeholder(&self, queue: &str, report: Report, reply: SendReply) {
        let body = MessageBody::Report(Box::new(report));
        let message =
            RunMessage { id: Text::default(), sent_at: self.run_time(), body, lender: None };
        let append = append_of(queue_id(queue), self.clock.now(), Arc::new(message));
        let append = Append { durability: Durability::Accepted, ..append };
        let reply = self.redirected(&append, reply);
        self.post(Message::Send(append, reply));
    }
}

impl Coordinator {
    /// Keeps the place of a run that was just recorded. Responds with whether that was needed.
    pub fn keep_place(
        &self,
        request: &CoordinationRequest,
        queue: &str,
        key: Text,
        reply: SendReply,
    ) {
        match placeholder_of(request, queue, key, self.core.run_time()) {
            Some(report) => self.core.send_placeholder(queue, report, reply),
            None => reply.send(Ok(false)),
        }
    }

    /// What the workers have last declared about a workflow's queue and key.
    pub fn signature_of(&self, workflow: Text, reply: EngineReply<Option<Signature>>) {
        let latest = self.core.rosters.latest().filter(|it| it.signatures.contains_key(&workflow));
        let reply = reply.from_answer(move |roster: Result<Arc<Roster>, EngineError>| {
            Ok(roster?.signatures.get(&workflow).cloned())
        });
        match latest {
            Some(roster) => reply.send(Ok(roster)),
            None => self.core.read_roster(reply),
        }
    }
}
