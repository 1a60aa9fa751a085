//! The registry of all metrics. The reference page and every HELP line are generated from it.
//!
//! `tally` and `gauges.rs` hold the values, and Python writes the text exposition format.
//! Invariants: a name is defined once and never changes. The number of label values is bounded.

use crate::base::histogram::{COUNTS, DURATIONS, LONG_DURATIONS, Reading};

/// A metric type.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Kind {
    /// A count since the process started.
    Counter,
    /// A current value.
    Gauge,
    /// Observations bucketed by upper bound. The second field scales the integer values to the
    /// metric's unit.
    Histogram(&'static [u64], f64),
}

impl Kind {
    /// The type's name in the text exposition format.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram(..) => "histogram",
        }
    }
}

/// How the values of several services in one process are combined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Across {
    /// The values are summed.
    Sum,
    /// The highest value is used. This suits an age, a term, or a process-wide value.
    Highest,
    /// The lowest value is used. This suits a health flag.
    Lowest,
}

/// A metric.
#[derive(Debug)]
pub struct Metric {
    /// The full name.
    pub name: &'static str,
    /// The type.
    pub kind: Kind,
    /// The unit, or empty for a plain number.
    pub unit: &'static str,
    /// The label names.
    pub labels: &'static [&'static str],
    /// A one-sentence description.
    pub help: &'static str,
    /// How the values of several services in one process are combined.
    pub across: Across,
}

/// A metric's value.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// The value of a counter or gauge.
    Number(f64),
    /// The value of a histogram.
    Histogram(Reading),
}

/// A reading of a metric, with its label values.
#[derive(Clone, Debug)]
pub struct Sample {
    /// The metric.
    pub metric: &'static Metric,
    /// One value per label.
    pub labels: Vec<String>,
    /// The value.
    pub value: Value,
}

impl Sample {
    /// Creates a sample without labels.
    pub fn plain(metric: &'static Metric, value: f64) -> Self {
        Self { metric, labels: Vec::new(), value: Value::Number(value) }
    }

    /// Creates a sample of a count, without labels.
    #[expect(clippy::cast_precision_loss, reason = "exact up to 2^53, which no count reaches")]
    pub fn count(metric: &'static Metric, value: u64) -> Self {
        Self::plain(metric, value as f64)
    }

    /// Creates a sample of a boolean (1 or 0), without labels.
    pub fn boolean(metric: &'static Metric, value: bool) -> Self {
        Self::plain(metric, f64::from(u8::from(value)))
    }

    /// Sets the label values.
    #[must_use]
    pub fn labelled<const N: usize>(mut self, labels: [&str; N]) -> Self {
        debug_assert_eq!(labels.len(), self.metric.labels.len());
        self.labels = labels.map(str::to_owned).into();
        self
    }

    /// Creates a histogram sample, without labels.
    pub fn histogram(metric: &'static Metric, reading: Reading) -> Self {
        Self { metric, labels: Vec::new(), value: Value::Histogram(reading) }
    }
}

const SECONDS: Kind = Kind::Histogram(DURATIONS, 1e-6);
const LONG_SECONDS: Kind = Kind::Histogram(LONG_DURATIONS, 1e-3);
const RECORDS: Kind = Kind::Histogram(COUNTS, 1.0);

/// Defines the metrics, and a table of all of them in the order of the reference page.
macro_rules! metrics {
    ($($section:literal: $($label:ident = $name:literal, $kind:expr, $unit:literal, $labels:expr,
        $across:ident, $help:literal;)+)+) => {
        $($(
            #[doc = $help]
            pub static $label: Metric = Metric {
                name: $name, kind: $kind, unit: $unit, labels: &$labels, help: $help,
                across: Across::$across,
            };
        )+)+
        /// All metrics, grouped by the sections of the reference page.
        pub static SECTIONS: &[(&str, &[&Metric])] = &[$(($section, &[$(&$label),+])),+];
    };
}

