//! Converts objects to the JSON values that are printed or written.

use serde::Serialize;
use serde_json::Value;

/// The largest integer that a double tells apart from its neighbours.
pub(crate) const EXACT_MAX: u64 = (1 << 53) - 1;

/// Converts `object` to JSON. All JSON is written from such values, because their keys are sorted.
/// The checksum of an export depends on that.
pub(crate) fn to_json(object: &impl Serialize) -> Value {
    serde_json::to_value(object).expect("all keys are strings")
}

/// Like [`to_json`], for results. JavaScript and jq 1.6 round large integers, so a field `NAME` with
/// one above [`EXACT_MAX`] gets a twin `NAME_text`, which has decimal strings in place of integers.
pub(crate) fn to_result(object: &impl Serialize) -> Value {
    let mut value = to_json(object);
    add_twins(&mut value);
    value
}

fn add_twins(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(add_twins),
        Value::Object(fields) => {
            fields.values_mut().for_each(add_twins);
            let inexact = fields.iter().filter(|(_, value)| is_inexact(value));
            let twins: Vec<_> =
                inexact.map(|(name, value)| (format!("{name}_text"), as_text(value))).collect();
            fields.extend(twins);
        }
        _ => {}
    }
}

fn is_inexact(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.iter().any(is_inexact),
        _ => value.as_u64().is_some_and(|number| number > EXACT_MAX),
    }
}

fn as_text(value: &Value) -> Value {
    match value {
        Value::Array(items) => items.iter().map(as_text).collect(),
        Value::Number(number) => number.to_string().into(),
        other => other.clone(),
    }
}
