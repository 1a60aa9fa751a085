//! Keeps the tables fast when ids do not arrive in order, as with `uuid4()`.
//!
//! Such an id changes a separate page in each B-tree that is ordered by id. An operator can
//! upgrade the journal to a schema with one such tree, whose pages large batches share. That is
//! never automatic, because it makes some queries of users slower.

use std::ffi::OsStr;

use super::operation_table;
use super::table_writer::Tables;
use crate::db::sqlite::{self as database, Location};
use crate::journal::sqlite::writer::Writer;
use crate::journal::sqlite::{JournalOptions, ResolvedLocation, SqliteJournal};
use crate::journal::{Journal as _, JournalError};

/// Replaces the table of operations with a view. Services may be running. Blocks.
pub fn make_operations_view(location: &OsStr) -> Result<(), JournalError> {
    let ResolvedLocation { location, path, .. } = ResolvedLocation::of(location)?;
    let Location::File(file) = &location else {
        return Err(JournalError::open(&path, "it is not a file"));
    };
    let options = JournalOptions::default();
    // An older release would take the view for a table, so migrate first.
    SqliteJournal::open(file, options.clone())?.close();
    let connection = database::open_writer(&location, &options.open_options())?;
    let mut tables = Tables::new(connection, &location, &options);
    let converted = operation_table::convert(&mut tables.connection);
    converted.and_then(|_| tables.sync()).map_err(|error| error.at(&path))
}

impl Writer {
    /// The maximum records and bytes of the next batch for the tables.
    pub(crate) fn batch_limits(&self) -> (usize, usize) {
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

    /// Recommends the upgrade once, if scattered ids have filled the backlog.
    pub(crate) fn warn_if_overloaded(&mut self) {
        let is_overloaded = self.view.backlog() > self.options.projection_backlog_max
            && self.log.is_some()
            && self.maintenance.error.is_none()
            && !self.has_warned_of_ids;
        if is_overloaded && self.view.has_scattered_ids() && !self.has_operations_view() {
            self.has_warned_of_ids = true;
            tracing::warn!(
                journal = self.path,
                "unordered ids are overloading the journal's tables, which delays requests; use \
                 ascending ids, or run `unanimity migrate --operations-view`"
            );
        }
    }

    fn has_operations_view(&self) -> bool {
        // If the tables cannot be read, the next batch fails and reports why.
        self.tables.reading().is_some_and(|it| operation_table::is_view(it).unwrap_or(false))
    }
}
