//! Splits a statement into tokens, by the lexical rules of its database.
//!
//! Invariant: every text can be split. An unterminated literal, name or comment extends to the end.

use std::borrow::Cow;

/// The lexical rules of a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Syntax {
    /// PostgreSQL.
    Postgres,
    /// SQLite.
    Sqlite,
    /// MySQL and MariaDB. The content of an executable comment is code.
    Mysql,
    /// The query language of graph stores.
    Cypher,
}

impl Syntax {
    /// All syntaxes.
    pub const ALL: [Self; 4] = [Self::Postgres, Self::Sqlite, Self::Mysql, Self::Cypher];

    /// Whether a statement may have a [`Kind::String`]. This costs far less than its tokens.
    pub(crate) fn may_have_string(self, statement: &str) -> bool {
        let is_quote = |after: &str| !after.starts_with(|c: char| c.is_ascii_digit());
        statement.contains('\'')
            || match self {
                Self::Postgres => statement.split('$').skip(1).any(is_quote),
                Self::Sqlite => false,
                Self::Mysql | Self::Cypher => statement.contains('"'),
            }
    }

    /// Whether a backslash escapes the next character in every string.
    fn has_escapes(self) -> bool {
        matches!(self, Self::Mysql | Self::Cypher)
    }
}

/// The kinds of tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A keyword, or a name without quotes.
    Word,
    /// A name in quotes.
    QuotedName,
    /// A parameter, such as `?` or `$1`.
    Placeholder,
    /// A string literal.
    String,
    /// A numeric literal.
    Number,
    /// An operator. In MySQL and Cypher, each of its characters is [`Kind::Punctuation`].
    Operator,
    /// Any other character.
    Punctuation,
}

/// A token of a statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Token<'a> {
    /// The kind.
    pub kind: Kind,
    /// The text, including any quotes.
    pub text: &'a str,
    /// The offset in the statement.
    pub start: usize,
}

impl<'a> Token<'a> {
    /// Stands for the positions before the first token and after the last.
    pub const EDGE: Self = Self { kind: Kind::Punctuation, text: "", start: 0 };

    /// Whether this is one of these keywords or symbols, in any case.
    pub fn is(&self, any: &[&str]) -> bool {
        any.iter().any(|text| self.text.eq_ignore_ascii_case(text))
    }

    /// The offset after the token.
    pub fn end(&self) -> usize {
        self.start + self.text.len()
    }

    /// The text between the quotes, as it is written.
    pub fn unquoted(&self) -> &'a str {
        if !matches!(self.kind, Kind::String | Kind::QuotedName) {
            return self.text;
        }
        let text = self.text.trim_start_matches(['e', 'E']);
        let length = if text.starts_with('$') { through(text, 1, "$") } else { 1 };
        let (quote, rest) = text.split_at(length);
        rest.strip_suffix(if quote == "[" { "]" } else { quote }).unwrap_or(rest)
    }

    /// The string or name that the token stands for. Numeric escapes are not decoded.
    pub fn content(&self, syntax: Syntax) -> Cow<'a, str> {
        let inner = self.unquoted();
        let quote = self.text.trim_start_matches(['e', 'E']).chars().next();
        let Some(quote @ ('\'' | '"' | '`')) = quote else { return inner.into() };
        let has_escapes =
            self.kind == Kind::String && (syntax.has_escapes() || !self.text.starts_with(quote));
        if !inner.contains([quote, '\\']) {
            return inner.into();
        }
        let (mut content, mut letters) = (String::new(), inner.chars());
        while let Some(letter) = letters.next() {
            content.extend(match letter {
                '\\' if has_escapes => letters.next().map(|escaped| match escaped {
                    'n' => '\n',
                    'r' => '\r',
                    't' => '\t',
                    other => other,
                }),
                _ if letter == quote => letters.next(),
                _ => Some(letter),
            });
        }
        content.into()
    }
}

