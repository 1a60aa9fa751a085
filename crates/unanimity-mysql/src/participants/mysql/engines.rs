//! Rejects statements that mention a table whose storage engine does not support XA.
//!
//! `MyISAM`, `Aria` and similar engines do not roll back. Their list is refreshed once a
//! minute. A statement is rejected even if it only reads such a table, or if it writes to a view of
//! one. The writes of triggers and procedures are only reported, by `text::remains`.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use mysql_async::{Conn, Error};

use crate::base::sync::lock;
use crate::participants::sql::AttemptError;
use crate::participants::sql::statement::Statement;

use super::parameters::kinds::Tables;
use super::session::Session;
use super::statement::{may_commit, words};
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
    let answers = text::rows(conn, query).await.map_err(|failure| failure.error)?;
    let tables = answers.iter().filter_map(|row| {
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
pub(crate) struct TablesWithoutXa(Mutex<Option<(Instant, Arc<[Table]>)>>);

impl TablesWithoutXa {
    /// Rejects statements that mention one of these tables.
    pub(crate) async fn check(
        &self,
        session: &mut Session,
        statements: &[Statement<'_>],
    ) -> Result<(), AttemptError> {
        let tables = self.tables(session).await;
        let tables = tables.map_err(|error| AttemptError::Disconnected(text::describe(&error)))?;
        if tables.is_empty() {
            return Ok(());
        }
        for statement in statements {
            let text = session.quoting.normalized(statement.text);
            let reading = Tables::default().reading(&text);
            let names =
                |count| reading.tables.iter().take(count).flat_map(|it| words(it)).collect();
            let all: HashSet<String> = words(&text).collect();
            let count = match words(&text).next().unwrap_or_default().as_str() {
                "insert" | "replace" => 1,
                "update" | "delete" => usize::MAX,
                "with" if all.contains("update") || all.contains("delete") => usize::MAX,
                _ => 0,
            };
            // In a compound statement, any word may be a table.
            let used =
                if reading.is_partial || may_commit(&text) { all } else { names(usize::MAX) };
            let written = names(count);
            let is_meant = |table: &&Table| {
                table.is_among(if table.source.is_some() { &written } else { &used })
            };
            if let Some(table) = tables.iter().find(is_meant) {
                let Table { name, detail: engine, .. } =
                    table.source.map_or(table, |index| &tables[index]);
                let reason = format!(
                    "uses the table '{name}', whose engine {engine} cannot prepare or roll \
                     back transactions; run ALTER TABLE `{name}` ENGINE = InnoDB"
                );
                return Err(AttemptError::Refused(statement.failed(reason)));
            }
        }
        Ok(())
    }

    async fn tables(&self, session: &mut Session) -> Result<Arc<[Table]>, Error> {
        if let Some((since, tables)) = &*lock(&self.0)
            && since.elapsed() < CACHED
        {
            return Ok(tables.clone());
        }
        session.greet().await.map_err(|failure| failure.error)?;
        let conn = &mut session.conn;
        let mut tables = list(conn, LIST).await?;
        if !tables.is_empty() {
            add_views(&mut tables, list(conn, VIEWS).await?);
        }
        let tables: Arc<[Table]> = tables.into();
        *lock(&self.0) = Some((Instant::now(), tables.clone()));
        Ok(tables)
    }
}
