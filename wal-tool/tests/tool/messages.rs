//! Messages name the real cause, and show foreign names as text.

use std::fs;

use hardlog::{
    Log,
    internal::layout::{index_name, segment_name},
};

use crate::{code, directories as logs, drills, text, tool};

#[test]
fn control_characters_in_the_names_of_stray_files_are_escaped() {
    let home = drills::set_up(&[("n1", logs::healthy())]);
    let home = home.path();
    for dir in ["n1", "n1/snapshots", "n1/tmp", "n1/quarantine", "other", "remains/quarantine"] {
        fs::create_dir_all(home.join(dir)).expect("create the directory");
        for name in ["Icon\r", "x\x1b[2J.wal", "y\nADVICE.redb", "\u{202e}z"] {
            fs::write(home.join(dir).join(name), "stray").expect("write the file");
        }
    }
    let commands =
        ["status n1", "verify n1", "repair n1", "bundle n1 --files-max 0", "backup n1 b"];
    let outputs = commands.map(|command| tool(home, command));
    let mut printed = Vec::from(outputs.map(|it| text(&it.stdout) + &text(&it.stderr)));
    let options = || logs::options().create_if_missing(true);
    let (_, report) = Log::open(home.join("n1"), options()).expect("open the log");
    printed.push(report.to_string());
    assert!(printed[0].contains(r"Icon\r") && report.to_string().contains(r"Icon\r"));
    for dir in ["other", "remains"] {
        let refused = Log::open(home.join(dir), options()).map(drop);
        printed.push(refused.expect_err("the directory is in use").to_string());
    }
    for text in printed {
        assert!(
            !text.contains(['\r', '\x1b', '\u{202e}']) && !text.contains("\nADVICE.redb"),
            "{text:?}"
        );
    }
}

#[test]
fn the_name_of_the_directory_is_escaped() {
    const NAME: &str = "n\x1b[2J\u{202e}\nADVICE\x1b[32m\\u{1b}[0m";
    let home = drills::set_up(&[(NAME, logs::bad_payload())]);
    for command in ["status", "verify", "groups", "repair", "repair n1"] {
        for colour in ["--color=never", "--color=always"] {
            let mut tool = crate::installed();
            tool.args(command.split(' ')).args([NAME, colour]).current_dir(&home);
            let output = tool.output().expect("the tool runs");
            let text = text(&output.stdout) + &text(&output.stderr);
            assert!(
                text.contains(r"n\u{1b}[2J\u{202e}\nADVICE\u{1b}[32m\u{1b}[0m"),
                "{command}: {text:?}"
            );
            assert!(
                !["\x1b[2J", "\u{202e}", "\0"].iter().any(|raw| text.contains(raw)),
                "{text:?}"
            );
        }
    }
}

#[test]
fn an_open_does_not_call_a_segment_missing_if_its_file_exists() {
    let home = drills::set_up(&[("short", logs::short()), ("gap", logs::gap())]);
    let refusal = |name| {
        let opened = Log::open(home.path().join(name), logs::options()).map(drop);
        opened.expect_err("the log is damaged").to_string()
    };
    let short = refusal("short");
    assert!(short.contains("bytes, but segment") && !short.contains("missing"), "{short}");
    assert!(refusal("gap").contains("a segment is missing"));
}

#[test]
fn a_segment_in_place_of_a_snapshot_is_not_called_corrupt() {
    let home = drills::set_up(&[("n1", logs::healthy())]);
    let home = home.path();
    fs::copy(home.join("n1").join(segment_name(2)), home.join("copy")).expect("copy the file");
    for file in [&format!("n1/{}", segment_name(2)), &format!("n1/{}", index_name(2)), "copy"] {
        for command in ["show", "verify", "export"] {
            let output = tool(home, &format!("snapshot {command} {file}"));
            assert!(code(&output) == 2 && text(&output.stderr).contains("segment"), "{output:?}");
        }
    }
}

#[test]
fn the_engine_writes_ranges_as_the_tool_does() {
    let home = drills::set_up(&[("n1", logs::healthy())]);
    assert!(text(&tool(home.path(), "status n1").stdout).contains(" 101..600 "));
    let (mut log, report) = Log::open(home.path().join("n1"), logs::options()).expect("open it");
    assert!(report.to_string().contains("entries 101..600,"), "{report}");
    let refused = log.trim_tail(700).expect_err("the index is outside the log").to_string();
    assert!(refused.contains("601") && !refused.contains(".."), "{refused}");
}

#[test]
fn an_empty_or_misnamed_segment_is_not_said_to_have_a_damaged_header() {
    for (len, cause) in
        [(None, "holds segment 3"), (Some(0), "only 0 bytes"), (Some(30), "only 30")]
    {
        let home = drills::set_up(&[("n1", logs::healthy())]);
        let dir = home.path().join("n1");
        let bytes = fs::read(dir.join(segment_name(3))).expect("read the file");
        let bytes = &bytes[..len.unwrap_or(bytes.len())];
        fs::write(dir.join(segment_name(2)), bytes).expect("write the file");
        let opened = Log::open(&dir, logs::options()).map(drop);
        let refusal = opened.expect_err("the log is damaged").to_string();
        for message in [refusal, text(&tool(home.path(), "verify n1").stdout).to_string()] {
            assert!(message.contains(cause) && !message.contains("both copies"), "{message}");
        }
    }
}

