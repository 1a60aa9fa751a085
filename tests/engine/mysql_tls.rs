//! Tests that the MySQL participant enforces the TLS mode in its DSN, with a real server and
//! certificates.

use std::path::Path;

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use unanimity::model::outcome::{Acknowledgement, Vote};

use crate::mysql::{add, attached, commit, prepare};
use crate::support::mariadb::MariaDbServer;

/// Writes the files of a CA and of a server certificate that it issued for `name`.
fn certify(folder: &Path, name: &str) {
    let mut authority = CertificateParams::new(Vec::new()).unwrap();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().unwrap();
    let write = |file: &str, text: String| std::fs::write(folder.join(file), text).unwrap();
    write("ca.pem", authority.self_signed(&key).unwrap().pem());
    let issuer = Issuer::new(authority, key);
    let key = KeyPair::generate().unwrap();
    let server = CertificateParams::new(vec![name.to_owned()]).unwrap();
    write("server.pem", server.signed_by(&key, &issuer).unwrap().pem());
    write("server.key", key.serialize_pem());
}

#[test]
fn tls_is_as_strict_as_the_dsn_says() {
    let folder = tempfile::tempdir().unwrap();
    certify(folder.path(), "127.0.0.1");
    // The server runs as another user.
    std::process::Command::new("chmod").args(["-R", "a+rX"]).arg(folder.path()).status().unwrap();
    let path = |name: &str| folder.path().join(name).display().to_string();
    let options = [
        format!("--ssl-cert={}", path("server.pem")),
        format!("--ssl-key={}", path("server.key")),
        "--require-secure-transport=0".to_owned(),
    ];
    let server = MariaDbServer::start(&options.each_ref().map(String::as_str));
    let database = server.create_database();
    server.run(&database, "CREATE TABLE account (id BIGINT PRIMARY KEY, balance BIGINT)");
    server.run("mysql", "ALTER USER 'app'@'%' REQUIRE SSL");
    let reach = |host: &str, query: &str| {
        let url = format!("{}{query}", server.url(&database)).replace("127.0.0.1", host);
        attached(&url, "journal", "bank").map_err(|error| error.message)
    };
    assert!(reach("127.0.0.1", "?ssl-mode=disabled").is_err(), "the server wants TLS of this user");
    let authority = format!("?ssl-ca={}", path("ca.pem"));
    for good in ["", "?ssl-mode=required", &authority] {
        let (store, id) = (reach("127.0.0.1", good).unwrap(), format!("with {good}"));
        assert_eq!(prepare(&store, &id, vec![add(1, 1)]), Vote::Commit, "{good}");
        assert_eq!(commit(&store, &id), Acknowledgement::Done);
    }
    // The certificate is for another name, or its CA is not trusted.
    for (host, bad) in [("localhost", &*authority), ("127.0.0.1", "?ssl-mode=verify-identity")] {
        let reason = reach(host, bad).err().unwrap_or_else(|| panic!("{bad} was accepted"));
        assert!(reason.to_lowercase().contains("certificate"), "{reason}");
    }
}
