//! Which stored decisions a coordination follows.

use super::*;
use Decision::{Abort, Commit};

fn decided(decision: Option<Decision>) -> DecisionStatus {
    decision.map_or(DecisionStatus::Open, |decision| DecisionStatus::Decided {
        decision,
        read_only: Vec::new(),
    })
}

#[test]
fn only_a_decision_that_is_certainly_anothers_is_replaced_by_the_own_proposal() {
    // The stored decision and its begin, the own proposal, a veto, and the result.
    let cases = [
        (Commit, "j@2", Some(Abort), false, Some(Commit)),
        (Abort, "j@2", Some(Commit), false, Some(Abort)),
        (Commit, "j@2", None, false, Some(Commit)),
        (Commit, "j@1", Some(Abort), false, Some(Abort)),
        (Abort, "j@1", Some(Commit), false, Some(Commit)),
        (Commit, "j@1", None, false, None),
        (Commit, "other@1", Some(Abort), false, Some(Commit)),
        (Commit, "other@1", Some(Abort), true, Some(Abort)),
        (Commit, "", Some(Abort), false, Some(Commit)),
        (Commit, "", Some(Abort), true, Some(Abort)),
        (Commit, "", None, false, Some(Commit)),
        (Abort, "", Some(Commit), false, Some(Abort)),
    ];
    let begin = Begin::parse("j@2").unwrap();
    assert_eq!(begin.to_string(), "j@2");
    for case @ (stored, of, proposed, is_vetoed, expected) in cases {
        let reader = Reader { begin: begin.clone(), proposed, is_vetoed };
        let verdict = Verdict { status: decided(Some(stored)), begin: Begin::parse(of) };
        assert_eq!(reader.status(verdict), decided(expected), "{case:?}");
    }
}
