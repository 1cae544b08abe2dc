//! Unreadable sectors in the newest segment and in sealed segments.

use super::*;
use crate::{
    fs::sim::Call,
    repair::{ApplyOptions, apply, plan, retry_reads},
};

/// Makes a sector unreadable: one inside the payload of `index`, or the last of its batch header.
fn lose_sector(fs: &SimFs, index: Index, in_header: bool) -> (String, u64) {
    let (name, at) = place(fs, index);
    let sector = if in_header { (at - 1) / 512 } else { at / 512 + 1 };
    fs.make_unreadable(Dir::Root, &name, sector);
    (name, sector * 512)
}

/// Returns a healthy log whose newest segment also holds entries.
fn grown(seed: u64) -> SimFs {
    let fs = healthy(seed);
    let mut log = open(&fs);
    for index in COUNT + 1..=COUNT + 5 {
        log.append(&[entry(index)]).unwrap();
        log.sync().unwrap();
    }
    log.close().unwrap();
    fs
}

fn has_all(log: &Log) -> bool {
    let entries = log.entries(1..u64::MAX, u64::MAX).map(Result::unwrap);
    entries.eq((1..=COUNT + 5).map(entry)) && log.faulty_entries().is_empty()
}

fn check_grown(log: &Log) {
    assert!(has_all(log));
    assert_eq!(log.maybe_lost(), None);
}

#[test]
fn an_entry_in_an_unreadable_sector_is_fetched() {
    let fs = healthy(1);
    lose_sector(&fs, COUNT - 5, false);
    assert!(open(&fs).at(COUNT - 5).is_err(), "an open reads no sealed file");
    for index in [COUNT + 1, COUNT + 3] {
        let fs = grown(1);
        let (name, offset) = lose_sector(&fs, index, false);
        let before = fs.digest();
        let refused = Log::open_on(Arc::new(fs.clone()), options()).err().unwrap();
        assert!(matches!(refused, Error::Io { .. }), "{refused:?}");
        let message = refused.to_string();
        assert!(
            message.contains(&name) && message.contains(&format!("offset {offset:#x}")),
            "{message}"
        );
        assert_eq!(fs.digest(), before);
        for start in 0..2 {
            let Examined::Open(log, report) = examine(&fs, &SimFs::new(2)) else {
                panic!("the batch header identifies the entry")
            };
            assert_eq!(report.faulty, [entry(index).id], "start {start}: {report}");
            assert_eq!(log.faulty_entries().len(), 1);
        }
        let Examined::Open(mut log, _) = examine(&fs, &SimFs::new(2)) else { panic!("it opened") };
        log.refill(&entry(index)).unwrap();
        log.close().unwrap();
        check_grown(&open(&fs));
    }
}

/// Peers may have replaced the entry, so the node must not acknowledge it based on its id alone.
#[test]
fn an_unreadable_uncommitted_entry_is_reported_as_faulty_on_open() {
    let fs = healthy(1);
    lose_sector(&fs, COUNT - 1, false);
    let Examined::Open(log, report) = examine(&fs, &SimFs::new(2)) else { panic!("it opens") };
    assert_eq!((report.faulty, log.faulty_entries().len()), (vec![entry(COUNT - 1).id], 1));
}

#[test]
fn repair_copies_entries_lost_to_an_unreadable_sector_from_a_replica() {
    let (fs, peer) = (grown(1), grown(7));
    lose_sector(&fs, COUNT + 2, true);
    let repair_options = RepairOptions { replica: Some(&peer), ..RepairOptions::default() };
    assert!(matches!(plan(&fs, &repair_options), Err(RepairError::Log(Error::Io { .. }))));
    let disk = retry_reads(Arc::new(fs.clone()));
    let planned = plan(&*disk, &repair_options).unwrap();
    assert_eq!((planned.hopeless, planned.loss), (None, None));
    let how =
        ApplyOptions { digest: Some(&planned.digest), options: options(), ..Default::default() };
    apply(&disk, &repair_options, &how).unwrap();
    let log = open(&fs);
    assert!(has_all(&log));
    // The sector may have held more than entries, so everything uncommitted is possibly lost.
    assert_eq!(log.maybe_lost(), Some(log.hard_state().commit + 1));
}

#[test]
fn entries_lost_to_an_unreadable_sector_are_repaired_from_a_peer() {
    let peer = open(&grown(7));
    for index in [14, COUNT + 2] {
        let (fs, staging) = (grown(1), SimFs::new(2));
        let (name, _) = lose_sector(&fs, index, true);
        let index_file = name.replace(".wal", ".idx");
        if fs.names(Dir::Root).contains(&index_file) {
            fs.remove_file(Dir::Root, &index_file);
        }
        let damaged_log = heal(&fs, &staging, &peer.reader(), false);
        assert!(!damaged_log.lost_end() && !damaged_log.vote_maybe_lost(), "{index}");
        let (log, _) = damaged_log.repair(&[]).unwrap();
        assert!(has_all(&log));
        // In the newest segment, the lost batch may also have set a slot.
        assert_eq!(log.maybe_lost(), (index > COUNT).then_some(COUNT + 6));
    }
}

#[test]
fn open_survives_any_single_failed_read() {
    let fs = healthy(1);
    let image = fs.kill_image();
    open(&image);
    for number in 0..image.count(Call::Read) {
        let image = fs.kill_image();
        let when = When::Kind(Call::Read, number);
        image.inject(Fault::once(when, Effect::Fail(EIO)));
        check(&open(&image), &format!("read {number}"));
    }
}
