//! The plan and the repaired log agree about votes and slots.

use super::{
    losses::{append_ten, create, open, position, repair},
    *,
};
use crate::{Class, DataLoss, Groups};

const VOTE: &[u8] = b"the vote of term 2";

/// The part of a record that is corrupt.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Part {
    Nothing,
    Header,
    Value,
}

/// A log that keeps its vote in a slot, with damage to the last vote's batch and to its marker.
fn with_vote_in_slot(key: Option<u64>, batch: Part, marker: Part) -> SimFs {
    let fs = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
    let mut log = key.map_or_else(|| groups.default_log(), |key| groups.add(key)).unwrap();
    log.save_meta(1, Class::Promise, &b"an older vote"[..]).unwrap();
    append_ten(&mut log);
    let (file, batch_offset) = position(&log);
    log.save_meta(1, Class::Promise, VOTE).unwrap();
    append_ten(&mut log);
    // A hard state without a term does not repeat the vote.
    log.save_commit(1).unwrap();
    append_ten(&mut log);
    let fs = fs.kill_image();
    let bytes = fs.read_file(Dir::Root, &file).unwrap();
    let copies = (0..).zip(bytes.windows(VOTE.len())).filter(|(_, window)| *window == VOTE);
    let values: Vec<u64> = copies.map(|(offset, _)| offset).collect();
    let marker_offset = values[1] / 4096 * 4096;
    for (part, header, value) in
        [(batch, batch_offset, values[0]), (marker, marker_offset, values[1])]
    {
        match part {
            Part::Nothing => {}
            Part::Header => fs.flip_bit(Dir::Root, &file, header + 20, 3),
            Part::Value => fs.flip_bit(Dir::Root, &file, value, 3),
        }
    }
    fs
}

#[test]
fn a_vote_in_a_slot_is_kept_or_reported_as_lost() {
    let parts = [Part::Nothing, Part::Header, Part::Value];
    for key in [None, Some(7)] {
        for (batch, marker) in parts.into_iter().flat_map(|batch| parts.map(|it| (batch, it))) {
            let fs = with_vote_in_slot(key, batch, marker);
            let plan = repair(&fs, RepairOptions::default().for_group(key)).plan;
            let log = open(&fs, key);
            let is_recorded = log.data_loss() == Some(DataLoss::Vote);
            assert_eq!(plan.vows_doubtful, is_recorded, "{key:?} {batch:?} {marker:?}");
            assert!(is_recorded || log.meta(1).unwrap() == VOTE, "{key:?} {batch:?} {marker:?}");
            if batch == Part::Nothing || marker == Part::Nothing {
                assert!(!is_recorded, "one copy is intact: {key:?} {batch:?} {marker:?}");
            }
        }
    }
}

#[test]
fn a_term_that_the_repair_raises_puts_no_intact_vote_in_doubt() {
    let fs = SimFs::new(1);
    let (groups, mut log) = create(&fs, None);
    log.append_commands(2, ["ahead of its term", "cut"]).unwrap();
    let keep_to = log.last_log_index().map(|last| last - 1);
    drop(log);
    groups.close().unwrap();
    let plan =
        repair(&fs, RepairOptions { keep_to, ..RepairOptions::default() }.for_group(None)).plan;
    let log = open(&fs, None);
    assert_eq!((log.hard_state().term, plan.vows_doubtful), (2, false));
    assert!(plan.data_loss == log.data_loss() && plan.data_loss < Some(DataLoss::Vote));
}

#[test]
fn a_lost_sealed_segment_puts_no_slot_in_doubt() {
    for (key, lost) in [(None, 0), (None, 1), (Some(7), 0), (Some(7), 1)] {
        let [fs, replica] = [1, 2].map(SimFs::new);
        let [files, _] = [&fs, &replica].map(|fs| {
            let (_groups, mut log) = create(fs, key);
            [0, 1, 2].map(|value: u8| {
                log.save_meta(5, Class::Ordered, &[value]).unwrap();
                let (file, ..) = append_ten(&mut log);
                log.rotate_now().unwrap();
                file
            })
        });
        fs.remove_file(Dir::Root, &files[lost]);
        let request = RepairOptions { replica: Some(&replica), ..RepairOptions::default() };
        let plan = repair(&fs, request.for_group(key)).plan;
        assert_eq!((plan.slots_doubtful, plan.data_loss), (false, None), "{key:?} {lost}");
        let log = open(&fs, key);
        assert_eq!((log.meta(5).unwrap(), log.data_loss()), (vec![2].into(), None));
    }
}

/// The disk loses the last batches while the backup is made, after the plan has found them intact.
#[test]
fn an_open_that_drops_more_than_planned_fails_the_repair_and_records_the_loss() {
    for key in [None, Some(7)] {
        let fs = SimFs::new(1);
        let (_groups, mut log) = create(&fs, key);
        append_ten(&mut log);
        log.rotate_now().unwrap();
        let (file, offset, _) = append_ten(&mut log);
        let fs = fs.kill_image();
        // The plan only opens the log, which deletes this file.
        fs.write_file(Dir::Tmp, &crate::layout::segment_name(99), b"leftover");
        let link = |_: Dir, _: &str| {
            fs.zero(Dir::Root, &file, offset..offset + 2048);
            Err(std::io::ErrorKind::Unsupported.into())
        };
        let backup = SimFs::new(2);
        let how = ApplyOptions {
            backup: Some(&backup),
            link: Some(&link),
            options: options(),
            ..ApplyOptions::default()
        };
        let applied =
            apply(&(Arc::new(fs.clone()) as Arc<dyn Fs>), &RepairOptions::default(), &how);
        let Err(RepairError::Diverged(why)) = applied else { panic!("{applied:?}") };
        assert!(why.contains("to before 11 instead of from 1 to before 21"), "{why}");
        assert_eq!(open(&fs, key).data_loss(), Some(DataLoss::SyncedData));
    }
}
