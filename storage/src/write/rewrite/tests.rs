//! Rewriting and deleting segments with many groups, also on a full disk.

use std::sync::Arc;

use super::TRIES;
use crate::{
    entry::Entry,
    error::{Error, Result},
    fs::{Dir, Fs, sim::SimFs},
    layout::segment_name,
    log::{Log, groups::Groups},
    options::Options,
};

fn options() -> Options {
    Options::new().segment_size(64 << 10).background(false)
}

fn two() -> (Arc<SimFs>, Groups, [Log; 2]) {
    let fs = Arc::new(SimFs::new(1));
    let groups = Groups::create_on(Arc::clone(&fs) as Arc<dyn Fs>, options()).expect("creates");
    let logs = groups.add_all([1, 2]).expect("adds").try_into().expect("two");
    (fs, groups, logs)
}

fn append(log: &mut Log, count: usize, len: usize) {
    log.append_commands(1, vec![vec![7; len]; count]).expect("appends");
}

/// Appends and trims until the given number of segments has been created, without reclaiming.
fn pass(log: &mut Log, files: u64) {
    let until = log.incarnation() + files;
    while log.incarnation() < until {
        append(log, 1, 4000);
        log.trim_before(log.next_log_index()).expect("trims");
    }
}

fn segments(fs: &SimFs) -> usize {
    fs.names(Dir::Root).iter().filter(|name| name.ends_with(".wal")).count()
}

#[test]
fn a_segment_whose_entries_were_rewritten_or_dropped_is_not_retained() {
    let (fs, groups, [mut a, mut b]) = two();
    append(&mut a, 5, 10);
    append(&mut b, 40, 1000);
    let old = a.incarnation();
    a.rotate_now().expect("rotates");
    // One rewrite batch takes only a part of the segment's entries.
    assert!(groups.engine.wal().reclaimer().rewrite_readable(old).expect("rewrites") > 0);
    let oldest = |groups: &Groups, at: usize| groups.list()[at].oldest;
    assert_eq!(oldest(&groups, 0), None, "all are in the active segment");
    a.rotate_now().expect("rotates");
    let (reopened, report) = Groups::open_on(Arc::new(fs.kill_image()), options()).expect("opens");
    assert!(report.is_clean() && oldest(&reopened, 0) > Some(old), "{report}");
    // Truncate the entries that were not rewritten.
    let (_, groups, [_, mut b]) = two();
    append(&mut b, 60, 800);
    let old = b.incarnation();
    b.rotate_now().expect("rotates");
    b.truncate_from(60).expect("truncates");
    while oldest(&groups, 1) == Some(old) {
        assert!(
            groups.engine.wal().reclaimer().rewrite_readable(old).expect("rewrites") > 0,
            "no entry is live there"
        );
    }
}

#[test]
fn the_trimmed_part_of_a_rewritten_run_retains_no_segment() {
    let (_, groups, [mut a, _]) = two();
    append(&mut a, 9, 10);
    let rewrite = |a: &mut Log| {
        let old = a.incarnation();
        a.rotate_now().expect("rotates");
        assert!(groups.engine.wal().reclaimer().rewrite_readable(old).expect("rewrites") > 0);
        assert_eq!(groups.list()[0].oldest, None, "all are in the active segment");
    };
    rewrite(&mut a);
    a.trim_before(5).expect("trims");
    rewrite(&mut a);
}

