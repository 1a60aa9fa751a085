//! Plain data types with serialization, validation and conversion. This is layer 0: every layer may
//! use it, and it depends on no other.

pub mod census;
pub mod dispatcher;
pub mod event;
pub mod history;
pub mod ids;
pub mod lock;
pub mod notes;
pub mod older_texts;
pub mod operation;
pub mod outcome;
pub mod privacy;
pub mod queue;
pub mod record;
pub mod request;
mod request_form;
pub mod rerun;
pub mod resource;
pub mod run;
pub mod schedule;
pub mod size;
pub mod sleep;
pub mod sql;
pub mod step;
pub mod stream;
pub mod time;
pub mod trace;
pub mod traceback;
pub mod value;
pub mod words;
