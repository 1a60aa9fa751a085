//! Real MariaDB servers for tests, each in a temporary folder on a free loopback port.
//!
//! Uses Debian's `mariadb-server` package, without its service. The server should not run as root,
//! so root starts it as an unprivileged user. A small watchdog shell supervises each server. When
//! the test process exits for any reason, the shell sees EOF, kills the server and removes the
//! folder. A server of the pool stops when nextest exits instead. Invariant: one shared server per
//! test process, and a fresh database for each test.

use std::io::Write;

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Opts, Row, Value};
use tokio::runtime::Builder;

use super::pool::Lease;
use super::{empty_data, port};

/// The watchdog script. "keep" stops the server and keeps its folder, while EOF also removes it.
const WATCH: &str = r#"
folder=$1; shift
"$@" >>"$folder/log" 2>&1 &
pid=$!; exec 2>/dev/null
read -r verb signal
if [ "$verb" = keep ]; then kill "-$signal" $pid; wait $pid; exit 0; fi
kill -KILL $pid; wait $pid; rm -rf "$folder"
"#;
/// Creates a user with all privileges from any host.
const USER: &str = "CREATE USER IF NOT EXISTS 'app'@'%' IDENTIFIED BY 'secret';\n\
                    GRANT ALL ON *.* TO 'app'@'%' WITH GRANT OPTION;\n";
/// Much of a server's start is the initialization of these buffers.
const SMALL: &[&str] = &[
    "--innodb-buffer-pool-size=32M",
    "--innodb-log-buffer-size=2M",
    "--aria-pagecache-buffer-size=4M",
    "--key-buffer-size=1M",
];

/// A server.
pub(crate) struct MariaDbServer {
    folder: PathBuf,
    port: u16,
    options: Vec<String>,
    watch: Option<Child>,
    lease: Option<Lease>,
}

impl MariaDbServer {
    /// Returns the server that this process's tests share. It may come from the pool, so tests
    /// must not stop or reconfigure it.
    #[allow(dead_code, reason = "not every test target shares one")]
    pub(crate) fn shared() -> &'static Self {
        static SHARED: OnceLock<MariaDbServer> = OnceLock::new();
        SHARED.get_or_init(|| {
            let Some(lease) = Lease::take("mariadb") else { return Self::start(&[]) };
            let Some(port) = lease.port else {
                let mut server = Self::start(&[]);
                lease.keep(server.port, server.watch.take().expect("the server runs"));
                server.lease = Some(lease);
                return server;
            };
            let (folder, lease) = (PathBuf::new(), Some(lease));
            let server = Self { folder, port, options: Vec::new(), watch: None, lease };
            server.clear();
            server
        })
    }

    /// Rolls back what the previous lessee has left prepared. Its databases are small, and stay.
    fn clear(&self) {
        let until = Instant::now() + Duration::from_secs(60);
        while let Some(row) = self.run("mysql", "XA RECOVER FORMAT = 'SQL'").pop() {
            let xid = row[3].as_ref().expect("a transaction has an id");
            // This fails until the server has noticed the end of the transaction's connection.
            let result = self.try_run("mysql", &format!("XA ROLLBACK {xid}"));
            assert!(Instant::now() < until, "{xid} stays prepared: {result:?}");
        }
    }

    /// Starts a dedicated server with these extra options, and waits until it is ready.
    pub(crate) fn start(options: &[&str]) -> Self {
        let folder = empty_data::folder("mariadb");
        std::fs::write(folder.join("user.sql"), USER).unwrap();
        std::fs::create_dir(folder.join("tmp")).unwrap();
        if let Some(user) = unprivileged() {
            let status = Command::new("chown").arg("-R").arg(&user).arg(&folder).status().unwrap();
            assert!(status.success(), "chown to {user} failed");
        }
        empty_data::put(&program("mariadbd"), &folder.join("data"), || install(&folder));
        let port = port::reserve();
        let options = options.iter().map(|option| (*option).to_owned()).collect();
        let mut server = Self { folder, port, options, watch: None, lease: None };
        server.resume();
        server
    }

    /// Stops the server gracefully, keeping its data.
    #[allow(dead_code, reason = "not every test target stops one")]
    pub(crate) fn stop(&mut self) {
        self.end("TERM");
    }

    /// Kills the server, keeping its data.
    #[allow(dead_code, reason = "not every test target kills one")]
    pub(crate) fn kill(&mut self) {
        self.end("KILL");
    }

    fn end(&mut self, signal: &str) {
        let mut watch = self.watch.take().expect("the server runs");
        let mut input = watch.stdin.take().expect("the watch has an input");
        writeln!(input, "keep {signal}").unwrap();
        assert!(watch.wait().unwrap().success());
    }

    /// Starts the server with its port and data, and waits until it responds.
    pub(crate) fn resume(&mut self) {
        let mut server = as_server("mariadbd");
        let path = |name: &str| self.folder.join(name).display().to_string();
        server.args(["--no-defaults", "--bind-address=127.0.0.1", "--skip-name-resolve"]);
        server.args(SMALL).arg("--max-connections=300");
        server.arg(format!("--datadir={}", path("data")));
        server.arg(format!("--socket={}", path("socket")));
        server.arg(format!("--tmpdir={}", path("tmp")));
        server.arg(format!("--pid-file={}", path("pid")));
        server.arg(format!("--init-file={}", path("user.sql")));
        server.arg(format!("--port={}", self.port)).args(&self.options);
        let mut watch = Command::new("sh");
        watch.args(["-c", WATCH, "watch"]).arg(&self.folder);
        watch.arg(server.get_program()).args(server.get_args());
        watch.current_dir("/").stdin(Stdio::piped()).stdout(Stdio::null());
        self.watch = Some(watch.spawn().unwrap());
        self.wait_until_ready();
    }

    fn wait_until_ready(&self) {
        let until = Instant::now() + Duration::from_secs(60);
        while self.try_run("mysql", "SELECT 1").is_err() {
            let log = std::fs::read_to_string(self.folder.join("log")).unwrap_or_default();
            assert!(Instant::now() < until, "the server did not start:\n{log}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// The port that the server listens on.
    #[allow(dead_code, reason = "not every test target has a proxy")]
    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    /// The URL of a database on this server.
    pub(crate) fn url(&self, database: &str) -> String {
        format!("mysql://app:secret@127.0.0.1:{}/{database}", self.port)
    }

    /// Creates a fresh database and returns its name.
    pub(crate) fn create_database(&self) -> String {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let lease = self.lease.as_ref().map_or(0, |lease| lease.number);
        let name = format!("test_{lease}_{}", COUNT.fetch_add(1, Ordering::Relaxed));
        self.run("mysql", &format!("CREATE DATABASE {name} CHARACTER SET utf8mb4"));
        name
    }

    /// Runs statements in a database, and returns all rows as text.
    pub(crate) fn run(&self, database: &str, text: &str) -> Vec<Vec<Option<String>>> {
        self.try_run(database, text).unwrap_or_else(|error| panic!("{text}: {error}"))
    }

    /// Like `run`, but returns errors.
    pub(crate) fn try_run(
        &self,
        database: &str,
        text: &str,
    ) -> Result<Vec<Vec<Option<String>>>, mysql_async::Error> {
        let (url, text) = (self.url(database), text.to_owned());
        // Use a separate thread, because the test may already be inside a runtime.
        let work = std::thread::spawn(move || {
            Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
                let mut connection = Conn::new(Opts::from_url(&url)?).await?;
                let mut result = connection.query_iter(text).await?;
                let mut rows = Vec::new();
                while !result.is_empty() {
                    rows.extend(result.collect::<Row>().await?.into_iter().map(texts));
                }
                drop(result);
                connection.disconnect().await?;
                Ok(rows)
            })
        });
        work.join().unwrap()
    }
}

