//! Real PostgreSQL servers for tests, each in a temporary folder on a free loopback port.
//!
//! The server refuses to run as root, so root starts it as an unprivileged user. A small watchdog
//! shell supervises each server. When the test process exits for any reason, the shell sees EOF,
//! stops the server and removes the folder. A server of the pool stops when nextest exits instead.
//! Invariant: one shared server per test process, and a fresh database for each test.

use std::collections::HashMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

use super::pool::Lease;
use super::{empty_data, port};

/// The `application_name` of the sessions that `query` keeps.
pub(crate) const OBSERVER: &str = "observer";
const PREPARED_MAX: u32 = 64;
const SETTINGS: &[&str] =
    &["fsync=on", "listen_addresses=127.0.0.1", "shared_buffers=32MB", "max_connections=300"];

/// The watchdog script. "keep <signal>" stops the server and keeps its folder, while EOF stops it
/// and removes the folder.
const WATCH: &str = r#"
folder=$1; shift
"$@" >>"$folder/log" 2>&1 &
pid=$!; exec 2>/dev/null
read -r verb signal
if [ "$verb" = keep ]; then kill "-$signal" $pid; wait $pid; exit 0; fi
kill -QUIT $pid; wait $pid; rm -rf "$folder"
"#;

/// A server.
pub(crate) struct PostgresCluster {
    folder: PathBuf,
    port: u16,
    prepared_max: u32,
    watch: Option<Child>,
    lease: Option<Lease>,
    /// The sessions of `query`, by database.
    sessions: Mutex<HashMap<String, Session>>,
}

