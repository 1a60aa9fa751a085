//! Whether a store receives an abort, although it may have another attempt's commit prepared.

use crate::protocol::two_phase::{COMMITTED_BEFORE, RESOLVED};

/// What becomes of the abort for one store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AbortRule {
    /// The store receives it.
    Send,
    /// It counts as delivered. The sweep finds and judges whatever is prepared there.
    LeaveToSweep,
    /// The [`super::Verdict`] on the other attempts decides.
    AskWitnesses,
}

impl AbortRule {
    /// The rule for an abort with this code, and a store with this vote. `is_suspect` says whether
    /// the journal is known to have gone back in time.
    pub fn of(
        code: Option<&str>,
        vote: Option<&str>,
        lists_prepared: bool,
        is_suspect: bool,
    ) -> Self {
        match (code, vote) {
            (_, Some("COMMIT")) | (Some(RESOLVED), _) => Self::Send,
            (Some(COMMITTED_BEFORE), _) if lists_prepared || vote == Some("ABORT") => {
                Self::LeaveToSweep
            }
            _ if is_suspect => Self::AskWitnesses,
            _ => Self::Send,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::AbortRule::{self, AskWitnesses, LeaveToSweep, Send};
    use super::{COMMITTED_BEFORE, RESOLVED};

    #[test]
    fn an_abort_never_reaches_what_another_attempt_may_have_committed() {
        // The last column is the rule with a sound journal, and with a suspect one.
        for (code, vote, lists_prepared, rules) in [
            (Some(COMMITTED_BEFORE), Some("COMMIT"), true, [Send, Send]),
            (Some(RESOLVED), None, true, [Send, Send]),
            (Some(COMMITTED_BEFORE), Some("ABORT"), false, [LeaveToSweep, LeaveToSweep]),
            (Some(COMMITTED_BEFORE), None, true, [LeaveToSweep, LeaveToSweep]),
            (Some(COMMITTED_BEFORE), Some("UNKNOWN"), false, [Send, AskWitnesses]),
            (None, Some("ABORT"), true, [Send, AskWitnesses]),
            (None, None, false, [Send, AskWitnesses]),
        ] {
            let found = [false, true].map(|it| AbortRule::of(code, vote, lists_prepared, it));
            assert_eq!(found, rules, "{code:?} {vote:?} {lists_prepared}");
        }
    }
}
