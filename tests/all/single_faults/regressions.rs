//! Scripted histories, each with a fault that needs an unusual layout to do harm.

use std::sync::Arc;

use hardlog::{
    Batch, Entry, Groups, Log, OnDamage, Options,
    fs::{Dir, sim::SimFs},
    repair::{self, RepairOptions, Step},
};
use hardlog_tests::{files::find_all, mode::Mode};

use super::{
    faults::{Fault, Kind, PAGE, Reads},
    history::{History, Key, Style},
    procedures::{self, Trial},
};

const GROUPS: [Key; 2] = [Some(1), Some(2)];
const STATE_OFFSET: u64 = 2 * PAGE;

fn check_procedures<'a>(history: &'a History, fault: &'a Fault) -> Trial<'a> {
    let trial = Trial::new(history, fault);
    for (name, procedure) in procedures::ALL {
        procedure(&trial).unwrap_or_else(|why| panic!("{fault:?}, {name}: {why}"));
    }
    trial
}

/// Also checks that a repair without a replica loses no entry.
fn check_lossless(history: &History, fault: &Fault) {
    let trial = check_procedures(history, fault);
    trial.ensure_complete(&trial.repair(&trial.damaged(), None).unwrap()).unwrap();
}

/// Flips a bit `distance` bytes from the first occurrence of `needle`.
fn flip_near(fs: &SimFs, needle: &[u8], distance: i64) -> Fault {
    let found = fs.names(Dir::Root).into_iter().find_map(|name| {
        let offset = find_all(&fs.read_file(Dir::Root, &name)?, needle).next()? as u64;
        let kind = Kind::FlippedBit(offset.checked_add_signed(distance)?);
        Some(Fault { dir: Dir::Root, name, kind })
    });
    found.unwrap()
}

/// Group 1 loses the segment in which a new leader replaced its entries 11..=20.
fn lost_replacement() -> (History, Fault) {
    let mut lost = 0;
    let history = History::write(Mode::Plain, &GROUPS, |logs| {
        logs[0].append(10);
        logs[0].commit();
        logs[0].append(10);
        logs[1].fill_segment();
        lost = logs[0].log.incarnation();
        logs[0].elect();
        logs[0].append(10);
        logs[0].commit();
        logs[1].fill_segment();
        logs[1].compact(0);
    });
    (history, Fault::in_segment(lost, Kind::Deleted))
}

#[test]
fn replaced_entries_do_not_return_after_their_segment_is_reclaimed() {
    let (history, fault) = lost_replacement();
    check_procedures(&history, &fault);
}

#[test]
fn replaced_entries_do_not_return_if_the_quarantine_was_emptied() {
    let (history, fault) = lost_replacement();
    let trial = Trial::new(&history, &fault);
    let fs = trial.damaged();
    trial.keep_running(&fs).unwrap();
    for name in fs.names(Dir::Quarantine) {
        fs.remove_file(Dir::Quarantine, &name);
    }
    assert!(trial.repair(&fs.kill_image(), None).unwrap()[&Some(1)] <= 11);
    trial.ensure_complete(&trial.repair(&fs, Some(&history.fs)).unwrap()).unwrap();
}

#[test]
fn preserved_files_are_deleted_after_the_last_repair() {
    let (history, fault) = lost_replacement();
    let trial = Trial::new(&history, &fault);
    let fs = trial.damaged();
    let preserved = || fs.names(Dir::Quarantine).iter().filter(|it| it.contains(".at-")).count();
    let file_count = fs.names(Dir::Root).len();
    for _ in 0..2 {
        trial.keep_running(&fs).unwrap();
        assert!((1..=file_count + 1).contains(&preserved()));
    }
    // Later releases must be able to read this list.
    let list = String::from_utf8(fs.read_file(Dir::Quarantine, "groups.at-4").unwrap()).unwrap();
    for line in ["file 00000000000000000004.wal", "group 1 segment 3 offset 0"] {
        assert!(list.lines().any(|found| found == line), "{list}");
    }
    trial.repair(&fs, None).unwrap();
    assert_eq!(preserved(), 0);
}

#[test]
fn a_corrupt_group_keeps_its_entries_while_it_waits() {
    let mut newest = 0;
    let history = History::write(Mode::Plain, &GROUPS, |logs| {
        logs[1].fill_segment();
        logs[0].append(20);
        logs[0].commit();
        newest = logs[0].log.incarnation();
    });
    check_lossless(&history, &Fault::in_segment(newest, Kind::FlippedBit(STATE_OFFSET)));
}

