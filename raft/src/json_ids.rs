//! Keeps 64-bit ids exact in the JSON that hardlog-kv and wal-tool print.

use serde_json::Value;

/// The largest integer that a double tells apart from its neighbours.
pub const EXACT_MAX: u64 = (1 << 53) - 1;

/// JavaScript and jq 1.6 round large integers, so a field `NAME` with one above [`EXACT_MAX`] gets a
/// twin `NAME_text`, which has decimal strings in place of integers.
pub fn add_twins(value: &mut Value) {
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
