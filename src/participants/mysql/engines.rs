//! Rejects statements that mention a table whose storage engine does not support XA.
//!
//! `MyISAM`, `Aria` and similar engines do not roll back, and the server does not report this. The
//! list of such tables is refreshed once a minute. A statement is rejected even if it only reads
//! such a table or uses its name as an alias, or if it writes to a view of one. Writes made by
//! triggers or procedures are not checked.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use mysql_async::{Conn, Error};

use crate::participants::sql::AttemptError;
use crate::participants::sql::statement::{Statement, refused};

use super::placeholders::distinct_tables;
use super::session::Session;
use super::statement::Words;
use super::text::{self, column};

const CACHED: Duration = Duration::from_secs(60);
const LIST: &str = "SELECT t.TABLE_SCHEMA, t.TABLE_NAME, t.ENGINE, t.TABLE_SCHEMA = DATABASE() \
     FROM information_schema.TABLES AS t \
     LEFT JOIN information_schema.ENGINES AS e ON e.ENGINE = t.ENGINE \
     WHERE t.TABLE_TYPE IN ('BASE TABLE', 'SYSTEM VERSIONED') AND (e.XA IS NULL OR e.XA <> 'YES') \
     AND t.TABLE_SCHEMA NOT IN ('information_schema', 'performance_schema', 'mysql', 'sys')";
const VIEWS: &str = "SELECT TABLE_SCHEMA, TABLE_NAME, VIEW_DEFINITION, TABLE_SCHEMA = DATABASE() \
     FROM information_schema.VIEWS WHERE TABLE_SCHEMA NOT IN ('mysql', 'sys')";

struct Table {
    schema: String,
    name: String,
    is_own: bool,
    /// The table's engine, or the view's definition.
    detail: String,
    /// For a view, the index of a table that it selects from.
    source: Option<usize>,
}

impl Table {
    fn is_among(&self, words: &HashSet<String>) -> bool {
        words.contains(&self.name) && (self.is_own || words.contains(&self.schema))
    }
}

async fn list(conn: &mut Conn, query: &str) -> Result<Vec<Table>, Error> {
    let answers = text::run(conn, query).await.map_err(|failure| failure.error)?;
    let tables = answers.iter().flat_map(|answer| &answer.rows).filter_map(|row| {
        Some(Table {
            schema: column(row, 0)?.to_lowercase(),
            name: column(row, 1)?.to_lowercase(),
            detail: column(row, 2).unwrap_or_else(|| "(unknown)".to_owned()),
            is_own: column(row, 3)? == "1",
            source: None,
        })
    });
    Ok(tables.collect())
}

/// Appends the views that select from one of the tables, directly or through other views.
fn add_views(tables: &mut Vec<Table>, mut views: Vec<Table>) {
    let mut index = 0;
    while let Some(table) = tables.get(index) {
        // The server stores a definition with qualified names.
        let name = format!("`{}`.`{}`", table.schema, table.name);
        let source = table.source.or(Some(index));
        let found = views.extract_if(.., |view| view.detail.to_lowercase().contains(&name));
        tables.extend(found.map(|view| Table { source, ..view }));
        index += 1;
    }
}

/// The cached list of tables whose engine does not support XA.
#[derive(Default)]
pub(super) struct TablesWithoutXa(Mutex<Option<(Instant, Arc<[Table]>)>>);

impl TablesWithoutXa {
    /// Rejects statements that mention one of these tables.
    pub(super) async fn check(
        &self,
        session: &mut Session,
        statements: &[Statement<'_>],
    ) -> Result<(), AttemptError> {
        let tables = self.tables(&mut session.conn).await;
        let tables = tables.map_err(|error| AttemptError::Disconnected(text::describe(&error)))?;
        if tables.is_empty() {
            return Ok(());
        }
        for statement in statements {
            let text = session.quoting.normalized(statement.text);
            let words: HashSet<String> = Words(&text).collect();
            let count = match Words(&text).next().unwrap_or_default().as_str() {
                "insert" | "replace" => 1,
                "update" | "delete" => usize::MAX,
                "with" if words.contains("update") || words.contains("delete") => usize::MAX,
                _ => 0,
            };
            let written = distinct_tables(&text).into_iter().take(count).flatten();
            let written = written.map(str::to_lowercase).collect();
            let is_meant = |table: &&Table| {
                table.is_among(if table.source.is_some() { &written } else { &words })
            };
            if let Some(table) = tables.iter().find(is_meant) {
                let Table { name, detail: engine, .. } =
                    table.source.map_or(table, |index| &tables[index]);
                let reason = format!(
                    "uses the table '{name}', whose engine {engine} cannot prepare or roll \
                     back transactions; run ALTER TABLE `{name}` ENGINE = InnoDB"
                );
                return Err(AttemptError::Refused(refused(statement.operation, &reason)));
            }
        }
        Ok(())
    }

    async fn tables(&self, conn: &mut Conn) -> Result<Arc<[Table]>, Error> {
        if let Some((since, tables)) = &*self.cached()
            && since.elapsed() < CACHED
        {
            return Ok(tables.clone());
        }
        let mut tables = list(conn, LIST).await?;
        if !tables.is_empty() {
            add_views(&mut tables, list(conn, VIEWS).await?);
        }
        let tables: Arc<[Table]> = tables.into();
        *self.cached() = Some((Instant::now(), tables.clone()));
        Ok(tables)
    }

    fn cached(&self) -> MutexGuard<'_, Option<(Instant, Arc<[Table]>)>> {
        // Poisoning is harmless, because no holder can leave the cache inconsistent.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
