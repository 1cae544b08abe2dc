//! The `snapshot` commands. A log accepts an imported snapshot only if they share a history.

use std::{fs, path::Path};

use hardlog::{EntryId, Log, Options};

use crate::{code, directories as logs, text, tool};

/// Writes and marks a snapshot at `index` in the log in `dir`.
fn take_snapshot(dir: &Path, index: u64, payload: &[u8]) {
    use std::io::Write;
    let (mut log, _) = Log::open(dir, logs::options()).expect("open the log");
    let id = log.id_at(index).expect("the log has the entry");
    let mut writer = log.snapshots().begin(id, b"beside it").expect("begin the snapshot");
    writer.write_all(payload).expect("write the bytes");
    let mark = writer.commit().expect("commit the snapshot");
    log.mark_snapshot(mark).expect("mark the snapshot");
    log.close().expect("close cleanly");
}

#[test]
fn the_files_are_listed_shown_and_verified() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    logs::write_to(&logs::healthy(), &home.join("n1"));
    logs::write_to(&logs::bad_snapshot(), &home.join("bad"));
    logs::write_to(&logs::missing_snapshot(), &home.join("gone"));
    assert_eq!(tool(home, "snapshot ls n1").stdout, tool(home, "ls n1 --snapshots --quick").stdout);
    let printed = text(&tool(home, "snapshot show n1").stdout);
    for word in ["up to 100 (term 5)", "9.7 KiB", "required by the log", "\"****"] {
        assert!(printed.contains(word), "{word}: {printed}");
    }
    // Unlike a quick check of the log, `snapshot verify` reads the whole payload.
    let cases = [
        ("snapshot verify n1", 0, "CLEAN"),
        ("snapshot verify n1 100", 0, "1 snapshot"),
        ("snapshot verify bad", 3, "W501"),
        ("snapshot verify gone", 3, "W502"),
        ("snapshot show gone", 3, ""),
        ("snapshot export gone", 3, ""),
        ("snapshot export bad", 3, ""),
        ("snapshot show n1 7", 2, ""),
        ("snapshot verify n1 7", 2, ""),
        ("snapshot ls nowhere", 4, ""),
        ("snapshot show nowhere", 4, ""),
    ];
    for (command, exit, word) in cases {
        let output = tool(home, command);
        assert_eq!(code(&output), exit, "{command}: {output:?}");
        assert!(text(&output.stdout).contains(word), "{command}: {output:?}");
    }
    fs::remove_dir_all(home.join("n1/snapshots")).expect("remove the directory");
    let printed = text(&tool(home, "snapshot show n1 100").stderr);
    assert!(printed.contains("n1 has no snapshots"), "{printed}");
    let printed = text(&tool(home, "snapshot show bad 7").stderr);
    assert!(printed.contains("at index 7; available: 100"), "{printed}");
}

#[test]
fn a_snapshot_that_could_not_be_checked_is_not_clean() {
    const MAJOR_VERSION_OFFSET: usize = 8;
    const HEADER_CRC_OFFSET: usize = 100;
    let home = tempfile::tempdir().expect("create a temporary directory");
    logs::write_to(&logs::healthy(), &home.path().join("n1"));
    let path =
        home.path().join("n1/snapshots").join(hardlog::internal::layout::snapshot_name(100, 5));
    let mut bytes = fs::read(&path).expect("read the snapshot");
    bytes[MAJOR_VERSION_OFFSET] += 1;
    let crc = crc32fast::hash(&bytes[..HEADER_CRC_OFFSET]);
    bytes[HEADER_CRC_OFFSET..][..4].copy_from_slice(&crc.to_le_bytes());
    fs::write(&path, bytes).expect("write the snapshot");
    for command in ["snapshot verify n1", "snapshot verify n1 100 --json"] {
        let output = tool(home.path(), command);
        assert_eq!(code(&output), 7, "{command}: {output:?}");
    }
}

#[test]
fn snapshot_export_and_import_round_trip() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    let longest = hardlog_effort::budget(200_001, 700_001);
    for (at, len) in [0, 1, 9999, 192 << 10, longest].into_iter().enumerate() {
        let from = format!("n{at}");
        logs::write_to(&logs::healthy(), &home.join(&from));
        let payload: Vec<u8> =
            (0..len).map(|i| u8::try_from(i % 251).expect("the value fits in u8")).collect();
        take_snapshot(&home.join(&from), 500, &payload);
        let bare = tool(home, &format!("snapshot export {from} --payload"));
        assert!((code(&bare), &bare.stdout) == (0, &payload), "{len} bytes");
        let lines = tool(home, &format!("snapshot export {from} 500"));
        assert_eq!(code(&tool(home, &format!("snapshot export {from} -o {from}.ndjson"))), 0);
        let file = fs::read(home.join(format!("{from}.ndjson"))).expect("read the file");
        assert!(file == lines.stdout, "{len} bytes");
        // Import into a new log and export from there.
        let output = tool(home, &format!("snapshot import new-{from} {from}.ndjson"));
        assert_eq!(code(&output), 0, "{output:?}");
        assert_eq!(code(&tool(home, &format!("verify new-{from}"))), 0);
        let again = tool(home, &format!("snapshot export new-{from}"));
        assert!(again.stdout == lines.stdout, "{len} bytes");
        let (log, _) =
            Log::open(home.join(format!("new-{from}")), Options::new()).expect("open the log");
        assert_eq!((log.first_log_index(), log.last_log_index()), (501, None));
        assert_eq!(log.prev_id(), Some(EntryId::new(500, 6)));
        assert_eq!((log.hard_state().commit, log.hard_state().vote), (500, None));
    }
    assert_eq!(code(&tool(home, "snapshot export n1 -o n1.ndjson")), 6, "nothing is overwritten");
}

