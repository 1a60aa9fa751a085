//! Mutual TLS 1.3 between nodes, using rustls with the `ring` provider.
//!
//! Each side checks that the peer's certificate is signed by a trusted CA, and that one of its
//! subject alternative names (a DNS name or IP address) matches the node, as in RFC 9525. For a
//! node id of the form `host:port`, the name is the host. `credentials` reloads the files when they
//! change. An expired certificate is logged only by the nodes that reject it, so each node also
//! checks its own.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, Error, RootCertStore, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::options::{SetupError, TlsFiles};
use crate::db::tls::{self, Purpose};
use crate::model::time::Timestamp;

/// How long before a certificate expires to start warning.
const WARN_BEFORE: Duration = Duration::from_secs(14 * 86_400);
/// The interval between warnings, in seconds.
const WARN_INTERVAL_SECS: u64 = 3_600;

/// A node's server and client TLS configurations.
#[derive(Clone)]
pub(super) struct Tls {
    pub(super) acceptor: TlsAcceptor,
    pub(super) connector: TlsConnector,
    own: Arc<OwnCertificate>,
}

/// The certificate that this process presents to others.
struct OwnCertificate {
    path: PathBuf,
    chain: Vec<CertificateDer<'static>>,
    roots: Arc<RootCertStore>,
    /// The time of the last warning, in seconds since the epoch.
    warned_at: AtomicU64,
}

impl OwnCertificate {
    /// The expiry time of the certificate or an intermediate, if it is before `now`.
    fn expired_before(&self, now: UnixTime) -> Option<Timestamp> {
        let parsed = ParsedCertificate::try_from(&self.chain[0]).ok()?;
        let algorithms = crate::db::tls::provider().signature_verification_algorithms;
        let checked = rustls::client::verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &self.roots,
            &self.chain[1..],
            now,
            algorithms.all,
        );
        let Err(Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. })) =
            checked
        else {
            return None;
        };
        Some(Timestamp(0) + Duration::from_secs(not_after.as_secs()))
    }

    /// The warning that applies at `now`, if any.
    fn warning(&self, now: Duration) -> Option<ExpiryWarning> {
        if let Some(ended_at) = self.expired_before(UnixTime::since_unix_epoch(now)) {
            return Some(ExpiryWarning::Expired(ended_at));
        }
        let soon = UnixTime::since_unix_epoch(now + WARN_BEFORE);
        self.expired_before(soon).map(ExpiryWarning::ExpiresSoon)
    }
}

/// A warning about this node's certificate.
#[derive(Debug, PartialEq, Eq)]
enum ExpiryWarning {
    Expired(Timestamp),
    ExpiresSoon(Timestamp),
}

fn tls_error<'a>(
    what: &'static str,
    path: &'a Path,
) -> impl Fn(&dyn std::fmt::Display) -> SetupError + 'a {
    move |reason| SetupError::Tls { what, path: path.to_owned(), reason: reason.to_string() }
}

fn certificates(
    what: &'static str,
    path: &Path,
) -> Result<Vec<CertificateDer<'static>>, SetupError> {
    let tls_error = tls_error(what, path);
    let read = CertificateDer::pem_file_iter(path).map_err(|error| tls_error(&error))?;
    let found = read.collect::<Result<Vec<_>, _>>().map_err(|error| tls_error(&error))?;
    if found.is_empty() {
        return Err(tls_error(&"the file contains no PEM certificate"));
    }
    Ok(found)
}