#[test]
fn a_lost_mark_costs_neither_the_snapshot_nor_later_entries() {
    for installs in [false, true] {
        let history = History::write(Mode::Plain, &[None], |logs| {
            logs[0].fill_segment();
            logs[0].fill_segment();
            logs[0].set_slot(b"precedes the mark batch.".to_vec());
            if installs {
                logs[0].install()
            } else {
                logs[0].compact(0)
            }
            logs[0].append(10);
            logs[0].commit();
        });
        check_lossless(&history, &flip_near(&history.fs, b"precedes the mark batch.", 40));
    }
}

#[test]
fn entries_after_a_damaged_trimmed_batch_are_readable() {
    let history = History::write(Mode::Plain, &GROUPS, |logs| {
        logs[0].append(1);
        logs[0].commit();
        logs[0].append(1);
        logs[0].append(1);
        logs[1].fill_segment();
        logs[0].compact(0);
        logs[0].commit();
    });
    let trimmed = history.models[&Some(1)].entry(Some(1), 1).unwrap();
    // The batch's header, its one section header, and that section's 40 bytes precede the payload.
    let fault = flip_near(&history.fs, &trimmed.payload, -96);
    let trial = check_procedures(&history, &fault);
    trial.ensure_complete(&trial.served(&trial.damaged()).unwrap()).unwrap();
}

#[test]
fn a_header_copy_of_an_earlier_segment_is_ignored() {
    let history = History::write(Mode::Plain, &[None], |logs| {
        logs[0].fill_segment();
        logs[0].elect();
        logs[0].append(3);
    });
    let [older, newest] = [1, 2].map(|id| Fault::in_segment(id, Kind::StalePage(0)));
    let trial = Trial::new(&history, &newest);
    let stale = history.fs.read_file(Dir::Root, &older.name).unwrap();
    for copy in [0..4096, 4096..8192] {
        let fs = history.fs.kill_image();
        let mut bytes = fs.read_file(Dir::Root, &newest.name).unwrap();
        bytes[copy.clone()].copy_from_slice(&stale[copy]);
        fs.write_file(Dir::Root, &newest.name, &bytes);
        trial.ensure_complete(&trial.served(&fs).unwrap()).unwrap();
    }
}

#[test]
fn a_repair_from_peers_reports_a_reverted_slot() {
    let history = History::write(Mode::Plain, &[None], |logs| {
        for members in [b"members 1 2 3", b"members 3 4 5"] {
            logs[0].set_slot(members.to_vec());
            logs[0].append(5);
        }
        logs[0].commit();
    });
    for distance in [0, -1] {
        check_procedures(&history, &flip_near(&history.fs, b"members 3 4 5", distance));
    }
}

/// Only the marker after the installation shows that the group has lost a batch.
#[test]
fn a_lost_installation_at_the_end_of_a_log_is_repeated() {
    let history = History::write(Mode::Plain, &GROUPS, |logs| {
        logs[0].append(3);
        logs[0].commit();
        logs[1].append(1);
        logs[0].install();
    });
    for fault in Fault::all(&history.fs) {
        if matches!(fault.kind, Kind::ZeroedPage(_)) && fault.dir == Dir::Root {
            let trial = check_procedures(&history, &fault);
            let ends = trial.repair(&trial.damaged(), None).unwrap();
            assert_eq!(ends.get(&GROUPS[0]), Some(&history.models[&GROUPS[0]].next()), "{fault:?}");
        }
    }
}

/// Zeros in place of the missing bytes could match the CRCs of the entries there.
#[test]
fn a_cut_in_a_batch_of_rewritten_entries_leaves_none_that_its_digest_confirms() {
    let history = History::write(Mode::Plain, &GROUPS, |logs| {
        logs[0].append(4);
        logs[0].commit();
        for _ in 0..6 {
            logs[1].fill_segment();
            logs[1].compact(0);
        }
        logs[1].fill_segment();
    });
    let third = history.models[&GROUPS[0]].entry(GROUPS[0], 3).unwrap();
    let Fault { dir, name, kind: Kind::FlippedBit(offset) } =
        flip_near(&history.fs, &third.payload, 1)
    else {
        unreachable!("the fault flips a bit");
    };
    assert!(name > Fault::in_segment(2, Kind::Deleted).name, "the entries were not rewritten");
    let fault = Fault { dir, name, kind: Kind::Truncated(offset) };
    let trial = check_procedures(&history, &fault);
    assert_eq!(trial.repair(&trial.damaged(), None).unwrap()[&GROUPS[0]], 1);
}

