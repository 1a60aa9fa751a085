//! Tracks the expiry times of the certificates that this process uses.
//!
//! A component registers each file that it uses once, and metrics, alerts and `doctor` list them
//! all. Files are read when they are listed. Invariant: the lock is never held while a file is
//! read.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use super::certificate::expires_at;
use crate::base::stamps::{Stamps, stamps};
use crate::base::sync::lock;
use crate::model::time::Timestamp;

/// The maximum number of registered files, which is more than a process uses in practice.
const FILES_MAX: usize = 1_000;

/// What the certificates in a file are used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// This process's certificate chain. Every certificate must be valid.
    Identity,
    /// CA certificates. One valid certificate is enough.
    Authorities,
}

impl Purpose {
    /// The effective expiry time of a file with these certificates.
    fn end(self, certificates: &[CertificateDer<'_>]) -> Option<Timestamp> {
        let ends = certificates.iter().filter_map(expires_at);
        match self {
            Self::Identity => ends.min(),
            Self::Authorities => ends.max(),
        }
    }
}

/// A registered file and its expiry time.
#[derive(Clone)]
enum CertificateFile {
    /// The file is read for each connection.
    OnDisk(Purpose, Stamps, Option<Timestamp>),
    /// The process uses the contents that it last loaded, even if the file has changed since.
    InMemory(Option<Timestamp>),
}

static FILES: Mutex<BTreeMap<PathBuf, CertificateFile>> = Mutex::new(BTreeMap::new());

fn register(path: &Path, file: CertificateFile) {
    let mut all = lock(&FILES);
    if all.len() < FILES_MAX || all.contains_key(path) {
        all.insert(path.to_owned(), file);
    }
}

/// Registers a file that is read for each connection.
pub fn note_file(file: &Path, purpose: Purpose) {
    register(file, CertificateFile::OnDisk(purpose, Stamps::new(), None));
}

/// Registers certificates that were loaded from a file, and stay in use until it is reloaded.
pub fn note_loaded(file: &Path, purpose: Purpose, certificates: &[CertificateDer<'_>]) {
    register(file, CertificateFile::InMemory(purpose.end(certificates)));
}

/// The certificate files that this process has used since it started, with their expiry times.
pub fn certificate_expiries() -> Vec<(PathBuf, Timestamp)> {
    let all = lock(&FILES).clone();
    let mut found = Vec::new();
    for (path, file) in all {
        let end = match file {
            CertificateFile::InMemory(end) => end,
            CertificateFile::OnDisk(purpose, known, end) => {
                let current = stamps([path.as_path()]);
                if current == known {
                    end
                } else {
                    let end = read(&path, purpose);
                    register(&path, CertificateFile::OnDisk(purpose, current, end));
                    end
                }
            }
        };
        found.extend(end.map(|end| (path, end)));
    }
    found
}

/// The expiry time of a file, or `None` if it has no readable certificate.
fn read(file: &Path, purpose: Purpose) -> Option<Timestamp> {
    let read = CertificateDer::pem_file_iter(file).ok()?;
    let certificates: Vec<_> = read.map_while(Result::ok).collect();
    purpose.end(&certificates)
}