impl Tls {
    /// Loads the files. If `node` is set, checks that the certificate is valid for it.
    pub(super) fn load(files: &TlsFiles, node: Option<&str>) -> Result<Self, SetupError> {
        let name = node.map(name_of).transpose()?;
        let chain = certificates("node certificate", &files.certificate)?;
        let key_error = tls_error("node key", &files.key);
        let key = PrivateKeyDer::from_pem_file(&files.key).map_err(|error| key_error(&error))?;
        let authorities = certificates("CA certificate", &files.authority)?;
        let mut roots = RootCertStore::empty();
        let added = authorities.iter().try_for_each(|it| roots.add(it.clone()));
        added.map_err(|error| tls_error("CA certificate", &files.authority)(&error))?;
        let roots = Arc::new(roots);
        if let Some(name) = name.filter(|name| !is_named(&chain[0], name)) {
            let reason = format!(
                "the certificate is not valid for this node; issue a certificate with \"{}\" \
                 among its subject alternative names",
                name.to_str()
            );
            return Err(tls_error("node certificate", &files.certificate)(&reason));
        }
        let provider = Arc::new(crate::db::tls::provider());
        let fits = "rustls supports TLS 1.3 with ring";
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
            .build()
            .map_err(|error| tls_error("CA certificate", &files.authority)(&error))?;
        let server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])
            .expect(fits)
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain.clone(), key.clone_key())
            .map_err(|error| key_error(&error))?;
        let client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .expect(fits)
            .with_root_certificates(roots.clone())
            .with_client_auth_cert(chain.clone(), key)
            .map_err(|error| key_error(&error))?;
        tls::note_loaded(&files.certificate, Purpose::Identity, &chain);
        tls::note_loaded(&files.authority, Purpose::Authorities, &authorities);
        let path = files.certificate.clone();
        let own = Arc::new(OwnCertificate { path, chain, roots, warned_at: AtomicU64::new(0) });
        let tls =
            Self { acceptor: Arc::new(server).into(), connector: Arc::new(client).into(), own };
        tls.warn_before_expiry();
        Ok(tls)
    }

    /// Warns, at most once an hour, if this node's certificate has expired or is about to.
    pub(super) fn warn_before_expiry(&self) {
        let (now, last) = (UnixTime::now().as_secs(), self.own.warned_at.load(Ordering::Relaxed));
        if now.saturating_sub(last) < WARN_INTERVAL_SECS {
            return;
        }
        self.own.warned_at.store(now, Ordering::Relaxed);
        let path = self.own.path.display();
        match self.own.warning(Duration::from_secs(now)) {
            Some(ExpiryWarning::Expired(at)) => tracing::error!(
                %path,
                expired_at = %at,
                "this node's certificate has expired, so other nodes reject it; replace the \
                 certificate file"
            ),
            Some(ExpiryWarning::ExpiresSoon(at)) => tracing::warn!(
                %path,
                expires_at = %at,
                "this node's certificate expires soon, after which other nodes will reject it; \
                 replace the certificate file"
            ),
            None => {}
        }
    }
}

/// The name that a node's certificate must contain.
pub(super) fn name_of(node: &str) -> Result<ServerName<'static>, SetupError> {
    let host = match node.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() => host,
        _ => node,
    };
    let bare = host.trim_start_matches('[').trim_end_matches(']').to_owned();
    ServerName::try_from(bare).map_err(|_| SetupError::TlsName(node.to_owned()))
}

/// Whether an already verified certificate is valid for this name.
pub(super) fn is_named(certificate: &CertificateDer<'_>, name: &ServerName<'_>) -> bool {
    ParsedCertificate::try_from(certificate)
        .is_ok_and(|parsed| rustls::client::verify_server_name(&parsed, name).is_ok())
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, date_time_ymd};
    use tempfile::TempDir;

    use super::*;

    /// Seconds since the epoch at the beginning of a day of 2030.
    fn of_2030(day: u64) -> Duration {
        Duration::from_secs(1_893_456_000 + (day - 1) * 86_400)
    }

    #[test]
    fn a_node_says_when_its_own_certificate_ends() {
        let folder = TempDir::new().unwrap();
        let path = |name: &str| folder.path().join(name);
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let authority_key = KeyPair::generate().unwrap();
        let authority = params.self_signed(&authority_key).unwrap();
        std::fs::write(path("ca"), authority.pem()).unwrap();
        let issuer = Issuer::new(params, authority_key);
        let mut params = CertificateParams::new(vec!["a".to_owned()]).unwrap();
        params.not_before = date_time_ymd(2029, 1, 1);
        params.not_after = date_time_ymd(2030, 1, 31);
        let key = KeyPair::generate().unwrap();
        std::fs::write(path("own"), params.signed_by(&key, &issuer).unwrap().pem()).unwrap();
        std::fs::write(path("key"), key.serialize_pem()).unwrap();
        let files = TlsFiles { certificate: path("own"), key: path("key"), authority: path("ca") };
        let own = Tls::load(&files, Some("a")).unwrap().own;
        let end = Timestamp(0) + of_2030(31);
        assert_eq!(own.warning(of_2030(1)), None);
        assert_eq!(own.warning(of_2030(20)), Some(ExpiryWarning::ExpiresSoon(end)));
        assert_eq!(own.warning(of_2030(32)), Some(ExpiryWarning::Expired(end)));
    }
}
