//! Divides a test of every store between `make test` and `make test-integrations`.
//!
//! Invariant: each store is in exactly one group.

use std::fmt::Debug;

/// Some of the stores.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Group {
    Main,
    MySqlAndRedis,
}

impl Group {
    pub(crate) fn has(self, store: &str) -> bool {
        let is_optional = ["mysql", "redis"].iter().any(|it| it.eq_ignore_ascii_case(store));
        is_optional == (self == Self::MySqlAndRedis)
    }

    /// The members among these kinds of store.
    pub(crate) fn among<K: Debug>(self, kinds: impl IntoIterator<Item = K>) -> Vec<K> {
        kinds.into_iter().filter(|kind| self.has(&format!("{kind:?}"))).collect()
    }
}

/// Generates a test for each of these functions and each group. The Makefile selects them by name.
macro_rules! in_each_group {
    ($($test:ident)*) => {
        mod in_main_stores {
            $(#[test] fn $test() { super::$test(super::Group::Main) })*
        }
        mod in_mysql_and_redis {
            $(#[test] fn $test() { super::$test(super::Group::MySqlAndRedis) })*
        }
    };
}
pub(crate) use in_each_group;
