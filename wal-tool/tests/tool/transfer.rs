//! Round trips through export and import and through backup and restore, and a test of
//! `bench-disk`.

use std::{fs, path::Path};

use hardlog_effort::files::{copy_dir, flip, list, name};

use crate::{code, directories as logs, drills, fixtures, keys::succeed, text, tool};

fn write_to(home: &Path, name: &str, disk: &hardlog::fs::sim::SimFs) {
    logs::write_to(disk, &home.join(name));
}

#[test]
fn export_and_import_round_trip() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    write_to(home, "healthy", &logs::healthy());
    write_to(home, "n1", &logs::cluster()[0]);
    for fixture in ["all-kinds", "reset", "trimmed", "trimmed-past-the-end", "empty"] {
        let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fixtures/v1").join(fixture);
        copy_dir(&data.join("data"), &home.join(fixture));
    }
    let all = ["healthy", "n1", "all-kinds", "reset", "trimmed", "trimmed-past-the-end", "empty"];
    for name in all {
        let first = tool(home, &format!("export {name}"));
        assert_eq!(code(&first), 0, "{name}: {first:?}");
        fs::write(home.join("out.ndjson"), &first.stdout).expect("write the file");
        let imported =
            tool(home, &format!("import {name}-again out.ndjson --segment-size 65536 --move"));
        assert_eq!(code(&imported), 0, "{name}: {imported:?}");
        let again = tool(home, &format!("export {name}-again"));
        assert!(text(&again.stdout) == text(&first.stdout), "{name}");
        let verified = tool(home, &format!("verify {name}-again"));
        assert_eq!(code(&verified), 0, "{name}: {}", text(&verified.stdout));
        let compared = tool(home, &format!("diff {name} {name}-again"));
        assert!(text(&compared.stdout).contains("CONSISTENT"), "{name}: {compared:?}");
    }
}

#[test]
fn an_incomplete_or_modified_export_is_rejected() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    write_to(home, "healthy", &logs::healthy());
    write_to(home, "corrupted", &logs::bad_payload());
    let whole = tool(home, "export healthy").stdout;
    let incomplete = tool(home, "export corrupted");
    assert_eq!(code(&incomplete), 3);
    assert!(text(&incomplete.stdout).contains(r#"{"first":200,"last":200,"row":"missing"}"#));
    let middle = whole.len() / 2;
    let mut flipped = whole.clone();
    let payload = text(&whole).find("c2V0IGtleS0").expect("an entry in base64");
    flipped[payload] = b'd';
    let mut swapped: Vec<&[u8]> = whole.split_inclusive(|byte| *byte == b'\n').collect();
    let last = swapped.len() - 3;
    swapped.remove(last);
    let cases: [(&str, Vec<u8>); 6] = [
        ("cut", whole[..middle].to_vec()),
        ("without its end", whole[..whole.len() - 30].to_vec()),
        ("changed", flipped),
        ("short of a line", swapped.concat()),
        ("with holes", incomplete.stdout.clone()),
        ("empty", Vec::new()),
    ];
    for (what, bytes) in cases {
        fs::write(home.join("in"), bytes).expect("write the file");
        let output = tool(home, "import new in");
        assert!([4, 6].contains(&code(&output)), "{what}: {output:?}");
        assert!(!home.join("new").exists() && !home.join("new.partial").exists(), "{what}");
    }
    // An existing log is not overwritten.
    fs::write(home.join("in"), &whole).expect("write the file");
    assert_eq!(code(&tool(home, "import healthy in")), 6);
}

/// Covers the changes that editors, mail programs and Windows make to text files.
#[test]
fn import_accepts_other_encodings_and_line_endings() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    write_to(home, "healthy", &logs::healthy());
    let whole = tool(home, "export healthy").stdout;
    let printed = text(&whole);
    let crlf = printed.replace('\n', "\r\n");
    let wide = |to_bytes: fn(u16) -> [u8; 2]| {
        let code_units = "\u{feff}".encode_utf16().chain(crlf.encode_utf16());
        code_units.flat_map(to_bytes).collect::<Vec<u8>>()
    };
    let cases = [
        ("as it was written", whole.clone()),
        ("no last line end", printed.trim_end().into()),
        ("CRLF", crlf.clone().into()),
        ("a mark and CRLF", format!("\u{feff}{crlf}").into()),
        ("blank lines", printed.replace('\n', " \n\n").into()),
        ("UTF-16, little-endian", wide(u16::to_le_bytes)),
        ("UTF-16, big-endian", wide(|unit| unit.swap_bytes().to_le_bytes())),
        ("UTF-16 and one more byte", [wide(u16::to_le_bytes), b"\n".to_vec()].concat()),
        ("a mark on every line", printed.replace('\n', "\n\u{feff}").into()),
        ("CRLF converted twice", printed.replace('\n', "\r\r\n").into()),
        ("LF and CR", printed.replace('\n', "\n\r").into()),
        ("CR", printed.replace('\n', "\r").into()),
        ("CR as spacing", printed.replace(',', "\r, ").into()),
    ];
    for (what, bytes) in cases {
        fs::write(home.join("in"), bytes).expect("write the file");
        let output = tool(home, "import new in --segment-size 65536 --move");
        assert_eq!(code(&output), 0, "{what}: {output:?}");
        assert!(tool(home, "export new").stdout == whole, "{what}: the imported log differs");
        fs::remove_dir_all(home.join("new")).expect("remove the directory");
    }
}