/// Without the State, the trim is the first record of the group, and does not show where it ends.
#[test]
fn entries_that_were_rewritten_after_a_trim_survive_the_loss_of_the_state() {
    let history = History::write(Mode::Plain, &GROUPS, |logs| {
        logs[0].append(6);
        logs[0].commit();
        logs[0].append(2);
        for _ in 0..2 {
            logs[1].fill_segment();
            logs[1].compact(0);
        }
        logs[1].fill_segment();
        logs[0].compact(2);
        logs[1].compact(0);
        logs[1].fill_segment();
    });
    let oldest = history.fs.names(Dir::Root).into_iter().find(|name| name.ends_with(".wal"));
    let fault = Fault::in_segment(5, Kind::ZeroedPage(STATE_OFFSET));
    assert_eq!(oldest.as_ref(), Some(&fault.name), "the entries were not rewritten");
    check_lossless(&history, &fault);
}

#[test]
fn a_committed_installation_is_repeated_although_a_later_leader_wrote_the_next_entry() {
    let history = History::write(Mode::Plain, &[None], |logs| {
        logs[0].append(3);
        logs[0].commit();
        logs[0].set_slot(b"precedes the mark batch.".to_vec());
        logs[0].install();
        logs[0].commit();
        logs[0].elect();
        logs[0].append(2);
    });
    check_lossless(&history, &flip_near(&history.fs, b"precedes the mark batch.", 40));
}

#[test]
#[ignore = "slow"]
fn a_replica_supplies_the_uncommitted_entries_that_replaced_those_of_an_earlier_term() {
    let history = History::write(Mode::Plain, &[None], |logs| {
        logs[0].fill_segment();
        logs[0].append(1);
        logs[0].elect();
        logs[0].append(2);
    });
    for fault in Fault::all(&history.fs) {
        check_procedures(&history, &fault);
    }
}

/// The refills are in a sealed segment. They follow the last readable entry in the first history,
/// and precede the first one in the second.
#[test]
fn a_quick_verification_finds_refills_outside_the_readable_entries() {
    let history = History::generate(0, &[Some(1), Some(2), Some(3)]);
    check_procedures(&history, &Fault::in_segment(10, Kind::GarbledPage(9 * PAGE)));
    let history = History::generate(72, &[Some(1), Some(2), Some(3)]);
    check_procedures(&history, &Fault::in_segment(5, Kind::Truncated(8444)));
}

/// The open seals the segment after the one batch of group 3 that follows the gap.
#[test]
fn an_intact_group_stays_usable_after_the_damaged_segment_is_sealed() {
    let history = History::generate(81, &[Some(1), Some(2), Some(3)]);
    check_procedures(&history, &Fault::in_segment(6, Kind::ZeroedPage(11 * PAGE)));
}

/// The first replacement is by another leader of the same term, and the second by one of the next.
#[test]
#[ignore = "slow"]
fn a_log_without_a_hard_state_does_not_keep_replaced_entries() {
    for (earlier_elections, later_entries) in [(0, 0), (0, 9), (1, 0), (1, 9)] {
        for key in [None, Some(1)] {
            let history = History::write_as(Style::Slots, Mode::Plain, &[key], |logs| {
                logs[0].log.rotate_now().unwrap();
                (0..earlier_elections).for_each(|_| logs[0].elect());
                logs[0].append(3);
                logs[0].commit();
                logs[0].append(2);
                logs[0].elect();
                logs[0].append(2);
                logs[0].commit();
                (0..later_entries).for_each(|_| logs[0].append(1));
            });
            for fault in Fault::all(&history.fs) {
                if matches!(fault.kind, Kind::ZeroedPage(_)) {
                    check_procedures(&history, &fault);
                }
            }
        }
    }
}

#[test]
fn a_corrupt_ordered_slot_of_a_group_puts_no_vote_in_doubt() {
    let history = History::write(Mode::Plain, &GROUPS, |logs| {
        for members in [b"members 1 2 3", b"members 3 4 5"] {
            logs[0].set_slot(members.to_vec());
            logs[0].append(5);
        }
    });
    let fs = flip_near(&history.fs, b"members 3 4 5", 0).apply(&history.fs);
    let options = RepairOptions { replica: Some(&history.fs), ..RepairOptions::default() };
    let groups = repair::plan(&fs, &options).unwrap().groups;
    assert_eq!((groups[0].rebuilt, groups[0].obstacle), (true, None));
}

