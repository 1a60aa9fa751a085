//! The table in which a journal keeps copies of a consensus service's decisions, for audits.

/// One decision.
pub struct Row {
    /// The coordination.
    pub id: String,
    /// The name of the decision.
    pub decision: &'static str,
    /// The Raft term, or 0 for another consensus service.
    pub term: i64,
    /// The index in the Raft log.
    pub index: Option<i64>,
    /// Encoded as JSON.
    pub evidence: Option<String>,
    /// Formatted as RFC 3339.
    pub time: Option<String>,
}

/// Continues after a row has been handled.
pub type Then = Box<dyn FnOnce() + Send>;

/// The `consensus_log` table of one journal.
pub trait DecisionTable: Send + Sync {
    /// Writes a row no later than the records that are appended after `then` is called.
    fn write_with_journal(&self, row: Row, then: Then);

    /// Writes a row, and then calls `then`.
    fn write(&self, row: Row, then: Then);
}
