//! The handshake messages. This module does no I/O; `handshake` sends them.
//!
//! ```text
//! caller                                       answerer
//! magic, version, security          ->
//!                                   <-         accepted (one byte), or rejected
//! (with a secret or certificates, the TLS handshake follows here)
//! hello: cluster, ids, limit, nonce ->
//!                                   <-         challenge: nonce, or rejected
//! proof                             ->
//!                                   <-         welcome: id, cluster, limit, proof; or rejected
//! ```
//!
//! Invariant: a rejected caller learns only that it was rejected, and whether for its version.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::proof::{NONCE_BYTES, PROOF_BYTES};
use crate::model::ids::ID_CHARACTERS_MAX;

/// The first bytes that a caller sends.
const MAGIC: [u8; 4] = *b"unan";
/// The wire format version. It rises with the generation.
pub(super) const VERSION: u16 = 2;
pub(super) const OPENING_BYTES: usize = 8;
pub(super) const HANDSHAKE_BYTES_MAX: usize = 4 * 1024;

/// The response to a valid opening.
pub(super) const ACCEPTED: u8 = 1;
/// The response to a rejected caller. Every release responds so to the opening of another version.
pub(super) const REFUSED: u8 = 0;
/// The response to an opening of this version that is rejected.
pub(super) const MISMATCHED: u8 = 2;

/// Why two sides with different versions reject each other.
pub(in crate::consensus::raft) const OTHER_GENERATION: &str = "it runs an older or newer release \
    of unanimity, which cannot share a cluster with this one; stop all nodes and clients of the \
    older release, upgrade them, and then start them. See docs/operate/upgrade.md";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SecurityKind {
    Open = 0,
    Secret = 1,
    Tls = 2,
}

impl SecurityKind {
    fn describe(code: u8) -> &'static str {
        match code {
            0 => "neither tls nor a secret",
            1 => "a secret",
            2 => "tls",
            _ => "an unknown security mode",
        }
    }
}

/// Encodes a caller's opening.
pub(super) fn opening(security: SecurityKind) -> [u8; OPENING_BYTES] {
    let [low, high] = VERSION.to_le_bytes();
    [MAGIC[0], MAGIC[1], MAGIC[2], MAGIC[3], low, high, security as u8, 0]
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Rejection {
    /// The data does not follow this protocol.
    Malformed(&'static str),
    /// The peer is not trusted, for the given reason.
    Untrusted(String),
}

/// The response to an opening that [`check_opening`] has rejected.
pub(super) fn rejection_of(rejected: [u8; OPENING_BYTES]) -> u8 {
    if rejected[..6] == opening(SecurityKind::Open)[..6] { MISMATCHED } else { REFUSED }
}

/// Checks a caller's opening.
pub(super) fn check_opening(
    opening: [u8; OPENING_BYTES],
    own: SecurityKind,
) -> Result<(), Rejection> {
    if opening[..4] != MAGIC {
        return Err(Rejection::Malformed("the caller is not a unanimity node"));
    }
    let version = u16::from_le_bytes([opening[4], opening[5]]);
    if version != VERSION {
        return Err(Rejection::Untrusted(format!(
            "the caller uses protocol version {version}, but this node uses {VERSION}: \
             {OTHER_GENERATION}"
        )));
    }
    if opening[6] != own as u8 {
        let (theirs, ours) =
            (SecurityKind::describe(opening[6]), SecurityKind::describe(own as u8));
        return Err(Rejection::Untrusted(format!(
            "the caller uses {theirs}, but this node uses {ours}; configure all nodes the same way"
        )));
    }
    Ok(())
}

/// Introduces the caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Hello {
    /// Empty if the caller does not know its cluster yet.
    pub(super) cluster: String,
    pub(super) node: String,
    /// The node that the caller wants to reach.
    pub(super) to: String,
    /// The largest frame that the caller accepts.
    pub(super) frame_max: u32,
    pub(super) nonce: [u8; NONCE_BYTES],
}

/// Introduces the accepting node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Welcome {
    pub(super) cluster: String,
    pub(super) node: String,
    pub(super) frame_max: u32,
}

const UNREADABLE: Rejection = Rejection::Malformed("the handshake is malformed");

fn put_text(out: &mut BytesMut, text: &str) {
    let bytes = text.as_bytes();
    out.put_u16_le(u16::try_from(bytes.len()).expect("ids are validated when they are created"));
    out.put_slice(bytes);
}

fn take_text(from: &mut Bytes) -> Result<String, Rejection> {
    let length = usize::from(from.try_get_u16_le().map_err(|_| UNREADABLE)?);
    if length > from.len() {
        return Err(UNREADABLE);
    }
    let text = String::from_utf8(from.split_to(length).into()).map_err(|_| UNREADABLE)?;
    // Ids appear in logs, so they must not contain control characters.
    let is_fine = !text.contains(char::is_control) && text.chars().count() <= ID_CHARACTERS_MAX;
    if is_fine { Ok(text) } else { Err(UNREADABLE) }
}

fn take_array<const N: usize>(from: &mut Bytes) -> Result<[u8; N], Rejection> {
    let mut array = [0; N];
    from.try_copy_to_slice(&mut array).map_err(|_| UNREADABLE)?;
    Ok(array)
}

fn expect_end<T>(from: &Bytes, value: T) -> Result<T, Rejection> {
    if from.is_empty() { Ok(value) } else { Err(UNREADABLE) }
}

impl Hello {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        put_text(&mut out, &self.cluster);
        put_text(&mut out, &self.node);
        put_text(&mut out, &self.to);
        out.put_u32_le(self.frame_max);
        out.put_slice(&self.nonce);
        out.freeze()
    }

    pub(super) fn decode(mut from: Bytes) -> Result<Self, Rejection> {
        let (cluster, node) = (take_text(&mut from)?, take_text(&mut from)?);
        let to = take_text(&mut from)?;
        let frame_max = from.try_get_u32_le().map_err(|_| UNREADABLE)?;
        let nonce = take_array(&mut from)?;
        expect_end(&from, Self { cluster, node, to, frame_max, nonce })
    }
}

impl Welcome {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        put_text(&mut out, &self.cluster);
        put_text(&mut out, &self.node);
        out.put_u32_le(self.frame_max);
        out.freeze()
    }

    /// Returns the message, its raw bytes, and the proof that follows them.
    pub(super) fn decode(body: &Bytes) -> Result<(Self, Bytes, Bytes), Rejection> {
        let mut from = body.clone();
        let (cluster, node) = (take_text(&mut from)?, take_text(&mut from)?);
        let frame_max = from.try_get_u32_le().map_err(|_| UNREADABLE)?;
        let message = body.slice(..body.len() - from.len());
        if !from.is_empty() && from.len() != PROOF_BYTES {
            return Err(UNREADABLE);
        }
        Ok((Self { cluster, node, frame_max }, message, from))
    }
}

/// Encodes a response that accepts the caller.
pub(super) fn accepted(content: &[&[u8]]) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u8(ACCEPTED);
    for part in content {
        out.put_slice(part);
    }
    out.freeze()
}

/// Decodes a response. Returns its content, or `None` if it is a rejection.
pub(super) fn accepted_content(mut body: Bytes) -> Result<Option<Bytes>, Rejection> {
    match body.try_get_u8() {
        Ok(ACCEPTED) => Ok(Some(body)),
        Ok(REFUSED) if body.is_empty() => Ok(None),
        _ => Err(UNREADABLE),
    }
}
