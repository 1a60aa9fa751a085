//! A common test interface to the native stores of one process, for the step tests.
//!
//! Invariant: a change is expressed in each store's own operations and has the same meaning in all.

use tempfile::TempDir;

use super::files::FileStore;
use super::mariadb_server_test::MariaDbServer;
use super::memory::MemoryStore;
use super::mysql::MySqlStore;
use super::redis::RedisStore;
use super::redis_server_test::RedisServer;
use super::sqlite::SqliteStore;
use super::test_kit::{
    answer, attach, check_exists, commit, delete, map, prepare, put, runtime, statement,
};
use super::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Memory,
    Sqlite,
    Files,
    Redis,
    MySql,
}

impl Kind {
    pub(super) const ALL: [Self; 5] =
        [Self::Memory, Self::Sqlite, Self::Files, Self::Redis, Self::MySql];

    /// Whether the store's operations are SQL statements.
    pub(super) fn is_sql(self) -> bool {
        matches!(self, Self::Sqlite | Self::MySql)
    }

    pub(super) fn is_durable(self) -> bool {
        self != Self::Memory
    }
}

/// What a test operation does to a key.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Change {
    Put(i64),
    Delete,
    /// Fails unless the key has a value.
    Expect,
}

enum Store {
    Memory(MemoryStore),
    Sqlite(SqliteStore),
    Files(FileStore),
    Redis(RedisStore),
    MySql(MySqlStore),
}

/// A store and the location of its data.
pub(super) struct Subject {
    kind: Kind,
    folder: TempDir,
    /// Only used by stores that have a server.
    url: String,
    store: Option<Store>,
}

impl Subject {
    pub(super) fn new(kind: Kind) -> Self {
        // Durability is not tested here, so use a RAM disk if available.
        let memory = std::path::Path::new("/dev/shm");
        let folder = if memory.is_dir() { TempDir::new_in(memory) } else { TempDir::new() };
        let folder = folder.unwrap();
        let url = match kind {
            Kind::Redis => RedisServer::shared().fresh_url(),
            Kind::MySql => {
                let server = MariaDbServer::shared();
                let database = server.create_database();
                // The counter ensures that every update changes the row.
                let text = "CREATE TABLE t (k VARCHAR(9) PRIMARY KEY, v BIGINT, n INT DEFAULT 0)";
                server.run(&database, text);
                server.url(&database)
            }
            _ => String::new(),
        };
        let mut subject = Self { kind, folder, url, store: None };
        subject.reopen();
        if kind == Kind::Sqlite {
            let text = "CREATE TABLE t (k TEXT PRIMARY KEY, v INT)";
            prepare(subject.participant(), "create", vec![statement(text, vec![])]);
            assert_eq!(commit(subject.participant(), "create"), Acknowledgement::Done);
        }
        subject
    }

    pub(super) fn kind(&self) -> Kind {
        self.kind
    }

    /// Converts a number to the store's value representation.
    pub(super) fn stored(&self, number: i64) -> Value {
        match self.kind {
            Kind::Memory | Kind::Sqlite | Kind::MySql => number.into(),
            Kind::Files | Kind::Redis => Value::Text(number.to_string().into()),
        }
    }

    /// Closes the store and opens it again, as the next process would.
    pub(super) fn reopen(&mut self) {
        self.store = None;
        let path = self.folder.path();
        self.store = Some(match self.kind {
            Kind::Memory => Store::Memory(MemoryStore::new("memory")),
            Kind::Sqlite => Store::Sqlite(SqliteStore::new(path.join("data.db"), "sqlite")),
            Kind::Files => Store::Files(FileStore::new(path.join("root"), "files")),
            Kind::Redis => {
                let handle = runtime().handle().clone();
                Store::Redis(RedisStore::new(&self.url, "redis", "", true, handle).unwrap())
            }
            Kind::MySql => {
                let handle = runtime().handle().clone();
                Store::MySql(MySqlStore::new(&self.url, "mysql", 1, 4, handle).unwrap())
            }
        });
        attach(self.participant());
    }

