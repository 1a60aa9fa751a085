//! Generations: the releases that have the same stored forms and messages.
//!
//! Invariant: processes of different generations never share a journal or a cluster, so no other
//! code asks what a peer understands. A change of a stored form or a message raises
//! [`Generation::CURRENT`], together with the versions of the file journal, the PostgreSQL journal,
//! a node's data, the cluster's rules and its handshake, by which older releases refuse it.

use super::InstanceId;

/// Precedes the letter in an instance id. Before that letter, both places had random digits.
const MARK: &str = "7772";

/// A generation, named by a letter that follows the hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Generation(u8);

impl Generation {
    /// That of version 0.5.0, the first to report a choreographed saga together with its hops.
    pub const WHOLE_SAGAS: Self = Self(b'i');
    /// That of this release.
    pub const CURRENT: Self = Self(b'j');

    /// The five characters by which the id of an instance shows the current generation.
    pub fn mark() -> String {
        format!("{MARK}{}", char::from(Self::CURRENT.0))
    }
}

impl InstanceId {
    /// The generation of this process. An id that no release has generated counts as current.
    pub fn generation(&self) -> Generation {
        let id = self.as_str();
        let (digits, length, place) = id.rsplit_once('-').map_or((id, 32, 20), |it| (it.1, 16, 0));
        let Some(mark) = digits.get(place..).filter(|_| digits.len() == length) else {
            return Generation::CURRENT;
        };
        match mark.strip_prefix(MARK).and_then(|it| it.bytes().next()) {
            Some(letter) => Generation(letter),
            None if digits.bytes().all(|it| it.is_ascii_hexdigit()) => Generation(b'0'),
            None => Generation::CURRENT,
        }
    }

    /// Whether this is a process of an earlier generation.
    pub fn is_older(&self) -> bool {
        self.generation() < Generation::CURRENT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ids_of_every_earlier_release_are_older() {
        let current = Generation::mark();
        for mark in ["12345", "77720", "7772f", "7772g", "7772h", "7772i", &current, "7772z"] {
            for id in
                [format!("019b7c00000072756e31{mark}abcdef0"), format!("n-1-{mark}0123456789a")]
            {
                let is_older = mark < current.as_str();
                assert_eq!(InstanceId::new(&id).unwrap().is_older(), is_older, "{id}");
            }
        }
        assert!(!InstanceId::nobody().is_older());
    }
}
