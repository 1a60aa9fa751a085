//! A compact in-memory encoding for finished coordinations that are waiting to be written to the
//! tables.
//!
//! Up to 100,000 of them accumulate under load, and the unpacked form takes four times the memory.
//! The format may change at any time, because the bytes never leave the process. Invariants:
//! unpacking returns an equal coordination; a coordination larger than a few kilobytes is not
//! packed, because its data is shared and packing would copy it.

use std::sync::Arc;
use std::time::Duration;

use crate::journal::StoredCoordination;
use crate::model::decode::Decode;
use crate::model::failure::{Failure, FailureKind};
use crate::model::ids::{CoordinationId, InstanceId, StoreName};
use crate::model::intervention::{Contradiction, Intervention};
use crate::model::operation::Operation;
use crate::model::outcome::{Decision, Outcome, OutcomeKind, StoreSummary, TransactionState};
use crate::model::record::Reason;
use crate::model::request::{ConsistencyLevel, CoordinationRequest, CoordinationType};
use crate::model::step::{StepState, StepSummary, Work};
use crate::model::time::Timestamp;
use crate::model::value::{Entry, Text, Typed, Value};
use crate::model::workflow::run::{RunStatus, RunSummary};
use crate::model::workflow::traceback::StepTraceback;

const BYTES_MAX: usize = 4_096;

/// A packed coordination.
#[derive(Clone)]
pub(crate) struct Packed(Arc<[u8]>);

impl Packed {
    /// Packs a coordination, unless it is too large. `buffer` is scratch space that can be reused.
    pub(crate) fn of(stored: &StoredCoordination, buffer: &mut PackBuffer) -> Option<Self> {
        buffer.bytes.clear();
        buffer.is_full = false;
        stored.pack(buffer);
        (!buffer.is_full).then(|| Self(buffer.bytes.as_slice().into()))
    }

    /// Decodes the coordination.
    pub(crate) fn unpack(&self) -> StoredCoordination {
        let mut left = &*self.0;
        StoredCoordination::unpack(&mut left).expect("these bytes were produced by `of`")
    }
}

/// A buffer with a size limit.
#[derive(Default)]
pub(crate) struct PackBuffer {
    bytes: Vec<u8>,
    /// Whether the limit was exceeded, which makes the contents invalid.
    is_full: bool,
}

impl PackBuffer {
    fn put(&mut self, bytes: &[u8]) {
        self.is_full |= self.bytes.len() + bytes.len() > BYTES_MAX;
        if !self.is_full {
            self.bytes.extend_from_slice(bytes);
        }
    }
}

trait Pack: Sized {
    fn pack(&self, buffer: &mut PackBuffer);
    fn unpack(left: &mut &[u8]) -> Option<Self>;
}

macro_rules! numbers {
    ($($name:ident)*) => {$(
        impl Pack for $name {
            fn pack(&self, buffer: &mut PackBuffer) {
                buffer.put(&self.to_le_bytes());
            }

            fn unpack(left: &mut &[u8]) -> Option<Self> {
                left.split_off(..size_of::<Self>())?.try_into().ok().map(Self::from_le_bytes)
            }
        }
    )*};
}

/// Packs structs as their fields, in the order listed.
macro_rules! fields {
    ($($name:ident { $($field:tt),* })*) => {$(
        impl Pack for $name {
            fn pack(&self, buffer: &mut PackBuffer) {
                $(self.$field.pack(buffer);)*
            }

            fn unpack(left: &mut &[u8]) -> Option<Self> {
                Some(Self { $($field: Pack::unpack(left)?),* })
            }
        }
    )*};
}

/// Packs fieldless enums as one byte.
macro_rules! unit_enums {
    ($($name:ident { $($variant:ident),* })*) => {$(
        impl Pack for $name {
            fn pack(&self, buffer: &mut PackBuffer) {
                // The exhaustive match makes a variant missing from the list a compile error.
                buffer.put(&[match self { $(Self::$variant => Self::$variant as u8),* }]);
            }

            fn unpack(left: &mut &[u8]) -> Option<Self> {
                let byte = u8::unpack(left)?;
                [$(Self::$variant),*].into_iter().find(|variant| *variant as u8 == byte)
            }
        }
    )*};
}

/// Packs strings and ids. `$new` converts a `&str` back, and validates an id again.
macro_rules! texts {
    ($($name:ident)* => $new:expr) => {$(
        impl Pack for $name {
            fn pack(&self, buffer: &mut PackBuffer) {
                pack_bytes(self.as_str().as_bytes(), buffer);
            }

            fn unpack(left: &mut &[u8]) -> Option<Self> {
                std::str::from_utf8(unpack_bytes(left)?).ok().and_then($new)
            }
        }
    )*};
}

/// Packs pointers as their targets.
macro_rules! pointers {
    ($($name:ident)*) => {$(
        impl<T: Pack> Pack for $name<T> {
            fn pack(&self, buffer: &mut PackBuffer) {
                (**self).pack(buffer);
            }

            fn unpack(left: &mut &[u8]) -> Option<Self> {
                T::unpack(left).map(Self::new)
            }
        }
    )*};
}