/// Returns the tokens of a statement, without whitespace and comments.
pub fn tokens(statement: &str, syntax: Syntax) -> impl Iterator<Item = Token<'_>> {
    let mut end = 0;
    std::iter::from_fn(move || {
        loop {
            let (start, rest) = (end, &statement[end..]);
            let first = rest.chars().next()?;
            if let Some(length) = ignored(rest, first, syntax) {
                end += length;
                continue;
            }
            let (kind, length) = next_token(rest, first, syntax);
            end += length;
            return Some(Token { kind, text: &rest[..length], start });
        }
    })
}

/// Returns the length of the whitespace or the comment that `text` starts with.
fn ignored(text: &str, first: char, syntax: Syntax) -> Option<usize> {
    use Syntax::{Cypher, Mysql, Postgres, Sqlite};
    Some(match (first, syntax) {
        _ if first.is_whitespace() => first.len_utf8(),
        ('\u{feff}', Sqlite) => first.len_utf8(),
        ('-', Postgres) if text.starts_with("--") => run(text, 2, |c| c != '\n' && c != '\r'),
        ('-', Sqlite) if text.starts_with("--") => through(text, 2, "\n"),
        // In `1--1`, both dashes are operators.
        ('-', Mysql)
            if text.starts_with("--")
                && !text[2..].starts_with(|c: char| !c.is_whitespace() && !c.is_control()) =>
        {
            through(text, 2, "\n")
        }
        ('#', Mysql) => through(text, 1, "\n"),
        ('/', Cypher) if text.starts_with("//") => through(text, 2, "\n"),
        ('/', Mysql) if text.starts_with("/*!") || text.starts_with("/*M!") => {
            run(text, through(text, 2, "!"), |c| c.is_ascii_digit())
        }
        ('/', Postgres) if text.starts_with("/*") => nested_comment(text),
        ('/', _) if text.starts_with("/*") => through(text, 2, "*/"),
        _ => return None,
    })
}

/// Returns the kind and the length of the token that `text` starts with.
fn next_token(text: &str, first: char, syntax: Syntax) -> (Kind, usize) {
    use Syntax::{Cypher, Mysql, Postgres, Sqlite};
    let is_in_word = |c: char| is_letter(c) || c == '$';
    let operators = match syntax {
        Postgres => "+-*/<>=~!@#%^&|?:",
        Sqlite => "+-*/<>=~!%&|",
        Mysql | Cypher => "",
    };
    match (first, syntax) {
        ('\'', _) | ('"', Mysql | Cypher) => (Kind::String, quoted(text, syntax.has_escapes())),
        ('e' | 'E', Postgres) if text[1..].starts_with('\'') => {
            (Kind::String, 1 + quoted(&text[1..], true))
        }
        ('"', _) | ('`', Sqlite | Mysql | Cypher) => (Kind::QuotedName, quoted(text, false)),
        ('[', Sqlite) => (Kind::QuotedName, through(text, 1, "]")),
        ('?', Mysql) => (Kind::Placeholder, 1),
        ('?', Sqlite) => (Kind::Placeholder, run(text, 1, |c| c.is_ascii_digit())),
        (':' | '@' | '$', Sqlite) | ('$', Cypher) => (Kind::Placeholder, run(text, 1, is_letter)),
        ('$', Postgres) if text[1..].starts_with(|c: char| c.is_ascii_digit()) => {
            (Kind::Placeholder, run(text, 1, |c| c.is_ascii_digit()))
        }
        ('$', Postgres) => {
            let tag = through(text, 1, "$");
            (Kind::String, through(text, tag, &text[..tag]))
        }
        // A name in MySQL may begin with a digit.
        ('0'..='9', Mysql) => {
            let length = run(text, 1, is_in_word);
            let is_number = text[..length].bytes().all(|byte| byte.is_ascii_digit());
            (if is_number { Kind::Number } else { Kind::Word }, length)
        }
        ('0'..='9', _) => (Kind::Number, run(text, 1, |c| is_letter(c) || c == '.')),
        _ if is_in_word(first) => (Kind::Word, run(text, 0, is_in_word)),
        _ if operators.contains(first) => {
            let operator = &text[..run(text, 1, |c| operators.contains(c))];
            let comment = ["--", "/*"].iter().filter_map(|start| operator.find(start)).min();
            (Kind::Operator, comment.unwrap_or(operator.len()))
        }
        _ => (Kind::Punctuation, first.len_utf8()),
    }
}

