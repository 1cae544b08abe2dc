//! A repair that lacked space succeeds once there is enough.

use super::{losses::open, *};
use crate::layout::segment_name;

const MIB: u64 = 1 << 20;

/// A log with a corrupt payload in its only segment.
fn damaged() -> SimFs {
    let fs = SimFs::new(1);
    let (_groups, mut log) = losses::create(&fs, None);
    losses::append_ten(&mut log);
    log.save_commit(10).unwrap();
    let (file, header, _) = losses::append_ten(&mut log);
    log.save_vote(2, 1).unwrap();
    log.sync().unwrap();
    log.marker_now().unwrap();
    let fs = fs.kill_image();
    fs.flip_bit(Dir::Root, &file, header + 20, 3);
    fs
}

#[test]
fn the_leftovers_of_a_killed_repair_do_not_take_the_space_of_the_next() {
    let fs = damaged();
    let digest = plan(&fs, &RepairOptions::default()).unwrap().digest;
    fs.write_file(Dir::Tmp, &segment_name(2), &vec![1; 6 << 20]);
    fs.set_capacity(Some(9 * MIB));
    let applied = losses::repair(&fs, RepairOptions::default().for_group(None));
    assert_eq!(applied.plan.digest, digest, "the default backup path stays the same");
    assert_eq!(open(&fs, None).next_log_index(), 11);
}
