//! One repair restores all groups of a lost segment, also those that need a snapshot.

use super::{losses::repair, *};
use crate::{Batch, Entry, Groups, layout::segment_name};

const LAST: Index = 12;

fn payload(key: u64, index: Index) -> String {
    format!("entry {index} of group {key}")
}

/// A store whose groups share every batch. Each segment has four of their entries, of which all
/// but the last two are committed. Also returns the segment with the entries 5 to 8.
fn node(seed: u64, count: u64, change: impl Fn(u64, &mut Log)) -> (SimFs, String) {
    let fs = SimFs::new(seed);
    let groups = Groups::create_on(Arc::new(fs.clone()), options().segment_size(1 << 20)).unwrap();
    let mut logs = groups.add_all(0..count).unwrap();
    let mut middle = 0;
    for index in 1..=LAST {
        let batch = |key| {
            let mut batch = Batch::new();
            let commit = index.saturating_sub(2);
            batch.save_hard_state(crate::HardState { term: 1, vote: Some(seed), commit });
            batch.append([Entry::new(index, 1, payload(key, index))]);
            batch
        };
        let batches: Vec<_> = (0..count).map(batch).collect();
        groups.write(logs.iter_mut().zip(&batches).collect::<Vec<_>>()).unwrap();
        if index == 8 {
            middle = logs[0].wal().writer().stream.active().id();
        }
        if index % 4 == 0 {
            logs[0].rotate_now().unwrap();
        }
    }
    (0..).zip(&mut logs).for_each(|(key, log)| change(key, log));
    drop(logs);
    groups.close().unwrap();
    (fs, segment_name(middle))
}

fn compact(log: &mut Log, index: Index) {
    let mark = log.snapshots().begin(log.id_at(index).unwrap(), b"").unwrap().commit().unwrap();
    log.write(Batch::new().mark_snapshot(mark).trim_prefix(index + 1)).unwrap();
}

/// Moves a replica's group on in one of five ways, depending on its key.
fn advance(key: u64, log: &mut Log) {
    match key % 5 {
        1 => compact(log, 6),
        2 => compact(log, 10),
        3 => {
            log.save_term(2).unwrap();
            log.append_commands(2, ["later"; 3]).unwrap();
            log.save_commit(15).unwrap();
            compact(log, 14);
        }
        4 => {
            log.save_term(2).unwrap();
            log.trim_tail(LAST).unwrap();
            log.append_commands(2, ["another leader's"]).unwrap();
            log.save_commit(LAST).unwrap();
        }
        _ => {}
    }
}

#[test]
fn one_repair_restores_the_groups_that_the_replica_has_trimmed_or_overtaken() {
    let (replica, _) = node(2, 10, advance);
    let request = RepairOptions { replica: Some(&replica), ..RepairOptions::default() };
    for is_recorded in [false, true] {
        let (fs, lost) = node(1, 10, |_, _| {});
        fs.remove_file(Dir::Root, &lost);
        let open =
            || Groups::open_on(Arc::new(fs.clone()), options().segment_size(1 << 20)).unwrap().0;
        if is_recorded {
            open().close().unwrap();
        }
        let Applied { plan, report, .. } = repair(&fs, request.for_group(None));
        assert_eq!(plan.to_accept(), None);
        assert_ne!(report.outcome_as_copy(), Outcome::Damaged, "{report}");
        let groups = open();
        for group in &plan.groups {
            let (first, next) = [(1, 13), (7, 13), (11, 13), (15, 15), (1, 13)]
                [usize::try_from(group.key % 5).unwrap()];
            assert_eq!(
                (group.obstacle, group.window, group.data_loss),
                (None, (first, next), None)
            );
            assert_eq!(group.trimmed.and_then(|it| it.last).unwrap_or(0), first - 1);
            let log = groups.get(group.key).unwrap();
            assert_eq!(log.snapshot_mark().map_or(0, |mark| mark.id.index), first - 1);
            for index in first..next {
                assert_eq!(log.at(index).unwrap().payload, payload(group.key, index));
            }
        }
    }
}
