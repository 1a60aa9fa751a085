//! Parses a PostgreSQL connection string. libpq's settings are taken from the string, a service
//! file, the `PG*` variables and the defaults, in that order of precedence.
//!
//! Invariants: an unsupported setting is rejected by name, unless ignoring it has no effect; no
//! error message contains a password.

use std::collections::HashMap;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use tokio_postgres::config::ChannelBinding;

use super::credentials;
use super::syntax::{self, FORM, Setting};
use super::tls::PROTOCOL;
use crate::db::tls::{Authorities, ClientSettings, SettingNames};

/// The default connection timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Detects a server that vanishes while a response is pending, as soon as [`UNACKNOWLEDGED_MAX`]
/// does for a request. The server's kernel responds to the probes, however slow a statement is.
const KEEPALIVE: Keepalive =
    Keepalive { idle: Duration::from_secs(6), interval: Duration::from_secs(3), probes: 3 };

/// How long sent data may remain unacknowledged. Without a limit, TCP backs off for up to two
/// minutes before retransmitting, even if the server came back long before.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(15);

/// The environment variables that supply missing settings.
pub(super) struct Environment<'a>(pub(super) &'a dyn Fn(&str) -> Option<String>);

impl Environment<'_> {
    /// The value of a variable, if it is set and not empty.
    pub(super) fn variable(&self, name: &str) -> Option<String> {
        if name.is_empty() { None } else { (self.0)(name).filter(|value| !value.is_empty()) }
    }

    pub(super) fn home(&self) -> Option<PathBuf> {
        self.variable("HOME").map(PathBuf::from)
    }
}

/// One server in a list of hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Host {
    /// The name that its certificate must match.
    pub(super) name: String,
    /// The host name or IP address to connect to, or the folder of its Unix socket.
    pub(super) address: String,
    pub(super) port: u16,
}

impl Host {
    pub(super) fn is_socket(&self) -> bool {
        self.address.starts_with('/')
    }
}

/// libpq's `sslmode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SslMode {
    Disable,
    Allow,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

/// The required or preferred role of the server (`target_session_attrs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TargetSession {
    Any,
    ReadWrite,
    ReadOnly,
    Primary,
    Standby,
    /// A primary if one is available. This is the default, because almost everything here writes.
    PreferPrimary,
    PreferStandby,
}

/// TCP keepalive settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Keepalive {
    pub(super) idle: Duration,
    pub(super) interval: Duration,
    pub(super) probes: u32,
}

/// Settings of a TCP connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TcpOptions {
    pub(super) keepalive: Option<Keepalive>,
    /// How long sent data may remain unacknowledged.
    pub(super) unacknowledged_max: Option<Duration>,
}

/// A parsed address. Does not implement `Debug`, because it contains the password.
pub(super) struct Address {
    pub(super) hosts: Vec<Host>,
    pub(super) user: String,
    pub(super) database: String,
    pub(super) password: Option<String>,
    pub(super) password_file: Option<PathBuf>,
    pub(super) options: String,
    pub(super) application_name: String,
    pub(super) target: TargetSession,
    pub(super) is_shuffled: bool,
    /// Applies separately to each host and each of its IP addresses.
    pub(super) connect_timeout: Option<Duration>,
    pub(super) tcp: TcpOptions,
    pub(super) channel_binding: ChannelBinding,
    pub(super) ssl_mode: SslMode,
    pub(super) tls: ClientSettings,
}

