//! Recognizes the functions that return the id which a connection has generated last.
//!
//! A connection serves many transactions. Invariant: such a function sees only the ids of its own
//! transaction, because the stores reset them first, and reject the function in a plain query.

use std::time::Duration;

use crate::model::sql::{Kind, Syntax, Token, tokens};

/// How long a store relies on a search of the database's stored code for such functions.
pub const CATALOG_AGE_MAX: Duration = Duration::from_secs(60);

const FUNCTIONS: [&str; 4] = ["currval", "lastval", "last_insert_id", "last_insert_rowid"];

/// Whether a statement may read a generated id. Strings count, because a `DO` block is one.
pub fn may_read(statement: &str) -> bool {
    FUNCTIONS.iter().any(|name| contains(statement, name))
}

/// Whether a name in a statement ends with a word, in any case. It is cheaper than tokens.
pub fn contains(statement: &str, word: &str) -> bool {
    let bytes = statement.as_bytes();
    let is_in_name = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
    bytes.windows(word.len()).enumerate().any(|(at, part)| {
        part.eq_ignore_ascii_case(word.as_bytes())
            && !bytes.get(at + word.len()).is_some_and(is_in_name)
    })
}

/// Returns why a query outside of a transaction cannot run, if it reads a generated id.
pub fn query_refusal(statement: &str, syntax: Syntax) -> Option<String> {
    let all: Vec<Token<'_>> = may_read(statement).then(|| tokens(statement, syntax).collect())?;
    let is_call = |pair: &&[Token<'_>]| {
        pair[0].kind == Kind::Word && pair[0].is(&FUNCTIONS) && pair[1].is(&["("])
    };
    all.windows(2).find(is_call).map(|pair| {
        format!(
            "calls {}(), which has no meaningful value outside of the transaction that generated \
             the id; add RETURNING to the INSERT, or call the function in that transaction",
            pair[0].text
        )
    })
}
