//! A migration publishes a complete, verified directory or nothing.

use hardlog::EntryId;

use super::*;

mod rollback;

fn options() -> Options {
    Options::new().segment_size(1 << 20)
}

fn copied(dir: &Path) -> Migration {
    let mut migration = Migration::begin(dir, options()).unwrap();
    let mut copy = migration.start_log(None).unwrap();
    copy.append(&[Entry::new(1, 1, "copied")]).unwrap();
    copy.finish();
    migration
}

#[test]
fn an_interrupted_migration_is_replaced_but_a_running_or_finished_one_is_not() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("log");
    drop(Log::create(root.path().join("log.migrating"), options()).unwrap());
    let migration = copied(&dir);
    assert!(!dir.exists());
    assert!(matches!(Migration::begin(&dir, options()), Err(MigrationError::Io { .. })));
    migration.finish_move().unwrap();
    assert!(matches!(Migration::begin(&dir, options()), Err(MigrationError::TargetExists(_))));
    assert_eq!(Log::open(&dir, options()).unwrap().0.at(1).unwrap().payload, "copied");
    assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
}

#[test]
fn one_failed_copy_fails_the_whole_migration() {
    let root = tempfile::tempdir().unwrap();
    let mut migration = copied(&root.path().join("log"));
    let gap = [Entry::new(1, 1, "a"), Entry::new(3, 1, "c")];
    let error = migration.start_log(Some(7)).unwrap().append(&gap).unwrap_err();
    assert!(error.to_string().contains("entry 2 is missing"), "{error}");
    assert!(matches!(migration.finish(), Err(MigrationError::Incomplete)));
    assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
}

#[test]
fn no_empty_source_is_published() {
    for finish in [Migration::finish, Migration::finish_move] {
        let root = tempfile::tempdir().unwrap();
        let mut migration = Migration::begin(root.path().join("log"), options()).unwrap();
        migration.start_log(None).unwrap().finish();
        assert!(matches!(finish(migration), Err(MigrationError::EmptySource)));
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
    }
}

#[test]
fn a_copy_votes_only_after_a_move() {
    for is_move in [false, true] {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("log");
        let migration = copied(&dir);
        if is_move { migration.finish_move() } else { migration.finish() }.unwrap();
        let (mut log, _) = Log::open(&dir, Options::new()).unwrap();
        assert_eq!(log.save_vote(100, 3).is_ok(), is_move);
    }
}

#[test]
fn a_copy_that_reads_back_differently_is_not_published() {
    let root = tempfile::tempdir().unwrap();
    let mut migration = copied(&root.path().join("log"));
    let mut batch = hardlog::Batch::new();
    batch.trim_tail(1).append([Entry::new(1, 1, "other")]);
    migration.staged().unwrap().groups.default_log().unwrap().write(&batch).unwrap();
    assert!(matches!(migration.finish(), Err(MigrationError::Mismatch(None))));
    assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
}

#[test]
fn a_migration_reports_what_it_has_copied() {
    let root = tempfile::tempdir().unwrap();
    let mut migration = Migration::begin(root.path().join("log"), options()).unwrap();
    migration.start_log(Some(7)).unwrap().finish();
    assert!(matches!(migration.check_not_empty(), Err(MigrationError::EmptySource)));
    let mut copy = migration.start_log(Some(8)).unwrap();
    copy.log().save_meta(1, Class::Promise, b"vote").unwrap();
    copy.finish();
    migration.check_not_empty().unwrap();
    let mut copy = migration.start_log(None).unwrap();
    copy.append(&[Entry::new(1, 1, "a"), Entry::new(2, 1, "b")]).unwrap();
    copy.finish();
    let copied =
        migration.copied().iter().map(|log| (log.group, log.entries.clone(), log.is_empty));
    let expected = [(Some(7), 1..1, true), (Some(8), 1..1, false), (None, 1..3, false)];
    assert_eq!(copied.collect::<Vec<_>>(), expected);
}

#[cfg(unix)]
#[test]
fn the_log_gets_the_owner_and_mode_of_its_directory() {
    use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};

    for (exists, mode) in [(true, 0o750), (false, 0o700)] {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("log");
        if exists {
            fs::create_dir(&dir).unwrap();
            fs::set_permissions(&dir, fs::Permissions::from_mode(mode)).unwrap();
        }
        let model = if exists { &dir } else { root.path() };
        // Only root can give a directory away.
        let _ = chown(model, Some(61_234), Some(61_234));
        let owner = model.metadata().unwrap().uid();
        copied(&dir).finish_move().unwrap();
        let found = dir.metadata().unwrap();
        assert_eq!((found.uid(), found.mode() & 0o777), (owner, mode));
        for file in fs::read_dir(&dir).unwrap() {
            assert_eq!(file.unwrap().metadata().unwrap().uid(), owner);
        }
    }
}

