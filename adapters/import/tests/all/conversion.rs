//! Conversions for hardlog-raft-engine: in place, interrupted at every step, and by the program.

use std::{collections::BTreeMap, fs, io, path::Path, process::Command};

use hardlog::MasterKey;
use hardlog_raft_engine::{Config, Engine, Error, LogBatch, ProstCodec, convert};
use protobuf::well_known_types::StringValue;
use serde_json::{Value, json};

use crate::{
    fixtures::entry,
    subject::{Contents, Op, copy_tree, ours, temp_dir, theirs},
};

/// The directories `raft` and `spill` in `home`.
pub(crate) fn settings(home: &Path) -> Value {
    json!({
        "dir": home.join("raft"),
        "spill-dir": home.join("spill"),
        "target-file-size": "32KB",
        "purge-threshold": "64KB",
        "batch-compression-threshold": "3KB",
    })
}

pub(crate) fn config(home: &Path) -> Config {
    serde_json::from_value(settings(home)).unwrap()
}

/// Writes with raft-engine to both of its queues and both of its directories.
pub(crate) fn write_source(home: &Path) -> Contents {
    fs::create_dir_all(home.join("raft/snapshots")).unwrap();
    fs::write(home.join("raft/snapshots/own"), "the application's").unwrap();
    let engine = theirs::Subject::open(&settings(home)).unwrap();
    let old = [(0, Op::Put(b"large".to_vec(), vec![7; 9000])), (3, Op::Delete(Vec::new()))];
    engine.write(&old, 0, false);
    engine.write(&[(1, Op::Append(vec![entry(0, 1, 5000), entry(1, 1, 0)]))], 0, false);
    for index in 1..100 {
        let ready =
            [(2, Op::Append(vec![entry(index, 1, 2000)])), (2, Op::Put(vec![1], vec![7; 9]))];
        engine.write(&ready, 0, false);
        if index == 60 {
            engine.write(&[(2, Op::Compact(55))], 0, false);
            engine.0.purge_expired_files().unwrap();
        }
    }
    engine.write(&[(3, Op::Delete(Vec::new()))], 0, true);
    let contents = engine.contents();
    drop(engine);
    let newest =
        files(&home.join("raft")).into_keys().rfind(|name| name.ends_with(".raftlog")).unwrap();
    fs::rename(home.join("raft").join(&newest), home.join("spill").join(&newest)).unwrap();
    contents
}

/// The contents of raft-engine's files in `dir`.
pub(crate) fn files(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let entries = fs::read_dir(dir).unwrap().map(Result::unwrap);
    let named = entries.map(|entry| (entry.file_name().into_string().unwrap(), entry.path()));
    let data = named.filter(|(name, path)| name.contains(".r") && path.is_file());
    data.map(|(name, path)| (name, fs::read(path).unwrap())).collect()
}

fn assert_raft_engine_fails(home: &Path) {
    for mode in ["absolute-consistency", "tolerate-tail-corruption", "tolerate-any-corruption"] {
        let mut settings = settings(home);
        settings["recovery-mode"] = json!(mode);
        assert!(theirs::Subject::open(&settings).is_err(), "{mode}");
        // No disk has this much room, so raft-engine prefers neither directory.
        settings["target-file-size"] = json!("1PB");
        settings["purge-threshold"] = json!("1PB");
        assert!(theirs::Subject::open(&settings).is_err(), "{mode}");
    }
}

#[test]
fn an_open_converts_in_place_and_keeps_the_original() {
    let home = temp_dir();
    let home = home.path();
    let expected = write_source(home);
    let before = ["raft", "spill"].map(|dir| files(&home.join(dir)));
    assert!(ours::Subject::open(&settings(home)).unwrap().contents() == expected);
    assert_raft_engine_fails(home);
    let way_back = home.join("back");
    for (dir, before) in ["raft", "spill"].into_iter().zip(before) {
        let original = home.join(dir).join("raft-engine-original");
        let needed = before.into_iter().filter(|(name, _)| !name.ends_with(".reserved"));
        assert!(files(&original).into_iter().eq(needed));
        copy_tree(&original, &way_back.join(dir));
    }
    assert!(theirs::Subject::open(&settings(&way_back)).unwrap().contents() == expected);
    assert!(home.join("raft/snapshots/own").exists() && !home.join("raft/converting").exists());
    fs::remove_dir_all(home.join("raft/raft-engine-original")).unwrap();
    assert_raft_engine_fails(home);
    assert!(ours::Subject::open(&settings(home)).unwrap().contents() == expected);
}