fn is_letter(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_' || !c.is_ascii() && !c.is_whitespace()
}

/// Returns the offset after the first `end` at or after `from`.
fn through(text: &str, from: usize, end: &str) -> usize {
    text[from..].find(end).map_or(text.len(), |at| from + at + end.len())
}

/// Returns the offset of the first character at or after `from` that is not part of a run.
fn run(text: &str, from: usize, has: impl Fn(char) -> bool) -> usize {
    text[from..].find(|c| !has(c)).map_or(text.len(), |at| from + at)
}

/// Returns the length of a quoted token, in which a doubled quote stands for one.
fn quoted(text: &str, has_escapes: bool) -> usize {
    let (bytes, mut at) = (text.as_bytes(), 1);
    while let Some(byte) = bytes.get(at) {
        let is_quote = *byte == bytes[0];
        if is_quote && bytes.get(at + 1) != Some(byte) {
            return at + 1;
        }
        at += if is_quote || has_escapes && *byte == b'\\' { 2 } else { 1 };
    }
    text.len()
}

/// Returns the length of a block comment that may contain others.
fn nested_comment(text: &str) -> usize {
    let bytes = text.as_bytes();
    let (mut depth, mut at) = (0_u32, 0);
    while at + 1 < bytes.len() {
        match &bytes[at..at + 2] {
            b"/*" => (depth, at) = (depth + 1, at + 2),
            b"*/" => (depth, at) = (depth - 1, at + 2),
            _ => at += 1,
        }
        if depth == 0 {
            return at;
        }
    }
    text.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_statement_without_a_string_is_ruled_out() {
        let parts = ["", "'", "\"", "$", "1", "E", "`", "["];
        for syntax in Syntax::ALL {
            for number in 0..4096_usize {
                let statement = [1, 8, 64, 512].map(|it: usize| parts[number / it % 8]).concat();
                let has_string = tokens(&statement, syntax).any(|it| it.kind == Kind::String);
                assert!(!has_string || syntax.may_have_string(&statement), "{statement}");
            }
        }
        let statement = r#"INSERT INTO "facts" VALUES ($1, $2)"#;
        assert_eq!(Syntax::ALL.map(|it| it.may_have_string(statement)), [false, false, true, true]);
    }

    #[test]
    fn strings_are_read_by_the_rules_of_each_database() {
        let cases: [(Syntax, &str, &[&str]); 4] = [
            (
                Syntax::Postgres,
                r#"'a''b' E'c\'d' 'e\' $x$f'$x$ "g" /* /* */ 'h' */ -- 'i'"#,
                &["a'b", "c'd", r"e\", "f'"],
            ),
            (Syntax::Sqlite, r"'a''b' 'c\' ['d'] /* /* */ 'e' -- 'f'", &["a'b", r"c\", "e"]),
            (
                Syntax::Mysql,
                r#"'a\'b' "c""d" 1--'e' /*!5 'f' */ # 'g'"#,
                &["a'b", "c\"d", "e", "f"],
            ),
            (Syntax::Cypher, r#"(a)-- (b {c: "d\"e"}) `'f'` // 'g'"#, &["d\"e"]),
        ];
        for (syntax, statement, expected) in cases {
            let strings = tokens(statement, syntax).filter(|token| token.kind == Kind::String);
            let found: Vec<_> = strings.map(|token| token.content(syntax)).collect();
            assert_eq!(found, expected, "{statement}");
        }
    }

    #[test]
    fn every_short_text_can_be_split() {
        const PARTS: [&str; 14] =
            ["$", "1", "?", "'", "E'", "\\", "/*", "--", "!", "\"", "[", "`", " ", "\u{e9}"];
        for number in 0..PARTS.len().pow(4) {
            let parts = (0..4).map(|place| PARTS[number / PARTS.len().pow(place) % PARTS.len()]);
            let statement: String = parts.collect();
            for syntax in Syntax::ALL {
                for token in tokens(&statement, syntax) {
                    assert_eq!(&statement[token.start..token.end()], token.text);
                    assert!(!token.text.is_empty(), "{statement}");
                    assert!(token.content(syntax).len() <= token.text.len(), "{statement}");
                }
            }
        }
    }
}
