//! Converts, copies and measures the values that cross between Python and the engine.

pub(super) mod budget;
pub(super) mod convert;
mod long_lists;
pub(super) mod operations;
pub(super) mod plan;
pub(super) mod records;
pub(super) mod request;
pub(super) mod rows;
pub(super) mod settings;
pub(super) mod tagged;
pub(super) mod value_copy;
pub(super) mod value_json;
pub(super) mod value_size;
