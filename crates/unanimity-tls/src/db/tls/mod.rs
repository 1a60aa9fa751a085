//! Client-side TLS, configured from the files named in the user's settings.
//!
//! `certificate` verifies the server's certificate. Invariant: a replaced file takes effect on the
//! next connection, because short-lived certificates are renewed while a service is running.

mod anonymous;
mod certificate;
mod expiry;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{
    AlertDescription, CertificateError, ClientConfig, Error, InconsistentKeys, RootCertStore,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use self::certificate::{Roots, Verifier};
use crate::base::stamps::{Stamps, stamps};
use crate::base::sync::lock;

pub use self::anonymous::{anonymous, channel_binding};
pub use self::certificate::end_point;
pub use self::expiry::certificate_expiries;
pub use self::expiry::{Purpose, note_file, note_loaded};

/// The cryptography of every connection.
#[expect(deprecated, reason = "the other provider needs CMake and a C++ compiler on some systems")]
pub fn provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// The certificate authorities that are trusted to sign server certificates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Authorities {
    /// The system's trust store.
    System,
    File(PathBuf),
}

/// The names of the settings that refer to files, for error messages.
#[derive(Clone, Copy, Debug)]
pub struct SettingNames {
    pub authorities: &'static str,
    pub certificate: &'static str,
    pub key: &'static str,
}

/// A client's TLS settings.
#[derive(Clone, Debug)]
pub struct ClientSettings {
    pub names: SettingNames,
    /// If `None`, any issuer is accepted.
    pub authorities: Option<Authorities>,
    pub certificate: Option<PathBuf>,
    pub key: Option<PathBuf>,
    /// Whether the server's certificate must match the host name.
    pub verifies_host_name: bool,
    /// Whether the client sends the host name (SNI).
    pub sends_sni: bool,
    pub tls13_only: bool,
    /// The ALPN protocol to negotiate with the server.
    pub protocol: Option<&'static [u8]>,
}

/// Provides the TLS configuration for each connection.
pub struct ClientTls {
    settings: ClientSettings,
    /// The cached configuration, with the modification stamps of its files.
    known: Mutex<Option<(Stamps, Arc<ClientConfig>)>>,
}

impl ClientTls {
    pub fn new(settings: ClientSettings) -> Self {
        if let Some(Authorities::File(file)) = &settings.authorities {
            note_file(file, Purpose::Authorities);
        }
        if let Some(file) = &settings.certificate {
            note_file(file, Purpose::Identity);
        }
        Self { settings, known: Mutex::default() }
    }

    /// The configuration for the next connection.
    pub fn config(&self) -> Result<Arc<ClientConfig>, String> {
        let settings = &self.settings;
        let authorities = match &settings.authorities {
            Some(Authorities::File(file)) => Some(file),
            _ => None,
        };
        let files = [authorities, settings.certificate.as_ref(), settings.key.as_ref()];
        let stamps = stamps(files.into_iter().flatten().map(PathBuf::as_path));
        let mut known = lock(&self.known);
        if let Some((of, config)) = &*known
            && *of == stamps
        {
            return Ok(config.clone());
        }
        let config = Arc::new(settings.config()?);
        *known = Some((stamps, config.clone()));
        Ok(config)
    }
}

/// Performs the TLS handshake with the server `name`.
pub async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    config: Arc<ClientConfig>,
    name: &str,
) -> io::Result<TlsStream<S>> {
    let server = ServerName::try_from(name.to_owned()).map_err(|_| {
        let reason = format!("'{name}' is not a valid server name for TLS");
        io::Error::new(io::ErrorKind::InvalidInput, reason)
    })?;
    TlsConnector::from(config).connect(server, stream).await
}

/// Why a handshake failed, in the cases that a change of settings can fix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mismatch {
    /// The server's certificate was issued by an unknown CA.
    Authority,
    /// The certificate is for another host.
    Name,
    /// The certificate is invalid for another reason, such as expiry.
    Certificate,
    /// The server rejected the client, whose certificate may be missing or wrong.
    Client,
    /// The server does not speak TLS, or closed the connection.
    Protocol,
}

