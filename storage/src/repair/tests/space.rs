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
    let as_the_tool = retry_reads(Arc::new(fs.clone()));
    assert_eq!(plan(&*as_the_tool, &RepairOptions::default()).unwrap().hopeless, None);
    let applied = losses::repair(&fs, RepairOptions::default().for_group(None));
    assert_eq!(applied.plan.digest, digest, "the default backup path stays the same");
    assert_eq!(open(&fs, None).next_log_index(), 11);
}

#[test]
fn a_repair_on_a_full_disk_fails_or_succeeds_and_can_be_repeated() {
    let mut failed_count = 0;
    for free in (0..60).map(|pages| pages * 4096).chain([MIB]) {
        let fs = damaged();
        fs.set_capacity(Some(fs.used() + free));
        let disk: Arc<dyn Fs> = Arc::new(fs.clone());
        let accept = Some(11..=u64::MAX);
        let how = ApplyOptions { accept, options: options(), ..ApplyOptions::default() };
        if let Err(error) = apply(&disk, &RepairOptions::default(), &how) {
            assert!(matches!(error, RepairError::Log(Error::Full { .. })), "{free}: {error}");
            assert!(free < MIB, "{error}");
            failed_count += 1;
            fs.set_capacity(None);
            losses::repair(&fs, RepairOptions::default().for_group(None));
        }
        fs.set_capacity(None);
        assert_eq!(open(&fs, None).next_log_index(), 11, "{free}");
    }
    assert!(failed_count > 0);
}