#[test]
fn an_entry_that_stays_unreadable_is_rewritten_without_its_payload() {
    let (fs, groups, [mut late, mut busy]) = two();
    append(&mut late, 1, 99);
    late.append_commands(1, ["bad"]).expect("appends");
    append(&mut late, 1, 99);
    let old = late.incarnation();
    pass(&mut busy, 9);
    busy.sync().expect("syncs");
    let name = segment_name(old);
    let bytes = fs.read_file(Dir::Root, &name).expect("is there");
    let at = bytes.windows(3).position(|bytes| bytes == b"bad").expect("holds it");
    fs.flip_bit(Dir::Root, &name, at as u64, 0);
    groups.engine.wal().read_shared.recent().clear();
    for _ in 1..TRIES {
        busy.reclaim().expect("reclaims");
        assert_eq!(groups.list()[0].oldest, Some(old), "it may be read again");
    }
    busy.reclaim().expect("reclaims");
    assert_eq!(segments(&fs), 2);
    assert!(fs.names(Dir::Quarantine).contains(&name));
    let check = |late: &Log| {
        assert!(late.at(1).is_ok() && late.at(3).is_ok());
        assert!(matches!(late.at(2), Err(Error::Faulty { .. } | Error::Corrupt(_))));
        assert_eq!(late.lacks().len(), 1);
    };
    check(&late);
    late.refill(&Entry::new(2, 1, "bad")).expect("fits");
    assert_eq!(late.at(2).expect("is intact").payload, "bad");
}

#[test]
fn a_hold_defers_the_deletion_of_files() {
    let (fs, groups, [_, mut busy]) = two();
    let hold = groups.hold();
    pass(&mut busy, 5);
    busy.reclaim().expect("reclaims");
    assert!(segments(&fs) >= 7);
    drop(hold);
    busy.trim_before(busy.next_log_index()).expect("trims");
    pass(&mut busy, 1);
    busy.reclaim().expect("reclaims");
    assert_eq!(segments(&fs), 2);
}

#[test]
fn many_groups_can_vote_trim_and_be_removed_after_restarts_on_a_full_disk() {
    let options = || options().segment_size(512 << 10);
    let fs = Arc::new(SimFs::new(1));
    let open = || Groups::open_on(Arc::clone(&fs) as Arc<dyn Fs>, options()).map(|found| found.0);
    let groups = Groups::create_on(Arc::clone(&fs) as Arc<dyn Fs>, options()).expect("creates");
    drop(groups.add_all(0..600).expect("adds"));
    let mut busy = groups.get(7).expect("exists");
    append(&mut busy, 400, 4000);
    fs.set_capacity(Some(fs.used()));
    let fill = |log: &mut Log| -> Result<()> {
        loop {
            log.append_commands(1, [vec![7; 4000]])?;
        }
    };
    assert!(matches!(fill(&mut busy), Err(Error::Full { .. })));
    drop((busy, groups));
    for term in 2..8 {
        let groups = open().expect("opens");
        let mut log = groups.get(term).expect("exists");
        log.save_vote(term, 1).expect("votes");
        log.sync().expect("syncs");
        drop(log);
        groups.remove(100 + term).expect("removes");
        let mut busy = groups.get(7).expect("exists");
        assert!(matches!(fill(&mut busy), Err(Error::Full { .. })));
    }
    let groups = open().expect("opens");
    let mut busy = groups.get(7).expect("exists");
    busy.trim_before(busy.next_log_index()).expect("trims");
    busy.reclaim().expect("reclaims");
    append(&mut busy, 20, 4000);
    busy.sync().expect("syncs");
    assert_eq!(groups.get(3).expect("exists").hard_state().term, 3);
    assert_eq!(groups.list().len(), 594);
}

#[test]
fn no_state_outgrows_its_segment() {
    let (_, groups, _) = two();
    let refused =
        (0..).map(|key| groups.add_all(100 * key + 10..100 * key + 110)).find_map(Result::err);
    assert!(matches!(refused, Some(Error::Options { .. })), "{refused:?}");
    let count = groups.list().len();
    assert!((100..140).contains(&count), "{count}");
    let mut log = groups.get(10).expect("exists");
    let refused =
        (0..16).find_map(|key| log.save_meta(key, crate::Class::Promise, &[1; 4096]).err());
    assert!(matches!(refused, Some(Error::Options { .. })), "{refused:?}");
    log.save_vote(2, 1).expect("votes");
    log.rotate_now().expect("rotates");
}