impl Drop for MariaDbServer {
    fn drop(&mut self) {
        if let Some(mut watch) = self.watch.take() {
            drop(watch.stdin.take());
            let _ = watch.wait();
        }
        let _ = std::fs::remove_dir_all(&self.folder);
    }
}

fn texts(row: Row) -> Vec<Option<String>> {
    let text = |value| match value {
        Value::NULL => None,
        Value::Bytes(bytes) => Some(String::from_utf8_lossy(&bytes).into_owned()),
        other => Some(other.as_sql(true)),
    };
    row.unwrap().into_iter().map(text).collect()
}

/// Initializes the data folder of a new server.
fn install(folder: &Path) {
    // Servers that share a temporary folder delete each other's files on startup.
    let temporary = format!("--tmpdir={}", folder.join("tmp").display());
    let made = as_server("mariadb-install-db")
        .arg(temporary)
        .args(["--no-defaults", "--auth-root-authentication-method=normal", "--skip-test-db"])
        .args(["--skip-name-resolve", "--skip-log-bin"])
        .args(SMALL)
        .arg(format!("--datadir={}", folder.join("data").display()))
        .current_dir("/")
        .output()
        .unwrap();
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
}

/// The user that root runs a server as, or `None` if this process is not root.
fn unprivileged() -> Option<String> {
    if !rustix::process::geteuid().is_root() {
        return None;
    }
    let users = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
    let has_mysql = users.lines().any(|line| line.starts_with("mysql:"));
    Some(if has_mysql { "mysql" } else { "nobody" }.to_owned())
}

/// Finds a program from the package.
fn program(name: &str) -> PathBuf {
    let places = ["/usr/sbin", "/usr/bin", "/usr/local/bin"];
    let found = places.iter().map(|place| Path::new(place).join(name)).find(|path| path.exists());
    found.unwrap_or_else(|| {
        panic!("{name} is not installed; install Debian's package mariadb-server")
    })
}

fn as_server(name: &str) -> Command {
    let program = program(name);
    let Some(user) = unprivileged() else { return Command::new(program) };
    let mut command = Command::new("setpriv");
    command.args([&format!("--reuid={user}"), "--clear-groups"]);
    let group = Command::new("id").args(["-g", &user]).output().unwrap().stdout;
    command.arg(format!("--regid={}", String::from_utf8_lossy(&group).trim()));
    command.arg(program);
    command
}
