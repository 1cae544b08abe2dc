//! Scripted faults in State, in the first marker, and in batches that removed entries.

use std::sync::Arc;

use hardlog::{
    Entry, Groups, Log,
    fs::sim::SimFs,
    inspect::{self, Outcome, VerifyOptions},
    repair::RepairOptions,
};
use hardlog_tests::{
    evidence::{self, BatchHeader},
    mode::{Mode, noise},
};

use super::{
    faults::{Fault, Kind, PAGE},
    history::{self, History, Key, Style},
    layouts::align_state,
    procedures::Trial,
    twin::repair_from_twin,
};

const GROUPS: [Key; 5] = [Some(1), Some(2), Some(3), Some(4), Some(5)];

/// Returns a fault in the last batch of the newest segment that `select` accepts.
fn fault_in(fs: &SimFs, select: fn(&BatchHeader) -> bool, kind: fn(u64) -> Kind) -> Fault {
    let newest = evidence::segments(fs).pop().unwrap();
    let header = newest.headers.into_iter().rfind(select).unwrap();
    Fault { dir: hardlog::fs::Dir::Root, name: newest.name, kind: kind(header.at as u64) }
}

fn check_twin<'a>(history: &'a History, fault: &'a Fault) -> Trial<'a> {
    let trial = Trial::new(history, fault);
    assert!(trial.needs_repair, "{fault:?} is harmless");
    repair_from_twin(&trial).unwrap_or_else(|why| panic!("{fault:?}: {why}"));
    trial
}

/// A history whose State and first marker span several pages.
fn with_long_state(keys: &[Key]) -> History {
    History::write(Mode::Plain, keys, |logs| {
        for log in logs.iter_mut() {
            log.set_promise(noise(1, if keys.len() == 1 { 4096 } else { 1500 }));
            log.append(2);
            log.commit();
        }
        logs[0].log.rotate_now().unwrap();
    })
}

/// The zeros look like the padding before the first marker.
#[test]
fn a_zeroed_sector_at_the_start_of_the_last_state_batch_costs_no_group() {
    let history = with_long_state(&GROUPS).resume(align_state);
    check_twin(&history, &fault_in(&history.fs, |it| it.state, Kind::ZeroedSector));
}

/// The open replaces the newest segment, so the ids look like those after a repair.
#[test]
fn the_first_marker_supplies_the_votes_of_rows_that_are_lost_after_a_restart() {
    let history = with_long_state(&GROUPS).resume(|_, _| {});
    check_twin(&history, &fault_in(&history.fs, |it| it.state, Kind::FlippedBit));
}

#[test]
fn state_replaces_a_lost_first_marker_of_several_pages() {
    for keys in [&GROUPS[..], &[None]] {
        let history = with_long_state(keys).resume(|_, _| {});
        let fault = fault_in(&history.fs, |it| it.marker, Kind::GarbledSector);
        let trial = Trial::new(&history, &fault);
        trial.ensure_complete(&trial.served(&trial.damaged()).unwrap()).unwrap();
    }
}

#[test]
fn state_replaces_a_lost_first_marker_that_is_padded_to_a_block() {
    let fs = SimFs::new(1);
    fs.set_block(8 * PAGE, 8 * PAGE);
    let options = history::options(Mode::Plain, 1 << 20);
    let mut log = Log::create_on(Arc::new(fs.clone()), options.clone()).unwrap();
    log.save_vote(3, 2).unwrap();
    log.append(&[Entry::new(1, 3, "entry")]).unwrap();
    log.rotate_now().unwrap();
    log.close().unwrap();
    let fs = fault_in(&fs, |it| it.marker, Kind::GarbledSector).apply(&fs);
    let (log, _) = Log::open_on(Arc::new(fs), options).unwrap();
    assert_eq!((log.hard_state().vote, log.next_log_index()), (Some(2), 2));
}

/// The zeros reach from the copied batches to the header of the marker.
#[test]
fn lost_copied_batches_do_not_pass_for_a_long_first_marker() {
    let options = history::options(Mode::Plain, 4 << 20);
    let history = History::write_with(options, Style::HardState, &GROUPS, |logs| {
        logs[0].log.rotate_now().unwrap();
        logs[0].append(12);
    })
    .resume(|_, _| {});
    let newest = evidence::segments(&history.fs).pop().unwrap();
    let [_, copied, marker] = &newest.headers[..] else { panic!("{newest:?}") };
    let zeros = copied.at as u64..marker.at as u64 + 512;
    history.fs.zero(hardlog::fs::Dir::Root, &newest.name, zeros);
    let report = inspect::verify(&history.fs, VerifyOptions::new(), &mut |_| {}).unwrap();
    assert_eq!(report.outcome(), Outcome::Damaged);
    assert!(Groups::open_on(Arc::new(history.fs), history.options).is_err());
}

