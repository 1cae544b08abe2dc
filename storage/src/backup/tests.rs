//! Backups of logs that do not change while they are copied.

#[cfg(feature = "encryption")]
mod encrypted;
mod online;

use std::{io::Write, sync::Arc};

use super::*;
use crate::{
    Entry, EntryId, Groups, HardState, Log, Options,
    fs::{disk::DiskFs, sim::SimFs},
    inspect::{LiveEntries, Role},
    layout::snapshot_name,
};

fn options() -> Options {
    Options::new().segment_size(32 << 10).background(false)
}

fn written(fs: &SimFs) -> Log {
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    log.save_hard_state(HardState { term: 1, vote: Some(1), commit: 0 }).unwrap();
    for at in 1..200 {
        log.append(&[Entry::new(at, 1, format!("{at:0>500}"))]).unwrap();
    }
    let mut snapshot = log.snapshots().begin(EntryId::new(20, 1), b"m").unwrap();
    snapshot.write_all(&[7; 9000]).unwrap();
    let mark = snapshot.commit().unwrap();
    log.mark_snapshot(mark).unwrap();
    log.trim_prefix(21).unwrap();
    log.sync().unwrap();
    log
}

fn clean(fs: &SimFs) -> VerifyReport {
    let report = verify(fs, VerifyOptions::new(), &mut |_| {}).unwrap();
    assert_eq!(report.outcome(), Outcome::Clean, "{:?}", report.findings);
    report
}

#[test]
fn a_backup_of_a_closed_log_is_byte_identical() {
    let (from, to) = (SimFs::new(1), SimFs::new(2));
    written(&from).close().unwrap();
    let mut calls = 0;
    let copied = backup(&from, &to, &mut |_| calls += 1).unwrap();
    assert_eq!(copied.files.len(), calls);
    assert_eq!(copied.files.last().unwrap().name, BACKUP_MARKER);
    for file in &copied.files {
        let mark = (file.name == BACKUP_MARKER).then(|| BACKUP_MARKER_TEXT.to_vec());
        let bytes = mark.or_else(|| from.read_file(file.dir, &file.name)).unwrap();
        assert_eq!(to.read_file(file.dir, &file.name).unwrap(), bytes, "{}", file.name);
        assert_eq!((bytes.len() as u64, crc32fast::hash(&bytes)), (file.len, file.crc));
    }
    assert_eq!(clean(&to).summary.window, Some((21, 200)));
    assert!(matches!(backup(&from, &to, &mut |_| {}), Err(Error::Exists { .. })));
}

/// Recycled segments still hold trimmed payloads after the end of their valid data.
#[test]
fn a_backup_omits_stale_bytes_of_recycled_segments_and_preserves_an_unproven_tail() {
    let from = SimFs::new(1);
    let options = options().reuse_files(2);
    let mut log = Log::create_on(Arc::new(from.clone()), options).unwrap();
    let append_entries = |log: &mut Log, text: &str, count: u64| {
        for _ in 0..count {
            let next = log.next_log_index();
            log.append(&[Entry::new(next, 1, format!("{text:0>500}"))]).unwrap();
        }
    };
    append_entries(&mut log, "TRIMMED", 150);
    log.rotate_now().unwrap();
    append_entries(&mut log, "kept", 1);
    log.trim_prefix(151).unwrap();
    log.reclaim().unwrap();
    log.rotate_now().unwrap();
    log.rotate_now().unwrap();
    append_entries(&mut log, "kept", 10);
    log.rotate_now().unwrap();
    append_entries(&mut log, "kept", 10);
    log.close().unwrap();
    let holds = |fs: &SimFs| {
        let names = fs.names(Dir::Root).into_iter().filter(|name| name.ends_with(".wal"));
        let old = |name: &String| {
            let bytes = fs.read_file(Dir::Root, name).unwrap();
            bytes.windows(7).any(|window| window == b"TRIMMED")
        };
        names.filter(old).count()
    };
    assert_eq!(holds(&from), 2, "a sealed one and the newest");
    let to = SimFs::new(2);
    backup(&from, &to, &mut |_| {}).unwrap();
    assert_eq!((holds(&to), clean(&to).summary.window), (0, Some((151, 172))));

    // Without its end mark the tail is unproven, and it must be unproven in the copy too.
    let newest = clean(&from).segments.into_iter().find(|s| s.role == Role::Active);
    let (name, end) = newest.map(|s| (segment_name(s.id), s.end)).unwrap();
    from.zero(Dir::Root, &name, end + 40..end + 64);
    let to = SimFs::new(3);
    backup(&from, &to, &mut |_| {}).unwrap();
    let report = verify(&to, VerifyOptions::new(), &mut |_| {}).unwrap();
    assert!(report.findings.iter().any(|finding| finding.code == Code::W101));
}

