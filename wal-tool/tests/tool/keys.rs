//! Compressed and encrypted directories: which commands need the key, and what they do with it.

use std::{collections::BTreeSet, fs, path::Path};

use hardlog_effort::files::tree;
use serde_json::Value;

use crate::{
    code, directories as logs, installed,
    modes::{Kind, contains_plaintext, home_with_keys, key, single},
    text, tool,
};

/// What a command does with the master key of an encrypted log.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum KeyUse {
    /// It fails without the key.
    Required,
    /// It works without a key, says what it did not check, and rejects a wrong key.
    Optional,
    /// It uses the right key, ignores any other, and says what it did not check.
    IfRight,
    /// It never uses a key, and says what it did not check.
    Unchecked,
    /// It never uses a key, and has no need to say so.
    Ignored,
}

/// Every command, with arguments that make it succeed in the directory of [`set_up`].
pub(crate) const COMMANDS: &[(&str, &str, KeyUse)] = &[
    ("status", "log", KeyUse::Optional),
    ("groups", "log", KeyUse::Optional),
    ("ls", "log", KeyUse::Optional),
    ("get", "log 30", KeyUse::Required),
    ("values", "log", KeyUse::Required),
    ("hex", "log 1@0x2000", KeyUse::Ignored),
    ("stats", "log", KeyUse::Unchecked),
    ("diff", "log log", KeyUse::Required),
    ("dump", "log", KeyUse::Required),
    ("verify", "log", KeyUse::Optional),
    ("snapshot ls", "log", KeyUse::Optional),
    ("snapshot show", "log", KeyUse::Required),
    ("snapshot verify", "log", KeyUse::Optional),
    ("snapshot export", "log --plaintext -o new", KeyUse::Required),
    ("snapshot import", "log snapshot.json", KeyUse::Required),
    ("export", "log --plaintext -o new", KeyUse::Required),
    ("import", "new log.json --mode plain", KeyUse::Ignored),
    ("backup", "log new", KeyUse::Unchecked),
    ("bundle", "log -o new", KeyUse::Unchecked),
    ("restore", "backup new", KeyUse::IfRight),
    ("repair", "log", KeyUse::Required),
    ("recover", "log --output new", KeyUse::Required),
    ("acknowledge-loss", "log", KeyUse::Required),
    ("truncate", "log --after 50", KeyUse::Required),
    ("trim", "log --before 15", KeyUse::Required),
    ("corrupt", "drill --kind payload", KeyUse::Ignored),
];

/// The commands that take no log.
const WITHOUT_LOG: [&str; 5] = ["bench-disk", "explain", "completions", "man", "schema"];

