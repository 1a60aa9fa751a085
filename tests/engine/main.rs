//! The engine's tests. They form one target, because each additional target would be linked
//! separately.
//!
//! There is one module per subject, described in that module's header.

#![allow(missing_docs)]

mod choreography;
#[cfg(feature = "zookeeper")]
mod drop_on_runtime;
mod events_durable;
#[cfg(feature = "nats")]
mod events_nats;
mod events_projected;
#[cfg(feature = "mysql")]
mod fencing;
#[cfg(feature = "mysql")]
mod fencing_stopped;
mod journal_duties;
mod late_answers;
#[cfg(feature = "zookeeper")]
mod locks_kept;
mod locks_postgres;
#[cfg(feature = "zookeeper")]
mod locks_zookeeper;
#[cfg(feature = "zookeeper")]
mod locks_zookeeper_faults;
#[cfg(feature = "zookeeper")]
mod locks_zookeeper_queue;
#[cfg(feature = "zookeeper")]
mod locks_zookeeper_rate;
mod metrics_page;
#[cfg(feature = "mysql")]
mod mysql;
#[cfg(feature = "mysql")]
mod mysql_engine;
#[cfg(feature = "mysql")]
mod mysql_restart;
#[cfg(feature = "mysql")]
mod mysql_steps;
#[cfg(feature = "mysql")]
mod mysql_tls;
mod observations;
mod outbox;
#[cfg(feature = "mysql")]
mod participants;
mod postgres;
mod postgres_begin;
mod postgres_rate;
mod postgres_receipts;
mod postgres_repeated;
mod postgres_settings;
mod postgres_steps;
mod postgres_tls;
mod recovery;
#[cfg(feature = "mysql")]
mod redis_restart;
#[cfg(all(feature = "mysql", feature = "nats", feature = "zookeeper"))]
mod secured;
mod strong;
mod support;
