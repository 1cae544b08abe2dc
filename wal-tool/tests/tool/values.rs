//! The key-values of hardlog-raft-engine.

use std::{
    fs,
    path::{Path, PathBuf},
};

use hardlog_effort::{files::tree, payloads::Payloads};
use hardlog_raft_engine::{Config, Engine, LogBatch, ReadableSize, Resolution};
use serde_json::json;

use crate::{code, drills, keys, text, tool};

/// Region 1 fits its slot. Region 2 also has a companion.
pub(crate) fn write(dir: &Path) -> Engine {
    let mut config = Config { dir: dir.to_string_lossy().into_owned(), ..Config::default() };
    // Some tests look for a value in the files.
    config.batch_compression_threshold = ReadableSize(0);
    let engine = Engine::open(config).expect("open the engine");
    let large = "0123456789".repeat(30);
    let batches = [
        vec![(1, "\x01vote", Some("n2")), (2, "a", Some("old")), (2, "b", Some("old"))],
        vec![(2, "large", Some(&*large))],
        vec![(2, "a", Some("new")), (2, "b", None)],
    ];
    for changes in batches {
        let mut batch = LogBatch::default();
        for (region, key, value) in changes {
            match value {
                Some(value) => batch.put(region, key.into(), value.into()).expect("add the put"),
                None => batch.delete(region, key.into()),
            }
        }
        engine.write(&mut batch, true).expect("write the batch");
    }
    engine
}

#[test]
fn the_current_values_of_a_running_node_are_listed() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    let _engine = write(&home.join("n1"));
    let listed = keys::succeed(home, "values n1 --value none");
    let expected = "region 1: 1 key\n  \"\\u{1}vote\"  2 bytes\nregion 2: 2 keys\n  \"a\"  3 bytes\n  \
                    \"large\"  300 bytes\n2 regions, 3 keys\n";
    assert_eq!(listed, expected);
    let found = keys::json(home, "values n1 --region 2 --value utf8");
    assert_eq!(found["values"][0], json!({ "region": 2, "key": "YQ==", "len": 3, "utf8": "new" }));
    assert_eq!(keys::succeed(home, "values n1 --format ndjson").lines().count(), 4);
    assert_eq!(code(&tool(home, "values n1 --region 3")), 2);
    assert!(!keys::succeed(home, "status n1").contains("foreign"));
}

#[test]
fn a_restored_backup_has_the_file_that_some_applications_look_for() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    let _engine = write(&home.join("n1"));
    keys::succeed(home, "backup n1 first");
    keys::succeed(home, "backup n1 second --since first");
    keys::succeed(home, "restore second n2");
    assert!(home.join("n2/hardlog.raftlog").is_file());
    assert!(!keys::succeed(home, "verify n2").contains("hardlog.raftlog"));
    assert_eq!(keys::succeed(home, "values n2"), keys::succeed(home, "values n1"));
}

/// Flips a bit in the last copy of `stored` in each file.
fn corrupt(dir: &Path, stored: &[u8]) {
    for (path, mut bytes) in tree(dir) {
        if let Some(at) = bytes.windows(stored.len()).rposition(|part| part == stored) {
            bytes[at + stored.len() - 1] ^= 1;
            fs::write(path, bytes).expect("write the file");
        }
    }
}

#[test]
fn damage_to_a_value_that_the_slot_overrides_hides_nothing() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let dir = home.path().join("n1");
    drop(write(&dir));
    // Only a region with entries adds keys to its slot once it has a companion.
    let (groups, _) = hardlog::Groups::open(&dir, hardlog::Options::new()).expect("open the log");
    groups.get(2).expect("get the group").append_commands(0, ["entry"]).expect("append");
    groups.close().expect("close the log");
    let config = Config { dir: dir.display().to_string(), ..Config::default() };
    let mut batch = LogBatch::default();
    batch.put(2, "large".into(), "newer".into()).expect("add the put");
    Engine::open(config).expect("open the engine").write(&mut batch, true).expect("write");
    corrupt(&dir, b"01234567890123456789");
    let output = tool(home.path(), "values n1");
    let listed = text(&output.stdout);
    assert_eq!(code(&output), 3, "{listed}");
    assert!(listed.contains("region 2: 2 keys") && listed.contains("newer"), "{listed}");
}