#[cfg(unix)]
#[test]
fn every_file_of_a_start_gets_the_owner_of_the_log() {
    use std::os::unix::fs::{MetadataExt, chown};

    let root = tempfile::tempdir().unwrap();
    let (dir, old) = (root.path().join("log"), root.path().join("old"));
    fs::create_dir(&old).unwrap();
    fs::write(old.join("entries"), "").unwrap();
    // Only root can give a directory away.
    let _ = chown(&root, Some(61_234), Some(61_234));
    let owner = root.path().metadata().unwrap().uid();
    let files = [origin::ORIGIN_FILE, record::RECORD_FILE].map(|name| dir.join(name));
    let marker = old.join("migrated-to-hardlog");
    // The first start copies, and the others replace what is missing.
    for deleted in [&files[1], &marker, &files[0], &marker] {
        drop(start(&dir, options(), &old, true).unwrap());
        for file in files.iter().chain([&marker]) {
            assert_eq!(file.metadata().unwrap().uid(), owner, "{}", file.display());
        }
        fs::remove_file(deleted).unwrap();
    }
}

/// Root in a container may be able to change owners, but not to ignore permissions.
#[cfg(target_os = "linux")]
#[test]
fn a_migration_keeps_a_directory_that_it_could_not_use_after_a_change_of_owner() {
    use std::os::unix::fs::{PermissionsExt, chown};

    const VOLUME: &str = "HARDLOG_MIGRATED_VOLUME";
    if let Some(volume) = std::env::var_os(VOLUME).map(PathBuf::from) {
        return drop(start(&volume.join("log"), options(), volume.join("old"), true).unwrap());
    }
    let root = tempfile::tempdir().unwrap();
    fs::create_dir(root.path().join("old")).unwrap();
    fs::set_permissions(&root, fs::Permissions::from_mode(0o775)).unwrap();
    if chown(&root, Some(61_234), Some(0)).is_err() {
        return eprintln!("no other user is tested, because that needs root");
    }
    let mut child = std::process::Command::new("setpriv");
    child.args(["--bounding-set", "-all,+chown"]).arg(std::env::current_exe().unwrap());
    let output = child.arg("a_migration_keeps_a_directory").env(VOLUME, root.path()).output();
    assert!(root.path().join("old/migrated-to-hardlog").exists(), "{output:?}");
}

/// Starts as an adapter does, and returns whether that copies the old store, which has one entry if
/// `has_data`.
fn start(
    dir: &Path,
    options: Options,
    old: impl Into<OldLog>,
    has_data: bool,
) -> Result<(Log, bool)> {
    let mut once = MigrateOnce::begin(dir, options, old)?;
    let is_copied = once.migration().is_some_and(|migration| !migration.is_comparison());
    let state =
        StoreState { last: has_data.then_some(EntryId::new(1, 1)), ..StoreState::default() };
    if let Some(migration) = once.migration()
        && migration.note_source(None, Ok(state))?
    {
        let mut copy = migration.start_log(None)?;
        if has_data {
            copy.append(&[Entry::new(1, 1, "copied")])?;
        }
        copy.finish();
    }
    Ok((once.finish()?.0, is_copied))
}

/// Leaves what a start leaves if it is killed just before it marks the old store, which then has
/// another entry than `start` finds.
fn publish_without_marker(dir: &Path) {
    let old = dir.with_file_name("old");
    let mut once = MigrateOnce::begin(dir, options(), &old).unwrap();
    let mut copy = once.migration().unwrap().start_log(None).unwrap();
    copy.append(&[Entry::new(1, 1, "stale")]).unwrap();
    copy.finish();
    once.finish().unwrap();
    let marker = marker::Marker::of(&old.into()).unwrap().unwrap().path;
    fs::rename(&marker, with_suffix(&marker, ".pending")).unwrap();
    fs::remove_file(dir.join(origin::ORIGIN_FILE)).unwrap();
}

