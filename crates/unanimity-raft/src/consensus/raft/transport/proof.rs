//! Shared-secret authentication: proves that both ends of a TLS session know the secret. This
//! module is pure logic, and takes nonces as arguments.
//!
//! The challenge-response protocol follows ISO/IEC 9798-4 (mutual authentication, three passes).
//! Each side presents `HMAC-SHA256(secret, its role, transcript)`. The transcript is the session's
//! channel binding and everything sent so far, so a proof is worthless in any other session. The
//! caller goes first, so an unauthenticated caller gets nothing to test password guesses against.
//!
//! Invariants: the secret is never sent, displayed or logged. Comparisons take constant time.

use std::fmt;

use ring::hmac;

use crate::config::secrets_in;

/// The size of a nonce.
pub(super) const NONCE_BYTES: usize = 32;
/// The size of a proof.
pub(super) const PROOF_BYTES: usize = 32;
/// The minimum length of a secret, in bytes.
pub(super) const SECRET_BYTES_MIN: usize = 16;

/// The two ends of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// The end that opened the connection.
    Caller,
    /// The end that accepted the connection.
    Responder,
}

/// A secret shared by a cluster's nodes.
#[derive(Clone)]
pub(super) struct Secret(hmac::Key);

impl Secret {
    /// Creates a secret. Returns `None` if it is shorter than 16 bytes.
    pub(super) fn new(secret: &[u8]) -> Option<Self> {
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
        (secret.len() >= SECRET_BYTES_MIN).then_some(Self(key))
    }

    /// Computes the proof that `role` knows the secret.
    pub(super) fn proof(&self, role: Role, transcript: &[u8]) -> [u8; PROOF_BYTES] {
        let tag = hmac::sign(&self.0, &signed(role, transcript));
        tag.as_ref().try_into().expect("HMAC-SHA256 has 32 bytes")
    }

    /// Whether `proof` is a valid proof for `role`.
    pub(super) fn verify(&self, role: Role, transcript: &[u8], proof: &[u8]) -> bool {
        hmac::verify(&self.0, &signed(role, transcript), proof).is_ok()
    }
}

impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        self.verify(Role::Caller, &[], &other.proof(Role::Caller, &[]))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// The secrets that nodes accept. There is at least one, and several during a rotation.
#[derive(Clone, Debug)]
pub struct Secrets(Vec<Secret>);

impl Secrets {
    /// Parses secrets from text with `config::secrets_in`. Returns `None` if any is shorter than 16
    /// bytes.
    pub fn new(text: &[u8]) -> Option<Self> {
        secrets_in(text).into_iter().map(Secret::new).collect::<Option<_>>().map(Self)
    }

    /// In the order in which a caller tries them.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Secret> {
        self.0.iter()
    }
}

fn signed(role: Role, transcript: &[u8]) -> Vec<u8> {
    let purpose: &[u8] = match role {
        Role::Caller => b"unanimity proof of the caller\0",
        Role::Responder => b"unanimity proof of the answerer\0",
    };
    [purpose, transcript].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRANSCRIPT: &[u8] = b"what was said";

    fn secret(text: &str) -> Secret {
        Secret::new(text.as_bytes()).unwrap()
    }

    #[test]
    fn a_proof_holds_for_one_role_one_transcript_and_one_secret() {
        let own = secret("the secret of the cluster");
        let proof = own.proof(Role::Caller, TRANSCRIPT);
        assert!(own.verify(Role::Caller, TRANSCRIPT, &proof));
        assert!(!own.verify(Role::Responder, TRANSCRIPT, &proof), "a proof can be sent back");
        assert!(!own.verify(Role::Caller, b"something else", &proof), "a proof can be repeated");
        assert!(!secret("another secret, as long").verify(Role::Caller, TRANSCRIPT, &proof));
        assert!(!own.verify(Role::Caller, TRANSCRIPT, &proof[..31]));
        assert!(!own.verify(Role::Caller, TRANSCRIPT, &[]));
    }

    #[test]
    fn a_short_secret_is_none_and_no_secret_is_shown() {
        assert!(Secret::new(b"fifteen bytes..").is_none());
        assert_eq!(format!("{:?}", secret("sixteen bytes...")), "Secret");
    }
}