numbers! { u8 u16 u32 u64 i32 i64 }
pointers! { Arc Box }
texts! { String Text => |text| Some(Self::from(text)) }

unit_enums! {
    CoordinationType {
        TwoPhaseCommit, SagaOrchestration, SagaChoreography, EventSourcing, EventualConsistency
    }
    ConsistencyLevel { Strong, Session, Eventual }
    TransactionState {
        Initiated, Preparing, Prepared, Committing, Committed, Aborting, Aborted, Failed
    }
    Decision { Commit, Abort }
    Contradiction { Final, NeverPrepared, Held, AnsweredByOperator, Repaired }
    Intervention { Retried, Done, Undone, NotDone, Abandoned, Answered, Resolved, Aborted }
    Work { Execute, Compensate }
    OutcomeKind { Committed, Aborted, Unknown, Heuristic, Refused }
    StepState { Pending, Executing, Completed, Failed, Compensating, Compensated, Parked }
}

texts! { CoordinationId InstanceId StoreName => |text| Self::new(text).ok() }

fields! {
    Timestamp { 0 }
    Reason { code, message, failure }
    Failure { kind, is_temporary, store, operation_id, sqlstate, server_code, reason }
    Outcome { kind, state, code, message, operations_completed, operations_failed, failure }
    StoreSummary {
        store, vote, note, prepare_asked_at, voted_at, delivery_asked_at, acknowledged_at, attempts,
        contradiction, resolution, lock_wait_us
    }
    StepSummary {
        operation_id, state, attempts, compensation_attempts, result, note, started_at,
        completed_at, compensation_started_at, compensated_at, parked_at, redrives, tracebacks,
        intervention, failure, lock_wait_us
    }
    StepTraceback { work, attempt, text }
    Operation { id, store, kind, body }
    Typed { tag, value }
    CoordinationRequest {
        id, kind, stores, operations, timeout, consistency, metadata, root
    }
    StoredCoordination {
        request, owner, epoch, state, decision, reason, outcome, stores, steps, created_at,
        updated_at, completed_at, locks, run
    }
    RunSummary { batches, messages, is_sealed, wake_at, status }
}

impl Pack for FailureKind {
    fn pack(&self, buffer: &mut PackBuffer) {
        buffer.put(&[*self as u8]);
    }

    fn unpack(left: &mut &[u8]) -> Option<Self> {
        Self::ALL.get(usize::from(u8::unpack(left)?)).copied()
    }
}

impl Pack for RunStatus {
    fn pack(&self, buffer: &mut PackBuffer) {
        match serde_json::to_vec(self) {
            Ok(json) => pack_bytes(&json, buffer),
            Err(_) => buffer.is_full = true,
        }
    }

    fn unpack(left: &mut &[u8]) -> Option<Self> {
        Self::decode_bytes(unpack_bytes(left)?).ok()
    }
}

fn pack_bytes(bytes: &[u8], buffer: &mut PackBuffer) {
    pack_length(bytes.len(), buffer);
    buffer.put(bytes);
}

fn unpack_bytes<'a>(left: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::from(u16::unpack(left)?);
    left.split_off(..length)
}

/// Two bytes are enough, because the buffer limit is below 64 KiB.
fn pack_length(length: usize, buffer: &mut PackBuffer) {
    match u16::try_from(length) {
        Ok(length) => buffer.put(&length.to_le_bytes()),
        Err(_) => buffer.is_full = true,
    }
}

impl Pack for Duration {
    fn pack(&self, buffer: &mut PackBuffer) {
        self.as_secs().pack(buffer);
        self.subsec_nanos().pack(buffer);
    }

    fn unpack(left: &mut &[u8]) -> Option<Self> {
        Some(Self::new(u64::unpack(left)?, u32::unpack(left)?))
    }
}

impl Pack for bool {
    fn pack(&self, buffer: &mut PackBuffer) {
        u8::from(*self).pack(buffer);
    }

    fn unpack(left: &mut &[u8]) -> Option<Self> {
        Some(u8::unpack(left)? != 0)
    }
}

impl<T: Pack> Pack for Option<T> {
    fn pack(&self, buffer: &mut PackBuffer) {
        buffer.put(&[u8::from(self.is_some())]);
        if let Some(inner) = self {
            inner.pack(buffer);
        }
    }

    fn unpack(left: &mut &[u8]) -> Option<Self> {
        if u8::unpack(left)? == 0 { Some(None) } else { T::unpack(left).map(Some) }
    }
}

impl<T: Pack> Pack for Vec<T> {
    fn pack(&self, buffer: &mut PackBuffer) {
        pack_length(self.len(), buffer);
        for item in self {
            if buffer.is_full {
                return;
            }
            item.pack(buffer);
        }
    }