/// The first election is by a leader of the same term, if the log has tags.
#[test]
fn a_twin_repairs_a_lost_batch_that_replaced_entries_with_fewer() {
    for style in [Style::HardState, Style::Slots] {
        for key in [None, Some(1)] {
            let history = History::write_as(style, Mode::Plain, &[key], |logs| {
                logs[0].append(4);
                logs[0].commit();
                logs[0].append(3);
                logs[0].replace_tail(1);
            });
            let flip = |start| Kind::FlippedBit(start + 4);
            check_twin(&history, &fault_in(&history.fs, |it| !it.marker, flip));
        }
    }
}

/// The trim is the last batch, and has released the segment with the first 8 entries.
fn with_trim(kept: u64, appended: u64) -> History {
    History::write(Mode::Plain, &[None], |logs| {
        logs[0].append(8);
        logs[0].log.rotate_now().unwrap();
        logs[0].append(1);
        logs[0].log.rotate_now().unwrap();
        logs[0].append(5);
        logs[0].commit();
        logs[0].log.trim_prefix(15 - kept).unwrap();
        logs[0].model.applied_index = 14;
        (0..appended).for_each(|_| logs[0].append(1));
        logs[0].log.reclaim().unwrap();
    })
}

/// The replica may have trimmed entries that the local state machine has not applied.
#[test]
fn a_lost_trim_is_repeated_only_as_far_as_segments_are_gone() {
    for (kept, appended) in [6, 5, 2].into_iter().flat_map(|kept| [(kept, 1), (kept, 0)]) {
        let history = with_trim(kept, appended);
        let newest = evidence::segments(&history.fs).pop().unwrap();
        let mut batches = newest.headers.iter().filter(|it| !it.marker);
        let trim = batches.nth_back(appended.try_into().unwrap()).unwrap().at;
        let kind = Kind::FlippedBit(trim as u64 + 4);
        let fault = Fault { dir: hardlog::fs::Dir::Root, name: newest.name, kind };
        let trial = check_twin(&history, &fault);
        let fs = trial.damaged();
        let replica = with_trim(0, appended);
        let options = RepairOptions { replica: Some(&replica.fs), ..RepairOptions::default() };
        let plan = options.for_group(None).plan(&fs).unwrap();
        let dropped = plan.to_accept().map(|loss| (loss.first, loss.last));
        if appended == 0 {
            // The gap extends to the next marker, and so could have held a move of those entries.
            assert_eq!(dropped, Some((1, Some(14))));
            continue;
        }
        assert_eq!(dropped, None);
        let ends = trial.repair(&fs, Some(&replica.fs)).unwrap();
        trial.ensure_complete(&ends).unwrap();
        let (log, _) = Log::open_on(Arc::new(fs), history.options.clone()).unwrap();
        assert_eq!(log.first_log_index(), if kept == 6 { 9 } else { 10 });
    }
}

/// The sector takes the end of an entry, and the trim that dropped it. No segment is gone.
#[test]
fn a_lost_trim_beside_a_lost_entry_costs_no_later_entry() {
    for key in [None, Some(1)] {
        let with_padding = |len| {
            let history = History::write(Mode::Plain, &[key], |logs| {
                logs[0].append(8);
                logs[0].set_slot(vec![0; len]);
                logs[0].append(1);
                logs[0].commit();
                // With groups, reclaiming would start a segment, whose State repeats the trim.
                logs[0].log.trim_prefix(10).unwrap();
                logs[0].model.applied_index = 9;
                logs[0].append(1);
                logs[0].append(6);
            });
            let newest = evidence::segments(&history.fs).pop().unwrap();
            let trim = newest.headers.iter().filter(|it| !it.marker).nth_back(2).unwrap().at;
            let kind = Kind::GarbledSector(trim as u64 / 512 * 512);
            let fault = Fault { dir: hardlog::fs::Dir::Root, name: newest.name, kind };
            (trim % 512 > 200).then_some((history, fault))
        };
        let (history, fault) = [0, 256].into_iter().find_map(with_padding).unwrap();
        let trial = check_twin(&history, &fault);
        let plan_with = |replica: &SimFs| {
            let options = RepairOptions { replica: Some(replica), ..RepairOptions::default() };
            options.for_group(key).plan(&trial.damaged()).unwrap()
        };
        let dropped = plan_with(history.twin()).to_accept().map(|loss| (loss.first, loss.last));
        assert_eq!(dropped, Some((1, Some(9))));
        // The local state machine cannot have applied entries that the log never had.
        let ahead = history.resume(|_, logs| {
            logs[0].append(3);
            logs[0].commit();
            logs[0].trim_applied(1);
        });
        assert_eq!(plan_with(&ahead.fs).trimmed, None);
    }
}
