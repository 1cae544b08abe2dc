//! Inspection of a single segment file, under any name.

use std::fs;

use hardlog::internal::layout::segment_name;

use crate::{code, directories as logs, text, tool};

#[test]
fn a_segment_can_be_inspected_outside_its_directory() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let disk = logs::bad_payload();
    logs::write_to(&disk, &home.path().join("n1"));
    let second = home.path().join("n1").join(segment_name(2));
    fs::copy(&second, home.path().join("evidence.bin")).expect("copy the file");
    // The damage is reported as in the directory, but the absent files are not.
    let output = tool(home.path(), "verify evidence.bin --format ndjson");
    let stdout = text(&output.stdout);
    assert_eq!(code(&output), 3, "{stdout}");
    let codes: Vec<&str> = ["W202", "W301", "W104", "W502"]
        .into_iter()
        .filter(|code| stdout.contains(&format!("\"code\":\"{code}\"")))
        .collect();
    assert_eq!(codes, ["W202"], "{stdout}");
    for command in ["status", "ls", "stats", "dump"] {
        let output = tool(home.path(), &format!("{command} evidence.bin"));
        let known = [1, 3].contains(&code(&output)) || command == "status";
        assert!(known && output.stderr.is_empty(), "{command}: {output:?}");
        assert!(!output.stdout.is_empty(), "{command}");
    }
    let output = tool(home.path(), "get evidence.bin 200 --json");
    assert_eq!(code(&output), 3);
    assert!(text(&output.stdout).contains("\"sound\": false"), "{output:?}");
    assert_eq!(code(&tool(home.path(), "get evidence.bin 201")), 0);
    assert_eq!(code(&tool(home.path(), "hex evidence.bin 2")), 0);
    assert_eq!(code(&tool(home.path(), "hex evidence.bin 3")), 2);
}

#[test]
fn only_files_with_a_segment_name_or_magic_are_treated_as_segments() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    fs::write(home.path().join("notes.txt"), vec![b'x'; 20_000]).expect("write the file");
    assert_eq!(code(&tool(home.path(), "verify notes.txt")), 4);
    // A file with a segment's name or magic bytes is treated as a damaged segment.
    for (name, bytes) in [(segment_name(9), "x"), ("begun".to_owned(), "hardlog\n")] {
        fs::write(home.path().join(&name), bytes.repeat(3000)).expect("write the file");
        let output = tool(home.path(), &format!("verify {name}"));
        assert_eq!(code(&output), 3, "{output:?}");
        assert!(text(&output.stdout).contains("W304"), "{output:?}");
    }
}

#[test]
fn a_copied_snapshot_is_read_on_its_own_and_does_not_make_its_folder_a_log() {
    let name = hardlog::internal::layout::snapshot_name(100, 5);
    for (disk, exit) in
        [(logs::healthy(), 0), (logs::bad_snapshot(), 3), (logs::short_snapshot(), 3)]
    {
        let home = tempfile::tempdir().expect("create a temporary directory");
        let bytes = disk.read_file(hardlog::fs::Dir::Snapshots, &name).expect("the file exists");
        std::fs::write(home.path().join(&name), bytes).expect("write the file");
        for command in ["snapshot show", "snapshot verify", "verify"] {
            for format in ["", "--json"] {
                let output = tool(home.path(), &format!("{command} {name} {format}"));
                assert_eq!(code(&output), exit, "{command}: {output:?}");
            }
        }
        let output = tool(home.path(), &format!("snapshot export {name} --payload -o state"));
        assert_eq!(code(&output), exit, "{output:?}");
    }
}
