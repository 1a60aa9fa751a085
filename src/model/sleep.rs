//! The owner of a workflow's run that sleeps: no process, but the time at which one takes it over.
//!
//! It stands where the id of a process stands. Invariants: the names of one store sort by time, and
//! those without a time come last; no process has such a name.

use super::ids::{InstanceId, StoreName};
use super::time::Timestamp;

/// How many runs one adoption wakes because their time has come.
pub const WOKEN_MAX: usize = 1_000;

const PREFIX: &str = "asleep, ";
const UNTIL: &str = " until ";
const MESSAGE: &str = "a message";

fn text(store: &StoreName, until: &str) -> String {
    format!("{PREFIX}{store}{UNTIL}{until}")
}

impl InstanceId {
    /// The owner of a run of this store that sleeps until then, or until there is a message. `None`
    /// if the name would be too long.
    pub fn asleep(store: &StoreName, until: Option<Timestamp>) -> Option<Self> {
        let until = until.map_or_else(|| MESSAGE.to_owned(), Timestamp::to_rfc3339);
        Self::new(&text(store, &until)).ok()
    }

    /// Whether it stands for no process, but for a run that sleeps.
    pub fn is_asleep(&self) -> bool {
        is_asleep(self.as_str())
    }

    /// Whether a run with this owner has slept long enough.
    pub fn has_slept(&self, now: Timestamp) -> bool {
        let until = self.as_str().rsplit_once(UNTIL).filter(|_| self.is_asleep());
        until.is_some_and(|(_, until)| until <= now.to_rfc3339().as_str())
    }
}

/// As [`InstanceId::is_asleep`].
pub fn is_asleep(owner: &str) -> bool {
    owner.starts_with(PREFIX)
}

/// The first and the last owner of runs of this store that have slept long enough.
pub fn due_owners(store: &StoreName, now: Timestamp) -> [String; 2] {
    [text(store, ""), text(store, &now.to_rfc3339())]
}

/// What the names of all sleeping owners lie between.
pub const ASLEEP: [&str; 2] = [PREFIX, "asleep-"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owners_sort_by_time_and_those_without_one_come_last() {
        let store = StoreName::new("workflow order").unwrap();
        let owner = |until| InstanceId::asleep(&store, until).unwrap();
        let (early, late) = (Timestamp(1_000_000), Timestamp(2_000_000_000_000_000));
        let owners = [owner(Some(early)), owner(Some(late)), owner(None)];
        assert!(owners.is_sorted(), "{owners:?}");
        assert_eq!(owners.each_ref().map(|it| it.has_slept(early)), [true, false, false]);
        let [first, last] = due_owners(&store, early);
        let is_due = |it: &InstanceId| (first.as_str()..=last.as_str()).contains(&it.as_str());
        assert_eq!(owners.each_ref().map(is_due), [true, false, false]);
        assert!(owners.iter().all(|it| (ASLEEP[0]..ASLEEP[1]).contains(&it.as_str())));
        assert!(!InstanceId::new("a-process").unwrap().is_asleep());
    }
}
