//! Tells a store from another one that has had its name.
//!
//! An identity has two parts, either of which may be unknown: the creation time that the store has
//! recorded, and a digest of where it keeps its data, such as a collection or a key prefix.
//! Invariant: two stores differ only if a part that both have differs.

use sha2::{Digest, Sha256};

use crate::model::ids::{StoreName, hex};
use crate::model::time::Timestamp;

/// The start of the keys of the journal's notes that say when it first used each store.
pub const KEY_PREFIX: &str = "known store ";

/// The text of an identity, unless both of its parts are unknown.
pub fn identity(created_at: Option<Timestamp>, place: Option<&str>) -> Option<String> {
    let created = created_at.map_or_default(|at| at.0.to_string());
    let digest = place.map_or_default(|it| hex(&Sha256::digest(it.as_bytes())[..8]));
    (created_at.is_some() || place.is_some()).then(|| format!("{created}/{digest}"))
}

/// Whether two identities are those of different stores.
pub fn differ(one: &str, other: &str) -> bool {
    let mut parts = one.split('/').zip(other.split('/'));
    parts.any(|(one, other)| !one.is_empty() && !other.is_empty() && one != other)
}

/// The key of the note that a journal has used a store from `at` on. It includes the time, so that
/// concurrent processes cannot overwrite an earlier note.
pub fn note_key(store: &StoreName, identity: &str, at: Timestamp) -> String {
    format!("{KEY_PREFIX}{} {identity} {store}", at.0)
}

/// The name of the store in the key of such a note.
pub fn name_in(key: &str) -> Option<StoreName> {
    StoreName::new(key.strip_prefix(KEY_PREFIX)?.splitn(3, ' ').nth(2)?).ok()
}

/// What the notes say about one store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FirstUse {
    /// When the journal first used it.
    pub own: Option<Timestamp>,
    /// When it first used another store under the same name.
    others: Option<Timestamp>,
}

impl FirstUse {
    /// Reads the keys of the notes.
    pub fn of<'a>(store: &StoreName, identity: &str, keys: impl Iterator<Item = &'a str>) -> Self {
        let mut found = Self::default();
        for key in keys.filter_map(|key| key.strip_prefix(KEY_PREFIX)) {
            let mut parts = key.splitn(3, ' ');
            let at = parts.next().and_then(|at| at.parse().ok()).map(Timestamp);
            let Some(noted) = parts.next().filter(|_| parts.next() == Some(store.as_str())) else {
                continue;
            };
            let first = if differ(noted, identity) { &mut found.others } else { &mut found.own };
            *first = first.iter().copied().chain(at).min();
        }
        found
    }

    /// Whether the journal has used another store under the same name.
    pub fn has_others(&self) -> bool {
        self.others.is_some()
    }

    /// Whether a coordination that began at this time has used another store.
    pub fn is_after(&self, began_at: Timestamp) -> bool {
        self.own.zip(self.others).is_some_and(|(own, others)| others <= began_at && began_at < own)
    }
}

#[cfg(test)]
mod tests;
