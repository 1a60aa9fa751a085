//! Tests TLS connections to PostgreSQL: each `sslmode` accepts exactly what `psql` accepts.
//! `tests/python` checks that the store, the journal, locks and events use these connections.

use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair,
    date_time_ymd,
};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use unanimity::db::postgres::{Server, drive};

use crate::support::postgres::PostgresCluster;

/// The number of configuration reloads.
static ROUND: AtomicU32 = AtomicU32::new(0);

fn runtime() -> &'static Runtime {
    static RUNTIME: OnceLock<Runtime> = OnceLock::new();
    RUNTIME.get_or_init(|| Runtime::new().unwrap())
}

/// A certificate authority.
struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

impl Authority {
    fn new() -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let pem = params.self_signed(&key).unwrap().pem();
        Self { issuer: Issuer::new(params, key), pem }
    }

    /// Issues a certificate and key, with alternative names or with only a common name.
    fn certify(&self, names: &[&str], common: &str, last_year: i32) -> (String, String) {
        let names = names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let mut params = CertificateParams::new(names).unwrap();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, common);
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(last_year, 1, 1);
        let key = KeyPair::generate().unwrap();
        (params.signed_by(&key, &self.issuer).unwrap().pem(), key.serialize_pem())
    }
}

/// A server whose certificates and access rules the tests control.
struct TlsServer {
    cluster: PostgresCluster,
    files: TempDir,
}

impl TlsServer {
    fn new() -> Self {
        let server = Self { cluster: PostgresCluster::start(8), files: TempDir::new().unwrap() };
        server.cluster.run(
            "postgres",
            "CREATE ROLE tls LOGIN SUPERUSER; CREATE ROLE plain LOGIN; CREATE ROLE card LOGIN; \
             SET password_encryption = 'scram-sha-256'; \
             CREATE ROLE word LOGIN PASSWORD 'pass/w@rd'",
        );
        server
    }

    /// Writes a file for clients and returns its path.
    fn file(&self, name: &str, text: &str) -> String {
        let path = self.files.path().join(name);
        std::fs::write(&path, text).unwrap();
        path.display().to_string()
    }

    /// Makes the server write a file that only it can read.
    fn server_file(&self, name: &str, text: &str) {
        let lines = text.replace('\'', "''");
        self.cluster.run(
            "postgres",
            &format!(
                "COPY (SELECT unnest(string_to_array('{lines}', E'\\n'))) \
                 TO PROGRAM 'umask 077; cat > {name}'"
            ),
        );
    }

    /// Switches the server to these certificates. The role `postgres` does not need TLS, so that
    /// tests can change them again.
    fn serve(&self, (certificate, key): &(String, String), authority: &str) {
        self.server_file("tls.crt", certificate);
        self.server_file("tls.key", key);
        self.server_file("clients.crt", authority);
        self.server_file(
            "pg_hba.conf",
            "host all postgres all trust\nhostssl all tls all trust\n\
             hostnossl all plain all trust\n\
             hostssl all word all scram-sha-256\nhostssl all card all cert\n",
        );
        for setting in [
            "ssl = on",
            "ssl_cert_file = 'tls.crt'",
            "ssl_key_file = 'tls.key'",
            "ssl_ca_file = 'clients.crt'",
        ] {
            self.cluster.query("postgres", &format!("ALTER SYSTEM SET {setting}"));
        }
        // Once a new session shows this setting, the files have been reloaded too.
        let round = format!("round {}", ROUND.fetch_add(1, Ordering::Relaxed));
        self.cluster.query("postgres", &format!("ALTER SYSTEM SET log_line_prefix = '{round}'"));
        self.cluster.query("postgres", "SELECT pg_reload_conf()");
        while self.cluster.run("postgres", "SHOW log_line_prefix")[0][0].as_deref() != Some(&*round)
        {
            std::thread::yield_now();
        }
    }

