//! Reads the queues of all resources, for the lock status, the wait-for graph and deadlock
//! detection.
//!
//! A snapshot is read in three rounds (the containers, their nodes, and the data of the relevant
//! nodes), so it is not atomic. The deadlock detector therefore takes two snapshots and trusts only
//! edges that appear in both. A node is created only once, so such an edge existed for the entire
//! time in between.
//!
//! Invariant: the edges are exactly the conflicts that block a node in `queue`.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use zookeeper_client::{Error, MultiReadResult, Stat};

use super::path::{container_name, resource_of};
use super::queue::{Queue, QueueEntry};
use crate::locks::WaitForGraph;
use crate::model::lock::{LockId, LockInfo, LockMode, RequesterId, ResourceId};
use crate::model::time::Timestamp;
use crate::protocol::claim::Claim;
use crate::protocol::deadlock::{WaitGraph, blockers_per_waiter};
use crate::protocol::lock_table::owners::Namesakes;
use crate::protocol::lock_table::submissions::{Submissions, submission_of};

use super::node_data::{Details, times, token_of};
use super::options::Server;
use super::session::{ErrorKind, Session};

/// The maximum number of nodes read by one request.
pub(super) const READS_MAX: usize = 200;
/// How often a query starts again. A busy process deletes kept nodes all the time.
const REREADS_MAX: usize = 2;

/// A resource's queue, with the data of its relevant nodes.
pub(super) struct QueueSnapshot {
    resource: ResourceId,
    queue: Queue,
    /// Keyed by index in the queue.
    details: BTreeMap<usize, (Details, Stat)>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Edge {
    resource: ResourceId,
    waiter: String,
    blocker: String,
}

/// Reads the queue of one resource, or of all resources. `only_waits` skips queues without waiters.
pub(super) async fn read(
    session: &Session,
    server: &Server,
    resource: Option<&ResourceId>,
    only_waits: bool,
) -> Result<Vec<QueueSnapshot>, Error> {
    let is_kept = |entry: &&QueueEntry| entry.name.kept_by().is_some();
    let mut rereads = 0;
    loop {
        let reading = async {
            let queues = read_queues(session, server, resource, only_waits).await?;
            let kept = queues.iter().flat_map(|(_, it)| it.entries()).filter(is_kept).count();
            let snapshots = read_details(session, server, queues, |_, _| true).await?;
            let found = snapshots
                .iter()
                .flat_map(|it| it.details.keys().map(|at| &it.queue.entries()[*at]));
            Ok::<_, Error>((found.filter(is_kept).count() < kept, snapshots))
        };
        match reading.await {
            Err(error) if ErrorKind::of(&error) == ErrorKind::Transient => {}
            // A kept node that has vanished may have been replaced by the nodes of its borrower.
            Ok((true, _)) if rereads < REREADS_MAX => rereads += 1,
            result => return result.map(|(_, snapshots)| snapshots),
        }
    }
}

/// Reads the queues of requesters that may be part of a deadlock, with the data of their nodes.
pub(super) async fn read_deadlock_candidates(
    session: &Session,
    server: &Server,
) -> Result<Vec<QueueSnapshot>, Error> {
    let queues = read_queues(session, server, None, true).await?;
    let candidates = deadlock_candidates(queues.iter().map(|(_, queue)| queue));
    if candidates.is_empty() {
        return Ok(Vec::new());
    }
    read_details(session, server, queues, |queue, at| {
        candidates.contains(&queue.entries()[at].name.requester_hash)
    })
    .await
}

/// Reads the data of the wanted entries of these queues, each with the path of its node.
pub(super) async fn read_nodes(
    session: &Session,
    server: &Server,
    queues: Vec<(String, Queue)>,
    is_wanted: impl Fn(&Queue, usize) -> bool,
) -> Result<Vec<(Details, String)>, Error> {
    let snapshots = read_details(session, server, queues, is_wanted).await?;
    let left = snapshots.into_iter().flat_map(|QueueSnapshot { resource, queue, details }| {
        let container = server.path(&container_name(&resource));
        let path = move |at: usize| format!("{container}/{}", queue.entries()[at].child);
        details.into_iter().map(move |(at, (details, _))| (details, path(at)))
    });
    Ok(left.collect())
}

/// The hashes of requesters that are waiting with one entry and blocking others with another. Every
/// cycle contains such a requester, because all edges within one queue point towards its head.
fn deadlock_candidates<'a>(queues: impl Iterator<Item = &'a Queue>) -> HashSet<String> {
    /// A summary of one requester's entries seen so far.
    #[derive(Default)]
    struct RequesterState {
        waits: bool,
        is_waited_for: bool,
        is_candidate: bool,
    }
    let mut found: HashMap<&str, RequesterState> = HashMap::new();
    for queue in queues {
        for (at, entry) in queue.entries().iter().enumerate() {
            let (waits, is_waited_for) = (at >= queue.granted(), queue.is_waited_for(at));
            if !waits && !is_waited_for {
                continue;
            }
            let state = found.entry(entry.name.requester_hash.as_str()).or_default();
            state.is_candidate |= waits && state.is_waited_for || is_waited_for && state.waits;
            state.waits |= waits;
            state.is_waited_for |= is_waited_for;
        }
    }
    let candidates = found.into_iter().filter(|(_, state)| state.is_candidate);
    candidates.map(|(requester_hash, _)| requester_hash.to_owned()).collect()
}

