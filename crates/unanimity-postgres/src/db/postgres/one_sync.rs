//! Pipelines several driver requests behind a single Sync message.
//!
//! The driver ends each request with a Sync, after which the server continues even if something
//! failed. Without those Syncs, the server skips everything from an error to the next Sync. An
//! entire transaction can then be sent in one go: if BEGIN fails, no statement runs, and if a
//! statement fails, COMMIT or PREPARE TRANSACTION is skipped.
//!
//! The caller sends [`BEGIN`] as a simple query, then its requests, then [`END`]. These two markers
//! never reach the server, nor do the Syncs between them. The driver expects a complete response to
//! each request, so this module synthesizes the missing parts: a `ReadyForQuery` after each server
//! response, and a [`SKIPPED`] error for each request that the server skipped. Invariant: only
//! extended-protocol requests appear between the markers, because a simple query implies a Sync.
//!
//! This module does no I/O; `stream` does the reading and writing.

use std::collections::VecDeque;

use bytes::{BufMut as _, BytesMut};

/// The marker that starts a pipeline.
pub const BEGIN: &str = "-- unanimity: one sync";
/// The marker that ends a pipeline. Its response is the server's response to the Sync.
pub const END: &str = "-- unanimity: sync";
/// The SQLSTATE of requests that the server skipped. It is the usual code for a failed transaction.
pub const SKIPPED: &str = "25P02";

const HEADER: usize = 5;
const SYNC: [u8; HEADER] = [b'S', 0, 0, 0, 4];
/// `ReadyForQuery` with the status "in transaction".
const READY: [u8; 6] = [b'Z', 0, 0, 0, 5, b'T'];
const SKIPPED_MESSAGE: &str = "not executed, because an earlier statement failed";

/// A position in a stream of protocol messages, each of which starts with a tag and a length.
#[derive(Clone, Debug, Default)]
struct Cursor {
    header: [u8; HEADER],
    known: usize,
    left: usize,
}

impl Cursor {
    /// A client's first message has no tag.
    fn before_startup() -> Self {
        Self { known: 1, ..Self::default() }
    }

    fn is_between(&self) -> bool {
        self.known == 0
    }

    /// Advances to the end of the current message or of `bytes`. Returns the number of bytes
    /// consumed, and the message's tag if it is complete.
    fn advance(&mut self, bytes: &[u8]) -> (usize, Option<u8>) {
        let mut taken = 0;
        while self.known < HEADER {
            let Some(byte) = bytes.get(taken) else { return (taken, None) };
            self.header[self.known] = *byte;
            self.known += 1;
            taken += 1;
            if self.known == HEADER {
                let [_, length @ ..] = self.header;
                self.left = (u32::from_be_bytes(length) as usize).saturating_sub(HEADER - 1);
            }
        }
        let rest = self.left.min(bytes.len() - taken);
        self.left -= rest;
        if self.left > 0 {
            return (taken + rest, None);
        }
        self.known = 0;
        (taken + rest, Some(self.header[0]))
    }
}

/// The next expected response from the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expected {
    /// The responses to the client message with this tag.
    Answer(u8),
    /// No response: a driver request ends here, with its Sync removed.
    EndOfRequest,
    /// `ReadyForQuery`.
    Ready,
}

/// The protocol state of one connection, in both directions.
#[derive(Debug)]
pub(super) struct OneSync {
    sent: Cursor,
    received: Cursor,
    expected: VecDeque<Expected>,
    is_holding: bool,
    /// Whether the server is skipping everything up to the next Sync.
    is_skipping: bool,
    /// The number of requests whose Sync was removed and that still await a response.
    open: usize,
}

impl OneSync {
    pub(super) fn new() -> Self {
        Self {
            sent: Cursor::before_startup(),
            received: Cursor::default(),
            expected: VecDeque::new(),
            is_holding: false,
            is_skipping: false,
            open: 0,
        }
    }

    /// Whether responses must go through [`Self::receive`].
    pub(super) fn rewrites_responses(&self) -> bool {
        self.open > 0
    }

    /// Whether no request is in progress.
    pub(super) fn is_idle(&self) -> bool {
        self.sent.is_between() && self.received.is_between() && self.expected.is_empty()
    }

    /// How many leading bytes can be sent unchanged.
    pub(super) fn unchanged(&self, bytes: &[u8]) -> usize {
        if self.is_holding {
            return 0;
        }
        let (mut cursor, mut at) = (self.sent.clone(), 0);
        while at < bytes.len() {
            if cursor.is_between() && mark(&bytes[at..]) == Some(BEGIN) {
                return at;
            }
            at += cursor.advance(&bytes[at..]).0;
        }
        at
    }

