//! Parses the URL of a Redis server, or of the Sentinels that know its address.
//!
//! The driver parses the standard part of a URL. This module adds `redis+sentinel://`, in the form
//! that other clients accept, and the TLS file options of `redis-py`. Invariants: no message
//! contains a password; the TLS files are reread for each connection, so renewing them needs no
//! restart.

use std::collections::HashMap;
use std::path::Path;

use redis::{
    Client, ClientTlsConfig, ConnectionAddr, ConnectionInfo, IntoConnectionInfo as _,
    TlsCertificates,
};

use super::sentinel::{Sentinels, ServerAddress};
use crate::db::tls::{self, Purpose};

/// The default Sentinel port.
const SENTINEL_PORT: u16 = 26_379;
const FORMS: &str = "the format is redis://user:password@host:6379/0, rediss:// for TLS, \
     redis+unix:///path/of/the/socket?db=0, or redis+sentinel://host1,host2/service/0";

/// The options that this module or the driver applies.
const APPLIED: &str = "db username password user pass port protocol ssl ssl_ca_certs ssl_certfile \
     ssl_keyfile sentinel_username sentinel_password";
/// Options of `redis-py` that only tune that client, so that one URL can serve both.
const OF_CLIENT: &str = "socket_timeout socket_connect_timeout socket_keepalive socket_read_size \
     socket_keepalive_options socket_type retry retry_on_timeout retry_on_error timeout \
     max_connections health_check_interval decode_responses encoding_errors legacy_responses \
     client_name lib_name lib_version single_connection_client";
/// Options of `redis-py` whose absence a user may notice.
const NOT_APPLIED: &str = "host path encoding ssl_cert_reqs ssl_check_hostname ssl_ca_data \
     ssl_ca_path ssl_password ssl_min_version ssl_ciphers ssl_include_verify_flags \
     ssl_exclude_verify_flags ssl_validate_ocsp ssl_validate_ocsp_stapled ssl_ocsp_expected_cert";

/// A server's address and credentials.
pub(super) struct Address {
    info: ConnectionInfo,
    files: TlsFiles,
    sentinels: Option<Sentinels>,
    /// The host, port and database, for messages.
    pub(super) label: String,
}

impl Address {
    pub(super) fn parse(url: &str) -> Result<Self, String> {
        let (plain, sentinels) = match SentinelUrl::parse(url)? {
            Some(parts) => (parts.plain(), Some(parts)),
            None => (url.to_owned(), None),
        };
        let info = connection_info(&plain)?;
        Query::of(&plain).check()?;
        let files = TlsFiles::of(&plain);
        let asks_for_tls = Query::of(&plain).text("ssl").is_some_and(|word| {
            matches!(word.to_ascii_lowercase().as_str(), "true" | "yes" | "on" | "1")
        });
        if (files.is_given() || asks_for_tls)
            && !matches!(info.addr(), ConnectionAddr::TcpTls { .. })
        {
            return Err(
                "has TLS options in its query string but does not use TLS; use the scheme \
                 rediss://"
                    .to_owned(),
            );
        }
        let sentinels = sentinels.map(|parts| parts.sentinels(&info, &files)).transpose()?;
        let server = sentinels.as_ref().map_or_else(|| display(info.addr()), Sentinels::label);
        let label = format!("{server}/{}", info.redis_settings().db());
        Ok(Self { info, files, sentinels, label })
    }

    /// The user to log in as.
    pub(super) fn user(&self) -> &str {
        self.info.redis_settings().username().unwrap_or("default")
    }

    /// Returns a client for the primary, along with the primary's address if it came from
    /// Sentinels.
    pub(super) async fn client(&self) -> Result<(Client, Option<ServerAddress>), String> {
        let Some(sentinels) = &self.sentinels else {
            return Ok((self.files.client(self.info.clone())?, None));
        };
        let server = sentinels.primary().await?;
        let address = with_host(self.info.addr(), &server.host, server.port);
        Ok((self.files.client(self.info.clone().set_addr(address))?, Some(server)))
    }

    /// Whether the Sentinels now report a different primary.
    pub(super) async fn has_moved(&self, from: Option<&ServerAddress>) -> bool {
        match (&self.sentinels, from) {
            (Some(sentinels), Some(from)) => {
                sentinels.primary().await.is_ok_and(|server| server != *from)
            }
            _ => false,
        }
    }
}

