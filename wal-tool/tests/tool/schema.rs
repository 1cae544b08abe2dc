//! Validates all JSON output of all tests against `wal-tool schema`, and cross-checks the validator
//! against an independent implementation.

use std::{
    env, fs,
    io::Write,
    path::Path,
    process::{Command, Stdio},
    sync::OnceLock,
};

use serde_json::{Deserializer, Value, json};

use crate::{TOOL, code, directories as logs, run, text};

/// Returns the tool's schema, which is loaded once.
fn schema() -> &'static Value {
    static SCHEMA: OnceLock<Value> = OnceLock::new();
    SCHEMA.get_or_init(|| {
        let output = Command::new(TOOL).arg("schema").output().expect("run the command");
        serde_json::from_slice(&output.stdout).expect("parse the JSON")
    })
}

/// If `arguments` request JSON output, panics unless `stdout` conforms to the schema.
pub(crate) fn validate_output(arguments: &str, stdout: &[u8]) {
    let words: Vec<&str> = arguments.split_whitespace().collect();
    let format = words.windows(2).find(|two| two[0] == "--format").map(|two| two[1]);
    let json = words.contains(&"--json") || format == Some("json");
    let bare = words.contains(&"--payload");
    let stream = (words.contains(&"export") && !bare) || format == Some("ndjson");
    if (!json && !stream) || words.contains(&"--help") || words.first() == Some(&"schema") {
        return;
    }
    let mut count = 0;
    for object in Deserializer::from_slice(stdout).into_iter::<Value>() {
        let mut object = object.unwrap_or_else(|e| panic!("{arguments}: {e}"));
        if !words.contains(&"export") {
            remove_twins(&mut object);
        }
        if let Err(why) = check(&object) {
            panic!("{arguments}: schema violation: {why}\n{object:#}");
        }
        count += 1;
    }
    assert!(stream || count <= 1, "{arguments}: {count} objects");
}

/// Removes the fields `NAME_text`. Panics unless each field with a large integer has the right one.
fn remove_twins(value: &mut Value) {
    if let Value::Object(fields) = value {
        for (name, field) in fields.clone() {
            let items = field.as_array().cloned().unwrap_or_else(|| vec![field.clone()]);
            if items.iter().any(|item| item.as_u64() >= Some(1 << 53)) {
                let twin = fields.remove(&format!("{name}_text")).unwrap_or_default();
                let texts = twin.as_array().cloned().unwrap_or_else(|| vec![twin]);
                let expected = items.iter().map(|it| json!(it.as_u64().map(|it| it.to_string())));
                assert_eq!(texts, expected.collect::<Vec<_>>(), "{name}");
            }
        }
        fields.values_mut().for_each(remove_twins);
    }
    value.as_array_mut().into_iter().flatten().for_each(remove_twins);
}

/// Validates an object against the definition that its `schema` field names or, without that field,
/// against the row definitions.
fn check(object: &Value) -> Result<(), String> {
    definition_of(object).map(|_| ())
}

/// Returns the names of the objects that the tool can print.
pub(crate) fn top_level_names() -> impl Iterator<Item = &'static str> {
    let parts = schema()["anyOf"].as_array().expect("the JSON value is an array");
    parts.iter().map(|part| {
        let name = part["$ref"].as_str().and_then(|at| at.strip_prefix("#/$defs/"));
        name.expect("the reference names a definition")
    })
}

/// Returns the name of the definition that `object` conforms to.
pub(crate) fn definition_of(object: &Value) -> Result<&'static str, String> {
    let defs = &schema()["$defs"];
    let named = |definition: &Value| match &object["schema"] {
        Value::String(_) => definition["properties"]["schema"]["const"] == object["schema"],
        _ => definition["properties"]["schema"].is_null(),
    };
    let mut why = "no definition matches".to_owned();
    for name in top_level_names().filter(|name| named(&defs[name])) {
        match fits(object, &defs[name], "") {
            Ok(()) => return Ok(name),
            Err(e) => why = e,
        }
    }
    Err(why)
}

