//! Opens connections to the PostgreSQL database at an address, and sends cancel requests.
//!
//! All connections are opened here, so that TLS, multi-host failover and timeouts apply to all of
//! them. Invariant: no message built here contains the password.

use std::fmt::Write as _;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use rustls::ClientConfig;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;
use tokio_postgres::config::{SslMode as DriverMode, SslNegotiation};
use tokio_postgres::{CancelToken, Client, Config, Connection, SimpleQueryMessage, SimpleQueryRow};

use super::address::{Address, Environment, Host, SslMode, TargetSession, TcpOptions};
use super::connection::ServerError;
use super::credentials::{self, Login};
use super::first_query::FirstQueries;
use super::search_path::SearchPath;
use super::stream::{Endpoint, NoopTls, Stream};
use super::tls;
use super::version;
use crate::base::tasks::spawn_boxed;
use crate::db::tls::ClientTls;

/// The `SSLRequest` message. The server responds with `S` if it supports TLS, or `N` if not.
const TLS_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];

const ROLE: &str = "SELECT pg_is_in_recovery(), current_setting('transaction_read_only')";
const VERSION: &str = "SHOW server_version";

/// Why a dsn cannot be used. The message never contains the password.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the dsn of {component} {reason}")]
pub struct DsnError {
    /// The component that the dsn is for.
    pub component: String,
    /// The reason, and the expected format.
    pub reason: String,
}

/// A database on one server, or on one of several.
pub struct Server {
    address: Address,
    tls: ClientTls,
    /// The index of the host to try first: the last one that worked, or the one after a host that
    /// failed.
    first: AtomicUsize,
    /// The host, port and database, for display.
    pub label: String,
    /// Equal for addresses whose connections are interchangeable. Never displayed.
    pub(super) identity: Arc<str>,
    /// Bounds the clients that a stalled pooler keeps for this component.
    pub first_queries: FirstQueries,
}

/// The half of a connection that does the socket I/O. The client gets no responses unless a task
/// polls it.
pub type ConnectionDriver = Connection<Stream, Stream>;

/// A connection, and a handle for cancelling its statements.
type Opened = (Client, ConnectionDriver, Canceller);

/// How to open a stream to a server.
#[derive(Clone)]
struct Transport {
    endpoint: Endpoint,
    tcp: TcpOptions,
    /// The server name and TLS configuration, or `None` for plaintext.
    tls: Option<(String, Arc<ClientConfig>)>,
    /// Whether a server without TLS is acceptable.
    is_optional: bool,
}

/// Why a connection cannot be opened.
enum OpenError {
    /// A file named in the address cannot be used.
    File(String),
    Network(std::io::Error),
    Tls(String),
    /// The server rejected the login. The flag says whether the stream was encrypted.
    Login(tokio_postgres::Error, bool),
}

impl OpenError {
    /// Whether the same login might succeed with TLS toggled.
    fn may_work_with_other_tls_mode(&self, mode: SslMode) -> bool {
        match self {
            Self::File(_) | Self::Network(_) => false,
            Self::Tls(_) => true,
            Self::Login(error, is_encrypted) => {
                // `pg_hba.conf` has no entry for this kind of connection.
                let has_no_rule = error.code().is_some_and(|code| code.code() == "28000");
                has_no_rule && *is_encrypted == (mode == SslMode::Prefer)
            }
        }
    }
}

impl From<OpenError> for ServerError {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::File(reason) => Self::refused(reason),
            OpenError::Network(error) => Self::of_connecting(error.to_string()),
            OpenError::Tls(reason) => Self::explained(reason),
            OpenError::Login(error, _) if describe(&error).ends_with("password missing") => {
                Self::refused(
                    "the server requires a password; supply it in the dsn, in PGPASSWORD or in \
                     the password file",
                )
            }
            OpenError::Login(error, _) => Self { is_connecting: true, ..Self::new(&error) },
        }
    }
}

