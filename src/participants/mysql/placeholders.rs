//! Finds the column that each placeholder of a statement is written to or compared with.
//!
//! The server does not report these columns, but we need them for two reasons: a `timestamp` column
//! interprets strings in the session's time zone, and only a JSON column can hold a list. We
//! therefore query the columns of the tables that the statement mentions, and infer the target from
//! the statement text. It is the column at the same position in a list, or otherwise the
//! nearest one in its expression. Nothing is cached, so tables may be altered.

use std::collections::HashMap;
use std::sync::Arc;

use mysql_async::consts::{ColumnFlags, ColumnType};
use mysql_async::prelude::Queryable as _;
use mysql_async::{Column, Conn, Error};

use super::statement::{Token, Words};
use super::text::code;
use super::values::BINARY;

/// The error codes for a name that is not a readable table. It may be a column, as in `EXTRACT(DAY
/// FROM at)`, or be defined by the statement, as in a WITH clause.
const NOT_READABLE: [u16; 7] = [1044, 1049, 1102, 1103, 1142, 1143, 1146];
/// The units of time, which may also be the names of columns.
const UNITS: [&str; 9] =
    ["day", "hour", "microsecond", "minute", "month", "quarter", "second", "week", "year"];
/// The words and symbols after which an operand begins.
const BEFORE_OPERAND: [&str; 11] =
    [".", "(", ",", "and", "having", "not", "on", "or", "set", "when", "where"];

/// The column that a value is written to or compared with.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Target {
    Timestamp,
    Json,
    /// A column for dates or times without a zone.
    Datetime,
    /// A numeric column, or no column. A datetime is then meant for another part of the statement.
    Number,
    /// A column of another type.
    Other,
    /// The column cannot be inferred from the statement.
    Unclear,
}

impl Target {
    pub(super) fn of(column: &Column) -> Self {
        let is_text = column.character_set() != BINARY;
        match column.column_type() {
            ColumnType::MYSQL_TYPE_TIMESTAMP | ColumnType::MYSQL_TYPE_TIMESTAMP2 => Self::Timestamp,
            ColumnType::MYSQL_TYPE_DATETIME | ColumnType::MYSQL_TYPE_DATE => Self::Datetime,
            kind if kind.is_numeric_type() => Self::Number,
            ColumnType::MYSQL_TYPE_JSON => Self::Json,
            // MariaDB stores JSON as text with a binary collation.
            ColumnType::MYSQL_TYPE_BLOB | ColumnType::MYSQL_TYPE_LONG_BLOB
                if is_text && column.flags().contains(ColumnFlags::BINARY_FLAG) =>
            {
                Self::Json
            }
            _ => Self::Other,
        }
    }
}

/// The columns of the tables that a statement mentions.
#[derive(Default)]
struct Columns {
    /// The columns of the first table, in order.
    first: Vec<Target>,
    by_name: HashMap<String, Target>,
    tables: Vec<String>,
}

impl Columns {
    fn add(&mut self, table: &str, columns: impl Iterator<Item = (String, Target)>) {
        let is_first = self.tables.is_empty();
        self.tables.push(table.to_lowercase());
        for (name, target) in columns {
            if is_first {
                self.first.push(target);
            }
            let known = self.by_name.entry(name.to_lowercase()).or_insert(target);
            if *known != target {
                *known = Target::Unclear;
            }
        }
    }

    fn get(&self, name: &str) -> Option<Target> {
        self.by_name.get(name).copied().or(match name {
            "now" | "current_timestamp" | "localtime" | "localtimestamp" | "sysdate"
            | "from_unixtime" | "current_date" | "system_time" => Some(Target::Timestamp),
            "utc_timestamp" => Some(Target::Datetime),
            _ => None,
        })
    }
}

/// Returns the offsets of a statement's placeholders.
pub(super) fn positions(statement: &str) -> Vec<usize> {
    let mut words = Words(statement);
    let mut positions = Vec::new();
    while let Some(token) = words.token() {
        if token == Token::Symbol('?') {
            positions.push(statement.len() - words.0.len() - 1);
        }
    }
    positions
}

/// Counts the placeholders in a statement.
pub(super) fn count(statement: &str) -> usize {
    positions(statement).len()
}

