//! Stores the binary data of a journal's JSON outside the text, because base64 is a third larger.
//!
//! The JSON refers to the data by location: `{"$bytes":{"$at":[offset,length]}}`. Version 0.1.0 may
//! have the same journal open, so JSON that it can read (JSON without typed values) is left
//! unchanged. Invariant: detaching and then attaching yields the original text.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use memchr::memmem;

/// The prefix of a typed value, and of a caller's map that uses the special key.
const TYPED: &str = r#"{"$bytes":{""#;
const MAP: &str = r#"$map":"#;
const BYTES: &str = r#"{"$bytes":""#;
const LOCATION: &str = r#"{"$bytes":{"$at":["#;
const LOCATION_END: &str = "]}}";

/// Base64 strings shorter than this stay inline.
const DETACHED_CHARACTERS_MIN: usize = 128;
/// The first byte of the packed form, followed by the length of the text. JSON never starts with
/// this byte.
const MARK: u8 = 0;
const HEAD_BYTES: usize = 5;

/// Appends the binary data in `json` to `bytes`, and returns the JSON that refers to it. Returns
/// `None` if the JSON is unchanged.
pub fn detach(json: &str, bytes: &mut Vec<u8>) -> Option<String> {
    if has_typed_value(json.as_bytes()) { detach_bytes(json, bytes) } else { None }
}

fn detach_bytes(json: &str, bytes: &mut Vec<u8>) -> Option<String> {
    let (mut text, mut copied) = (String::new(), 0);
    for at in memmem::find_iter(json.as_bytes(), BYTES) {
        // Base64 contains no escapes, so it ends at the next quotation mark.
        let encoded = json[at + BYTES.len()..].split('"').next().unwrap_or_default();
        let offset = bytes.len();
        if encoded.len() < DETACHED_CHARACTERS_MIN {
            continue;
        }
        // Growing step by step would leave as much again in freed blocks.
        bytes.reserve(base64::decoded_len_estimate(json.len() - at));
        if STANDARD.decode_vec(encoded, bytes).is_err() {
            bytes.truncate(offset);
            continue;
        }
        let length = bytes.len() - offset;
        text.push_str(&json[copied..at]);
        // Writing to a `String` cannot fail.
        let _ = write!(text, "{LOCATION}{offset},{length}{LOCATION_END}");
        copied = at + BYTES.len() + encoded.len() + r#""}"#.len();
    }
    if copied == 0 {
        return None;
    }
    text.push_str(&json[copied..]);
    Some(text)
}

/// Quotation marks inside JSON strings are escaped, so a match is always the start of a map. This
/// check runs for every record, and very few contain a typed value.
fn has_typed_value(json: &[u8]) -> bool {
    static FINDER: LazyLock<memmem::Finder<'static>> = LazyLock::new(|| memmem::Finder::new(TYPED));
    let is_typed = |at: usize| !json[at + TYPED.len()..].starts_with(MAP.as_bytes());
    json.len() >= DETACHED_CHARACTERS_MIN && FINDER.find_iter(json).any(is_typed)
}

/// Restores detached bytes into the JSON that refers to them.
pub fn attach<'a>(json: &'a str, bytes: &[u8]) -> Result<Cow<'a, str>, String> {
    let (mut text, mut copied) = (String::new(), 0);
    for at in memmem::find_iter(json.as_bytes(), LOCATION) {
        let from = at + LOCATION.len();
        let location = json[from..].split_once(LOCATION_END).map(|(location, _)| location);
        let found = location.and_then(|location| {
            let (offset, length) = location.split_once(',')?;
            let offset: usize = offset.parse().ok()?;
            bytes.get(offset..offset.checked_add(length.parse().ok()?)?)
        });
        let (Some(location), Some(found)) = (location, found) else {
            return Err("the binary data of a value is missing".to_owned());
        };
        text.push_str(&json[copied..at]);
        text.push_str(BYTES);
        STANDARD.encode_string(found, &mut text);
        text.push_str(r#""}"#);
        copied = from + location.len() + LOCATION_END.len();
    }
    if copied == 0 {
        return Ok(Cow::Borrowed(json));
    }
    text.push_str(&json[copied..]);
    Ok(Cow::Owned(text))
}

