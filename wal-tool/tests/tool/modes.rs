//! Inspection and repair of compressed and encrypted directories, also across modes and keys.

use std::{fs, io::Write, path::Path, sync::Arc};

use hardlog::{
    Class, Entry, EntryId, Groups, HardState, Log, MasterKey, Options,
    fs::{Dir, sim::SimFs},
    internal::{self, DumpOptions, DumpRow, layout::segment_name},
};
use hardlog_effort::{files::contains, files::tree};
use serde_json::Value;

use crate::{code, directories as logs, forge::Forge, text, tool};

/// The mode of a test log. An encrypted one has the name of its key file.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Kind {
    Plain,
    Compressed,
    Encrypted(char),
}

/// Both key files, the replica's first.
const KEYS: &str = "--key-file b --key-file a";

pub(crate) fn key(name: char) -> MasterKey {
    MasterKey::new([name as u8; 32])
}

/// Writes the key files `a` and `b`.
pub(crate) fn home_with_keys() -> tempfile::TempDir {
    let home = tempfile::tempdir().expect("create a temporary directory");
    for name in ['a', 'b'] {
        let file = home.path().join(name.to_string());
        fs::write(file, format!("{}\n", key(name).to_hex().as_str())).expect("write the file");
    }
    home
}

impl Kind {
    pub(crate) fn options(self) -> Options {
        let options = logs::options().segment_size(32 << 10);
        match self {
            Self::Plain => options,
            Self::Compressed => options.compression(true),
            Self::Encrypted(name) => options.compression(name == 'b').keys([key(name)]),
        }
    }
}

/// Only the entries with an even index are long enough to be compressed.
fn payload(index: u64) -> String {
    format!("canary {index} {}", ".".repeat(if index.is_multiple_of(2) { 900 } else { 400 }))
}

/// Writes the entries 11..=60, a slot and a snapshot of entry 20.
fn fill(log: &mut Log) {
    for first in (1..61).step_by(5) {
        let entries: Vec<_> = (first..first + 5).map(|i| Entry::new(i, 1, payload(i))).collect();
        log.append(&entries).expect("append the entries");
        log.sync().expect("sync the log");
    }
    log.save_meta(9, Class::Ordered, b"canary slot").expect("save the slot");
    log.save_hard_state(HardState { term: 1, vote: Some(1), commit: 60 }).expect("save it");
    let snapshot = log.snapshots().begin(EntryId::new(20, 1), b"canary metadata");
    let mut snapshot = snapshot.expect("begin the snapshot");
    snapshot.write_all(b"canary snapshot").expect("write the bytes");
    log.mark_snapshot(snapshot.commit().expect("commit it")).expect("mark the snapshot");
    log.trim_prefix(11).expect("trim the log");
}

pub(crate) fn single(kind: Kind) -> SimFs {
    let disk = SimFs::new(41);
    let mut log = Log::create_on(Arc::new(disk.clone()), kind.options()).expect("create the log");
    fill(&mut log);
    log.close().expect("close cleanly");
    disk
}

/// Holds the log of [`single`] in each of these groups, whose order determines their numbers.
pub(crate) fn many(kind: Kind, keys: [u64; 2]) -> SimFs {
    let disk = SimFs::new(42);
    let groups = Groups::create_on(Arc::new(disk.clone()), kind.options()).expect("create it");
    groups.add_all(keys).expect("add the groups").iter_mut().for_each(fill);
    groups.close().expect("close cleanly");
    disk
}

/// Returns the segment and offset of the batch that holds an entry.
fn batch_of(disk: &SimFs, group: Option<u64>, index: u64) -> (u64, usize) {
    let (mut options, mut found) = (DumpOptions::default(), None);
    (options.group, options.indexes, options.stored) = (group, Some(index..=index), true);
    let each = &mut |row: DumpRow<'_>| {
        if let DumpRow::Entry(entry) = row {
            found = Some((entry.segment, usize::try_from(entry.offset).expect("it is small")));
        }
        std::ops::ControlFlow::Continue(())
    };
    internal::dump(disk, &options, each).expect("dump the log");
    found.expect("the log has the entry")
}