/// Implements the subset of JSON Schema that wal-tool uses, and panics on any other keyword. Unlike
/// standard JSON Schema, it rejects undeclared properties.
fn fits(value: &Value, schema: &Value, at: &str) -> Result<(), String> {
    let mismatch = |what: &str| Err(format!("{at}: {what}"));
    for (keyword, constraint) in schema.as_object().expect("the JSON value is an object") {
        match keyword.as_str() {
            "$ref" => {
                let name = constraint.as_str().and_then(|name| name.strip_prefix("#/$defs/"));
                fits(
                    value,
                    &self::schema()["$defs"][name.expect("the reference is within this schema")],
                    at,
                )?;
            }
            "anyOf" => {
                let mut alternatives =
                    constraint.as_array().expect("the JSON value is an array").iter();
                let mut last = Ok(());
                if !alternatives.any(|alternative| {
                    last = fits(value, alternative, at);
                    last.is_ok()
                }) {
                    last?;
                }
            }
            "const" if value != constraint => return mismatch(&format!("not {constraint}")),
            "enum"
                if !constraint.as_array().expect("the JSON value is an array").contains(value) =>
            {
                return mismatch(&format!("{value} is none of {constraint}"));
            }
            "type" => is_of(value, constraint.as_str().expect("the JSON value is a string"), at)?,
            "minimum" if value.as_f64() < constraint.as_f64() => return mismatch("too small"),
            "pattern" => {
                pattern(value, constraint.as_str().expect("the JSON value is a string"), at)?
            }
            "minItems"
                if value.as_array().is_some_and(|all| (all.len() as u64) < number(constraint)) =>
            {
                return mismatch("too short");
            }
            "maxItems"
                if value.as_array().is_some_and(|all| all.len() as u64 > number(constraint)) =>
            {
                return mismatch("too long");
            }
            "items" => {
                for (i, item) in value.as_array().into_iter().flatten().enumerate() {
                    fits(item, constraint, &format!("{at}/{i}"))?;
                }
            }
            "required" => {
                let mut names = constraint.as_array().expect("the JSON value is an array").iter();
                if let Some(name) = names.find(|name| {
                    value.get(name.as_str().expect("the JSON value is a string")).is_none()
                }) {
                    return mismatch(&format!("{name} is missing"));
                }
            }
            "properties" => {
                for (name, item) in value.as_object().into_iter().flatten() {
                    let Some(constraint) = constraint.get(name) else {
                        return mismatch(&format!("{name} is not in the schema"));
                    };
                    fits(item, constraint, &format!("{at}/{name}"))?;
                }
            }
            "const" | "enum" | "minimum" | "minItems" | "maxItems" => {}
            other => panic!("unsupported schema keyword {other}"),
        }
    }
    Ok(())
}

fn number(value: &Value) -> u64 {
    value.as_u64().expect("the JSON value is an integer")
}

fn is_of(value: &Value, kind: &str, at: &str) -> Result<(), String> {
    let is = match kind {
        "object" => value.is_object(),
        "array" => value.is_array(),
        "string" => value.is_string(),
        "boolean" => value.is_boolean(),
        "null" => value.is_null(),
        "integer" => value.is_u64() || value.is_i64(),
        "number" => value.is_number(),
        other => panic!("no type {other}"),
    };
    if is { Ok(()) } else { Err(format!("{at}: {value} is not of type {kind}")) }
}

fn pattern(value: &Value, pattern: &str, at: &str) -> Result<(), String> {
    let text = value.as_str().unwrap_or_default();
    let of = |text: &str, more: &str| {
        text.bytes().all(|byte| byte.is_ascii_alphanumeric() || more.contains(char::from(byte)))
    };
    let is_match = match pattern {
        "^([0-9a-f][0-9a-f])*$" => {
            text.len().is_multiple_of(2)
                && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
        }
        "^[A-Za-z0-9+/]*={0,2}$" => {
            let bare = text.trim_end_matches('=');
            text.len() - bare.len() <= 2 && of(bare, "+/")
        }
        "^W[1-6][0-9][0-9]$" => hardlog::inspect::Code::parse(text).is_some(),
        other => panic!("unsupported schema pattern {other}"),
    };
    if is_match { Ok(()) } else { Err(format!("{at}: {text:?} is not {pattern}")) }
}

/// Returns all JSON objects in the golden files.
fn golden() -> Vec<Value> {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests");
    let mut all = Vec::new();
    for dir in ["samples", "codes"] {
        for entry in fs::read_dir(tests.join(dir)).expect("list the directory") {
            let session = fs::read_to_string(entry.expect("read the directory entry").path())
                .expect("read the file");
            for part in session.split("$ wal-tool ") {
                let (first, rest) = part.split_once('\n').unwrap_or_default();
                if !first.contains('|') && (first.contains("json") || first.starts_with("export")) {
                    let output = rest.split("$ echo").next().expect("split yields a first part");
                    let objects = Deserializer::from_str(output).into_iter::<Value>();
                    all.extend(objects.map(|object| object.expect("the output is valid JSON")));
                }
            }
        }
    }
    assert!(all.len() > 60, "only {} objects", all.len());
    all
}