/// Reads the queues that have nodes, each with the name of its container.
pub(super) async fn read_queues(
    session: &Session,
    server: &Server,
    resource: Option<&ResourceId>,
    only_waits: bool,
) -> Result<Vec<(String, Queue)>, Error> {
    let containers = match resource {
        Some(resource) => vec![container_name(resource)],
        None => match session.client.list_children(&server.root).await {
            Ok(containers) => containers,
            Err(Error::NoNode) => Vec::new(),
            Err(error) => return Err(error),
        },
    };
    let mut queues = Vec::new();
    for chunk in containers.chunks(READS_MAX) {
        let mut reader = session.client.new_multi_reader();
        for container in chunk {
            reader.add_get_children(&server.path(container))?;
        }
        for (container, result) in chunk.iter().zip(reader.commit().await?) {
            let queue = match result {
                MultiReadResult::Children { children } => Queue::of(children),
                // The container no longer exists.
                MultiReadResult::Error { err: Error::NoNode } => continue,
                MultiReadResult::Error { err } => return Err(err),
                other => {
                    let message = format!("expected a list of children, got {other:?}");
                    return Err(Error::UnexpectedError(message));
                }
            };
            let has_waits = queue.granted() < queue.entries().len();
            if has_waits || !only_waits && !queue.entries().is_empty() {
                queues.push((container.clone(), queue));
            }
        }
    }
    Ok(queues)
}

/// Reads the data of the wanted entries, skipping queues that have none.
async fn read_details(
    session: &Session,
    server: &Server,
    queues: Vec<(String, Queue)>,
    is_wanted: impl Fn(&Queue, usize) -> bool,
) -> Result<Vec<QueueSnapshot>, Error> {
    let mut paths: Vec<(usize, usize)> = Vec::new();
    for (number, (_, queue)) in queues.iter().enumerate() {
        let entries = (0..queue.entries().len()).filter(|at| is_wanted(queue, *at));
        paths.extend(entries.map(|at| (number, at)));
    }
    let mut details: Vec<BTreeMap<usize, (Details, Stat)>> =
        queues.iter().map(|_| BTreeMap::new()).collect();
    for chunk in paths.chunks(READS_MAX) {
        let mut reader = session.client.new_multi_reader();
        for (number, at) in chunk {
            let (container, queue) = &queues[*number];
            let child = &queue.entries()[*at].child;
            reader.add_get_data(&format!("{}/{child}", server.path(container)))?;
        }
        for ((number, at), result) in chunk.iter().zip(reader.commit().await?) {
            match result {
                MultiReadResult::Data { data, stat } => {
                    if let Some(found) = Details::from_bytes(&data) {
                        details[*number].insert(*at, (found, stat));
                    }
                }
                MultiReadResult::Error { err } if err != Error::NoNode => return Err(err),
                // The node was deleted in the meantime.
                _ => {}
            }
        }
    }
    let known = queues.into_iter().zip(details).filter(|(_, details)| !details.is_empty());
    let snapshots = known.filter_map(|((container, queue), details)| {
        // For a long resource name, the container name is a hash, so take the name from the node
        // data.
        let resource_in_data =
            || details.values().next().map(|(details, _)| details.resource.clone());
        let resource = resource_of(&container).or_else(resource_in_data)?;
        Some(QueueSnapshot { resource, queue, details })
    });
    Ok(snapshots.collect())
}

