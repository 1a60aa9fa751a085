//! What an operator has done, and why a store has contradicted a decision.
//!
//! Records have these facts next to their sentences. Invariant: only the `older` functions read a
//! sentence, for records without the fact. Their texts are stored data, and never change.

use serde::{Deserialize, Serialize};

/// An operator's action on a coordination, or on one of its steps or stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "each variant has its label")]
pub enum Intervention {
    Retried,
    Done,
    Undone,
    NotDone,
    Abandoned,
    Answered,
    Resolved,
    Aborted,
}

/// Separates our sentence, which must not contain it, from the operator's reason.
const SEPARATOR: &str = ": ";

impl Intervention {
    /// The name of the action in views.
    pub fn label(self) -> &'static str {
        match self {
            Self::Retried => "retried",
            Self::Done => "done manually",
            Self::Undone => "undone manually",
            Self::NotDone => "marked as not done",
            Self::Abandoned => "abandoned",
            Self::Answered => "resolved on behalf of a store",
            Self::Resolved => "resolved",
            Self::Aborted => "aborted",
        }
    }

    /// The text that is recorded. It is the only copy of the reason, which may be personal data.
    pub fn note(self, reason: &str) -> String {
        let sentence = match self {
            Self::Retried => "redriven by an operator",
            Self::Done => "an operator did it by hand",
            Self::Undone => "an operator undid it by hand",
            Self::NotDone => "an operator says that it was not done",
            Self::Abandoned => "an operator gave it up",
            Self::Answered => "an operator answered for it",
            Self::Resolved => "resolved by an operator",
            Self::Aborted => "aborted on request",
        };
        debug_assert!(!sentence.contains(SEPARATOR));
        format!("{sentence}{SEPARATOR}{reason}")
    }

    /// The reason in a result of [`Self::note`].
    pub fn reason_in(note: &str) -> &str {
        note.split_once(SEPARATOR).map_or(note, |(_, reason)| reason)
    }

    /// The action in the note of a step or a store that an earlier release has written.
    pub fn older(note: &str) -> Option<Self> {
        Some(match note.split_once(SEPARATOR)?.0 {
            "redriven by an operator" => Self::Retried,
            "an operator did it by hand" => Self::Done,
            "an operator undid it by hand" => Self::Undone,
            "an operator says that it was not done" => Self::NotDone,
            "an operator gave it up" => Self::Abandoned,
            "an operator answered for it" => Self::Answered,
            _ => return None,
        })
    }
}

/// Why a store has not followed the decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Contradiction {
    /// It has irrevocably done the opposite.
    Final,
    /// It has nothing prepared. A wrong path or address may have led to another store.
    NeverPrepared,
    /// It has rejected the change, but keeps it, and tries again with each delivery.
    Held,
    /// It has not responded, and an operator has responded for it.
    AnsweredByOperator,
    /// An operator has repaired its data, so any change that it still has must be discarded.
    Repaired,
}

impl Contradiction {
    /// The cause in a message that an earlier release has recorded.
    pub fn older(message: &str) -> Self {
        if message.starts_with("it says that it never prepared this coordination") {
            Self::NeverPrepared
        } else if message.contains("The change is held: ") {
            Self::Held
        } else if Intervention::older(message) == Some(Intervention::Answered) {
            Self::AnsweredByOperator
        } else {
            Self::Final
        }
    }
}
