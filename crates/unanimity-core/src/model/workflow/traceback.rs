//! The tracebacks of failed attempts, as the journal stores them. This is a stored format.
//!
//! The worker formats a traceback and limits its size, and the engine treats it as lines of text.
//! Invariant: no decision depends on a traceback, so a release that ignores them decides the same.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::model::step::Work;

/// The text of a traceback.
pub type Traceback = Arc<str>;

/// The key of the traceback in a serialized error.
pub const TRACEBACK_KEY: &str = "traceback";

/// A part of a traceback that is stored as its difference from the previous one. The attempts of a
/// call usually fail in the same place, so a retry costs no more than its message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Lines {
    /// This many lines equal those at the same positions in the previous traceback.
    Same(usize),
    /// These lines are new.
    New(String),
}

/// Returns the parts from which [`rebuilt`] restores `text`.
pub fn difference(previous: &str, text: &str) -> Vec<Lines> {
    let (mut parts, mut previous) = (Vec::new(), previous.split_inclusive('\n'));
    for line in text.split_inclusive('\n') {
        match (previous.next() == Some(line), parts.last_mut()) {
            (true, Some(Lines::Same(count))) => *count += 1,
            (true, _) => parts.push(Lines::Same(1)),
            (false, Some(Lines::New(lines))) => lines.push_str(line),
            (false, _) => parts.push(Lines::New(line.to_owned())),
        }
    }
    parts
}

/// Restores a traceback. `None` if there are no parts, or if they refer to lines that are missing.
pub fn rebuilt(previous: &str, parts: &[Lines]) -> Option<Traceback> {
    let (mut text, mut previous) = (String::new(), previous.split_inclusive('\n'));
    for part in parts {
        match part {
            Lines::Same(count) => {
                for _ in 0..*count {
                    text.push_str(previous.next()?);
                }
            }
            Lines::New(lines) => {
                text.push_str(lines);
                previous.nth(lines.split_inclusive('\n').count().checked_sub(1)?);
            }
        }
    }
    (!text.is_empty()).then(|| text.into())
}

/// The text that these parts add to the journal.
pub fn new_lines(parts: &[Lines]) -> impl Iterator<Item = &str> {
    parts.iter().filter_map(|part| match part {
        Lines::Same(_) => None,
        Lines::New(lines) => Some(lines.as_str()),
    })
}

/// The traceback of an attempt of a saga's step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepTraceback {
    /// Whether the step was executed or compensated.
    pub work: Work,
    /// The number of the attempt.
    pub attempt: u32,
    /// The traceback.
    pub text: String,
}

impl StepTraceback {
    /// Adds this to the tracebacks of a step, which keeps the first and the latest of each work.
    pub fn add_to(self, kept: &mut Vec<Self>) {
        if kept.iter().filter(|it| it.work == self.work).count() > 1
            && let Some(latest) = kept.iter().rposition(|it| it.work == self.work)
        {
            kept.remove(latest);
        }
        kept.push(self);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_traceback_is_rebuilt_from_its_difference() {
        let texts = ["", "a", "a\n", "a\nb", "a\nb\nc\n", "x\nb\ny\nd", "\n\n", "a\nx\ny\nd\ne"];
        for previous in texts {
            for text in &texts[1..] {
                let parts = difference(previous, text);
                let json = serde_json::to_string(&parts).unwrap();
                let parts: Vec<Lines> = serde_json::from_str(&json).unwrap();
                assert_eq!(rebuilt(previous, &parts).as_deref(), Some(*text), "{previous:?}");
            }
        }
    }

    #[test]
    fn the_stored_form_stays_readable() {
        let parts: Vec<Lines> = serde_json::from_str(r#"[2,"KeyError: 2"]"#).unwrap();
        assert_eq!(rebuilt("a\nb\nKeyError: 1", &parts).as_deref(), Some("a\nb\nKeyError: 2"));
        assert_eq!(rebuilt("", &parts), None);
    }
}
