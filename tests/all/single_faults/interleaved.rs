//! Faults in a directory whose batches have one entry of each of many groups. Reads then rely on the
//! index instead of the batch headers, and packed slot values on those of other groups.

use std::sync::Arc;

use hardlog::{
    Class, Entry, GroupBatch, Groups, Options,
    fs::{Dir, sim::SimFs},
    repair::{ApplyOptions, RepairOptions, retry_reads},
};
use hardlog_effort::{budget, payloads::Payloads};

use super::{
    faults::{Fault, Kind},
    successes::Successes,
};

const GROUP_COUNT: u64 = 16;
const LAST: u64 = 6;
/// Each entry is read in three ways.
const READ_COUNT: u64 = 3 * GROUP_COUNT * LAST;

fn options() -> Options {
    Options::new().segment_size(128 << 10).background(false).carry(false)
}

fn entry(key: u64, index: u64) -> Entry {
    Entry::new(index, 1, Payloads::colliding(0).incompressible(key * 100 + index, 300).repeat(2))
}

/// Writes two sealed segments. The second one also has stale entries with the ids of live ones.
fn write(compresses: bool) -> SimFs {
    let fs = SimFs::new(1);
    let groups =
        Groups::create_on(Arc::new(fs.clone()), options().compression(compresses)).unwrap();
    drop(groups.add_all(0..GROUP_COUNT).unwrap());
    for (index, salt) in [(1, 0), (2, 0), (3, 0), (4, 0), (5, 50), (5, 0), (LAST, 0)] {
        let mut batch = GroupBatch::new();
        for key in 0..GROUP_COUNT {
            if (index, salt) == (5, 0) {
                batch.group(key).trim_tail(index);
            }
            batch.group(key).append([entry(key + salt, index)]);
        }
        groups.writer().write(&batch).unwrap();
        if index % 3 == 0 {
            groups.default_log().unwrap().rotate_now().unwrap();
        }
    }
    groups.close().unwrap();
    fs
}

/// Reads all entries in three ways, and returns how many reads have succeeded.
fn count_correct_reads(fs: SimFs, fault: &Fault) -> u64 {
    let Ok((groups, _)) = Groups::open_on(Arc::new(fs), options()) else { return 0 };
    let mut reads: Vec<_> = groups.replay((0..GROUP_COUNT).map(|key| (key, 1))).collect();
    for key in 0..GROUP_COUNT {
        let Ok(log) = groups.get(key) else { continue };
        let single = (1..=LAST).map(|index| log.at(index));
        reads.extend(log.entries(1..u64::MAX, u64::MAX).chain(single).map(|it| (key, it)));
    }
    let mut count = 0;
    for (key, found) in reads {
        let Ok(found) = found else { continue };
        assert!(found == entry(key, found.id.index), "{fault:?}: {:?} of {key}", found.id);
        count += 1;
    }
    count
}

#[test]
fn no_fault_yields_a_wrong_entry_and_one_of_an_index_file_loses_none() {
    for compresses in [false, true] {
        let fs = write(compresses);
        let mut faults = [Fault::all(&fs), Fault::at_batches(&fs)].concat();
        let name = fs.names(Dir::Root).into_iter().rfind(|name| name.ends_with(".idx")).unwrap();
        let len = fs.read_file(Dir::Root, &name).unwrap().len() as u64;
        let flip = |at| Fault { dir: Dir::Root, name: name.clone(), kind: Kind::FlippedBit(at) };
        faults.extend((0..len).map(flip));
        let mut successes = Successes::default();
        for fault in faults.iter().step_by(budget(23, 1)) {
            let count = count_correct_reads(fault.apply(&fs), fault);
            if fault.name.ends_with(".idx") {
                assert_eq!(count, READ_COUNT, "{fault:?}");
            } else {
                successes.record("most reads", count > READ_COUNT / 2);
            }
        }
        successes.assert_usual();
    }
}

fn slot_value(key: u64, index: u64) -> String {
    format!("group {key} has entry {index}, and no vote")
}

/// Returns the number of groups that report no loss. Each must have its latest slot value.
fn count_intact_slots(fs: &SimFs, at: u64) -> u64 {
    let (groups, _) = Groups::open_on(Arc::new(fs.kill_image()), options()).unwrap();
    let mut count = 0;
    for (key, log) in (0..GROUP_COUNT).filter_map(|key| Some((key, groups.get(key).ok()?))) {
        let value = log.meta(1);
        if log.data_loss().is_none() {
            assert_eq!(value, Some(slot_value(key, 2).into()), "byte {at}");
            count += 1;
        }
        assert!(
            value.is_none_or(|it| (1..=2).any(|index| it == slot_value(key, index))),
            "byte {at}"
        );
    }
    count
}

#[test]
fn no_damaged_byte_yields_a_wrong_patched_slot_value_before_or_after_a_repair() {
    let [fs, twin] = [1, 2].map(|seed| {
        let fs = SimFs::new(seed);
        let groups = Groups::create_on(Arc::new(fs.clone()), options().compression(true)).unwrap();
        drop(groups.add_all(0..GROUP_COUNT).unwrap());
        for (index, first) in [(1, 0), (1, 1), (2, 0), (2, 1)] {
            let mut batch = GroupBatch::new();
            for key in (first..GROUP_COUNT).step_by(2) {
                batch.group(key).append([entry(key, index)]).save_meta(
                    1,
                    Class::Ordered,
                    slot_value(key, index),
                );
            }
            groups.writer().write(&batch).unwrap();
        }
        groups.close().unwrap();
        fs
    });
    let name = fs.names(Dir::Root).into_iter().rfind(|name| name.ends_with(".wal")).unwrap();
    let bytes = fs.read_file(Dir::Root, &name).unwrap();
    let bases = (0..bytes.len()).filter(|&at| bytes[at..].starts_with(b", and no vote"));
    let bases: Vec<_> = bases.map(|at| at as u64).collect();
    assert_eq!(bases.len(), 4, "each batch has one complete value");
    for at in bases.into_iter().flat_map(|base| (base - 200..=base).rev().step_by(budget(41, 1))) {
        let damaged = fs.kill_image();
        damaged.flip_bit(Dir::Root, &name, at, 0);
        assert!(count_intact_slots(&damaged, at) >= GROUP_COUNT / 2, "byte {at}");
        let request = RepairOptions { replica: Some(&twin), ..RepairOptions::default() };
        let how = ApplyOptions { options: options(), ..ApplyOptions::default() };
        request.for_group(None).apply(&retry_reads(Arc::new(damaged.clone())), &how).unwrap();
        assert!(count_intact_slots(&damaged, at) >= GROUP_COUNT / 2, "byte {at}");
    }
}