    /// Connects, and returns whether the connection is encrypted, or the error.
    fn connect(&self, user: &str, host: &str, query: &str) -> Result<bool, String> {
        let port = self.cluster.port();
        let dsn = format!("postgresql://{user}@{host}:{port}/postgres?{query}");
        let server = Server::parse(&dsn, "test").map_err(|error| error.to_string())?;
        runtime().block_on(async {
            let opened = server.connect_to_cancel().await;
            let (client, driver, canceller) = opened.map_err(|error| error.to_string())?;
            let driver = tokio::spawn(drive(driver));
            let row = client
                .query_one("SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()", &[])
                .await
                .unwrap();
            // A cancel request uses the same TLS settings.
            let sleep = client.batch_execute("SELECT pg_sleep(60)");
            let cancelled = async {
                loop {
                    canceller.cancel().await;
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            };
            tokio::select! {
                slept = sleep => assert_eq!(slept.unwrap_err().code().unwrap().code(), "57014"),
                () = cancelled => {}
            }
            drop(client);
            driver.await.unwrap();
            Ok(row.get(0))
        })
    }
}

fn assert_refused(result: Result<bool, String>, words: &str, case: &str) {
    let reason = result.err().unwrap_or_else(|| panic!("{case} was accepted"));
    assert!(reason.contains(words), "{case}: {reason}");
}

#[test]
fn each_sslmode_accepts_and_refuses_what_psql_does() {
    let server = TlsServer::new();
    let (authority, other) = (Authority::new(), Authority::new());
    // TLS is not enabled on the server yet.
    assert_eq!(server.connect("postgres", "127.0.0.1", "sslmode=prefer"), Ok(false));
    assert_refused(
        server.connect("postgres", "127.0.0.1", "sslmode=require"),
        "does not support TLS",
        "plain",
    );
    server.serve(&authority.certify(&["localhost"], "db", 2090), &authority.pem);
    let roots = format!("sslrootcert={}", server.file("ca", &authority.pem));
    let others = format!("sslrootcert={}", server.file("other", &other.pem));
    let check = |user: &str, host: &str, query: &str| server.connect(user, host, query);
    let verify = |mode: &str, roots: &str| format!("sslmode={mode}&{roots}");
    for (user, host, query, is_encrypted) in [
        ("postgres", "127.0.0.1", "", true),
        ("postgres", "127.0.0.1", "sslmode=disable", false),
        ("postgres", "127.0.0.1", "sslmode=allow", false),
        ("tls", "127.0.0.1", "sslmode=allow", true),
        ("plain", "127.0.0.1", "sslmode=prefer", false),
        ("tls", "127.0.0.1", "sslmode=require", true),
        ("tls", "127.0.0.1", &verify("verify-ca", &roots), true),
        ("tls", "localhost", &verify("verify-full", &roots), true),
        // The effect of a wrong CA.
        ("postgres", "127.0.0.1", &verify("prefer", &others), false),
    ] {
        assert_eq!(check(user, host, query), Ok(is_encrypted), "{user} {query}");
    }
    let direct = check("tls", "127.0.0.1", "sslmode=require&sslnegotiation=direct");
    let version = server.cluster.run("postgres", "SHOW server_version_num");
    if version[0][0].as_deref() >= Some("170000") {
        assert_eq!(direct, Ok(true));
    } else {
        assert_refused(direct, "requires PostgreSQL 17", "direct");
    }
    for (user, host, query, words) in [
        ("tls", "127.0.0.1", "sslmode=disable", "no pg_hba.conf entry"),
        ("plain", "127.0.0.1", "sslmode=require", "SSL encryption"),
        ("tls", "127.0.0.1", &verify("verify-full", &roots), "sslmode=verify-ca"),
        ("tls", "localhost", &verify("verify-full", &others), "sslrootcert"),
        ("tls", "localhost", &verify("verify-ca", &others), "sslrootcert"),
        ("tls", "localhost", &verify("require", &others), "sslrootcert"),
        ("tls", "localhost", "sslrootcert=system", "sslrootcert"),
        ("tls", "localhost", "sslmode=verify-ca&sslrootcert=/none", "/none"),
    ] {
        assert_refused(check(user, host, query), words, query);
    }
    server.serve(&authority.certify(&["localhost"], "db", 2021), &authority.pem);
    assert_refused(check("tls", "localhost", &verify("verify-ca", &roots)), "expired", "expired");
    // Like the `openssl` default: a common name and no alternative names.
    server.serve(&authority.certify(&[], "localhost", 2090), &authority.pem);
    assert_eq!(check("tls", "localhost", &verify("verify-full", &roots)), Ok(true));
    assert!(check("tls", "127.0.0.1", &verify("verify-full", &roots)).is_err());
}

#[test]
fn logins_by_password_and_by_certificate_are_bound_to_tls() {
    let server = TlsServer::new();
    let authority = Authority::new();
    server.serve(&authority.certify(&["localhost"], "db", 2090), &authority.pem);
    for binding in ["disable", "prefer", "require"] {
        let query = format!("sslmode=require&channel_binding={binding}");
        assert_eq!(server.connect("word:pass%2Fw%40rd", "localhost", &query), Ok(true), "{query}");
        assert_eq!(server.connect("word:pass/w@rd", "localhost", &query), Ok(true), "{query}");
    }
    assert_refused(server.connect("word", "localhost", "sslmode=require"), "PGPASSWORD", "nothing");
    assert_refused(
        server.connect("postgres", "localhost", "channel_binding=require"),
        "channel binding",
        "a login without a password",
    );
    let (certificate, key) = authority.certify(&[], "card", 2090);
    let own = format!(
        "sslmode=require&sslcert={}&sslkey={}",
        server.file("card.crt", &certificate),
        server.file("card.key", &key)
    );
    assert_eq!(server.connect("card", "localhost", &own), Ok(true));
    assert!(server.connect("card", "localhost", "sslmode=require").is_err());
    let (_, other) = authority.certify(&[], "card", 2090);
    server.file("card.key", &other);
    assert_refused(
        server.connect("card", "localhost", &own),
        "does not match the certificate",
        "another's key",
    );
}

/// The commands in the PostgreSQL manual produce a version 1 certificate and a self-signed one.
#[test]
fn certificates_that_openssl_makes_by_default_are_checked_too() {
    let server = TlsServer::new();
    let folder = server.files.path();
    let openssl = |arguments: &str| {
        let made = std::process::Command::new("openssl")
            .args(arguments.split(' '))
            .current_dir(folder)
            .output()
            .unwrap();
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    };
    let read = |name: &str| std::fs::read_to_string(Path::new(folder).join(name)).unwrap();
    openssl("req -new -x509 -days 365 -nodes -out ca.crt -keyout ca.key -subj /CN=root");
    openssl("req -new -nodes -out old.csr -keyout old.key -subj /CN=localhost");
    openssl(
        "x509 -req -in old.csr -days 365 -CA ca.crt -CAkey ca.key -CAcreateserial -out old.crt",
    );
    openssl("req -new -x509 -days 365 -nodes -out own.crt -keyout own.key -subj /CN=localhost");
    for (name, authority, other) in [("old", "ca", "own"), ("own", "own", "ca")] {
        let certificate = (read(&format!("{name}.crt")), read(&format!("{name}.key")));
        server.serve(&certificate, &read("ca.crt"));
        let check = |host: &str, mode: &str, authority: &str| {
            let file = folder.join(format!("{authority}.crt"));
            server.connect("tls", host, &format!("sslmode={mode}&sslrootcert={}", file.display()))
        };
        assert_eq!(server.connect("tls", "localhost", "sslmode=require"), Ok(true), "{name}");
        assert_eq!(check("localhost", "verify-full", authority), Ok(true), "{name}");
        assert!(check("127.0.0.1", "verify-full", authority).is_err(), "{name}");
        assert!(check("localhost", "verify-ca", other).is_err(), "{name}");
    }
}
