//! Calls the scripts and parses their responses. Redis runs each script atomically.
//!
//! The sources are in `scripts/`. Every new connection loads them, and calls them by hash. If the
//! server has lost them (after SCRIPT FLUSH), the source is sent instead. Invariant: a call's keys
//! and arguments are in the order that the script expects.

use std::fmt::Display;

use redis::Cmd;

use super::scope::Scope;

/// A script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Script {
    Prepare,
    Commit,
    Abort,
    Step,
}

macro_rules! source {
    ($file:literal) => {
        concat!(include_str!("scripts/common.lua"), include_str!(concat!("scripts/", $file)))
    };
}

impl Script {
    pub(super) const ALL: [Self; 4] = [Self::Prepare, Self::Commit, Self::Abort, Self::Step];

    /// The script's source code.
    pub(super) fn source(self) -> &'static str {
        match self {
            Self::Prepare => source!("prepare.lua"),
            Self::Commit => source!("commit.lua"),
            Self::Abort => source!("abort.lua"),
            Self::Step => source!("step.lua"),
        }
    }
}

/// A script with its arguments.
pub(super) struct ScriptCall {
    pub(super) script: Script,
    keys: [String; 8],
    arguments: Vec<Vec<u8>>,
}

impl ScriptCall {
    pub(super) fn new(script: Script, scope: &Scope) -> Self {
        Self { script, keys: scope.keys.clone(), arguments: Vec::new() }
    }

    /// Adds an argument.
    pub(super) fn bytes(&mut self, argument: impl Into<Vec<u8>>) -> &mut Self {
        self.arguments.push(argument.into());
        self
    }

    /// Adds a string argument.
    pub(super) fn text(&mut self, argument: impl Display) -> &mut Self {
        self.bytes(argument.to_string())
    }

    /// Adds a boolean argument as "0" or "1".
    pub(super) fn flag(&mut self, argument: bool) -> &mut Self {
        self.text(u8::from(argument))
    }

    /// Builds the command, using the script's hash if given and otherwise its source.
    pub(super) fn command(&self, hash: Option<&str>) -> Cmd {
        let mut command = redis::cmd(if hash.is_some() { "EVALSHA" } else { "EVAL" });
        command.arg(hash.unwrap_or(self.script.source())).arg(self.keys.len());
        command.arg(&self.keys[..]);
        for argument in &self.arguments {
            command.arg(argument.as_slice());
        }
        command
    }
}

/// A script's response: a list of words, where the first determines the meaning of the rest.
pub(super) struct ScriptResponse(Vec<Vec<u8>>);

impl ScriptResponse {
    /// Parses a response. Anything other than an array yields no words.
    pub(super) fn read(answer: redis::Value) -> Self {
        let redis::Value::Array(parts) = answer else { return Self(Vec::new()) };
        let words = parts.into_iter().map(|part| match part {
            redis::Value::BulkString(bytes) => bytes,
            redis::Value::SimpleString(text) => text.into_bytes(),
            redis::Value::Int(number) => number.to_string().into_bytes(),
            _ => Vec::new(),
        });
        Self(words.collect())
    }

    /// Returns the word at an index, or an empty string.
    pub(super) fn text(&self, index: usize) -> String {
        String::from_utf8_lossy(self.0.get(index).map_or(&[][..], Vec::as_slice)).into_owned()
    }

    /// Whether the word at an index is "1".
    pub(super) fn flag(&self, index: usize) -> bool {
        self.text(index) == "1"
    }

    /// Interprets the word at an index as a one-based position in `list`, and returns that item.
    pub(super) fn of<'a, T>(&self, index: usize, list: &'a [T]) -> Option<&'a T> {
        list.get(self.text(index).parse::<usize>().ok()?.checked_sub(1)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::participants::test_kit::{cluster, store_name};

    #[test]
    fn a_call_has_its_keys_and_arguments_in_order() {
        let scope = Scope::new(&cluster(), &store_name());
        let mut script_call = ScriptCall::new(Script::Abort, &scope);
        script_call.text("t").bytes(vec![0, 255]).flag(true);
        let packed = script_call.command(Some("abc")).get_packed_command();
        let text = String::from_utf8_lossy(&packed);
        assert!(text.starts_with("*14\r\n$7\r\nEVALSHA\r\n$3\r\nabc\r\n$1\r\n8\r\n"), "{text}");
        assert!(text.ends_with("$1\r\n1\r\n"));
        assert!(Script::ALL.iter().all(|script| script.source().starts_with("-- Code shared by")));
    }

    #[test]
    fn an_answer_of_another_shape_has_no_words() {
        let words = ScriptResponse::read(redis::Value::Okay);
        assert_eq!((words.text(0), words.of(1, &[1])), (String::new(), None));
        let part = |text: &str| redis::Value::BulkString(text.as_bytes().to_vec());
        let words = ScriptResponse::read(redis::Value::Array(vec![part("held"), part("2")]));
        assert_eq!((words.text(0), words.of(1, &["a", "b"])), ("held".to_owned(), Some(&"b")));
    }
}