/// Returns the target of each placeholder.
pub(super) async fn read(conn: &mut Conn, statement: &str) -> Result<Vec<Target>, Error> {
    let mut columns = Columns::default();
    for table in distinct_tables(statement) {
        let found = match columns_of(conn, &quoted(&table)).await {
            Err(error) if is_not_readable(&error) => continue,
            found => found?,
        };
        let found = found.iter().map(|column| (column.name_str().into_owned(), Target::of(column)));
        columns.add(table.last().copied().unwrap_or_default(), found);
    }
    let reader = Reader::read(statement, &columns);
    let others = reader.target_of_others();
    let targets = reader.targets.into_iter();
    Ok(targets.map(|it| if it == Target::Number { others } else { it }).collect())
}

pub(super) fn is_not_readable(error: &Error) -> bool {
    code(error).is_some_and(|code| NOT_READABLE.contains(&code))
}

/// Returns the columns of a table. The name must already be quoted.
pub(super) async fn columns_of(conn: &mut Conn, table: &str) -> Result<Arc<[Column]>, Error> {
    let answer = conn.query_iter(format!("SELECT * FROM {table} LIMIT 0")).await?;
    let columns = answer.columns().unwrap_or_default();
    answer.drop_result().await?;
    Ok(columns)
}

/// Quotes a table name, including its schema, for use in a statement.
pub(super) fn quoted(table: &[&str]) -> String {
    let parts: Vec<_> = table.iter().map(|part| format!("`{}`", part.replace('`', "``"))).collect();
    parts.join(".")
}

/// Returns the tables that a statement mentions, without duplicates.
pub(super) fn distinct_tables(statement: &str) -> Vec<Vec<&str>> {
    let mut distinct = Vec::new();
    for table in tables(statement) {
        if !distinct.contains(&table) {
            distinct.push(table);
        }
    }
    distinct
}

/// Returns the tables that a statement mentions, with their schemas.
fn tables(statement: &str) -> Vec<Vec<&str>> {
    let mut words = Words(statement);
    let mut tables: Vec<Vec<&str>> = Vec::new();
    let (mut before, mut is_first) = (String::new(), true);
    // Whether a table name comes next, whether one follows a comma, and whether one follows a dot.
    let (mut is_next, mut is_list, mut is_open) = (false, false, false);
    while let Some(token) = words.token() {
        let Token::Word(name) = token else {
            match token {
                Token::Symbol('.') if is_open => is_next = true,
                Token::Symbol(',') => (is_next, is_open) = (is_list, false),
                _ => (is_next, is_list, is_open) = (false, false, false),
            }
            continue;
        };
        let word = name.to_lowercase();
        match word.as_str() {
            "insert" | "replace" if is_first => is_next = true,
            "update" if matches!(before.as_str(), "key" | "for") => {}
            "update" | "into" | "from" | "join" => (is_next, is_open) = (true, false),
            "ignore" | "low_priority" | "high_priority" | "delayed" | "quick" if is_next => {}
            _ if is_next => {
                match tables.last_mut().filter(|_| is_open) {
                    Some(table) => table.push(name),
                    None => tables.push(vec![name]),
                }
                (is_next, is_list, is_open) = (false, true, true);
            }
            "set" | "where" | "on" | "using" | "values" | "value" | "select" | "order"
            | "group" | "limit" => (is_list, is_open) = (false, false),
            _ => is_open = false,
        }
        (before, is_first) = (word, false);
    }
    tables
}

/// Keywords that can precede a parenthesized list of values. Any other word there is a function.
const BEFORE_VALUES: [&str; 17] = [
    "", "all", "and", "any", "by", "else", "having", "in", "not", "on", "or", "row", "select",
    "then", "value", "values", "where",
];

fn is_comparison(token: Token<'_>) -> bool {
    match token {
        Token::Symbol(symbol) => matches!(symbol, '<' | '>' | '=' | '!'),
        Token::Word(word) => ["between", "in"].iter().any(|it| word.eq_ignore_ascii_case(it)),
    }
}

/// The state for one pair of parentheses, or for the top level.
#[derive(Default)]
struct Frame {
    /// The function whose arguments the parentheses enclose.
    function: String,
    /// The last column mentioned before the parentheses.
    before: Option<Target>,
    /// The targets of the values, by position.
    row: Vec<Target>,
    item: usize,
    /// The columns mentioned inside the parentheses, by position.
    named: Vec<Target>,
}

/// Whether a BETWEEN still lacks its AND, and an INTERVAL its unit.
#[derive(Default)]
struct Lacks {
    and: bool,
    unit: bool,
}

