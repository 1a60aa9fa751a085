//! Global ids (gids), the names under which transactions are prepared.
//!
//! Gids are server-wide and limited to 199 bytes. The plain form is human-readable:
//! `unanimity:<cluster>:<store>:<coordination id>`. Any `%` or `:` in the cluster or store is
//! percent-encoded, so that no two stores share a gid. If the plain form exceeds 190 bytes, the gid
//! is `unanimity#<hash of cluster and store>#<hash of the id>`. The id cannot be recovered from
//! that form, so it is written durably to the `unanimity_gids` table before the transaction is
//! prepared. Version 0.1.0 uses exactly these names, so it can finish transactions that this
//! version has prepared.
//!
//! A database's encoding may be unable to represent the plain form. In that case the entire gid is
//! percent-encoded and starts with `unanimity%`. One version after 0.1.0 did this for every
//! non-ASCII name, in every database. A gid therefore carries its alternative name, and every
//! lookup of a transaction or marker tries both.
//!
//! Invariant: different (cluster, store, id) triples have different names.

use percent_encoding::percent_decode_str;
use std::fmt::Write as _;

use crate::model::ids::{ClusterId, CoordinationId, StoreName};
use crate::participants::sql::hash;

const PLAIN_MAX: usize = 190;

/// The prefix of all our gids.
pub(super) const PREFIX: &str = "unanimity";
const HASHED_PREFIX: &str = "unanimity#";

/// Builds the gids for one store of one journal.
#[derive(Debug)]
pub struct Gids {
    /// The prefix of this store's plain gids.
    plain: String,
    /// The prefix of this store's encoded gids.
    encoded: String,
    /// The prefix of this store's hashed gids.
    hashed: String,
    /// Whether the database's encoding can represent every character.
    pub(super) encodes_all: bool,
}

/// A gid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Gid {
    /// The name under which the transaction is prepared.
    pub(super) text: String,
    /// The coordination's id, as stored in tables for operators to read.
    pub(super) id: String,
    /// The alternative name, used by another version or in a database with another encoding.
    pub(super) other: Option<String>,
}

impl Gid {
    /// Whether a name is hashed, so that the id cannot be recovered from it.
    pub(super) fn is_hashed(name: &str) -> bool {
        name.starts_with(HASHED_PREFIX)
    }

    /// All names, most likely first.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        std::iter::once(self.text.as_str()).chain(self.other.as_deref())
    }
}

impl Gids {
    pub(super) fn new(cluster: &ClusterId, store: &StoreName, encodes_all: bool) -> Self {
        let (journal, name) = (escape(cluster.as_str()), escape(store.as_str()));
        let both = format!("{journal}:{name}");
        Self {
            plain: format!("{PREFIX}:{both}:"),
            encoded: format!("{PREFIX}%{}:", encode(&both)),
            hashed: format!("{HASHED_PREFIX}{}#", hash(&both, 16)),
            encodes_all,
        }
    }

    pub(super) fn gid(&self, id: &CoordinationId) -> Gid {
        let plain = format!("{}{id}", self.plain);
        let is_short = plain.len() <= PLAIN_MAX;
        if is_short && (plain.is_ascii() || self.encodes_all) {
            let other = (!plain.is_ascii()).then(|| self.ascii(id));
            return Gid { text: plain, id: id.to_string(), other };
        }
        let is_kept = self.encodes_all || id.as_str().is_ascii();
        let kept = if is_kept { id.to_string() } else { encode(id.as_str()) };
        if is_short {
            return Gid { text: self.ascii(id), id: kept, other: Some(plain) };
        }
        Gid { text: self.hash(id), id: kept, other: None }
    }

    /// Returns the plain gid, for a database with a limited encoding that can still represent this
    /// id.
    pub(super) fn plain_gid(&self, id: &CoordinationId) -> Gid {
        let text = format!("{}{id}", self.plain);
        Gid { text, id: id.to_string(), other: Some(self.ascii(id)) }
    }

    /// Returns the ASCII name of an id whose plain name is short enough.
    fn ascii(&self, id: &CoordinationId) -> String {
        let encoded = format!("{}{}", self.encoded, encode(id.as_str()));
        if encoded.len() <= PLAIN_MAX { encoded } else { self.hash(id) }
    }

    fn hash(&self, id: &CoordinationId) -> String {
        format!("{}{}", self.hashed, hash(id.as_str(), 32))
    }