#[test]
fn a_backup_of_an_open_log_opens_with_all_entries() {
    let (from, to) = (SimFs::new(3), SimFs::new(4));
    let mut log = written(&from);
    for at in 200..230 {
        log.append(&[Entry::new(at, 1, "more")]).unwrap();
    }
    backup(&from, &to, &mut |_| {}).unwrap();
    let span = LiveEntries::new(&to).unwrap().span();
    assert_eq!(span, Some((21, 229)));
    let report = verify(&to, VerifyOptions::new(), &mut |_| {}).unwrap();
    // Segments that the trim has not yet deleted are obsolete in the copy as well.
    assert!(report.outcome().code() <= 1, "{:?}", report.findings);
    drop(log);
    let (log, report) = Log::open_on(Arc::new(to), options()).unwrap();
    assert_eq!((log.first_log_index(), log.next_log_index()), (21, 230), "{report}");
}

/// A batch that ends just before a page boundary has its marker a whole page later.
#[test]
fn a_backup_of_an_open_log_never_looks_truncated() {
    let mut distances = Vec::new();
    for len in (3880..3960).step_by(8) {
        let (from, to) = (SimFs::new(1), SimFs::new(2));
        let options = options().segment_size(256 << 10);
        let mut log = Log::create_on(Arc::new(from.clone()), options.clone()).unwrap();
        log.append(&[Entry::new(1, 1, vec![7; 100_000])]).unwrap();
        log.sync().unwrap();
        let end = || clean(&from).segments[0].end;
        let len = len + usize::try_from(end().next_multiple_of(4096) - end()).unwrap();
        let mut batch = crate::Batch::new();
        batch.save_hard_state(HardState { term: 2, vote: Some(1), commit: 0 });
        batch.append([Entry::new(2, 1, vec![7; len])]);
        log.write(&batch).unwrap();
        log.sync().unwrap();
        // The backup runs between the batch and its marker.
        let marker = (end() - 1) / 4096 * 4096;
        from.zero(Dir::Root, &segment_name(1), marker..marker + 4096);
        let copied = backup(&from, &to, &mut |_| {}).unwrap();
        distances.push(4096 - copied.report.segments[0].end % 4096);
        let report = verify(&to, VerifyOptions::new(), &mut |_| {}).unwrap();
        assert!(!report.vote_maybe_lost(), "{report}");
        let (log, _) = Log::open_on(Arc::new(to), options).unwrap();
        assert_eq!((log.last_log_index(), log.hard_state().term), (Some(2), 2));
    }
    assert!(distances.contains(&8) && distances.contains(&40), "{distances:?}");
}

#[test]
fn a_backup_interrupted_by_a_power_cut_returns_an_error() {
    let from = SimFs::new(5);
    written(&from).close().unwrap();
    let complete = SimFs::new(6);
    backup(&from, &complete, &mut |_| {}).unwrap();
    for cut in (0..complete.ops()).step_by(7) {
        let to = SimFs::new(6);
        to.cut_at(cut);
        assert!(backup(&from, &to, &mut |_| {}).is_err(), "cut at {cut}");
    }
}

/// First the source keeps its snapshots on another file system, then the target does.
#[test]
fn snapshots_on_another_file_system_are_backed_up() {
    let (from, to, back) = (SimFs::new(7), SimFs::new(8), SimFs::new(9));
    from.mount(Dir::Snapshots, None);
    written(&from).close().unwrap();
    assert_eq!(from.names(Dir::Snapshots).len(), 1);
    backup(&from, &to, &mut |_| {}).unwrap();
    back.mount(Dir::Snapshots, None);
    backup(&to, &back, &mut |_| {}).unwrap();
    for copy in [to, back] {
        let name = snapshot_name(20, 1);
        let read = |fs: &SimFs| fs.read_file(Dir::Snapshots, &name).unwrap();
        assert!(read(&copy) == read(&from));
        assert_eq!(clean(&copy).summary.window, Some((21, 200)));
        let (log, _) = Log::open_on(Arc::new(copy), options()).unwrap();
        log.snapshots().verify(EntryId::new(20, 1)).unwrap();
    }
}

#[test]
fn a_target_inside_the_log_is_refused_and_not_created() {
    let home = tempfile::tempdir().unwrap();
    let log = home.path().join("log");
    Log::create(&log, options()).unwrap().close().unwrap();
    let backup_to = |place: &str| {
        backup(&DiskFs::new(&log), &DiskFs::new(home.path().join(place)), &mut |_| {})
    };
    let refused = backup_to("log/kept").expect_err("a place in the log").to_string();
    assert!(refused.contains("log/kept: the target is inside the log"), "{refused}");
    assert!(!log.join("kept").exists());
    for sibling in ["log.kept", "log/../kept"] {
        backup_to(sibling).unwrap();
    }
}