/// Flips a bit in the stored bytes of entry 36, the first of its batch. In a compressed log, they
/// are a block that also holds the next four entries.
pub(crate) fn damage_entry(disk: &SimFs, group: Option<u64>, keeps_crc_valid: bool) {
    let (segment, at) = batch_of(disk, group, 36);
    let mut forge = Forge::open(disk, segment);
    // The end and the CRC of the first block, or of the first payload.
    let row = at + if forge.number(at + 40, 2) == 16 { 68 } else { 88 };
    let len = forge.number(row, 4);
    forge.flip_first_body(at, len, keeps_crc_valid.then_some(row + 4));
    forge.save(disk);
}

/// A compressed log with an entry whose CRC is valid, but which cannot be decompressed.
pub(crate) fn invalid_envelope() -> SimFs {
    let disk = single(Kind::Compressed);
    damage_entry(&disk, None, true);
    disk
}

/// Returns whether any file below `dir` holds application data in clear.
pub(crate) fn contains_plaintext(dir: &Path) -> bool {
    contains(dir, "canary")
}

/// Runs a command with both keys and returns its JSON output.
fn run(home: &Path, arguments: &str, exit: i32) -> Value {
    let output = tool(home, &format!("{arguments} {KEYS} --json"));
    assert_eq!(code(&output), exit, "{arguments}: {output:?}");
    serde_json::from_slice(&output.stdout).expect("parse the JSON")
}

/// Plans and applies a command, accepting any loss. Returns the plan.
fn apply(home: &Path, command: &str) -> Value {
    let plan = tool(home, &format!("{command} {KEYS} --json"));
    let plan: Value = serde_json::from_slice(&plan.stdout).expect("parse the JSON");
    let digest = plan["digest"].as_str().unwrap_or_else(|| panic!("{command}: {plan}"));
    let accept = plan["accept_loss"].as_str().map(|range| format!("--accept-loss {range}"));
    let line = format!("{command} --apply --plan-digest {digest} {}", accept.unwrap_or_default());
    let output = tool(home, &format!("{line} {KEYS}"));
    assert!(code(&output) <= 1, "{line}: {output:?}");
    plan
}

fn export(home: &Path, arguments: &str) -> String {
    let output = tool(home, &format!("export {arguments} --plaintext {KEYS}"));
    assert_eq!(code(&output), 0, "{arguments}: {}", text(&output.stderr));
    text(&output.stdout)
}

/// Checks that the directory has this mode and master key, and no plaintext if it is encrypted.
fn assert_kind(home: &Path, name: &str, kind: Kind) {
    let status = run(home, &format!("snapshot verify {name}"), 0);
    match kind {
        Kind::Plain => assert!(status["mode"].is_null()),
        Kind::Compressed => assert_eq!(status["mode"], "compressed"),
        Kind::Encrypted(owner) => {
            assert_eq!(status["key_id"], key(owner).id().to_string());
            assert!(!contains_plaintext(&home.join(name)), "{name}");
        }
    }
}

#[test]
fn a_replica_of_any_mode_restores_entries_and_snapshots_of_a_log_or_group() {
    let mut is_chosen = (0..).map(|case| case % hardlog_effort::budget(5, 1) == 0);
    for local_kind in [Kind::Plain, Kind::Compressed, Kind::Encrypted('a')] {
        for replica_kind in [Kind::Plain, Kind::Compressed, Kind::Encrypted('b')] {
            for group in [None, Some(7)].into_iter().filter(|_| is_chosen.next() == Some(true)) {
                let home = home_with_keys();
                let home = home.path();
                let (log, replica, select) = match group {
                    None => (single(local_kind), single(replica_kind), ""),
                    Some(_) => (many(local_kind, [7, 8]), many(replica_kind, [8, 7]), "--group 7"),
                };
                damage_entry(&log, group, false);
                log.remove_file(Dir::Snapshots, &log.names(Dir::Snapshots)[0]);
                logs::write_to(&log, &home.join("log"));
                logs::write_to(&replica, &home.join("replica"));
                let compared = run(home, &format!("diff log replica {select}"), 3);
                assert_eq!(compared["verdict"], "consistent", "{local_kind:?} {replica_kind:?}");
                let decrypts =
                    replica_kind == Kind::Encrypted('b') && local_kind != Kind::Encrypted('a');
                let flag = if decrypts { "--plaintext" } else { "" };
                let from = format!("--from-replica replica {flag}");
                run(home, &format!("recover log {from} --output new {select}"), 0);
                let plan = apply(home, &format!("repair log {from}"));
                assert!(plan["loss"].is_null(), "{plan}");
                let expected = export(home, &format!("replica {select}"));
                assert_eq!(export(home, &format!("log {select}")), expected);
                crate::drills::assert_is_copy(&export(home, "new"), &expected);
                assert_kind(home, "log", local_kind);
                assert_kind(home, "new", local_kind);
            }
        }
    }
}