#[test]
fn raft_engine_also_fails_on_a_directory_that_it_never_used() {
    let home = temp_dir();
    drop(Engine::open(config(home.path())).unwrap());
    assert_raft_engine_fails(home.path());
}

/// After an interruption, raft-engine must fail or have all data. What it then writes must survive
/// the next conversion. Returns whether it has failed.
fn check_interrupted(home: &Path, expected: &Contents) -> bool {
    // Some applications open a store only if they find such a file.
    assert!(files(&home.join("raft")).keys().any(|name| name.ends_with(".raftlog")));
    let mut expected = expected.clone();
    let old = theirs::Subject::open(&settings(home));
    let has_failed = old.is_err();
    if let Ok(old) = old {
        assert!(old.contents() == expected);
        old.write(&[(9, Op::Put(b"later".to_vec(), Vec::new()))], 0, true);
        expected = old.contents();
    }
    assert!(ours::Subject::open(&settings(home)).unwrap().contents() == expected);
    assert_raft_engine_fails(home);
    has_failed
}

#[test]
fn a_conversion_can_be_repeated_after_a_kill_or_a_full_disk_at_any_step() {
    let root = temp_dir();
    let [source, home, killed] = ["source", "home", "killed"].map(|name| root.path().join(name));
    let expected = write_source(&source);
    let mut outcomes = Vec::new();
    for failing in 0.. {
        copy_tree(&source, &home);
        let mut numbers = 0..;
        let mut step = || {
            if numbers.next() < Some(failing) {
                return Ok(());
            }
            copy_tree(&home, &killed);
            Err(io::ErrorKind::StorageFull.into())
        };
        let config = config(&home);
        if convert::in_place_stepwise(&config, &config.to_options(), &mut step).is_ok() {
            break;
        }
        outcomes.push(check_interrupted(&killed, &expected));
        check_interrupted(&home, &expected);
        [&home, &killed].into_iter().for_each(|dir| fs::remove_dir_all(dir).unwrap());
    }
    assert!(outcomes.len() > 15 && outcomes.is_sorted(), "{outcomes:?}");
    assert_eq!((outcomes.first(), outcomes.last()), (Some(&false), Some(&true)));
}

#[test]
fn a_kill_during_the_commit_is_harmless_if_all_files_are_in_the_spill_dir() {
    let home = temp_dir();
    let home = home.path();
    let expected = write_source(home);
    let [dir, spill] = ["raft", "spill"].map(|name| home.join(name));
    for name in files(&dir).keys() {
        fs::rename(dir.join(name), spill.join(name)).unwrap();
    }
    let config = config(home);
    let mut step = || fs::metadata(dir.join("LOCK")).map(drop);
    convert::in_place_stepwise(&config, &config.to_options(), &mut step).unwrap_err();
    assert!(ours::Subject::open(&settings(home)).unwrap().contents() == expected);
}

#[test]
fn a_running_or_damaged_source_and_a_mixed_directory_are_refused_unchanged() {
    let home = temp_dir();
    let home = home.path();
    let dir = home.join("raft");
    let refusal = || {
        let before = files(&dir);
        let error = Engine::open(config(home)).unwrap_err();
        assert!(files(&dir) == before && !dir.join("converting").exists(), "{error}");
        error
    };
    write_source(home);
    let running = theirs::Subject::open(&settings(home)).unwrap();
    let error = refusal().to_string();
    assert!(error.contains("is in use") && error.contains("Failed to lock file"), "{error}");
    drop(running);
    let (name, intact) =
        files(&dir).into_iter().rfind(|(name, _)| name.ends_with(".raftlog")).unwrap();
    let mut damaged = intact.clone();
    damaged[1000] ^= 1;
    fs::write(dir.join(&name), damaged).unwrap();
    assert!(matches!(refusal(), Error::Corruption(_)));
    fs::write(dir.join(&name), &intact).unwrap();
    drop(Engine::open(config(home)).unwrap());
    fs::write(dir.join(&name), &intact).unwrap();
    assert!(refusal().to_string().contains("both hardlog and raft-engine"));
}