#[test]
fn a_newest_segment_that_is_shorter_than_at_its_creation_is_called_truncated() {
    // Before its first batch, at its start, in its header, in its body, and after it.
    for len in [4100, 8192, 8200, 8250, 9000] {
        let home = drills::set_up(&[("n1", logs::healthy())]);
        let dir = home.path().join("n1");
        let mut segments = (1..100).rev().map(|id| dir.join(segment_name(id)));
        let newest = segments.find(|path| path.exists()).expect("the log has a segment");
        let bytes = fs::read(&newest).expect("read the file");
        fs::write(&newest, &bytes[..len]).expect("write the file");
        let opened = Log::open(&dir, logs::options()).map(drop);
        let refusal = opened.expect_err("the log is damaged").to_string();
        for message in [refusal, text(&tool(home.path(), "verify n1").stdout)] {
            assert!(message.contains("the file is truncated"), "{len}: {message}");
        }

        let mut zeroed = bytes;
        zeroed[len..].fill(0);
        fs::write(&newest, zeroed).expect("write the file");
        let message = text(&tool(home.path(), "verify n1").stdout);
        assert!(!message.contains("the file is truncated"), "{len}: {message}");
    }
}

#[test]
fn a_missing_parent_of_the_output_is_named() {
    let home = drills::set_up(&[("n1", logs::healthy())]);
    for command in ["backup n1 absent/kept", "export n1 -o absent/rows"] {
        let message = text(&tool(home.path(), command).stderr);
        assert!(message.contains("the directory absent does not exist"), "{message}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn oversized_manifests_and_lines_are_refused_within_1_gib() {
    const LONG_FIELD: &str = r#"{ $0 export n1 | head -1; printf '{"index":"'
        head -c 100M /dev/zero | tr '\0' '\177'; echo '"}'; } | $0 import new"#;
    let home = drills::set_up(&[("n1", logs::healthy())]);
    let rows = r#"{"a":0},"#.repeat(2 << 20);
    let manifest = format!(r#"{{"schema":"wal-tool.manifest/1","files":[{rows}0]}}"#);
    assert_eq!(code(&tool(home.path(), "backup n1 kept")), 0);
    fs::write(home.path().join("kept/manifest.json"), manifest).expect("write the manifest");
    for (script, exit, cause) in [
        ("$0 restore kept new", 3, "missing field"),
        ("truncate -s 65M kept/manifest.json; $0 restore kept new", 4, "at most 64 MiB"),
        (LONG_FIELD, 6, "a field of 104857600 bytes"),
        ("$0 export n1 | head -1 >rows; truncate -s 2G rows; $0 import new rows", 6, "zero byte"),
    ] {
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", &format!("ulimit -v 1048576; {script}"), crate::TOOL]);
        let output = shell.current_dir(&home).output().expect("the shell runs");
        assert!(code(&output) == exit && text(&output.stderr).contains(cause), "{output:?}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn a_long_value_in_any_field_is_refused_with_a_short_message() {
    let home = drills::set_up(&[("n1", logs::healthy())]);
    let home = home.path();
    for line in ["backup n1 kept", "export n1 -o rows", "snapshot export n1 -o snapshot"] {
        assert_eq!(code(&tool(home, line)), 0, "{line}");
    }
    for (file, line) in [
        ("rows", "import new rows --segment-size 65536"),
        ("snapshot", "snapshot import new snapshot"),
        ("kept/manifest.json", "restore kept new"),
    ] {
        let whole = fs::read_to_string(home.join(file)).expect("read the file");
        let mut seen = std::collections::BTreeSet::new();
        for (at, _) in whole.match_indices("\":") {
            let (before, after) = whole.split_at(at + 2);
            let key = whole[..at].rsplit('"').next().expect("the key has a start");
            // The key has the same meaning only within one kind of line.
            let kind = &before[before.rfind('\n').map_or(0, |end| end + 1)..];
            if !seen.insert((kind.split('"').nth(1), key)) {
                continue;
            }
            // Below and above the limit of a field. An error would escape each of these characters.
            for long in ["\x7f".repeat(4000), "\x7f\\\"".repeat(20_000)] {
                let changed = format!("{before}\"{long}\",\"{long}\":{after}");
                fs::write(home.join(file), changed).expect("write the file");
                let output = tool(home, line);
                // These values, and the schema of the last line, are only for other readers.
                let is_last_schema = key == "schema" && after.lines().count() == 1;
                let is_unused = ["log", "verdict"].contains(&key) || is_last_schema;
                let is_unused = is_unused && long.len() == 4000;
                assert!(is_unused || [3, 4, 6].contains(&code(&output)), "{key}: {output:?}");
                assert!(output.stderr.len() < 1200, "{file}: {key}: {}", output.stderr.len());
                drop(fs::remove_dir_all(home.join("new")));
            }
        }
        assert!(seen.len() > 5, "{seen:?}");
    }
}
