//! Real directories: what an open creates, refuses and encrypts.

use std::{fs, path::Path, process::Command, sync::Arc};

use hardlog::{
    Class, Groups, Log, MasterKey, Options,
    internal::{
        Client,
        layout::{RAFT_ENGINE_GUARD, RAFT_ENGINE_MARKER},
    },
};
use hardlog_raft_engine::{
    Config, Engine, Error, ReadableSize, Resolution, env::DefaultFileSystem,
};

use crate::model::{self, Model, append, put};

fn config(dir: &Path) -> Config {
    Config { dir: dir.to_string_lossy().into_owned(), ..model::config() }
}

fn files(dir: &Path) -> Vec<std::path::PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| path.is_file()).collect()
}

#[test]
fn a_directory_has_one_engine_and_is_not_restarted_empty() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("a/raft");
    fs::create_dir(home.path().join("a")).unwrap();
    let engine = Engine::open(config(&dir)).unwrap();
    let second = Engine::open(config(&dir));
    assert!(
        matches!(second, Err(Error::Other(why)) if why.to_string().contains("Failed to lock file"))
    );
    drop(engine);
    // Some applications look for such a file before they open an existing store.
    assert!(files(&dir).iter().any(|file| file.extension().is_some_and(|it| it == "raftlog")));
    files(&dir).iter().for_each(|file| fs::remove_file(file).unwrap());
    let error = Engine::open(config(&dir)).unwrap_err().to_string();
    assert!(error.contains("its log is missing"), "{error}");
    fs::remove_dir(dir.join(RAFT_ENGINE_GUARD)).unwrap();
    assert!(Engine::open(config(&dir)).unwrap().is_empty());
}

type Open = fn(Config) -> Result<(), Error>;

/// Every call that opens a directory.
fn opens() -> [Open; 4] {
    let opens: [Open; 4] = [
        |config| Engine::open(config).map(drop),
        |config| Engine::open_with_options(config, |it| it.create_if_missing(true)).map(drop),
        |config| Engine::open_with_file_system(config, Arc::new(DefaultFileSystem)).map(drop),
        |config| {
            Engine::resolve(config, Options::new().create_if_missing(true), &Resolution::default())
        },
    ];
    // The other two are hidden, and are for tests and for `resolve`.
    assert_eq!(
        include_str!("../../src/engine/open.rs").matches("pub fn ").count(),
        opens.len() + 2
    );
    opens
}

#[test]
fn no_open_starts_empty_in_a_backup() {
    let home = tempfile::tempdir().unwrap();
    let backup = home.path();
    drop(Engine::open(config(&backup.join("log"))).unwrap());
    fs::write(backup.join("manifest.json"), "{}").unwrap();
    let errors = opens().map(|open| open(config(backup)).unwrap_err().to_string());
    let of_log = [
        Log::create(backup, Options::new()).unwrap_err(),
        Groups::open(backup, Options::new().create_if_missing(true)).unwrap_err(),
    ];
    // The last of the opens never creates a log.
    for error in errors.into_iter().take(3).chain(of_log.map(|it| it.to_string())) {
        assert!(error.contains("wal-tool restore"), "{error}");
    }
    assert_eq!(fs::read_dir(backup).unwrap().count(), 2);
}

#[test]
fn no_open_or_resolution_changes_the_groups_of_another_client() {
    for client in [Client::Openraft, Client::RaftRs, Client::Node] {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path();
        let groups = Groups::create(dir, Options::new()).unwrap();
        // One mark also protects the groups that its client has not opened yet.
        groups.add(7).unwrap().save_vote(1, 1).unwrap();
        let mark = client.mark(false);
        groups.add(8).unwrap().save_meta(Client::SLOT, Class::Ordered, &mark).unwrap();
        groups.close().unwrap();
        let discard: Open = |config| {
            let resolution = Resolution { discard: vec![7, 8], accepts_loss: true };
            Engine::resolve(config, Options::new(), &resolution)
        };
        for open in opens().into_iter().chain([discard]) {
            let error = open(config(dir)).unwrap_err().to_string();
            let name = str::from_utf8(&mark[1..]).unwrap();
            assert!(error.contains(&format!("a log of {name},")), "{error}");
        }
        assert_eq!(Groups::open(dir, Options::new()).unwrap().0.list().len(), 2);
        assert!(!dir.join(RAFT_ENGINE_MARKER).exists() && !dir.join(RAFT_ENGINE_GUARD).exists());
    }
}