impl QueueSnapshot {
    /// The holders, then the waiters, in order.
    pub(super) fn infos(&self) -> Vec<LockInfo> {
        // Hide a persistent companion if its ephemeral node is listed. That may have disappeared
        // since the queue was read.
        let name = |index: &usize| &self.queue.entries()[*index].name;
        let ephemeral = self.details.keys().map(name).filter(|it| it.companion_of().is_none());
        let listed: HashSet<_> = ephemeral.map(|it| (&it.requester_hash, it.mode)).collect();
        let is_shown = |index: &usize| {
            let name = name(index);
            name.companion_of().is_none()
                || self.queue.is_orphaned(*index)
                || !listed.contains(&(&name.requester_hash, name.mode))
        };
        (0..self.queue.entries().len()).filter(is_shown).filter_map(|at| self.info(at)).collect()
    }

    fn info(&self, index: usize) -> Option<LockInfo> {
        let (details, stat) = self.details.get(&index)?;
        let (mode, granted) = (self.queue.entries()[index].name.mode, self.queue.granted());
        let (created, changed) = times(stat);
        let (position, since, limit_ms, token) = if index < granted {
            let token = details.token.unwrap_or_else(|| token_of(stat.mzxid));
            (index, changed, details.lease_ms, Some(token))
        } else {
            (index - granted, created, details.timeout_ms, None)
        };
        Some(LockInfo {
            resource: self.resource.clone(),
            mode,
            requester: details.requester.clone(),
            lock_id: token
                .map(|token| LockId::new(&self.resource, mode, details.sequence.unwrap_or(token))),
            position,
            since,
            expires_at: limit_ms.map(|ms| since + std::time::Duration::from_millis(ms)),
            fencing_token: token,
        })
    }

    /// The requester of an entry whose data is known, told apart from others with its name.
    fn holder(&self, index: usize, namesakes: &mut Namesakes) -> Option<RequesterId> {
        let owner = self.queue.entries()[index].name.owner();
        Some(namesakes.holder_of(&self.details.get(&index)?.0.requester, owner))
    }

    fn claim(&self, index: usize, namesakes: &mut Namesakes) -> Option<Claim> {
        let (details, _) = self.details.get(&index)?;
        Some(Claim {
            requester: self.holder(index, namesakes)?,
            // `queue` has already found the conflicts, so any two conflicting modes will do.
            mode: LockMode::Exclusive,
            working_since: details.working_since,
            is_protected: details.is_protected,
        })
    }

    fn submission(&self, index: usize) -> Option<Timestamp> {
        let (details, _) = self.details.get(&index)?;
        submission_of(&details.requester, details.coordination.as_ref(), details.working_since)
    }

    /// The request that waits in this place. An orphan's place is used by its latest repeat.
    fn request_at(&self, index: usize) -> usize {
        if !self.queue.is_orphaned(index) {
            return index;
        }
        let mut later = self.details.range(index..).map(|(at, _)| *at);
        later.rfind(|at| self.queue.repeated(*at) == Some(index)).unwrap_or(index)
    }

    /// The claim of the request that waits in this place, unless its wait is left out.
    fn wait(&self, index: usize, all: &Submissions, namesakes: &mut Namesakes) -> Option<Claim> {
        let request = self.request_at(index);
        let (claim, by) = (self.claim(request, namesakes)?, self.submission(request));
        (!all.is_left_out(&claim.requester, by, claim.is_protected)).then_some(claim)
    }

    /// All (waiter, blocker) pairs among the entries whose data is known.
    fn pairs(&self) -> impl Iterator<Item = (usize, usize)> + '_ {
        let waiting = self.details.range(self.queue.granted()..).map(|(at, _)| *at);
        // A request without time, and a tentative node, are about to leave.
        let waiters =
            waiting.filter(|at| self.details[&self.request_at(*at)].0.timeout_ms != Some(0));
        // A repeated request waits only for what blocks the first one.
        waiters.filter(|at| self.queue.repeated(*at).is_none()).flat_map(move |waiter| {
            let ahead = self.details.range(..waiter).map(|(at, _)| *at);
            let blockers = ahead.filter(move |ahead| self.queue.blocks(*ahead, waiter));
            blockers.map(move |blocker| (waiter, blocker))
        })
    }

    fn edge(&self, waiter: usize, blocker: usize) -> Edge {
        let child = |index: usize| self.queue.entries()[index].child.clone();
        Edge { resource: self.resource.clone(), waiter: child(waiter), blocker: child(blocker) }
    }
}