#[test]
fn a_replica_replaces_the_lost_snapshot_of_an_empty_log_with_its_entries() {
    let history = History::write_as(Style::Slots, Mode::Plain, &[None], |logs| logs[0].install());
    let name = history.fs.names(Dir::Snapshots).remove(0);
    let fault = Fault { dir: Dir::Snapshots, name, kind: Kind::Deleted };
    let replica = History::write_as(Style::Slots, Mode::Plain, &[None], |logs| logs[0].append(6));
    let trial = check_procedures(&history, &fault);
    trial.ensure_complete(&trial.repair(&trial.damaged(), Some(&replica.fs)).unwrap()).unwrap();
}

/// The segment before the first group still has the format of a single log.
#[test]
fn the_loss_of_the_segment_with_the_first_group_is_announced() {
    let history = History::write(Mode::Plain, &[Some(7)], |logs| {
        logs[0].append(3);
        let log = &mut logs[0].log;
        let file = log.snapshots().begin(log.id_at(3).unwrap(), b"").unwrap();
        log.mark_snapshot(file.commit().unwrap()).unwrap();
    });
    let fs = Fault::in_segment(2, Kind::Deleted).apply(&history.fs);
    let options = RepairOptions { replica: Some(&history.fs), ..RepairOptions::default() };
    let plan = repair::plan(&fs, &options).unwrap();
    assert!(plan.steps.contains(&Step::DropGroup(1)), "{:?}", plan.steps);
    assert_eq!(plan.replica_only_groups, [7]);
}

/// The lost State was the only record of the log's start and of its snapshot.
#[test]
fn a_log_that_takes_a_newer_snapshot_knows_the_id_before_its_first_entry() {
    let history = History::write(Mode::Plain, &[None], |logs| {
        logs[0].install();
        logs[0].log.rotate_now().unwrap();
        logs[0].log.reclaim().unwrap();
        (0..16).for_each(|_| logs[0].append(1));
        logs[0].commit();
    });
    // A restart copies a small segment, so the first entries then share a page with the State.
    let options = history.options.clone().segment_size(1 << 20);
    let (log, _) = Log::open_on(Arc::new(history.fs.clone()), options).unwrap();
    log.close().unwrap();
    history.fs.settle();
    for fault in Fault::all(&history.fs) {
        if fault.kind == Kind::ZeroedPage(STATE_OFFSET) {
            check_procedures(&history, &fault);
        }
    }
}

#[test]
fn a_replica_replaces_the_entries_of_an_earlier_leader_of_the_same_term() {
    let mut newest = 0;
    let history = History::write_as(Style::Slots, Mode::Plain, &GROUPS, |logs| {
        logs[0].append(5);
        logs[0].commit();
        logs[0].append(5);
        logs[0].log.rotate_now().unwrap();
        logs[0].elect();
        logs[0].append(5);
        logs[0].commit();
        newest = logs[0].log.incarnation();
    });
    check_procedures(&history, &Fault::in_segment(newest, Kind::Truncated(0)));
}

/// An unreadable folio hides the creation of a group, its marker, and perhaps its first entries.
#[test]
fn a_group_whose_creation_is_lost_in_a_sealed_segment_keeps_its_entries() {
    for (early_count, late_count) in [(0, 3), (3, 3), (3, 0)] {
        let mut first = 0;
        let history = History::write(Mode::Plain, &GROUPS, |logs| {
            first = logs[1].log.incarnation();
            (0..early_count).for_each(|_| logs[1].append(1));
            (0..4).for_each(|_| logs[0].elect());
            (0..late_count).for_each(|_| logs[1].append(1));
            for _ in 0..2 {
                logs[1].log.rotate_now().unwrap();
                logs[1].append(2);
            }
            logs[1].commit();
        });
        let folio_len = 4 * PAGE;
        let kind = Kind::UnreadableFolio { offset: folio_len, folio_len, reads: Reads::OnlyCached };
        let fault = Fault::in_segment(first, kind);
        for policy in [OnDamage::Refuse, OnDamage::Faulty] {
            let trial = Trial::with_policy(&history, &fault, policy);
            for (name, procedure) in procedures::ALL {
                procedure(&trial).unwrap_or_else(|why| {
                    panic!("{early_count} and {late_count} entries, {policy:?}, {name}: {why}")
                });
            }
        }
    }
}

