//! Xids, the names under which the server keeps prepared transactions.
//!
//! An xid consists of two parts of at most 64 bytes each, and a format id. All databases on a
//! server share one namespace. The first part is the coordination's id, so that it is readable in
//! `XA RECOVER FORMAT='SQL'`. An id that is too long is hashed, after being written durably to the
//! `unanimity_xids` table. The second part is a hash of the journal, the store's name and the
//! database. Invariant: each (journal, store, database, id) maps to exactly one xid, and no two map
//! to the same one.

use crate::model::ids::{ClusterId, CoordinationId, StoreName};
use crate::participants::sql::hash;

use super::text::literal;

/// Shorter than a hash, so that an id cannot be mistaken for one.
const PLAIN_MAX: usize = 60;
/// The format id marks an xid as ours, and shows whether the id is plain or hashed.
const PLAIN: u64 = 0x554e_414e;
const HASHED: u64 = PLAIN + 1;

/// Builds the xids for one store of one journal.
#[derive(Debug)]
pub struct Xids {
    branch: String,
    pub(crate) database: String,
}

/// An xid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Xid {
    /// The xid as written in XA statements.
    pub(crate) text: String,
    /// The xid's key in our tables, as an SQL literal.
    pub(crate) key: String,
    /// Whether the id is hashed, and so cannot be read from the xid.
    pub(crate) is_hashed: bool,
}

impl Xids {
    pub(crate) fn new(cluster: &ClusterId, store: &StoreName, database: &str) -> Self {
        let parts = [cluster.as_str(), store.as_str(), database];
        let whole = parts.map(|part| format!("{}:{part}", part.len())).concat();
        Self { branch: format!("unanimity:{}", hash(&whole, 16)), database: database.to_owned() }
    }

    pub(crate) fn xid(&self, id: &CoordinationId) -> Xid {
        let is_hashed = id.as_str().len() > PLAIN_MAX;
        let (first, form) = if is_hashed {
            (hash(id.as_str(), 32), HASHED)
        } else {
            (id.as_str().to_owned(), PLAIN)
        };
        Xid {
            text: format!("{},{},{form}", literal(&first), literal(&self.branch)),
            key: literal(&format!("{first}{}", self.branch)),
            is_hashed,
        }
    }

    /// The end of the key of each of these xids.
    pub(crate) fn branch(&self) -> &str {
        &self.branch
    }

    /// Parses a row of `XA RECOVER`, if the transaction belongs to this store.
    pub(crate) fn read(&self, form: &str, first_bytes: &str, data: &str) -> Option<Listed> {
        let form: u64 = form.parse().ok()?;
        let (first, branch) = data.split_at_checked(first_bytes.parse().ok()?)?;
        match form {
            _ if branch != self.branch => None,
            PLAIN => CoordinationId::new(first).ok().map(Listed::Plain),
            HASHED => Some(Listed::Hashed { key: data.to_owned() }),
            _ => None,
        }
    }
}

/// A prepared transaction that the server lists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Listed {
    Plain(CoordinationId),
    /// The id is stored in `unanimity_xids` under this key.
    Hashed {
        key: String,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scope(cluster: &str, store: &str, database: &str) -> Xids {
        Xids::new(&ClusterId::new(cluster).unwrap(), &StoreName::new(store).unwrap(), database)
    }

    #[test]
    fn an_id_comes_back_from_what_the_server_lists_and_a_long_one_is_hashed_into_the_limit() {
        let (own, other) = (scope("c", "a", "d"), scope("c", "a", "e"));
        let id = CoordinationId::new("order:7 \u{e9}").unwrap();
        let data = format!("{id}{}", own.branch);
        let length = id.as_str().len().to_string();
        assert_eq!(own.read(&PLAIN.to_string(), &length, &data), Some(Listed::Plain(id)));
        assert_eq!(other.read(&PLAIN.to_string(), &length, &data), None);
        assert_eq!(own.read("1", &length, &data), None);
        let long = own.xid(&CoordinationId::new(&"\u{e9}".repeat(128)).unwrap());
        let parts: Vec<&str> = long.text.split(',').collect();
        assert!(long.is_hashed && parts.iter().all(|part| part.len() <= 2 * 64 + 3), "{long:?}");
    }

    #[test]
    fn different_stores_never_share_an_xid() {
        let id = CoordinationId::new("x").unwrap();
        let all = [("c", "a", "d"), ("c", "ad", ""), ("ca", "d", ""), ("c", "a", "e")];
        let xids = all.map(|(cluster, store, database)| scope(cluster, store, database).xid(&id));
        for (index, xid) in xids.iter().enumerate() {
            assert!(!xids[..index].contains(xid), "{xid:?}");
        }
    }
}