/// Returns variants of `object`, each with one field removed, replaced or added.
fn mutations(object: &Value) -> Vec<Value> {
    let mut all = Vec::new();
    let fields = object.as_object().expect("the JSON value is an object");
    for name in fields.keys() {
        let mut less = object.clone();
        less.as_object_mut().expect("the JSON value is an object").remove(name);
        all.push(less);
        for other in [json!(-1), json!("?"), json!({ "x": 1 }), json!([1, 2, 3]), json!(null)] {
            let mut changed = object.clone();
            changed[name] = other;
            all.push(changed);
        }
    }
    let mut more = object.clone();
    more["surplus"] = json!(1);
    all.push(more);
    all
}

#[test]
#[ignore = "slow"]
fn the_validator_rejects_modified_objects() {
    for object in golden() {
        assert_eq!(check(&object), Ok(()), "{object:#}");
        let mut more = object.clone();
        more["surplus"] = json!(1);
        assert!(check(&more).is_err(), "{object:#}");
        // Most variants must be rejected, although optional and nullable fields let some pass.
        let mutations = mutations(&object);
        let passed = mutations.iter().filter(|object| check(object).is_ok()).count();
        assert!(passed * 3 < mutations.len(), "{passed} of {}: {object:#}", mutations.len());
    }
}

#[test]
#[ignore = "slow"]
fn an_independent_validator_agrees() {
    const PYTHON: &str = "/usr/bin/python3";
    let there = Command::new(PYTHON).args(["-c", "import jsonschema"]).output();
    if !there.is_ok_and(|output| output.status.success()) {
        assert!(env::var_os("HARDLOG_REQUIRE_PROGRAMS").is_none(), "no python3-jsonschema");
        eprintln!("skipped: there is no python3-jsonschema");
        return;
    }
    // Use two objects of each kind, and all of their variants.
    let mut counts = std::collections::BTreeMap::new();
    let mut objects = Vec::new();
    for object in golden() {
        let kind = format!("{}{}", object["schema"], object["row"]);
        let count = counts.entry(kind).or_insert(0);
        *count += 1;
        if *count <= 2 {
            objects.extend(mutations(&object));
            objects.push(object);
        }
    }
    let input = json!({ "schema": schema(), "objects": objects });
    let mut python = Command::new(PYTHON)
        .args(["-c", PYTHON_VALIDATOR])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("start the process");
    let mut stdin = python.stdin.take().expect("the stream is piped");
    let writer = std::thread::spawn(move || stdin.write_all(input.to_string().as_bytes()));
    let output = python.wait_with_output().expect("wait for the process");
    writer.join().expect("join the writer thread").expect("the tool reads its input");
    assert!(output.status.success(), "the schema is not valid");
    let reference_result: Vec<bool> =
        serde_json::from_slice(&output.stdout).expect("parse the JSON");
    assert_eq!(reference_result.len(), objects.len());
    for (object, reference_result) in objects.iter().zip(reference_result) {
        assert_eq!(check(object).is_ok(), reference_result, "{:?} {object:#}", check(object));
    }
}

/// Forbids undeclared properties, as [`fits`] does, and prints whether each object is valid.
const PYTHON_VALIDATOR: &str = r##"
import json, sys
from jsonschema import Draft202012Validator
given = json.load(sys.stdin)
Draft202012Validator.check_schema(given["schema"])
def close(part):
    if isinstance(part, dict):
        for inner in part.values(): close(inner)
        if "properties" in part: part["additionalProperties"] = False
    elif isinstance(part, list):
        for inner in part: close(inner)
close(given["schema"])
validator = Draft202012Validator(given["schema"])
json.dump([validator.is_valid(one) for one in given["objects"]], sys.stdout)
"##;