/// Without the group's creation and its row, only the first marker shows where its log starts.
#[test]
fn a_group_whose_creation_and_state_are_lost_keeps_its_entries() {
    for sealed_count in [0, 3] {
        let mut first = 0;
        let history = History::write(Mode::Plain, &GROUPS, |logs| {
            first = logs[1].log.incarnation();
            (0..4).for_each(|_| logs[0].elect());
            logs[1].elect();
            (0..sealed_count).for_each(|_| logs[1].append(1));
            logs[1].log.rotate_now().unwrap();
            logs[1].append(2);
            logs[1].commit();
        });
        let fault = Fault::in_segment(first + 1, Kind::GarbledPage(STATE_OFFSET));
        let trial = Trial::new(&history, &fault);
        let fs = trial.damaged();
        fs.garble(
            Dir::Root,
            &hardlog::internal::layout::segment_name(first),
            4 * PAGE..8 * PAGE,
            1,
        );
        let ends = trial.repair(&fs, None).unwrap();
        assert_eq!(ends.get(&Some(2)), Some(&history.models[&Some(2)].next()), "{sealed_count}");
    }
}

/// Flips a bit in the sections of the batch whose first payload is `payload`.
fn damage_batch_header(fs: &SimFs, payload: &[u8]) {
    let Fault { name, kind, .. } = flip_near(fs, payload, -20);
    let Kind::FlippedBit(offset) = kind else { unreachable!() };
    fs.flip_bit(Dir::Root, &name, offset, 0);
}

/// Plans the repair of a log that has lost the batch which replaced entries 6..=10 by those up to
/// `last`, and so released their segment. The replica has committed all, and starts at `first`.
fn plan_after_lost_truncation(last: u64, first: u64) -> repair::Plan {
    let options = || Options::new().segment_size(64 << 10).background(false);
    let entry = |index, term| Entry::new(index, term, format!("entry {index} of term {term}"));
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    log.save_vote(2, 1).unwrap();
    log.append(&(1..=10).map(|index| entry(index, 2)).collect::<Vec<_>>()).unwrap();
    log.save_commit(5).unwrap();
    log.trim_prefix(6).unwrap();
    (0..2).for_each(|_| log.rotate_now().unwrap());
    log.reclaim().unwrap();
    log.save_vote(3, 2).unwrap();
    log.write(Batch::new().trim_tail(6).append((6..=last).map(|index| entry(index, 3)))).unwrap();
    log.sync().unwrap();
    log.reclaim().unwrap();
    log.close().unwrap();
    let replica = fs.kill_image();
    let (mut ahead, _) = Log::open_on(Arc::new(replica.clone()), options()).unwrap();
    ahead.save_commit(last).unwrap();
    ahead.trim_prefix(first).unwrap();
    ahead.close().unwrap();

    damage_batch_header(&fs, b"entry 6 of term 3");
    let options = RepairOptions { replica: Some(&replica), ..RepairOptions::default() };
    repair::plan(&fs, &options).unwrap()
}

/// A truncation deletes segments too, so their absence does not prove a trim.
#[test]
fn a_lost_truncation_is_not_repeated_as_the_replicas_trim() {
    let plan = plan_after_lost_truncation(10, 10);
    assert_eq!(plan.to_accept().map(|loss| loss.first), Some(6), "{plan:?}");
}

#[test]
fn replaced_entries_in_a_released_segment_do_not_count_as_lost() {
    let plan = plan_after_lost_truncation(6, 6);
    assert_eq!((plan.to_accept(), plan.after), (None, Some((6, 7))), "{plan:?}");
}

#[test]
fn a_default_log_whose_only_batch_is_lost_does_not_count_as_unused() {
    let fs = SimFs::new(1);
    let options = Options::new().segment_size(64 << 10).background(false);
    let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
    let mut added = groups.add(1).unwrap();
    groups.default_log().unwrap().append_commands(0, ["the only entry"]).unwrap();
    added.sync().unwrap();
    added.save_vote(1, 1).unwrap();
    drop(added);
    groups.close().unwrap();
    damage_batch_header(&fs, b"the only entry");
    let plan = repair::plan(&fs, &RepairOptions::default()).unwrap();
    assert!(!plan.is_unused_default_log, "{plan:?}");
}