#[test]
fn no_open_creates_the_parent_of_a_directory() {
    for (open, is_spill) in opens().into_iter().flat_map(|open| [(open, false), (open, true)]) {
        let home = tempfile::tempdir().unwrap();
        let [present, missing] = ["raft", "volume/raft"].map(|it| config(&home.path().join(it)));
        let config = match is_spill {
            true => Config { spill_dir: Some(missing.dir), ..present.clone() },
            false => missing,
        };
        assert!(open(config.clone()).is_err());
        // An existing log does not need its `spill-dir`.
        drop(Engine::open(present).unwrap());
        assert_eq!(open(config).is_ok(), is_spill);
        assert!(!home.path().join("volume").exists());
    }
}

#[test]
#[cfg(unix)]
fn each_suggested_command_names_the_directory_and_the_key_when_it_is_pasted() {
    let home = tempfile::tempdir().unwrap();
    let [dir, key] = ["it's $(touch made)\n1", "a key"].map(|name| home.path().join(name));
    fs::write(&key, "07".repeat(32)).unwrap();
    fs::set_permissions(&key, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    let keys = |options: Options| options.keys([MasterKey::from_file(&key).unwrap()]);
    let engine = Engine::open_with_options(config(&dir), keys).unwrap();
    Model::default().write(&engine, &[(7, put("vote", 1, 900))]);
    drop(engine);
    fs::write(dir.join("tmp/backup-copy"), "").unwrap();
    fs::remove_file(dir.join(RAFT_ENGINE_MARKER)).unwrap();
    let error = Engine::open_with_options(config(&dir), keys).unwrap_err().to_string();
    assert_eq!(error.matches("--key-file KEY-FILE").count(), 2, "{error}");
    let program = env!("CARGO_BIN_EXE_hardlog-resolve");
    let output = Command::new(program).arg(&dir).arg("--key-file").arg(&key).output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    let paste = |command: &str| {
        let script = format!("hardlog-resolve() {{ \"$0\" \"$@\"; }}; {command}");
        let mut shell = Command::new("bash");
        let output = shell.args(["-c", &script, program]).current_dir(&home).output().unwrap();
        assert!(output.status.success(), "{command}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let outputs: Vec<_> = error.split('`').skip(1).step_by(2).map(paste).collect();
    assert!(outputs[0].contains("region 7 is kept: it has lost synced writes"), "{outputs:?}");
    assert!(outputs[0].contains("may lack whole regions"), "{outputs:?}");
    assert!(!home.path().join("made").exists() && dir.join(RAFT_ENGINE_MARKER).is_file());
}

/// A path can enter a command only through `Suggestion`.
#[test]
fn no_message_builds_a_command_by_itself() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut paths = vec![root.join("src"), root.join("../import/src")];
    while let Some(path) = paths.pop() {
        if let Ok(entries) = fs::read_dir(&path) {
            paths.extend(entries.map(|entry| entry.unwrap().path()));
            continue;
        }
        let text = fs::read_to_string(&path).unwrap_or_default();
        for start in ["hardlog-resolve ", "hardlog-import ", "wal-tool "] {
            for (at, _) in text.match_indices(start) {
                let command = text[at..].split(['`', '"']).next().unwrap();
                assert!(!command.contains('{'), "{}: {command}", path.display());
            }
        }
    }
}

#[test]
fn the_compression_threshold_applies_at_each_open() {
    let home = tempfile::tempdir().unwrap();
    let mut expected = Model::default();
    for (index, threshold) in [(1u8, 0), (2, 8192), (3, 0)] {
        let batch_compression_threshold = ReadableSize(threshold);
        let engine = Engine::open(Config { batch_compression_threshold, ..config(home.path()) });
        let engine = engine.unwrap();
        expected.write(&engine, &[(1, append(index.into()..u64::from(index) + 1, 9000))]);
        assert!(Model::read(&engine) == expected);
        drop(engine);
        let is_plain = |file| fs::read(file).unwrap().windows(9000).any(|it| it == [index; 9000]);
        assert_eq!(files(home.path()).into_iter().any(is_plain), threshold == 0);
    }
}

#[test]
fn the_first_write_creates_no_file() {
    // Some applications' tests delete their temporary directory right after the open.
    let home = tempfile::tempdir().unwrap();
    let engine = Engine::open_with_options(config(home.path()), |it| it.background(false)).unwrap();
    let before = files(home.path());
    Model::default().write(&engine, &[(1, put("vote", 1, 20))]);
    assert_eq!(files(home.path()), before);
}

#[test]
#[cfg(not(feature = "convert"))]
fn the_files_of_raft_engine_are_refused_with_the_command_that_converts_them() {
    let home = tempfile::tempdir().unwrap();
    let spill = home.path().join("spill");
    fs::create_dir(&spill).unwrap();
    fs::write(spill.join("0000000000000004.raftlog"), "data").unwrap();
    let with_spill = Config { spill_dir: Some(config(&spill).dir), ..config(home.path()) };
    for config in [config(&spill), with_spill] {
        let error = Engine::open(config.clone()).unwrap_err().to_string();
        assert!(error.contains(&format!("hardlog-import --in-place {}", config.dir)), "{error}");
        assert_eq!(error.contains("--spill-dir"), config.spill_dir.is_some(), "{error}");
    }
    assert_eq!((files(home.path()).len(), files(&spill).len()), (0, 1));
}

#[test]
fn the_logs_of_other_applications_are_refused_and_kept() {
    let home = tempfile::tempdir().unwrap();
    let [single, many] = ["single", "many"].map(|name| home.path().join(name));
    Log::create(&single, Options::new()).unwrap().append_commands(1, ["x"]).unwrap();
    Groups::create(&many, Options::new()).unwrap().add(7).unwrap().save_vote(1, 1).unwrap();
    for dir in [&single, &many] {
        assert!(matches!(Engine::open(config(dir)), Err(Error::Corruption(_))));
    }
    let resolve = |args: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_hardlog-resolve"));
        command.arg(&many).args(args).output().unwrap().status.code().unwrap()
    };
    assert_eq!(
        [&["--discard"][..], &["--discard", "8"], &["--accept-loss"]].map(resolve),
        [2, 1, 1]
    );
    assert_eq!(Groups::open(&many, Options::new()).unwrap().0.list().len(), 1);
    assert_eq!(resolve(&["--discard", "7,8"]), 0);
    assert!(Engine::open(config(&many)).unwrap().is_empty());
}

#[test]
fn an_encrypted_log_stores_no_key_or_value_in_clear() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    let open = || Engine::open_with_options(config(dir), |it| it.keys([MasterKey::new([7; 32])]));
    let mut expected = Model::default();
    let ops =
        [(1, put("canary", b'v', 20)), (2, put("canary", b'v', 900)), (2, append(118..119, 20))];
    expected.write(&open().unwrap(), &ops);
    for bytes in files(dir).iter().map(|file| fs::read(file).unwrap()) {
        assert!(!bytes.windows(6).any(|part| part == b"canary" || part == b"vvvvvv"));
    }
    assert!(matches!(Engine::open(config(dir)), Err(Error::Other(_))));
    assert!(Model::read(&open().unwrap()) == expected);
}