#[test]
fn a_region_with_a_damaged_value_is_named_and_not_listed() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let dir = home.path().join("n1");
    drop(write(&dir));
    corrupt(&dir, b"01234567890123456789");
    let output = tool(home.path(), "values n1");
    let listed = text(&output.stdout);
    assert_eq!(code(&output), 3, "{listed}");
    assert!(listed.contains("region 2: damaged") && listed.contains("n2"), "{listed}");
    assert!(!listed.contains("new"), "{listed}");
}

#[test]
fn the_advice_after_a_loss_names_the_program_that_lets_the_node_start() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    drop(write(&home.join("n1")));
    assert!(!keys::succeed(home, "verify n1").contains("hardlog-resolve"));
    let (groups, _) =
        hardlog::Groups::open(home.join("n1"), hardlog::Options::new()).expect("open the log");
    groups.get(1).expect("get the group").append_commands(0, ["a", "b"]).expect("append");
    groups.close().expect("close the log");
    let command = "truncate n1 --group 1 --after 1";
    let plan = keys::json(home, command);
    let digest = plan["digest"].as_str().expect("a digest");
    tool(home, &format!("{command} --apply --plan-digest {digest} --accept-loss 2..2"));
    let verified = text(&tool(home, "verify n1").stdout);
    assert!(verified.contains("hardlog-resolve"), "{verified}");
    // An import has the slots, but not this file.
    fs::remove_file(home.join("n1/hardlog.raftlog")).expect("delete the marker");
    let verified = text(&tool(home, "verify n1").stdout);
    assert!(verified.contains("hardlog-resolve n1"), "{verified}");
    let refused = tool(home, "acknowledge-loss n1");
    assert!(
        code(&refused) == 6 && text(&refused.stderr).contains("hardlog-resolve"),
        "{refused:?}"
    );
}

#[test]
fn the_advice_cuts_no_region_that_only_has_a_damaged_payload() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    let dir = home.join("n1");
    drop(write(&dir));
    let config = Config { dir: dir.display().to_string(), ..Config::default() };
    let options = config.to_options();
    let (groups, _) = hardlog::Groups::open(&dir, options.clone()).expect("open the log");
    for (key, payload) in [(1, "damaged"), (1, "intact"), (2, "headless"), (2, "later")] {
        let mut log = groups.get(key).expect("get the group");
        log.append_commands(0, [payload]).expect("append");
        log.sync().expect("sync");
    }
    groups.close().expect("close the log");
    corrupt(&dir, b"damaged");
    for (path, mut bytes) in tree(&dir) {
        let find = |part: &[u8]| bytes.windows(part.len()).rposition(|it| it == part);
        if let Some((start, end)) = find(b"intact").zip(find(b"headless")) {
            bytes[start + b"intact".len().next_multiple_of(8) + 16..end].fill(0);
            fs::write(path, bytes).expect("write the file");
        }
    }
    let advice = drills::output_of(home, "verify n1");
    assert!(advice.contains("1 faulty: 1;") && advice.contains("corrupt"), "{advice}");
    assert!(advice.contains("repair n1") && !advice.contains("--group 1"), "{advice}");
    let advice = drills::apply(home, "repair n1");
    assert!(advice.contains("choices: hardlog-resolve n1"), "{advice}");
    let resolution = Resolution { accepts_loss: true, ..Resolution::default() };
    Engine::resolve(config.clone(), options, &resolution).expect("keep the regions");
    assert_eq!(Engine::open(config).expect("open the engine").last_index(1), Some(2));
    assert!(drills::output_of(home, "verify n1").contains("the node can start as it is"));
}

#[test]
fn a_region_is_not_copied_without_its_companion() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    drop(write(&home.join("n1")));
    for command in ["export n1 --group 2", "recover n1 --group 2 --output new"] {
        let refused = tool(home, command);
        assert!(code(&refused) == 6 && refused.stdout.is_empty(), "{refused:?}");
    }
    assert!(!home.join("new").exists());
    keys::succeed(home, "export n1 --group 1");
    keys::succeed(home, "export n1 --all-groups");
}

