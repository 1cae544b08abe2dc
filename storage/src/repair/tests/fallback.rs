//! A healthy replica helps although its snapshot, its first entry or its last entries differ.

use super::*;
use crate::{Batch, DataLoss};

const MARKED: &str = "00000000000000000004-0000000001.snap";

/// Marks a snapshot of the entry `index`, and trims the entries up to it.
fn compact(log: &mut Log, index: Index) {
    let mark = log.snapshots().begin(log.id_at(index).unwrap(), b"").unwrap().commit().unwrap();
    log.write(Batch::new().mark_snapshot(mark).trim_prefix(index + 1)).unwrap();
}

/// A node whose snapshot of entry 4 is lost. Entries 5 and 6 are of term 2 and not committed.
fn without_snapshot() -> SimFs {
    let (fs, mut log) = committed_up_to_4(1, 2);
    log.append_commands(2, ["deposed"; 2]).unwrap();
    compact(&mut log, 4);
    log.close().unwrap();
    fs.remove_file(Dir::Snapshots, MARKED);
    fs
}

/// A replica that has committed the entries 5 to 8 of term 3, with a snapshot of entry `index`.
fn of_later_leader(index: Index) -> SimFs {
    let (fs, mut log) = committed_up_to_4(2, 3);
    log.append_commands(3, ["current"; 4]).unwrap();
    log.save_commit(8).unwrap();
    compact(&mut log, index);
    log.close().unwrap();
    fs
}

fn repair_from(fs: &SimFs, replica: &SimFs) -> (Plan, Log) {
    let shared: Arc<dyn Fs> = Arc::new(fs.clone());
    let request = RepairOptions { replica: Some(replica), ..RepairOptions::default() };
    let planned = plan(fs, &request).unwrap();
    let accept = planned.to_accept().map(|loss| loss.first..=loss.last.unwrap_or(u64::MAX));
    let how = ApplyOptions { accept, options: options(), ..ApplyOptions::default() };
    let applied = apply(&shared, &request, &how).unwrap();
    assert_eq!(applied.report.outcome(), Outcome::Clean, "{}", applied.report);
    let (log, _) = Log::open_on(shared, options()).unwrap();
    assert_eq!(planned.data_loss, log.data_loss());
    (planned, log)
}

#[test]
fn a_snapshot_of_a_later_term_does_not_put_an_intact_vote_in_doubt() {
    let (plan, log) = repair_from(&without_snapshot(), &of_later_leader(8));
    assert!(!plan.vows_doubtful);
    assert_eq!(log.snapshot_mark().map(|mark| mark.id), Some(EntryId::new(8, 3)));
    assert_eq!(log.hard_state(), crate::HardState { term: 3, vote: None, commit: 8 });
    assert_eq!((log.next_log_index(), log.data_loss()), (9, None));
}

#[test]
fn the_entries_of_a_deposed_leader_are_dropped_only_with_consent() {
    for index in [2, 4] {
        let (plan, log) = repair_from(&without_snapshot(), &of_later_leader(index));
        assert_eq!(plan.to_accept().map(Loss::range).as_deref(), Some("5..6"), "{index}");
        assert_eq!(log.snapshot_mark().map(|mark| mark.id.index), Some(index));
        assert_eq!((log.first_log_index(), log.next_log_index()), (index + 1, 5));
        assert_eq!((log.hard_state().vote, log.data_loss()), (Some(1), Some(DataLoss::SyncedData)));
    }
}

#[test]
fn a_replica_that_contradicts_a_committed_entry_is_refused() {
    let (fs, mut log) = committed_up_to_4(1, 2);
    log.append_commands(2, ["committed"; 2]).unwrap();
    log.save_commit(6).unwrap();
    compact(&mut log, 4);
    log.close().unwrap();
    fs.remove_file(Dir::Snapshots, MARKED);
    let replica = of_later_leader(2);
    let planned = plan(&fs, &RepairOptions { replica: Some(&replica), ..RepairOptions::default() });
    assert!(matches!(planned, Err(RepairError::Refused(Refusal::ReplicaConflicts { .. }))));
}

/// The replica has trimmed all that could be compared, so only its term shows that it is foreign.
#[test]
fn a_snapshot_of_an_earlier_term_than_a_committed_entry_is_refused() {
    for (term, is_refused) in [(3, false), (4, true)] {
        let (fs, mut log) = committed_up_to_4(1, term);
        log.append_commands(term, ["kept"]).unwrap();
        log.save_commit(5).unwrap();
        log.sync().unwrap();
        let damaged = log.wal().writer().stream.offsets().end();
        log.append_commands(term, ["lost"]).unwrap();
        log.save_vote(term + 1, 1).unwrap();
        log.close().unwrap();
        fs.flip_bit(Dir::Root, FILE, damaged + 20, 3);
        let replica = of_later_leader(8);
        let request = RepairOptions { replica: Some(&replica), ..RepairOptions::default() };
        match plan(&fs, &request) {
            Ok(planned) => assert_eq!((planned.after, is_refused), (Some((9, 9)), false)),
            Err(error) => assert!(is_refused && error.to_string().contains("conflicts"), "{error}"),
        }
    }
}
