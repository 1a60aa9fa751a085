//! Process sessions, measured in cluster time, and each process's last proposal number.
//!
//! Invariants: a renewal never shortens a session, so two components of one process may each keep
//! it alive. A proposal is executed only once. The proposal number of a process without a session
//! is kept for [`PROPOSAL_NUMBER_RETENTION`], after which no copy of an old proposal can still be
//! in flight.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::ids::InstanceId;
use crate::model::time::Timestamp;

/// How long to keep the last proposal number of a process that has no session.
pub const PROPOSAL_NUMBER_RETENTION: Duration = Duration::from_secs(3_600);

/// The sessions and proposal numbers of all processes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Sessions {
    until: BTreeMap<InstanceId, Timestamp>,
    /// Each process's last proposal number, and when it was applied.
    numbers: BTreeMap<InstanceId, (u64, Timestamp)>,
    /// The records of each process's services.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) services: BTreeMap<InstanceId, BTreeMap<String, String>>,
}

impl Sessions {
    /// Marks this proposal number as applied. Returns false if it had already been applied.
    pub(super) fn is_new(&mut self, now: Timestamp, instance: &InstanceId, number: u64) -> bool {
        let (last, at) = self.numbers.entry(instance.clone()).or_default();
        let is_new = *last < number;
        (*last, *at) = (number.max(*last), now);
        is_new
    }

    pub(super) fn keep_alive(&mut self, instance: &InstanceId, until: Timestamp) {
        let end = self.until.entry(instance.clone()).or_insert(until);
        *end = until.max(*end);
    }

    pub(super) fn end(&mut self, instance: &InstanceId) {
        self.until.remove(instance);
    }

    pub(super) fn set_service(&mut self, instance: &InstanceId, key: &str, record: Option<&str>) {
        if self.has(instance) {
            let records = self.services.entry(instance.clone()).or_default();
            records.remove(key);
            records.extend(record.map(|record| (key.to_owned(), record.to_owned())));
        }
    }

    pub(super) fn has(&self, instance: &InstanceId) -> bool {
        self.until.contains_key(instance)
    }

    pub(super) fn lease(&self, instance: &InstanceId) -> Option<Timestamp> {
        self.until.get(instance).copied()
    }

    pub(super) fn alive(&self) -> impl Iterator<Item = &InstanceId> {
        self.until.keys()
    }

    pub(super) fn deadline(&self) -> Option<Timestamp> {
        self.until.values().min().copied()
    }

    /// Removes expired sessions and returns their processes.
    pub(super) fn expire(&mut self, now: Timestamp) -> Vec<InstanceId> {
        if self.deadline().is_none_or(|due| due > now) {
            return Vec::new();
        }
        let due = self.until.iter().filter(|(_, until)| **until <= now);
        let ended: Vec<InstanceId> = due.map(|(instance, _)| instance.clone()).collect();
        self.until.retain(|_, until| *until > now);
        let until = &self.until;
        self.numbers.retain(|instance, (_, at)| {
            until.contains_key(instance) || now.since(*at) < PROPOSAL_NUMBER_RETENTION
        });
        ended
    }
}