/// Covers the objects that no other test prints.
#[test]
fn errors_and_remaining_outputs_conform_to_the_schema() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    logs::write_to(&logs::bad_payload(), &home.join("n1"));
    logs::write_to(&logs::healthy(), &home.join("n2"));
    fs::write(home.join("n1/.lab"), "").expect("write the file");
    let cases = [
        ("verify missing --json", 4),
        ("dump missing --json", 4),
        ("dump n1 --segment 99 --format json", 2),
        ("dump n1 --json", 3),
        ("dump n2 650..700 --json", 0),
        ("dump n1 --format ndjson --batches --value hex", 3),
        ("dump n1 --format json --batches --decode raft-kv --tail 5", 0),
        ("dump n1 --follow --json", 2),
        ("get n1 200 --json", 3),
        ("get n2 200 --json --value utf8 --decode raft-kv", 0),
        ("get n1 9999 --json", 2),
        ("stats n1 --format ndjson", 3),
        ("status n1 --json", 0),
        ("explain W202 --json", 0),
        ("explain all --json", 0),
        ("explain all --format ndjson", 0),
        ("explain W999 --json", 2),
        ("truncate n2 --after 595 --json", 0),
        ("export n1", 3),
        ("export n2", 0),
        ("snapshot show n1 --json", 0),
        ("snapshot verify n1 --json", 0),
        ("snapshot ls n1 --json", 0),
        ("snapshot export n1", 0),
        ("corrupt n1 --kind bit --json", 0),
        ("corrupt n2 --kind bit --json", 6),
        ("backup n2 kept --json", 0),
        ("restore kept back --json", 0),
        ("bundle n1 --json", 3),
        ("bundle n2 --redact --json", 0),
        ("recover n1 --output saved --json", 3),
        ("bench-disk . --seconds 0.05 --json", 0),
        ("--json verify", 2),
        ("--json verify n2", 0),
        ("n2 verify n2 --json", 2),
        ("verify n1 --format=json --nonsense", 2),
        ("verify --help --json", 0),
    ];
    for (arguments, exit) in cases {
        let output = crate::tool(home, arguments);
        assert_eq!(code(&output), exit, "{arguments}: {output:?}");
        assert!(!output.stdout.is_empty(), "{arguments} prints nothing");
    }
    fs::write(home.join("log.ndjson"), run(home, "export n2").stdout).expect("write the file");
    assert_eq!(code(&crate::tool(home, "import new log.ndjson --json")), 0);
    let digest = text(&run(home, "repair n1 --json").stdout);
    let digest: Value = serde_json::from_str(&digest).expect("parse the JSON");
    let digest = digest["digest"].as_str().expect("the JSON value is a string");
    let again = format!("repair n1 --apply --plan-digest {digest} --json");
    assert_eq!(code(&crate::tool(home, &again)), 6, "the loss is not accepted");
}

#[test]
fn the_schema_of_one_object_is_self_contained() {
    let home = Path::new(".");
    for name in ["verify", "wal-tool.verify/1"] {
        let output = run(home, &format!("schema {name}"));
        let part: Value = serde_json::from_slice(&output.stdout).expect("parse the JSON");
        assert_eq!(part["$ref"], "#/$defs/verify");
        assert_eq!(part["$defs"]["log"], schema()["$defs"]["log"]);
        assert!(part["$defs"]["plan"].is_null(), "it includes an unrelated definition");
    }
    assert_eq!(code(&run(home, "schema nonsense")), 2);
}

#[test]
fn every_large_id_is_also_a_string() {
    const LARGE: u64 = (1 << 60) + 1;
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    let groups = hardlog::Groups::create(home.join("n1"), logs::options()).expect("create the log");
    let mut log = groups.add(LARGE).expect("add a group");
    log.reset(LARGE, None).expect("reset the log");
    log.save_vote(LARGE, LARGE).expect("save the vote");
    let id = hardlog::EntryId { index: LARGE, term: LARGE, tag: LARGE };
    log.append(&[hardlog::Entry::with_id(id, "x")]).expect("append the entry");
    drop(log);
    groups.close().expect("close cleanly");
    let commands = ["status n1", "ls n1", "stats n1", "dump n1", "diff n1 n1", "repair n1"];
    let of_group = commands.map(|command| format!("{command} --group {LARGE}"));
    for command in of_group.iter().map(String::as_str).chain(["groups n1"]) {
        for format in ["json", "ndjson"] {
            // The validation checks that no large integer lacks its twin.
            let printed = crate::keys::succeed(home, &format!("{command} --format {format}"));
            assert!(printed.contains(&format!("\"{LARGE}\"")), "{command}: {printed}");
        }
    }
}