    /// Tracks bytes that were sent unchanged.
    pub(super) fn note_sent(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let (taken, tag) = self.sent.advance(bytes);
            bytes = &bytes[taken..];
            if matches!(tag, Some(b'S' | b'Q')) {
                self.expected.push_back(Expected::Ready);
            }
        }
    }

    /// Processes the driver's bytes, starting at a marker. Appends the bytes to send to `out`, and
    /// any responses that are already complete to `answers`.
    pub(super) fn send(&mut self, mut bytes: &[u8], out: &mut BytesMut, answers: &mut BytesMut) {
        while !bytes.is_empty() {
            let mark = if self.sent.is_between() { mark(bytes) } else { None };
            let (taken, tag) = self.sent.advance(bytes);
            let (message, rest) = bytes.split_at(taken);
            bytes = rest;
            if mark == Some(BEGIN) {
                self.is_holding = true;
                self.end_request(answers);
            } else if mark == Some(END) {
                self.is_holding = false;
                self.is_skipping = false;
                self.expected.push_back(Expected::Ready);
                out.extend_from_slice(&SYNC);
            } else if self.is_holding && tag == Some(b'S') {
                self.end_request(answers);
            } else {
                out.extend_from_slice(message);
                match tag {
                    Some(b'S' | b'Q') => self.expected.push_back(Expected::Ready),
                    Some(tag) if self.is_holding && !self.is_skipping => {
                        self.expected.push_back(Expected::Answer(tag));
                    }
                    _ => {}
                }
            }
        }
    }

    fn end_request(&mut self, answers: &mut BytesMut) {
        if self.is_skipping {
            return skipped(answers);
        }
        self.open += 1;
        self.expected.push_back(Expected::EndOfRequest);
        self.complete(answers);
    }

    /// Processes bytes from the server, and appends the bytes for the driver to `answers`.
    pub(super) fn receive(&mut self, mut bytes: &[u8], answers: &mut BytesMut) {
        while !bytes.is_empty() {
            let (taken, tag) = self.received.advance(bytes);
            answers.extend_from_slice(&bytes[..taken]);
            bytes = &bytes[taken..];
            if let Some(tag) = tag {
                self.answered(tag, answers);
            }
        }
    }

    /// Tracks bytes that are passed to the driver unchanged.
    pub(super) fn note_received(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let (taken, tag) = self.received.advance(bytes);
            bytes = &bytes[taken..];
            if tag == Some(b'Z') {
                self.expected.pop_front();
            }
        }
    }

    /// Handles a complete message from the server.
    fn answered(&mut self, tag: u8, answers: &mut BytesMut) {
        match (self.expected.front(), tag) {
            (Some(Expected::Ready), b'Z') => drop(self.expected.pop_front()),
            (Some(Expected::Answer(_)), b'E') => self.skip(answers),
            (Some(Expected::Answer(asked)), _) if is_final_response(*asked, tag) => {
                self.expected.pop_front();
            }
            _ => {}
        }
        self.complete(answers);
    }

    /// Completes the requests that have received all their responses.
    fn complete(&mut self, answers: &mut BytesMut) {
        while self.expected.front() == Some(&Expected::EndOfRequest) {
            self.expected.pop_front();
            self.open -= 1;
            answers.extend_from_slice(&READY);
        }
    }

    /// Handles an error, after which the server discards everything until the next Sync.
    fn skip(&mut self, answers: &mut BytesMut) {
        let mut has_failed = false;
        while let Some(expected) = self.expected.front() {
            match expected {
                Expected::Ready => return,
                Expected::Answer(_) => {}
                Expected::EndOfRequest => {
                    self.open -= 1;
                    if std::mem::replace(&mut has_failed, true) {
                        skipped(answers);
                    } else {
                        answers.extend_from_slice(&READY);
                    }
                }
            }
            self.expected.pop_front();
        }
        self.is_skipping = true;
    }
}

/// The marker at the start of these bytes, if any.
fn mark(bytes: &[u8]) -> Option<&'static str> {
    let text = bytes.strip_prefix(b"Q")?.get(HEADER - 1..)?;
    let is_it = |mark: &&str| {
        text.strip_prefix(mark.as_bytes()).is_some_and(|rest| rest.first() == Some(&0))
    };
    [BEGIN, END].into_iter().find(|mark| is_it(mark))
}

/// Whether a server message with `tag` is the final response to a client message with tag `asked`.
fn is_final_response(asked: u8, tag: u8) -> bool {
    match asked {
        b'P' => tag == b'1',
        b'B' => tag == b'2',
        b'C' => tag == b'3',
        b'D' => matches!(tag, b'T' | b'n'),
        b'E' => matches!(tag, b'C' | b'I' | b's'),
        _ => false,
    }
}

