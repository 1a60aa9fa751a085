//! Passes logs, traces, metrics and the inputs of alerts to Python.

pub(super) mod alert_inputs;
pub(super) mod collector;
pub(super) mod logging;
pub(super) mod metric_values;
pub(super) mod pictures;
pub(super) mod traces;
pub(super) mod waits;
