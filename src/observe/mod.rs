//! Observability: alerts (the `Alerting` port), observations for metrics and traces (the `Observer`
//! port), metrics (`metrics`, `tally`), rates for alert rules (`alert_counters`), and graphs as
//! text and SVG. Logging uses `tracing`.
//!
//! An adapter has one duty: `raise` returns immediately and never fails.

mod alert_counters;
mod graph;
mod graph_svg;
mod layout;
pub mod metrics;
mod observation;
mod steps_svg;
mod svg_box;
mod tally;
#[cfg(test)]
mod tally_test;

pub use alert_counters::{AlertCounters, AlertCounts, Failure, LostMajority};
pub use graph::{Node, WaitDiagram};
pub use observation::{Activity, Call, Ending, FinishedRun, Observation, Observer};
pub use steps_svg::{StepBox, StepDiagram};
pub use tally::Tally;

use crate::model::ids::CoordinationId;

/// How urgent an alert is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// An operator should investigate.
    Medium,
    /// An operator must act.
    High,
}

impl Severity {
    /// The public name.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Medium => "medium",
            Self::High => "high",
        }
    }
}

/// A message for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Alert {
    /// How urgent the alert is.
    pub severity: Severity,
    /// A short summary.
    pub title: String,
    /// What happened, and what the operator should do.
    pub message: String,
    /// The affected coordination.
    pub coordination: CoordinationId,
}

/// A receiver of alerts.
pub trait Alerting: Send + Sync {
    /// Accepts an alert for delivery.
    fn raise(&self, alert: Alert);
}