impl PostgresCluster {
    /// Returns the server that this process's tests share. It may come from the pool, so tests
    /// must not stop or reconfigure it.
    pub(crate) fn shared() -> &'static Self {
        static SHARED: OnceLock<PostgresCluster> = OnceLock::new();
        SHARED.get_or_init(|| {
            let Some(lease) = Lease::take("pg") else { return Self::start(PREPARED_MAX) };
            let Some(port) = lease.port else {
                let mut cluster = Self::start(PREPARED_MAX);
                // This removes a quarter of the files that each new database copies.
                cluster.run("template1", "VACUUM FULL");
                // Writes the template's catalog cache, which its copies then need not build.
                cluster.run("template1", "SELECT");
                lease.keep(cluster.port, cluster.watch.take().expect("the server runs"));
                cluster.lease = Some(lease);
                return cluster;
            };
            let (folder, lease) = (PathBuf::new(), Some(lease));
            let cluster = Self {
                folder,
                port,
                prepared_max: PREPARED_MAX,
                watch: None,
                lease,
                sessions: Mutex::default(),
            };
            cluster.clear();
            cluster
        })
    }

    /// Removes the sessions, prepared transactions and databases of the previous lessee.
    fn clear(&self) {
        let sessions = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
                        WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()";
        let databases = "SELECT datname, datname IN (SELECT database FROM pg_prepared_xacts) \
                         FROM pg_database WHERE NOT datistemplate";
        while !self.query("postgres", sessions).is_empty() {
            std::thread::sleep(Duration::from_millis(10));
        }
        // A gid may have any encoding, so it is only read in its own database.
        let rollbacks = "SELECT format('ROLLBACK PREPARED %L', gid) FROM pg_prepared_xacts \
                         WHERE database = current_database()";
        for row in self.query("postgres", databases) {
            let [Some(database), Some(has_prepared)] = &row[..] else { panic!("{row:?}") };
            if has_prepared == "t" {
                for rollback in self.run(database, rollbacks).iter().flatten().flatten() {
                    self.run(database, rollback);
                }
            }
            if database != "postgres" {
                self.query("postgres", &format!("DROP DATABASE \"{database}\" WITH (FORCE)"));
            }
        }
    }

    /// Starts a dedicated server.
    pub(crate) fn start(prepared_max: u32) -> Self {
        let folder = empty_data::folder("pg");
        if let Some(user) = unprivileged() {
            let status = Command::new("chown").arg(&user).arg(&folder).status().unwrap();
            assert!(status.success(), "chown to {user} failed");
        }
        let (initdb, data) = (binary("initdb"), folder.join("data"));
        empty_data::put(&initdb, &data, || {
            let made = as_server(&initdb)
                .args(["-A", "trust", "-U", "postgres", "-E", "UTF8", "--locale=C", "--no-sync"])
                .arg("-D")
                .arg(&data)
                .current_dir("/")
                .output()
                .unwrap();
            assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        });
        let port = port::reserve();
        let mut cluster = Self {
            folder,
            port,
            prepared_max,
            watch: None,
            lease: None,
            sessions: Mutex::default(),
        };
        cluster.resume();
        cluster
    }

    /// Stops the server like `pg_ctl stop -m fast`, keeping its data.
    pub(crate) fn stop(&mut self) {
        self.end("INT");
    }

    /// Stops the server without a checkpoint, so that the next start runs crash recovery.
    pub(crate) fn crash(&mut self) {
        self.end("QUIT");
    }

    fn end(&mut self, signal: &str) {
        let mut watch = self.watch.take().expect("the server runs");
        let mut input = watch.stdin.take().expect("the watch has an input");
        writeln!(input, "keep {signal}").unwrap();
        assert!(watch.wait().unwrap().success());
    }

    /// Restarts the server with the same port and data.
    pub(crate) fn resume(&mut self) {
        let mut server = as_server(&binary("postgres"));
        server.arg("-D").arg(self.folder.join("data"));
        for setting in SETTINGS {
            server.args(["-c", setting]);
        }
        server.args(["-c", &format!("max_prepared_transactions={}", self.prepared_max)]);
        server.args(["-c", &format!("port={}", self.port)]);
        server.args(["-c", &format!("unix_socket_directories={}", self.folder.display())]);
        let mut watch = Command::new("sh");
        watch.args(["-c", WATCH, "watch"]).arg(&self.folder);
        watch.arg(server.get_program()).args(server.get_args());
        watch.current_dir("/").stdin(Stdio::piped()).stdout(Stdio::null());
        self.watch = Some(watch.spawn().unwrap());
        self.wait_until_ready();
    }

    fn wait_until_ready(&self) {
        let until = Instant::now() + Duration::from_secs(60);
        let status = self.folder.join("data/postmaster.pid");
        while Instant::now() < until {
            let text = std::fs::read_to_string(&status).unwrap_or_default();
            if text.lines().nth(7).is_some_and(|line| line.trim() == "ready") {
                return;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        let log = std::fs::read_to_string(self.folder.join("log")).unwrap_or_default();
        panic!("the server did not start:\n{log}");
    }

    /// The port that the server listens on.
    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    /// The DSN of a database on this server.
    pub(crate) fn dsn(&self, database: &str) -> String {
        format!("postgresql://postgres@127.0.0.1:{}/{database}", self.port)
    }

    /// Creates a fresh database and returns its name.
    pub(crate) fn create_database(&self) -> String {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let lease = self.lease.as_ref().map_or(0, |lease| lease.number);
        let name = format!("test_{lease}_{}", COUNT.fetch_add(1, Ordering::Relaxed));
        // Copying files needs checkpoints, but in memory it takes less than half as long.
        let has_option = binary("postgres").ancestors().nth(2).is_some_and(|it| version(it) >= 15);
        let is_in_memory = std::env::temp_dir().starts_with("/dev/shm");
        let strategy = if has_option && is_in_memory { "STRATEGY file_copy" } else { "" };
        self.query("postgres", &format!("CREATE DATABASE {name} {strategy}"));
        name
    }

    /// Runs statements in a database, and returns all rows as text.
    pub(crate) fn run(&self, database: &str, text: &str) -> Vec<Vec<Option<String>>> {
        outside_runtimes(|| {
            let session = Session::open(&self.dsn(database));
            let rows = session.run(text);
            session.close();
            rows
        })
    }

    /// Like `run`, but keeps the session, because each costs the server a new process. For
    /// statements that neither block nor change the session.
    pub(crate) fn query(&self, database: &str, text: &str) -> Vec<Vec<Option<String>>> {
        outside_runtimes(|| {
            let kept = self.sessions.lock().unwrap().remove(database).filter(Session::is_alive);
            let dsn = format!("{}?application_name={OBSERVER}", self.dsn(database));
            let session = kept.unwrap_or_else(|| Session::open(&dsn));
            let rows = session.run(text);
            self.sessions.lock().unwrap().insert(database.to_owned(), session);
            rows
        })
    }
}

/// A blocking connection.
struct Session {
    runtime: Runtime,
    client: Client,
    driver: JoinHandle<Result<(), tokio_postgres::Error>>,
}

impl Session {
    fn open(dsn: &str) -> Self {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let (client, connection) = runtime.block_on(tokio_postgres::connect(dsn, NoTls)).unwrap();
        let driver = runtime.spawn(connection);
        Self { runtime, client, driver }
    }

    fn run(&self, text: &str) -> Vec<Vec<Option<String>>> {
        let messages = self.runtime.block_on(self.client.simple_query(text)).unwrap();
        messages.iter().filter_map(row).collect()
    }

    /// Tests terminate sessions and restart servers.
    fn is_alive(&self) -> bool {
        self.runtime.block_on(self.client.simple_query("")).is_ok()
    }

    fn close(self) {
        drop(self.client);
        self.runtime.block_on(self.driver).unwrap().unwrap();
    }
}

/// Uses a separate thread, because the test may already be inside a runtime.
fn outside_runtimes<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| scope.spawn(work).join().unwrap())
}