    pub(super) fn participant(&self) -> &dyn Participant {
        match self.store.as_ref().expect("it is open") {
            Store::Memory(store) => store,
            Store::Sqlite(store) => store,
            Store::Files(store) => store,
            Store::Redis(store) => store,
            Store::MySql(store) => store,
        }
    }

    /// Expresses an operation or compensation in the store's format.
    pub(super) fn change(&self, key: &str, change: Change) -> Value {
        match (self.kind, change) {
            (Kind::Sqlite, Change::Put(value)) => {
                let text = "INSERT OR REPLACE INTO t VALUES (?, ?)";
                statement(text, vec![key.into(), value.into()])
            }
            (Kind::MySql, Change::Put(value)) => {
                let text = "INSERT INTO t (k, v) VALUES (?, ?) \
                            ON DUPLICATE KEY UPDATE v = VALUES(v), n = n + 1";
                statement(text, vec![key.into(), value.into()])
            }
            (Kind::Sqlite | Kind::MySql, Change::Delete) => {
                statement("DELETE FROM t WHERE k = ?", vec![key.into()])
            }
            (Kind::Sqlite | Kind::MySql, Change::Expect) => {
                let text = "SELECT 1 AS one FROM t WHERE k = ?";
                let Value::Map(mut entries) = statement(text, vec![key.into()]) else {
                    unreachable!("a statement is a map")
                };
                entries.push(("expect_rows".into(), 1.into()));
                Value::Map(entries)
            }
            (_, Change::Put(value)) => put(key, self.stored(value)),
            (_, Change::Delete) => delete(key),
            (_, Change::Expect) => check_exists(key, true),
        }
    }

    /// The expected result of a change, depending on whether the key existed.
    pub(super) fn result(&self, change: Change, existed: bool) -> Value {
        if !self.kind.is_sql() {
            return map(&[("existed", Value::Bool(existed))]);
        }
        let affected = match change {
            // MySQL counts an existing row twice.
            Change::Put(_) if self.kind == Kind::MySql => 1 + i64::from(existed),
            Change::Put(_) => 1,
            Change::Delete | Change::Expect => i64::from(existed),
        };
        let mut entries = vec![("rows_affected", affected.into())];
        if change == Change::Expect {
            entries.push(("rows", Value::List(vec![map(&[("one", 1.into())])])));
        }
        map(&entries)
    }

    /// The committed value of a key.
    pub(super) fn get(&self, key: &str) -> Option<i64> {
        match self.store.as_ref().expect("it is open") {
            Store::Memory(store) => {
                let value = answer(|reply| store.get(key.to_owned(), reply)).unwrap();
                value.map(|value| value.as_int().expect("a number was put"))
            }
            Store::Files(store) => {
                number_of(answer(|reply| store.get(key.to_owned(), reply)).unwrap())
            }
            Store::Redis(store) => {
                number_of(answer(|reply| store.get(key.to_owned(), reply)).unwrap())
            }
            Store::Sqlite(store) => {
                first(answer(|reply| store.fetch(SELECT.to_owned(), vec![key.into()], reply)))
            }
            Store::MySql(store) => {
                first(answer(|reply| store.fetch(SELECT.to_owned(), vec![key.into()], reply)))
            }
        }
    }
}

const SELECT: &str = "SELECT v FROM t WHERE k = ?";

fn first(rows: Result<Rows, ParticipantError>) -> Option<i64> {
    rows.unwrap().rows.first().map(|row| row[0].as_int().expect("a number was put"))
}

fn number_of(value: Option<Value>) -> Option<i64> {
    let Value::Bytes(bytes) = value? else { panic!("a file or a string of Redis has bytes") };
    Some(String::from_utf8(bytes).unwrap().parse().unwrap())
}