/// Scans a statement from start to end.
struct Reader<'c> {
    columns: &'c Columns,
    is_insert: bool,
    /// Whether ON DUPLICATE KEY has been read, after which `VALUES` is a function.
    is_upsert: bool,
    frames: Vec<Frame>,
    /// The most recently mentioned column.
    last: Option<Target>,
    /// The targets of the values in the next parentheses.
    row: Vec<Target>,
    /// The last column mentioned before each open CASE.
    cases: Vec<Option<Target>>,
    targets: Vec<Target>,
    /// Placeholders that are compared with the next column to be mentioned.
    ahead: Vec<usize>,
    lacks: Lacks,
    /// The names that the statement gives to columns and expressions.
    aliases: HashMap<String, Target>,
    /// The columns that an INSERT writes, and the targets of all columns that are used.
    inserted: Vec<Target>,
    used: Vec<Target>,
    /// Whether a parenthesis has been closed since `last` was set.
    is_distant: bool,
    /// The placeholders whose last column is distant, and may not be the one that is meant.
    doubtful: Vec<usize>,
}

impl<'c> Reader<'c> {
    fn read(statement: &str, columns: &'c Columns) -> Self {
        let first = Words(statement).next().unwrap_or_default();
        let mut reader = Self {
            columns,
            is_insert: matches!(first.as_str(), "insert" | "replace"),
            is_upsert: false,
            frames: vec![Frame::default()],
            last: None,
            row: Vec::new(),
            cases: Vec::new(),
            targets: Vec::new(),
            ahead: Vec::new(),
            lacks: Lacks::default(),
            aliases: HashMap::new(),
            inserted: Vec::new(),
            used: Vec::new(),
            is_distant: false,
            doubtful: Vec::new(),
        };
        let (mut words, mut before) = (Words(statement), String::new());
        let (mut is_placeholder, mut previous) = (false, String::new());
        while let Some(token) = words.token() {
            let word = match token {
                Token::Word(word) => word.to_lowercase(),
                Token::Symbol(_) => String::new(),
            };
            if is_placeholder && is_comparison(token) {
                reader.ahead.push(reader.targets.len() - 1);
            } else if is_placeholder && word == "is" {
                // Any value will do for `? IS NULL`.
                reader.targets.last_mut().into_iter().for_each(|it| *it = Target::Other);
                reader.ahead.clear();
            }
            is_placeholder = token == Token::Symbol('?');
            match token {
                Token::Word(_) => {
                    reader.word(&previous, &word);
                    reader.other_name(&previous, &word, Words(words.0).token());
                }
                Token::Symbol('(') => reader.open(&before),
                Token::Symbol(',') => reader.comma(),
                Token::Symbol(')') => reader.close(),
                Token::Symbol('?') => reader.placeholder(),
                Token::Symbol(_) => {}
            }
            previous = if let Token::Symbol(it) = token { it.to_string() } else { word.clone() };
            before = word;
        }
        if reader.used.contains(&Target::Timestamp) {
            for index in std::mem::take(&mut reader.doubtful) {
                reader.targets[index] = Target::Unclear;
            }
        }
        reader
    }

    /// The target of a datetime that is not next to a column, judging by all that are used.
    fn target_of_others(&self) -> Target {
        let has = |target| self.used.contains(&target);
        match (has(Target::Timestamp), has(Target::Datetime)) {
            (true, true) => Target::Unclear,
            (true, false) => Target::Timestamp,
            (false, _) => Target::Other,
        }
    }

    fn target_of(&self, name: &str) -> Option<Target> {
        self.columns.get(name).or_else(|| self.aliases.get(name).copied())
    }

    /// Handles a word that is not a known column: it may define an alias, or be a column that
    /// `SELECT *` does not show.
    fn other_name(&mut self, previous: &str, word: &str, next: Option<Token<'_>>) {
        let is_name = !matches!(word, "not" | "end") && !word.starts_with(char::is_numeric);
        let Some(next) = next.filter(|_| is_name && self.target_of(word).is_none()) else { return };
        let is_last = matches!(next, Token::Symbol(','))
            || matches!(next, Token::Word(it) if it.eq_ignore_ascii_case("from"));
        let follows_value = matches!(previous, "as" | ")") || self.target_of(previous).is_some();
        if is_last && follows_value {
            self.aliases.extend(self.last.map(|target| (word.to_owned(), target)));
        } else if is_comparison(next) && BEFORE_OPERAND.contains(&previous) {
            self.last = Some(Target::Unclear);
        }
    }

    /// Begins an expression that has nothing to do with the columns before it.
    fn separate(&mut self) {
        self.last = None;
        self.ahead.clear();
    }