#[test]
fn a_start_after_a_kill_at_any_step_migrates_and_a_lost_log_is_never_copied_again() {
    let kills: [fn(&Path); 5] = [
        |_| {},
        |dir| drop(Log::create(dir.with_extension("migrating"), options()).unwrap()),
        publish_without_marker,
        |dir| {
            publish_without_marker(dir);
            fs::rename(dir, staging_of(dir)).unwrap();
        },
        |dir| drop(start(dir, options(), dir.with_file_name("old"), true).unwrap()),
    ];
    for (step, kill) in kills.into_iter().enumerate() {
        for (is_file, creates) in [(false, false), (false, true), (true, false), (true, true)] {
            let root = tempfile::tempdir().unwrap();
            let (dir, old) = (root.path().join("log"), root.path().join("old"));
            let made = if is_file { fs::write(&old, "") } else { fs::create_dir(&old) };
            made.unwrap();
            let start = || start(&dir, options().create_if_missing(creates), &old, true);
            kill(&dir);
            let (mut log, is_copied) = start().unwrap();
            assert_eq!(is_copied, step < 4);
            assert_eq!(log.at(1).unwrap().payload, "copied");
            log.append_commands(2, ["new"]).unwrap();
            log.close().unwrap();
            assert_eq!(start().unwrap().0.last_log_index(), Some(2));

            fs::remove_dir_all(&dir).unwrap();
            for _ in 0..2 {
                assert!(matches!(start(), Err(MigrationError::AlreadyMigrated { .. })));
                // An unmounted disk leaves an empty directory.
                fs::create_dir_all(&dir).unwrap();
            }
        }
    }
}

#[cfg(unix)]
#[test]
fn a_link_is_followed_after_a_kill_has_removed_its_directory() {
    for (link_name, is_published) in [("link", false), ("link", true), ("link/", true)] {
        let root = tempfile::tempdir().unwrap();
        let (dir, old) = (root.path().join("disk/log"), root.path().join("disk/old"));
        fs::create_dir_all(&old).unwrap();
        std::os::unix::fs::symlink("disk/log", root.path().join("link")).unwrap();
        if is_published {
            publish_without_marker(&dir);
            fs::rename(&dir, staging_of(&dir)).unwrap();
        }
        let (log, is_copied) = start(&root.path().join(link_name), options(), &old, true).unwrap();
        assert!(is_copied && log.at(1).unwrap().payload == "copied");
        assert!(dir.is_dir() && root.path().join("link").is_symlink());
    }
}

#[test]
fn a_node_without_old_data_gets_a_log_only_if_its_options_allow_that() {
    for has_old_dir in [false, true] {
        let root = tempfile::tempdir().unwrap();
        let (dir, old) = (root.path().join("log"), root.path().join("old"));
        fs::create_dir(&dir).unwrap();
        if has_old_dir {
            fs::create_dir(&old).unwrap();
        }
        let refused = start(&dir, options(), &old, false).unwrap_err();
        assert_eq!(matches!(refused, MigrationError::EmptySource), has_old_dir, "{refused}");
        let (log, _) = start(&dir, options().create_if_missing(true), &old, false).unwrap();
        assert_eq!(log.last_id(), None);
    }
}

#[test]
fn a_log_inside_the_old_directory_is_no_old_store() {
    let root = tempfile::tempdir().unwrap();
    let (dir, old) = (root.path().join("data/log"), root.path().join("data"));
    drop(start(&dir, options().create_if_missing(true), &old, false).unwrap());
    for _restart in 0..2 {
        let mut once = MigrateOnce::begin(&dir, options(), &old).unwrap();
        let missing = |_| Err(MigrationError::from_source("no such store"));
        let copied = once.migration().map_or(Ok(()), missing);
        once.finish_after(copied, |_, _| false).unwrap();
    }
}

