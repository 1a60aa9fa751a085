//! Recognizes the decision of an earlier coordination that had the same id.
//!
//! A consensus service keeps the first decision for an id forever, but a journal removes finished
//! coordinations, and then treats their ids as new. The consensus service cannot decide such a
//! coordination, so the journal alone does. That is safe because no store learns a decision before
//! the journal has it, and the journal's first decision wins.

use std::fmt;

use super::DecisionStatus;
use crate::model::ids::ClusterId;
use crate::model::outcome::Decision;
use crate::model::time::Timestamp;

/// The key in a proposal's evidence whose value is a [`Begin`].
pub const BEGIN_KEY: &str = "begin";

/// Identifies one coordination among those with the same id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Begin {
    journal: String,
    at: Timestamp,
}

impl Begin {
    /// The begin record that this journal has with this time.
    pub fn new(journal: &ClusterId, at: Timestamp) -> Self {
        Self { journal: journal.to_string(), at }
    }

    /// The time of the begin record, if it is this journal's.
    pub fn time_in(&self, journal: &ClusterId) -> Option<Timestamp> {
        (self.journal == journal.as_str()).then_some(self.at)
    }

    /// Reads the form that `Display` writes.
    pub fn parse(text: &str) -> Option<Self> {
        let (journal, at) = text.rsplit_once('@')?;
        Some(Self { journal: journal.to_owned(), at: Timestamp(at.parse().ok()?) })
    }
}

impl fmt::Display for Begin {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}@{}", self.journal, self.at.0)
    }
}

/// What a consensus service has for an id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// The decision, if there is one.
    pub status: DecisionStatus,
    /// The coordination for which it was proposed. Earlier releases did not record that, and a
    /// custom service need not keep it.
    pub begin: Option<Begin>,
}

/// A coordination that reads its decision.
#[derive(Clone, Debug)]
pub struct Reader {
    /// Its begin record.
    pub begin: Begin,
    /// The decision that it has proposed last.
    pub proposed: Option<Decision>,
    /// Whether a store has voted against it.
    pub is_vetoed: bool,
}

impl Reader {
    /// Whether the decision was certainly made for another coordination.
    ///
    /// Another journal's begin does not show that: its caller may have repeated the request here.
    pub fn is_of_another(&self, verdict: &Verdict) -> bool {
        let DecisionStatus::Decided { decision, .. } = verdict.status else { return false };
        match &verdict.begin {
            Some(begin) if begin.journal == self.begin.journal => begin.at != self.begin.at,
            _ => self.is_vetoed && decision == Decision::Commit,
        }
    }

    /// The status that applies to this coordination. If the id is taken, its own proposal stands.
    pub fn status(&self, verdict: Verdict) -> DecisionStatus {
        if !self.is_of_another(&verdict) {
            return verdict.status;
        }
        self.proposed.map_or(DecisionStatus::Open, |decision| DecisionStatus::Decided {
            decision,
            read_only: Vec::new(),
        })
    }
}

#[cfg(test)]
mod tests;