#[test]
fn a_log_accepts_only_snapshots_of_its_own_history() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    for name in ["n1", "n2", "ahead"] {
        logs::write_to(&logs::healthy(), &home.join(name));
    }
    logs::write_to(&logs::missing_snapshot(), &home.join("gone"));
    logs::write_to(&logs::bad_snapshot(), &home.join("bad"));
    take_snapshot(&home.join("n2"), 400, b"state of 400");
    take_snapshot(&home.join("ahead"), 595, b"state of 595");
    for name in ["n1", "n2", "ahead"] {
        let lines = tool(home, &format!("snapshot export {name}")).stdout;
        fs::write(home.join(format!("{name}.ndjson")), lines).expect("write the file");
    }
    let wrong = text(&fs::read(home.join("n2.ndjson")).expect("read the file"))
        .replace("\"index\":400,\"tag\":0,\"term\":6", "\"index\":400,\"tag\":0,\"term\":5");
    fs::write(home.join("wrong.ndjson"), wrong).expect("write the file");
    let cases = [
        // The marked snapshot is restored if it is missing or damaged.
        ("gone", "n1", 0, "replaced"),
        ("bad", "n1", 0, "replaced"),
        ("bad", "n1", 0, "was there"),
        // A newer snapshot is accepted if its last entry is in the log and committed.
        ("n1", "n2", 0, "marked"),
        ("n1", "n2", 0, "was there"),
        // Rejected: an older snapshot, one past the commit index, and one with a different term.
        ("n2", "n1", 6, "already has a snapshot at index 400"),
        ("n1", "ahead", 6, "not committed in this log"),
        ("bad", "wrong", 6, "their histories differ"),
    ];
    for (dir, from, exit, word) in cases {
        let output = tool(home, &format!("snapshot import {dir} {from}.ndjson"));
        assert_eq!(code(&output), exit, "{dir} {from}: {output:?}");
        let printed = text(&output.stdout) + &text(&output.stderr);
        assert!(printed.contains(word), "{dir} {from}: {printed}");
        assert_eq!(code(&tool(home, &format!("verify {dir}"))), 0, "{dir} {from}");
    }
    let mark = text(&tool(home, "snapshot show n1 --json").stdout);
    assert!(mark.contains("\"index\": 400") && mark.contains("\"marked\": true"), "{mark}");
    // A log that is open is not modified.
    let (log, _) =
        Log::open(home.join("n2"), Options::new().background(false)).expect("open the log");
    assert_eq!(code(&tool(home, "snapshot import n2 n1.ndjson")), 5);
    drop(log);
    // A truncated or modified export is rejected by both existing and new logs.
    let whole = fs::read(home.join("n1.ndjson")).expect("read the file");
    let mut changed = whole.clone();
    let at = text(&whole).find("KioqKioq").expect("base64 of stars");
    changed[at + 1] = b'j';
    for (what, bytes) in [("cut", &whole[..whole.len() / 2]), ("changed", &changed)] {
        fs::write(home.join("in"), bytes).expect("write the file");
        fs::remove_dir_all(home.join("gone/snapshots")).expect("remove the directory");
        let output = tool(home, "snapshot import gone in");
        assert_eq!(code(&output), 6, "{what}: {output:?}");
        assert_eq!(code(&tool(home, "snapshot import new in")), 6, "{what}");
        assert!(!home.join("new").exists() && !home.join("new.partial").exists(), "{what}");
        assert_eq!(code(&tool(home, "snapshot verify gone")), 3, "{what}");
    }
    for (input, word) in [("n1.ndjson", "not a snapshot export"), ("in", "is truncated")] {
        let export = tool(home, "export n1").stdout;
        let export = if input == "in" { Vec::new() } else { export };
        fs::write(home.join("in"), export).expect("write the file");
        let output = tool(home, "snapshot import new in");
        assert!(code(&output) == 6 && text(&output.stderr).contains(word), "{output:?}");
    }
}