/// Parses a URL with the driver, then applies the query string as `redis-py` does: the credentials,
/// and the database, which overrides the one in the path. The driver's own error message is not
/// used, because it would include the password.
fn connection_info(url: &str) -> Result<ConnectionInfo, String> {
    let info = url
        .into_connection_info()
        .map_err(|error| format!("cannot be parsed ({}); {FORMS}", error.category()))?;
    let query = Query::of(url);
    let mut settings = info.redis_settings().clone();
    if let Some(database) = query.text("db") {
        let number = database.parse().ok().filter(|number| *number >= 0);
        settings = settings.set_db(
            number.ok_or("has an invalid db; it must be a non-negative integer, as in ?db=0")?,
        );
    }
    if let Some(user) = query.text("username").filter(|_| settings.username().is_none()) {
        settings = settings.set_username(user);
    }
    if let Some(password) = query.text("password").filter(|_| settings.password().is_none()) {
        settings = settings.set_password(password);
    }
    let authority = url.split(['/', '?', '#']).nth(2).unwrap_or_default();
    let server = authority.rsplit('@').next().unwrap_or_default();
    let has_port = !server.ends_with(']') && server.contains(':');
    let address = match (query.text("port").filter(|it| !has_port && !it.is_empty()), info.addr()) {
        (Some(port), ConnectionAddr::Tcp(host, _) | ConnectionAddr::TcpTls { host, .. }) => {
            let port = port.parse().map_err(|_| "has an invalid port in its query string")?;
            with_host(info.addr(), host, port)
        }
        (_, address) => address.clone(),
    };
    Ok(info.set_addr(address).set_redis_settings(settings))
}

/// Formats a server's address for messages.
pub(super) fn display(address: &ConnectionAddr) -> String {
    match address {
        ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } => {
            format!("{host}:{port}")
        }
        ConnectionAddr::Unix(path) => path.display().to_string(),
        _ => "the server".to_owned(),
    }
}

/// Returns the same kind of address with a different host and port.
fn with_host(like: &ConnectionAddr, host: &str, port: u16) -> ConnectionAddr {
    let host = host.to_owned();
    match like {
        ConnectionAddr::TcpTls { insecure, .. } => {
            ConnectionAddr::TcpTls { host, port, insecure: *insecure, tls_params: None }
        }
        _ => ConnectionAddr::Tcp(host, port),
    }
}

/// The parts of `redis+sentinel://user:password@host1:26379,host2/service/0?...`.
struct SentinelUrl<'a> {
    scheme: &'static str,
    /// Includes the trailing `@`, or is empty.
    login: &'a str,
    hosts: Vec<&'a str>,
    service: &'a str,
    database: &'a str,
    /// Includes the leading `?`, or is empty.
    query: &'a str,
}

impl<'a> SentinelUrl<'a> {
    fn parse(url: &'a str) -> Result<Option<Self>, String> {
        let scheme = match url.split_once("://") {
            Some(("redis+sentinel" | "redis-sentinel" | "sentinel", _)) => "redis",
            Some(("rediss+sentinel" | "rediss-sentinel", _)) => "rediss",
            _ => return Ok(None),
        };
        let rest = url.split_once("://").map_or("", |(_, rest)| rest);
        let (rest, query) = rest.split_at(rest.find('?').unwrap_or(rest.len()));
        let (rest, path) = rest.split_once('/').unwrap_or((rest, ""));
        let (login, hosts) = rest.split_at(rest.rfind('@').map_or(0, |at| at + 1));
        let (service, database) = path.split_once('/').unwrap_or((path, "0"));
        if service.is_empty() || service.parse::<u32>().is_ok() {
            return Err("lists Sentinels but no service; add the service name, as in \
                 redis+sentinel://host1,host2/mymaster/0"
                .to_owned());
        }
        let hosts = hosts.split(',').collect();
        Ok(Some(Self { scheme, login, hosts, service, database, query }))
    }

    /// Returns a plain server URL with the same credentials.
    fn plain(&self) -> String {
        let Self { scheme, login, database, query, .. } = self;
        format!("{scheme}://{login}sentinel/{database}{query}")
    }

    fn sentinels(&self, like: &ConnectionInfo, files: &TlsFiles) -> Result<Sentinels, String> {
        let query = Query::of(self.query);
        let mut login = redis::RedisConnectionInfo::default();
        if let Some(user) = query.text("sentinel_username") {
            login = login.set_username(user);
        }
        if let Some(password) = query.text("sentinel_password") {
            login = login.set_password(password);
        }
        let node = |host: &&str| -> Result<ConnectionInfo, String> {
            // Let the driver parse it, including IPv6 brackets.
            let read = connection_info(&format!("redis://{host}"))?;
            let has_port = !host.ends_with(']') && host.contains(':');
            let address = match read.addr() {
                ConnectionAddr::Tcp(name, port) => {
                    with_host(like.addr(), name, if has_port { *port } else { SENTINEL_PORT })
                }
                _ => return Err(format!("cannot be parsed; {FORMS}")),
            };
            Ok(read.set_addr(address).set_redis_settings(login.clone()))
        };
        let nodes: Result<Vec<_>, _> = self.hosts.iter().map(node).collect();
        Ok(Sentinels::new(self.service, nodes?, files.clone()))
    }
}

/// The parameters in a URL's query string.
struct Query(HashMap<String, String>);

impl Query {
    fn of(url: &str) -> Self {
        let query = url.split_once('?').map_or("", |(_, query)| query);
        let query = query.split('#').next().unwrap_or_default();
        let decoded =
            |text: &str| percent_encoding::percent_decode_str(text).decode_utf8_lossy().into();
        let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        Self(pairs.map(|(name, value)| (name.to_owned(), decoded(value))).collect())
    }