impl Transport {
    /// Opens a stream, and returns whether it is encrypted.
    async fn open(&self) -> Result<(Stream, bool), OpenError> {
        let mut io = self.endpoint.connect(&self.tcp).await.map_err(OpenError::Network)?;
        let Some((name, config)) = &self.tls else { return Ok((Stream::new(io, None), false)) };
        // With sslnegotiation=direct, the server expects the TLS handshake immediately.
        if config.alpn_protocols.is_empty() {
            let mut answer = [0];
            let request = async {
                io.write_all(&TLS_REQUEST).await?;
                io.flush().await?;
                io.read_exact(&mut answer).await
            };
            request.await.map_err(|error| {
                OpenError::Tls(format!("no response to the TLS request: {error}"))
            })?;
            if answer != *b"S" {
                if self.is_optional {
                    return Ok((Stream::new(io, None), false));
                }
                return Err(OpenError::Tls(
                    "the server does not support TLS, but sslmode requires it; enable TLS on \
                     the server, or use sslmode=prefer on a trusted network"
                        .to_owned(),
                ));
            }
        }
        let stream = tls::encrypted(io, config.clone(), name).await.map_err(OpenError::Tls)?;
        Ok((stream, true))
    }
}

async fn log_in(
    transport: Result<Transport, OpenError>,
    config: &Config,
) -> Result<Opened, OpenError> {
    let transport = transport?;
    let (stream, is_encrypted) = transport.open().await?;
    let connected = config.connect_raw(stream, NoopTls).await;
    let (client, driver) = connected.map_err(|error| OpenError::Login(error, is_encrypted))?;
    let canceller = Canceller { token: client.cancel_token(), transport };
    Ok((client, driver, canceller))
}

/// Asks the server to cancel a connection's running statement, using the same transport as the
/// connection.
#[derive(Clone)]
pub struct Canceller {
    token: CancelToken,
    transport: Transport,
}

/// How long the connection of a cancel request stays open for the server to close it.
const CANCEL_CLOSE_MAX: Duration = Duration::from_secs(30);

impl Canceller {
    /// Sends one cancel request. Failures are ignored, because the statement's result shows whether
    /// it was cancelled.
    pub async fn cancel(&self) {
        let (Some(request), Ok((mut stream, _))) =
            (self.request().await, self.transport.open().await)
        else {
            return;
        };
        if stream.write_all(&request).await.is_ok() && stream.flush().await.is_ok() {
            // PgBouncer 1.18 exits if the client closes first, so this outlasts an impatient
            // caller.
            let closed = async move { stream.read(&mut [0]).await.map(drop) };
            drop(spawn_boxed(timeout(CANCEL_CLOSE_MAX, closed)).await);
        }
    }

    /// The backend process id that was reported at startup. A pooler reports a made-up id.
    pub async fn process(&self) -> Option<i32> {
        const PROCESS: std::ops::Range<usize> = 8..12;
        Some(i32::from_be_bytes(self.request().await?[PROCESS].try_into().ok()?))
    }

    /// The bytes of the cancel request, which the driver does not expose.
    async fn request(&self) -> Option<[u8; 16]> {
        let mut request = [0; 16];
        let (mut near, far) = tokio::io::duplex(request.len());
        let stream = Stream::new(Box::new(far), None);
        self.token.cancel_query_raw(stream, NoopTls).await.ok()?;
        near.read_exact(&mut request).await.ok()?;
        Some(request)
    }
}

impl Server {
    /// Parses a dsn: a URL or `name=value` pairs, with defaults from the `PG*` variables.
    /// `component` is used in error messages.
    pub fn parse(dsn: &str, component: &str) -> Result<Self, DsnError> {
        let variable = |name: &str| std::env::var(name).ok();
        let address = Address::parse(dsn, &Environment(&variable))
            .map_err(|reason| DsnError { component: component.to_owned(), reason })?;
        let (tls, label) = (ClientTls::new(address.tls.clone()), address.label());
        // The environment supplies whatever the dsn omits.
        let Address { hosts, user, database, password, options, ssl_mode, .. } = &address;
        let parts = (dsn, hosts, user, database, password, options, ssl_mode);
        let identity = format!("{parts:?}").into();
        let first_queries = FirstQueries::default();
        Ok(Self { address, tls, first: AtomicUsize::new(0), label, identity, first_queries })
    }

    /// The path that the address names, if any.
    pub fn search_path(&self) -> Option<SearchPath> {
        SearchPath::in_options(&self.address.options)
    }

    /// The schemas of that path, with the user's name in place of `$user`.
    pub fn schemas(&self) -> Vec<String> {
        let named = |name: String| if name == "$user" { self.address.user.clone() } else { name };
        self.search_path().into_iter().flat_map(|path| path.0).map(named).collect()
    }

    /// Opens a connection.
    pub async fn connect(&self) -> Result<(Client, ConnectionDriver), ServerError> {
        let (client, driver, _) = self.connect_to_cancel().await?;
        Ok((client, driver))
    }