pub(super) fn edges(snapshots: &[QueueSnapshot]) -> BTreeSet<Edge> {
    let of = |snapshot: &QueueSnapshot| {
        snapshot.pairs().map(|(one, other)| snapshot.edge(one, other)).collect::<Vec<_>>()
    };
    snapshots.iter().flat_map(of).collect()
}

/// Numbers the holders that have the same name, in the same way for every use of these snapshots.
fn namesakes_in(snapshots: &[QueueSnapshot]) -> Namesakes {
    let mut namesakes = Namesakes::default();
    for snapshot in snapshots {
        for at in snapshot.details.keys() {
            snapshot.holder(*at, &mut namesakes);
        }
    }
    namesakes
}

fn submissions_in<'a>(
    snapshots: &'a [QueueSnapshot],
    namesakes: &mut Namesakes,
) -> Submissions<'a> {
    let mut submissions = Submissions::default();
    for snapshot in snapshots {
        for at in snapshot.details.keys() {
            let Some(holder) = snapshot.holder(*at, namesakes) else { continue };
            match snapshot.submission(*at) {
                Some(_) if snapshot.queue.is_orphaned(*at) => {
                    submissions.add_orphan(&holder, &snapshot.resource);
                }
                by => submissions.add(&holder, &snapshot.resource, by),
            }
        }
    }
    submissions
}

/// Builds the wait-for graph of the holders, restricted to the edges in `confirmed` if given.
pub(super) fn graph(snapshots: &[QueueSnapshot], confirmed: Option<&BTreeSet<Edge>>) -> WaitGraph {
    let (mut graph, mut namesakes) = (WaitGraph::default(), namesakes_in(snapshots));
    let submissions = submissions_in(snapshots, &mut namesakes);
    for snapshot in snapshots {
        for (waiter, blocker) in snapshot.pairs() {
            let is_confirmed =
                confirmed.is_none_or(|edges| edges.contains(&snapshot.edge(waiter, blocker)));
            if let (true, Some(ahead), Some(behind)) = (
                is_confirmed,
                snapshot.claim(blocker, &mut namesakes),
                snapshot.wait(waiter, &submissions, &mut namesakes),
            ) {
                graph.add_resource(&snapshot.resource, &[ahead, behind]);
            }
        }
    }
    graph
}

/// The wait-for graph by requester, with the first blockers of each wait that is not left out.
pub(super) fn wait_for(snapshots: &[QueueSnapshot]) -> WaitForGraph {
    let mut graph: BTreeMap<RequesterId, BTreeSet<RequesterId>> = BTreeMap::new();
    let waiting = |queue: &Queue| queue.entries().len() - queue.granted();
    let waiters = snapshots.iter().map(|snapshot| waiting(&snapshot.queue)).sum();
    let blockers_max = blockers_per_waiter(waiters);
    let mut namesakes = namesakes_in(snapshots);
    let submissions = submissions_in(snapshots, &mut namesakes);
    for snapshot in snapshots {
        for waiter in snapshot.queue.granted()..snapshot.queue.entries().len() {
            let Some((details, _)) = snapshot.details.get(&waiter) else { continue };
            if snapshot.wait(waiter, &submissions, &mut namesakes).is_none() {
                continue;
            }
            let blockers = snapshot.queue.blockers(waiter).take(blockers_max);
            let entries = snapshot.queue.entries();
            let others = blockers.filter(|at| entries[*at].holder() != entries[waiter].holder());
            let name = |at| Some(snapshot.details.get(&at)?.0.requester.clone());
            let others: Vec<_> = others.filter_map(name).collect();
            if !others.is_empty() {
                graph.entry(details.requester.clone()).or_default().extend(others);
            }
        }
    }
    let listed = |(waiter, blockers): (_, BTreeSet<_>)| (waiter, blockers.into_iter().collect());
    graph.into_iter().map(listed).collect()
}

/// The tags of the nodes with which a holder of [`graph`] is waiting.
pub(super) fn waiting_tags<'a>(
    snapshots: &'a [QueueSnapshot],
    holder: &RequesterId,
) -> HashSet<&'a str> {
    let (mut tags, mut namesakes) = (HashSet::new(), namesakes_in(snapshots));
    for snapshot in snapshots {
        for (at, _) in snapshot.details.range(snapshot.queue.granted()..) {
            if snapshot.holder(*at, &mut namesakes).as_ref() == Some(holder) {
                tags.insert(snapshot.queue.entries()[*at].name.tag.as_str());
            }
        }
    }
    tags
}
