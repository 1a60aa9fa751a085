//! Shared-secret authentication: proves that both ends know the secret, and that each frame comes
//! from the other end. This module is pure logic, and takes nonces as arguments.
//!
//! The challenge-response protocol follows ISO/IEC 9798-4 (mutual authentication, three passes).
//! Each side presents `HMAC-SHA256(key, its role, transcript)`. The key is derived from the secret,
//! and the transcript is everything sent so far, including both nonces. The caller goes first, so
//! an unauthenticated caller gets nothing to test password guesses against. The keys for frame
//! tags, one per direction, are derived from the same transcript.
//!
//! The data is not encrypted. Invariants: the secret is never sent, displayed or logged.
//! Comparisons take constant time.

use std::fmt;

use ring::hmac;

use crate::config::{secret_text, secrets_in};

/// The size of a nonce.
pub(super) const NONCE_BYTES: usize = 32;
/// The size of a proof.
pub(super) const PROOF_BYTES: usize = 32;
/// The size of a frame's tag: an HMAC-SHA256 truncated to half, as RFC 2104 allows.
pub(super) const TAG_BYTES: usize = 16;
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

    fn sign(&self, purpose: &str, transcript: &[u8]) -> hmac::Tag {
        let mut context = hmac::Context::with_key(&self.0);
        context.update(b"unanimity ");
        context.update(purpose.as_bytes());
        context.update(&[0]);
        context.update(transcript);
        context.sign()
    }

    /// Computes the proof that `role` knows the secret.
    pub(super) fn proof(&self, role: Role, transcript: &[u8]) -> [u8; PROOF_BYTES] {
        let tag = self.sign(proof_purpose(role), transcript);
        tag.as_ref().try_into().expect("HMAC-SHA256 has 32 bytes")
    }

    /// Whether `proof` is a valid proof for `role`.
    pub(super) fn verify(&self, role: Role, transcript: &[u8], proof: &[u8]) -> bool {
        equals(self.sign(proof_purpose(role), transcript).as_ref(), proof)
    }

    /// Derives the key for the frames that `role` sends.
    pub(super) fn seal(&self, role: Role, transcript: &[u8]) -> Seal {
        let purpose = match role {
            Role::Caller => "frames of the caller",
            Role::Responder => "frames of the answerer",
        };
        let key = self.sign(purpose, transcript);
        Seal { key: hmac::Key::new(hmac::HMAC_SHA256, key.as_ref()), number: 0 }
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

    /// Parses the content of a file. Whitespace around the text is not part of a secret, but older
    /// nodes remove only the last newline, so their reading of the file is accepted too.
    pub(super) fn of_file(content: &[u8]) -> Option<Self> {
        let older = content.strip_suffix(b"\n").unwrap_or(content);
        let older = Self::new(older.strip_suffix(b"\r").unwrap_or(older));
        let Some(mut secrets) = secret_text(content).and_then(|text| Self::new(text.as_bytes()))
        else {
            return older;
        };
        for secret in older.into_iter().flat_map(|older| older.0) {
            if !secrets.0.contains(&secret) {
                secrets.0.push(secret);
            }
        }
        Some(secrets)
    }

    /// In the order in which a caller tries them.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Secret> {
        self.0.iter()
    }
}

fn proof_purpose(role: Role) -> &'static str {
    match role {
        Role::Caller => "proof of the caller",
        Role::Responder => "proof of the answerer",
    }
}

/// Compares bytes in a time that depends only on the lengths.
fn equals(one: &[u8], other: &[u8]) -> bool {
    one.len() == other.len() && one.iter().zip(other).fold(0, |sum, (a, b)| sum | (a ^ b)) == 0
}

/// Computes the frame tags for one direction of a connection.
pub(super) struct Seal {
    key: hmac::Key,
    /// The sequence number of the next frame.
    number: u64,
}

impl Seal {
    /// Computes the tag of the next frame.
    pub(super) fn tag(&mut self, frame: &[u8]) -> [u8; TAG_BYTES] {
        let mut context = hmac::Context::with_key(&self.key);
        context.update(&self.number.to_le_bytes());
        context.update(frame);
        self.number += 1;
        context.sign().as_ref()[..TAG_BYTES].try_into().expect("HMAC-SHA256 has 32 bytes")
    }

    /// Whether the tag is valid for the next frame.
    pub(super) fn verify(&mut self, frame: &[u8], tag: &[u8]) -> bool {
        equals(&self.tag(frame), tag)
    }
}

impl fmt::Debug for Seal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Seal")
    }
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

    #[test]
    fn a_file_is_read_without_whitespace_and_also_as_older_nodes_read_it() {
        let read = |content: &[u8]| Secrets::of_file(content).unwrap().0;
        assert_eq!(read(b"sixteen bytes...\n"), [secret("sixteen bytes...")]);
        let both = [secret("sixteen bytes..."), secret("sixteen bytes... \n")];
        assert_eq!(read(b"sixteen bytes... \n\n"), both);
        assert_eq!(read(b"\0binary bytes... "), [secret("\0binary bytes... ")]);
    }

    #[test]
    fn a_tag_holds_for_one_frame_at_one_place_in_one_direction() {
        let own = secret("the secret of the cluster");
        let mut sender = own.seal(Role::Caller, TRANSCRIPT);
        let (first, second) = (sender.tag(b"frame"), sender.tag(b"frame"));
        assert_ne!(first, second);
        let mut receiver = own.seal(Role::Caller, TRANSCRIPT);
        assert!(receiver.verify(b"frame", &first) && receiver.verify(b"frame", &second));
        assert!(!receiver.verify(b"frame", &second), "a frame can be repeated");
        assert!(!own.seal(Role::Responder, TRANSCRIPT).verify(b"frame", &first));
        assert!(!own.seal(Role::Caller, TRANSCRIPT).verify(b"framf", &first));
    }
}