/// Writes large values to region 1, in segments of 64 KiB. Returns the segments, oldest first.
fn write_segments(dir: &Path) -> Vec<PathBuf> {
    let dir_text = dir.to_string_lossy().into_owned();
    let config =
        Config { dir: dir_text, target_file_size: ReadableSize::kb(64), ..Config::default() };
    let engine = Engine::open(config).expect("open the engine");
    for index in 1..=200 {
        let mut batch = LogBatch::default();
        let value = Payloads::new(1).incompressible(index, 1000);
        batch.put(1, vec![b'k', index.to_le_bytes()[0]], value).expect("add the put");
        engine.write(&mut batch, true).expect("write the batch");
    }
    drop(engine);
    tree(dir)
        .into_keys()
        .filter(|path| path.parent() == Some(dir) && path.extension() == Some("wal".as_ref()))
        .collect()
}

#[test]
fn a_repair_rebuilds_a_companion_that_has_lost_no_entry() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    let newest = write_segments(&home.join("n1")).pop().expect("a segment");
    let before = keys::succeed(home, "values n1");
    let mut bytes = fs::read(&newest).expect("read the segment");
    // This is the header of State.
    bytes[8192..8224].fill(0);
    fs::write(&newest, bytes).expect("write the segment");
    drills::apply(home, "repair n1");
    // The advice continues with `hardlog-resolve --accept-loss`, and discards no region.
    let config = Config { dir: home.join("n1").display().to_string(), ..Config::default() };
    let resolution = Resolution { accepts_loss: true, ..Resolution::default() };
    Engine::resolve(config.clone(), config.to_options(), &resolution).expect("keep the region");
    assert_eq!(text(&tool(home, "values n1").stdout), before);
}

#[test]
fn damage_to_one_of_many_companions_hides_only_its_region() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let dir = home.path().join("n1");
    let engine = write(&dir);
    let value = |region: u64| format!("region {region};").repeat(40);
    for region in [6, 4, 5] {
        let mut batch = LogBatch::default();
        batch.put(region, b"large".to_vec(), value(region).into()).expect("add the put");
        engine.write(&mut batch, true).expect("write the batch");
    }
    let found = keys::json(home.path(), "values n1 --value utf8");
    for (row, region) in (3..).zip(4..=6) {
        assert_eq!(found["values"][row]["utf8"], value(region));
    }
    drop(engine);
    corrupt(&dir, b"region 5;");
    let listed = text(&tool(home.path(), "values n1").stdout);
    for expected in ["region 4: 1 key", "region 5: damaged", "region 6: 1 key"] {
        assert!(listed.contains(expected), "{listed}");
    }
}

#[test]
fn an_older_value_with_the_same_crc_does_not_pass_for_a_damaged_one() {
    let values = [1, 2].map(|id| Payloads::colliding(1).distinct(id, 400));
    for (damaged, is_current) in values.iter().zip([false, true]) {
        let home = tempfile::tempdir().expect("create a temporary directory");
        let dir = home.path().join("n1");
        let engine = write(&dir);
        for (key, value) in [("cold", &vec![1; 5000]), ("k", &values[0]), ("k", &values[1])] {
            let mut batch = LogBatch::default();
            batch.put(3, key.into(), value.clone()).expect("add the put");
            engine.write(&mut batch, true).expect("write the batch");
        }
        drop(engine);
        corrupt(&dir, damaged);
        let expected = (!is_current).then(|| values[1].clone());
        assert_eq!(value_of_k(home.path()), expected);
        // This repair drops the damaged put.
        let found = hardlog::inspect::LiveEntries::new(&hardlog::fs::DiskFs::new(&dir));
        for group in found.expect("read the log").report().added() {
            drills::apply(home.path(), &format!("repair n1 --group {}", group.key.expect("a key")));
        }
        assert_ne!(value_of_k(home.path()), Some(values[0].clone()));
    }
}

/// Returns the value of `k` in region 3, unless both the tool and the engine find it damaged.
fn value_of_k(home: &Path) -> Option<Vec<u8>> {
    let listed = text(&tool(home, "values n1 --value none").stdout);
    let config = Config { dir: home.join("n1").to_string_lossy().into(), ..Config::default() };
    let value = Engine::open(config).ok().map(|engine| engine.get(3, b"k").expect("a value"));
    assert_eq!(listed.contains("region 3: damaged"), value.is_none(), "{listed}");
    value
}