#[test]
fn the_command_in_the_error_of_a_restored_directory_keeps_no_old_vote() {
    let cases: [(&[&str], &[u64]); 4] = [
        (&[], &[]),
        (&["--discard", "7"], &[]),
        (&["--discard", "7,8"], &[]),
        (&["--discard", "7", "--accept-loss"], &[8]),
    ];
    for (args, kept) in cases {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path();
        let ops = [(7, put("vote", 1, 900)), (8, put("vote", 1, 20))];
        Model::default().write(&Engine::open(config(dir)).unwrap(), &ops);
        // This file marks a restored directory.
        fs::write(dir.join("tmp/backup-copy"), "").unwrap();
        let resolve = |args: &[&str]| {
            let mut command = Command::new(env!("CARGO_BIN_EXE_hardlog-resolve"));
            String::from_utf8(command.arg(dir).args(args).output().unwrap().stderr).unwrap()
        };
        let error = resolve(args);
        assert_eq!(error.is_empty(), !kept.is_empty(), "{error}");
        if let Some((_, advice)) = error.rsplit_once(dir.to_str().unwrap()) {
            assert!(error.contains("join its peers as a new member"), "{error}");
            let advice: Vec<_> = advice.split('`').next().unwrap().split_whitespace().collect();
            assert_eq!(resolve(&advice), "", "{error}");
        }
        assert_eq!(Engine::open(config(dir)).unwrap().raft_groups(), kept, "{args:?}");
    }
}