#[test]
fn a_backup_of_a_directory_with_a_corrupt_group_reports_the_damage() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    write_to(home.path(), "groups", &logs::many_corrupt());
    let output = tool(home.path(), "backup groups kept");
    assert_eq!(code(&output), 3, "{output:?}");
    assert!(text(&output.stdout).contains("W106 corrupt group"), "{output:?}");
    assert!(home.path().join("kept/manifest.json").exists());
}

#[test]
fn restore_reproduces_the_files_and_rejects_a_modified_backup() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    write_to(home, "healthy", &logs::healthy());
    let output = tool(home, "backup healthy kept");
    assert_eq!(code(&output), 0, "{output:?}");
    assert_eq!(code(&tool(home, "backup healthy kept")), 6, "nothing is overwritten");
    let output = tool(home, "restore kept back --json");
    assert_eq!(code(&output), 0, "{output:?}");
    let names = |dir: &str| {
        let files = list(&home.join(dir)).into_iter();
        let files = files.filter(|path| path.is_file() && name(path).starts_with('0'));
        let read = |path: &Path| (name(path).to_owned(), fs::read(path).expect("read the file"));
        files.map(|path| read(&path)).collect::<Vec<_>>()
    };
    assert_eq!(names("back"), names("healthy"));
    assert_eq!(names("back/snapshots"), names("healthy/snapshots"));
    drills::assert_is_restored_from(home, "back", "healthy");

    let victim =
        list(&home.join("kept/log")).into_iter().rfind(|path| name(path).ends_with(".wal"));
    let victim = victim.expect("the directory has a segment");
    flip(&victim, 9000);
    let output = tool(home, "restore kept other");
    assert_eq!(code(&output), 3, "{output:?}");
    assert!(!home.join("other").exists() && !home.join("other.partial").exists());
}

#[test]
fn bench_disk_reports_a_verdict_and_leaves_no_files() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    write_to(home, "healthy", &logs::healthy());
    for dir in [".", "healthy"] {
        let output = tool(home, &format!("bench-disk {dir} --seconds 0.1 --json"));
        assert_eq!(code(&output), 0, "{output:?}");
        let stdout = text(&output.stdout);
        assert!(stdout.contains("\"p99_us\":") && stdout.contains("\"verdict\":"), "{stdout}");
    }
    assert!(text(&tool(home, "bench-disk . --seconds 0.1").stdout).contains("RESULT"));
    assert_eq!(list(home).len(), 1);
    assert_eq!(code(&tool(home, "verify healthy")), 0);
    assert_eq!(code(&tool(home, "bench-disk nowhere")), 4);
    assert_eq!(code(&tool(home, "bench-disk . --seconds NaN")), 2);
    // An in-memory file system is recognised.
    match tempfile::tempdir_in("/dev/shm") {
        Ok(memory) => {
            let output = tool(memory.path(), "bench-disk . --seconds 0.1");
            let printed = text(&output.stdout);
            assert!(printed.contains("NO SYNC") && printed.contains("This is tmpfs"), "{printed}");
        }
        Err(e) => eprintln!("skipped: no /dev/shm: {e}"),
    }
}