metrics! {
"Coordinations":
    STARTED = "coordination_transactions_started_total", Kind::Counter, "", ["type"], Sum,
        "Coordinations that started, by `coordination_type`.";
    COMPLETED = "coordination_transactions_completed_total", Kind::Counter, "", ["success"], Sum,
        "Coordinations that finished; `success` is `True` (committed) or `False` (aborted).";
    FAILED = "coordination_transactions_failed_total", Kind::Counter, "", [], Sum,
        "Number of times that a coordination required manual action.";
    DURATION = "coordination_transaction_duration_seconds", SECONDS, "seconds", [], Sum,
        "Duration of finished coordinations, from acceptance to completion. Excludes workflow \
         runs.";
    ABORTED = "coordination_transactions_aborted_total", Kind::Counter, "", ["code", "kind"], Sum,
        "Aborted coordinations, by the error code and the kind of failure of their result.";
    EXPECTED_ABORTS = "coordination_transactions_expected_aborts_total", Kind::Counter, "", [], Sum,
        "Aborted coordinations that are not failures: cancelled or replaced workflow runs, their \
         transactions, outdated drafts, and version conflicts.";
    REFUSED = "coordination_transactions_refused_total", Kind::Counter, "", ["code"], Sum,
        "Requests that were rejected before they started, by error code.";
    RUNNING = "coordination_transactions_running", Kind::Gauge, "", [], Sum,
        "Coordinations that are running and count towards `max_concurrent_coordinations`.";
    QUEUED = "coordination_transactions_queued", Kind::Gauge, "", [], Sum,
        "Coordinations that are queued because `max_concurrent_coordinations` has been reached.";
    DELIVERING = "coordination_transactions_delivering", Kind::Gauge, "", [], Sum,
        "Accepted `eventual_consistency` and `event_sourcing` coordinations that have not been \
         delivered to every store yet.";
    IN_DOUBT = "coordination_transactions_in_doubt", Kind::Gauge, "", [], Sum,
        "Open coordinations whose caller has stopped waiting, and whose decision or a store's \
         acknowledgement is still missing.";
    IN_DOUBT_AGE = "coordination_transactions_in_doubt_age_seconds", Kind::Gauge, "seconds", [],
        Highest,
        "Time since the oldest in-doubt coordination was accepted; 0 if there is none.";
    PARKED = "coordination_transactions_parked", Kind::Gauge, "", [], Sum,
        "Open coordinations that require manual action.";
    PARKED_OPERATIONS = "coordination_parked_operations", Kind::Gauge, "", [], Sum,
        "Operations whose retries are exhausted (dead letters), and parked projections.";
    STALLED_WAITS = "coordination_stalled_waits", Kind::Gauge, "", [], Sum,
        "Stores, keys, outbox rows, projections, events and schedules that have stalled for 30 s.";
    UNAVAILABLE = "coordination_dependency_unavailable", Kind::Gauge, "", ["dependency"], Highest,
        "1 if the two latest calls to the `lock_manager`, `consensus` or `event_bus` failed.";
"Workflows":
    RUNS_STARTED = "coordination_workflow_runs_started_total", Kind::Counter, "", [], Sum,
        "Workflow runs that started, including child workflows.";
    RUNS_FINISHED = "coordination_workflow_runs_finished_total", Kind::Counter, "", ["outcome"],
        Sum,
        "Workflow runs that finished; `outcome` is `completed` or `failed`.";
    RUNS = "coordination_workflow_runs", Kind::Gauge, "", ["state"], Sum,
        "Workflow runs in this process; `state` is `running`, `waiting`, `retrying`, `parked`, \
         `undoing` or `queued`. A suspended run belongs to no process.";
    ATTEMPTS_FAILED = "coordination_workflow_attempts_failed_total", Kind::Counter, "", ["cause"],
        Sum,
        "Failed attempts of workflow steps, transactions and compensations; `cause` is `error`, \
         `outage` or `bug` (a programming error).";
    RUN_OUTCOMES = "coordination_workflow_outcomes_total", Kind::Counter, "",
        ["workflow", "queue", "outcome"], Sum,
        "Runs that finished; `outcome` is `completed`, `failed` or `joined`.";
    RUN_DURATION = "coordination_workflow_duration_seconds", LONG_SECONDS, "seconds",
        ["workflow", "queue"], Sum,
        "Duration of finished runs, including all waits.";
    QUEUE_WAIT = "coordination_queue_wait_seconds", LONG_SECONDS, "seconds", ["workflow", "queue"],
        Sum,
        "Time that finished runs waited in their queue before they began.";
"Runs and queues of all processes":
    OPEN_RUNS = "coordination_workflow_open_runs", Kind::Gauge, "", ["workflow", "state"], Highest,
        "Open runs in the journal, up to 10,000 for each workflow and state.";
    RUNS_CAPPED = "coordination_workflow_open_runs_capped", Kind::Gauge, "", ["workflow"], Highest,
        "1 if counting stopped at 10,000, so that the workflow's open runs are a lower bound.";
    JOURNAL_PARKED = "coordination_journal_parked_transactions", Kind::Gauge, "", [], Highest,
        "Sagas and transactions in the journal that require manual action, up to 10,000.";
    OLDEST_RUN = "coordination_workflow_oldest_run_age_seconds", Kind::Gauge, "seconds",
        ["workflow", "state"], Highest,
        "Time since the oldest open run in this state was started; 0 if there is none.";
    QUEUE_WAITING = "coordination_queue_waiting", Kind::Gauge, "", ["queue"], Highest,
        "Runs and steps that are waiting for a slot: the backlog.";
    QUEUE_RUNNING = "coordination_queue_running", Kind::Gauge, "", ["queue"], Highest,
        "Runs and steps that have a slot.";
    QUEUE_AGE = "coordination_queue_oldest_waiting_age_seconds", Kind::Gauge, "seconds", ["queue"],
        Highest,
        "Time for which the oldest run or step has been waiting for a slot; 0 if there is none.";
"Stores and records":
    PHASE_DURATION = "coordination_phase_duration_seconds", SECONDS, "seconds", ["phase", "store"],
        Sum,
        "Duration of calls to stores; `phase` is `prepare`, `commit`, `abort`, `execute`, \
         `compensate` or `apply`.";
    STORE_FAILURES = "coordination_store_failures_total", Kind::Counter, "", ["phase", "store"],
        Sum,
        "Calls to stores that failed, were rejected, or got no response.";
    RECORD_WAIT = "coordination_record_wait_seconds", SECONDS, "seconds", ["record"], Sum,
        "Time that coordinations waited for a journal write, by record kind.";
    CONSENSUS_WAIT = "coordination_consensus_duration_seconds", SECONDS, "seconds", ["question"],
        Sum,
        "Duration of calls to the consensus service; `question` is `propose` or `read`.";
"Locks":
    LOCK_WAIT = "coordination_lock_wait_seconds", SECONDS, "seconds", ["result"], Sum,
        "Time that coordinations waited to acquire all of their locks; `result` is `granted` \
         or `refused`.";
    LOCK_WAITING = "coordination_lock_waiting", Kind::Gauge, "", [], Sum,
        "Coordinations that are waiting for locks.";
    LOCKS_HELD = "coordination_locks_held", Kind::Gauge, "", [], Sum,
        "Locks held by this process's coordinations.";
    DEADLOCKS = "coordination_deadlocks_detected_total", Kind::Counter, "", [], Sum,
        "Deadlocks that the lock manager detected.";
"Recovery":
    RECOVERED = "coordination_recovered_total", Kind::Counter, "", [], Sum,
        "Coordinations that this process took over from another process.";
    RECOVERY_BACKLOG = "coordination_recovery_backlog", Kind::Gauge, "", [], Sum,
        "Coordinations that were taken over and have not finished yet. Excludes workflow runs.";
"Journal":
    JOURNAL_WRITABLE = "coordination_journal_writable", Kind::Gauge, "", [], Lowest,
        "1 if the journal is writable, 0 if not.";
    JOURNAL_RECORDS = "coordination_journal_records_total", Kind::Counter, "records", [], Sum,
        "Journal records that this process has written.";
    JOURNAL_BATCH = "coordination_journal_batch_records", RECORDS, "records", [], Sum,
        "Number of records in one group commit.";
    JOURNAL_SYNC = "coordination_journal_sync_seconds", SECONDS, "seconds", [], Sum,
        "Time for one group commit to become durable: the fsync, the PostgreSQL commit, or the \
         proposal in a cluster.";
    JOURNAL_BACKLOG = "coordination_journal_backlog_records", Kind::Gauge, "records", [], Highest,
        "Log records that are not in the journal's tables yet. Reported only for file journals.";
"Cluster":
    PARTITIONS = "coordination_partitions_detected_total", Kind::Counter, "", [], Sum,
        "Number of times that this node lost contact with the majority.";
    RAFT_QUORUM = "coordination_raft_has_quorum", Kind::Gauge, "", [], Lowest,
        "1 if this node can reach a majority, 0 if not.";
    RAFT_LEADER = "coordination_raft_is_leader", Kind::Gauge, "", [], Highest,
        "1 if this node is the leader, 0 if not.";
    RAFT_TERM = "coordination_raft_term", Kind::Gauge, "", [], Highest,
        "The current term, as far as this node knows.";
    RAFT_APPLIED = "coordination_raft_applied_index", Kind::Gauge, "entries", [], Highest,
        "The index of the last log entry that this node has applied.";
    RAFT_LAG = "coordination_raft_lag_entries", Kind::Gauge, "entries", [], Highest,
        "Log entries that this node has stored but not applied yet.";
    RAFT_MEMBER_LAG = "coordination_raft_member_lag_entries", Kind::Gauge, "entries", ["node"],
        Highest,
        "Log entries that another node has not received yet. Reported by the leader only.";
    RAFT_MEMBER_REACHABLE = "coordination_raft_member_reachable", Kind::Gauge, "", ["node"],
        Lowest,
        "1 if another node responded to the leader's last call, 0 if not. Reported by the \
         leader only.";
    RAFT_DROPPED = "coordination_raft_frames_dropped_total", Kind::Counter, "", [], Highest,
        "Network frames that were dropped because they were damaged or did not come from a \
         cluster member.";
"Certificates":
    CERTIFICATE_EXPIRY = "coordination_certificate_expiry_timestamp_seconds", Kind::Gauge,
        "seconds", ["file"], Lowest,
        "Expiry time of the certificates in a file, as a Unix timestamp. There is one value \
         for each file that this process uses: its own certificates and the CAs that it trusts.";
"The engine itself":
    UP = "coordination_engine_running", Kind::Gauge, "", [], Lowest,
        "1 while the engine is running, 0 after an internal error has stopped it.";
    EVENTS_UNDER_WAY = "coordination_events_under_way", Kind::Gauge, "", [], Sum,
        "Events that the event bus has not accepted yet.";
    EVENTS_DROPPED = "coordination_events_dropped_total", Kind::Counter, "", [], Sum,
        "Events that were dropped because the event bus did not accept them in time.";
    LISTENER_ERRORS = "coordination_listener_errors_total", Kind::Counter, "", ["listener"], Sum,
        "Exceptions raised by a metrics collector or an event bus; `listener` is `metrics` or \
         `bus`.";
    LOGS_DROPPED = "coordination_log_records_dropped_total", Kind::Counter, "", [], Highest,
        "Engine log records that were dropped because the event loop did not process them in \
         time.";
    BUILD = "coordination_build_info", Kind::Gauge, "", ["version"], Highest,
        "Always 1; the `version` label is the package version.";
}

/// All metrics.
pub fn all() -> impl Iterator<Item = &'static Metric> {
    SECTIONS.iter().flat_map(|(_, metrics)| metrics.iter().copied())
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn names_are_unique_and_say_what_they_are() {
        let mut seen = HashSet::new();
        for metric in all() {
            let name = metric.name;
            assert!(seen.insert(name), "{name} stands twice");
            assert!(name.starts_with("coordination_"), "{name}");
            assert_eq!(name.ends_with("_total"), metric.kind == Kind::Counter, "{name}");
            assert_eq!(metric.unit == "seconds", name.ends_with("_seconds"), "{name}");
            assert!(metric.help.ends_with('.'), "{name}");
        }
    }
}