#[test]
fn the_program_copies_entries_of_any_type_and_every_key() {
    struct Words;
    impl raft_engine::MessageExt for Words {
        type Entry = StringValue;

        fn index(entry: &StringValue) -> u64 {
            entry.value.len() as u64
        }
    }
    impl hardlog_raft_engine::MessageExt for Words {
        type Entry = StringValue;

        fn index(entry: &StringValue) -> u64 {
            entry.value.len() as u64
        }
    }
    let home = temp_dir();
    let home = home.path();
    let words =
        ["", "a", "to", "log"].map(|word| StringValue { value: word.into(), ..Default::default() });
    let mut batch = raft_engine::LogBatch::default();
    batch.add_entries::<Words>(7, &words).unwrap();
    batch.put(0, b"\x04apply".to_vec(), vec![1]).unwrap();
    crate::fixtures::open(&home.join("from")).write(&mut batch, true).unwrap();
    let key = MasterKey::generate().unwrap();
    fs::write(home.join("key"), key.to_hex()).unwrap();
    let run = |args: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_hardlog-import"));
        let output = command.args(args.split(' ')).current_dir(home).output().unwrap();
        (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
    };
    let copied = (0, "2 regions, 4 entries and 1 keys copied and verified\n".to_owned());
    assert_eq!(run("--regions from to --key-file key --no-spill-dir --move"), copied);
    assert_eq!(run("--in-place from --spill-dir mistyped").0, 1);
    assert_eq!(run("--in-place from --key-file key --no-spill-dir"), copied);
    assert_eq!(
        run("--in-place from --no-spill-dir"),
        (0, "the directory is already converted\n".to_owned())
    );
    let wrong = ["--in-place missing", "--in-place from to", "--regions from new --together"];
    let wrong = wrong.map(|args| format!("{args} --no-spill-dir"));
    assert_eq!(wrong.map(|args| run(&args).0), [1, 2, 2]);
    for dir in ["from", "to"].map(|name| home.join(name)) {
        assert!(raft_engine::Engine::open(crate::fixtures::config(&dir)).is_err());
        assert!(dir.join("hardlog.raftlog").is_file());
        let config = Config { dir: dir.to_string_lossy().into_owned(), ..Config::default() };
        let engine = Engine::open_with_options(config, |it| it.keys([key.clone()])).unwrap();
        let mut found = Vec::new();
        engine.fetch_entries_to::<Words>(7, 0, 4, None, &mut found).unwrap();
        assert_eq!((found, engine.get(0, b"\x04apply")), (words.to_vec(), Some(vec![1])));
    }
}

#[test]
fn prost_reads_and_writes_the_values_of_protobuf() {
    let home = temp_dir();
    let vote = StringValue { value: "node 2".into(), ..Default::default() };
    let engine = Engine::open(config(home.path())).unwrap();
    let mut batch = LogBatch::default();
    batch.put_message(1, vec![1], &vote).unwrap();
    batch.put_value::<ProstCodec, _>(1, vec![2], &vote.value).unwrap();
    engine.write(&mut batch, false).unwrap();
    assert_eq!(engine.get_value::<String, ProstCodec>(1, &[1]).unwrap().unwrap(), vote.value);
    assert_eq!(engine.get_message(1, &[2]).unwrap(), Some(vote));
}

#[test]
#[cfg(target_os = "linux")]
fn a_conversion_reads_at_most_five_times_its_source() {
    let home = temp_dir();
    let engine = theirs::Subject::open(&json!({ "dir": home.path() })).unwrap();
    let mut rng = hardlog::fs::sim::Rng::new(1);
    let region_count: u64 = hardlog_effort::setting("HARDLOG_REGIONS", 1000);
    for number in (0..20 * region_count).step_by(100) {
        let ready = |number| {
            let entry = crate::fixtures::random_entry(&mut rng, number / region_count, 1000, true);
            (number % region_count, Op::Append(vec![entry]))
        };
        engine.write(&(number..number + 100).map(ready).collect::<Vec<_>>(), 0, false);
    }
    drop(engine);
    let len: usize = files(home.path()).values().map(Vec::len).sum();
    // The counters of the shell include those of its finished children.
    let script =
        r#""$0" --in-place . --no-spill-dir >&2 && read -r _ len </proc/$$/io && echo "$len""#;
    let args = ["-c", script, env!("CARGO_BIN_EXE_hardlog-import")];
    let output = Command::new("sh").args(args).current_dir(home.path()).output().unwrap();
    let read_len: usize = String::from_utf8(output.stdout).unwrap().trim().parse().unwrap();
    println!("read {read_len} bytes for a source of {len}");
    assert!((len..5 * len).contains(&read_len));
}