    /// Rejects an option that no client knows, which is probably a typo.
    fn check(&self) -> Result<(), String> {
        // `redis-py` drops an option without a value.
        for (name, _) in self.0.iter().filter(|(_, value)| !value.is_empty()) {
            let is_in = |names: &str| names.split(' ').any(|known| known == name);
            if is_in(NOT_APPLIED) {
                tracing::warn!(
                    option = name,
                    "a RedisStore ignores this option of its address; it connects to the server \
                     before the '?', uses UTF-8, and verifies certificates with its own settings"
                );
            } else if !is_in(APPLIED) && !is_in(OF_CLIENT) {
                let known = APPLIED.replace(' ', ", ");
                return Err(format!("has the unknown option {name:?}; the store applies {known}"));
            }
        }
        Ok(())
    }

    fn text(&self, name: &str) -> Option<&String> {
        self.0.get(name)
    }
}

/// The certificate and key files for a TLS connection.
#[derive(Clone)]
pub(super) struct TlsFiles {
    authorities: Option<String>,
    certificate: Option<String>,
    key: Option<String>,
}

impl TlsFiles {
    fn of(url: &str) -> Self {
        let query = Query::of(url);
        let file = |name| query.text(name).cloned();
        Self {
            authorities: file("ssl_ca_certs"),
            certificate: file("ssl_certfile"),
            key: file("ssl_keyfile"),
        }
    }

    fn is_given(&self) -> bool {
        self.authorities.is_some() || self.certificate.is_some() || self.key.is_some()
    }

    pub(super) fn client(&self, info: ConnectionInfo) -> Result<Client, String> {
        let built = if self.is_given() {
            Client::build_with_tls(info, self.read()?)
        } else {
            Client::open(info)
        };
        built.map_err(|error| format!("cannot be used: {error}"))
    }

    fn read(&self) -> Result<TlsCertificates, String> {
        let read = |file: &String| {
            std::fs::read(file).map_err(|error| format!("cannot read the file '{file}': {error}"))
        };
        // A single file may contain both the certificate and the key.
        let certificate = self.certificate.as_ref().or(self.key.as_ref());
        let key = self.key.as_ref().or(self.certificate.as_ref());
        let client_tls = match (certificate, key) {
            (Some(certificate), Some(key)) => {
                tls::note_file(Path::new(certificate), Purpose::Identity);
                Some(ClientTlsConfig { client_cert: read(certificate)?, client_key: read(key)? })
            }
            _ => None,
        };
        if let Some(file) = &self.authorities {
            tls::note_file(Path::new(file), Purpose::Authorities);
        }
        let root_cert = self.authorities.as_ref().map(read).transpose()?;
        Ok(TlsCertificates { client_tls, root_cert })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sentinels_are_named_in_the_form_of_other_clients() {
        let url = "redis+sentinel://app:s%2Fecret@one,two:7,[::1]/orders/3?sentinel_password=x";
        let address = Address::parse(url).unwrap();
        assert_eq!(address.label, "'orders' of one:26379,two:7,::1:26379/3");
        let login = address.info.redis_settings();
        assert_eq!((login.username(), login.password()), (Some("app"), Some("s/ecret")));
        for bad in ["redis+sentinel://one", "redis+sentinel://one/0", "redis+sentinel://one/a/b"] {
            assert!(Address::parse(bad).err().unwrap().contains("redis+sentinel://host1"), "{bad}");
        }
    }

    #[test]
    fn tls_that_is_asked_for_is_not_left_out_in_silence() {
        for url in ["redis://one/0?ssl=true", "redis://one?ssl_ca_certs=ca.pem"] {
            assert!(
                Address::parse(url).err().unwrap().contains("use the scheme rediss://"),
                "{url}"
            );
        }
        assert!(Address::parse("redis://one?ssl=false").is_ok());
        assert!(Address::parse("rediss://one?ssl=true").is_ok());
    }

    #[test]
    fn database_and_login_may_stand_behind_the_question_mark() {
        for url in [
            "redis://ann:s%2Fecret@one/3",
            "redis://ann:s%2Fecret@one?db=3",
            "redis://one/0?db=3&username=ann&password=s%2Fecret",
            "unix:///run/redis.sock?db=3&username=ann&password=s%2Fecret",
        ] {
            let address = Address::parse(url).unwrap();
            let settings = address.info.redis_settings();
            let login = (settings.username(), settings.password());
            assert_eq!((settings.db(), login), (3, (Some("ann"), Some("s/ecret"))), "{url}");
        }
        assert!(Address::parse("redis://one?db=x").err().unwrap().contains("?db=0"));
    }

    #[test]
    fn files_for_tls_need_an_address_with_tls() {
        let refused = Address::parse("redis://one/0?ssl_ca_certs=ca.pem").err().unwrap();
        assert!(refused.contains("rediss://"), "{refused}");
        let files = Address::parse("rediss://one/0?ssl_ca_certs=%2Fca.pem").unwrap().files;
        assert_eq!(files.authorities.as_deref(), Some("/ca.pem"));
    }
}