#[test]
fn stats_shows_the_ratio_of_a_compressed_log_and_a_drill_damages_one_of_its_blocks() {
    let home = home_with_keys();
    let home = home.path();
    logs::write_to(&single(Kind::Plain), &home.join("plain"));
    logs::write_to(&single(Kind::Compressed), &home.join("log"));
    let [plain, packed] = ["plain", "log"].map(|name| run(home, &format!("stats {name}"), 0));
    assert_eq!(plain["uncompressed_batch_bytes"], plain["batch_bytes"]);
    assert_eq!(packed["uncompressed_batch_bytes"], plain["batch_bytes"]);
    assert!(packed["batch_bytes"].as_u64() < plain["batch_bytes"].as_u64().map(|len| len / 8));
    let has_ratio = |name| text(&tool(home, name).stdout).contains("compression ratio 1");
    assert_eq!(["stats plain", "stats log"].map(has_ratio), [false, true]);

    fs::write(home.join("log/.lab"), "").expect("allow drills");
    run(home, "corrupt log --kind payload --seed 3", 0);
    assert!(text(&tool(home, "verify log").stdout).contains("W202"));
}

#[test]
fn trim_truncate_and_recover_keep_the_mode_and_the_master_key() {
    let mut is_chosen = (0..).map(|case| case % hardlog_effort::budget(3, 1) == 0);
    for kind in [Kind::Compressed, Kind::Encrypted('a')] {
        for select in ["", "--group 8"].into_iter().filter(|_| is_chosen.next() == Some(true)) {
            let home = home_with_keys();
            let home = home.path();
            for (name, kind) in [("log", kind), ("plain", Kind::Plain)] {
                let log = if select.is_empty() { single(kind) } else { many(kind, [7, 8]) };
                logs::write_to(&log, &home.join(name));
                apply(home, &format!("trim {name} --before 15 {select}"));
                apply(home, &format!("truncate {name} --after 50 {select}"));
            }
            run(home, &format!("recover log --output new {select}"), 0);
            let expected = export(home, &format!("plain {select}"));
            assert_eq!(export(home, &format!("log {select}")), expected);
            crate::drills::assert_is_copy(&export(home, "new"), &expected);
            if !select.is_empty() {
                assert_eq!(export(home, "log --group 7"), export(home, "plain --group 7"));
            }
            assert_kind(home, "log", kind);
            assert_kind(home, "new", kind);
        }
    }
}

#[test]
fn a_replica_with_another_payload_is_rejected_without_showing_checksums() {
    let (home, log) = (home_with_keys(), single(Kind::Encrypted('a')));
    let home = home.path();
    damage_entry(&log, None, false);
    logs::write_to(&log, &home.join("log"));
    let mut other = Log::create(home.join("other"), Kind::Plain.options()).expect("create it");
    let payloads = (1..=60).map(|i| if i == 36 { payload(38) } else { payload(i) });
    payloads.for_each(|bytes| assert!(other.append_commands(1, [bytes]).is_ok()));
    other.close().expect("close cleanly");
    let refused = run(home, "repair log --from-replica other", 6)["error"].to_string();
    assert!(refused.contains("entry 36"), "{refused}");
    for crc in [36, 38].map(|index| crc32fast::hash(payload(index).as_bytes())) {
        assert!(!refused.contains(&format!("{crc:08x}")), "{refused}");
    }
    assert_eq!(run(home, "diff log other", 3)["differences"][0]["index"], 36);
    logs::write_to(&single(Kind::Encrypted('b')), &home.join("replica"));
    assert_eq!(code(&tool(home, "repair log --from-replica replica --key-file a")), 8);
}

