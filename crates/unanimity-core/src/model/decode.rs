//! Decodes stored types from JSON.
//!
//! `serde_json::from_str` is generic, so every crate that calls it compiles the decoders of a type
//! and of all its fields again. [`Decode`] compiles them once, here.

use std::sync::Arc;

use super::failure::Failure;
use super::ids::StoreName;
use super::outcome::{Outcome, StoreSummary};
use super::record::Record;
use super::request::CoordinationRequest;
use super::step::StepSummary;
use super::value::Value;
use super::workflow::history::{Entry, Target};
use super::workflow::queue::{Control, QueueSpec, RunOptions};
use super::workflow::run::{Message, RunStatus};
use super::workflow::schedule::Plan;

/// A type with a compiled decoder.
pub trait Decode: Sized {
    /// The same as `serde_json::from_str`.
    fn decode(json: &str) -> serde_json::Result<Self>;

    /// Decodes UTF-8.
    fn decode_bytes(json: &[u8]) -> serde_json::Result<Self> {
        Self::decode(std::str::from_utf8(json).map_err(serde::de::Error::custom)?)
    }
}

macro_rules! decoders {
    ($($type:ty),+ $(,)?) => {$(
        impl $crate::model::decode::Decode for $type {
            #[inline(never)]
            fn decode(json: &str) -> serde_json::Result<Self> {
                serde_json::from_str(json)
            }
        }
    )+};
}
pub(crate) use decoders;

decoders!(Value, Vec<Value>, CoordinationRequest, Record, Outcome, Failure);
decoders!(Vec<StoreName>, Vec<StoreSummary>, Vec<StepSummary>);
decoders!(Control, Plan, QueueSpec, RunOptions, RunStatus, Target);
// The batches and the messages of a run.
decoders!((Vec<Arc<[Entry]>>, Vec<Arc<Message>>));
