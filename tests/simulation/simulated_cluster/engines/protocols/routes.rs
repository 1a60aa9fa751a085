//! The invariants of choreographed sagas.

use std::sync::Arc;

use super::super::checks::{Verdict, ensure};
use super::model::Model;
use super::rows;
use crate::model::ids::CoordinationId;
use crate::model::outcome::{Decision, OutcomeKind};
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::step::Work;
use crate::participants::ExecuteCall;
use crate::protocol::choreography::Route;
use crate::protocol::replica::Coordination;

impl Model {
    /// The ids of a saga's operations, in the order of its route.
    fn route_of(&self, saga: &CoordinationId) -> Vec<String> {
        let request = Arc::clone(&self.state().requests[saga]);
        let route = Route::check(&request, |_| true).expect("generated routes are valid");
        let indexes = (0..route.length()).filter_map(|position| route.operation_at(position));
        indexes.map(|index| request.operations[index].id.clone()).collect()
    }

    /// The coordination that executes an operation or, if it is eventual, compensates it.
    fn hop(&self, operation: &str, kind: CoordinationType) -> Option<Arc<Coordination>> {
        let is_it = |row: &&Arc<Coordination>| {
            row.request.kind == kind && row.request.operations[0].id.as_str() == operation
        };
        let mut journals = self.journals.iter();
        journals.find_map(|it| it.leader().replica.recent_coordinations().find(is_it).cloned())
    }

    /// Checks that the bus has the event of each committed hop, in the order of the route.
    pub(super) fn check_emitted(&self, saga: &CoordinationRequest) -> Verdict {
        let mut done = self.route_of(&saga.id);
        done.retain(|operation| {
            let hop = self.hop(operation, CoordinationType::SagaOrchestration);
            hop.and_then(|row| rows::outcome(&row).map(|it| it.kind))
                == Some(OutcomeKind::Committed)
        });
        let emitters = self.state().bus.emitters(saga.id.as_str());
        ensure(emitters == done, "the events of a saga are missing, or out of order")
    }

    pub(super) fn check_hop(&self, call: &ExecuteCall) -> Verdict {
        ensure(self.row(call.id()).is_some(), "a saga is on its way without a begin record")?;
        let route = self.route_of(call.id());
        let place = route.iter().position(|it| it == call.operation().id.as_str()).unwrap();
        let (forward, back) =
            (CoordinationType::SagaOrchestration, CoordinationType::EventualConsistency);
        let is_done = |operation: &str, kind| {
            self.hop(operation, kind).is_some_and(|row| !rows::done(&row, Work::Execute).is_empty())
        };
        if call.request.kind == forward {
            let is_next = route[..place].iter().all(|it| is_done(it, forward));
            return ensure(is_next, "a hop is called before the previous one is recorded");
        }
        let has_failed = |operation: &String| {
            let decision = self.hop(operation, forward).and_then(|row| rows::decision(&row));
            decision == Some(Decision::Abort)
        };
        let later = &route[place + 1..];
        let failed = later.iter().position(has_failed);
        let failed = failed.ok_or("a slip has turned back without a recorded failure")?;
        ensure(later[..failed].iter().all(|it| is_done(it, back)), "hops are undone out of order")
    }
}