    /// Opens a connection whose statements can be cancelled.
    pub async fn connect_to_cancel(&self) -> Result<Opened, ServerError> {
        self.connect_with(&self.address.options).await
    }

    /// Opens a connection as another role, of which the dsn's user must be a member.
    pub async fn connect_as(&self, role: &str) -> Result<(Client, ConnectionDriver), ServerError> {
        let mut options = format!("{} -c role=", self.address.options);
        for character in role.chars() {
            // An unescaped space would end the option.
            if character.is_whitespace() || character == '\\' {
                options.push('\\');
            }
            options.push(character);
        }
        let (client, driver, _) = self.connect_with(&options).await?;
        Ok((client, driver))
    }

    /// Succeeds if any machine at the address accepts or refuses a connection, even if its server
    /// has stalled.
    pub async fn reach_machine(&self) -> io::Result<()> {
        let of_endpoint = async |endpoint: Endpoint| match endpoint.connect(&self.address.tcp).await
        {
            Err(error) if error.kind() != ErrorKind::ConnectionRefused => Err(error),
            _ => Ok(()),
        };
        let of_host = async |host: Host| {
            any_success(Endpoint::all_of(&host).await?.into_iter().map(&of_endpoint).collect())
                .await
        };
        any_success(self.address.hosts.iter().cloned().map(&of_host).collect()).await
    }

    /// Tries each host in turn, and each of its IP addresses.
    async fn connect_with(&self, options: &str) -> Result<Opened, ServerError> {
        let hosts = &self.address.hosts;
        let mut failures = Vec::new();
        let mut second_choice = None;
        let first = self.first_host();
        for index in (first..hosts.len()).chain(0..first) {
            // If the caller gives up while this host is not responding, the next attempt starts
            // with the next host.
            self.first.store((index + 1) % hosts.len(), Ordering::Relaxed);
            let endpoints = match Endpoint::all_of(&hosts[index]).await {
                Ok(endpoints) => endpoints,
                Err(error) => {
                    failures.push((&hosts[index], OpenError::Network(error).into()));
                    continue;
                }
            };
            let is_only = hosts.len() == 1 && endpoints.len() == 1;
            for endpoint in endpoints {
                match self
                    .with_timeout(self.try_endpoint(&hosts[index], endpoint, options, is_only))
                    .await
                {
                    Ok((opened, true)) => {
                        self.first.store(index, Ordering::Relaxed);
                        return Ok(opened);
                    }
                    Ok((opened, false)) => second_choice = second_choice.or(Some(opened)),
                    // The other hosts would reject it too.
                    Err(error) if error.is_refusal => return Err(error),
                    Err(error) => failures.push((&hosts[index], error)),
                }
            }
        }
        second_choice.ok_or_else(|| summary(failures))
    }

    fn first_host(&self) -> usize {
        let count = self.address.hosts.len();
        let mut random = [0];
        if self.address.is_shuffled && getrandom::fill(&mut random).is_ok() {
            return usize::from(random[0]) % count;
        }
        self.first.load(Ordering::Relaxed) % count
    }

    async fn with_timeout<T>(
        &self,
        attempt: impl Future<Output = Result<T, ServerError>>,
    ) -> Result<T, ServerError> {
        let Some(limit) = self.address.connect_timeout else { return attempt.await };
        timeout(limit, attempt).await.unwrap_or_else(|_| {
            let reason = format!("connection timed out after {} s", limit.as_secs());
            Err(ServerError::of_connecting(reason))
        })
    }