/// Formats JSON as another tool might: keys in reverse order, spaces, and escaped slashes.
fn reformatted(value: &serde_json::Value) -> String {
    let Some(object) = value.as_object() else { return value.to_string().replace('/', r"\/") };
    let fields = object.iter().rev().map(|(key, value)| format!("{key:?}: {}", reformatted(value)));
    format!("{{ {} }}", fields.collect::<Vec<_>>().join(", "))
}

#[test]
fn an_export_with_reordered_keys_is_imported() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    write_to(home, "healthy", &logs::healthy());
    for kind in ["", "snapshot"] {
        let export = text(&tool(home, &format!("{kind} export healthy")).stdout);
        let rows = export.lines().map(|line| serde_json::from_str(line).expect("parse the JSON"));
        let lines: Vec<String> = rows.map(|row| reformatted(&row)).collect();
        fs::write(home.join("in"), lines.join("\n")).expect("write the file");
        let moved = if kind.is_empty() { "--move" } else { "" };
        let output = tool(home, &format!("{kind} import new{kind} in {moved}"));
        assert_eq!(code(&output), 0, "{output:?}");
        assert_eq!(text(&tool(home, &format!("{kind} export new{kind}")).stdout), export);
    }
}

/// Exports a log with an entry of `len` bytes between small ones, and imports it with `options`.
fn round_trip_entry_of(len: usize, options: &str) {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    let large = logs::options().batch_max(512 << 20);
    let mut log = hardlog::Log::create(home.join("n1"), large).expect("create the log");
    log.append_commands(1, [vec![1; 9], vec![2; len], vec![3; 9]]).expect("append the entries");
    log.close().expect("close cleanly");
    succeed(home, "export n1 -o rows");
    succeed(home, &format!("import n2 rows {options}"));
    assert!(succeed(home, "diff n1 n2").contains("identical in all replicas: 1..3"));
}

#[test]
fn an_entry_that_is_larger_than_a_segment_is_imported() {
    round_trip_entry_of(100_000, "--segment-size 65536");
}

#[test]
#[ignore = "slow"]
fn an_entry_whose_line_is_longer_than_any_other_row_may_be_is_imported() {
    round_trip_entry_of(37 << 20, "");
}

#[test]
fn every_successful_export_of_a_fixture_is_imported() {
    let mut imported_count = 0;
    for (name, data) in fixtures::all() {
        let home = tempfile::tempdir().expect("create a temporary directory");
        let home = home.path();
        copy_dir(&data, &home.join("n1"));
        fs::write(home.join("key"), fixtures::KEY).expect("write the key");
        if code(&tool(home, "export n1 --all-groups --key-file key --plaintext -o rows")) == 0 {
            let output = tool(home, "import n2 rows --segment-size 32768");
            assert_eq!(code(&output), 0, "{name}: {output:?}");
            imported_count += 1;
        }
    }
    assert!(imported_count >= 20, "only {imported_count}");
}

#[test]
fn a_manifest_with_a_byte_order_mark_is_read() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    write_to(home, "n1", &logs::healthy());
    succeed(home, "backup n1 kept");
    let path = home.join("kept/manifest.json");
    let marked = format!("\u{feff}{}", fs::read_to_string(&path).expect("read the manifest"));
    let wide = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (name, bytes) in [("narrow", marked.into_bytes()), ("wide", wide)] {
        fs::write(&path, bytes).expect("write the manifest");
        succeed(home, &format!("restore kept {name}"));
        succeed(home, &format!("backup n1 after-{name} --since kept"));
    }
}