    fn unpack(left: &mut &[u8]) -> Option<Self> {
        let length = usize::from(u16::unpack(left)?);
        let mut items = Self::with_capacity(length);
        for _ in 0..length {
            items.push(T::unpack(left)?);
        }
        Some(items)
    }
}

impl Pack for Entry {
    fn pack(&self, buffer: &mut PackBuffer) {
        self.0.pack(buffer);
        self.1.pack(buffer);
    }

    fn unpack(left: &mut &[u8]) -> Option<Self> {
        Some((Pack::unpack(left)?, Pack::unpack(left)?))
    }
}

impl Pack for Value {
    fn pack(&self, buffer: &mut PackBuffer) {
        match self {
            Self::Null => buffer.put(&[0]),
            Self::Bool(truth) => buffer.put(&[1, u8::from(*truth)]),
            Self::Int(number) => tagged(2, number, buffer),
            Self::Float(number) => tagged(3, &number.to_bits(), buffer),
            Self::Text(text) => tagged(4, text, buffer),
            Self::Bytes(bytes) => {
                buffer.put(&[5]);
                pack_bytes(bytes, buffer);
            }
            Self::List(values) => tagged(6, values, buffer),
            Self::Map(entries) => tagged(7, entries, buffer),
            Self::Typed(typed) => tagged(8, &**typed, buffer),
        }
    }

    fn unpack(left: &mut &[u8]) -> Option<Self> {
        Some(match u8::unpack(left)? {
            0 => Self::Null,
            1 => Self::Bool(u8::unpack(left)? == 1),
            2 => Self::Int(Pack::unpack(left)?),
            3 => Self::Float(f64::from_bits(Pack::unpack(left)?)),
            4 => Self::Text(Pack::unpack(left)?),
            5 => Self::Bytes(unpack_bytes(left)?.to_vec()),
            6 => Self::List(Pack::unpack(left)?),
            7 => Self::Map(Pack::unpack(left)?),
            _ => Self::Typed(Box::new(Pack::unpack(left)?)),
        })
    }
}

fn tagged(tag: u8, inner: &impl Pack, buffer: &mut PackBuffer) {
    buffer.put(&[tag]);
    inner.pack(buffer);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::fold;
    use crate::journal::test_kit::{decide, end, request};
    use crate::model::record::Record;

    /// One that has something in every field.
    fn full(text: &str) -> StoredCoordination {
        let mut request = (*request("all")).clone();
        request.root = Some(request.id.clone());
        request.metadata = Value::Map(vec![
            ("nothing".into(), Value::List(vec![Value::Null, Value::Bool(true)])),
            ("numbers".into(), Value::List(vec![Value::Int(i64::MIN), Value::Float(-0.0)])),
            ("words".into(), Value::List(vec![text.into(), Value::Bytes(vec![0, 255])])),
            ("typed".into(), Typed::new("date", text).into()),
        ]);
        let begin = Record::Begin {
            request: Arc::new(request),
            owner: InstanceId::new("ünïcode").unwrap(),
            epoch: 7,
            locks: vec![u64::MAX, 1],
            stores: Vec::new(),
        };
        let mut stored = fold::from_begin(Timestamp(-5), &begin).unwrap();
        fold::apply(&mut stored, Timestamp(6), &decide(Decision::Abort));
        fold::apply(&mut stored, Timestamp(i64::MAX), &end(Decision::Abort));
        stored.steps = vec![StepSummary {
            operation_id: "all:0".to_owned(),
            state: StepState::Parked,
            attempts: 3,
            compensation_attempts: 1,
            result: Some(Value::Null),
            note: Some(String::new()),
            started_at: Some(Timestamp(1)),
            completed_at: None,
            compensation_started_at: Some(Timestamp(2)),
            compensated_at: None,
            parked_at: Some(Timestamp(3)),
            redrives: vec!["again".to_owned(), String::new()],
            intervention: Some(Intervention::Undone),
            failure: Some(Box::new(Failure::of_server(Some("45000"), Some(1644), text))),
            lock_wait_us: 7,
            tracebacks: vec![StepTraceback {
                work: Work::Compensate,
                attempt: 1,
                text: "a line".to_owned(),
            }],
        }];
        stored
    }

    #[test]
    fn what_comes_out_equals_what_went_in_also_where_room_was_used_before() {
        let mut buffer = PackBuffer::default();
        for text in ["", "a text", "\u{10ffff}"] {
            let stored = full(text);
            let packed = Packed::of(&stored, &mut buffer).expect("it is small");
            assert_eq!(packed.unpack(), stored);
        }
    }

    #[test]
    fn what_is_large_is_not_packed_and_does_not_keep_others_from_it() {
        let mut buffer = PackBuffer::default();
        for length in [BYTES_MAX, 1 << 16, 1 << 20] {
            assert!(Packed::of(&full(&"x".repeat(length)), &mut buffer).is_none());
        }
        assert!(buffer.bytes.len() <= BYTES_MAX);
        assert!(Packed::of(&full(""), &mut buffer).is_some());
    }
}
