//! What a journal knows about its services, for commands and for services with other settings.
//!
//! A service writes these notes when it starts, before it accepts a request. Their keys begin with
//! "known ", and a restore keeps them. Invariant: a command writes none.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::base::clock::now;
use crate::journal::{Journal, JournalError, JournalReply, NoteChange, NoteList};
use crate::model::ids::StoreName;
use crate::model::time::Timestamp;
use crate::model::workflow::dispatcher::workflow_of;
use crate::protocol::retention_schedule::{
    self, AGE_KEY, CLEARING_PREFIX, UNSTATED_AGE_KEY, age_note, age_of_journal, clearing_note,
};

use super::operator::offline::query;
use super::{Coordinator, EngineReply, Ports};

/// "yes" once any service has had a consensus service, and "no" until then.
const CONSENSUS_KEY: &str = "known consensus";
/// When the first service started that checks the fields of requests.
const FIELDS_KEY: &str = "known field checks";

/// Writes the notes of a starting service, and completes its options. This call blocks.
pub fn register(ports: &mut Ports) -> Result<(), JournalError> {
    let (journal, options) = (&*ports.journal, &mut ports.options);
    let (noted, own) = (has_consensus(journal)?, ports.consensus.is_some());
    if options.is_command {
        options.lacks_consensus = noted != Some(false) && !own;
        return Ok(());
    }
    if noted.is_none_or(|noted| own && !noted) {
        let put = vec![(CONSENSUS_KEY.to_owned(), if own { "yes" } else { "no" }.to_owned())];
        change_notes(journal, put, CONSENSUS_KEY)?;
    }
    let noted = change_notes(journal, Vec::new(), CLEARING_PREFIX)?;
    let stores = ports.stores.iter().filter(|(name, ..)| workflow_of(name).is_none());
    let notes = stores.map(|(name, store, _)| clearing_note(name, store.must_be_cleared()));
    let new: NoteList = notes.filter(|it| !noted.contains(it)).collect();
    if !new.is_empty() {
        change_notes(journal, new, CLEARING_PREFIX)?;
    }
    let read = |key: &str| -> Result<Option<String>, JournalError> {
        query(|reply| journal.retention_note(key.to_owned(), reply))
    };
    let write = |key: &str, text| -> Result<(), JournalError> {
        query(|reply| journal.set_retention_note(key.to_owned(), text, reply))
    };
    if options.is_retention_configured {
        write(AGE_KEY, age_note(options.retention))?;
        if read(UNSTATED_AGE_KEY)?.is_some_and(|it| !it.is_empty()) {
            write(UNSTATED_AGE_KEY, String::new())?;
        }
    }
    let since = read(FIELDS_KEY)?.and_then(|it| it.parse().ok()).map(Timestamp);
    let first = *options.checks_fields_since.insert(since.unwrap_or_else(now));
    if since.is_none() { write(FIELDS_KEY, first.0.to_string()) } else { Ok(()) }
}

/// Durably adds notes, and reads those with a prefix. This call blocks.
pub(crate) fn change_notes(
    journal: &dyn Journal,
    put: NoteList,
    prefix: &'static str,
) -> Result<NoteList, JournalError> {
    query(|reply| journal.notes(NoteChange { put, delete: Vec::new() }, prefix, reply))
}

/// Whether a service of this journal has had a consensus service. Unknown if only version 0.5.0 or
/// earlier has used the journal. This call blocks.
pub(crate) fn has_consensus(journal: &dyn Journal) -> Result<Option<bool>, JournalError> {
    let notes = change_notes(journal, Vec::new(), CONSENSUS_KEY)?;
    Ok(notes.first().map(|(_, text)| text != "no"))
}

/// The stores that never take a new transaction for a removed one, even without being cleared.
pub fn self_clearing_stores(journal: &dyn Journal, reply: JournalReply<BTreeSet<StoreName>>) {
    let read = |notes: Result<NoteList, _>| Ok(retention_schedule::self_clearing(&notes?));
    journal.notes(NoteChange::default(), CLEARING_PREFIX, reply.from_answer(read));
}

/// The age at which finished coordinations are removed by whatever names no age, if there is one.
pub fn retention(journal: &Arc<dyn Journal>, reply: JournalReply<Option<Duration>>) {
    let same = Arc::clone(journal);
    let read_unstated = move |stated: Option<String>, reply: JournalReply<Option<Duration>>| {
        let age = move |unstated: Result<Option<String>, JournalError>| {
            Ok(age_of_journal(stated.as_deref(), unstated?.as_deref()))
        };
        same.retention_note(UNSTATED_AGE_KEY.to_owned(), reply.from_answer(age));
    };
    journal.retention_note(AGE_KEY.to_owned(), reply.after(read_unstated));
}

impl Coordinator {
    /// See [`retention`].
    pub fn retention_of_journal(&self, reply: EngineReply<Option<Duration>>) {
        retention(&self.core.ports.journal, reply.from_answer(|age| Ok(age?)));
    }
}
