//! Decodes a text file in any of the encodings that editors and shells use.
//!
//! YAML 1.2.2 (section 5.2) allows UTF-8, UTF-16 and UTF-32, each with or without a byte order
//! mark. Windows PowerShell writes UTF-16 by default.

/// Returns the text without its byte order mark. `Err` holds the number of the first invalid line.
pub(super) fn decode(bytes: &[u8]) -> Result<String, usize> {
    let text = match *bytes {
        [0, 0, 0xFE, 0xFF, ..] | [0, 0, 0, _, ..] => decode_utf32(bytes, u32::from_be_bytes),
        [0xFF, 0xFE, 0, 0, ..] | [_, 0, 0, 0, ..] => decode_utf32(bytes, u32::from_le_bytes),
        [0xFE, 0xFF, ..] | [0, _, ..] => decode_utf16_units(bytes, u16::from_be_bytes),
        [0xFF, 0xFE, ..] | [_, 0, ..] => decode_utf16_units(bytes, u16::from_le_bytes),
        _ => std::str::from_utf8(bytes)
            .map(str::to_owned)
            .map_err(|error| bytes[..error.valid_up_to()].split(|byte| *byte == b'\n').count()),
    }?;
    Ok(text.strip_prefix('\u{feff}').unwrap_or(&text).to_owned())
}

fn decode_utf16_units(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, usize> {
    let (units, rest) = bytes.as_chunks::<2>();
    collect(char::decode_utf16(units.iter().map(|two| unit(*two))).map(Result::ok), rest)
}

fn decode_utf32(bytes: &[u8], unit: fn([u8; 4]) -> u32) -> Result<String, usize> {
    let (units, rest) = bytes.as_chunks::<4>();
    collect(units.iter().map(|four| char::from_u32(unit(*four))), rest)
}

/// Collects the characters. `rest` holds the bytes of a truncated final character.
fn collect(characters: impl Iterator<Item = Option<char>>, rest: &[u8]) -> Result<String, usize> {
    let mut text = String::new();
    let cut_off = (!rest.is_empty()).then_some(None);
    for character in characters.chain(cut_off) {
        let Some(character) = character else { return Err(text.split('\n').count()) };
        text.push(character);
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_encoding_of_yaml_gives_the_same_text() {
        let text = "journal: Zürich 🏔\r\n";
        for begin in ["", "\u{feff}"] {
            let given = format!("{begin}{text}");
            let two = |unit: fn(u16) -> [u8; 2]| given.encode_utf16().flat_map(unit).collect();
            let four = |unit: fn(u32) -> [u8; 4]| {
                given.chars().flat_map(|character| unit(character.into())).collect()
            };
            let encoded: [Vec<u8>; 5] = [
                given.clone().into_bytes(),
                two(u16::to_le_bytes),
                two(u16::to_be_bytes),
                four(u32::to_le_bytes),
                four(u32::to_be_bytes),
            ];
            for bytes in encoded {
                assert_eq!(decode(&bytes).as_deref(), Ok(text), "{bytes:?}");
            }
        }
    }

    #[test]
    fn what_is_no_text_is_refused_with_its_line() {
        assert_eq!(decode(b"a\nb\xff"), Err(2));
        assert_eq!(decode(b"\xff\xfea\0\n\0\x00\xd8"), Err(2));
        assert_eq!(decode(b"\xff\xfea\0\n"), Err(1));
        assert_eq!(decode(b""), Ok(String::new()));
    }
}
