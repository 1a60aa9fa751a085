//! Runs a finished run again, as a new run that reuses the results that still hold.
//!
//! `plan` derives an [`Inheritance`] from the original's history, with the dependencies from
//! `branches`, the causes of its end from `failures`, and their effects from `consequences` and
//! `children`. The function of the rerun is called like any other. `matching` recognizes the calls
//! that the original has made, and completes them without an attempt. `script` delivers the first
//! events in the original's order and with its times, so that the function repeats those calls.
//!
//! Invariants: a reused call is an ordinary entry of the rerun's history, so a replay does not
//! depend on the inheritance. It is never compensated. A call of the original is used at most once.

mod arguments;
mod branches;
mod children;
mod consequences;
mod failures;
mod matching;
mod plan;
mod script;

pub(super) use matching::Heir;
pub use plan::{Original, children_of, plan};

use std::sync::Arc;

use super::Workflow;
use crate::model::history::Entry;
use crate::model::rerun::Inheritance;

impl Workflow {
    /// Makes this run a rerun.
    pub fn with_inheritance(self, inheritance: Option<Inheritance>) -> Self {
        Self { heir: inheritance.map(|it| Arc::new(Heir::new(it))), ..self }
    }

    /// The inheritance, which applies only to the first generation.
    fn heir(&self) -> Option<&Arc<Heir>> {
        self.heir.as_ref().filter(|_| self.history.generation.is_none())
    }

    /// Binds a new rerun to the original's stores, and copies what its earlier generations have
    /// published.
    pub(super) fn begin_rerun(&mut self) {
        let Some(heir) = self.heir().cloned() else { return };
        if !heir.inheritance.stores.is_empty() {
            self.note(self.binding(heir.inheritance.stores.clone()));
        }
        for item in &heir.inheritance.published {
            if let Entry::Published(value) = self.publication(item.clone(), None) {
                self.note(Entry::Carried(value));
            }
        }
    }
}