impl Drop for PostgresCluster {
    fn drop(&mut self) {
        if let Some(mut watch) = self.watch.take() {
            drop(watch.stdin.take());
            let _ = watch.wait();
        }
        let _ = std::fs::remove_dir_all(&self.folder);
    }
}

fn row(answer: &SimpleQueryMessage) -> Option<Vec<Option<String>>> {
    let SimpleQueryMessage::Row(row) = answer else { return None };
    Some((0..row.len()).map(|index| row.get(index).map(str::to_owned)).collect())
}

/// Finds a server program in the folder named by `UNANIMITY_TEST_POSTGRES`, or else in the newest
/// installed version.
fn binary(name: &str) -> PathBuf {
    if let Some(folder) = std::env::var_os("UNANIMITY_TEST_POSTGRES") {
        return Path::new(&folder).join(name);
    }
    let versions = std::fs::read_dir("/usr/lib/postgresql").map(|found| {
        let mut all: Vec<PathBuf> = found.flatten().map(|entry| entry.path()).collect();
        all.sort_by_key(|path| version(path));
        all
    });
    let candidates = versions.unwrap_or_default().into_iter().rev();
    let found = candidates.map(|version| version.join("bin").join(name)).find(|path| path.exists());
    found.unwrap_or_else(|| PathBuf::from(name))
}

fn version(path: &Path) -> u32 {
    path.file_name().and_then(|name| name.to_str()?.parse().ok()).unwrap_or(0)
}

/// The user that root runs a server as, or `None` if this process is not root.
fn unprivileged() -> Option<String> {
    if !rustix::process::geteuid().is_root() {
        return None;
    }
    let users = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
    let has_postgres = users.lines().any(|line| line.starts_with("postgres:"));
    Some(if has_postgres { "postgres" } else { "nobody" }.to_owned())
}

fn as_server(program: &Path) -> Command {
    let Some(user) = unprivileged() else { return Command::new(program) };
    let mut command = Command::new("setpriv");
    command.args([&format!("--reuid={user}"), "--clear-groups"]);
    let group = Command::new("id").args(["-g", &user]).output().unwrap().stdout;
    command.arg(format!("--regid={}", String::from_utf8_lossy(&group).trim()));
    command.arg(program);
    command
}
