//! Reads secrets from files, and redacts passwords and other secrets from strings.

use std::fs::File;
use std::io::Read;

use crate::model::value::Value;

/// The string that is shown in place of a secret.
const MASK: &str = "***";
/// The maximum size of a secret file.
const SECRET_BYTES_MAX: u64 = 64 << 10;

/// Reads a secret file. `Err` is phrased to follow the file's name in a message.
pub fn read_secret(name: &str) -> Result<String, String> {
    let unreadable = |error: std::io::Error| format!("which cannot be read: {error}");
    let mut bytes = Vec::new();
    let file = File::open(name).map_err(unreadable)?;
    file.take(SECRET_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(unreadable)?;
    if bytes.len() as u64 > SECRET_BYTES_MAX {
        return Err(format!("which is larger than {SECRET_BYTES_MAX} bytes"));
    }
    let text = String::from_utf8(secret_of(&bytes)).map_err(|_| "which is not UTF-8".to_owned())?;
    if text.is_empty() { Err("which is empty".to_owned()) } else { Ok(text) }
}

/// Returns the secret in a file's content, without the whitespace that editors and people add
/// around it. Any byte of a binary key may look like whitespace, so that loses only a final
/// newline.
pub fn secret_of(content: &[u8]) -> Vec<u8> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(content);
    if is_malformed || text.contains(|it: char| it.is_control() && !it.is_ascii_whitespace()) {
        let line = content.strip_suffix(b"\n").unwrap_or(content);
        return line.strip_suffix(b"\r").unwrap_or(line).to_vec();
    }
    text.trim_ascii().into()
}

/// The prefix of each line that holds an additional secret.
const PREVIOUS: &[u8] = b"previous:";

/// Splits a string into its secrets. During a rotation there are several: the first line, followed
/// by lines of the form `previous: SECRET`. Any other string is a single secret, even if it has
/// several lines.
pub fn secrets_in(text: &[u8]) -> Vec<&[u8]> {
    let mut lines = text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii_end);
    let first = lines.next().unwrap_or_default();
    let rest: Vec<_> = lines.filter(|line| !line.is_empty()).collect();
    let previous: Vec<_> = rest.iter().filter_map(|line| line.strip_prefix(PREVIOUS)).collect();
    if previous.is_empty() || previous.len() < rest.len() {
        return vec![text];
    }
    std::iter::once(first).chain(previous.into_iter().map(<[u8]>::trim_ascii_start)).collect()
}

/// Formats a string, number or boolean for an error message, truncated and with passwords redacted.
pub fn quoted(value: &Value) -> String {
    const CHARS_MAX: usize = 60;
    match value {
        Value::Text(text) => {
            let text = without_secrets(text);
            match text.char_indices().nth(CHARS_MAX) {
                Some((end, _)) => format!("{:?}...", &text[..end]),
                None => format!("{text:?}"),
            }
        }
        Value::Bool(truth) => truth.to_string(),
        Value::Int(number) => number.to_string(),
        Value::Float(number) => format!("{number:?}"),
        _ => MASK.to_owned(),
    }
}

/// The keys whose value after a `=` is a secret.
const SECRET_KEYS: [&str; 5] = ["password", "passwd", "pwd", "token", "secret"];

/// Redacts the secrets in connection strings: `scheme://user:password@host`, even if the scheme is
/// mistyped or missing, and `password=...` in a list of key=value pairs or a URL's query string.
pub fn without_secrets(text: &str) -> String {
    let mut shown = text.to_owned();
    if let Some((begin, end)) = password_range(&shown) {
        shown.replace_range(begin..end, MASK);
    }
    for key in SECRET_KEYS {
        redact_values(&mut shown, key);
    }
    shown
}

/// Returns the range of the password before an `@`, or of the token that NATS accepts in place of a
/// user.
fn password_range(text: &str) -> Option<(usize, usize)> {
    // The password may contain an @, so use the last one.
    let end = text.rfind('@')?;
    let before = &text[..end];
    let Some(scheme) = before.find("://") else {
        let word = before.rfind(char::is_whitespace).map_or(0, |at| at + 1);
        let begin = word + mistyped_scheme_length(&before[word..]);
        return before[begin..].find(':').map(|colon| (begin + colon + 1, end));
    };
    let begin = scheme + 3;
    let is_postgres = before.trim_start().starts_with("postgres");
    match before[begin..].split_once(':') {
        // In a list of servers, the first colon may belong to the port after a token.
        Some((user, _)) if is_postgres || !user.contains('@') => {
            Some((begin + user.len() + 1, end))
        }
        _ => (!is_postgres).then_some((begin, end)),
    }
}

