//! A real NATS server with JetStream for tests, on a free loopback port.
//!
//! Uses Debian's `nats-server` package, without its service. A small watchdog shell supervises the
//! server. When the test process exits for any reason, the shell sees EOF, kills the server and
//! removes the folder. Invariant: no server outlives its test process.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

/// The watchdog script. "keep" stops the server and keeps its folder, while EOF also removes it.
const WATCH: &str = r#"
folder=$1; shift
"$@" >>"$folder/log" 2>&1 &
pid=$!; exec 2>/dev/null
read -r verb
if [ "$verb" = keep ]; then kill -KILL $pid; wait $pid; exit 0; fi
kill -KILL $pid; wait $pid; rm -rf "$folder"
"#;

/// One server.
pub(crate) struct NatsServer {
    folder: PathBuf,
    port: u16,
    settings: Vec<String>,
    watch: Option<Child>,
}

impl NatsServer {
    /// Starts a server and waits until it is ready.
    pub(crate) fn start() -> Self {
        Self::start_with(&[])
    }

    /// Like `start`, with extra command-line options.
    pub(crate) fn start_with(settings: &[&str]) -> Self {
        let folder = super::empty_data::folder("nats");
        let port = super::port::reserve();
        let settings = settings.iter().map(|word| (*word).to_owned()).collect();
        let mut server = Self { folder, port, settings, watch: None };
        server.resume();
        server
    }

    /// The server's URL.
    pub(crate) fn url(&self) -> String {
        format!("nats://127.0.0.1:{}", self.port)
    }

    /// Starts the server with its port and data, and waits until it responds.
    pub(crate) fn resume(&mut self) {
        let mut watch = Command::new("sh");
        watch.args(["-c", WATCH, "watch"]).arg(&self.folder);
        watch.arg(program()).args(["-js", "-a", "127.0.0.1", "-sd"]);
        watch.arg(self.folder.join("data")).args(["-p", &self.port.to_string()]);
        watch.args(&self.settings);
        watch.current_dir("/").stdin(Stdio::piped()).stdout(Stdio::null());
        self.watch = Some(watch.spawn().unwrap());
        let until = Instant::now() + Duration::from_secs(60);
        while !self.answers() {
            assert!(Instant::now() < until, "the NATS server does not answer");
            thread::sleep(Duration::from_millis(20));
        }
    }

    /// Kills the server, keeping its data.
    pub(crate) fn kill(&mut self) {
        let mut watch = self.watch.take().expect("the server runs");
        writeln!(watch.stdin.take().expect("the watch has an input"), "keep").unwrap();
        assert!(watch.wait().unwrap().success());
    }

    fn answers(&self) -> bool {
        let Ok(mut stream) = TcpStream::connect(("127.0.0.1", self.port)) else { return false };
        let _ = stream.set_read_timeout(Some(Duration::from_millis(500)));
        if stream.write_all(b"CONNECT {}\r\nPING\r\n").is_err() {
            return false;
        }
        let (mut heard, mut buffer) = (Vec::new(), [0_u8; 4096]);
        while let Ok(length @ 1..) = stream.read(&mut buffer) {
            heard.extend_from_slice(&buffer[..length]);
            // A server with custom settings may reject this connection.
            if !self.settings.is_empty() || heard.windows(4).any(|word| word == b"PONG") {
                return true;
            }
        }
        false
    }
}

impl Drop for NatsServer {
    fn drop(&mut self) {
        if let Some(mut watch) = self.watch.take() {
            drop(watch.stdin.take());
            let _ = watch.wait();
        }
    }
}

/// Debian installs it outside most users' `PATH`.
fn program() -> &'static Path {
    ["/usr/sbin/nats-server", "/usr/local/bin/nats-server", "/usr/bin/nats-server"]
        .into_iter()
        .map(Path::new)
        .find(|path| path.exists())
        .expect("nats-server is not installed; install Debian's package nats-server")
}
