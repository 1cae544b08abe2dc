//! Damages each batch of a log without terms that has received a snapshot, but has not installed
//! it. The snapshot contradicts the uncommitted entries, although their ids agree.

use hardlog::{EntryId, fs::Fs};
use hardlog_effort::budget;
use hardlog_tests::mode::Mode;

use super::{
    faults::Fault,
    history::{History, Key, Member, Style},
    procedures::Trial,
};

const RECEIVED: u64 = 7;

/// Commits entries 1 to 4, and leaves 5 to 10 uncommitted.
fn write(key: Key, trim: fn(&mut Member, u64)) -> History {
    History::write_as(Style::Termless, Mode::of_seed(0), &[key], |members| {
        let member = &mut members[0];
        member.append(4);
        member.commit();
        trim(member, 0);
        member.set_slot(vec![1]);
        member.append(6);
        member.set_slot(vec![2]);
        let file = member.log.snapshots().begin(EntryId::new(RECEIVED, 0), b"").unwrap();
        file.commit().unwrap();
    })
}

/// Returns whether the repair has marked the snapshot, in which case no entry may follow it.
fn is_marked_alone(trial: &Trial<'_>, key: Key, replica: Option<&dyn Fs>) -> bool {
    let context = format!("{key:?}, {:?}, with a replica: {}", trial.fault, replica.is_some());
    let fs = trial.damaged();
    let ends = trial.repair(&fs, replica).unwrap_or_else(|e| panic!("{context}: {e}"));
    if !ends.contains_key(&key) {
        return false;
    }
    let groups = trial.open(&fs).unwrap();
    let log = key.map_or_else(|| groups.default_log(), |key| groups.get(key)).unwrap();
    let is_marked = log.snapshot_mark().is_some_and(|mark| mark.id.index == RECEIVED);
    if is_marked {
        let window = (log.first_log_index(), log.next_log_index());
        assert_eq!(window, (RECEIVED + 1, RECEIVED + 1), "{context}");
    }
    is_marked
}

#[test]
fn no_repair_continues_an_uninstalled_snapshot_with_the_entries_of_a_deposed_leader() {
    let mut marked_count = 0;
    for key in [None, Some(1)] {
        for trim in [Member::trim_applied, Member::compact] {
            let history = write(key, trim);
            for fault in Fault::at_batches(&history.fs).iter().step_by(budget(3, 1)) {
                let trial = Trial::new(&history, fault);
                // The replica has followed the same deposed leader.
                for replica in [None, Some(&history.fs as &dyn Fs)] {
                    marked_count += u32::from(is_marked_alone(&trial, key, replica));
                }
            }
        }
    }
    assert!(marked_count > 0, "no repair has used the snapshot");
}