/// Returns the length of a scheme that is missing its colon or a slash, such as `postgresql:/` or
/// `redis//`.
fn mistyped_scheme_length(word: &str) -> usize {
    let name = word.find(|c: char| !c.is_ascii_alphanumeric() && c != '+').unwrap_or(0);
    let marks = word[name..].find(|c: char| c != ':' && c != '/').unwrap_or(0);
    if name > 0 && word[name..name + marks].contains('/') { name + marks } else { 0 }
}

/// Redacts the value after `key=`, with or without spaces around the equals sign.
fn redact_values(shown: &mut String, key: &str) {
    let mut from = 0;
    // Lowercasing only ASCII letters keeps the offsets valid.
    while let Some(at) = shown[from..].to_ascii_lowercase().find(key) {
        let after = from + at + key.len();
        let value = after + shown[after..].len() - shown[after..].trim_start().len();
        from = after;
        if !shown[value..].starts_with('=') {
            continue;
        }
        let begin = value + 1 + shown[value + 1..].len() - shown[value + 1..].trim_start().len();
        let word = shown[..after].rsplit(char::is_whitespace).next().unwrap_or_default();
        let end = begin + password_length(&shown[begin..], word.contains('?'));
        shown.replace_range(begin..end, MASK);
        from = begin + MASK.len();
    }
}

/// An `&` ends the value only in a URL's query, and only if another parameter follows it.
fn password_length(text: &str, is_query: bool) -> usize {
    let (is_quoted, mut is_escaped) = (text.starts_with('\''), false);
    let is_parameter =
        |rest: &str| rest.split(['&', ' ']).next().is_some_and(|it| it.contains('='));
    for (at, character) in text.char_indices().skip(usize::from(is_quoted)) {
        match character {
            _ if is_escaped => is_escaped = false,
            '\\' => is_escaped = true,
            '\'' if is_quoted => return at + 1,
            '&' if !is_quoted && is_query && is_parameter(&text[at + 1..]) => return at,
            _ if !is_quoted && character.is_whitespace() => return at,
            _ => {}
        }
    }
    text.len()
}

#[cfg(test)]
mod tests {
    use super::{secret_of, secrets_in, without_secrets};

    #[test]
    fn whitespace_is_part_of_a_binary_secret_only() {
        assert_eq!(secret_of(b" sixteen bytes... \n\n"), b"sixteen bytes...");
        assert_eq!(secret_of(b"\xff\xfea\0\r\0\n\0"), b"a");
        assert_eq!(secret_of(b"\0binary bytes... \r\n"), b"\0binary bytes... ");
    }

    #[test]
    fn only_lines_with_the_prefix_are_separate_secrets() {
        let two: [&[u8]; 2] = [b"the new one", b"the old one"];
        for text in [
            &b"the new one\nprevious: the old one"[..],
            b"the new one\r\nprevious:the old one\r\n\r\n",
        ] {
            assert_eq!(secrets_in(text), two);
        }
        for one in [
            &b"one line "[..],
            b"",
            b"-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEI\n-----END PRIVATE KEY-----",
            b"wrapped\nby base64\nprevious: and no list",
        ] {
            assert_eq!(secrets_in(one), [one]);
        }
    }

    #[test]
    fn no_form_of_an_address_shows_its_password() {
        for (given, shown) in [
            ("postgresql://user:pw@host/db", "postgresql://user:***@host/db"),
            ("postgresql://user:p@w:x@host/db", "postgresql://user:***@host/db"),
            ("postgresql://user@host/db", "postgresql://user@host/db"),
            ("postgresql://host/db?password=pw&x=1", "postgresql://host/db?password=***&x=1"),
            ("host=a password=pw user=b", "host=a password=*** user=b"),
            ("host=a PASSWORD = 'p w\\' x' user=b", "host=a PASSWORD = *** user=b"),
            ("host=a password=p&w=x\\ y user=b", "host=a password=*** user=b"),
            ("postgresql://host/db?password=p&w&x=1", "postgresql://host/db?password=***&x=1"),
            ("password='unclosed", "password=***"),
            ("nats://user:pw@a:1,nats://user:pw2@b:2", "nats://user:***@b:2"),
            ("nats://token@a:1", "nats://***@a:1"),
            ("nats://token@a:1,nats://token@b:2", "nats://***@b:2"),
            ("postgresql:/user:pw@host/db", "postgresql:/user:***@host/db"),
            ("postgresql//user:pw@host/db", "postgresql//user:***@host/db"),
            ("give user:pw@host:1", "give user:***@host:1"),
            ("http://host/path?token=pw&x=1", "http://host/path?token=***&x=1"),
            ("ann@example.org", "ann@example.org"),
            ("my password is", "my password is"),
            ("tokens/\u{e4}:\u{20ac}", "tokens/\u{e4}:\u{20ac}"),
        ] {
            assert_eq!(without_secrets(given), shown);
        }
    }
}