    fn is_unit(&self, previous: &str, word: &str) -> bool {
        let function = self.frames.last().map_or("", |it| it.function.as_str());
        let takes_unit = matches!(function, "extract" | "timestampadd" | "timestampdiff");
        UNITS.contains(&word) && (self.lacks.unit || takes_unit && previous == "(")
    }

    fn word(&mut self, previous: &str, word: &str) {
        let is_outside = self.frames.len() == 1;
        let is_operand = BEFORE_OPERAND.contains(&previous)
            || matches!(previous, "<" | ">" | "=" | "else" | "then");
        match word {
            _ if self.is_unit(previous, word) => self.lacks.unit = false,
            "interval" => self.lacks.unit = true,
            "between" => self.lacks.and = true,
            "and" if self.lacks.and => self.lacks.and = false,
            "as" => self.ahead.clear(),
            "case" => self.cases.push(self.last),
            "then" | "else" => self.last = self.cases.last().copied().unwrap_or(self.last),
            "end" if !self.cases.is_empty() && !is_operand => {
                self.last = self.cases.pop().flatten();
            }
            "and" | "or" | "having" => {
                self.row.clear();
                self.separate();
            }
            "duplicate" => self.is_upsert = true,
            "values" | "value" | "select" if self.is_insert && is_outside && !self.is_upsert => {
                if self.inserted.is_empty() {
                    let listed = if self.row.is_empty() { &self.columns.first } else { &self.row };
                    self.inserted.clone_from(listed);
                    self.used.extend(listed);
                }
                self.row.clone_from(&self.inserted);
                self.is_distant = false;
                if word == "select" {
                    self.last = self.row.first().copied();
                    self.frames[0].row = std::mem::take(&mut self.row);
                    self.frames[0].item = 0;
                }
            }
            "from" | "where" | "on" | "by" if is_outside => {
                self.frames[0].row.clear();
                self.separate();
            }
            _ => {
                let Some(target) = self.target_of(word) else { return };
                let is_clock =
                    !self.columns.by_name.contains_key(word) && !self.aliases.contains_key(word);
                let has_time = matches!(self.last, Some(Target::Timestamp | Target::Datetime));
                if is_clock && has_time && word != "system_time" {
                    return;
                }
                (self.last, self.is_distant) = (Some(target), false);
                self.used.push(target);
                self.row.clear();
                for index in self.ahead.extract_if(.., |_| target != Target::Number) {
                    self.doubtful.retain(|it| *it != index);
                    self.targets[index] = target;
                }
                if let Some(frame) = self.frames.last_mut() {
                    frame.named.truncate(frame.item);
                    frame.named.push(target);
                }
            }
        }
    }

    fn open(&mut self, word: &str) {
        let is_list =
            BEFORE_VALUES.contains(&word) || self.columns.tables.iter().any(|table| table == word);
        let mut frame = Frame { before: self.last, ..Frame::default() };
        if is_list {
            frame.row.clone_from(&self.row);
            self.last = frame.row.first().copied().or(self.last);
            self.is_distant &= frame.row.is_empty();
        } else {
            word.clone_into(&mut frame.function);
        }
        self.frames.push(frame);
    }

    fn comma(&mut self) {
        let Some(frame) = self.frames.last_mut() else { return };
        frame.item += 1;
        if !frame.row.is_empty() {
            (self.last, self.is_distant) = (frame.row.get(frame.item).copied(), false);
        } else if frame.function == "if" {
            self.last = frame.before;
        } else if self.frames.len() == 1 {
            self.separate();
        }
    }

    fn close(&mut self) {
        if self.frames.len() == 1 {
            return;
        }
        let Some(frame) = self.frames.pop() else { return };
        self.is_distant = true;
        if frame.function.is_empty() {
            self.ahead.clear();
            let is_named = frame.row.is_empty() && frame.named.len() == frame.item + 1;
            self.row = if is_named { frame.named } else { frame.row };
        }
    }

