//! Tells apart the requesters that have the same name.
//!
//! A request names its [`Owner`]: a caller, or the journal of a coordination. Two callers are
//! different holders, and so are two journals. A caller and a coordination with the same name are
//! one holder, so that a program can lock a key and then submit the coordination. A request without
//! an owner, as from an earlier release, belongs to any holder with its name.
//!
//! Invariant: no holder has two callers or two journals.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::model::lock::{Deadlock, Owner, RequesterId};

/// The owners that share one holder's locks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owners {
    caller: Option<u64>,
    journal: Option<u64>,
}

/// How well a request matches a holder with its name. The best match is the smallest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Match {
    /// The holder already has the request's owner.
    Exact,
    /// The owner can join the holder.
    Open,
}

impl Owners {
    /// How a request matches this holder, or `None` if it belongs to another one.
    pub fn matches(&self, owner: Option<Owner>) -> Option<Match> {
        let (own, given) = match owner {
            None => return Some(Match::Open),
            Some(Owner::Caller(given)) => (self.caller, given),
            Some(Owner::Journal(given)) => (self.journal, given),
        };
        own.map_or(Some(Match::Open), |own| (own == given).then_some(Match::Exact))
    }

    /// Adds an owner that matches.
    pub fn add(&mut self, owner: Option<Owner>) {
        match owner {
            None => {}
            Some(Owner::Caller(given)) => self.caller = Some(given),
            Some(Owner::Journal(given)) => self.journal = Some(given),
        }
    }

    /// Whether no request has named an owner.
    pub fn is_unknown(&self) -> bool {
        *self == Self::default()
    }
}

/// Whether two claims with the same name can never have the same holder.
pub fn are_rivals(one: Option<Owner>, other: Option<Owner>) -> bool {
    let mut owners = Owners::default();
    owners.add(one);
    owners.matches(other).is_none()
}

/// Assigns a list of claims to their holders, for a manager that keeps no record of holders.
#[derive(Debug, Default)]
pub struct Namesakes {
    holders: BTreeMap<String, Holders>,
}

#[derive(Debug, Default)]
struct Holders {
    known: BTreeMap<Owner, usize>,
    /// How many holders have a caller, and how many have a journal.
    taken: [usize; 2],
}

impl Namesakes {
    /// The number of a claim's holder among those with its name. The first is 0.
    pub fn number_of(&mut self, name: &str, owner: Option<Owner>) -> usize {
        let Some(owner) = owner else { return 0 };
        if !self.holders.contains_key(name) {
            self.holders.insert(name.to_owned(), Holders::default());
        }
        let Some(Holders { known, taken }) = self.holders.get_mut(name) else { return 0 };
        let taken = &mut taken[usize::from(matches!(owner, Owner::Journal(_)))];
        *known.entry(owner).or_insert_with(|| {
            *taken += 1;
            *taken - 1
        })
    }

    /// An id for a claim's holder that is unique in this list, for the search for deadlocks.
    pub fn holder_of(&mut self, name: &RequesterId, owner: Option<Owner>) -> RequesterId {
        match self.number_of(name.as_str(), owner) {
            0 => name.clone(),
            number => RequesterId::from_checked(format!("{name}{SEPARATOR}{number}").into()),
        }
    }
}

/// No name contains this character.
const SEPARATOR: char = '\0';

/// The name in a result of [`Namesakes::holder_of`].
pub fn name_of(holder: &RequesterId) -> RequesterId {
    let name = holder.as_str().split_once(SEPARATOR);
    name.map_or_else(|| holder.clone(), |(name, _)| RequesterId::from_checked(name.into()))
}

/// A deadlock between holders, as it is reported.
pub fn by_names(deadlock: &Deadlock) -> Deadlock {
    let cycle = deadlock.cycle.iter().map(name_of).collect();
    Deadlock { victim: name_of(&deadlock.victim), cycle, ..deadlock.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callers_and_journals_each_get_their_own_holder_and_share_it_with_the_other_kind() {
        let (mut namesakes, name) = (Namesakes::default(), RequesterId::new("n").unwrap());
        let (caller, journal) = (|it| Some(Owner::Caller(it)), |it| Some(Owner::Journal(it)));
        let owners = [caller(1), caller(2), journal(1), None, journal(2), caller(1), caller(3)];
        assert_eq!(owners.map(|it| namesakes.number_of("n", it)), [0, 1, 0, 0, 1, 0, 2]);
        assert_eq!(namesakes.number_of("other", caller(2)), 0);
        let second = namesakes.holder_of(&name, caller(2));
        assert!(second != name && name_of(&second) == name);
    }
}