impl Mismatch {
    /// Classifies an error from the handshake, or from a read after it.
    pub fn of(error: &io::Error) -> Option<Self> {
        if error.kind() == io::ErrorKind::InvalidInput {
            return None;
        }
        let Some(cause) = error.get_ref().and_then(|cause| cause.downcast_ref::<Error>()) else {
            return Some(Self::Protocol);
        };
        match cause {
            // A bad signature usually means that the CA was recreated under the same name.
            Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature,
            ) => Some(Self::Authority),
            Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            ) => Some(Self::Name),
            Error::InvalidCertificate(_) => Some(Self::Certificate),
            Error::AlertReceived(alert) if *alert != AlertDescription::ProtocolVersion => {
                Some(Self::Client)
            }
            Error::InvalidMessage(_) => Some(Self::Protocol),
            _ => None,
        }
    }
}

impl ClientSettings {
    fn config(&self) -> Result<ClientConfig, String> {
        let provider = Arc::new(provider());
        let versions = if self.tls13_only { &[&TLS13][..] } else { &[&TLS13, &TLS12] };
        let verifier = Verifier {
            roots: self.authorities.as_ref().map(|roots| self.roots(roots)).transpose()?,
            verifies_host_name: self.verifies_host_name,
            algorithms: provider.signature_verification_algorithms,
        };
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(versions)
            .map_err(|error| error.to_string())?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match &self.certificate {
            Some(certificate) => {
                let own = self.own_certificate(certificate, &provider)?;
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own)))
            }
            None => builder.with_no_client_auth(),
        };
        config.enable_sni = self.sends_sni;
        config.alpn_protocols = self.protocol.iter().map(|protocol| protocol.to_vec()).collect();
        Ok(config)
    }

    fn roots(&self, authorities: &Authorities) -> Result<Roots, String> {
        let setting = self.names.authorities;
        let (certificates, nothing) = match authorities {
            Authorities::File(file) => (
                certificates(setting, file)?,
                unusable(setting, file, "none of its certificates can be parsed"),
            ),
            Authorities::System => (
                rustls_native_certs::load_native_certs().certs,
                format!(
                    "this machine has no CA certificates; install ca-certificates, or specify \
                     a file with {setting}"
                ),
            ),
        };
        let mut store = RootCertStore::empty();
        let (added, _) = store.add_parsable_certificates(certificates.iter().cloned());
        if added == 0 { Err(nothing) } else { Ok(Roots { store, certificates }) }
    }

    fn own_certificate(
        &self,
        certificate: &Path,
        provider: &CryptoProvider,
    ) -> Result<CertifiedKey, String> {
        let names = &self.names;
        let chain = certificates(names.certificate, certificate)?;
        let Some(key) = &self.key else {
            return Err(format!(
                "{} is set, but its private key is not; specify the key file with {}",
                names.certificate, names.key
            ));
        };
        let refused = |reason: &dyn std::fmt::Display| unusable(names.key, key, reason);
        let der = PrivateKeyDer::from_pem_file(key).map_err(|error| {
            refused(&format!(
                "{error}; it must be an unencrypted PEM key, such as one written by `openssl pkey`"
            ))
        })?;
        let signer = provider.key_provider.load_private_key(der);
        let own = CertifiedKey::new(chain, signer.map_err(|error| refused(&error))?);
        // Any other error only means that the certificate is X.509 v1.
        if own.keys_match() == Err(Error::InconsistentKeys(InconsistentKeys::KeyMismatch)) {
            let reason = format!("it does not match the certificate in {}", names.certificate);
            return Err(refused(&reason));
        }
        Ok(own)
    }
}

fn certificates(setting: &str, file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let found =
        CertificateDer::pem_file_iter(file).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) => Err(unusable(setting, file, "it contains no PEM certificate")),
        Err(error) => Err(unusable(setting, file, error)),
    }
}

fn unusable(setting: &str, file: &Path, reason: impl std::fmt::Display) -> String {
    format!("{setting}={} cannot be used: {reason}", file.display())
}