#[test]
fn a_log_beside_an_unmarked_store_opens_only_if_that_is_empty() {
    fn used_copy(dir: &Path, write: fn(&mut Log) -> hardlog::Result<hardlog::Ticket>) {
        publish_without_marker(dir);
        let (mut log, _) = Log::open(dir, options()).unwrap();
        write(&mut log).unwrap();
        log.close().unwrap();
    }
    let origins: [fn(&Path); 5] = [
        |dir| {
            let options = options().create_if_missing(true);
            start(dir, options, dir.with_file_name("wrong path"), false).unwrap();
        },
        |dir| copied(dir).finish_move().unwrap(),
        |dir| used_copy(dir, |log| log.append_commands(1, ["new"])),
        |dir| used_copy(dir, |log| log.save_vote(2, 1)),
        |dir| used_copy(dir, |log| log.save_meta(1, Class::Promise, b"vote")),
    ];
    for create_log in origins {
        let root = tempfile::tempdir().unwrap();
        let (dir, old) = (root.path().join("log"), root.path().join("old"));
        fs::create_dir(&old).unwrap();
        create_log(&dir);
        let id = Log::open(&dir, options()).unwrap().0.log_id();
        for creates in [false, true] {
            let refused = start(&dir, options().create_if_missing(creates), &old, true);
            assert!(matches!(refused, Err(MigrationError::NotMigrated { .. })), "{refused:?}");
        }
        for _ in 0..2 {
            assert_eq!(start(&dir, options(), &old, false).unwrap().0.log_id(), id);
            assert!(old.join("migrated-to-hardlog").exists());
        }
    }
}

/// These are the steps that the warning about an empty start gives.
#[test]
fn an_old_store_that_is_mounted_late_migrates_once_the_empty_log_is_moved_away() {
    for has_mount_point in [false, true] {
        let root = tempfile::tempdir().unwrap();
        let (dir, old) = (root.path().join("log"), root.path().join("old"));
        let options = || options().create_if_missing(true);
        if has_mount_point {
            fs::create_dir(&old).unwrap();
        }
        start(&dir, options(), &old, false).unwrap();
        if has_mount_point {
            fs::rename(&old, root.path().join("hidden")).unwrap();
        }
        fs::create_dir(&old).unwrap();
        fs::rename(&dir, root.path().join("empty")).unwrap();
        let (log, _) = start(&dir, options(), &old, true).unwrap();
        assert_eq!(log.at(1).unwrap().payload, "copied");
    }
}

/// The state machine may share the old store's directory. Its files then look like old data.
#[test]
fn a_log_that_has_replaced_the_store_at_a_path_opens_whatever_is_left_there() {
    for is_migrated in [false, true] {
        let root = tempfile::tempdir().unwrap();
        let (before, after) = (root.path().join("before"), root.path().join("after"));
        fs::create_dir_all(if is_migrated { before.join("old") } else { before.clone() }).unwrap();
        let options = || options().create_if_missing(true);
        let id =
            start(&before.join("log"), options(), before.join("old"), true).unwrap().0.log_id();

        // The node's files move, and the old log is deleted together with its marker.
        fs::rename(&before, &after).unwrap();
        let (dir, old) = (after.join("log"), after.join("old"));
        if is_migrated {
            fs::remove_dir_all(&old).unwrap();
        }
        fs::create_dir(&old).unwrap();
        let once = MigrateOnce::begin(&dir, options(), &old).unwrap();
        once.finish_after(Err(MigrationError::from_source("the table does not exist")), |_, _| {
            false
        })
        .unwrap();
        for _ in 0..2 {
            assert_eq!(start(&dir, options(), &old, is_migrated).unwrap().0.log_id(), id);
            assert!(old.join("migrated-to-hardlog").exists());
        }
        let refused = start(&dir, options(), OldLog::named(&old, "other"), true);
        assert!(matches!(refused, Err(MigrationError::NotMigrated { .. })), "{refused:?}");
    }
}

#[test]
fn each_named_log_of_one_store_is_migrated_once() {
    for is_file in [false, true] {
        let root = tempfile::tempdir().unwrap();
        let old = root.path().join("old");
        let made = if is_file { fs::write(&old, "") } else { fs::create_dir(&old) };
        made.unwrap();
        for name in ["data", "cache"] {
            let start =
                |dir| start(&root.path().join(dir), options(), OldLog::named(&old, name), true);
            assert!(start(name).unwrap().1);
            assert!(!start(name).unwrap().1);
            assert!(matches!(start("wrong path"), Err(MigrationError::AlreadyMigrated { .. })));
        }
    }
}

#[test]
fn a_start_that_copies_a_group_changes_nothing() {
    let root = tempfile::tempdir().unwrap();
    let mut once = MigrateOnce::begin(&root.path().join("log"), options(), root.path()).unwrap();
    let mut copy = once.migration().unwrap().start_log(Some(7)).unwrap();
    copy.append(&[Entry::new(1, 1, "copied")]).unwrap();
    copy.finish();
    assert!(matches!(once.finish(), Err(MigrationError::NotSingleLog)));
    assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
}
