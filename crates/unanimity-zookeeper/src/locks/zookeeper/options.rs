//! Options for the `ZooKeeper` lock manager: addresses, credentials and TLS files.
//!
//! They are validated before any connection is opened. Invariant: passwords never appear in error
//! messages or `Debug` output.

use std::net::Ipv6Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use percent_encoding::percent_decode_str;
use zookeeper_client::Acls;

use super::tunnel::SecureServers;
use crate::config::without_secrets;
use crate::db::tls::{Authorities, ClientSettings, ClientTls, SettingNames};
use crate::model::lock::LockError;
use crate::protocol::kept_locks::Periods;

/// The minimum number of addresses passed to the driver. After losing a connection, the driver
/// tries every address and then doubles its back-off, up to half of the session timeout. With this
/// many addresses, the back-off stays at a second or two.
const ADDRESSES_MIN: usize = 28;

/// The supported connection string schemes, and whether each requires TLS.
const SCHEMES: [(&str, bool); 3] = [("tls://", true), ("zk://", false), ("zookeeper://", false)];
/// The conventional TLS port.
const SECURE_PORT: u16 = 2281;

const TLS_NAMES: SettingNames =
    SettingNames { authorities: "tls_ca", certificate: "tls_cert", key: "tls_key" };

/// Lock manager options.
#[derive(Clone)]
pub struct ZooKeeperOptions {
    /// `host:port,host:port/chroot`. The `tls://` scheme enables encryption. The query string may
    /// set the [`ZooKeeperTlsFiles`] as `tls_ca`, `tls_cert` and `tls_key`.
    pub connection: String,
    /// TLS files. Setting any of them enables encryption.
    pub tls: ZooKeeperTlsFiles,
    /// The parent node of all resource containers, relative to the chroot.
    pub lock_root_path: String,
    /// The requested session timeout. The server may negotiate a shorter or longer one.
    pub session_timeout: Duration,
    /// The credentials. If set, only this user can access the nodes.
    pub credentials: Option<ZooKeeperCredentials>,
    /// How often to check for cross-process deadlocks while a request is waiting.
    pub detection_interval: Duration,
    /// Whether to detect deadlocks. If not, a deadlock lasts until a waiter times out.
    pub detects: bool,
    /// The time limits of kept locks.
    pub periods: Periods,
}

/// TLS files, in PEM format.
#[derive(Clone, Debug, Default)]
pub struct ZooKeeperTlsFiles {
    /// The CA certificates that sign the servers' certificates. `None` uses the system trust store.
    pub authorities: Option<PathBuf>,
    /// The client certificate.
    pub certificate: Option<PathBuf>,
    /// The certificate's private key. `None` if it is in the certificate file.
    pub key: Option<PathBuf>,
}

/// Credentials for digest authentication.
#[derive(Clone)]
pub struct ZooKeeperCredentials {
    /// The user name.
    pub user: String,
    /// The password.
    pub password: String,
}

impl ZooKeeperOptions {
    /// Creates default options for these servers.
    pub fn new(connection: &str) -> Self {
        Self {
            connection: connection.to_owned(),
            tls: ZooKeeperTlsFiles::default(),
            lock_root_path: "/memory_os/locks".to_owned(),
            session_timeout: Duration::from_secs(30),
            credentials: None,
            detection_interval: Duration::from_secs(1),
            detects: true,
            periods: Periods::default(),
        }
    }
}

/// The validated options.
pub(super) struct Server {
    /// Comma-separated addresses.
    pub(super) hosts: String,
    /// The same servers with their TLS settings, or `None` if connections are not encrypted.
    pub(super) secure: Option<Arc<SecureServers>>,
    /// The chroot plus the lock root, as an absolute path without a trailing slash.
    pub(super) root: String,
    pub(super) options: ZooKeeperOptions,
}

