//! Generates the requests of each protocol.

use super::super::network::Network;
use super::super::work::STORES;
use super::model::Protocol;
use super::transactions::ALL_STORES;
use crate::model::request::RequestParts;
use crate::model::value::{Entry, Value};

fn entry(key: &str, value: impl Into<Value>) -> Entry {
    (key.into(), value.into())
}

fn number(network: &Network, bound: usize) -> i64 {
    i64::try_from(network.below(bound)).unwrap()
}

pub(super) fn request(network: &Network, protocol: Protocol, id: &str) -> RequestParts {
    let kind = match protocol {
        Protocol::Transaction => return transaction(network, id),
        Protocol::Saga => "saga_orchestration",
        Protocol::Eventual => "eventual_consistency",
        Protocol::Events => "event_sourcing",
        Protocol::Route => "saga_choreography",
    };
    let count = 1 + network.below(if protocol == Protocol::Saga { 5 } else { 4 });
    let stores = if network.chance(70) { STORES.to_vec() } else { vec![network.pick(&STORES)] };
    let pivot = network.chance(60).then(|| network.below(count));
    let is_chain = network.chance(40);
    let operation = |index: usize| {
        let mut fields = vec![
            entry("operation_id", format!("{id}:{index}").as_str()),
            entry("store", network.pick(&stores)),
            entry("type", "do"),
        ];
        match protocol {
            Protocol::Saga => {
                fields.extend(step(network, 30));
                fields.extend(dependencies(network, id, index).filter(|_| !is_chain));
                fields.extend(compensation(network, pivot == Some(index)));
            }
            Protocol::Transaction => unreachable!("it has its own generator"),
            Protocol::Eventual => fields.extend(step(network, 4)),
            Protocol::Events => fields.extend(event(network)),
            Protocol::Route => {
                fields.extend([key(network, 30), undo()]);
                if index > 1 && network.chance(30) {
                    let trigger = format!("{id}:{}.completed", network.below(index));
                    fields.push(entry("on", trigger.as_str()));
                }
            }
        }
        Value::Map(fields)
    };
    let operations = (0..count).map(operation).collect();
    RequestParts {
        id: id.into(),
        kind: kind.into(),
        stores: stores.into_iter().map(Into::into).collect(),
        operations,
        timeout_seconds: network.pick(&[1.0, 4.0, 20.0, 100.0]),
        consistency: network.pick(&["strong", "session", "session", "eventual"]).into(),
        metadata: Value::Map(vec![entry("variant", 0_i64)]),
    }
}

/// A transaction with one operation in each of its stores: mostly a write, sometimes a read.
fn transaction(network: &Network, id: &str) -> RequestParts {
    let mut stores = ALL_STORES.to_vec();
    for _ in 0..network.pick(&[0, 1, 2, 2, 2, 3]) {
        stores.remove(network.below(stores.len()));
    }
    let operation = |store: &&str| {
        let mut fields = vec![entry("store", *store), entry("type", "put")];
        fields.extend(network.chance(25).then(|| entry("access", "read")));
        fields.extend(network.chance(90).then(|| key(network, 4)));
        Value::Map(fields)
    };
    RequestParts {
        id: id.into(),
        kind: "two_phase_commit".into(),
        operations: stores.iter().map(operation).collect(),
        stores: stores.into_iter().map(Into::into).collect(),
        timeout_seconds: network.pick(&[0.3, 2.0, 10.0, 45.0]),
        consistency: network.pick(&["strong", "strong", "strong", "session", "eventual"]).into(),
        metadata: Value::Map(vec![entry("variant", 0_i64)]),
    }
}

fn key(network: &Network, keys: usize) -> Entry {
    entry("key", format!("k{}", network.below(keys)).as_str())
}

pub(super) fn undo() -> Entry {
    entry("compensation", Value::Map(vec![entry("type", "undo")]))
}

fn step(network: &Network, keys: usize) -> Vec<Entry> {
    let mut fields = vec![entry("timeout_seconds", 2_i64)];
    fields.extend(network.chance(50).then(|| entry("max_retries", number(network, 4))));
    // A saga's operation without a key would lock its whole store.
    fields.extend((keys > 4 || network.chance(85)).then(|| key(network, keys)));
    fields
}

fn dependencies(network: &Network, id: &str, index: usize) -> Option<Entry> {
    let before = (0..index).filter(|_| network.chance(35));
    let before: Vec<_> = before.map(|other| format!("{id}:{other}").as_str().into()).collect();
    (index > 0).then(|| entry("depends_on", Value::List(before)))
}

fn compensation(network: &Network, is_pivot: bool) -> Vec<Entry> {
    if is_pivot {
        let undo = network.chance(30).then(undo);
        return [entry("pivot", Value::Bool(true))].into_iter().chain(undo).collect();
    }
    vec![if network.chance(10) { entry("compensation", Value::Null) } else { undo() }]
}

fn event(network: &Network) -> Vec<Entry> {
    let mut fields = vec![entry("stream", format!("s{}", network.below(12)).as_str())];
    fields.extend(network.chance(25).then(|| entry("expected_version", number(network, 4))));
    fields
}
