//! Removes the names from the driver's statements, for a connection to a pooler.
//!
//! The driver names each statement that it describes, and its own queries for custom types. Some
//! poolers lose such a statement between transactions. Others keep it, and share it by its text
//! with all clients, so that it still has the old types after a migration.
//!
//! This module remembers the text instead, and has the server parse it again before it is bound.
//! Invariant: no statement's name reaches the server, and no statement is used after a Sync, at
//! which a pooler may switch sessions. COPY is not supported. `stream` does the I/O.

use std::collections::{HashMap, VecDeque};

use bytes::{Buf as _, BufMut as _, BytesMut};
use tokio_postgres::{Client, Error};

/// The stream intercepts this. It is not valid SQL, so that a missed marker is an error.
const MARKER: &str = "unanimity: unnamed statements";
const HEADER: usize = 5;
/// The response to the marker: `ReadyForQuery` with the status "idle".
pub(super) const ENABLED: [u8; 6] = [b'Z', 0, 0, 0, 5, b'I'];

/// Makes all later statements of a connection unnamed, without a round trip. The connection must
/// have no statements, and no request in progress.
pub async fn enable(client: &Client) -> Result<(), Error> {
    client.batch_execute(MARKER).await
}

/// Whether these bytes are the request of [`enable`].
pub(super) fn is_marker(bytes: &[u8]) -> bool {
    matches!(bytes, [b'Q', _, _, _, _, text @ .., 0] if text == MARKER.as_bytes())
}

/// An outstanding response.
#[derive(Debug, PartialEq, Eq)]
enum Expected {
    /// `ParseComplete` for the driver's statement of this name.
    Parsed(Vec<u8>),
    /// `ParseComplete` for a message that was added here.
    ParsedAgain,
    /// `ReadyForQuery`.
    Ready,
}

/// The statements of one connection.
#[derive(Debug, Default)]
pub(super) struct Unnamed {
    /// The text and the parameter types of each open statement, as in its Parse message.
    definitions: HashMap<Vec<u8>, Vec<u8>>,
    /// The name of the statement that was parsed last, or empty after a Sync.
    current: Vec<u8>,
    expected: VecDeque<Expected>,
    /// The start of a message from the server.
    incomplete: BytesMut,
}

impl Unnamed {
    /// Rewrites messages for the server, and appends them to `out`. The driver writes only complete
    /// messages.
    pub(super) fn send(&mut self, mut bytes: &[u8], out: &mut BytesMut) {
        while let Some(message) = first_message(bytes) {
            bytes = &bytes[message.len()..];
            let body = &message[HEADER..];
            match message[0] {
                b'P' => {
                    let (name, definition) = split_name(body);
                    if !name.is_empty() {
                        self.definitions.insert(name.to_vec(), definition.to_vec());
                    }
                    name.clone_into(&mut self.current);
                    self.expected.push_back(Expected::Parsed(name.to_vec()));
                    put(out, b'P', &[b"\0", definition]);
                }
                b'B' => {
                    let (portal, rest) = split_name(body);
                    let (name, values) = split_name(rest);
                    if self.make_current(name, out) {
                        put(out, b'B', &[portal, b"\0\0", values]);
                    } else {
                        out.extend_from_slice(message);
                    }
                }
                // The driver only describes the statement that it has just parsed.
                b'D' if body.starts_with(b"S") => put(out, b'D', &[b"S\0"]),
                b'C' if body.starts_with(b"S") => {
                    self.definitions.remove(split_name(&body[1..]).0);
                    self.current.clear();
                    put(out, b'C', &[b"S\0"]);
                }
                b'S' | b'Q' => {
                    self.current.clear();
                    self.expected.push_back(Expected::Ready);
                    out.extend_from_slice(message);
                }
                _ => out.extend_from_slice(message),
            }
        }
    }

    /// Makes a statement the server's unnamed one. Returns false if no statement has that name.
    fn make_current(&mut self, name: &[u8], out: &mut BytesMut) -> bool {
        let Some(definition) = self.definitions.get(name) else { return false };
        if self.current != name {
            name.clone_into(&mut self.current);
            self.expected.push_back(Expected::ParsedAgain);
            put(out, b'P', &[b"\0", definition]);
        }
        true
    }

    /// Processes bytes from the server, and delivers each message that the driver expects.
    pub(super) fn receive(&mut self, bytes: &[u8], mut deliver: impl FnMut(&[u8])) {
        self.incomplete.extend_from_slice(bytes);
        while let Some(message) = first_message(&self.incomplete) {
            let answered = if message[0] == b'1' { self.expected.pop_front() } else { None };
            if answered != Some(Expected::ParsedAgain) {
                deliver(message);
            }
            if message[0] == b'Z' {
                // After an error, the server has skipped everything up to the Sync.
                while let Some(skipped) = self.expected.pop_front() {
                    match skipped {
                        Expected::Ready => break,
                        // The driver does not close a statement that the server has rejected.
                        Expected::Parsed(name) => drop(self.definitions.remove(&name)),
                        Expected::ParsedAgain => {}
                    }
                }
            }
            let length = message.len();
            self.incomplete.advance(length);
        }
    }
}

/// The first message, if it is complete.
fn first_message(bytes: &[u8]) -> Option<&[u8]> {
    let length = u32::from_be_bytes(*bytes.get(1..)?.first_chunk()?);
    bytes.get(..=length as usize)
}

/// Splits off a name and its terminator.
fn split_name(bytes: &[u8]) -> (&[u8], &[u8]) {
    let mut parts = bytes.splitn(2, |byte| *byte == 0);
    (parts.next().unwrap_or_default(), parts.next().unwrap_or_default())
}

fn put(out: &mut BytesMut, tag: u8, parts: &[&[u8]]) {
    let length = HEADER - 1 + parts.iter().map(|part| part.len()).sum::<usize>();
    out.put_u8(tag);
    out.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    for part in parts {
        out.put_slice(part);
    }
}