    /// Connects to one endpoint. The flag is false if another server would be preferable.
    async fn try_endpoint(
        &self,
        host: &Host,
        endpoint: Endpoint,
        options: &str,
        is_only: bool,
    ) -> Result<(Opened, bool), ServerError> {
        let config = self.config(host, options);
        let mode = if host.is_socket() { SslMode::Disable } else { self.address.ssl_mode };
        let plain = Transport { endpoint, tcp: self.address.tcp, tls: None, is_optional: false };
        let encrypted = |is_optional| -> Result<Transport, OpenError> {
            let config = self.tls.config().map_err(OpenError::File)?;
            Ok(Transport { tls: Some((host.name.clone(), config)), is_optional, ..plain.clone() })
        };
        let (first, second) = match mode {
            SslMode::Disable => (Ok(plain.clone()), None),
            SslMode::Allow => (Ok(plain.clone()), Some(encrypted(false))),
            SslMode::Prefer => (encrypted(true), Some(Ok(plain.clone()))),
            _ => (encrypted(false), None),
        };
        let mut opened = match (log_in(first, &config).await, second) {
            (Err(error), Some(second)) if error.may_work_with_other_tls_mode(mode) => {
                let reason = ServerError::from(error);
                let opened = log_in(second, &config).await;
                let opened = opened.map_err(|second| reason.and(second.into()))?;
                if mode == SslMode::Prefer {
                    let (host, reason) = (&host.name, &reason.message);
                    tracing::warn!(host, reason, "connected to PostgreSQL without TLS");
                }
                opened
            }
            (tried, _) => tried?,
        };
        check_version(&opened.0, &mut opened.1).await?;
        let is_wanted = match self.address.target {
            TargetSession::Any => true,
            TargetSession::PreferPrimary if is_only => true,
            target => is_wanted(target, role(&opened.0, &mut opened.1).await?)?,
        };
        Ok((opened, is_wanted))
    }

    /// The driver's configuration. TLS has already been negotiated by the time the driver gets the
    /// stream.
    fn config(&self, host: &Host, options: &str) -> Config {
        let address = &self.address;
        let mut config = Config::new();
        config
            .user(&address.user)
            .dbname(&address.database)
            .application_name(&address.application_name)
            .channel_binding(address.channel_binding)
            .ssl_mode(DriverMode::Require)
            .ssl_negotiation(SslNegotiation::Direct);
        if !options.is_empty() {
            config.options(options);
        }
        let (database, user) = (&address.database, &address.user);
        let login = Login { host: &host.name, port: host.port, database, user };
        let from_file = || credentials::password(address.password_file.as_deref()?, &login);
        if let Some(password) = address.password.clone().or_else(from_file) {
            config.password(password);
        }
        config
    }

    /// Formats a connection error with the server's address and advice. `component` names the
    /// caller.
    pub fn unreachable(&self, component: &str, error: &ServerError) -> String {
        format!("{component} cannot connect to {}: {error}", self.label)
    }
}

/// Combines the failures of all hosts into one error.
fn summary(mut failures: Vec<(&Host, ServerError)>) -> ServerError {
    if failures.len() == 1
        && let Some((_, error)) = failures.pop()
    {
        return error;
    }
    let texts = failures.iter().map(|(host, error)| {
        let (name, port) = (&host.name, host.port);
        format!("{name}:{port}: {}", error.message)
    });
    let message = texts.collect::<Vec<_>>().join("; ");
    let is_explained = failures.iter().any(|(_, error)| error.is_explained);
    let full = failures.into_iter().find(|(_, error)| error.is_full());
    let code = full.map_or_default(|(_, error)| error.code);
    ServerError { code, is_explained, ..ServerError::of_connecting(message) }
}

/// A server's replication role.
struct Role {
    is_standby: bool,
    is_read_only: bool,
}

/// The role that newer servers report at startup.
fn announced_role(driver: &ConnectionDriver) -> Option<Role> {
    let is_standby = driver.parameter("in_hot_standby")? == "on";
    let is_read_only = driver.parameter("default_transaction_read_only")? == "on";
    Some(Role { is_standby, is_read_only: is_read_only || is_standby })
}

async fn role(client: &Client, driver: &mut ConnectionDriver) -> Result<Role, ServerError> {
    if let Some(role) = announced_role(driver) {
        return Ok(role);
    }
    let row = while_driving(driver, query_row(client, ROLE)).await?;
    let is = |index: usize, value| row.get(index).is_some_and(|found| found == value);
    Ok(Role { is_standby: is(0, "t"), is_read_only: is(1, "on") })
}

/// Rejects a server that is too old.
async fn check_version(client: &Client, driver: &mut ConnectionDriver) -> Result<(), ServerError> {
    if driver.parameter("server_version").is_some_and(version::is_supported) {
        return Ok(());
    }
    // A pooler may report its own version at startup.
    let row = while_driving(driver, query_row(client, VERSION)).await?;
    let version = row.first().map_or("of an unknown version", String::as_str);
    if version::is_supported(version) { Ok(()) } else { Err(version::refusal(version)) }
}

/// Runs requests on a connection whose driver has not been spawned.
pub(super) async fn while_driving<T>(
    driver: &mut ConnectionDriver,
    requests: impl Future<Output = Result<T, ServerError>>,
) -> Result<T, ServerError> {
    tokio::select! {
        biased;
        result = requests => result,
        _ = driver => {
            Err(ServerError::of_connecting("the connection was closed immediately".to_owned()))
        }
    }
}

