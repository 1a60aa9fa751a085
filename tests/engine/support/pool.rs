//! Lets the tests of one nextest run reuse database servers.
//!
//! nextest runs each test in its own process. Such a process leases an idle server, and starts one
//! only if all are in use. Invariants: a server has one lessee at a time, so tests never see each
//! other's sessions or locks, and it stops when nextest exits.

use std::fs::{self, File, TryLockError};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

/// Keeps the input of a server's watchdog open for as long as nextest runs.
const KEEP: &str = r#"tail --pid="$1" -f /dev/null >/dev/null; rm -rf "$2""#;

/// The exclusive use of a server, until this process exits.
pub(crate) struct Lease {
    /// Distinguishes this lease from the earlier ones of its server.
    pub(crate) number: u32,
    /// The port of the server, or `None` if the lessee has to start it.
    pub(crate) port: Option<u16>,
    nextest: u32,
    folder: PathBuf,
    record: PathBuf,
    _lock: File,
}

impl Lease {
    /// Leases a server of this kind. Returns `None` unless nextest has started this process.
    pub(crate) fn take(kind: &str) -> Option<Self> {
        let run = std::env::var("NEXTEST_RUN_ID").ok()?;
        let parent = std::os::unix::process::parent_id();
        // Set by `.ci/timed`, which stands between nextest and the test.
        let outer = std::env::var(format!("UNANIMITY_TEST_PARENT_OF_{parent}"));
        let nextest = outer.map_or(parent, |it| it.parse().unwrap());
        // The children of a test inherit its environment.
        if fs::read_to_string(format!("/proc/{nextest}/comm")).ok()?.trim() != "cargo-nextest" {
            return None;
        }
        let folder = std::env::temp_dir().join(format!("unanimity-pool-{run}"));
        fs::create_dir_all(&folder).unwrap();
        let (record, lock) = (0..u32::MAX).find_map(|index| {
            let record = folder.join(format!("{kind}-{index}"));
            let lock = File::create(record.with_extension("lock")).unwrap();
            match lock.try_lock() {
                Ok(()) => Some((record, lock)),
                Err(TryLockError::WouldBlock) => None,
                Err(TryLockError::Error(error)) => panic!("{}: {error}", record.display()),
            }
        })?;
        let text = fs::read_to_string(&record).unwrap_or_default();
        let (port, number) = text.split_once(' ').unwrap_or_default();
        // nextest kills a test that times out together with the server that it has started.
        let port = port.parse().ok().filter(|it| TcpStream::connect(("127.0.0.1", *it)).is_ok());
        let number = number.parse().map_or(0, |last: u32| last + 1);
        let lease = Self { number, port, nextest, folder, record, _lock: lock };
        if let Some(port) = port {
            lease.save(port);
        }
        Some(lease)
    }

    /// Adds a new server to the pool. `watch` is its watchdog, which stops it on EOF.
    #[expect(clippy::zombie_processes, reason = "the server outlives this process")]
    pub(crate) fn keep(&self, port: u16, mut watch: Child) {
        let input = watch.stdin.take().expect("the watch has an input");
        let mut keeper = Command::new("sh");
        keeper.args(["-c", KEEP, "keep", &self.nextest.to_string()]).arg(&self.folder);
        keeper.stdin(Stdio::null()).stdout(input).stderr(Stdio::null()).spawn().unwrap();
        self.save(port);
    }

    fn save(&self, port: u16) {
        fs::write(&self.record, format!("{port} {}", self.number)).unwrap();
    }
}
