//! A real memory store that all processes reach over a network, which delays, loses and reorders
//! calls and responses.
//!
//! One store ties a prepared transaction to its process, as SQLite and MySQL do. No other process
//! can finish the transaction while that process is alive.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock, mpsc};

use crate::base::reply::{Lost, Reply};
use crate::base::sync::lock;
use crate::model::ids::{ClusterId, CoordinationId, InstanceId, StoreName};
use crate::model::outcome::{Acknowledgement, Vote};
use crate::model::request::CoordinationType;
use crate::model::step::{StepAnswer, TransientCause, Work};
use crate::model::value::Value;
use crate::participants::{
    Abilities, DeliveryCall, EndedCoordination, ExecuteCall, MemoryStore, Participant,
    ParticipantError, PrepareCall,
};

use super::log::Cluster;
use super::network::{Flag, Host, Network};
use super::work::{STORES, parks};

/// Manual changes that operators have made outside the engine.
#[derive(Default)]
pub(super) struct ByHand {
    /// The coordinations whose failing operation has been repaired.
    pub(super) repaired: BTreeSet<CoordinationId>,
    /// The coordinations that an operator has tried to resolve, and so is responsible for.
    pub(super) resolved: BTreeSet<CoordinationId>,
}

/// Returns the response of a store that responds immediately.
fn at_once<T: Lost + Send + 'static>(call: impl FnOnce(Reply<T>)) -> T {
    let (sender, answer) = mpsc::channel();
    call(Reply::new(move |answer| drop(sender.send(answer))));
    answer.try_recv().expect("a memory store answers at once")
}

pub(super) struct Server {
    pub(super) name: &'static str,
    store: MemoryStore,
    /// The process that prepared each transaction, if the store ties transactions to processes.
    tied_to: Mutex<BTreeMap<CoordinationId, Arc<Host>>>,
    pub(super) is_down: Flag,
    /// Calls take seconds to arrive.
    pub(super) is_slow: Flag,
    /// Any process can finish a prepared transaction, also in the second store.
    pub(super) is_untied: Flag,
    /// A separate cluster, in which every change must have its lock.
    pub(super) separate_locks: OnceLock<Arc<Cluster>>,
    network: Arc<Network>,
    cluster: Arc<Cluster>,
    by_hand: Arc<Mutex<ByHand>>,
}

impl Server {
    pub(super) fn new(
        name: &'static str,
        network: Arc<Network>,
        cluster: Arc<Cluster>,
        by_hand: Arc<Mutex<ByHand>>,
    ) -> Arc<Self> {
        let (store, tied_to, is_down) = (MemoryStore::new(name), Mutex::default(), Flag::default());
        Arc::new(Self {
            name,
            store,
            tied_to,
            is_down,
            is_slow: Flag::default(),
            is_untied: Flag::default(),
            separate_locks: OnceLock::new(),
            network,
            cluster,
            by_hand,
        })
    }

    /// The variant that is committed under this id.
    pub(super) fn variant(&self, id: &CoordinationId) -> Option<i64> {
        let value = at_once(|reply| self.store.get(id.to_string(), reply)).unwrap();
        value.as_ref().and_then(Value::as_int)
    }

    pub(super) fn prepared(&self) -> Vec<CoordinationId> {
        let mut ids = at_once(|reply| self.store.list_prepared(reply)).unwrap();
        ids.sort();
        ids
    }

    /// A process that has a transaction tied to it.
    pub(super) fn holder(&self) -> Option<InstanceId> {
        lock(&self.tied_to).values().next().map(|host| host.instance.clone())
    }

    fn prepare(&self, host: &Arc<Host>, call: PrepareCall) -> Vote {
        let id = call.id().clone();
        let vote = at_once(|reply| self.store.prepare(call, reply));
        if vote == Vote::Commit && self.name == STORES[1] && !self.is_untied.is_on() {
            lock(&self.tied_to).insert(id, Arc::clone(host));
        }
        vote
    }

    fn end(&self, host: &Host, call: DeliveryCall, commits: bool) -> Acknowledgement {
        let id = call.id.clone();
        let is_other =
            |holder: &Arc<Host>| holder.instance != host.instance && !holder.is_dead.is_on();
        if lock(&self.tied_to).get(&id).is_some_and(is_other) {
            self.network.count("deliveries to another's transaction");
            return Acknowledgement::Unknown { message: "another process holds it".to_owned() };
        }
        lock(&self.tied_to).remove(&id);
        self.change(&id, |reply| {
            if commits { self.store.commit(call, reply) } else { self.store.abort(call, reply) }
        })
    }

    fn execute(&self, call: ExecuteCall) -> StepAnswer {
        let id = call.id().clone();
        let is_delivery = call.request.kind == CoordinationType::EventualConsistency;
        let is_broken = self.name == STORES[1]
            && parks(&call.request)
            && (is_delivery || call.work == Work::Compensate)
            && !lock(&self.by_hand).repaired.contains(&id);
        if is_broken {
            return StepAnswer::Failed { message: "it is broken".into(), retryable: false };
        }
        self.change(&id, |reply| self.store.execute(call, reply))
    }

