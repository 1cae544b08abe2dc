//! A bundle contains the reports and log files, and a redacted bundle contains no stored data.

use std::{fs, path::Path, process::Command};

use hardlog::{Class, Log};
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
    let output = tool(home, "bundle n1");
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
        for entry in fs::read_dir(home.join("n1").join(dir)).expect("list the directory") {
            let path = entry.expect("read the directory entry").path();
            let name = path
                .file_name()
                .expect("the path has a file name")
                .to_str()
                .expect("convert to UTF-8")
                .to_owned();
            if path.is_file() && name != "LOCK" {
                let golden = read(&Path::new("log").join(dir).join(&name).display().to_string());
                assert!(golden == fs::read(&path).expect("read the file"), "{name}");
            }
        }
    }
    assert_eq!(code(&tool(home, "bundle n1")), 6, "nothing is overwritten");
    // Damaged files take priority under a small size limit.
    assert_eq!(code(&tool(home, "bundle n1 -o small.tar --files-max 70000")), 3);
    unpacked(home, "small.tar", "small");
    let golden = fs::read_dir(home.join("small/bundle-n1/log")).expect("list the directory");
    let golden = golden.map(|entry| {
        entry
            .expect("read the directory entry")
            .file_name()
            .into_string()
            .expect("convert to UTF-8")
    });
    let segments: Vec<String> = golden.filter(|name| name.ends_with(".wal")).collect();
    assert_eq!(segments, ["00000000000000000002.wal"]);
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
    let count = || fs::read_dir(home.join("n1")).expect("list the directory").count();
    let before = count();
    let printed = text(&tool(home, "bundle n1").stdout);
    assert!(printed.contains("tar xf n1.bundle.tar"), "{printed}");
    unpacked(home, "n1.bundle.tar", ".");
    assert!(printed.contains("less bundle-n1/README.txt"), "{printed}");
    assert!(home.join("bundle-n1/README.txt").is_file());
    assert_eq!(count(), before);
}

#[test]
fn a_redacted_bundle_contains_no_stored_data() {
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
        let output = tool(home, &format!("bundle {dir} --redact -o {dir}.tar"));
        assert_eq!(code(&output), exit, "{output:?}");
        let archive = fs::read(home.join(format!("{dir}.tar"))).expect("read the file");
        for secret in secrets {
            assert!(!find(&archive, secret), "{dir}: {}", String::from_utf8_lossy(secret));
        }
        assert!(find(&archive, b"\"row\":\"entry\""), "{dir}: the entry rows are missing");
        // Check that an unredacted bundle has the secrets; otherwise the search above proves
        // nothing.
        assert_eq!(code(&tool(home, &format!("bundle {dir} -o {dir}-whole.tar"))), exit);
        let archive = fs::read(home.join(format!("{dir}-whole.tar"))).expect("read the file");
        assert!(find(&archive, secrets[0]) && find(&archive, secrets[3]), "{dir}");
        assert!(dir == "bad" || (find(&archive, secrets[2]) && find(&archive, secrets[5])));
        assert!(dir == "n1" || find(&archive, secrets[4]));
    }
    drop(log);
}
