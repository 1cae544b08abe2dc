//! The way back to raft-engine: interrupted at every step, refused, repeated, and by the program.

use std::{
    fs, io,
    os::unix::fs::{MetadataExt, chown, symlink},
    path::Path,
};

use hardlog::{MasterKey, inspect};
use hardlog_effort::files::{flip, offset_of};
use hardlog_import::{ImportOptions, revert, revert_stepwise};
use hardlog_raft_engine::{Engine, convert};

use crate::{
    conversion::{config, files, settings, write_source},
    fixtures::{entry, run_program},
    power::History,
    subject::{Contents, Op, copy_tree, ours, temp_dir, theirs},
};

pub(crate) fn options(home: &Path) -> ImportOptions {
    let mut options = ImportOptions::new(None);
    options.spill_dir = Some(home.join("spill"));
    options.target_file_size = Some(32 << 10);
    options
}

/// Converts, and then changes the data, so that the originals are stale.
pub(crate) fn switch(home: &Path) -> Contents {
    write_source(home);
    let engine = ours::Subject::open(&settings(home)).unwrap();
    let ops = [
        (0, Op::Put(b"__large".to_vec(), vec![8; 70_000])),
        (0, Op::Delete(b"large".to_vec())),
        (2, Op::Append(vec![entry(90, 2, 10)])),
        (2, Op::Compact(85)),
    ];
    engine.write(&ops, 0, true);
    engine.contents()
}

/// Reverts, and checks that only raft-engine's files and the application's are left.
fn check_revert(home: &Path, expected: &Contents) {
    revert(&home.join("raft"), &options(home)).unwrap();
    assert!(theirs::Subject::read_directory(&settings(home)) == *expected);
    assert!(home.join("raft/snapshots/own").exists());
    for entry in ["raft", "raft/tmp"].iter().flat_map(|dir| fs::read_dir(home.join(dir)).unwrap()) {
        let name = entry.unwrap().file_name().into_string().unwrap();
        let is_known = ["LOCK", "tmp", "snapshots", "quarantine"].contains(&&*name);
        assert!(is_known || name.starts_with('0') && name.contains(".r"), "{name} is left");
    }
}

/// raft-engine must fail or have all data, and the adapter must have it. What either writes must
/// survive the next revert. Returns whether raft-engine has started.
fn check_interrupted(home: &Path, expected: &Contents) -> bool {
    let mut expected = expected.clone();
    let vote = |region| [(region, Op::Put(b"vote".to_vec(), Vec::new()))];
    assert!(files(&home.join("raft")).keys().any(|name| name.ends_with(".raftlog")));
    let has_started = theirs::Subject::open(&settings(home)).is_ok();
    if has_started {
        assert!(theirs::Subject::read_directory(&settings(home)) == expected);
        theirs::Subject::open(&settings(home)).unwrap().write(&vote(8), 0, true);
        expected = theirs::Subject::read_directory(&settings(home));
    }
    let new = ours::Subject::open(&settings(home)).unwrap();
    assert!(new.contents() == expected && !home.join("raft/raft-engine-staged").exists());
    new.write(&vote(9), 0, true);
    expected = new.contents();
    drop(new);
    check_revert(home, &expected);
    has_started
}

#[test]
fn a_revert_survives_a_kill_or_a_power_cut_at_any_step() {
    check_every_step(switch);
}

#[test]
fn putting_the_originals_back_survives_a_kill_or_a_power_cut_at_any_step() {
    check_every_step(|home| {
        write_source(home);
        ours::Subject::read_directory(&settings(home))
    });
}

