//! The records in a node's log, and the contents that result from replaying them.
//!
//! Entries, votes, truncations, purges and commit markers share one stream, so their order on disk
//! matches the order in which they were promised. A record consists of the position of the first
//! record in its batch, then JSON, then the raw bytes of any arrays. `db::segments` adds checksums.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::consensus::raft::types::{Entry, LogId, Vote};
use crate::model::value::detached;

const BATCH_START_BYTES: usize = 8;

/// A log record.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Record {
    Entry(Entry),
    Vote(Vote),
    /// Removes the entries at and after this index.
    Truncate(u64),
    /// Everything up to this entry is committed.
    Committed(LogId),
    /// The entries up to `purged` are in a snapshot. The other fields repeat earlier records, so
    /// that older segments can be deleted.
    Purge {
        purged: LogId,
        vote: Option<Vote>,
        committed: Option<LogId>,
    },
}

impl Record {
    /// Encodes the record for a batch that starts at position `batch_start`.
    pub(super) fn write(
        &self,
        batch_start: i64,
        bytes: &mut Vec<u8>,
    ) -> Result<(), serde_json::Error> {
        bytes.extend_from_slice(&batch_start.to_le_bytes());
        let before = bytes.len();
        serde_json::to_writer(&mut *bytes, self)?;
        detached::pack(bytes, before);
        Ok(())
    }

    pub(super) fn read(payload: &[u8]) -> Result<Self, String> {
        let (_, packed) =
            payload.split_at_checked(BATCH_START_BYTES).ok_or("the record is too short")?;
        let json = detached::unpack(packed)?;
        serde_json::from_slice(&json).map_err(|error| error.to_string())
    }

    /// The position at which a record's batch starts.
    pub(super) fn batch_start(payload: &[u8]) -> Option<i64> {
        Some(i64::from_le_bytes(payload.get(..BATCH_START_BYTES)?.try_into().ok()?))
    }
}

/// The vote and entries that result from replaying the records.
#[derive(Debug, Default)]
pub(super) struct LogContents {
    pub(super) vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
    pub(super) purged: Option<LogId>,
    pub(super) entries: VecDeque<Entry>,
    /// The position of each entry's record.
    pub(super) positions: VecDeque<i64>,
}

impl LogContents {
    /// Applies the record at `position`. The error explains why the log is invalid.
    pub(super) fn add(&mut self, position: i64, record: Record) -> Result<(), String> {
        match record {
            Record::Entry(entry) => return self.append(position, entry),
            Record::Vote(vote) => self.vote = Some(vote),
            Record::Truncate(index) => self.truncate(index),
            Record::Committed(id) => self.committed = Some(id),
            Record::Purge { purged, vote, committed } => {
                self.vote = vote;
                self.committed = committed;
                self.purge(purged);
            }
        }
        Ok(())
    }

    fn append(&mut self, position: i64, entry: Entry) -> Result<(), String> {
        // The first entry may follow a purge whose segment was deleted. `check_gaps` checks for
        // that gap after the replay.
        let last = self.entries.back().map(|entry| entry.log_id.index);
        let index = entry.log_id.index;
        if last.is_some_and(|last| last + 1 != index) {
            return Err(format!(
                "log entry {index} is out of sequence after entry {}",
                last.unwrap_or(0)
            ));
        }
        self.entries.push_back(entry);
        self.positions.push_back(position);
        Ok(())
    }

    pub(super) fn truncate(&mut self, index: u64) {
        while self.entries.back().is_some_and(|entry| entry.log_id.index >= index) {
            self.entries.pop_back();
            self.positions.pop_back();
        }
    }

    /// Keeps the entries that follow the purged ones (Ongaro and Ousterhout, "In Search of an
    /// Understandable Consensus Algorithm", figure 13, rules 6 and 7). Conflicting entries can
    /// remain if a process crashed between installing another leader's snapshot and truncating the
    /// log.
    pub(super) fn purge(&mut self, purged: LogId) {
        let at = self.entries.iter().find(|entry| entry.log_id.index == purged.index);
        if at.is_some_and(|entry| entry.log_id != purged) {
            self.truncate(0);
        }
        while self.entries.front().is_some_and(|entry| entry.log_id.index <= purged.index) {
            self.entries.pop_front();
            self.positions.pop_front();
        }
        self.purged = self.purged.max(Some(purged));
    }

    pub(super) fn last(&self) -> Option<LogId> {
        self.entries.back().map(|entry| entry.log_id).or(self.purged)
    }

    /// Checks that no entry is missing after the purged ones.
    pub(super) fn check_gaps(&self) -> Result<(), String> {
        let expected = self.purged.map_or(0, |id| id.index + 1);
        match self.entries.front().map(|entry| entry.log_id.index) {
            Some(first) if first != expected => {
                Err(format!("log entries {expected} to {} are missing", first - 1))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::raft::types::{SnapshotMeta, log_id};

    const ID: &str = r#"{"leader_id":{"term":3,"node_id":14608863320967583690},"index":7}"#;
    const VOTE: &str = r#"{"leader_id":{"term":4,"node_id":5},"committed":true}"#;
    const MEMBERS: &str = concat!(
        r#"{"configs":[[5],[5,6]],"nodes":{"5":{"id":"a","host":"h","port":1,"incarnation":"#,
        r#"{"directory":8,"number":1,"nonce":9},"birth":2},"6":{"id":"b","host":"h","port":2}}}"#,
    );

    /// Openraft's types define these forms, so an upgrade of that library could change them.
    #[test]
    fn records_and_snapshot_metadata_keep_their_stored_form() {
        let entry = |payload: &str| format!(r#"{{"Entry":{{"log_id":{ID},"payload":{payload}}}}}"#);
        for stored in [
            entry(r#""Blank""#),
            entry(r#"{"Normal":{"Entry":{"at":1,"proposals":[]}}}"#),
            entry(r#"{"Normal":{"Retire":6}}"#),
            entry(&format!(r#"{{"Membership":{MEMBERS}}}"#)),
            format!(r#"{{"Vote":{VOTE}}}"#),
            r#"{"Truncate":7}"#.to_owned(),
            format!(r#"{{"Committed":{ID}}}"#),
            format!(r#"{{"Purge":{{"purged":{ID},"vote":{VOTE},"committed":null}}}}"#),
        ] {
            let stored = [&[0; BATCH_START_BYTES], stored.as_bytes()].concat();
            let mut written = Vec::new();
            Record::read(&stored).unwrap().write(0, &mut written).unwrap();
            assert_eq!(String::from_utf8(written), String::from_utf8(stored));
        }
        let membership = format!(r#"{{"log_id":{ID},"membership":{MEMBERS}}}"#);
        let stored = |id: &str| {
            format!(r#"{{"last_log_id":{ID},"last_membership":{membership},"snapshot_id":"{id}"}}"#)
        };
        // Up to version 0.5.0, a snapshot had an id.
        let meta: SnapshotMeta = serde_json::from_str(&stored("3-7-41-0")).unwrap();
        assert_eq!(meta.last_log_id, Some(log_id(3, 14_608_863_320_967_583_690, 7)));
        assert_eq!(serde_json::to_string(&meta).unwrap(), stored(""));
    }
}
