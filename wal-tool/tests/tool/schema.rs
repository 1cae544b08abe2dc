//! Validates all JSON output of all tests against `wal-tool schema`, with `../validate.py`. Without
//! Python's jsonschema, the output is only parsed.

use std::{
    env, fs,
    io::{BufRead, BufReader, Write},
    path::Path,
    process::{Child, ChildStdout, Command, Stdio},
    sync::{LazyLock, Mutex, OnceLock},
};

use hardlog_effort::files::list;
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
        if let Some(Err(why)) = definition_of(&object) {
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

/// Returns the names of the objects that the tool can print.
pub(crate) fn top_level_names() -> impl Iterator<Item = &'static str> {
    let parts = schema()["anyOf"].as_array().expect("the JSON value is an array");
    parts.iter().map(|part| {
        let name = part["$ref"].as_str().and_then(|at| at.strip_prefix("#/$defs/"));
        name.expect("the reference names a definition")
    })
}

/// The process of the validator, and its output.
type Validator = (Child, BufReader<ChildStdout>);

/// Starts the validator, which runs until this process ends.
fn start_validator() -> Option<Mutex<Validator>> {
    let mut python = Command::new("/usr/bin/python3");
    python.args(["-c", include_str!("../validate.py"), TOOL]);
    let mut child = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().ok()?;
    let mut answers = BufReader::new(child.stdout.take()?);
    let mut greeting = String::new();
    answers.read_line(&mut greeting).expect("read from the validator");
    assert!(!greeting.is_empty(), "the validator has failed, or the schema is not valid");
    (greeting == "ready\n").then(|| Mutex::new((child, answers)))
}

/// Returns the name of the definition that `object` conforms to, or `None` without a validator.
pub(crate) fn definition_of(object: &Value) -> Option<Result<String, String>> {
    static VALIDATOR: LazyLock<Option<Mutex<Validator>>> = LazyLock::new(start_validator);
    let is_optional = env::var_os("HARDLOG_REQUIRE_PROGRAMS").is_none();
    assert!(VALIDATOR.is_some() || is_optional, "no python3-jsonschema");
    let (child, answers) = &mut *VALIDATOR.as_ref()?.lock().expect("the validator has not failed");
    let request = format!("{object}\n");
    child.stdin.as_mut()?.write_all(request.as_bytes()).expect("write to the validator");
    let mut answer = String::new();
    answers.read_line(&mut answer).expect("read from the validator");
    Some(serde_json::from_str(&answer).expect("the validator answers"))
}

/// Returns all JSON objects in the golden files.
fn golden() -> Vec<Value> {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests");
    let mut all = Vec::new();
    for dir in ["samples", "codes"] {
        for path in list(&tests.join(dir)) {
            let session = fs::read_to_string(path).expect("read the file");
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
fn the_schema_rejects_modified_objects() {
    let is_valid = |object: &Value| matches!(definition_of(object), Some(Ok(_)));
    for object in golden() {
        let Some(result) = definition_of(&object) else { return };
        assert!(result.is_ok(), "{result:?} {object:#}");
        let mutations = mutations(&object);
        assert!(!mutations.last().is_some_and(is_valid), "a surplus field passes: {object:#}");
        // Most variants must be rejected, although optional and nullable fields let some pass.
        let passed = mutations.iter().filter(|object| is_valid(object)).count();
        assert!(passed * 3 < mutations.len(), "{passed} of {}: {object:#}", mutations.len());
    }
}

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