#[test]
fn any_single_change_makes_the_originals_stale() {
    let changes = [
        (2, Op::Append(vec![entry(99, 2, 2000)])),
        (2, Op::Append(vec![entry(100, 1, 1)])),
        (2, Op::Compact(56)),
        (2, Op::Put(vec![1], vec![8; 9])),
        (2, Op::Put(vec![2], Vec::new())),
        (2, Op::Delete(vec![1])),
        (3, Op::Clean),
        (4, Op::Compact(0)),
    ];
    for change in changes {
        let home = temp_dir();
        let home = home.path();
        write_source(home);
        ours::Subject::open(&settings(home)).unwrap().write(&[change], 0, true);
        check_revert(home, &ours::Subject::read_directory(&settings(home)));
    }
}

fn check_every_step(prepare: fn(&Path) -> Contents) {
    let home = temp_dir();
    let home = home.path();
    let expected = prepare(home);
    let history = History::record(home, |step| {
        revert_stepwise(&home.join("raft"), &options(home), step).unwrap().unwrap();
    });
    assert!(history.states.len() > 50);
    for state in &history.states {
        let crashed = temp_dir();
        history.restore(state, crashed.path());
        let has_started = check_interrupted(crashed.path(), &expected);
        assert!(has_started || !history.last_states.contains(state), "{state:#?}");
    }
}

#[test]
fn a_power_cut_while_an_open_undoes_a_revert_is_harmless() {
    let home = temp_dir();
    let home = home.path();
    let expected = switch(home);
    let mut until_commit = || fs::metadata(home.join("raft/hardlog.raftlog")).map(drop);
    revert_stepwise(&home.join("raft"), &options(home), &mut until_commit).unwrap_err();
    let config = config(home);
    let history = History::record(home, |step| {
        convert::in_place_stepwise(&config, &config.to_options(), step).unwrap();
    });
    println!("{} states", history.states.len());
    for state in &history.states {
        let crashed = temp_dir();
        history.restore(state, crashed.path());
        assert!(theirs::Subject::open(&settings(crashed.path())).is_err(), "{state:#?}");
        check_revert(crashed.path(), &expected);
    }
}

#[test]
fn a_revert_excludes_the_node_and_can_be_repeated_after_a_full_disk_at_any_step() {
    let source = temp_dir();
    let expected = switch(source.path());
    for failing in 0.. {
        let home = temp_dir();
        let home = home.path();
        copy_tree(source.path(), home);
        let mut count = 0;
        let mut step = || {
            count += 1;
            if count != failing + 1 {
                return Ok(());
            }
            let error = Engine::open(config(home)).unwrap_err().to_string();
            assert!(error.contains("Failed to lock file"), "{error}");
            Err(io::ErrorKind::StorageFull.into())
        };
        let result = revert_stepwise(&home.join("raft"), &options(home), &mut step);
        // A copy that lacks space is repeated at once, without the originals and the reserve.
        assert!(failing > 0 || result.is_ok(), "{result:?}");
        check_revert(home, &expected);
        if count <= failing {
            break;
        }
    }
}

#[test]
fn a_damaged_running_or_missing_log_is_refused_and_keeps_its_originals() {
    let home = temp_dir();
    let home = home.path();
    let dir = home.join("raft");
    switch(home);
    let originals = files(&dir.join("raft-engine-original"));
    let refusal = |dir: &Path, home| revert(dir, &options(home)).unwrap_err().to_string();
    assert!(refusal(&home.join("mistyped"), home).contains("holds no log"));
    assert!(refusal(&dir, &dir).contains("spill-dir"));
    let running = ours::Subject::open(&settings(home)).unwrap();
    assert!(refusal(&dir, home).contains("stop its node"));
    running.write(&[(5, Op::Append(vec![entry(77, 1, 40)]))], 0, true);
    drop(running);
    for id in inspect::list_files(&hardlog::fs::DiskFs::new(&dir)).unwrap().segments.keys() {
        let path = dir.join(hardlog::internal::layout::segment_name(*id));
        offset_of(&path, &[77; 40]).inspect(|at| flip(&path, *at));
    }
    assert!(refusal(&dir, home).contains("Corruption"));
    let full =
        revert_stepwise(&dir, &options(home), &mut || Err(io::ErrorKind::StorageFull.into()));
    assert!(full.unwrap_err().to_string().contains("Corruption"));
    assert!(files(&dir.join("raft-engine-original")) == originals);
    assert!(theirs::Subject::open(&settings(home)).is_err());
}

