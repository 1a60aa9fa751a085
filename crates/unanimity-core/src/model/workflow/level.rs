//! Feature levels: what the release of a process understands, as its instance id tells.
//!
//! Releases ignore the options that they do not know, so work with a new option is rejected while
//! a process of a lower level is alive. To add a level, add a constant, raise
//! [`Level::CURRENT`], and extend [`RunOptions::level`].

use super::queue::RunOptions;
use super::sleep::REGISTERS;
use crate::model::ids::InstanceId;

/// The letter of [`Level::DEADLINES`]. Later levels have the following ones. Earlier releases have
/// a random hexadecimal digit in its place, so they are never mistaken for a later one.
const FIRST_LETTER: u8 = b'g';

/// A feature level. Each includes the lower ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Level(pub u8);

impl Level {
    /// Registers its workflows, and knows reruns and changes to queues.
    pub const ROSTERS: Self = Self(1);
    /// Knows the deadlines of runs.
    pub const DEADLINES: Self = Self(2);
    /// Can read operations without a `type`.
    pub const UNTYPED_OPERATIONS: Self = Self(2);
    /// Can read packed lists of floats, and runs that store their arguments only once.
    pub const PACKED_FLOATS: Self = Self(2);
    /// Knows runs that join the open run of their key.
    pub const JOINS: Self = Self(2);
    /// Knows joining starts that stay open until their messages are read.
    pub const LOANS: Self = Self(3);
    /// Reads the large results of an open saga from its records.
    pub const RESULTS_IN_RECORDS: Self = Self(3);
    /// Notifies the other processes of new events and of the progress of projections.
    pub const ANNOUNCED_EVENTS: Self = Self(4);
    /// The level of this release.
    pub const CURRENT: Self = Self::ANNOUNCED_EVENTS;

    /// The lowest level among these processes and this one.
    pub fn lowest_of(instances: &[InstanceId]) -> Self {
        instances.iter().map(InstanceId::level).fold(Self::CURRENT, Ord::min)
    }

    /// The five characters by which the id of an instance shows the level of this release.
    pub fn mark() -> String {
        let letter = char::from(FIRST_LETTER + Self::CURRENT.0 - Self::DEADLINES.0);
        format!("{REGISTERS:04x}{letter}")
    }
}

impl InstanceId {
    /// The level of this process. An id that no release has generated counts as current.
    pub fn level(&self) -> Level {
        let id = self.as_str();
        let (digits, length, place) = id.rsplit_once('-').map_or((id, 32, 20), |it| (it.1, 16, 0));
        let Some(mark) = digits.get(place..).filter(|_| digits.len() == length) else {
            return Level::CURRENT;
        };
        match mark.strip_prefix(&format!("{REGISTERS:04x}")).and_then(|it| it.bytes().next()) {
            Some(letter @ FIRST_LETTER..=b'z') => Level(letter - FIRST_LETTER + Level::DEADLINES.0),
            Some(_) => Level::ROSTERS,
            None if digits.bytes().all(|it| it.is_ascii_hexdigit()) => Level::default(),
            None => Level::CURRENT,
        }
    }
}

impl RunOptions {
    /// The level that every live process needs for a run with these options.
    pub fn level(&self) -> Level {
        let deadlines = self.timeout.map(|_| Level::DEADLINES);
        deadlines.max(self.joins().then_some(Level::JOINS)).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ids_of_every_release_show_its_level() {
        let current = Level::mark();
        let marks =
            [("12345", 0), ("77720", 1), ("7772f", 1), ("7772g", 2), ("7772h", 3), ("7772i", 4)];
        for (mark, level) in marks.into_iter().chain([(current.as_str(), Level::CURRENT.0)]) {
            for id in
                [format!("019b7c00000072756e31{mark}abcdef0"), format!("n-1-{mark}0123456789a")]
            {
                assert_eq!(InstanceId::new(&id).unwrap().level(), Level(level), "{id}");
            }
        }
        assert_eq!(InstanceId::nobody().level(), Level::CURRENT);
    }
}
