//! Real ZooKeeper servers for tests, standalone or as an ensemble of three, on free loopback ports.
//!
//! Uses Debian's `zookeeper` package, without its service. A small watchdog shell supervises each
//! server. When the test process exits for any reason, the shell sees EOF, kills the server and
//! removes the folder. Invariant: no server outlives its test process.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::port;

/// The watchdog script. "keep <signal>" stops the server and keeps its folder, "tell <signal>" only
/// sends the signal, and EOF stops the server and removes the folder.
const WATCH: &str = r#"
folder=$1; shift
"$@" >>"$folder/log" 2>&1 &
pid=$!; exec 2>/dev/null
while read -r verb signal; do
kill "-$signal" $pid
if [ "$verb" = keep ]; then wait $pid; exit 0; fi
done
kill -KILL $pid; wait $pid; rm -rf "$folder"
"#;

/// The tick length. A session timeout is at least two ticks.
const TICK_MS: u32 = 200;
/// The maximum session timeout, for tests in which no session may expire.
pub(crate) const SESSION_MAX: Duration = Duration::from_secs(60);

/// One server.
pub(crate) struct ZooKeeperServer {
    folder: PathBuf,
    pub(crate) port: u16,
    watch: Option<Child>,
}

impl ZooKeeperServer {
    /// Starts a standalone server and waits until it is ready.
    pub(crate) fn start() -> Self {
        let server = Self::begin(port::reserve(), None, &[]);
        server.wait_until_ready();
        server
    }

    /// Starts a server with an additional TLS port, and returns both. `own` holds the server's key
    /// and certificate, and `authority` the CA of its clients.
    pub(crate) fn start_secure(own: &str, authority: &str) -> (Self, u16) {
        let port = port::reserve();
        let settings = [
            format!("secureClientPort={port}"),
            "secureClientPortAddress=127.0.0.1".to_owned(),
            "serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory".to_owned(),
            format!("ssl.keyStore.location={own}"),
            format!("ssl.trustStore.location={authority}"),
        ];
        let server = Self::begin(port::reserve(), None, &settings);
        server.wait_until_ready();
        (server, port)
    }

    /// Starts an ensemble of three servers and waits until it is ready.
    pub(crate) fn start_ensemble() -> Vec<Self> {
        let members: Vec<String> = (1..=3)
            .map(|id| format!("server.{id}=127.0.0.1:{}:{}", port::reserve(), port::reserve()))
            .collect();
        let servers: Vec<Self> =
            (1..=3).map(|id| Self::begin(port::reserve(), Some(id), &members)).collect();
        servers.iter().for_each(Self::wait_until_ready);
        servers
    }

    fn begin(port: u16, id: Option<u32>, more: &[String]) -> Self {
        let folder = super::empty_data::folder("zk");
        fs::create_dir(folder.join("data")).unwrap();
        if let Some(id) = id {
            fs::write(folder.join("data/myid"), id.to_string()).unwrap();
        }
        let settings = format!(
            "tickTime={TICK_MS}\ninitLimit=50\nsyncLimit=10\ndataDir={}\nclientPort={port}\n\
             maxSessionTimeout={}\nclientPortAddress=127.0.0.1\nadmin.enableServer=false\n\
             maxClientCnxns=0\n4lw.commands.whitelist=srvr\n{}\n",
            folder.join("data").display(),
            SESSION_MAX.as_millis(),
            more.join("\n")
        );
        fs::write(folder.join("zoo.cfg"), settings).unwrap();
        let mut server = Self { folder, port, watch: None };
        server.launch();
        server
    }

    fn launch(&mut self) {
        let mut watch = Command::new("sh");
        watch.args(["-c", WATCH, "watch"]).arg(&self.folder);
        watch.args(["java", "-Xmx128m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]);
        // Writes survive a process kill. Only a power failure would require a sync.
        watch.args(["-Dzookeeper.forceSync=no", "-cp", &class_path()]);
        watch.arg("org.apache.zookeeper.server.quorum.QuorumPeerMain");
        watch.arg(self.folder.join("zoo.cfg"));
        watch.current_dir(&self.folder).stdin(Stdio::piped()).stdout(Stdio::null());
        self.watch = Some(watch.spawn().unwrap());
    }

    /// Kills the server, keeping its data.
    pub(crate) fn kill(&mut self) {
        let mut watch = self.watch.take().expect("the server runs");
        let mut input = watch.stdin.take().expect("the watch has an input");
        writeln!(input, "keep KILL").unwrap();
        assert!(watch.wait().unwrap().success());
    }

    /// Suspends or resumes the server process.
    pub(crate) fn freeze(&mut self, is_frozen: bool) {
        let watch = self.watch.as_mut().expect("the server runs");
        let input = watch.stdin.as_mut().expect("the watch has an input");
        writeln!(input, "tell {}", if is_frozen { "STOP" } else { "CONT" }).unwrap();
    }

    /// Restarts the server with the same port and data.
    pub(crate) fn resume(&mut self) {
        self.launch();
        self.wait_until_ready();
    }

    /// The server's address.
    pub(crate) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Whether it leads an ensemble.
    pub(crate) fn is_leader(&self) -> bool {
        self.mode().is_some_and(|mode| mode == "leader")
    }

    /// Returns the word after "Mode:", or `None` while the server is not serving.
    fn mode(&self) -> Option<String> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).ok()?;
        stream.set_read_timeout(Some(Duration::from_millis(300))).ok()?;
        stream.write_all(b"srvr").ok()?;
        let mut text = String::new();
        stream.read_to_string(&mut text).ok()?;
        let line = text.lines().find_map(|line| line.strip_prefix("Mode: "))?;
        Some(line.to_owned())
    }

    fn wait_until_ready(&self) {
        let until = Instant::now() + Duration::from_secs(60);
        while Instant::now() < until {
            if self.mode().is_some() {
                return;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        let log = fs::read_to_string(self.folder.join("log")).unwrap_or_default();
        panic!("the server did not start; are the packages zookeeper and a JRE there?\n{log}");
    }
}

impl Drop for ZooKeeperServer {
    fn drop(&mut self) {
        if let Some(mut watch) = self.watch.take() {
            drop(watch.stdin.take());
            let _ = watch.wait();
        }
        let _ = fs::remove_dir_all(&self.folder);
    }
}

/// The package's jars. Their manifests list their dependencies, except for the Netty jars that TLS
/// needs.
fn class_path() -> String {
    let listed = Command::new("dpkg").args(["-L", "zookeeper", "libzookeeper-java"]).output();
    let listed = listed.map_or_default(|output| output.stdout);
    let jars: Vec<String> = String::from_utf8_lossy(&listed)
        .lines()
        .filter(|path| Path::new(path).extension().is_some_and(|extension| extension == "jar"))
        .filter(|path| path.starts_with("/usr/share/java/"))
        .map(str::to_owned)
        .collect();
    assert!(!jars.is_empty(), "ZooKeeper is not installed: apt-get install zookeeper");
    let netty = ["codec", "resolver", "transport-native-unix-common"];
    let netty = netty.map(|part| format!("/usr/share/java/netty-{part}.jar"));
    [jars, netty.to_vec()].concat().join(":")
}
