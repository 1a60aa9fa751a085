//! Reports the results of resumed coordinations to the caller that started a recovery.
//!
//! Invariant: a coordination appears in a report at most once.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};

use crate::base::sync::lock;
use crate::model::outcome::{OutcomeKind, TransactionState};

use crate::engine::RecoveryReport;
use crate::engine::error::{EngineError, EngineReply};
use crate::engine::table::{Entry, SlotKey, Table};

/// The reports that are still waiting for coordinations.
#[derive(Default)]
pub(crate) struct Reports {
    open: Vec<Collector>,
    /// Collects the results of the coordinations that startup did not wait for, until a caller asks
    /// for them.
    pending_from_startup: Option<Collector>,
}

impl Reports {
    /// Registers resumed coordinations for reporting, if a caller is waiting for the report.
    pub(crate) fn collect(&mut self, table: &Table, keys: &[SlotKey], report: Collector) {
        let (is_start, is_awaited) =
            report.with_state(|collecting| (collecting.is_start, collecting.reply.is_some()));
        if !is_awaited {
            return;
        }
        let runs_steps = |key: &SlotKey| {
            table.get(*key).is_some_and(|entry| entry.machine.request().kind.has_steps())
        };
        let (steps, others): (Vec<SlotKey>, Vec<SlotKey>) =
            keys.iter().copied().partition(|key| is_start && runs_steps(key));
        report.with_state(|collecting| collecting.waiting.extend(others));
        if is_start {
            let left = Collector::new(None);
            left.with_state(|collecting| collecting.waiting.extend(steps));
            self.open.push(left.clone());
            self.pending_from_startup = Some(left);
        } else if let Some(left) = self.pending_from_startup.take() {
            for key in report.take_over(&left) {
                report.with_state(|collecting| collecting.update(key, table.get(key)));
            }
        }
        report.with_state(|collecting| collecting.is_adopting = false);
        if !report.send_if_complete(false) {
            self.open.push(report);
        }
    }

    /// Updates the reports that are waiting for this coordination.
    pub(crate) fn update(&mut self, table: &Table, key: SlotKey) {
        if self.open.is_empty() {
            return;
        }
        for report in &self.open {
            report.with_state(|collecting| collecting.update(key, table.get(key)));
        }
        self.open.retain(|report| !report.send_if_complete(false));
    }
}

/// Collects the results of one recovery, and sends them once every coordination has been attempted.
#[derive(Clone)]
pub(crate) struct Collector(Arc<Mutex<Collecting>>);

#[derive(Default)]
struct Collecting {
    waiting: HashSet<SlotKey>,
    report: RecoveryReport,
    reply: Option<EngineReply<RecoveryReport>>,
    /// Whether service startup is waiting for the report.
    is_start: bool,
    /// Whether `waiting` is not known yet.
    is_adopting: bool,
    sweeps: usize,
}

/// Delays a report until it is dropped, while a store's orphans are being resolved.
pub(crate) struct PendingSweep(Collector);

impl Drop for PendingSweep {
    fn drop(&mut self) {
        self.0.with_state(|collecting| collecting.sweeps -= 1);
        self.0.send_if_complete(false);
    }
}

impl Collector {
    pub(crate) fn new(reply: Option<EngineReply<RecoveryReport>>) -> Self {
        let is_adopting = reply.is_some();
        Self(Arc::new(Mutex::new(Collecting { reply, is_adopting, ..Collecting::default() })))
    }

    /// The collector for the first recovery, which service startup waits for. It excludes
    /// step-based coordinations, because a step may take an hour or depend on the started service.
    pub(crate) fn for_start(reply: EngineReply<RecoveryReport>) -> Self {
        let collector = Self::new(Some(reply));
        collector.with_state(|collecting| collecting.is_start = true);
        collector
    }

    pub(crate) fn is_start(&self) -> bool {
        self.with_state(|collecting| collecting.is_start)
    }

    pub(crate) fn await_sweep(&self) -> Arc<PendingSweep> {
        self.with_state(|collecting| collecting.sweeps += 1);
        Arc::new(PendingSweep(self.clone()))
    }

    fn with_state<T>(&self, change: impl FnOnce(&mut Collecting) -> T) -> T {
        change(&mut lock(&self.0))
    }

    /// Sends the report if it is complete or `is_due` is set. Returns whether it was sent.
    pub(crate) fn send_if_complete(&self, is_due: bool) -> bool {
        let mut collecting = lock(&self.0);
        let is_complete =
            !collecting.is_adopting && collecting.sweeps == 0 && collecting.waiting.is_empty();
        if !is_due && !is_complete {
            return false;
        }
        // Without a caller, the report is kept for `take_over`.
        if let Some(reply) = collecting.reply.take() {
            let report = std::mem::take(&mut collecting.report);
            drop(collecting);
            reply.send(Ok(report));
        }
        true
    }

    /// Takes over another collector's results and pending coordinations, and returns the pending
    /// ones.
    fn take_over(&self, other: &Self) -> HashSet<SlotKey> {
        let (waiting, report) = other.with_state(|other| {
            (std::mem::take(&mut other.waiting), std::mem::take(&mut other.report))
        });
        self.with_state(|collecting| {
            collecting.waiting.extend(&waiting);
            collecting.report.extend(report);
        });
        waiting
    }

    pub(crate) fn fail(&self, error: EngineError) {
        if let Some(reply) = self.with_state(|collecting| collecting.reply.take()) {
            reply.send(Err(error));
        }
    }
}

impl Collecting {
    fn update(&mut self, key: SlotKey, entry: Option<&Entry>) {
        if !self.waiting.contains(&key) {
            return;
        }
        let Some(entry) = entry else {
            // The coordination was added to the report before it left the table.
            self.waiting.remove(&key);
            return;
        };
        let view = entry.machine.view();
        let id = entry.id().to_string();
        let kind = view.outcome.kind;
        let list = match view.state {
            TransactionState::Committed | TransactionState::Aborted
                if entry.progress.awaits_decision() || entry.awaits_last_result() =>
            {
                return;
            }
            TransactionState::Committed => &mut self.report.committed,
            TransactionState::Aborted if view.steps.is_empty() => &mut self.report.aborted,
            TransactionState::Aborted => &mut self.report.compensated,
            // No caller is waiting yet, so wait for the final result.
            _ if self.reply.is_none() => return,
            // A run may take years.
            _ if entry.machine.run().is_some() => &mut self.report.resumed,
            _ if !entry.machine.is_quiet() || entry.progress.is_waiting() => return,
            _ if matches!(kind, OutcomeKind::Committed | OutcomeKind::Aborted) => {
                &mut self.report.resumed
            }
            _ => &mut self.report.in_doubt,
        };
        list.push(id);
        self.waiting.remove(&key);
    }
}

impl RecoveryReport {
    fn extend(&mut self, other: Self) {
        let Self { committed, aborted, resumed, compensated, in_doubt, .. } = other;
        self.committed.extend(committed);
        self.aborted.extend(aborted);
        self.resumed.extend(resumed);
        self.compensated.extend(compensated);
        self.in_doubt.extend(in_doubt);
    }
}
