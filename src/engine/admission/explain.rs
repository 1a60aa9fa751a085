//! Explains how a request would be coordinated, and why, without running it.
//!
//! The stores have not voted, so the actual result may differ. Invariant: this uses the same
//! functions as the admission of a real request.

use std::sync::Arc;

use crate::model::ids::StoreName;
use crate::model::operation::Operation;
use crate::model::request::{CoordinationRequest, CoordinationType, RequestParts};
use crate::protocol::choreography::Route;
use crate::protocol::fields::stores::FieldsByStore;
use crate::protocol::{eventual, fields, saga};

use super::plan::{Refusal, invalid};
use crate::engine::Coordinator;
use crate::engine::core::Core;

pub use super::plan::Refusal as WouldReject;

/// The plan for a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// `one_phase`, `last_resource`, `two_phase`, `read_only`, or the coordination type.
    pub plan: &'static str,
    /// A one-sentence explanation of why this plan was chosen.
    pub why: String,
    /// The request's stores, in order.
    pub stores: Vec<StorePart>,
    /// The locks that would be acquired first, such as `exclusive payments/order-7`.
    pub locks: Vec<String>,
}

/// A store's role in the plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StorePart {
    /// The store's name.
    pub store: StoreName,
    /// `last resource`, `prepared`, `only reads`, `nothing to do`, `after commit`, or `steps`.
    pub role: &'static str,
    /// The number of operations for this store.
    pub operations: usize,
}

/// Rejects a request that every service with these stores would reject. No store is called. Returns
/// whether a step refers to a result. Without `stores`, the fields are not checked.
pub fn check(parts: RequestParts, stores: Option<&FieldsByStore>) -> Result<bool, WouldReject> {
    let request = CoordinationRequest::check(parts).map_err(invalid)?;
    let checked = stores.map(|all| fields::check_new(&request, all, |it| all.contains_key(it)));
    let has_references = checked.transpose().map_err(invalid)?.unwrap_or(false);
    let is_known_to_store = |_: &Operation| true;
    match request.kind {
        CoordinationType::EventualConsistency => {
            eventual::check(&request).map(drop).map_err(invalid)
        }
        CoordinationType::SagaOrchestration => {
            saga::check(&request, is_known_to_store).map(drop).map_err(invalid)
        }
        CoordinationType::SagaChoreography => {
            Route::check(&request, is_known_to_store).map(drop).map_err(invalid)
        }
        CoordinationType::TwoPhaseCommit | CoordinationType::EventSourcing => Ok(()),
    }
    .map(|()| has_references)
}

impl Coordinator {
    /// Explains how a request would be coordinated, without calling any store.
    pub fn explain(&self, parts: RequestParts) -> Result<Explanation, WouldReject> {
        let request = CoordinationRequest::check(parts).map_err(invalid)?;
        self.core.explain(&Arc::new(request))
    }
}

impl Core {
    fn explain(&self, request: &Arc<CoordinationRequest>) -> Result<Explanation, Refusal> {
        self.check_new(request).map_err(invalid)?;
        drop(self.machine_for(request, 1)?);
        let choice = self.last_resource_of(request)?;
        let is_two_phase = request.kind == CoordinationType::TwoPhaseCommit;
        let part = |(participant, store): (usize, &StoreName)| {
            let operations = request.operations_of(store).count();
            let role = match () {
                () if !is_two_phase => "steps",
                () if choice.last == Some(participant) => "last resource",
                () if operations == 0 => "nothing to do",
                () if self.only_reads(request, store) => "only reads",
                () => "prepared",
            };
            StorePart { store: store.clone(), role, operations }
        };
        let mut stores: Vec<StorePart> = request.stores.iter().enumerate().map(part).collect();
        let (plan, why) = self.plan_of(request, &stores, choice.why);
        for follow_up in request.follow_ups() {
            stores.extend(follow_up.stores.iter().map(|store| StorePart {
                store: store.clone(),
                role: "after commit",
                operations: follow_up.operations_of(store).count(),
            }));
            self.check_follow_up(follow_up)?;
        }
        let locks = self.planned_locks(request);
        let locks = locks.iter().map(|lock| format!("{} {}", lock.mode, lock.resource)).collect();
        Ok(Explanation { plan, why, stores, locks })
    }

    fn plan_of(
        &self,
        request: &CoordinationRequest,
        stores: &[StorePart],
        why: String,
    ) -> (&'static str, String) {
        let has = |role| stores.iter().any(|part| part.role == role);
        if request.kind != CoordinationType::TwoPhaseCommit {
            return (
                request.kind.as_str(),
                "it runs step by step, with no prepare phase".to_owned(),
            );
        }
        if has("last resource") {
            if has("prepared") || has("only reads") {
                return (
                    "last_resource",
                    format!(
                        "{why}: the others prepare, then this store's commit decides the outcome"
                    ),
                );
            }
            return ("one_phase", format!("{why}, and no other store has anything to prepare"));
        }
        if !has("prepared") {
            return ("read_only", "nothing is written, so no decision is needed".to_owned());
        }
        let decider = match self.ports.consensus {
            Some(_) => "the consensus service decides",
            None => "the journal decides",
        };
        ("two_phase", format!("{decider}; {why}"))
    }

    /// Whether a store's operations are read-only, judging by their SQL.
    fn only_reads(&self, request: &CoordinationRequest, store: &StoreName) -> bool {
        let last = self.ports.store(store).and_then(|found| found.last_resource());
        last.is_some_and(|last| {
            request.operations_of(store).all(|operation| last.only_reads(operation))
        })
    }
}
