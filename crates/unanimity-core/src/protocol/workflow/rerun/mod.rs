//! Runs a finished run again, as a new run.
//!
//! A rerun reuses each completed call that has the same name and arguments. It retries failures and
//! makes new changes only after it has reached every effect of the original. If it cannot reach
//! them all, it stops.
//!
//! `facts` reads the original's history, `plan` adds the operator's answers, and `questions` finds
//! the missing ones. `matching` recognizes the original's calls and holds the others back, `script`
//! repeats its events and times, and `stops` ends a rerun that cannot continue.
//!
//! Invariants: a reused call is an ordinary entry of the rerun's history, so a replay does not
//! depend on the inheritance. It is never compensated. A call of the original is used at most once.

mod digest;
mod facts;
mod generated_ids;
mod matching;
mod plan;
mod questions;
mod script;
mod stops;

pub use facts::{Original, children_of, facts};
pub(crate) use matching::Progress;
pub use matching::digest_of;
pub use plan::{Answers, plan};
pub use questions::check_answered;

use std::sync::Arc;

use super::Workflow;
use crate::model::workflow::history::Entry;
use crate::model::workflow::rerun::Inheritance;

impl Workflow {
    /// Makes this run a rerun.
    pub fn with_inheritance(self, mut inheritance: Option<Inheritance>) -> Self {
        if let Some(inheritance) = &mut inheritance {
            inheritance.upgrade(false);
        }
        Self { heir: inheritance.map(Arc::new), ..self }
    }

    /// The inheritance, which applies only to the first generation.
    pub(crate) fn heir(&self) -> Option<&Arc<Inheritance>> {
        self.heir.as_ref().filter(|_| self.history.generation.is_none())
    }

    /// Whether this is a rerun that holds calls back, or may yet. It releases them only while its
    /// function is in memory, and the end of a compensation does not cause a replay.
    pub(crate) fn may_hold_calls(&self) -> bool {
        let progress = &self.execution.rerun;
        let has_recorded_all = self.execution.new_calls.is_empty() && progress.held.is_empty();
        self.heir().is_some() && !(progress.has_caught_up && has_recorded_all)
    }

    /// Binds a new rerun to the original's stores, and copies its earlier generations' streams.
    pub(crate) fn begin_rerun(&mut self) {
        let Some(heir) = self.heir().cloned() else { return };
        if !heir.stores.is_empty() {
            self.note(self.binding(heir.stores.clone()));
        }
        for item in &heir.published {
            if let Entry::Published(value) = self.publication(item.clone(), None) {
                self.note(Entry::Carried(value));
            }
        }
    }
}
