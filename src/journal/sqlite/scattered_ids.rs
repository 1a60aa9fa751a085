//! Keeps the tables fast when ids do not arrive in order, as with `uuid4()`.
//!
//! Such an id changes a separate page in each B-tree that is ordered by id. Once that makes
//! callers wait, the journal is upgraded to a schema with one such tree, and large batches share
//! its pages. Invariant: the schema is upgraded only while no process of an older release has the
//! journal open.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::operation_table;
use super::table_writer::{Tables, Task};
use super::writer::Writer;
use crate::model::ids::InstanceId;

/// How long to wait before the next attempt, if the upgrade was not possible.
const UPGRADE_INTERVAL: Duration = Duration::from_secs(10);

impl Writer {
    /// The maximum records and bytes of the next batch for the tables.
    pub(super) fn batch_limits(&self) -> (usize, usize) {
        let options = &self.options;
        let usual = (options.projection_chunk, options.projection_chunk_bytes);
        // Leave room in the backlog for the records that arrive while the batch is written.
        let large = (options.projection_due / 3, options.projection_due_bytes / 2);
        // In the earlier schema, a large batch would hold the write lock for many seconds.
        if self.is_overdue() && self.view.has_scattered_ids() && self.has_operations_view() {
            return (usual.0.max(large.0), usual.1.max(large.1));
        }
        usual
    }

    /// Upgrades the schema if scattered ids have filled the backlog.
    pub(super) fn upgrade_if_overloaded(&mut self) {
        let is_overloaded = self.view.backlog() > self.options.projection_backlog_max
            && self.log.is_some()
            && self.maintenance.error.is_none()
            && self.upgrade_tried_at.is_none_or(|at| at.elapsed() >= UPGRADE_INTERVAL);
        if !is_overloaded || !self.view.has_scattered_ids() || self.has_operations_view() {
            return;
        }
        self.upgrade_tried_at = Some(Instant::now());
        let (instances, path) = (Arc::clone(&self.instances), self.path.clone());
        let upgrade = move |tables: &mut Tables| {
            // If the processes cannot be listed, one of them may be older.
            let is_listed = instances.others_alive().is_ok();
            if !is_listed || instances.alive().iter().any(InstanceId::is_before_rosters) {
                return;
            }
            match tables.attempt(|tables| operation_table::convert(tables.connection_mut())) {
                Ok(false) => {}
                Ok(true) => tracing::warn!(
                    journal = path,
                    "upgraded the journal to schema version 7, because unordered ids overloaded \
                     its tables; earlier releases cannot open it until you follow the downgrade \
                     steps in the upgrade guide"
                ),
                Err(error) => tracing::warn!(
                    error = %error.at(&path),
                    "could not upgrade the journal's tables for unordered ids; will retry"
                ),
            }
        };
        self.tables.submit(Task::Change(Box::new(upgrade)), &self.queue);
    }

    fn has_operations_view(&self) -> bool {
        // If the tables cannot be read, the next batch fails and reports why.
        self.tables.reading().is_some_and(|it| operation_table::is_view(it).unwrap_or(false))
    }
}