#[test]
fn a_directory_that_is_not_mounted_stops_the_conversion() {
    for name in ["spill", "raft"] {
        let home = temp_dir();
        let home = home.path();
        let expected = write_source(home);
        let [dir, volume] = [name, "volume"].map(|name| home.join(name));
        fs::rename(&dir, &volume).unwrap();
        assert!(Engine::open(config(home)).is_err(), "{name} is missing");
        fs::create_dir_all(&dir).unwrap();
        let error = Engine::open(config(home)).unwrap_err().to_string();
        assert!(error.contains("mount it"), "{error}");
        fs::rename(&volume, &dir).unwrap();
        assert!(ours::Subject::open(&settings(home)).unwrap().contents() == expected);
    }
}

#[test]
fn a_purged_source_without_its_rewrite_queue_is_refused() {
    let home = temp_dir();
    let home = home.path();
    write_source(home);
    for dir in ["raft", "spill"].map(|name| home.join(name)) {
        for name in files(&dir).keys().filter(|name| name.ends_with(".rewrite")) {
            fs::remove_file(dir.join(name)).unwrap();
        }
    }
    let error = Engine::open(config(home)).unwrap_err().to_string();
    assert!(error.contains("no .rewrite file"), "{error}");
}

#[test]
fn processes_that_another_thread_starts_keep_no_lock_of_a_conversion() {
    let root = temp_dir();
    write_source(&root.path().join("source"));
    let convert_all = || {
        for home in (0..10).map(|number| root.path().join(number.to_string())) {
            copy_tree(&root.path().join("source"), &home);
            Engine::open(config(&home)).unwrap();
        }
    };
    std::thread::scope(|scope| {
        let converter = scope.spawn(convert_all);
        while !converter.is_finished() {
            Command::new("true").status().unwrap();
        }
    });
}

#[test]
fn entries_that_were_replaced_in_a_later_file_stay_replaced() {
    let root = temp_dir();
    let [home, copy] = ["home", "copy"].map(|name| root.path().join(name));
    let settings = |dir: &Path| json!({ "dir": dir, "target-file-size": "4KB", "batch-compression-threshold": 0 });
    let engine = theirs::Subject::open(&settings(&home)).unwrap();
    engine.write(&[(1, Op::Append((1..=20).map(|index| entry(index, 1, 500)).collect()))], 0, true);
    engine.write(&[(1, Op::Append(vec![entry(15, 2, 10)])), (1, Op::Compact(16))], 0, true);
    let expected = engine.contents();
    drop(engine);
    copy_tree(&home, &copy);
    // raft-engine's parallel recovery gets this wrong.
    assert_eq!(theirs::Subject::open(&settings(&copy)).unwrap().0.last_index(1), Some(20));
    assert!(ours::Subject::open(&settings(&home)).unwrap().contents() == expected);
}

/// raft-engine panics if another copy of it has registered the same metrics. The other tests
/// register them, so this one converts in a process of its own.
#[test]
fn a_conversion_registers_no_metrics() {
    const HOME: &str = "HARDLOG_CONVERTED_HOME";
    if let Some(home) = std::env::var_os(HOME) {
        Engine::open(config(home.as_ref())).unwrap();
        return assert_eq!(prometheus::gather(), []);
    }
    let home = temp_dir();
    write_source(home.path());
    assert!(!prometheus::gather().is_empty(), "raft-engine uses another registry");
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.arg("a_conversion_registers_no_metrics").env(HOME, home.path());
    let output = child.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(home.path().join("raft/raft-engine-original").exists());
}
