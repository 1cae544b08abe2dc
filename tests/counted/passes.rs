//! Damage, obsolete segments and interleaved groups cause no second pass over a segment.

use std::sync::Arc;

use hardlog::{
    Entry, Groups, Log, OnDamage, Options,
    fs::{Dir, sim::SimFs},
    inspect::{VerifyOptions, verify},
    internal::layout::{index_name, segment_name},
};
use hardlog_tests::counting::CountingFs;

const ENTRY_COUNT: u64 = 384;
/// The reads of one pass over that many entries.
const PASS: u64 = 48;

fn options() -> Options {
    super::options().segment_size(16 << 20).scrub_rate(u64::MAX)
}

fn entry(index: u64) -> Entry {
    Entry::new(index, 1, vec![7; 32 << 10])
}

fn fill(log: &mut Log) {
    for _ in 0..ENTRY_COUNT {
        log.append(&[entry(log.next_log_index())]).unwrap();
    }
    log.sync().unwrap();
}

/// Returns the log, and the reads of its open.
fn open(fs: &CountingFs, on_damage: OnDamage) -> (Log, u64) {
    let (opened, calls) = fs.during(|| Log::open_on(fs.fs.clone(), options().on_damage(on_damage)));
    (opened.unwrap().0, calls.reads)
}

#[test]
fn a_scrub_and_an_open_read_a_segment_with_a_lost_header_once() {
    let disk = SimFs::new(1);
    let fs = CountingFs::new(disk.clone());
    let mut log = Log::create_on(fs.fs.clone(), options()).unwrap();
    fill(&mut log);
    log.rotate_now().unwrap();
    log.close().unwrap();
    let (mut log, clean_open) = open(&fs, OnDamage::Faulty);
    let clean_scrub = fs.during(|| log.scrub_now()).1.reads;
    disk.garble(Dir::Root, &segment_name(1), 11 << 20..(11 << 20) + (33 << 10), 1);
    let scrub = fs.during(|| log.scrub_now()).1.reads;
    assert!(scrub < clean_scrub + PASS / 2, "{scrub} reads, and {clean_scrub} without damage");
    let faulty = log.faulty_entries();
    assert_eq!(faulty.len(), 2);
    for faulty in faulty {
        log.refill(&entry(faulty.id.index)).unwrap();
    }
    log.close().unwrap();
    for on_damage in [OnDamage::Faulty, OnDamage::Refuse] {
        let (_, reads) = open(&fs, on_damage);
        assert!(
            reads < clean_open + PASS * 3 / 2,
            "{reads} reads, and {clean_open} without damage"
        );
    }
}

#[test]
fn an_open_beside_obsolete_segments_reads_the_newest_once() {
    let disk = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(disk.clone()), options()).unwrap();
    log.append(&[entry(1)]).unwrap();
    log.rotate_now().unwrap();
    fill(&mut log);
    let (_, usual) = open(&CountingFs::new(disk.kill_image()), OnDamage::Refuse);
    let before = disk.kill_image();
    log.trim_prefix(2).unwrap();
    log.sync().unwrap();
    let disk = disk.kill_image();
    for name in [segment_name(1), index_name(1)] {
        disk.write_file(Dir::Root, &name, &before.read_file(Dir::Root, &name).unwrap());
    }
    for _ in 0..2 {
        let (log, reads) = open(&CountingFs::new(disk.clone()), OnDamage::Refuse);
        assert!(reads < usual + PASS / 2, "{reads} reads, and usually {usual}");
        assert_eq!((log.prev_id(), log.at(2).unwrap()), (Some(entry(1).id), entry(2)));
        assert!(!disk.names(Dir::Root).contains(&segment_name(1)));
    }
}

#[test]
fn a_verification_reads_interleaved_groups_as_often_as_one() {
    let [one, two] = [1, 2].map(|count| {
        let fs = CountingFs::new(SimFs::new(1));
        let groups = Groups::create_on(fs.fs.clone(), options()).unwrap();
        let mut logs = groups.add_all(0..count).unwrap();
        for at in (0..logs.len()).cycle().take(12 << 10) {
            logs[at].append_commands(1, [vec![7; 1 << 10]]).unwrap();
        }
        drop(logs);
        groups.close().unwrap();
        fs.during(|| verify(&*fs.fs, VerifyOptions::new(), &mut |_| {}).unwrap()).1.reads
    });
    assert!(two < one + PASS / 8, "{two} reads, and {one} for one group");
}