pub(crate) fn succeed(home: &Path, arguments: &str) -> String {
    let output = tool(home, arguments);
    assert_eq!(code(&output), 0, "{arguments}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

pub(crate) fn json(home: &Path, arguments: &str) -> Value {
    serde_json::from_str(&succeed(home, &format!("{arguments} --json"))).expect("parse the JSON")
}

/// Creates the encrypted `log`, whose key is in the file `a`, and the inputs of the commands.
pub(crate) fn set_up() -> tempfile::TempDir {
    let home = home_with_keys();
    let (path, log) = (home.path(), single(Kind::Encrypted('a')));
    logs::write_to(&log, &path.join("log"));
    logs::write_to(&log, &path.join("drill"));
    fs::write(path.join("drill/.lab"), "").expect("write the file");
    succeed(path, "backup log backup");
    succeed(path, "export log --key-file a --plaintext -o log.json");
    succeed(path, "snapshot export log --key-file a --plaintext -o snapshot.json");
    home
}

/// Returns the commands directly below `parent`, as the help lists them.
pub(crate) fn commands_in_help(parent: &str) -> Vec<String> {
    let help = succeed(Path::new("."), &format!("{parent} --help"));
    let rows = help.lines().take_while(|line| !["Arguments:", "Options:"].contains(line));
    let names = rows.filter_map(|row| row.strip_prefix("  ")?.split(' ').next());
    names.filter(|name| !["", "help"].contains(name)).map(str::to_owned).collect()
}

/// Returns all commands below `parent` that have no subcommands.
fn listed_commands(parent: &str) -> BTreeSet<String> {
    let names = commands_in_help(parent);
    if names.is_empty() {
        return [parent.to_owned()].into();
    }
    names.iter().flat_map(|name| listed_commands(format!("{parent} {name}").trim())).collect()
}

#[test]
fn every_command_treats_a_missing_a_wrong_and_the_right_key_as_documented() {
    let known = COMMANDS.iter().map(|row| row.0).chain(WITHOUT_LOG).map(str::to_owned).collect();
    assert_eq!(listed_commands(""), known, "every command needs a row");
    let home = set_up();
    let (home, id) = (home.path(), key('a').id().to_string());
    for &(name, arguments, key_use) in COMMANDS {
        for option in ["", "--key-file b", "--key-file b --key-file a"] {
            let (line, before) = (format!("{name} {arguments} {option}"), tree(home));
            let (output, has_key) = (tool(home, &line), option.ends_with('a'));
            let (stdout, stderr) = (text(&output.stdout), text(&output.stderr));
            let fails = match key_use {
                KeyUse::Required => !has_key,
                KeyUse::Optional => !has_key && !option.is_empty(),
                KeyUse::IfRight | KeyUse::Unchecked | KeyUse::Ignored => false,
            };
            assert_eq!(code(&output), if fails { 8 } else { 0 }, "{line}: {output:?}");
            if fails {
                assert!(stdout.is_empty() && stderr.contains(&id), "{line}: {output:?}");
                assert!(tree(home) == before, "{line} changed files");
                assert_eq!(code(&tool(home, &format!("{line} --json"))), 8, "{line}");
                continue;
            }
            let is_unchecked = key_use == KeyUse::Unchecked
                || (matches!(key_use, KeyUse::Optional | KeyUse::IfRight) && !has_key);
            assert_eq!(stdout.contains("not checked: entries"), is_unchecked, "{line}: {stdout}");
            assert!(key_use == KeyUse::Required || !stdout.contains("canary"), "{line}: {stdout}");
            let remove_output = || {
                let new = home.join("new");
                drop(fs::remove_file(&new).or_else(|_| fs::remove_dir_all(&new)));
            };
            remove_output();
            if matches!(key_use, KeyUse::Optional | KeyUse::IfRight | KeyUse::Unchecked) {
                let object = json(home, &line);
                assert_eq!(object["unauthenticated"], is_unchecked, "{line}");
                assert!(object["mode"] == "encrypted" && object["key_id"] == id, "{line}");
                remove_output();
            }
        }
    }
}

#[test]
fn applying_a_plan_checks_the_key_before_it_makes_a_backup() {
    let home = set_up();
    let home = home.path();
    let before = tree(home);
    for command in ["repair log", "trim log --before 15", "truncate log --after 50"] {
        let plan = json(home, &format!("{command} --key-file a"));
        let digest = plan["digest"].as_str().expect("the plan has a digest");
        let output = tool(home, &format!("{command} --apply --plan-digest {digest} --key-file b"));
        assert_eq!(code(&output), 8, "{command}: {output:?}");
    }
    assert!(tree(home) == before);
    let plan = succeed(home, "trim log --before 15 --key-file a");
    assert!(plan.contains("wal-tool trim log --key-file a --before 15"), "{plan}");
}

#[test]
fn the_environment_names_a_key_file_unless_the_command_line_does() {
    let home = set_up();
    fs::write(home.path().join("short"), "secret\n").expect("write the file");
    for (variable, arguments, exit, message) in [
        ("a", "get log 30", 0, ""),
        ("b", "get log 30", 8, "master key"),
        ("", "get log 30", 8, "no key was given"),
        ("nowhere", "get log 30 --key-file a", 0, ""),
        ("nowhere.key", "get log 30", 8, "nowhere.key"),
        ("secret", "get log 30", 8, "HARDLOG_KEY_FILE"),
        ("", "get log 30 --key-file --secret", 8, "--key-file"),
        ("", "import new log.json", 8, "set but empty"),
        ("", "snapshot import new snapshot.json --compress", 8, "set but empty"),
        ("", "import plain log.json --mode plain", 0, ""),
        ("a", "import weak log.json", 0, "is weak"),
        ("nowhere", "stats log", 0, ""),
        ("nowhere", "restore backup new --require-encrypted", 8, "HARDLOG_KEY_FILE"),
        ("nowhere", "restore backup restored", 0, "will not be authenticated"),
        ("short", "dump log", 8, "64 hex digits"),
        ("short", "dump log --stored", 0, ""),
        ("", "dump log --stored --key-file short", 0, ""),
        ("a", "get log 30 --key-file short", 8, "64 hex digits"),
        ("a", "log --key-file b", 8, "master key"),
    ] {
        let mut command = installed();
        command.args(arguments.split(' ')).current_dir(home.path());
        let output = command.env("HARDLOG_KEY_FILE", variable).output().expect("the tool runs");
        let stderr = text(&output.stderr);
        assert_eq!(code(&output), exit, "{variable} {arguments}: {output:?}");
        assert!(stderr.contains(message) && !stderr.contains("secret"), "{arguments}: {stderr}");
    }
}

#[test]
fn an_export_of_an_encrypted_log_needs_consent_and_can_be_imported_in_any_mode() {
    let home = set_up();
    let home = home.path();
    for command in ["export", "snapshot export", "snapshot export --payload"] {
        let refused = tool(home, &format!("{command} log --key-file a"));
        assert!(code(&refused) == 6 && refused.stdout.is_empty(), "{refused:?}");
    }
    #[cfg(unix)]
    for (command, file) in [("export", "entries"), ("snapshot export", "state")] {
        use std::os::unix::fs::PermissionsExt;
        succeed(home, &format!("{command} log --key-file a --plaintext -o {file}"));
        let mode = fs::metadata(home.join(file)).expect("the export exists").permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{command}");
    }
    logs::write_to(&single(Kind::Plain), &home.join("plain"));
    let export = fs::read_to_string(home.join("log.json")).expect("read the file");
    assert_eq!(succeed(home, "export plain"), export);
    let mut sizes = Vec::new();
    for (name, options, mode) in [
        ("n1", "", "plain"),
        ("n2", "--compress", "compressed"),
        ("n3", "--mode compressed --key-file b", "compressed"),
        ("n4", "--key-file b --key-file a", "encrypted"),
        ("n5", "--mode encrypted --compress --key-file b", "encrypted"),
    ] {
        assert_eq!(json(home, &format!("import {name} log.json {options} --move"))["mode"], mode);
        assert_eq!(succeed(home, &format!("export {name} --plaintext --key-file b")), export);
        assert_eq!(contains_plaintext(&home.join(name)), mode != "encrypted", "{name}");
        sizes.push(json(home, &format!("stats {name}"))["batch_bytes"].as_u64());
    }
    let are_compressed: Vec<bool> = sizes.iter().map(|size| *size < sizes[0]).collect();
    assert_eq!(are_compressed, [false, true, true, false, true]);
    for (options, exit) in [("--mode encrypted", 8), ("--mode plain --compress", 2)] {
        assert_eq!(code(&tool(home, &format!("import n6 log.json {options}"))), exit);
        assert!(!home.join("n6").exists());
    }
}

#[test]
fn an_imported_snapshot_is_encrypted_and_leaves_the_master_key_as_it_is() {
    let home = set_up();
    let home = home.path();
    let snapshots = fs::read_dir(home.join("log/snapshots")).expect("list the directory");
    snapshots.flatten().for_each(|file| fs::remove_file(file.path()).expect("remove the file"));
    assert_eq!(code(&tool(home, "snapshot import log snapshot.json --key-file a --compress")), 2);
    for (name, became, owner) in [("log", "replaced", 'a'), ("new", "new log", 'b')] {
        let line = format!("snapshot import {name} snapshot.json --key-file b --key-file a");
        assert_eq!(json(home, &line)["became"], became);
        assert!(!contains_plaintext(&home.join(name)));
        succeed(home, &format!("verify {name} --key-file {owner}"));
        let line = format!("snapshot export {name} --plaintext --key-file {owner}");
        let export = fs::read_to_string(home.join("snapshot.json")).expect("read the file");
        assert_eq!(succeed(home, &line), export);
    }
}

#[test]
fn a_bundle_is_never_decrypted_and_a_redacted_one_has_no_key_block() {
    let home = set_up();
    let home = home.path();
    succeed(home, "corrupt drill --kind header --seed 1");
    let segment = fs::read(home.join("log").join(hardlog::internal::layout::segment_name(1)));
    // Part of the wrapped data key.
    let wrapped = &segment.expect("read the file")[168..184];
    let in_hex: String = wrapped.iter().map(|byte| format!("{byte:02x}")).collect();
    for (option, has_key_block) in [("--redact=false", true), ("--redact", false), ("", false)] {
        tool(home, &format!("bundle drill -o bundle.tar --key-file a {option}"));
        let archive = fs::read(home.join("bundle.tar")).expect("read the file");
        assert_eq!(archive.windows(16).any(|bytes| bytes == wrapped), has_key_block);
        let archive = String::from_utf8_lossy(&archive);
        assert!(archive.contains(r#""row":"entry""#) && !archive.contains("base64\":"));
        assert!(!archive.contains("canary") && !archive.contains(&in_hex));
        fs::remove_file(home.join("bundle.tar")).expect("remove the file");
    }
    let header = succeed(home, "hex log 1 --json");
    assert!(header.contains(&key('a').id().to_string()), "{header}");
    assert!(header.contains("CRC of the key block") && !header.contains(&in_hex[..16]), "{header}");
}

#[test]
fn verify_says_when_it_did_not_use_the_given_key() {
    let home = home_with_keys();
    let home = home.path();
    logs::write_to(&single(Kind::Plain), &home.join("plain"));
    logs::write_to(&single(Kind::Encrypted('a')), &home.join("log"));
    for (arguments, is_unused) in
        [("plain --key-file a", true), ("plain", false), ("log --key-file a", false)]
    {
        let output = succeed(home, &format!("verify {arguments}"));
        assert_eq!(output.contains("the key was not used"), is_unused, "{output}");
    }
    assert_eq!(json(home, "verify plain --key-file a")["verdict"], "clean");
}
