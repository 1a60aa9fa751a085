//! What the engine can tell about a statement from its text. Parsing is left to the database.
//!
//! `tokens` is the only tokenizer. `writes` finds the tables in which a statement stores data,
//! `functions` the calls that may store it elsewhere, and `bindings` the columns of its values.

mod bindings;
mod functions;
mod tokens;
mod writes;

pub use bindings::{Bindings, Source};
pub use functions::calls_only_pure_functions;
pub use tokens::{Kind, Syntax, Token, tokens};
pub use writes::{TableName, Writes};