    /// Makes a call, and checks that it changes data only under the locks of its coordination.
    fn change<T: Lost + Send + 'static>(
        &self,
        id: &CoordinationId,
        call: impl FnOnce(Reply<T>),
    ) -> T {
        let before = self.variant(id);
        let answer = at_once(call);
        let leader = self.separate_locks.get().unwrap_or(&self.cluster).leader();
        let needs_lock = self.variant(id) != before
            && (leader.began_locked.contains(id) || self.separate_locks.get().is_some())
            && !lock(&self.by_hand).resolved.contains(id);
        if needs_lock {
            let locks = leader.exclusive_locks(id);
            if !locks.iter().any(|lock| lock.resource.as_str().starts_with(self.name)) {
                self.network.fail(format!("{id} changed '{}' without its lock", self.name));
            }
            match leader.unlocked.get(id) {
                Some(true) => self.network.fail(format!("a repeated request has unlocked {id}")),
                Some(false) => self.network.fail(format!("{id} was without its locks for a time")),
                None => {}
            }
        }
        answer
    }
}

/// The connection of one process to a store.
#[derive(Clone)]
pub(super) struct Connection {
    pub(super) server: Arc<Server>,
    pub(super) host: Arc<Host>,
}

impl Connection {
    /// Sends a call. `if_down` is the response during an outage. Dropping the reply loses the
    /// response.
    pub(super) fn send<T: Lost + Send + std::fmt::Debug + 'static>(
        &self,
        (what, takes_long): (String, bool),
        (reply, if_down): (Reply<T>, T),
        call: impl FnOnce(&Server, &Arc<Host>) -> T + Send + 'static,
    ) {
        let (server, host) = (Arc::clone(&self.server), Arc::clone(&self.host));
        let network = &self.server.network;
        if host.is_dead.is_on() {
            return;
        }
        if server.is_down.is_on() {
            return host.inbox.add(network.arrival(), move || reply.send(if_down));
        }
        let takes_long = takes_long || server.is_slow.is_on();
        let mut arrival = if takes_long { network.after(1_000, 6_000) } else { network.arrival() };
        let mut reply = Some(reply);
        if network.loses() {
            network.count("lost calls of stores");
            let lost = reply.take();
            host.inbox.add(network.after(1, 500), move || drop(lost));
            if network.chance(30) {
                return;
            }
            // The call still arrives, possibly after later calls.
            arrival = network.after(1, 2_000);
        }
        network.in_flight.add(arrival, move || {
            let answer = call(&server, &host);
            server
                .network
                .note(|| format!("{}: {} {what}: {answer:?}", server.name, host.instance));
            if let Some(reply) = reply {
                host.inbox.add(server.network.arrival(), move || reply.send(answer));
            }
        });
    }

    fn deliver(&self, call: DeliveryCall, reply: Reply<Acknowledgement>, commits: bool) {
        let what = format!("{} {}", if commits { "commit" } else { "abort" }, call.id);
        let if_down = Acknowledgement::Unknown { message: "it is down".to_owned() };
        self.send((what, false), (reply, if_down), move |it, host| it.end(host, call, commits));
    }
}

impl Participant for Connection {
    fn abilities(&self) -> Abilities {
        self.server.store.abilities()
    }

    fn missing_for(&self, kind: CoordinationType) -> Option<&'static str> {
        self.server.store.missing_for(kind)
    }

    fn attach(&self, cluster: &ClusterId, name: &StoreName) -> Result<(), ParticipantError> {
        self.server.store.attach(cluster, name)
    }

    fn prepare(&self, call: PrepareCall, reply: Reply<Vote>) {
        let if_down = Vote::Unreachable { reason: "it is down".into() };
        let what = (format!("prepare {}", call.id()), false);
        self.send(what, (reply, if_down), move |it, host| it.prepare(host, call));
    }

    fn commit(&self, call: DeliveryCall, reply: Reply<Acknowledgement>) {
        self.deliver(call, reply, true);
    }

    fn abort(&self, call: DeliveryCall, reply: Reply<Acknowledgement>) {
        self.deliver(call, reply, false);
    }

    fn execute(&self, call: ExecuteCall, reply: Reply<StepAnswer>) {
        let (message, cause) = ("it is down".to_owned(), TransientCause::Unreachable);
        let what = (format!("{} {}", call.work.as_str(), call.operation().id), false);
        let if_down = StepAnswer::Transient { message: message.into(), cause };
        self.send(what, (reply, if_down), move |it, _| it.execute(call));
    }

    fn list_prepared(&self, reply: Reply<Result<Vec<CoordinationId>, ParticipantError>>) {
        let if_down = Err(ParticipantError::new("it is down").away());
        self.send(("list".to_owned(), false), (reply, if_down), |it, _| Ok(it.prepared()));
    }

    fn clear(&self, ended: Vec<EndedCoordination>, reply: Reply<Result<(), ParticipantError>>) {
        let if_down = Err(ParticipantError::new("it is down").away());
        let what = (format!("clear {}", ended.len()), self.server.network.chance(30));
        self.send(what, (reply, if_down), |server, _| {
            let is_open = |it: &&EndedCoordination| {
                let leader = server.cluster.leader();
                leader.replica.coordination(&it.id).is_some_and(|it| it.ended_at().is_none())
            };
            if let Some(open) = ended.iter().find(is_open) {
                server.network.fail(format!("a store has forgotten the open {}", open.id));
            }
            at_once(|reply| server.store.clear(ended, reply))
        });
    }

    fn forget(&self, ids: Vec<CoordinationId>) {
        if !self.host.is_dead.is_on() {
            self.server.store.forget(ids);
        }
    }
}
