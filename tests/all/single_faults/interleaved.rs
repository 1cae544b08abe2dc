//! Faults in a directory whose batches have one entry of each of many groups. Reads then rely on the
//! index instead of the batch headers.

use std::sync::Arc;

use hardlog::{
    Entry, GroupBatch, Groups, Options,
    fs::{Dir, sim::SimFs},
};
use hardlog_effort::budget;
use hardlog_tests::mode::noise;

use super::faults::{Fault, Kind};

const GROUP_COUNT: u64 = 16;
const LAST: u64 = 6;

fn options() -> Options {
    Options::new().segment_size(128 << 10).background(false).carry(false)
}

fn entry(key: u64, index: u64) -> Entry {
    Entry::new(index, 1, noise(key * 100 + index, 300).repeat(2))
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
        for fault in faults.iter().step_by(budget(23, 1)) {
            let count = count_correct_reads(fault.apply(&fs), fault);
            assert!(count == 3 * GROUP_COUNT * LAST || !fault.name.ends_with(".idx"), "{fault:?}");
        }
    }
}
