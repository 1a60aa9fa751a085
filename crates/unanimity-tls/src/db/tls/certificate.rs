//! Verifies a server's certificate the way libpq and Java clients do.
//!
//! `webpki` verifies the certificates that it supports: X.509 v3 with subject alternative names.
//! But servers often use a certificate that is self-signed, has only a common name, or is X.509 v1,
//! because `openssl` creates those by default. This module verifies them itself.

use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use sha2::{Digest as _, Sha256, Sha384, Sha512};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{ASN1Time, FromDer as _, X509Version};

use crate::model::time::Timestamp;

/// The trusted certificate authorities.
#[derive(Debug)]
pub(super) struct Roots {
    pub(super) store: RootCertStore,
    /// The same certificates, for direct comparison with a server's certificate.
    pub(super) certificates: Vec<CertificateDer<'static>>,
}

/// Verifies a server's certificate.
#[derive(Debug)]
pub(super) struct Verifier {
    /// If `None`, any issuer is accepted.
    pub(super) roots: Option<Roots>,
    pub(super) verifies_host_name: bool,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(roots) = &self.roots {
            self.check_authority(roots, certificate, intermediates, now)?;
        }
        if self.verifies_host_name {
            check_name(certificate, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if is_version_1(certificate) {
            return self.verify_signature(message, certificate, signed);
        }
        verify_tls12_signature(message, certificate, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if is_version_1(certificate) {
            return self.verify_signature(message, certificate, signed);
        }
        verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl Verifier {
    fn check_authority(
        &self,
        roots: &Roots,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        if roots.certificates.contains(certificate) {
            return check_time(&parsed(certificate)?, now);
        }
        if is_version_1(certificate) {
            return check_issuer(roots, certificate, now);
        }
        verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(certificate)?,
            &roots.store,
            intermediates,
            now,
            self.algorithms.all,
        )
    }

    /// Like the `rustls` signature checks, but supports X.509 v1 certificates.
    fn verify_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let parsed = parsed(certificate)?;
        let key = &parsed.public_key().subject_public_key.data;
        let mut schemes = self.algorithms.mapping.iter();
        let (_, algorithms) = schemes
            .find(|(scheme, _)| *scheme == signed.scheme)
            .ok_or(CertificateError::BadSignature)?;
        let is_valid = algorithms
            .iter()
            .any(|algorithm| algorithm.verify_signature(key, message, signed.signature()).is_ok());
        if is_valid {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }
}

fn parsed<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, Error> {
    let parsed = X509Certificate::from_der(certificate.as_ref());
    Ok(parsed.map_err(|_| CertificateError::BadEncoding)?.1)
}

/// The expiry time of a certificate.
pub(super) fn expires_at(certificate: &CertificateDer<'_>) -> Option<Timestamp> {
    let seconds = parsed(certificate).ok()?.validity().not_after.timestamp();
    Some(Timestamp(0) + Duration::from_secs(u64::try_from(seconds).unwrap_or(0)))
}

fn is_version_1(certificate: &CertificateDer<'_>) -> bool {
    parsed(certificate).is_ok_and(|parsed| parsed.version() == X509Version::V1)
}

fn check_time(certificate: &X509Certificate<'_>, now: UnixTime) -> Result<(), Error> {
    let seconds = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    let now = ASN1Time::from_timestamp(seconds).map_err(|_| CertificateError::BadEncoding)?;
    if now > certificate.validity().not_after {
        return Err(CertificateError::Expired.into());
    }
    if now < certificate.validity().not_before {
        return Err(CertificateError::NotValidYet.into());
    }
    Ok(())
}

/// Checks that a trusted CA signed the certificate directly. Intermediates are not allowed, because
/// a certificate without extensions does not state what it may be used for.
fn check_issuer(
    roots: &Roots,
    certificate: &CertificateDer<'_>,
    now: UnixTime,
) -> Result<(), Error> {
    let certificate = parsed(certificate)?;
    check_time(&certificate, now)?;
    for root in &roots.certificates {
        let Ok(root) = parsed(root) else { continue };
        let is_authority = root.version() == X509Version::V1 || root.is_ca();
        if is_authority
            && root.subject().as_raw() == certificate.issuer().as_raw()
            && certificate.verify_signature(Some(root.public_key())).is_ok()
        {
            return check_time(&root, now);
        }
    }
    Err(CertificateError::UnknownIssuer.into())
}

/// Checks the subject alternative names, or the common name if there are none.
fn check_name(certificate: &CertificateDer<'_>, name: &ServerName<'_>) -> Result<(), Error> {
    let parsed = parsed(certificate)?;
    let alternatives = parsed.subject_alternative_name().ok().flatten();
    let has_alternatives = alternatives.is_some_and(|names| {
        let mut names = names.value.general_names.iter();
        names.any(|name| matches!(name, GeneralName::DNSName(_) | GeneralName::IPAddress(_)))
    });
    if has_alternatives {
        return verify_server_name(&ParsedCertificate::try_from(certificate)?, name);
    }
    let wanted = name.to_str();
    let mut names = parsed.subject().iter_common_name().filter_map(|name| name.as_str().ok());
    if names.any(|name| matches_host_name(name, &wanted)) {
        return Ok(());
    }
    Err(CertificateError::NotValidForName.into())
}

/// A leading `*.` matches exactly one label.
fn matches_host_name(pattern: &str, name: &str) -> bool {
    let name = name.trim_end_matches('.');
    match (pattern.strip_prefix("*."), name.split_once('.')) {
        (Some(domain), Some((_, rest))) => {
            domain.contains('.') && domain.eq_ignore_ascii_case(rest)
        }
        _ => pattern.eq_ignore_ascii_case(name),
    }
}

/// The SCRAM channel binding data (RFC 5929, `tls-server-end-point`): the certificate's hash, using
/// the hash function of its signature. `None` if the signature algorithm has no such hash function.
pub fn end_point(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    let parsed = parsed(certificate).ok()?;
    let algorithm = parsed.signature_algorithm.algorithm.to_id_string();
    Some(match algorithm.as_str() {
        // MD5 and SHA-1 are upgraded to SHA-256. The OIDs are for RSA, then ECDSA.
        "1.2.840.113549.1.1.4"
        | "1.2.840.113549.1.1.5"
        | "1.2.840.113549.1.1.11"
        | "1.2.840.10045.4.1"
        | "1.2.840.10045.4.3.2" => Sha256::digest(certificate).to_vec(),
        "1.2.840.113549.1.1.12" | "1.2.840.10045.4.3.3" => Sha384::digest(certificate).to_vec(),
        "1.2.840.113549.1.1.13" | "1.2.840.10045.4.3.4" => Sha512::digest(certificate).to_vec(),
        _ => return None,
    })
}