impl Server {
    pub(super) fn parse(options: ZooKeeperOptions) -> Result<Self, LockError> {
        let ConnectionString { hosts, chroot, tls } = ConnectionString::parse(&options)?;
        let addresses = hosts.split(',').map(parse_address).collect::<Result<_, _>>()?;
        let secure = tls.map(|files| secure_servers(addresses, files)).transpose()?.map(Arc::new);
        let root = format!("{}{}", normal_path(&chroot)?, normal_path(&options.lock_root_path)?);
        if root.is_empty() {
            return Err(invalid(
                "lock_root_path must not be the root node; use a path such as /locks",
            ));
        }
        if root == "/zookeeper" || root.starts_with("/zookeeper/") {
            return Err(invalid(
                "/zookeeper is reserved by the server; choose a different lock_root_path",
            ));
        }
        if options.session_timeout.is_zero() || options.detection_interval.is_zero() {
            return Err(invalid(
                "session_timeout and detection_interval must be greater than zero",
            ));
        }
        if let Some(credentials) = &options.credentials
            && (credentials.user.is_empty() || credentials.user.contains(':'))
        {
            return Err(invalid(
                "the user name for digest authentication must not be empty or contain ':'",
            ));
        }
        Ok(Self { hosts, secure, root, options })
    }

    pub(super) fn label(&self) -> String {
        format!("ZooKeeper at {}", self.hosts)
    }

    pub(super) fn unavailable(&self, message: &str) -> LockError {
        LockError::Unavailable { server: self.label(), message: message.to_owned() }
    }

    /// The ACLs for new nodes.
    pub(super) fn acls(&self) -> Acls<'static> {
        if self.options.credentials.is_some() { Acls::creator_all() } else { Acls::anyone_all() }
    }

    pub(super) fn path(&self, container: &str) -> String {
        format!("{}/{container}", self.root)
    }
}

fn invalid(message: &str) -> LockError {
    LockError::Invalid { message: message.to_owned() }
}

/// Repeats the addresses until there are at least [`ADDRESSES_MIN`].
pub(super) fn repeated(hosts: &str) -> String {
    vec![hosts; ADDRESSES_MIN.div_ceil(hosts.split(',').count())].join(",")
}

/// The parts of a connection string.
struct ConnectionString {
    hosts: String,
    chroot: String,
    /// `None` if connections are not encrypted.
    tls: Option<ZooKeeperTlsFiles>,
}

impl ConnectionString {
    fn parse(options: &ZooKeeperOptions) -> Result<Self, LockError> {
        let text = options.connection.trim();
        let scheme = SCHEMES.iter().find(|(scheme, _)| text.starts_with(scheme));
        // The scheme may be repeated on each address.
        let bare = scheme.map_or_else(|| text.to_owned(), |(scheme, _)| text.replace(scheme, ""));
        let (servers, query) = match bare.split_once('?') {
            // A node name may contain a question mark.
            Some((servers, query)) if scheme.is_some() || query.starts_with("tls_") => {
                (servers, query)
            }
            _ => (&*bare, ""),
        };
        // A file name may contain an '@'.
        let before_files = bare.split('=').next().unwrap_or_default();
        if (scheme.is_some() || servers.contains("//")) && before_files.contains('@') {
            return Err(invalid(
                "the connection string must not contain a user name before an '@'; pass the \
                 user and password as credentials",
            ));
        }
        let (hosts, chroot) = servers.split_at(servers.find('/').unwrap_or(servers.len()));
        // ZooKeeper's own clients would take the later servers for a part of the chroot.
        if chroot.contains([',', ';'])
            || chroot.split(['?', '&']).skip(1).any(|it| it.contains('='))
        {
            return Err(invalid(
                "the ZooKeeper connection string has servers or options after its chroot; list all \
                 servers first, and write the chroot once, as in zk1:2181,zk2:2181/app",
            ));
        }
        let hosts = hosts.split(',').map(str::trim).collect::<Vec<_>>().join(",");
        let mut files = options.tls.clone();
        for setting in query.split('&').filter(|setting| !setting.is_empty()) {
            read_setting(setting, &mut files)?;
        }
        let has_file =
            [&files.authorities, &files.certificate, &files.key].iter().any(|f| f.is_some());
        let is_encrypted = has_file || scheme.is_some_and(|(_, requires_tls)| *requires_tls);
        let tls = is_encrypted.then_some(files);
        Ok(Self { hosts, chroot: chroot.to_owned(), tls })
    }
}

