//! Keeps the idempotency keys of a run that was restored from a backup.
//!
//! Such a run may repeat calls, and a key is the position of its call. Invariant: it continues only
//! with the code that it has recorded, until an operator retries it.

use super::Workflow;
use super::status::RETRY_HINT;
use crate::model::notes::RESTORE_KEY;
use crate::model::time::Timestamp;
use crate::model::workflow::history::{Code, Entry, HISTORY_VERSION};

impl Workflow {
    /// The code of this process, if it has any.
    pub(crate) fn own_code(&self) -> Option<Code> {
        let fingerprint = self.suspicion.code.clone();
        let accepted_restore = self.history.code.as_ref().and_then(|it| it.accepted_restore);
        (self.has_code() && !fingerprint.is_empty())
            .then_some(Code { fingerprint, accepted_restore })
    }

    /// The recorded code, which may be empty, and the restore because of which it must not change.
    fn pinned_code(&self) -> Option<(Code, i64)> {
        let restore = self.assignment.request.metadata.get(RESTORE_KEY)?.as_int()?;
        let code = self.history.code.clone().unwrap_or_default();
        // The mark is the time of the restore. A cluster's is a log index, far below any time.
        let was_early = |start: Timestamp| (self.began_at.0..start.0).contains(&restore);
        let may_have_run = !self.options.start_at.is_some_and(was_early);
        (may_have_run && code.accepted_restore != Some(restore)).then_some((code, restore))
    }

    /// Why this code must not continue the run, if it must not.
    pub(crate) fn reason_of_restore(&self) -> Option<String> {
        let recorded = self.pinned_code()?.0.fingerprint;
        let (what, remedy) = match recorded.as_str() {
            "" => ("its code", "confirm that its code has not changed"),
            _ if recorded == self.suspicion.code => return None,
            _ => ("this version of its code", "start the code that it last ran with"),
        };
        Some(format!(
            "the run was restored from a backup that does not record {what}, so it could repeat a \
             step with another idempotency key; {remedy}, or check what it did after the backup, \
             and then {RETRY_HINT}"
        ))
    }

    /// Records the code that has replayed the run. That needs no record of its own.
    pub(crate) fn bind_code(&mut self) {
        if let Some(code) = self.own_code().filter(|it| Some(it) != self.history.code.as_ref()) {
            self.note_lazily(self.entry_of(code));
        }
    }

    /// Lets the code change, if an operator retries a run that is parked after a restore.
    pub(crate) fn accept_restore(&mut self) {
        if let Some((code, restore)) = self.pinned_code()
            && self.was_parked()
            && self.reason_of_restore().is_some()
        {
            self.note(self.entry_of(Code { accepted_restore: Some(restore), ..code }));
        }
    }

    fn entry_of(&self, code: Code) -> Entry {
        let version = self.history.version.unwrap_or(HISTORY_VERSION);
        let (options, stores, code) = (self.history.options.clone(), Vec::new(), Some(code));
        Entry::Started { version, converted: 0, next_call: 0, options, stores, code }
    }
}
