//! The JSON Schema (draft 2020-12) of all machine-readable output.
//!
//! The submodules define the objects with the builder functions in this file. The schema is written
//! out rather than derived from the output code, so that the tests, which validate all JSON output
//! against it, detect fields that are added or removed by accident.
//!
//! INVARIANT: every field is required unless its name ends with `?` here, and absent values are
//! null. The schema allows additional fields, so that later versions can add some. The tests reject
//! additional fields, so every printed field must be declared here.

mod inspect;
mod modify;
mod rows;

use serde_json::{Map, Value, json};

use crate::report::json;

/// The name and schema of one object.
type Definition = (&'static str, Value);

/// Returns the names of all objects.
pub(crate) fn names() -> Vec<&'static str> {
    definitions().into_iter().map(|(name, _)| name).collect()
}

fn definitions() -> Vec<Definition> {
    [
        inspect::parts(),
        inspect::top_level(),
        rows::parts(),
        rows::top_level(),
        modify::parts(),
        modify::top_level(),
    ]
    .concat()
}

/// Builds a self-contained schema document for all objects, or only for the named one.
pub(crate) fn document(only: Option<&str>) -> Value {
    let definitions = definitions();
    let all: Map<String, Value> =
        definitions.iter().map(|(name, object)| ((*name).to_owned(), object.clone())).collect();
    let mut out = json!({
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "JSON and ndjson output and input of wal-tool",
        "description": "Fields may be added to wal-tool.NAME/1 without changing its version \
            number. Removing a field or changing its meaning increments the number. Except in \
            exports, a field NAME with an integer of 2^53 or more has a twin NAME_text, in which \
            its integers are decimal strings.",
    });
    match only {
        Some(name) => {
            out["$ref"] = json!(pointer(name));
            out["$defs"] = Value::Object(needed(name, &all));
        }
        None => {
            let top_level = [inspect::top_level(), rows::top_level(), modify::top_level()].concat();
            out["anyOf"] = top_level.iter().map(|(name, _)| part(name)).collect();
            out["$defs"] = Value::Object(all);
        }
    }
    out
}

/// Returns the definition `name` and all definitions that it refers to, transitively.
fn needed(name: &str, all: &Map<String, Value>) -> Map<String, Value> {
    let mut found = Map::new();
    let mut unvisited = vec![name.to_owned()];
    while let Some(name) = unvisited.pop() {
        let Some(object) = all.get(&name).filter(|_| !found.contains_key(&name)) else { continue };
        let text = object.to_string();
        unvisited.extend(all.keys().filter(|key| text.contains(&part(key).to_string())).cloned());
        found.insert(name, object.clone());
    }
    found
}

/// The JSON Pointer by which a `$ref` refers to the definition `name`.
fn pointer(name: &str) -> String {
    format!("#/$defs/{name}")
}

/// A reference to another definition.
fn part(name: &str) -> Value {
    json!({ "$ref": pointer(name) })
}

/// A non-negative integer.
fn count() -> Value {
    json!({ "type": "integer", "minimum": 0 })
}

fn text() -> Value {
    json!({ "type": "string" })
}

fn boolean() -> Value {
    json!({ "type": "boolean" })
}

/// A hexadecimal byte string, such as a CRC or a log id.
fn hex() -> Value {
    json!({ "type": "string", "pattern": "^([0-9a-f][0-9a-f])*$" })
}

fn base64() -> Value {
    json!({ "type": "string", "pattern": "^[A-Za-z0-9+/]*={0,2}$" })
}

/// One of a fixed set of strings.
fn one_of(words: &[&str]) -> Value {
    json!({ "enum": words })
}

fn list(of: Value) -> Value {
    json!({ "type": "array", "items": of })
}

/// An inclusive `[first, last]` range.
fn span() -> Value {
    json!({ "type": "array", "items": count(), "minItems": 2, "maxItems": 2 })
}

fn or_null(of: Value) -> Value {
    json!({ "anyOf": [of, { "type": "null" }] })
}

fn any(of: &[Value]) -> Value {
    json!({ "anyOf": of })
}

fn data_loss() -> Value {
    one_of(&json::LOSSES.map(|(name, _)| name))
}

fn exit_code() -> Value {
    json!({ "enum": [0, 1, 2, 3, 4, 5, 6, 7, 8, 130] })
}

/// The verdict of the text output, in lower case.
fn verdict() -> Value {
    one_of(&[
        "clean",
        "heals on open",
        "opens with a loss",
        "corrupt groups",
        "damaged",
        "unreadable",
        "newer format",
    ])
}

/// An object. Fields whose names end with `?` are optional.
fn object(fields: Vec<(&str, Value)>) -> Value {
    let required: Vec<&str> =
        fields.iter().map(|(name, _)| *name).filter(|name| !name.ends_with('?')).collect();
    let all: Map<String, Value> = fields
        .iter()
        .map(|(name, of)| (name.trim_end_matches('?').to_owned(), of.clone()))
        .collect();
    json!({ "type": "object", "properties": all, "required": required })
}

/// A top-level object, which names its schema in a `schema` field.
fn top_level(name: &'static str, fields: Vec<(&str, Value)>) -> Definition {
    let mut all = vec![("schema", json!({ "const": format!("wal-tool.{name}/1") }))];
    all.extend(fields);
    (name, object(all))
}

/// Prepends the `exit` and `dir` fields that most results have.
fn with_exit_and_dir(fields: Vec<(&'static str, Value)>) -> Vec<(&'static str, Value)> {
    let mut all = vec![("exit", exit_code()), ("dir", text())];
    all.extend(fields);
    all
}

fn mode() -> Value {
    one_of(&["plain", "compressed", "encrypted"])
}

/// Appends the fields that describe a directory's mode and the limits of its verification.
fn with_mode(mut fields: Vec<(&'static str, Value)>) -> Vec<(&'static str, Value)> {
    // "unauthenticated" is true if an encrypted directory was read without its master key.
    fields.extend([("mode?", mode()), ("key_id?", hex()), ("unauthenticated?", boolean())]);
    // "cached" is present if a full check could not bypass the page cache.
    fields.push(("cached?", boolean()));
    fields
}

/// A list or, in ndjson, the number of rows that were printed on separate lines.
fn list_or_count(name: &str) -> Value {
    any(&[list(part(name)), count()])
}