    fn placeholder(&mut self) {
        let is_in = |function: &str| self.frames.iter().any(|frame| frame.function == function);
        let target = if is_in("convert_tz") {
            Target::Other
        } else if is_in("unix_timestamp") {
            Target::Timestamp
        } else {
            if self.is_distant && self.last == Some(Target::Other) {
                self.doubtful.push(self.targets.len());
            } else if self.last.is_none() {
                self.ahead.push(self.targets.len());
            }
            let is_unknown = self.is_insert && self.inserted.is_empty();
            self.last.unwrap_or(if is_unknown { Target::Unclear } else { Target::Number })
        };
        self.targets.push(target);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `t` has the columns `id`, `ts`, `d` and `j`, and `u` has `at` and `d`.
    fn targets(statement: &str) -> String {
        let mut columns = Columns::default();
        let known = [
            ("id", Target::Number),
            ("ts", Target::Timestamp),
            ("d", Target::Datetime),
            ("j", Target::Json),
        ];
        columns.add("t", known.into_iter().map(|(name, target)| (name.to_owned(), target)));
        let known = [("at", Target::Timestamp), ("d", Target::Timestamp)];
        if statement.contains(" u ") {
            columns.add("u", known.into_iter().map(|(name, target)| (name.to_owned(), target)));
        }
        let letter = |target| match target {
            Target::Timestamp => 't',
            Target::Json => 'j',
            Target::Datetime | Target::Number | Target::Other => '-',
            Target::Unclear => '?',
        };
        Reader::read(statement, &columns).targets.into_iter().map(letter).collect()
    }

    #[test]
    fn each_placeholder_finds_its_column() {
        for (statement, expected) in [
            ("INSERT INTO t VALUES (?, ?, ?, ?)", "-t-j"),
            ("INSERT INTO t VALUES (?, ?, NOW(), ?), (?, ?, ?, ?)", "-tj-t-j"),
            ("insert into `t` (`d`, `ts`) values (COALESCE(?, 1), ?)", "-t"),
            ("INSERT INTO t (ts, d) SELECT ?, ? FROM t WHERE ts > ?", "t-t"),
            ("INSERT INTO t SET d = ?, ts = ?", "-t"),
            ("REPLACE t (ts) VALUES (?) ON DUPLICATE KEY UPDATE d = ?, ts = ?", "t-t"),
            ("UPDATE t SET ts = ?, d = ? WHERE ts BETWEEN ? AND ? AND id = ?", "t-tt-"),
            ("UPDATE t SET ts = CASE id WHEN ? THEN ? ELSE ? END, d = ?", "-tt-"),
            ("UPDATE t SET ts = IF(id = ?, ?, ts), d = COALESCE(d, ?)", "-t-"),
            ("SELECT * FROM t WHERE ? < ts AND d IN (?, ?) AND (ts, id) > (?, ?)", "t--t-"),
            ("SELECT * FROM t WHERE (ts, id) IN ((?, ?), (?, ?)) AND id IN (?, ?)", "t-t---"),
            ("SELECT ? FROM t WHERE TIMESTAMPDIFF(SECOND, ts, ?) > ? OR ? > NOW()", "-ttt"),
            (
                "UPDATE t SET ts = CONVERT_TZ(?, '+00:00', @@time_zone), id = UNIX_TIMESTAMP(?)",
                "-t",
            ),
            ("UPDATE t JOIN u SET ts = ?, d = ?, at = ?", "t?t"),
            ("SELECT id FROM (SELECT ts AS a, d b, id FROM t) x WHERE a = ? AND x.b = ?", "t-"),
            ("SELECT MAX(ts) latest FROM t GROUP BY id HAVING latest > ?", "t"),
            ("UPDATE t SET hidden = ?, d = ? WHERE 1 = 1 AND ts NOT IN (?)", "?-t"),
            ("DELETE FROM t WHERE j = 1 AND DATE_SUB(?, INTERVAL id HOUR) > ts OR ? IS NULL", "t-"),
            ("SELECT d, TIMESTAMPDIFF(HOUR, ?, ts) FROM t WHERE d BETWEEN NOW() AND ?", "t-"),
            ("SELECT id FROM t FOR SYSTEM_TIME AS OF TIMESTAMP ?", "t"),
        ] {
            assert_eq!(targets(statement), expected, "{statement}");
        }
    }

    #[test]
    fn tables_are_found_and_other_names_are_not() {
        for (statement, expected) in [
            ("INSERT INTO t (a, b) VALUES (?, ?) ON DUPLICATE KEY UPDATE a = ?", "t"),
            ("insert ignore `My t` set a = ?, b = ?", "My t"),
            ("UPDATE shop.orders AS o, t SET a = ?, b = 1", "shop.orders t"),
            ("DELETE FROM t WHERE a IN (SELECT b FROM u ORDER BY c, d) LIMIT 1", "t u"),
            ("SELECT a, b FROM t JOIN u ON t.a = u.b FOR UPDATE", "t u"),
        ] {
            let found: Vec<_> = tables(statement).iter().map(|table| table.join(".")).collect();
            assert_eq!(found.join(" "), expected, "{statement}");
        }
    }
}
