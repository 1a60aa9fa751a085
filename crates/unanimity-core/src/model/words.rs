//! The boundaries of words in text that may contain escapes.

use std::ops::Range;

/// Whether a substring is a whole word. A word starts after any character other than a letter
/// or digit, or after an escape such as `\n`, `\u00a0` or `%2F`.
pub fn is_word(text: &str, part: Range<usize>) -> bool {
    let (bytes, is_letter) = (text.as_bytes(), u8::is_ascii_alphanumeric);
    let is_hex = |digits: &[&u8]| digits.iter().all(|digit| digit.is_ascii_hexdigit());
    let is_start = match &bytes[..part.start] {
        [.., b'\\', _] => true,
        [.., b'%', high, low] | [.., b'\\', b'x', high, low] if is_hex(&[high, low]) => true,
        [.., b'\\', b'u', first, second, third, last] if is_hex(&[first, second, third, last]) => {
            true
        }
        before => !before.last().is_some_and(is_letter),
    };
    is_start && !bytes.get(part.end).is_some_and(is_letter)
}