/// Detaches the binary data from the JSON that starts at `from`, and appends it after the JSON.
pub fn pack(buffer: &mut Vec<u8>, from: usize) {
    if !has_typed_value(&buffer[from..]) {
        return;
    }
    let mut bytes = Vec::new();
    let packed = std::str::from_utf8(&buffer[from..]).ok().and_then(|json| {
        let text = detach_bytes(json, &mut bytes)?;
        Some((u32::try_from(text.len()).ok()?, text))
    });
    if let Some((length, text)) = packed {
        buffer.truncate(from);
        buffer.push(MARK);
        buffer.extend_from_slice(&length.to_le_bytes());
        buffer.extend_from_slice(text.as_bytes());
        buffer.extend_from_slice(&bytes);
    }
}

/// Whether this is in the packed form that [`pack`] produces for JSON with binary data.
pub fn is_packed(packed: &[u8]) -> bool {
    packed.first() == Some(&MARK)
}

/// Restores the JSON that was passed to [`pack`].
pub fn unpack(packed: &[u8]) -> Result<Cow<'_, [u8]>, String> {
    if !is_packed(packed) {
        return Ok(Cow::Borrowed(packed));
    }
    let short = || "the data is truncated".to_owned();
    let (head, rest) = packed.split_at_checked(HEAD_BYTES).ok_or_else(short)?;
    let length = u32::from_le_bytes(head[1..].try_into().map_err(|_| short())?);
    let (text, bytes) = rest.split_at_checked(length as usize).ok_or_else(short)?;
    let text = std::str::from_utf8(text).map_err(|error| error.to_string())?;
    attach(text, bytes).map(|json| Cow::Owned(json.into_owned().into_bytes()))
}

#[cfg(test)]
mod tests {
    use super::super::{Typed, Value};
    use super::*;

    fn array(length: usize) -> Value {
        let data = Value::Bytes((0..=255).cycle().take(length).collect());
        Typed::new("ndarray:<f4", Value::Map(vec![("data".into(), data)])).into()
    }

    #[test]
    fn text_survives_and_bytes_are_stored_without_overhead() {
        let quoted = Value::from(array(200).to_json().as_str());
        let caller = Value::Map(vec![("$bytes".into(), array(300))]);
        let value = Value::List(vec![array(6_144), quoted, caller, array(5), array(0)]);
        let json = value.to_json();
        let mut bytes = vec![7; 10];
        let text = detach(&json, &mut bytes).expect("it has bytes");
        assert_eq!(bytes.len(), 10 + 6_144 + 300);
        assert_eq!(attach(&text, &bytes).as_deref(), Ok(&*json));
        assert!(attach(&text, &bytes[1..]).is_err());
        assert!(Value::from_json(&text).is_err(), "its bytes are missing");

        let mut packed = b"head".to_vec();
        packed.extend_from_slice(json.as_bytes());
        pack(&mut packed, 4);
        assert!(packed.len() < 4 + 6_144 + 300 + 900, "{}", packed.len());
        assert_eq!(unpack(&packed[4..]).as_deref(), Ok(json.as_bytes()));
        for length in 5..packed.len() {
            assert!(unpack(&packed[4..length]).is_err(), "{length}");
        }
    }

    #[test]
    fn values_that_version_0_1_0_can_read_keep_their_form() {
        let bytes = Value::Bytes(vec![1; 1_000]);
        let map = Value::Map(vec![("$bytes".into(), bytes.clone())]);
        for value in [bytes, map, "x".repeat(1_000).as_str().into()] {
            let json = value.to_json();
            assert_eq!(detach(&json, &mut Vec::new()), None);
            let mut packed = json.clone().into_bytes();
            pack(&mut packed, 0);
            assert_eq!(packed, json.as_bytes());
            assert_eq!(unpack(&packed).as_deref(), Ok(json.as_bytes()));
        }
    }
}
