//! A bundle contains the reports. It has stored data only if asked, and never stale data.

use std::{fs, path::Path, process::Command};

use hardlog::{Class, Log};
use hardlog_effort::files::{list, name, with_extension};
use serde_json::Value;

use crate::{code, directories as logs, text, tool};

fn unpacked(home: &Path, archive: &str, into: &str) {
    fs::create_dir_all(home.join(into)).expect("create the directory");
    let tar = Command::new("tar").args(["xf", archive, "-C", into]).current_dir(home).output();
    let tar = tar.expect("there is tar");
    assert!(tar.status.success() && tar.stderr.is_empty(), "{tar:?}");
}

#[test]
fn a_bundle_contains_the_reports_and_the_log_files() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    logs::write_to(&logs::bad_payload(), &home.join("n1"));
    let output = tool(home, "bundle n1 --redact=false");
    assert_eq!(code(&output), 3, "{output:?}");
    unpacked(home, "n1.bundle.tar", "all");
    let read = |name: &str| fs::read(home.join("all/bundle-n1").join(name)).expect(name);
    let manifest: Value = serde_json::from_slice(&read("bundle.json")).expect("parse the JSON");
    assert_eq!(manifest["left_out"].as_array().map(Vec::len), Some(0), "{manifest:#}");
    for file in manifest["files"].as_array().expect("the JSON value is an array") {
        let name = file["name"].as_str().expect("the JSON value is a string");
        assert_eq!(file["len"], read(name).len() as u64, "{name}");
    }
    let verified: Value = serde_json::from_slice(&read("verify.json")).expect("parse the JSON");
    assert_eq!(verified["findings"][0]["code"], "W202");
    assert!(text(&read("verify.txt")).contains("W202 payload CRC"));
    assert_eq!(text(&read("hex/2@0x78b8.txt")), text(&tool(home, "hex n1 2@0x78b8").stdout));
    assert_eq!(text(&read("stats.json")), text(&tool(home, "stats n1 --json").stdout));
    for dir in ["", "snapshots"] {
        for path in list(&home.join("n1").join(dir)) {
            let name = name(&path);
            if path.is_file() && name != "LOCK" {
                let golden = read(&Path::new("log").join(dir).join(name).display().to_string());
                assert!(golden == fs::read(&path).expect("read the file"), "{name}");
            }
        }
    }
    assert_eq!(code(&tool(home, "bundle n1")), 6, "nothing is overwritten");
    // Damaged files take priority under a small size limit.
    assert_eq!(code(&tool(home, "bundle n1 --redact=false -o small.tar --files-max 70000")), 3);
    unpacked(home, "small.tar", "small");
    let segments = with_extension(&home.join("small/bundle-n1/log"), "wal");
    assert_eq!(segments, [home.join("small/bundle-n1/log/00000000000000000002.wal")]);
    let printed =
        fs::read_to_string(home.join("small/bundle-n1/bundle.json")).expect("read the file");
    assert!(printed.contains("would exceed --files-max"), "{printed}");
    assert_eq!(code(&tool(home, "bundle nowhere")), 4);
    assert!(!home.join("nowhere.bundle.tar").exists());
}

#[test]
fn a_bundle_that_is_unpacked_beside_the_log_does_not_change_it() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    logs::write_to(&logs::bad_payload(), &home.join("n1"));
    let count = || list(&home.join("n1")).len();
    let before = count();
    let printed = text(&tool(home, "bundle n1").stdout);
    assert!(printed.contains("tar xf n1.bundle.tar"), "{printed}");
    unpacked(home, "n1.bundle.tar", ".");
    assert!(printed.contains("less bundle-n1/README.txt"), "{printed}");
    assert!(home.join("bundle-n1/README.txt").is_file());
    assert_eq!(count(), before);
}