/// Appends the response to a request that the server skipped.
fn skipped(answers: &mut BytesMut) {
    let fields = [(b'S', "ERROR"), (b'V', "ERROR"), (b'C', SKIPPED), (b'M', SKIPPED_MESSAGE)];
    let length: usize = fields.iter().map(|(_, text)| text.len() + 2).sum();
    answers.put_u8(b'E');
    answers.put_u32(u32::try_from(length + HEADER).unwrap_or(u32::MAX));
    for (kind, text) in fields {
        answers.put_u8(kind);
        answers.put_slice(text.as_bytes());
        answers.put_u8(0);
    }
    answers.put_u8(0);
    answers.extend_from_slice(&READY);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(tag: u8, body: &[u8]) -> Vec<u8> {
        let length = u32::try_from(body.len() + 4).unwrap().to_be_bytes();
        [&[tag], &length[..], body].concat()
    }

    fn query(text: &str) -> Vec<u8> {
        message(b'Q', &[text.as_bytes(), &[0]].concat())
    }

    /// A request as the driver sends it.
    fn request() -> Vec<u8> {
        [message(b'B', b"portal"), message(b'E', b"portal"), SYNC.to_vec()].concat()
    }

    fn tags(mut bytes: &[u8]) -> String {
        let (mut cursor, mut tags) = (Cursor::default(), String::new());
        while !bytes.is_empty() {
            let (taken, tag) = cursor.advance(bytes);
            tags.push(char::from(tag.expect("a whole message")));
            bytes = &bytes[taken..];
        }
        tags
    }

    /// A connection after its startup message.
    fn connected() -> OneSync {
        let mut state = OneSync::new();
        state.note_sent(&[0, 0, 0, 9, b'u', b's', b'e', b'r', 0]);
        state.note_received(&[message(b'R', b"ok"), READY.to_vec()].concat());
        state
    }

    /// Sends a transaction of three requests, and returns what reaches the server.
    fn send(state: &mut OneSync, answers: &mut BytesMut, step: usize) -> Vec<u8> {
        let all = [query(BEGIN), request(), request(), request(), query(END)].concat();
        let mut out = BytesMut::new();
        for part in all.chunks(step) {
            state.send(part, &mut out, answers);
        }
        out.to_vec()
    }

    #[test]
    fn one_sync_reaches_the_server_and_each_request_is_answered() {
        let (mut state, mut answers) = (connected(), BytesMut::new());
        let before = request();
        assert_eq!(state.unchanged(&[before.clone(), query(BEGIN)].concat()), before.len());
        state.note_sent(&before);
        let out = send(&mut state, &mut answers, usize::MAX);
        assert_eq!(tags(&out), "BEBEBES");
        assert!(answers.is_empty() && state.rewrites_responses());
        let done = [message(b'2', b""), message(b'D', b"row"), message(b'C', b"UPDATE 1")].concat();
        let all = [&done[..], &READY, &done, &done, &done, &READY].concat();
        for byte in all {
            state.receive(&[byte], &mut answers);
        }
        // The earlier request, the mark, the three requests, and the server's own response.
        assert_eq!(tags(&answers), "2DCZZ2DCZ2DCZ2DCZZ");
        assert!(!state.rewrites_responses() && state.expected.is_empty());
    }

    #[test]
    fn what_comes_after_an_error_was_skipped() {
        let (mut state, mut answers) = (connected(), BytesMut::new());
        send(&mut state, &mut answers, usize::MAX);
        let error = message(b'E', b"CXX000\0\0");
        state.receive(&[message(b'N', b"notice"), error, READY.to_vec()].concat(), &mut answers);
        assert_eq!(tags(&answers), "ZNEZEZEZZ");
        assert!(!state.rewrites_responses() && state.expected.is_empty() && !state.is_skipping);
    }

    #[test]
    fn an_error_can_come_before_everything_is_sent() {
        let (mut state, mut answers, mut out) = (connected(), BytesMut::new(), BytesMut::new());
        state.send(&[query(BEGIN), request()].concat(), &mut out, &mut answers);
        state.receive(&message(b'E', b"CXX000\0\0"), &mut answers);
        assert_eq!(tags(&answers), "ZEZ");
        state.send(&[request(), query(END)].concat(), &mut out, &mut answers);
        state.receive(&READY, &mut answers);
        assert_eq!((tags(&out).as_str(), tags(&answers).as_str()), ("BEBES", "ZEZEZZ"));
        state.send(&request(), &mut out, &mut answers);
        assert_eq!(state.expected, [Expected::Ready]);
    }
}
