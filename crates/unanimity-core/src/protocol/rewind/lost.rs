//! The commits that the stores know and the journal has lost, as the journal's notes list them.
//!
//! The attempts of `retry` and of a run's transaction have the ids `x`, `x~2`, `x~3` and so on. A
//! store recognizes only the id that it has committed, so this list is what stops the others.

use std::collections::{BTreeMap, BTreeSet};

use super::{Attempt, NoteChange};
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::time::Timestamp;

/// The number of commits in one note.
const PER_NOTE: usize = 1_000;

/// A commit that the journal has lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostCommit {
    /// Its id.
    pub id: CoordinationId,
    /// Its attempt.
    pub attempt: Attempt,
    /// The stores in which its marker was found.
    pub stores: BTreeSet<StoreName>,
    /// The time of the latest loss for which it was noted.
    pub loss: Timestamp,
}

impl LostCommit {
    /// The run that it belongs to, if its id is that of a run's transaction.
    pub fn run(&self) -> Option<CoordinationId> {
        CoordinationId::new(self.id.as_str().rsplit_once("//")?.0).ok()
    }
}

/// The notes whose keys start with [`LostCommits::PREFIX`].
#[derive(Clone, Debug, Default)]
pub struct LostCommits {
    /// By the id of the first attempt.
    families: BTreeMap<String, Vec<LostCommit>>,
    keys: Vec<String>,
}

fn first_attempt(id: &CoordinationId) -> &str {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|it| it.is_ascii_digit());
    let parts = id.as_str().rsplit_once('~').filter(|(_, number)| is_number(number));
    parts.map_or(id.as_str(), |(first, _)| first)
}

impl LostCommits {
    /// The start of every key.
    pub const PREFIX: &str = "lost ";

    /// Reads the notes.
    pub fn parse(entries: &[(String, String)]) -> Self {
        let mut all = Self::default();
        for (key, value) in entries {
            all.add(key, value);
        }
        all
    }

    fn add(&mut self, key: &str, value: &str) -> Option<()> {
        let mut words = key.strip_prefix(Self::PREFIX)?.splitn(3, ' ');
        let loss = Timestamp(words.next()?.parse().ok()?);
        let store = StoreName::new(words.nth(1)?).ok()?;
        self.keys.push(key.to_owned());
        for (id, at) in serde_json::from_str::<Vec<(CoordinationId, i64)>>(value).ok()? {
            let attempt = Attempt::of(Timestamp(at));
            let family = self.families.entry(first_attempt(&id).to_owned()).or_default();
            if let Some(known) = family.iter_mut().find(|it| it.id == id && it.attempt == attempt) {
                known.stores.insert(store.clone());
                known.loss = known.loss.max(loss);
            } else {
                family.push(LostCommit { id, attempt, stores: [store.clone()].into(), loss });
            }
        }
        Some(())
    }

    /// Adds the notes for these commits of a store to a change.
    pub fn note(
        change: &mut NoteChange,
        loss: Timestamp,
        store: &StoreName,
        commits: &[(CoordinationId, Attempt)],
    ) {
        for (index, some) in commits.chunks(PER_NOTE).enumerate() {
            let some = some.iter().map(|(id, at)| serde_json::json!([id.as_str(), at.time().0]));
            let value = serde_json::Value::Array(some.collect()).to_string();
            change.put.push((format!("{}{} {index} {store}", Self::PREFIX, loss.0), value));
        }
    }

    /// Adds the deletion of all these notes to a change.
    pub fn delete(&self, change: &mut NoteChange) {
        change.delete.extend(self.keys.iter().cloned());
    }

    /// Whether no commit is listed.
    pub fn is_empty(&self) -> bool {
        self.families.is_empty()
    }

    fn family(&self, id: &CoordinationId) -> &[LostCommit] {
        self.families.get(first_attempt(id)).map_or(&[], Vec::as_slice)
    }

    /// Whether this commit is listed for this store.
    pub fn has(&self, id: &CoordinationId, attempt: Attempt, store: &StoreName) -> bool {
        let is_same = |it: &LostCommit| it.id == *id && it.attempt == attempt;
        self.family(id).iter().any(|it| is_same(it) && it.stores.contains(store))
    }

    /// The ids of the lost commits that a request would repeat. `has_attempts` says whether the
    /// request is one of several attempts at the same work.
    pub fn repeated_by(&self, id: &CoordinationId, has_attempts: bool) -> Vec<CoordinationId> {
        let family = self.family(id).iter().filter(|it| has_attempts || it.id == *id);
        family.map(|it| it.id.clone()).collect()
    }

    /// All commits, oldest first.
    pub fn sorted(&self) -> Vec<&LostCommit> {
        let all = self.families.values().flatten().map(|it| ((it.attempt, &it.id), it));
        all.collect::<BTreeMap<_, _>>().into_values().collect()
    }
}