#[test]
fn the_originals_of_an_earlier_release_outlast_a_revert_and_the_next_conversion() {
    let home = temp_dir();
    let home = home.path();
    let expected = switch(home);
    for dir in ["raft", "spill"] {
        fs::remove_file(home.join(dir).join("raft-engine-original/verified")).unwrap();
    }
    let kept = |name: &str| ["raft", "spill"].map(|dir| files(&home.join(dir).join(name)));
    let originals = kept("raft-engine-original");
    for _ in 0..2 {
        assert!(revert(&home.join("raft"), &options(home)).unwrap().is_some());
        assert!(ours::Subject::read_directory(&settings(home)) == expected);
        assert!(kept("raft-engine-original-1") == originals);
    }
}

#[test]
fn a_dangling_link_in_place_of_the_originals_is_set_aside() {
    let home = temp_dir();
    let home = home.path();
    let expected = switch(home);
    for dir in ["raft", "spill"].map(|name| home.join(name)) {
        fs::remove_dir_all(dir.join("raft-engine-original")).unwrap();
        symlink("gone", dir.join("raft-engine-original")).unwrap();
        symlink("gone", dir.join("raft-engine-original-1")).unwrap();
    }
    revert(&home.join("raft"), &options(home)).unwrap();
    assert!(home.join("raft/raft-engine-original-2").is_symlink());
    assert!(theirs::Subject::read_directory(&settings(home)) == expected);
}

#[test]
fn the_program_decrypts_only_if_told_to_and_keeps_the_owner() {
    let home = temp_dir();
    let home = home.path();
    let dir = home.join("raft");
    fs::create_dir(&dir).unwrap();
    // This works only as root.
    let _ = chown(&dir, Some(4321), Some(4321));
    let key = MasterKey::generate().unwrap();
    fs::write(home.join("key"), key.to_hex()).unwrap();
    let engine =
        ours::Subject(Engine::open_with_options(config(home), |it| it.keys([key])).unwrap());
    // The first entry has no bytes.
    engine.write(&[(1, Op::Append(vec![Default::default()])), (2, Op::Compact(0))], 0, true);
    let expected = engine.contents();
    drop(engine);
    let run = |flags| run_program(home, &format!("--revert raft --spill-dir spill {flags}"));
    for (code, text) in ["", "--key-file key", "--plaintext"].map(run) {
        assert!(code == 1 && text.contains("both --key-file and --plaintext"), "{text}");
    }
    let (code, text) = run("--key-file key --plaintext");
    assert!(code == 0 && text.contains("2 regions, 1 entries and 0 keys"), "{text}");
    assert_eq!(run(""), (0, "the directory already has raft-engine's format\n".to_owned()));
    assert_eq!(run("other").0, 2);
    for path in files(&dir).keys().map(|name| dir.join(name)).chain([home.join("spill/LOCK")]) {
        let found = fs::metadata(path).unwrap();
        assert_eq!((found.uid(), found.mode() & 0o777), (dir.metadata().unwrap().uid(), 0o600));
    }
    assert!(theirs::Subject::read_directory(&settings(home)) == expected);
}

#[test]
fn an_open_removes_the_files_that_a_failed_start_of_raft_engine_has_prefilled() {
    let home = temp_dir();
    let mut settings = settings(home.path());
    settings["prefill-for-recycle"] = true.into();
    let has_spare = || files(&home.path().join("raft")).keys().any(|it| it.ends_with(".reserved"));
    drop(ours::Subject::open(&settings).unwrap());
    assert!(theirs::Subject::open(&settings).is_err() && has_spare());
    assert!(ours::Subject::open(&settings).is_ok() && !has_spare());
}
