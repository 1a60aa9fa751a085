//! The requests of the clients.
//!
//! Each request writes its variant under its id to both stores. The final contents therefore show
//! which of two requests with the same id was executed, and whether it reached both stores.

use super::log::EPOCH;
use super::workflows;
use crate::model::ids::CoordinationId;
use crate::model::request::{CoordinationRequest, RequestParts};
use crate::model::value::Value;

/// The names of the stores. The second one ties a prepared transaction to its process.
pub(super) const STORES: [&str; 2] = ["shared", "tied"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Transaction,
    Saga,
    /// Eventual consistency.
    Delivery,
    /// A workflow run with a slow step and a wait, during which it is suspended. It uses no store.
    Run,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Succeeds,
    /// Its last operation is rejected.
    IsRefused,
    /// Its second operation or that operation's compensation fails until an operator fixes the
    /// cause.
    Parks,
}

#[derive(Clone, Debug)]
pub(super) struct Work {
    pub(super) id: CoordinationId,
    /// Requests with one id and different variants conflict.
    pub(super) variant: i64,
    pub(super) kind: Kind,
    pub(super) fate: Fate,
    pub(super) consistency: &'static str,
    /// The resource that it locks, or its ordering key.
    pub(super) resource: String,
    pub(super) timeout_seconds: f64,
    /// Whether a transaction also writes its variant under [`later_key`], after its commit.
    pub(super) has_follow_up: bool,
}

fn map(entries: Vec<(&str, Value)>) -> Value {
    Value::Map(entries.into_iter().map(|(key, value)| (key.into(), value)).collect())
}

impl Work {
    pub(super) fn new(id: &str, kind: Kind) -> Self {
        let (consistency, timeout_seconds) = match kind {
            Kind::Transaction | Kind::Saga => ("strong", 30.0),
            Kind::Delivery => ("eventual", 30.0),
            Kind::Run => ("session", 1e6),
        };
        let (resource, id) = (id.to_owned(), CoordinationId::new(id).unwrap());
        let (fate, has_follow_up) = (Fate::Succeeds, false);
        Self { id, variant: 0, kind, fate, consistency, resource, timeout_seconds, has_follow_up }
    }

    /// Returns a different request with the same id.
    pub(super) fn other(&self) -> Self {
        Self { variant: self.variant + 1, ..self.clone() }
    }

    pub(super) fn parts(&self) -> RequestParts {
        let kind = match self.kind {
            Kind::Transaction => "two_phase_commit",
            Kind::Saga => "saga_orchestration",
            Kind::Delivery => "eventual_consistency",
            Kind::Run => return workflows::request(&self.id, (self.variant, EPOCH), None),
        };
        let put = |store: &&str| self.operation(store, "put", ("value", self.variant.into()));
        let mut operations: Vec<Value> = STORES.iter().map(put).collect();
        let is_refused = match self.kind {
            Kind::Transaction => self.fate == Fate::IsRefused,
            Kind::Saga => self.fate != Fate::Succeeds,
            Kind::Delivery | Kind::Run => false,
        };
        if is_refused {
            operations.push(self.operation(STORES[0], "check", ("exists", Value::Bool(false))));
        }
        if self.has_follow_up {
            operations.push(map(vec![
                ("store", STORES[0].into()),
                ("type", "put".into()),
                ("key", later_key(&self.id).as_str().into()),
                ("value", self.variant.into()),
                ("after_commit", Value::Bool(true)),
            ]));
        }
        let mut metadata = vec![("variant", self.variant.into())];
        metadata.extend((self.fate == Fate::Parks).then_some(("parks", Value::Bool(true))));
        RequestParts {
            id: self.id.as_str().into(),
            kind: kind.into(),
            stores: STORES.iter().map(|store| (*store).into()).collect(),
            operations,
            timeout_seconds: self.timeout_seconds,
            consistency: self.consistency.into(),
            metadata: map(metadata),
        }
    }

    fn operation(&self, store: &str, kind: &str, argument: (&'static str, Value)) -> Value {
        let key = || ("key", Value::from(self.id.as_str()));
        let resource = ("resource", self.resource.as_str().into());
        let mut entries =
            vec![("store", store.into()), ("type", kind.into()), key(), resource, argument];
        if self.kind == Kind::Saga {
            let delete = map(vec![("type", "delete".into()), key()]);
            entries.push(("compensation", if kind == "put" { delete } else { Value::Null }));
        }
        map(entries)
    }
}

pub(super) fn later_key(id: &CoordinationId) -> CoordinationId {
    CoordinationId::new(&format!("{id}.later")).unwrap()
}

pub(super) fn variant_of(request: &CoordinationRequest) -> i64 {
    request.metadata.get("variant").and_then(Value::as_int).unwrap()
}

pub(super) fn parks(request: &CoordinationRequest) -> bool {
    request.metadata.get("parks").is_some()
}