#[test]
fn a_modified_entry_with_a_valid_crc_is_found_with_the_key_and_repaired() {
    for (group, select) in [(None, ""), (Some(7), "--group 7")] {
        let (home, kind) = (home_with_keys(), Kind::Encrypted('a'));
        let home = home.path();
        let log = if group.is_none() { single(kind) } else { many(kind, [7, 8]) };
        logs::write_to(&log, &home.join("replica"));
        damage_entry(&log, group, true);
        logs::write_to(&log, &home.join("log"));
        assert_eq!(code(&tool(home, "verify log")), 0);
        let findings = &run(home, "verify log", 3)["findings"];
        assert!(findings[0]["code"] == "W206" && findings[1].is_null(), "{findings}");
        assert_eq!(findings[0]["indexes"], serde_json::json!([36, 36]));
        assert_eq!(run(home, &format!("get log 36 {select}"), 3)["sound"], false);
        assert_eq!(run(home, &format!("dump log 36 {select}"), 3)["rows"][1]["code"], "W206");
        assert_eq!(
            run(home, &format!("diff log replica {select}"), 3)["replicas"][0]["missing"],
            1
        );
        assert_eq!(code(&tool(home, &format!("export log --plaintext {KEYS} {select}"))), 3);
        assert!(apply(home, "repair log --from-replica replica")["loss"].is_null());
        let (log, replica) = (format!("log {select}"), format!("replica {select}"));
        assert_eq!(export(home, &log), export(home, &replica));
    }
}

