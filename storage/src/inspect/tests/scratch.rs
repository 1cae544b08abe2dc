//! An export whose output shares a file system with its scratch file.

use std::{ops::ControlFlow, sync::Arc};

use crate::{
    Entry, Groups, Options,
    fs::{Dir, Fs, sim::SimFs, write_full},
    inspect::LiveEntries,
    internal::LogItem,
};

const ENTRY_LEN: usize = 2 << 10;
const GROUP_COUNT: u8 = 4;
const LAST: u64 = 128;

#[test]
fn the_scratch_file_leaves_the_space_that_the_output_needs() {
    let fs = SimFs::new(1);
    let options = Options::new().segment_size(256 << 10).background(false);
    let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
    let mut logs = groups.add_all(0..GROUP_COUNT.into()).unwrap();
    for index in 1..=LAST {
        for (key, log) in (0..).zip(&mut logs) {
            log.append(&[Entry::new(index, 1, vec![key; ENTRY_LEN])]).unwrap();
        }
    }
    drop(logs);
    groups.close().unwrap();
    let view = LiveEntries::new(&fs).unwrap();
    let all = view.all_logs(&fs).unwrap();
    let groups: Vec<_> = view.report().added().collect();
    // The output takes 2 MiB.
    for capacity_kib in [2100, 2500, 4000] {
        let disk = SimFs::new(2);
        disk.make_dirs().unwrap();
        disk.set_capacity(Some(capacity_kib << 10));
        let output = disk.create(Dir::Root, "export").unwrap();
        let mut logs = all.in_order(&groups, Some(&disk));
        logs.share_disk(disk.clone(), 0);
        for key in 0..GROUP_COUNT {
            let mut indexes = 1..=LAST;
            logs.next_log(&mut |item| {
                let LogItem::Entry(id, payload) = item else { panic!("an entry is missing") };
                assert!(Some(id.index) == indexes.next() && payload == [key; ENTRY_LEN], "{id:?}");
                write_full(&*output, &payload.repeat(2), output.len().unwrap()).unwrap();
                ControlFlow::Continue(())
            })
            .unwrap();
            assert!(indexes.is_empty(), "group {key} lacks {indexes:?}");
        }
    }
}
