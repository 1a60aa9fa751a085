//! Reads and changes the journal's notes for an operator. The functions need no service, and block.

use std::collections::{BTreeMap, HashSet};

use serde_json::json;

use super::IDS_PER_QUERY;
use crate::base::reply::channel;
use crate::engine::{Coordinator, EngineReply};
use crate::journal::{Journal, JournalError, JournalReply, NoteChange, NoteList};
use crate::model::ids::CoordinationId;
use crate::model::outcome::Decision;
use crate::model::time::Timestamp;
use crate::protocol::rewind::{Attempt, Loss, LostCommit, LostCommits, Notes};

fn wait<T: Send + 'static>(call: impl FnOnce(JournalReply<T>)) -> Result<T, JournalError> {
    let (reply, answer) = channel();
    call(reply);
    answer.recv().unwrap_or(Err(JournalError::Closed))
}

/// Applies a change to the notes, and reads them.
fn notes(journal: &dyn Journal, change: NoteChange) -> Result<Notes, JournalError> {
    Ok(Notes::parse(&wait(|reply| journal.notes(change, Notes::PREFIX, reply))?))
}

/// The commits of the unacknowledged losses that the journal still lacks, oldest first.
fn lost_commits(journal: &dyn Journal, notes: &Notes) -> Result<Vec<LostCommit>, JournalError> {
    let entries = wait(|reply| journal.notes(NoteChange::default(), LostCommits::PREFIX, reply))?;
    let all = LostCommits::parse(&entries);
    let mut open = all.sorted();
    open.retain(|it| Some(it.loss) > notes.acknowledged);
    let mut lost = Vec::new();
    for some in open.chunks(IDS_PER_QUERY) {
        // A process that has survived the loss records its unfinished commits again.
        let ids = some.iter().map(|it| it.id.clone()).collect();
        let found = wait(|reply| journal.find_states(ids, reply))?;
        let found: HashSet<_> =
            found.iter().map(|it| (&it.request.id, Attempt::of(it.created_at))).collect();
        let missing = some.iter().filter(|it| !found.contains(&(&it.id, it.attempt)));
        lost.extend(missing.map(|it| (*it).clone()));
    }
    Ok(lost)
}

/// Describes the unacknowledged losses and the held transactions. Times are in microseconds.
pub fn as_json(journal: &dyn Journal, with_commits: bool) -> Result<String, JournalError> {
    let notes = notes(journal, NoteChange::default())?;
    let has_losses = !notes.open_losses().is_empty();
    let commits =
        if with_commits && has_losses { lost_commits(journal, &notes)? } else { Vec::new() };
    Ok(describe(&notes, &commits))
}

impl Coordinator {
    /// Like [`as_json`], without the commits.
    pub fn losses(&self, reply: EngineReply<String>) {
        let convert =
            |found: Result<NoteList, JournalError>| Ok(describe(&Notes::parse(&found?), &[]));
        self.core.ports.journal.notes(
            NoteChange::default(),
            Notes::PREFIX,
            reply.from_answer(convert),
        );
    }
}

fn describe(notes: &Notes, commits: &[LostCommit]) -> String {
    let has_losses = !notes.open_losses().is_empty();
    let commit =
        |it: &LostCommit| json!({"id": it.id, "at": it.attempt.time(), "stores": it.stores});
    let loss = |it: &Loss| json!({"at": it.at, "reason": it.reason});
    let held = notes.held.iter().map(|(id, stores)| {
        let decision = notes.resolved.get(id).map(|it| it.as_str());
        json!({"id": id, "stores": stores, "decision": decision})
    });
    let asked = notes.asked.keys().filter(|it| has_losses && !notes.must_ask(it));
    let unasked = notes.unasked.iter().filter(|(it, _)| notes.must_ask(it));
    let behind = notes.asked.keys().filter(|it| notes.must_ask(it));
    let mut unasked: BTreeMap<_, &str> = unasked.map(|(it, why)| (it, why.as_str())).collect();
    for store in behind {
        unasked.entry(store).or_insert("no service has searched it since the latest loss");
    }
    let all = json!({
        "losses": notes.open_losses().iter().map(loss).collect::<Vec<_>>(),
        "commits": commits.iter().map(commit).collect::<Vec<_>>(),
        "unfinished": notes.unfinished,
        "held": held.collect::<Vec<_>>(),
        "asked": asked.collect::<Vec<_>>(),
        "unasked": unasked,
        "restored": notes.restored.filter(|_| notes.restored > notes.acknowledged),
    });
    all.to_string()
}

/// Acknowledges the losses that were detected by this time.
pub fn acknowledge(journal: &dyn Journal, through: Timestamp) -> Result<(), JournalError> {
    let before = notes(journal, NoteChange::default())?;
    notes(journal, NoteChange::default().acknowledged(&before, through)).map(drop)
}

/// Decides a held transaction, which a service then finishes. Returns false if it is not held, or
/// already has the opposite decision.
pub fn resolve(
    journal: &dyn Journal,
    id: &CoordinationId,
    decision: Decision,
) -> Result<bool, JournalError> {
    let before = notes(journal, NoteChange::default())?;
    if !before.held.contains_key(id) || before.resolved.get(id).is_some_and(|it| *it != decision) {
        return Ok(false);
    }
    notes(journal, NoteChange::default().resolved(id, decision)).map(|_| true)
}
