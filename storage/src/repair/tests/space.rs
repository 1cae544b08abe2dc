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
fn a_plan_does_not_count_on_a_temporary_file_with_a_second_name() {
    let fs = damaged();
    fs.write_file(Dir::Tmp, &segment_name(2), &vec![1; 6 << 20]);
    fs.link((Dir::Tmp, &segment_name(2)), (Dir::Quarantine, "second")).unwrap();
    fs.set_capacity(Some(9 * MIB));
    let planned = plan(&fs, &RepairOptions::default()).unwrap();
    assert!(planned.lacks_space && !planned.is_data_gone());
}

/// The tool knows neither the application's segment size nor the length of its entries.
#[test]
fn refills_fit_although_the_repair_has_other_options_than_the_application() {
    [64 << 20, 128 << 10].into_iter().for_each(refill_with_segment_size);
}

fn refill_with_segment_size(size: u64) {
    let fs = SimFs::new(1);
    let own = crate::Options::new().background(false).segment_size(2 << 20);
    let groups = crate::Groups::create_on(Arc::new(fs.clone()), own.clone()).unwrap();
    let mut log = groups.add(1).unwrap();
    let name = crate::layout::segment_name(log.incarnation());
    for _ in 0..140 {
        log.append_commands(1, [vec![7; 100_000]]).unwrap();
    }
    drop(log);
    groups.close().unwrap();
    let replica = fs.kill_image();
    let mut bytes = fs.read_file(Dir::Root, &name).unwrap();
    bytes[50_000] ^= 1;
    bytes[250_000] ^= 1;
    fs.write_file(Dir::Root, &name, &bytes);
    fs.set_capacity(Some(fs.used() + (5 << 20)));

    let disk: Arc<dyn Fs> = Arc::new(fs);
    let request = RepairOptions { replica: Some(&replica), ..RepairOptions::default() };
    let options = crate::Options::new().segment_size(size);
    let applied = request
        .for_group(None)
        .apply(&disk, &ApplyOptions { options, ..ApplyOptions::default() })
        .unwrap();
    let refill = |index| Step::Refill(Some(1), index, index);
    assert_eq!(applied.plan.steps, [refill(1), refill(3), Step::Open]);
    assert_eq!(refill(3).to_string(), "refill entry 3 of group 1 from the replica");
    let groups = crate::Groups::open_on(disk, own).unwrap().0;
    assert!(groups.get(1).unwrap().at(1).unwrap().payload == vec![7; 100_000]);
}