/// Runs a query, and returns the values of its first row, if it has one.
pub(super) async fn query_row(client: &Client, sql: &str) -> Result<Vec<String>, ServerError> {
    let rows = client.simple_query(sql).await.map_err(|error| ServerError::new(&error))?;
    let row = rows_of(&rows).next();
    let value = |row: &SimpleQueryRow, index| row.get(index).unwrap_or_default().to_owned();
    Ok(row.map_or_else(Vec::new, |row| (0..row.len()).map(|index| value(row, index)).collect()))
}

/// Returns the rows in the response to a simple query.
pub fn rows_of(all: &[SimpleQueryMessage]) -> impl DoubleEndedIterator<Item = &SimpleQueryRow> {
    all.iter().filter_map(|message| match message {
        SimpleQueryMessage::Row(row) => Some(row),
        _ => None,
    })
}

/// Returns false if another server would be preferable, or an error if this one is unacceptable.
fn is_wanted(target: TargetSession, role: Role) -> Result<bool, ServerError> {
    let (fits, wanted) = match target {
        TargetSession::Any => (true, ""),
        TargetSession::PreferPrimary => return Ok(!role.is_read_only),
        TargetSession::PreferStandby => return Ok(role.is_standby),
        TargetSession::Primary => (!role.is_standby, "a primary"),
        TargetSession::Standby => (role.is_standby, "a standby"),
        TargetSession::ReadWrite => (!role.is_read_only, "read-write"),
        TargetSession::ReadOnly => (role.is_read_only, "read-only"),
    };
    if fits {
        return Ok(true);
    }
    let message = format!("the server is not {wanted}, which target_session_attrs requires");
    Err(ServerError::explained(message))
}

/// Whether the server rejected the user, password or database, so that retrying cannot help.
pub(super) fn is_refusal(error: &tokio_postgres::Error) -> bool {
    let Some(code) = error.code().map(tokio_postgres::error::SqlState::code) else {
        // An error from the driver itself, such as a missing password.
        return error.to_string().contains("invalid configuration");
    };
    code.starts_with("28") || code == "3D000" || code == "42501"
}

/// Formats an error: the server's message with its SQLSTATE, or the driver's message with its
/// causes.
pub fn describe(error: &tokio_postgres::Error) -> String {
    if let Some(db) = error.as_db_error() {
        let mut text = format!("{} (SQLSTATE {})", db.message(), db.code().code());
        if let Some(detail) = db.detail() {
            let _ = write!(text, ": {detail}");
        }
        if let Some(hint) = db.hint() {
            let _ = write!(text, "; {hint}");
        }
        return text;
    }
    let mut text = error.to_string();
    let mut cause = std::error::Error::source(error);
    while let Some(inner) = cause {
        let _ = write!(text, ": {inner}");
        cause = inner.source();
    }
    text
}

/// Succeeds as soon as one attempt does. Otherwise, returns the last error.
async fn any_success(
    mut attempts: FuturesUnordered<impl Future<Output = io::Result<()>>>,
) -> io::Result<()> {
    let mut last = ErrorKind::NotFound.into();
    while let Some(result) = attempts.next().await {
        let Err(error) = result else { return Ok(()) };
        last = error;
    }
    Err(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(dsn: &str) -> String {
        match Server::parse(dsn, "s") {
            Ok(server) => panic!("{} was accepted", server.label),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn an_unreadable_dsn_is_refused_without_a_piece_of_it() {
        for dsn in
            ["postgresql://ann:secret@db:secret/x", "host=db pass_word=secret", "user='secret"]
        {
            let message = refusal(dsn);
            assert!(!message.contains("cret"), "{message}");
            assert!(message.contains("postgresql://user:password@host"), "{message}");
        }
    }

    #[test]
    fn a_second_address_is_not_taken_for_a_database() {
        let message = refusal("postgresql://ann:pw@a:1,postgresql://bob:secret@b:2");
        assert!(!message.contains("secret") && message.contains("one:5432,two:5432"), "{message}");
    }

    #[test]
    fn a_server_is_named_by_host_port_and_database() {
        let server = Server::parse("postgresql://ann:secret@db:6432/bank", "s").unwrap();
        assert_eq!(server.label, "db:6432, database 'bank'");
    }
}