#[test]
fn an_incremental_backup_holds_all_groups_and_links_unchanged_files() {
    let from = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(from.clone()), options()).unwrap();
    let mut logs = groups.add_all([5, 6]).unwrap();
    let mut append_entries = |count: u64| {
        for _ in 0..count {
            for log in &mut logs {
                let next = log.next_log_index();
                log.append(&[Entry::new(next, 1, format!("{next:0>500}"))]).unwrap();
            }
        }
        logs[0].sync().unwrap();
        let mut snapshot = logs[1].snapshots().begin(EntryId::new(count, 1), b"m").unwrap();
        snapshot.write_all(&[7; 900]).unwrap();
        let mark = snapshot.commit().unwrap();
        logs[1].mark_snapshot(mark).unwrap();
        logs[1].next_log_index()
    };
    append_entries(100);
    let first = SimFs::new(2);
    let copied = backup(&from, &first, &mut |_| {}).unwrap();
    let next = append_entries(101);
    let second = SimFs::new(3);
    let link = |dir: Dir, name: &str| {
        let bytes = first.read_file(dir, name).ok_or(io::ErrorKind::NotFound)?;
        second.write_file(dir, name, &bytes);
        Ok(())
    };
    let earlier = BaseBackup { fs: &first, files: &copied.files, link: &link };
    let again = backup_since(&from, &second, Some(earlier), &mut |_| {}).unwrap();
    assert!(again.shared > 2 && again.shared < again.files.len(), "{again:?}");
    clean(&second);
    let (copy, _) = Groups::open_on(Arc::new(second), options()).unwrap();
    for key in [5, 6] {
        assert_eq!(copy.get(key).expect("the group exists").next_log_index(), next);
    }
    let log = copy.get(6).expect("the group exists");
    log.snapshots().verify(EntryId::new(101, 1)).unwrap();
}

/// Returns the file system calls of a full and of an incremental backup of `count` groups.
fn calls_of_backups(count: u64) -> [u64; 2] {
    let [from, full, incremental] = [1, 2, 3].map(SimFs::new);
    let options = Options::new().segment_size(1 << 20).background(false);
    let groups = Groups::create_on(Arc::new(from.clone()), options).expect("create the store");
    for mut log in groups.add_all(0..count).expect("add the groups") {
        log.append(&[Entry::new(1, 1, "entry")]).expect("append");
        let snapshot = log.snapshots().begin(EntryId::new(1, 1), b"").expect("begin a snapshot");
        log.mark_snapshot(snapshot.commit().expect("commit it")).expect("mark it");
    }
    groups.get(0).expect("get a group").sync().expect("sync");
    let calls = || from.calls() + full.calls() + incremental.calls();
    let at_start = calls();
    let files = backup(&from, &full, &mut |_| {}).expect("full backup").files;
    let after_full = calls();
    let link = |dir, name: &str| {
        incremental.write_file(dir, name, &full.read_file(dir, name).expect("the file exists"));
        Ok(())
    };
    let earlier = Some(BaseBackup { fs: &full, files: &files, link: &link });
    let second = backup_since(&from, &incremental, earlier, &mut |_| {}).expect("second backup");
    assert!(second.shared as u64 >= count, "all snapshots are linked");
    [after_full - at_start, calls() - after_full]
}

#[test]
fn the_calls_of_a_backup_are_linear_in_the_number_of_groups() {
    for (few, many) in calls_of_backups(20).into_iter().zip(calls_of_backups(160)) {
        assert!(many <= 8 * few, "{few} calls for 20 groups, {many} for 160");
    }
}

#[test]
fn a_backup_of_an_open_log_keeps_the_evidence_that_its_newest_segment_is_lost() {
    let fs = SimFs::new(1);
    let mut log = written(&fs);
    log.rotate_now().unwrap();
    log.save_vote(2, 2).unwrap();
    fs.remove_file(Dir::Root, &segment_name(log.wal().writer().stream.active().id()));
    let to = SimFs::new(2);
    assert_eq!(backup(&fs, &to, &mut |_| {}).unwrap().report.outcome(), Outcome::Damaged);
    let restored = restore(&to, &SimFs::new(3), &mut |_| {}).unwrap();
    assert_eq!(restored.report.outcome(), Outcome::Damaged);
}

#[test]
fn a_backup_of_a_damaged_log_inherits_no_damage_from_the_earlier_backup() {
    let [from, first, second] = [1, 2, 3].map(SimFs::new);
    written(&from).close().unwrap();
    let [old, new] = [2, 3].map(crate::layout::segment_name);
    from.flip_bit(Dir::Root, &old, 20_000, 1);
    let copied = backup(&from, &first, &mut |_| {}).unwrap();
    from.flip_bit(Dir::Root, &old, 20_000, 1);
    from.flip_bit(Dir::Root, &new, 20_000, 1);
    let link = |dir: Dir, name: &str| {
        second.write_file(dir, name, &first.read_file(dir, name).unwrap());
        Ok(())
    };
    let earlier = BaseBackup { fs: &first, files: &copied.files, link: &link };
    let again = backup_since(&from, &second, Some(earlier), &mut |_| {}).unwrap();
    assert_eq!(again.report.outcome(), Outcome::Damaged);
    assert!(second.read_file(Dir::Root, &old) == from.read_file(Dir::Root, &old));
}
