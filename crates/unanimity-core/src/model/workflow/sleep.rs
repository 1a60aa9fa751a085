//! The pseudo-owner of a suspended workflow run, which takes the place of a process id.
//!
//! Release 3d7cb57c encoded the wake-up time in that name, and a run keeps such a name until it is
//! woken. Invariant: all pseudo-owners are in the range [`ASLEEP`], and no process has such a name.

use crate::model::ids::{InstanceId, StoreName};
use crate::model::record::Record;
use crate::model::time::Timestamp;

/// The maximum number of due runs that one adoption pass wakes, per workflow.
pub const WOKEN_MAX: usize = 1_000;

/// The bounds of the range that contains all pseudo-owner names.
pub const ASLEEP: [&str; 2] = [PREFIX, "asleep-"];

/// The wake-up time of a run that has a new message. It has passed on every clock.
pub const WOKEN: Timestamp = Timestamp(0);
/// The wake-up time of a run that needs a process with its code and a free slot.
pub const READY: Timestamp = Timestamp(1_000_000);

const PREFIX: &str = "asleep, ";
const UNTIL: &str = " until ";

impl Record {
    /// Whether this suspends a run for another process, which must be notified as for a message.
    pub fn offers_run(&self) -> bool {
        matches!(self, Self::Suspended { wake_at: Some(at), .. } if *at <= READY)
    }
}

impl InstanceId {
    /// The pseudo-owner of a suspended run.
    pub fn suspended() -> Self {
        Self::new("asleep, no owner").expect("the constant is a valid id")
    }

    /// The owner of a coordination that was handed over. No process has this name, so it is treated
    /// as a dead process.
    pub fn nobody() -> Self {
        Self::new("nobody").expect("the constant is a valid id")
    }

    /// Whether this is the pseudo-owner of a suspended run rather than a process.
    pub fn is_asleep(&self) -> bool {
        self.as_str().starts_with(PREFIX)
    }

    /// The wake-up time, in RFC 3339, if an earlier release has encoded one in this name.
    pub fn encoded_wake_time(&self) -> Option<&str> {
        let (_, time) = self.as_str().rsplit_once(UNTIL).filter(|_| self.is_asleep())?;
        (time.as_bytes().get(4) == Some(&b'-')).then_some(time)
    }
}

/// The key under which a cluster finds a suspended run. The keys of one workflow sort by time, with
/// untimed ones last. The names of earlier pseudo-owners are such keys.
pub fn wake_key(store: &StoreName, wake_at: Option<Timestamp>) -> String {
    let time = wake_at.map_or_else(|| "a message".to_owned(), Timestamp::to_rfc3339);
    format!("{PREFIX}{store}{UNTIL}{time}")
}

/// The store in a key from [`wake_key`].
pub fn store_in_key(key: &str) -> Option<StoreName> {
    StoreName::new(key.strip_prefix(PREFIX)?.rsplit_once(UNTIL)?.0).ok()
}

/// The range of keys of this workflow's runs that are due to wake up.
pub fn due_keys(store: &StoreName, now: Timestamp) -> [String; 2] {
    [format!("{PREFIX}{store}{UNTIL}"), wake_key(store, Some(now))]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_sort_by_time_and_those_without_one_come_last() {
        let store = StoreName::new("workflow order").unwrap();
        let (early, late) = (Timestamp(1_000_000), Timestamp(2_000_000_000_000_000));
        let keys = [Some(early), Some(late), None].map(|at| wake_key(&store, at));
        assert!(keys.is_sorted(), "{keys:?}");
        let [first, last] = due_keys(&store, early);
        assert_eq!(keys.each_ref().map(|it| (&first..=&last).contains(&it)), [true, false, false]);
        let owners = keys.map(|key| InstanceId::new(&key).unwrap());
        assert!(owners.iter().all(InstanceId::is_asleep) && InstanceId::suspended().is_asleep());
        assert_eq!(owners[0].encoded_wake_time(), Some(early.to_rfc3339().as_str()));
        assert_eq!(owners[2].encoded_wake_time(), None);
        assert!(!InstanceId::nobody().is_asleep());
    }
}
