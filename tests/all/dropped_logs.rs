//! However a program lets go of its log, damage to the last synced batch is not taken for a torn write.

use std::sync::Arc;

use hardlog::{
    Groups, Log, Options,
    fs::{
        Dir,
        sim::{Call, SimFs},
    },
    inspect::{Outcome, VerifyOptions, verify},
    internal::layout::segment_name,
};
use hardlog_tests::files;

const LAST: &[u8] = b"the last synced payload";

/// Writes one synced batch of about `len` bytes, and then `unsynced_len` more. Returns the segment.
fn write(log: &mut Log, len: usize, unsynced_len: usize) -> String {
    log.save_vote(1, 1).unwrap();
    log.append_commands(1, [vec![7; len], LAST.to_vec()]).unwrap();
    let segment = segment_name(log.incarnation());
    log.append_commands(1, (unsynced_len > 0).then(|| vec![8; unsynced_len])).unwrap();
    log.sync().unwrap();
    log.append_commands(1, (unsynced_len > 0).then(|| vec![9; unsynced_len])).unwrap();
    segment
}

#[test]
fn a_drop_records_what_is_durable_and_syncs_nothing() {
    let options = Options::new().segment_size(1 << 20).background(false);
    for len in (0..300_000).step_by(hardlog_effort::budget(37_003, 1009)) {
        for (has_groups, unsynced_len) in [(false, 0), (false, 100), (true, 0), (true, 100)] {
            let fs = SimFs::new(1);
            let mut log = if has_groups {
                // The group's handle outlives that of the directory.
                Groups::create_on(Arc::new(fs.clone()), options.clone()).unwrap().add(7).unwrap()
            } else {
                Log::create_on(Arc::new(fs.clone()), options.clone()).unwrap()
            };
            let segment = write(&mut log, len, unsynced_len);
            let (_reader, _syncer) = (log.reader(), log.syncer());
            let sync_count = fs.count(Call::Sync);
            drop(log);
            assert_eq!(fs.count(Call::Sync), sync_count, "{len} bytes");

            let bytes = fs.read_file(Dir::Root, &segment).unwrap();
            let at = files::find_all(&bytes, LAST).next().unwrap() as u64;
            fs.zero(Dir::Root, &segment, at..at + 4);
            let report = verify(&fs, VerifyOptions::new(), &mut |_| {}).unwrap();
            assert_eq!(report.outcome(), Outcome::Damaged, "{len} bytes, groups: {has_groups}");
        }
    }
}