/// The supported settings, each with its environment variable.
const SUPPORTED: &[(&str, &str)] = &[
    ("host", "PGHOST"),
    ("hostaddr", "PGHOSTADDR"),
    ("port", "PGPORT"),
    ("dbname", "PGDATABASE"),
    ("user", "PGUSER"),
    ("password", "PGPASSWORD"),
    ("passfile", "PGPASSFILE"),
    ("options", "PGOPTIONS"),
    ("application_name", "PGAPPNAME"),
    ("fallback_application_name", ""),
    ("connect_timeout", "PGCONNECT_TIMEOUT"),
    ("target_session_attrs", "PGTARGETSESSIONATTRS"),
    ("load_balance_hosts", "PGLOADBALANCEHOSTS"),
    ("channel_binding", "PGCHANNELBINDING"),
    ("sslmode", "PGSSLMODE"),
    ("sslnegotiation", "PGSSLNEGOTIATION"),
    ("sslrootcert", "PGSSLROOTCERT"),
    ("sslcert", "PGSSLCERT"),
    ("sslkey", "PGSSLKEY"),
    ("sslsni", "PGSSLSNI"),
    ("ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION"),
    ("keepalives", ""),
    ("keepalives_idle", ""),
    ("keepalives_interval", ""),
    ("keepalives_count", ""),
    ("tcp_user_timeout", ""),
    ("service", "PGSERVICE"),
    ("servicefile", "PGSERVICEFILE"),
];

/// The unsupported settings, each with its environment variable, the values that are harmless, and
/// advice for any other value.
const UNSUPPORTED: &[(&str, &str, &[&str], &str)] = &[
    (
        "client_encoding",
        "",
        &["auto", "utf8", "utf-8", "unicode"],
        "the encoding is always UTF-8, so remove the setting",
    ),
    (
        "gssencmode",
        "PGGSSENCMODE",
        &["disable", "prefer"],
        "use TLS with sslmode=verify-full instead",
    ),
    ("require_auth", "PGREQUIREAUTH", &[], "use channel_binding=require instead"),
    ("replication", "", &["false", "off", "no", "0"], "remove it"),
    (
        "requirepeer",
        "PGREQUIREPEER",
        &[],
        "put the socket in a folder that only the server's user can write to",
    ),
    ("sslcertmode", "PGSSLCERTMODE", &["allow"], "remove it"),
    ("sslcrl", "PGSSLCRL", &[], "certificate revocation is not checked, so remove the setting"),
    (
        "sslcrldir",
        "PGSSLCRLDIR",
        &[],
        "certificate revocation is not checked, so remove the setting",
    ),
    ("sslpassword", "", &[], "use an unencrypted key, such as one written by `openssl pkey`"),
    ("ssl_max_protocol_version", "PGSSLMAXPROTOCOLVERSION", &["TLSv1.3"], "remove it"),
    ("sslaccept", "", &["accept_invalid_certs"], "use sslmode=verify-full instead"),
    ("database", "", &[], "use dbname instead"),
    ("username", "", &[], "use user instead"),
];

/// Settings for other drivers or other authentication methods, which are ignored.
const IGNORED: &[&str] = &[
    "async_fallback",
    "binary_parameters",
    "command_timeout",
    "connection_limit",
    "default_query_exec_mode",
    "gssdelegation",
    "gsslib",
    "krbsrvname",
    "max_overflow",
    "max_protocol_version",
    "min_protocol_version",
    "pgbouncer",
    "pool_max_conns",
    "pool_min_conns",
    "pool_size",
    "pool_timeout",
    "prepared_statement_cache_size",
    "prepared_statement_name_func",
    "prepareThreshold",
    "socket_timeout",
    "sslcompression",
    "statement_cache_mode",
    "statement_cache_size",
    "supa",
    "uselibpqcompat",
    "workaround",
];