fn read_setting(setting: &str, files: &mut ZooKeeperTlsFiles) -> Result<(), LockError> {
    let (name, value) = setting.split_once('=').unwrap_or((setting, ""));
    let file = match name {
        "tls_ca" => &mut files.authorities,
        "tls_cert" => &mut files.certificate,
        "tls_key" => &mut files.key,
        _ => {
            return Err(invalid(&format!(
                "unknown setting '{name}' in the connection string; expected tls_ca, tls_cert \
                 or tls_key, each set to a file path"
            )));
        }
    };
    *file = Some(percent_decode_str(value).decode_utf8_lossy().into_owned().into());
    Ok(())
}

/// Reads the files now, so that an invalid one is reported before the first connection.
fn secure_servers(
    addresses: Vec<(String, Option<u16>)>,
    files: ZooKeeperTlsFiles,
) -> Result<SecureServers, LockError> {
    if files.key.is_some() && files.certificate.is_none() {
        return Err(invalid("tls_key is set but tls_cert is not; set both"));
    }
    let has_certificate = files.certificate.is_some();
    let tls = ClientTls::new(ClientSettings {
        names: TLS_NAMES,
        authorities: Some(files.authorities.map_or(Authorities::System, Authorities::File)),
        key: files.key.or_else(|| files.certificate.clone()),
        certificate: files.certificate,
        verifies_host_name: true,
        sends_sni: true,
        tls13_only: false,
        protocol: None,
    });
    tls.config().map_err(|reason| invalid(&reason))?;
    let port = |(host, port): (String, Option<u16>)| (host, port.unwrap_or(SECURE_PORT));
    Ok(SecureServers { addresses: addresses.into_iter().map(port).collect(), tls, has_certificate })
}

/// Parses a server address into a host and an optional port.
fn parse_address(server: &str) -> Result<(String, Option<u16>), LockError> {
    let port = server.rsplit_once(':').filter(|_| !server.ends_with(']'));
    let is_port = port.is_none_or(|(_, port)| port.parse::<u16>().is_ok_and(|port| port > 0));
    let name = port.map_or(server, |(name, _)| name);
    let name = name.trim_start_matches('[').trim_end_matches(']');
    let is_word = |it: &str| {
        !it.is_empty() && it.chars().all(|c| c.is_alphanumeric() || matches!(c, '.' | '-' | '_'))
    };
    // An IPv6 address may end with a zone, as in `fe80::1%eth0`.
    let is_ipv6 = name.split('%').next().is_some_and(|it| it.parse::<Ipv6Addr>().is_ok());
    if !(is_port && (is_word(name) || is_ipv6)) {
        return Err(invalid(&format!(
            "invalid server '{}' in the ZooKeeper connection string; expected \
             host:port,host:port/chroot",
            without_secrets(server)
        )));
    }
    Ok((name.to_owned(), port.and_then(|(_, port)| port.parse().ok())))
}

