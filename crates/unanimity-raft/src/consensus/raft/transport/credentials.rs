//! The credentials that nodes use to authenticate each other, and their rotation at run time.
//!
//! Invariants: a replaced file takes effect at the next [`CredentialSource::refresh`]. Unusable
//! files change nothing, and the reason is logged. No message contains a secret.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::sync::{Arc, Mutex};

use tokio::sync::watch;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::handshake_message::SecurityKind;
use super::options::{Security, SetupError};
use super::proof::{SECRET_BYTES_MIN, Secret, Secrets};
use super::tls::Tls;
use crate::base::stamps::{Stamps, stamps};
use crate::base::sync::lock;
use crate::config::secret_of;
use crate::db::tls::anonymous;

/// The maximum size of a secrets file.
const FILE_BYTES_MAX: u64 = 64 * 1024;

/// The credentials of a node or client.
pub(super) enum Credentials {
    Open,
    /// The secrets, and both ends of the TLS sessions in which they are proved.
    Secrets(Secrets, TlsAcceptor, TlsConnector),
    Tls(Tls),
}

impl Credentials {
    /// Loads the credentials of a node, or of a client if `node` is `None`.
    fn load(security: &Security, node: Option<&str>) -> Result<Self, SetupError> {
        Ok(match security {
            Security::Open { .. } => Self::Open,
            Security::Secret(secrets) => Self::of_secrets(secrets.clone())?,
            Security::SecretFile(file) => Self::of_secrets(secrets_of(file)?)?,
            Security::Tls(files) => Self::Tls(Tls::load(files, node)?),
        })
    }

    fn of_secrets(secrets: Secrets) -> Result<Self, SetupError> {
        let (acceptor, connector) =
            anonymous().map_err(|error| SetupError::SessionKey(error.to_string()))?;
        Ok(Self::Secrets(secrets, acceptor, connector))
    }

    pub(super) fn kind(&self) -> SecurityKind {
        match self {
            Self::Open => SecurityKind::Open,
            Self::Secrets(..) => SecurityKind::Secret,
            Self::Tls(_) => SecurityKind::Tls,
        }
    }

    /// The secrets that a caller tries in order until the peer accepts one. `None` stands for a
    /// connection without a secret.
    pub(super) fn choices(&self) -> Vec<Option<&Secret>> {
        match self {
            Self::Secrets(secrets, ..) => secrets.iter().map(Some).collect(),
            _ => vec![None],
        }
    }
}

fn secrets_of(file: &Path) -> Result<Secrets, SetupError> {
    let unusable = |reason: String| SetupError::Secret { path: file.to_owned(), reason };
    let mut text = Vec::new();
    let read = File::open(file).and_then(|open| open.take(FILE_BYTES_MAX).read_to_end(&mut text));
    read.map_err(|error| unusable(error.to_string()))?;
    Secrets::new(&secret_of(&text)).ok_or_else(|| {
        unusable(format!("each secret must be at least {SECRET_BYTES_MIN} bytes long"))
    })
}

/// Supplies the latest credentials to each connection.
pub(super) struct CredentialSource {
    security: Security,
    node: Option<String>,
    /// The stamps of the most recently read files, even if they were unusable.
    read_files: Mutex<Stamps>,
    latest: watch::Sender<Arc<Credentials>>,
}

impl CredentialSource {
    /// Loads the credentials of a node, or of a client if `node` is `None`.
    pub(super) fn load(security: &Security, node: Option<&str>) -> Result<Self, SetupError> {
        let read_files = Mutex::new(stamps(files_of(security)));
        let latest = watch::Sender::new(Arc::new(Credentials::load(security, node)?));
        Ok(Self { security: security.clone(), node: node.map(str::to_owned), read_files, latest })
    }

    pub(super) fn latest(&self) -> Arc<Credentials> {
        self.latest.borrow().clone()
    }

    /// Reloads the files if they were replaced.
    pub(super) fn refresh(&self) {
        if let Credentials::Tls(tls) = &*self.latest() {
            tls.warn_before_expiry();
        }
        let now = stamps(files_of(&self.security));
        let mut read_files = lock(&self.read_files);
        if *read_files == now {
            return;
        }
        *read_files = now;
        match Credentials::load(&self.security, self.node.as_deref()) {
            Ok(credentials) => {
                tracing::info!("reloaded this node's credentials");
                self.latest.send_replace(Arc::new(credentials));
            }
            Err(error) => tracing::error!(
                %error,
                "could not load this node's new credentials; the previous ones remain in use"
            ),
        }
    }

    /// Completes when the secret is no longer accepted.
    pub(super) async fn revoked(&self, secret: Option<&Secret>) {
        let is_revoked = |now: &Arc<Credentials>| match (&**now, secret) {
            (Credentials::Secrets(secrets, ..), Some(secret)) => {
                secrets.iter().all(|it| it != secret)
            }
            _ => false,
        };
        // This cannot fail, because the sender lives as long as `self`.
        let _ = self.latest.subscribe().wait_for(is_revoked).await;
    }
}

/// The files that may be replaced.
fn files_of(security: &Security) -> Vec<&Path> {
    match security {
        Security::Open { .. } | Security::Secret(_) => Vec::new(),
        Security::SecretFile(file) => vec![file],
        Security::Tls(files) => vec![&files.certificate, &files.key, &files.authority],
    }
}