#[test]
fn a_bundle_contains_no_stored_data_unless_asked() {
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    logs::write_to(&logs::bad_payload(), &home.join("bad"));
    logs::write_to(&logs::healthy(), &home.join("n1"));
    let (mut log, _) = Log::open(home.join("n1"), logs::options()).expect("open the log");
    log.save_meta(7, Class::Ordered, b"the slot's own value").expect("save the slot");
    log.sync().expect("sync the log");
    // Keep the log open, to check that the lock holder is redacted too.
    let holder = fs::read_to_string(home.join("n1/LOCK")).expect("read the file").trim().to_owned();
    assert!(holder.len() > 3, "{holder:?}");
    let find = |archive: &[u8], what: &[u8]| archive.windows(what.len()).any(|at| at == what);
    let plain: [&[u8]; 4] = [b"value of entry", b"******", b"the slot's own value", &[]];
    let secrets = [plain[0], plain[1], plain[2], b"c2V0IGtleS", b"73 65 74 20", holder.as_bytes()];
    for (dir, exit) in [("n1", 0), ("bad", 3)] {
        let output = tool(home, &format!("bundle {dir} -o {dir}.tar"));
        assert_eq!(code(&output), exit, "{output:?}");
        let archive = fs::read(home.join(format!("{dir}.tar"))).expect("read the file");
        for secret in secrets {
            assert!(!find(&archive, secret), "{dir}: {}", String::from_utf8_lossy(secret));
        }
        assert!(find(&archive, b"\"row\":\"entry\""), "{dir}: the entry rows are missing");
        // Check that an unredacted bundle has the secrets; otherwise the search above proves
        // nothing.
        assert_eq!(
            code(&tool(home, &format!("bundle {dir} --redact=false -o {dir}-whole.tar"))),
            exit
        );
        let archive = fs::read(home.join(format!("{dir}-whole.tar"))).expect("read the file");
        assert!(find(&archive, secrets[0]) && find(&archive, secrets[3]), "{dir}");
        assert!(dir == "bad" || (find(&archive, secrets[2]) && find(&archive, secrets[5])));
        assert!(dir == "n1" || find(&archive, secrets[4]));
    }
    drop(log);
}

#[test]
fn a_bundle_never_contains_the_stale_part_of_a_recycled_file() {
    const STALE: &str = "trimmed long ago";
    let home = tempfile::tempdir().expect("create a temporary directory");
    let home = home.path();
    let mut log = Log::create(home.join("n1"), logs::options()).expect("create the log");
    let write_segment = |log: &mut Log, payload: &str, count| {
        log.append_commands(1, vec![payload.repeat(20); count]).expect("append the entries");
        log.sync().expect("sync the log");
        log.rotate_now().expect("start a segment");
    };
    (0..2).for_each(|_| write_segment(&mut log, STALE, 100));
    log.trim_prefix(201).expect("trim the log");
    // The two trimmed files become a sealed segment and the active one.
    (0..4).for_each(|_| write_segment(&mut log, "current", 1));
    log.close().expect("close the log");
    let has = |bytes: &[u8], what: &str| String::from_utf8_lossy(bytes).contains(what);
    let mut recycled = list(&home.join("n1"));
    recycled.retain(|path| fs::read(path).is_ok_and(|bytes| has(&bytes, STALE)));
    assert_eq!(recycled.len(), 2, "{recycled:?}");

    let bundle = |name: &str| {
        tool(home, &format!("bundle n1 --redact=false -o {name}.tar"));
        let archive = fs::read(home.join(format!("{name}.tar"))).expect("read the file");
        assert!(!has(&archive, STALE) && !has(&archive, "74 72 69 6d"), "{name}");
    };
    bundle("healthy");
    unpacked(home, "healthy.tar", "copy");
    let export = |dir: &str| text(&tool(home, &format!("export {dir}")).stdout).to_string();
    assert!(export("n1").lines().count() > 2);
    crate::drills::assert_is_restored_from(home, "copy/bundle-n1/log", "n1");

    // Without its headers, nothing shows that the file was recycled.
    let mut bytes = fs::read(&recycled[0]).expect("read the file");
    bytes[..8192].fill(0);
    fs::write(&recycled[0], bytes).expect("write the file");
    bundle("damaged");
}
