//! A repair of all groups restores one that ends with the uncommitted entries of a deposed leader.

use super::{
    losses::{open, position, repair},
    *,
};
use crate::{Batch, Entry, Groups, HardState};

const KEY: u64 = 7;
/// The local log's commit index.
const COMMIT: Index = 9;
/// The first entry on which the two logs differ.
const FORK: Index = 11;
/// The local log's last entry.
const LAST: Index = 14;

/// The leaders of one node's entries.
#[derive(Clone, Copy, Debug)]
struct History {
    has_terms: bool,
    /// The leader from `fork` on. Leader 1 wrote the earlier entries.
    leader: u64,
    fork: Index,
    last: Index,
    commit: Index,
}

impl History {
    fn entry(self, index: Index) -> Entry {
        let leader = if index < self.fork { 1 } else { self.leader };
        Entry::new(index, leader * u64::from(self.has_terms), format!("leader {leader}"))
    }

    /// Writes one segment for every four entries. Returns those segments too.
    fn write(self, snapshot: Option<Index>) -> (SimFs, Vec<String>) {
        let fs = SimFs::new(self.leader);
        let groups = Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
        let mut log = groups.add(KEY).unwrap();
        let mut files = Vec::new();
        log.save_vote(self.leader, 1).unwrap();
        for index in 1..=self.last {
            log.append(&[self.entry(index)]).unwrap();
            if index % 4 == 0 {
                files.push(position(&log).0);
                log.rotate_now().unwrap();
            }
        }
        let mut batch = Batch::new();
        batch.save_hard_state(HardState { term: self.leader, vote: Some(1), commit: self.commit });
        if let Some(index) = snapshot {
            let writer = log.snapshots().begin(log.id_at(index).unwrap(), b"").unwrap();
            batch.mark_snapshot(writer.commit().unwrap()).trim_prefix(index + 1);
        }
        log.write(&batch).unwrap();
        drop(log);
        groups.close().unwrap();
        (fs, files)
    }
}

/// Repairs a node that has lost its segment number `lost`. Returns the plan for its group.
fn repair_from(replica: &SimFs, has_terms: bool, lost: usize) -> (SimFs, History, GroupPlan) {
    let ours = History { has_terms, leader: 2, fork: FORK, last: LAST, commit: COMMIT };
    let (fs, files) = ours.write(None);
    fs.remove_file(Dir::Root, &files[lost]);
    let request = RepairOptions { replica: Some(replica), ..RepairOptions::default() };
    let plan = repair(&fs, request.for_group(None)).plan;
    assert_eq!(plan.to_accept(), None);
    (fs, ours, plan.groups[0])
}

#[test]
fn a_replica_restores_the_group_wherever_its_snapshot_and_the_damage_are() {
    let snapshots = [None, Some(6), Some(9), Some(10), Some(11), Some(12), Some(16)];
    for (has_terms, last) in [(true, 13), (true, 16), (false, 14), (false, 16)] {
        let theirs = History { has_terms, leader: 3, fork: FORK, last, commit: last };
        for snapshot in snapshots.into_iter().filter(|index| *index <= Some(last)) {
            let (replica, _) = theirs.write(snapshot);
            for lost in [1, 2] {
                let (fs, ours, group) = repair_from(&replica, has_terms, lost);
                let case = format!("{theirs:?} {snapshot:?} {lost} {group:?}");
                assert_eq!(group.obstacle, None, "{case}");
                let log = open(&fs, Some(KEY));
                let first = log.first_log_index();
                let next = log.next_log_index();
                assert_eq!(log.snapshot_mark().map_or(0, |mark| mark.id.index), first - 1);
                let holds = |history: History| {
                    (first..next).all(|index| log.at(index).unwrap() == history.entry(index))
                };
                let is_kept = holds(ours) && next == LAST + 1 && first <= FORK;
                assert!(is_kept || (holds(theirs) && next > last.min(LAST)), "{case}");
                assert!(!is_kept || log.hard_state().commit < FORK, "{case}");
                assert!(log.data_loss() < Some(crate::DataLoss::SyncedData), "{case}");
            }
        }
    }
}

#[test]
fn entries_are_not_replaced_if_they_are_committed_or_the_replicas_are_not() {
    for has_terms in [true, false] {
        for (fork, commit) in [(COMMIT, 16), (FORK, FORK - 1)] {
            let theirs = History { has_terms, leader: 3, fork, last: 16, commit };
            let lost = if fork == COMMIT { 1 } else { 2 };
            let (_, _, group) = repair_from(&theirs.write(None).0, has_terms, lost);
            assert!(group.obstacle.is_some() && !group.rebuilt, "{theirs:?} {group:?}");
        }
    }
}
