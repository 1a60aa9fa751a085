//! Helpers shared by the engine's tests.

#[cfg(feature = "nats")]
pub(crate) mod authority;
pub(crate) mod empty_data;
// This module needs every kind of store, and so do its users.
#[cfg(feature = "mysql")]
pub(crate) mod fenced;
#[cfg(feature = "zookeeper")]
pub(crate) mod keeper_proxy;
#[cfg(feature = "zookeeper")]
pub(crate) mod lock_caller;
#[cfg(feature = "mysql")]
pub(crate) mod mariadb;
#[cfg(feature = "nats")]
pub(crate) mod nats;
pub(crate) mod orphan_contract;
pub(crate) mod pool;
pub(crate) mod port;
pub(crate) mod postgres;
pub(crate) mod proxy;
pub(crate) mod random;
#[cfg(feature = "mysql")]
pub(crate) mod redis;
pub(crate) mod seed;
#[cfg(feature = "mysql")]
pub(crate) mod store_groups;
#[cfg(feature = "zookeeper")]
pub(crate) mod zookeeper;
