//! Stores notices as rows of `journal_meta`, without using the writer's connection.

use super::super::PostgresJournal;
use super::super::table::get;
use super::rewind::change_notes;
use crate::journal::notices::{NoticeRange, Notices};
use crate::journal::{JournalReply, NoteChange, NoteList};

/// The first condition excludes other keys that a collation may sort into the range.
const READ: &str = "SELECT key, value FROM journal_meta \
     WHERE left(key, 6) = left($1, 6) AND key >= $1 AND key < $2 AND right(key, length($3)) = $3 \
     ORDER BY key DESC LIMIT $4 OFFSET $5";

impl Notices for PostgresJournal {
    fn post_notices(&self, change: NoteChange, reply: JournalReply<()>) {
        self.query(reply, async move |connection, _| change_notes(connection, &change).await);
    }

    fn read_notices(&self, range: NoticeRange, reply: JournalReply<NoteList>) {
        self.query(reply, async move |connection, _| {
            let NoticeRange { from, to, suffix, skip, limit } = &range;
            let (limit, skip) = (i64::from(*limit), i64::from(*skip));
            let rows = connection.query(READ, &[from, to, suffix, &limit, &skip]).await?;
            rows.iter().map(|row| Ok((get(row, 0)?, get(row, 1)?))).collect()
        });
    }
}
