//! Converts objects to the JSON values that are printed or written.

use hardlog_raft::internal::add_twins;
use serde::Serialize;
use serde_json::Value;

/// Converts `object` to JSON. All JSON is written from such values, because their keys are sorted.
/// The checksum of an export depends on that.
pub(crate) fn to_json(object: &impl Serialize) -> Value {
    serde_json::to_value(object).expect("all keys are strings")
}

/// Like [`to_json`], for results, in which large integers get twins.
pub(crate) fn to_result(object: &impl Serialize) -> Value {
    let mut value = to_json(object);
    add_twins(&mut value);
    value
}
