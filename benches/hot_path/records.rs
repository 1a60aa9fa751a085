//! Records as the log has them: JSON, written into a buffer that stays and read from bytes.
//!
//! Not their frames, which `journal` counts too. Invariant: what was read is what was written.

use unanimity::model::ids::InstanceId;
use unanimity::model::outcome::{Decision, Outcome, OutcomeKind, StoreSummary, TransactionState};
use unanimity::model::record::Record;
use unanimity::model::time::Timestamp;

use super::Ready;
use super::requests::{checked, puts};

/// The record with which a coordination begins: the request, and little else.
pub(crate) fn begin(number: u64) -> Record {
    let request = checked(puts(number, "two_phase_commit"));
    let owner = InstanceId::new("instance").expect("a short name");
    Record::Begin { request, owner, epoch: 1, locks: Vec::new(), stores: Vec::new() }
}

fn decision(_: u64) -> Record {
    let (read_only, receipts) = (Vec::new(), Vec::new());
    Record::Decision { decision: Decision::Commit, reason: None, read_only, receipts }
}

fn end(number: u64) -> Record {
    let at = |milliseconds: i64| Some(Timestamp(1_700_000_000_000_000 + milliseconds * 1_000));
    let summary = |store: &_| StoreSummary {
        store: Clone::clone(store),
        vote: Some("COMMIT".to_owned()),
        note: None,
        resolution: None,
        lock_wait_us: 0,
        prepare_asked_at: at(0),
        voted_at: at(1),
        delivery_asked_at: at(2),
        contradiction: None,
        acknowledged_at: at(3),
        attempts: 1,
    };
    let outcome = Outcome {
        failure: None,
        kind: OutcomeKind::Committed,
        state: TransactionState::Committed,
        code: None,
        message: None,
        operations_completed: 2,
        operations_failed: 0,
    };
    let request = checked(puts(number, "two_phase_commit"));
    Record::End { outcome, stores: request.stores.iter().map(summary).collect(), steps: vec![] }
}

fn write(count: u64, record: fn(u64) -> Record) -> Ready {
    let records: Vec<Record> = (0..count).map(record).collect();
    let mut bytes = Vec::with_capacity(64 << 10);
    Box::new(move || {
        for record in &records {
            bytes.clear();
            serde_json::to_writer(&mut bytes, record).expect("a record can be written");
        }
        Box::new(records)
    })
}

fn read(count: u64, record: fn(u64) -> Record) -> Ready {
    let write = |number| {
        let record = record(number);
        let bytes = serde_json::to_vec(&record).expect("a record can be written");
        assert_eq!(serde_json::from_slice::<Record>(&bytes).ok(), Some(record));
        bytes
    };
    let written: Vec<Vec<u8>> = (0..count).map(write).collect();
    Box::new(move || {
        let read = |bytes: &Vec<u8>| serde_json::from_slice(bytes).expect("it was written so");
        let records: Vec<Record> = written.iter().map(read).collect();
        Box::new((written, records))
    })
}

pub(crate) fn write_request(count: u64) -> Ready {
    write(count, begin)
}

pub(crate) fn read_request(count: u64) -> Ready {
    read(count, begin)
}

pub(crate) fn write_decision(count: u64) -> Ready {
    write(count, decision)
}

pub(crate) fn read_decision(count: u64) -> Ready {
    read(count, decision)
}

pub(crate) fn write_end(count: u64) -> Ready {
    write(count, end)
}

pub(crate) fn read_end(count: u64) -> Ready {
    read(count, end)
}