#[test]
fn a_modified_slot_is_reported_and_never_replaced_by_an_older_value() {
    for (group, select) in [(None, ""), (Some(8), "--group 8")] {
        let (home, kind) = (home_with_keys(), Kind::Encrypted('a'));
        let home = home.path();
        let disk = if group.is_none() { single(kind) } else { many(kind, [7, 8]) };
        let open = || Groups::open_on(Arc::new(disk.clone()), kind.options()).expect("open it").0;
        let log_of =
            |groups: &Groups| group.map_or_else(|| groups.default_log(), |key| groups.get(key));
        let groups = open();
        log_of(&groups).expect("get it").save_meta(9, Class::Ordered, b"new").expect("save it");
        groups.close().expect("close cleanly");
        let newest = *logs::segments(&disk).last().expect("the log has a segment");
        let mut forge = Forge::open(&disk, newest);
        let at = *forge.of_kind(3, false).last().expect("a batch sets the slot");
        forge.flip_first_body(at, forge.number(at + 72, 4), Some(at + 68));
        forge.save(&disk);
        logs::write_to(&disk, &home.join("log"));
        let finding = &run(home, "verify log", 3)["findings"][0];
        assert_eq!(finding["code"], "W204");
        assert!(finding["file"].to_string().contains(&segment_name(newest)), "{finding}");
        run(home, &format!("export log --plaintext {select}"), 3);
        let plan = apply(home, &format!("repair log {select}"));
        assert!(plan["slots_doubtful"] == true && plan["loss"].is_null(), "{plan}");
        assert!(export(home, &format!("log {select}")).contains(r#""meta":[]"#));
    }
}

#[test]
fn contents_are_shown_decoded_unless_the_stored_bytes_are_requested() {
    let home = home_with_keys();
    let home = home.path();
    for (name, kind) in [("compressed", Kind::Compressed), ("encrypted", Kind::Encrypted('b'))] {
        let disk = single(kind);
        damage_entry(&disk, None, false);
        let options = kind.options().on_damage(hardlog::OnDamage::Faulty);
        let (mut log, _) = Log::open_on(Arc::new(disk.clone()), options).expect("open the log");
        let is_packed = kind == Kind::Compressed;
        let faulty: Vec<u64> = (11..=60).filter(|index| log.at(*index).is_err()).collect();
        assert_eq!(faulty, if is_packed { vec![36, 37, 38, 39, 40] } else { vec![36] });
        for &index in &faulty {
            log.refill(&Entry::new(index, 1, payload(index))).expect("refill the entry");
        }
        log.close().expect("close cleanly");
        logs::write_to(&disk, &home.join(name));
        for index in [35, 36, 38] {
            let entry = run(home, &format!("get {name} {index} --value utf8"), 0);
            assert!(
                entry["utf8"] == payload(index) && entry["refilled"] == faulty.contains(&index)
            );
            assert_eq!(entry["crc"]["stored"], entry["crc"]["computed"]);
        }
        let (segment, at) = batch_of(&disk, None, 58);
        let file = format!("{name}/{}", segment_name(segment));
        let rows = tool(home, &format!("dump {file} 58 --value utf8 {KEYS}"));
        assert!(text(&rows.stdout).contains(&payload(58)), "{rows:?}");
        let rows = tool(home, &format!("dump {name} 58 --stored --value utf8"));
        assert!(text(&rows.stdout).contains(" 58 "));
        assert_eq!(text(&rows.stdout).contains(&payload(58)), is_packed, "it has no envelope");
        let fields = run(home, &format!("hex {name} {segment}@{at}"), 0).to_string();
        let last = if is_packed { "block 0, 3550 bytes" } else { "entry 60: plain sum" };
        assert!(fields.contains(last) && !fields.contains("\"more\""), "{fields}");
    }
}

#[test]
fn copying_from_an_encrypted_replica_into_an_unencrypted_log_needs_consent() {
    let home = home_with_keys();
    let home = home.path();
    let (entry, snapshot) = (single(Kind::Plain), single(Kind::Compressed));
    let group = many(Kind::Plain, [7, 8]);
    damage_entry(&entry, None, false);
    snapshot.remove_file(Dir::Snapshots, &snapshot.names(Dir::Snapshots)[0]);
    damage_entry(&group, Some(7), false);
    logs::write_to(&single(Kind::Encrypted('b')), &home.join("one"));
    logs::write_to(&many(Kind::Encrypted('b'), [7, 8]), &home.join("many"));
    for (name, log, replica, select) in
        [("n1", entry, "one", ""), ("n2", snapshot, "one", ""), ("n3", group, "many", "--group 7")]
    {
        logs::write_to(&log, &home.join(name));
        let (before, repair) = (tree(home), format!("repair {name} --from-replica {replica}"));
        let plan = run(home, &format!("{repair} --plaintext"), 3);
        let digest = plan["digest"].as_str().expect("the plan has a digest");
        let recover = format!("recover {name} --from-replica {replica} --output {name}r {select}");
        for line in [&repair, &format!("{repair} --apply --plan-digest {digest}"), &recover] {
            assert!(run(home, line, 6)["error"].to_string().contains("--plaintext"), "{line}");
            assert!(tree(home) == before, "{line} changed files");
        }
        let printed = text(&tool(home, &format!("{repair} --plaintext {KEYS}")).stdout);
        assert!(printed.contains("--plaintext"), "{printed}");
        apply(home, &format!("{repair} --plaintext"));
        // The repaired log needs nothing from the replica.
        run(home, &recover, 0);
    }
}

#[test]
fn an_edited_segment_header_does_not_make_a_repair_remove_the_encryption() {
    let (home, log) = (home_with_keys(), single(Kind::Encrypted('a')));
    let home = home.path();
    logs::write_to(&log, &home.join("log"));
    logs::write_to(&single(Kind::Plain), &home.join("replica"));
    let newest = *logs::segments(&log).last().expect("the log has a segment");
    let path = home.join("log").join(segment_name(newest));
    let mut bytes = fs::read(&path).expect("read the file");
    for header in bytes.chunks_mut(4096).take(2) {
        // Clear the feature bit for encryption, and keep the CRC valid.
        header[24] &= !4;
        let crc = crc32fast::hash(&header[..128]);
        header[128..132].copy_from_slice(&crc.to_le_bytes());
    }
    fs::write(path, bytes).expect("write the file");
    let before = tree(home);
    for command in ["repair log", "recover log --output new"] {
        let refused = run(home, &format!("{command} --from-replica replica"), 3);
        assert!(refused["error"].to_string().contains(&segment_name(newest)), "{refused}");
    }
    assert!(tree(home) == before);
}

#[test]
fn after_a_rotation_the_new_key_reads_and_repairs_the_older_files() {
    let (home, log) = (home_with_keys(), single(Kind::Encrypted('a')));
    let home = home.path();
    let options = Kind::Plain.options().keys([key('b'), key('a')]);
    Log::open_on(Arc::new(log.clone()), options).expect("open it").0.close().expect("close it");
    logs::write_to(&single(Kind::Plain), &home.join("replica"));
    damage_entry(&log, None, false);
    logs::write_to(&log, &home.join("log"));
    assert_eq!(code(&tool(home, "repair log --key-file a")), 8);
    let recovered = tool(home, "recover log --from-replica replica --output new --key-file b");
    assert_eq!(code(&recovered), 0, "{recovered:?}");
    apply(home, "repair log --from-replica replica");
    for name in ["log", "new"] {
        let exported = tool(home, &format!("export {name} --plaintext --key-file b"));
        match name {
            "new" => {
                crate::drills::assert_is_copy(&text(&exported.stdout), &export(home, "replica"))
            }
            _ => assert_eq!(text(&exported.stdout), export(home, "replica")),
        }
        assert_kind(home, name, Kind::Encrypted('b'));
    }
}
