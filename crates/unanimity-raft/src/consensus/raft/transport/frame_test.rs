//! Tests decoding of untrusted bytes: truncated, corrupted at any offset, or from another protocol.

use bytes::{Bytes, BytesMut};

use super::frame::{Decoder, FrameError, encode};
use super::handshake_message::{Hello, Welcome, accepted_content};
use super::message::Message;
use super::test_kit::Random;

const BOUND: usize = 1_000;
const RUNS: usize = 2_000;

/// Returns random bodies and the byte stream of their frames.
fn stream(random: &mut Random) -> (Vec<Vec<u8>>, BytesMut) {
    let bodies: Vec<_> = (0..=random.below(4)).map(|_| random.bytes(200)).collect();
    let mut out = BytesMut::new();
    for body in &bodies {
        let middle = random.below(body.len() + 1);
        encode(&[&body[..middle], &body[middle..]], &mut out);
    }
    (bodies, out)
}

/// Decodes a stream that arrives in chunks.
fn read(decoder: &Decoder, stream: &[u8], random: &mut Random) -> (Vec<Bytes>, Option<FrameError>) {
    let (mut buffer, mut read, mut at) = (BytesMut::new(), Vec::new(), 0);
    while at < stream.len() {
        let end = stream.len().min(at + 1 + random.below(64));
        buffer.extend_from_slice(&stream[at..end]);
        at = end;
        loop {
            match decoder.decode(&mut buffer) {
                Ok(Some(body)) => read.push(body),
                Ok(None) => break,
                Err(error) => return (read, Some(error)),
            }
        }
    }
    (read, None)
}

#[test]
fn frames_are_decoded_from_pieces_of_any_size() {
    let mut random = Random::new();
    for _ in 0..RUNS {
        let (bodies, stream) = stream(&mut random);
        let (read, error) = read(&Decoder::new(BOUND), &stream, &mut random);
        assert_eq!((read, error), (bodies.into_iter().map(Bytes::from).collect(), None));
    }
}

#[test]
fn a_damaged_or_truncated_stream_yields_only_frames_that_were_sent() {
    let mut random = Random::new();
    for _ in 0..RUNS {
        let (bodies, mut stream) = stream(&mut random);
        if random.below(3) == 0 {
            stream.truncate(random.below(stream.len()));
        } else {
            let at = random.below(stream.len());
            stream[at] ^= 1 << random.below(8);
        }
        let (read, _) = read(&Decoder::new(BOUND), &stream, &mut random);
        assert!(read.len() < bodies.len(), "damage was not seen");
        assert!(read.iter().zip(&bodies).all(|(seen, sent)| seen == sent));
    }
}

#[test]
fn random_bytes_are_refused_without_allocations() {
    let mut random = Random::new();
    for _ in 0..RUNS {
        let noise = random.bytes(300);
        let mut buffer = BytesMut::from(&noise[..]);
        let decoder = Decoder::new(BOUND);
        while let Ok(Some(_)) = decoder.decode(&mut buffer) {}
        assert!(buffer.capacity() <= 300, "memory was allocated for an unverified length");
        let noise = Bytes::from(noise);
        let _ = Message::decode(noise.clone());
        let _ = (Hello::decode(noise.clone()), Welcome::decode(&noise), accepted_content(noise));
    }
}

#[test]
fn a_length_above_the_limit_is_refused_before_the_body_arrives() {
    let mut head = BytesMut::from(&u32::MAX.to_le_bytes()[..]);
    head.extend_from_slice(&[0; 4]);
    let length = u32::MAX as usize;
    let error = Decoder::new(BOUND).decode(&mut head).unwrap_err();
    assert_eq!(error, FrameError::TooLong { length, bound: BOUND });
    assert!(head.capacity() < 1_000);
}

#[test]
fn messages_and_handshakes_are_read_back_and_refused_when_truncated() {
    let mut random = Random::new();
    for _ in 0..200 {
        let (number, body) = (random.below(usize::MAX) as u64, Bytes::from(random.bytes(50)));
        let messages = [
            Message::KeepAlive,
            Message::Request { number, body: body.clone() },
            Message::Answer { number, body },
            Message::ResponseTooLarge { number },
        ];
        for message in messages {
            let (head, body) = message.parts();
            let whole = Bytes::from([&head[..], body].concat());
            assert_eq!(Message::decode(whole.clone()), Ok(message));
            assert!(Message::decode(whole.slice(..random.below(9))).is_err());
        }
    }
    let hello = Hello {
        cluster: "c".to_owned(),
        node: "a".to_owned(),
        to: String::new(),
        frame_max: 7,
        nonce: [3; 32],
    };
    let whole = hello.encode();
    for end in 0..whole.len() {
        assert!(Hello::decode(whole.slice(..end)).is_err());
    }
    assert!(Hello::decode([&whole[..], &[0]].concat().into()).is_err());
    assert_eq!(Hello::decode(whole), Ok(hello));
}

#[test]
fn control_characters_in_handshake_names_are_refused() {
    for node in ["a\nb", "a\u{1b}[2J", &"x".repeat(129)] {
        let nonce = [0; 32];
        let (cluster, to) = (String::new(), String::new());
        let hello = Hello { cluster, node: node.to_owned(), to, frame_max: 1, nonce };
        assert!(Hello::decode(hello.encode()).is_err(), "{node:?}");
    }
}