    /// Recovers the id from one of this store's gids. `kept` is its entry in `unanimity_gids`.
    pub(super) fn id_of(&self, gid: &str, kept: Option<&str>) -> Option<CoordinationId> {
        let plain = gid.strip_prefix(&self.plain).map(str::to_owned);
        let encoded = || gid.strip_prefix(&self.encoded).and_then(decode);
        if let Some(id) = plain.or_else(encoded) {
            return CoordinationId::new(&id).ok();
        }
        // The table stores the id either verbatim or encoded. The hash shows which.
        let kept = kept?;
        [Some(kept.to_owned()), decode(kept)]
            .into_iter()
            .flatten()
            .filter_map(|id| CoordinationId::new(&id).ok())
            .find(|id| self.hash(id) == gid)
    }

    /// The prefixes of this store's gids that its database can certainly represent.
    pub(super) fn prefixes(&self) -> impl Iterator<Item = &str> {
        let all = [&self.plain, &self.encoded, &self.hashed].into_iter();
        all.map(String::as_str).filter(|it| self.encodes_all || it.is_ascii())
    }

    /// Whether a gid belongs to this store.
    pub(super) fn has(&self, gid: &str) -> bool {
        [&self.plain, &self.encoded, &self.hashed].into_iter().any(|it| gid.starts_with(it))
    }
}

fn escape(text: &str) -> String {
    text.replace('%', "%25").replace(':', "%3A")
}

/// Percent-encodes a string as ASCII. [`decode`] reverses this.
fn encode(text: &str) -> String {
    text.bytes().fold(String::with_capacity(text.len()), |mut ascii, byte| {
        if byte.is_ascii() && byte != b'%' {
            ascii.push(char::from(byte));
        } else {
            let _ = write!(ascii, "%{byte:02X}");
        }
        ascii
    })
}

fn decode(ascii: &str) -> Option<String> {
    percent_decode_str(ascii).decode_utf8().ok().map(String::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scope(cluster: &str, store: &str) -> Gids {
        in_database(cluster, store, true)
    }

    fn in_database(cluster: &str, store: &str, encodes_all: bool) -> Gids {
        Gids::new(&ClusterId::new(cluster).unwrap(), &StoreName::new(store).unwrap(), encodes_all)
    }

    /// What version 0.1.0 writes and looks for.
    fn oldest(cluster: &str, store: &str, id: &str) -> String {
        let both = format!("{}:{}", escape(cluster), escape(store));
        let plain = format!("unanimity:{both}:{id}");
        let hashed = || format!("unanimity#{}#{}", hash(&both, 16), hash(id, 32));
        if plain.len() <= PLAIN_MAX { plain } else { hashed() }
    }

    #[test]
    fn every_name_gives_its_id_back_and_one_is_what_the_oldest_version_finds() {
        let long = "\u{10348}".repeat(128);
        let cyrillic = "\u{437}\u{430}\u{43a}\u{430}\u{437}-100%";
        let ids = ["order:7", "100%25", cyrillic, &long, &"x".repeat(128), &"\u{e9}".repeat(60)];
        for (cluster, store) in [("c", "db"), ("\u{e9}", "db"), (&*"c".repeat(128), "db")] {
            let (wide, narrow) =
                (in_database(cluster, store, true), in_database(cluster, store, false));
            for text in ids {
                let id = CoordinationId::new(text).unwrap();
                let (gid, ascii) = (wide.gid(&id), narrow.gid(&id));
                assert_eq!(gid.text, oldest(cluster, store, text));
                assert!(ascii.text.is_ascii() && ascii.id.is_ascii());
                assert!(ascii.names().any(|name| name == oldest(cluster, store, text)));
                for name in gid.names().chain(ascii.names()) {
                    assert!(name.len() < 200 && wide.has(name) && narrow.has(name));
                    for kept in [&gid.id, &ascii.id] {
                        assert_eq!(wide.id_of(name, Some(kept)), Some(id.clone()));
                        assert_eq!(narrow.id_of(name, Some(kept)), Some(id.clone()));
                    }
                }
                let both = |gid: &Gid| {
                    let mut names: Vec<_> = gid.names().map(str::to_owned).collect();
                    names.sort();
                    names
                };
                assert_eq!(both(&gid), both(&ascii));
                if gid.other.is_some() {
                    assert_eq!(narrow.plain_gid(&id), gid);
                }
            }
        }
        let gid = scope("c", "db").gid(&CoordinationId::new("order:7").unwrap());
        assert_eq!((gid.text.as_str(), gid.other), ("unanimity:c:db:order:7", None));
    }

    #[test]
    fn different_stores_never_share_a_gid() {
        let id = |text| CoordinationId::new(text).unwrap();
        assert_ne!(scope("c", "a").gid(&id("b:x")), scope("c", "a:b").gid(&id("x")));
        assert_ne!(scope("c", "a%3Ab").gid(&id("x")), scope("c", "a:b").gid(&id("x")));
        assert_eq!(scope("c", "a").id_of(&scope("c", "ab").gid(&id("x")).text, None), None);
    }
}