/// Normalizes a path to have no trailing slash. The root becomes the empty string.
fn normal_path(path: &str) -> Result<String, LockError> {
    let inner = path.trim_matches('/');
    let is_name = |name: &str| {
        !name.is_empty() && name != "." && name != ".." && !name.contains(char::is_control)
    };
    if !inner.is_empty() && !inner.split('/').all(is_name) {
        let shown = without_secrets(path);
        return Err(invalid(&format!("'{shown}' is not a valid ZooKeeper path")));
    }
    Ok(if inner.is_empty() { String::new() } else { format!("/{inner}") })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(connection: &str, root: &str) -> Result<Server, LockError> {
        let lock_root_path = root.to_owned();
        Server::parse(ZooKeeperOptions { lock_root_path, ..ZooKeeperOptions::new(connection) })
    }

    #[test]
    fn a_connection_string_names_hosts_and_a_chroot() {
        let server = parse("h1:2181, [::1]:9,h3/a/b", "/locks/").unwrap();
        assert_eq!(server.hosts, "h1:2181,[::1]:9,h3");
        assert_eq!(repeated(&server.hosts).split(',').filter(|host| *host == "h3").count(), 10);
        assert_eq!(server.path("c"), "/a/b/locks/c");
        assert_eq!(parse("h", "/memory_os/locks").unwrap().root, "/memory_os/locks");
        assert_eq!(parse("h/a", "/").unwrap().root, "/a");
    }

    #[test]
    fn an_address_asks_for_tls_by_its_scheme_or_by_a_file() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("a file.pem");
        let certified = rcgen::generate_simple_self_signed(["h1".to_owned()]).unwrap();
        let both = certified.cert.pem() + &certified.signing_key.serialize_pem();
        std::fs::write(&file, both).unwrap();
        let name = file.to_str().unwrap().replace(' ', "%20");
        for connection in [
            format!("tls://h1:1,tls://[::1]/a?tls_ca={name}"),
            format!("h1:1,[::1]/a?tls_ca={name}&tls_cert={name}"),
        ] {
            let server = parse(&connection, "/b").unwrap();
            assert_eq!((&*server.hosts, &*server.root), ("h1:1,[::1]", "/a/b"));
            let secure = server.secure.unwrap();
            assert_eq!(secure.addresses, [("h1".to_owned(), 1), ("::1".to_owned(), SECURE_PORT)]);
        }
        for plain in ["h1/a", "zk://h1/a", "zookeeper://h1/a"] {
            let server = parse(plain, "/b").unwrap();
            assert!(server.root == "/a/b" && server.secure.is_none(), "{plain}");
        }
        assert_eq!(parse("h1/a?b", "/b").unwrap().root, "/a?b/b");
        let refused = |connection: &str| parse(connection, "/b").err().unwrap().to_string();
        assert!(refused("tls://h1?ca=x").contains("unknown setting 'ca'"));
        assert!(refused(&format!("h1?tls_key={name}")).contains("tls_cert is not"));
    }

    #[test]
    fn what_may_hold_a_password_is_refused_without_being_quoted() {
        for connection in [
            "user:secret@h:2181",
            "host=h password=secret",
            "postgresql://user:secret@h/db",
            "zk://user:secret\n@h/db",
            "tls://user:1/secret@h/db",
        ] {
            let Err(refused) = parse(connection, "/a") else { panic!("{connection}") };
            assert!(!refused.to_string().contains("secret"), "{refused}");
        }
    }

    #[test]
    fn what_cannot_be_reached_is_refused_by_name() {
        for (connection, root) in [
            ("", "/a"),
            ("h:x", "/a"),
            ("h:0", "/a"),
            (":1", "/a"),
            ("a,,b", "/a"),
            ("a:1/app,b:1/app", "/a"),
            ("a/app;b/app", "/a"),
            ("a:1;b:1", "/a"),
            ("a;b", "/a"),
            ("a:1?backup=b:1", "/a"),
            ("a:1/app?backup=b:1", "/a"),
            ("$ZOOKEEPER:2181", "/a"),
            ("h", "/"),
            ("h", "/a/../b"),
            ("h//", "//"),
            ("h", "/zookeeper/a"),
        ] {
            let refused = parse(connection, root);
            assert!(matches!(refused, Err(LockError::Invalid { .. })), "{connection} {root}");
        }
    }
}