/// The value of each supported setting, and the form in which the user wrote it.
#[derive(Default)]
struct Settings(HashMap<&'static str, (String, String)>);

impl Settings {
    /// Adds settings. Later ones override earlier ones.
    fn take(&mut self, pairs: Vec<Setting>) -> Result<(), String> {
        for pair in pairs.into_iter().filter(|pair| !pair.value.is_empty()) {
            self.set(&pair.name, pair.value, pair.may_be_password)?;
        }
        Ok(())
    }

    fn set(&mut self, name: &str, value: String, may_be_password: bool) -> Result<(), String> {
        if matches!(name, "ssl" | "requiressl") && self.0.contains_key("sslmode") {
            return Ok(());
        }
        let (name, mut value) = match (name, value.as_str()) {
            ("ssl" | "requiressl", "true" | "1" | "on") => ("sslmode", "require".to_owned()),
            ("ssl" | "requiressl", "false" | "0" | "off") => ("sslmode", "prefer".to_owned()),
            ("ssl", _) => ("sslmode", value),
            ("keepalives_retries", _) => ("keepalives_count", value),
            ("schema", _) => ("options", format!("-csearch_path=\"{value}\"")),
            ("currentSchema" | "search_path", _) => {
                ("options", format!("-csearch_path={}", value.replace(' ', "")))
            }
            _ => (name, value),
        };
        if let Some(&(name, _)) = SUPPORTED.iter().find(|(known, _)| *known == name) {
            if name == "options"
                && let Some(options) = self.text(name)
            {
                value = format!("{options} {value}");
            }
            self.insert(name, name, value);
            return Ok(());
        }
        if let Some((_, _, harmless, advice)) = UNSUPPORTED.iter().find(|row| row.0 == name) {
            return check_unsupported(name, &value, harmless, advice);
        }
        if IGNORED.contains(&name) {
            return Ok(());
        }
        let name = if may_be_password { String::new() } else { format!(" '{name}'") };
        Err(format!(
            "has an unknown setting{name}; use the form {FORM}, and pass server settings as \
             options=-cNAME%3DVALUE"
        ))
    }

    /// `written` is the name that the user wrote.
    fn insert(&mut self, name: &'static str, written: &str, value: String) {
        let shown = if name == "password" { "..." } else { value.as_str() };
        let origin = format!("{written}={shown}");
        self.0.insert(name, (value, origin));
    }

    /// Fills in missing settings from the service file and the environment.
    fn complete(&mut self, environment: &Environment<'_>) -> Result<(), String> {
        let service = self.text("service").or_else(|| environment.variable("PGSERVICE"));
        if let Some(service) = service {
            let file = self.text("servicefile").or_else(|| environment.variable("PGSERVICEFILE"));
            let mut found = Self::default();
            found.take(credentials::service(&service, file.as_deref(), environment)?)?;
            found.0.extend(self.0.drain());
            *self = found;
        }
        for &(name, variable) in SUPPORTED {
            if !self.0.contains_key(name)
                && let Some(value) = environment.variable(variable)
            {
                self.insert(name, variable, value);
            }
        }
        for (_, variable, harmless, advice) in UNSUPPORTED {
            if let Some(value) = environment.variable(variable) {
                check_unsupported(variable, &value, harmless, advice)?;
            }
        }
        Ok(())
    }

    fn text(&self, name: &str) -> Option<String> {
        self.0.get(name).map(|(value, _)| value.clone())
    }

    fn path(&self, name: &str) -> Option<PathBuf> {
        self.text(name).map(PathBuf::from)
    }

    /// Parses a setting that must be one of `choices`. The first choice is the default.
    fn choice<T: Copy>(&self, name: &str, choices: &[(&str, T)]) -> Result<T, String> {
        let Some((value, origin)) = self.0.get(name) else { return Ok(choices[0].1) };
        let found = choices.iter().find(|(name, _)| name == value).map(|(_, meaning)| *meaning);
        found.ok_or_else(|| {
            let names: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
            format!("cannot use {origin}; expected one of {}", names.join(", "))
        })
    }

    fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>, String> {
        let Some((value, origin)) = self.0.get(name) else { return Ok(None) };
        value
            .trim()
            .parse()
            .map(Some)
            .map_err(|_| format!("cannot use {origin}; expected a number"))
    }

    /// Parses a duration in seconds. `None` if it is unset or not positive.
    fn seconds(&self, name: &str) -> Result<Option<Duration>, String> {
        let seconds = self.number::<i32>(name)?.and_then(|seconds| u64::try_from(seconds).ok());
        Ok(seconds.filter(|seconds| *seconds > 0).map(Duration::from_secs))
    }
}

fn check_unsupported(
    name: &str,
    value: &str,
    harmless: &[&str],
    advice: &str,
) -> Result<(), String> {
    if harmless.iter().any(|word| word.eq_ignore_ascii_case(value)) {
        return Ok(());
    }
    Err(format!("has {name}, which is not supported; {advice}"))
}

/// Converts an address to `name=value` pairs that any libpq-based driver accepts. An error message
/// completes the sentence "the address of ...".
pub fn for_libpq(text: &str) -> Result<String, String> {
    let mut settings = Settings::default();
    settings.take(syntax::pairs(text)?)?;
    if settings.text("host").is_some() {
        let hosts = hosts(&settings)?;
        let list = |part: fn(&Host) -> String| hosts.iter().map(part).collect::<Vec<_>>().join(",");
        settings.insert("host", "host", list(|host| host.name.clone()));
        settings.insert("port", "port", list(|host| host.port.to_string()));
    }
    let quoted = |value: String| value.replace('\\', "\\\\").replace('\'', "\\'");
    let pairs = SUPPORTED.iter().filter_map(|(name, _)| {
        settings.text(name).map(|value| format!("{name}='{}'", quoted(value)))
    });
    Ok(pairs.collect::<Vec<_>>().join(" "))
}

impl Address {
    /// Parses an address. An error message completes the sentence "the dsn of ...".
    pub(super) fn parse(text: &str, environment: &Environment<'_>) -> Result<Self, String> {
        let mut settings = Settings::default();
        settings.take(syntax::pairs(text)?)?;
        settings.complete(environment)?;
        let user = match settings.text("user") {
            Some(user) => user,
            None => whoami::username().map_err(|error| {
                format!("does not name a user, and the system user name is unavailable: {error}")
            })?,
        };
        let application_name = settings.text("application_name");
        let passfile = settings.path("passfile");
        let connect_timeout = match settings.number::<i32>("connect_timeout")? {
            None => Some(CONNECT_TIMEOUT),
            Some(_) => settings.seconds("connect_timeout")?,
        };
        Ok(Self {
            hosts: hosts(&settings)?,
            database: settings.text("dbname").unwrap_or_else(|| user.clone()),
            user,
            password: settings.text("password"),
            password_file: passfile.or_else(|| Some(environment.home()?.join(".pgpass"))),
            options: settings.text("options").unwrap_or_default(),
            application_name: application_name
                .or_else(|| settings.text("fallback_application_name"))
                .unwrap_or_else(|| "unanimity".to_owned()),
            target: settings.choice(
                "target_session_attrs",
                &[
                    ("prefer-primary", TargetSession::PreferPrimary),
                    ("any", TargetSession::Any),
                    ("read-write", TargetSession::ReadWrite),
                    ("read-only", TargetSession::ReadOnly),
                    ("primary", TargetSession::Primary),
                    ("standby", TargetSession::Standby),
                    ("prefer-standby", TargetSession::PreferStandby),
                ],
            )?,
            is_shuffled: settings
                .choice("load_balance_hosts", &[("disable", false), ("random", true)])?,
            connect_timeout,
            tcp: tcp_options(&settings)?,
            channel_binding: settings.choice(
                "channel_binding",
                &[
                    ("prefer", ChannelBinding::Prefer),
                    ("disable", ChannelBinding::Disable),
                    ("require", ChannelBinding::Require),
                ],
            )?,
            ssl_mode: ssl_mode(&settings)?,
            tls: tls(&settings, environment)?,
        })
    }

    /// The hosts, ports and database, for display.
    pub(super) fn label(&self) -> String {
        let hosts = self.hosts.iter().map(|host| {
            let name = if host.is_socket() { &host.address } else { &host.name };
            let port = host.port;
            if name.contains(':') { format!("[{name}]:{port}") } else { format!("{name}:{port}") }
        });
        format!("{}, database '{}'", hosts.collect::<Vec<_>>().join(","), self.database)
    }
}

fn tcp_options(settings: &Settings) -> Result<TcpOptions, String> {
    let is_on = settings.number::<i32>("keepalives")? != Some(0);
    let keepalive = Keepalive {
        idle: settings.seconds("keepalives_idle")?.unwrap_or(KEEPALIVE.idle),
        interval: settings.seconds("keepalives_interval")?.unwrap_or(KEEPALIVE.interval),
        probes: settings
            .number("keepalives_count")?
            .filter(|count| *count > 0)
            .unwrap_or(KEEPALIVE.probes),
    };
    let unacknowledged_max = match settings.number("tcp_user_timeout")? {
        None => Some(UNACKNOWLEDGED_MAX),
        Some(0) => None,
        Some(ms) => Some(Duration::from_millis(ms)),
    };
    Ok(TcpOptions { keepalive: is_on.then_some(keepalive), unacknowledged_max })
}

/// The servers, in order. Each host may include a port, as in a URL.
fn hosts(settings: &Settings) -> Result<Vec<Host>, String> {
    let list = |name| settings.text(name).unwrap_or_default();
    let (names, addresses, ports) = (list("host"), list("hostaddr"), list("port"));
    let names: Vec<&str> = names.split(',').map(str::trim).collect();
    let addresses: Vec<&str> = addresses.split(',').map(str::trim).collect();
    let ports: Vec<&str> = ports.split(',').map(str::trim).collect();
    let count = names.len().max(addresses.len());
    let fits = |list: &[&str]| list.len() == count || list.len() == 1 && list[0].is_empty();
    if !fits(&names) || !fits(&addresses) || ports.len() != 1 && ports.len() != count {
        return Err(
            "has lists of different lengths in host, hostaddr and port; specify one port per \
             host, or a single port for all"
                .to_owned(),
        );
    }
    let host = |index: usize| -> Result<Host, String> {
        let (name, own_port) = with_port(names.get(index).copied().unwrap_or_default())?;
        let shared = ports.get(index).or(ports.first()).copied().unwrap_or_default();
        let port = match own_port.unwrap_or(shared) {
            "" => 5432,
            port => port.parse().ok().filter(|port| *port > 0).ok_or_else(|| {
                "has a port that is not a number from 1 to 65535; use the form \
                 postgresql://user:password@host:5432/database, and percent-encode any special \
                 characters in the password"
                    .to_owned()
            })?,
        };
        let address = addresses.get(index).copied().unwrap_or_default();
        let (name, address) = match (name, address) {
            ("", "") => (default_address(port), default_address(port)),
            ("", address) => (address.to_owned(), address.to_owned()),
            (name, "") => (name.to_owned(), name.to_owned()),
            (name, address) => (name.to_owned(), address.to_owned()),
        };
        Ok(Host { name, address, port })
    };
    (0..count).map(host).collect()
}

/// Splits a host from its optional port.
fn with_port(text: &str) -> Result<(&str, Option<&str>), String> {
    if let Some((host, rest)) = text.strip_prefix('[').and_then(|text| text.split_once(']')) {
        return Ok((host, rest.strip_prefix(':')));
    }
    match text.rsplit_once(':') {
        Some((host, _)) if host.contains(':') => {
            if text.parse::<std::net::Ipv6Addr>().is_ok() {
                return Ok((text, None));
            }
            Err(syntax::MANY_COLONS.to_owned())
        }
        Some((host, port)) => Ok((host, Some(port))),
        None => Ok((text, None)),
    }
}

/// The folder of a local server's Unix socket, or `localhost` if there is none.
fn default_address(port: u16) -> String {
    let folders = ["/run/postgresql", "/var/run/postgresql", "/tmp"];
    let has_socket =
        |folder: &&str| std::path::Path::new(folder).join(format!(".s.PGSQL.{port}")).exists();
    folders.into_iter().find(has_socket).unwrap_or("localhost").to_owned()
}

fn ssl_mode(settings: &Settings) -> Result<SslMode, String> {
    let mut mode = settings.choice(
        "sslmode",
        &[
            ("prefer", SslMode::Prefer),
            ("disable", SslMode::Disable),
            ("allow", SslMode::Allow),
            ("require", SslMode::Require),
            ("verify-ca", SslMode::VerifyCa),
            ("verify-full", SslMode::VerifyFull),
        ],
    )?;
    if trusts_system(settings) {
        if settings.text("sslmode").is_some() && mode != SslMode::VerifyFull {
            return Err(
                "has sslrootcert=system with an sslmode weaker than verify-full; anyone can \
                 get a certificate from a public CA, so use sslmode=verify-full"
                    .to_owned(),
            );
        }
        mode = SslMode::VerifyFull;
    }
    Ok(mode)
}

fn trusts_system(settings: &Settings) -> bool {
    settings.text("sslrootcert").is_some_and(|roots| roots == "system")
}

fn tls(settings: &Settings, environment: &Environment<'_>) -> Result<ClientSettings, String> {
    let mode = ssl_mode(settings)?;
    let is_direct = settings.choice("sslnegotiation", &[("postgres", false), ("direct", true)])?;
    if is_direct && mode < SslMode::Require {
        return Err(
            "has sslnegotiation=direct, which requires TLS; add sslmode=verify-full, or at \
             least sslmode=require"
                .to_owned(),
        );
    }
    // The files that psql uses by default.
    let usual = |name: &str| {
        let file = environment.home()?.join(".postgresql").join(name);
        file.exists().then_some(file)
    };
    let roots = settings.path("sslrootcert").or_else(|| usual("root.crt"));
    let certificate = settings.path("sslcert").or_else(|| usual("postgresql.crt"));
    if roots.is_none() && mode >= SslMode::VerifyCa {
        let word = if mode == SslMode::VerifyCa { "verify-ca" } else { "verify-full" };
        return Err(format!(
            "has sslmode={word}, which verifies the server's certificate, but specifies no CA \
             certificate; add sslrootcert=FILE with your provider's CA certificates, or \
             sslrootcert=system to use this machine's CA certificates"
        ));
    }
    let versions = [("TLSv1.2", false), ("TLSv1", false), ("TLSv1.1", false), ("TLSv1.3", true)];
    Ok(ClientSettings {
        names: SettingNames { authorities: "sslrootcert", certificate: "sslcert", key: "sslkey" },
        verifies_host_name: mode == SslMode::VerifyFull,
        protocol: is_direct.then_some(PROTOCOL),
        authorities: match roots {
            Some(_) if trusts_system(settings) => Some(Authorities::System),
            roots => roots.map(Authorities::File),
        },
        key: settings.path("sslkey").or_else(|| usual("postgresql.key")),
        certificate,
        sends_sni: settings.choice("sslsni", &[("1", true), ("0", false)])?,
        tls13_only: settings.choice("ssl_min_protocol_version", &versions)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::postgres::is_address;

    type Variables = &'static [(&'static str, &'static str)];

    fn read(text: &str, variables: Variables) -> Result<Address, String> {
        let of = |name: &str| {
            let found = variables.iter().find(|(variable, _)| *variable == name);
            found.map(|(_, value)| (*value).to_owned())
        };
        Address::parse(text, &Environment(&of))
    }

    fn shown(address: &Address) -> String {
        let password = address.password.as_deref().unwrap_or("-");
        let hosts = address.hosts.iter().map(|host| {
            let address = if host.address == host.name { "" } else { &host.address };
            format!(
                "{}{}{address} {}",
                host.name,
                if address.is_empty() { "" } else { "=" },
                host.port
            )
        });
        let hosts = hosts.collect::<Vec<_>>().join(",");
        format!("{} {password} {hosts} {}", address.user, address.database)
    }

    #[test]
    fn an_address_is_told_from_a_path_and_written_for_libpq() {
        let shop = "host='db' port='6432' dbname='shop' user='ann' password='p\\'w'";
        for text in [
            "postgresql://ann:p'w@db:6432/shop",
            "postgresql+psycopg://ann:p%27w@db:6432/shop?pool_size=3",
            r"password=p\'w dbname = shop user=ann port=6432 host=db",
        ] {
            assert!(is_address(text), "{text}");
            assert_eq!(for_libpq(text).as_deref(), Ok(shop), "{text}");
        }
        let two = for_libpq("postgresql://one:1,two:2/shop?sslmode=require").unwrap();
        assert_eq!(two, "host='one,two' port='1,2' dbname='shop' sslmode='require'");
        assert!(for_libpq("postgresql://db/shop?colour=red").unwrap_err().contains("'colour'"));
        for path in ["journal.db", "/var/lib/a=1/b", "mode=fast.db", "C:\\a.db", "mysql://db/shop"]
        {
            assert!(!is_address(path), "{path}");
        }
    }

    #[test]
    fn an_address_means_what_psql_takes_it_for() {
        const TABLE: &[(&str, Variables, &str)] = &[
            ("postgresql://ann:pw@db:6432/shop", &[], "ann pw db 6432 shop"),
            ("postgres://ann:pw@db/shop", &[], "ann pw db 5432 shop"),
            ("postgresql+asyncpg://ann:pw@db/shop", &[], "ann pw db 5432 shop"),
            ("postgresql+psycopg://ann:pw@db/shop", &[], "ann pw db 5432 shop"),
            ("postgresql://db/shop?user=ann&password=pw", &[], "ann pw db 5432 shop"),
            ("  postgresql://ann@db\n", &[], "ann - db 5432 ann"),
            // Passwords, encoded and as they were typed.
            ("postgresql://ann:p%40%2F%3A%25@db/shop", &[], "ann p@/:% db 5432 shop"),
            ("postgresql://ann:p@ss/w#rd@db/shop", &[], "ann p@ss/w#rd db 5432 shop"),
            ("postgresql://ann:p?ss@db/shop", &[], "ann p?ss db 5432 shop"),
            ("postgresql://ann:100%sure@db/shop", &[], "ann 100%sure db 5432 shop"),
            ("postgresql://ann@srv:pw@db/shop", &[], "ann@srv pw db 5432 shop"),
            // Hosts.
            ("postgresql://ann@a:1,b,[::1]:3/shop", &[], "ann - a 1,b 5432,::1 3 shop"),
            ("postgresql://ann@%2Frun%2Fpg:7/shop", &[], "ann - /run/pg 7 shop"),
            ("postgresql://ann@/shop?host=/run/pg", &[], "ann - /run/pg 5432 shop"),
            ("postgresql://ann@/shop?host=a:1&host=b:2", &[], "ann - a 1,b 2 shop"),
            ("postgresql://ann@db:6432/shop?host=a", &[("PGPORT", "7")], "ann - a 6432 shop"),
            ("postgresql://ann@db:6432/shop?host=a&port=8", &[], "ann - a 8 shop"),
            ("postgresql://ann@db/shop?hostaddr=10.0.0.1", &[], "ann - db=10.0.0.1 5432 shop"),
            ("host=a,b port=1,2 user=ann dbname=shop", &[], "ann - a 1,b 2 shop"),
            ("host=a,b port=7 user=ann dbname=shop", &[], "ann - a 7,b 7 shop"),
            ("host=::1 user=ann dbname=shop", &[], "ann - ::1 5432 shop"),
            // Lists of name=value.
            ("host = db user='ann b' password='a\\'b c' dbname=s", &[], "ann b a'b c db 5432 s"),
            ("host=db user=ann password=a\\ b", &[], "ann a b db 5432 ann"),
            // Variables fill in what is missing.
            (
                "postgresql://",
                &[("PGHOST", "db"), ("PGPORT", "7"), ("PGUSER", "ann"), ("PGPASSWORD", "pw")],
                "ann pw db 7 ann",
            ),
            (
                "postgresql://bob@db:1/shop",
                &[("PGHOST", "no"), ("PGPORT", "7"), ("PGUSER", "ann"), ("PGDATABASE", "no")],
                "bob - db 1 shop",
            ),
        ];
        for (text, variables, meaning) in TABLE {
            let address = read(text, variables).unwrap_or_else(|reason| panic!("{text}: {reason}"));
            assert_eq!(shown(&address), *meaning, "{text}");
        }
    }

    #[test]
    fn what_cannot_be_used_is_named_with_what_to_write() {
        const TABLE: &[(&str, Variables, &[&str])] = &[
            ("postgresql://db/x?sslmode=on", &[], &["sslmode=on", "verify-full"]),
            ("postgresql://db/x", &[("PGSSLMODE", "on")], &["PGSSLMODE=on", "verify-full"]),
            ("postgresql://db/x?sslmode=verify-full", &[], &["=verify-full", "sslrootcert=system"]),
            ("postgresql://db/x?sslmode=require&sslrootcert=system", &[], &["verify-full"]),
            ("postgresql://db/x?sslnegotiation=direct", &[], &["sslmode=require"]),
            ("postgresql://db/x?gssencmode=require", &[], &["gssencmode", "TLS"]),
            ("postgresql://db/x?work_mem=1", &[], &["work_mem", "options=-c"]),
            ("postgresql://db/x?connect_timeout=soon", &[], &["connect_timeout=soon", "number"]),
            ("mysql://db/x", &[], &["mysql://", "postgresql://"]),
            ("jdbc:postgresql://db/x", &[], &["jdbc:postgresql://", "postgresql://user"]),
            ("postgresql://::1/x", &[], &["[::1]:5432"]),
            ("host=a,b port=1,2,3", &[], &["different lengths"]),
            ("host=db service=shop", &[("PGSYSCONFDIR", "/none")], &["'shop'", "/none/pg_service"]),
        ];
        for (text, variables, wanted) in TABLE {
            let Err(reason) = read(text, variables) else { panic!("{text} was accepted") };
            assert!(wanted.iter().all(|word| reason.contains(word)), "{text}: {reason}");
        }
    }

    #[test]
    fn no_refusal_has_a_piece_of_the_password() {
        for text in [
            "postgresql://ann:secret@db:secret/x",
            "postgresql://ann:pw secret@db:x/x",
            "host=db password=my secret",
            "host=db password=my secret=1",
            "host=db password='secret",
            "postgresql://db?password=a&secret=1",
            "postgresql://db?password=a&secret",
            "postgresql://ann:secret@db/x?sslmode=on",
            "host=db password=secret port=none",
        ] {
            let Err(reason) = read(text, &[]) else { panic!("{text} was accepted") };
            assert!(!reason.contains("secret"), "{text}: {reason}");
        }
    }

    #[test]
    fn settings_of_other_drivers_do_not_matter() {
        let text = "postgresql://ann@db/x?pgbouncer=true&connection_limit=1&schema=public&ssl=true";
        let address = read(text, &[]).unwrap();
        assert_eq!(address.options, "-csearch_path=\"public\"");
        assert_eq!(address.ssl_mode, SslMode::Require);
        let text = "postgresql://ann@db/x?sslmode=verify-full&sslrootcert=system&ssl=true";
        assert_eq!(read(text, &[]).unwrap().ssl_mode, SslMode::VerifyFull);
        let text = "postgresql://ann@db/x?sslrootcert=system";
        assert_eq!(read(text, &[]).unwrap().ssl_mode, SslMode::VerifyFull);
    }
}
