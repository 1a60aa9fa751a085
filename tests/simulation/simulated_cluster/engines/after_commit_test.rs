//! The runs of `schedule`, in which each transaction also has an operation with `after_commit`.

use crate::engine::planted::Bug;
use crate::model::outcome::Decision;

use super::network::Report;
use super::schedule::play;
use super::seeds_test::{check, is_caught};
use super::work::later_key;
use super::world::{World, simulate};

impl World {
    /// Nothing would submit the follow-ups of a finished transaction again.
    pub(super) fn check_follow_ups_are_recorded(&self) {
        let leader = self.cluster.leader();
        let found = self.ids.iter().filter_map(|id| leader.replica.coordination(id));
        let ended = found.filter(|it| it.ended_at().is_some() && it.request.has_follow_ups());
        let is_missing = |(id, _)| leader.replica.coordination(&id).is_none();
        let lacking: Vec<_> = ended
            .filter(|it| it.request.follow_up_ids().any(is_missing))
            .map(|it| it.request.id.clone())
            .collect();
        drop(leader);
        let is_committed = |id: &&_| self.facts(id).unwrap().decision == Some(Decision::Commit);
        if let Some(id) = lacking.iter().find(is_committed) {
            self.network.fail(format!("{id} has finished without its follow-up"));
        }
    }

    pub(super) fn compare_follow_ups(&self) {
        for id in &self.ids {
            let request =
                self.cluster.leader().replica.coordination(id).map(|it| it.request.clone());
            let facts = self.facts(id).filter(|_| request.is_some_and(|it| it.has_follow_ups()));
            let expected = facts.filter(|it| it.decision == Some(Decision::Commit));
            let found = self.servers[0].variant(&later_key(id));
            if expected.map(|it| it.variant) != found {
                self.network.fail(format!("the follow-up of {id} has written {found:?}"));
            }
            if found.is_some() {
                self.network.count("follow-ups");
            }
        }
    }
}

fn run(seed: u64, bug: Option<Bug>, is_traced: bool) -> Report {
    simulate(seed, (bug, is_traced), |world| {
        world.has_follow_ups = true;
        play(world);
    })
}

#[test]
fn a_follow_up_runs_exactly_if_its_transaction_commits() {
    check(0..6, &["follow-ups", "crash"], |seed, is_traced| run(seed, None, is_traced));
}

mod long {
    use super::*;

    #[test]
    fn more_seeds_find_nothing() {
        check(6..100, &["adoptions"], |seed, is_traced| run(seed, None, is_traced));
    }

    #[test]
    fn a_transaction_that_finishes_before_its_follow_ups_is_caught() {
        assert!(is_caught(Bug::EndsBeforeFollowUps, "follow-up", 0..100, run));
    }
}
