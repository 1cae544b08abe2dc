//! Repairs of logs in which the entries of all leaders have the same CRC.

use hardlog_effort::payloads::Payloads;

use super::{
    losses::{open, position, repair, snapshot_at},
    *,
};
use crate::{Class, DataLoss, Entry, Groups, HardState};

const PAYLOAD_LEN: usize = 96;
const DAMAGED: Index = 3;
/// Places in the batch of the damaged entry.
const IN_HEADER: fn(u64, u64) -> u64 = |start, _| start + 20;
const IN_PAYLOAD: fn(u64, u64) -> u64 = |_, end| end - 32;

#[derive(Clone, Debug)]
struct Cluster {
    payloads: Payloads,
    key: Option<u64>,
    term: u64,
}

/// Single logs and groups without terms, in several framings.
fn clusters() -> impl Iterator<Item = Cluster> {
    let key = |seed: u64| seed.is_multiple_of(2).then_some(7);
    (0..6).map(move |seed| Cluster { payloads: Payloads::colliding(seed), key: key(seed), term: 0 })
}

impl Cluster {
    fn entries(&self, leaders: &[u64]) -> Vec<Entry> {
        let payload = |index, leader| self.payloads.distinct(100 * leader + index, PAYLOAD_LEN);
        (1..).zip(leaders).map(|(at, &by)| Entry::new(at, self.term, payload(at, by))).collect()
    }

    /// Writes one entry of each of `leaders`. Also returns the file, start and end of each batch.
    fn node(&self, seed: u64, leaders: &[u64], commit: Index) -> (SimFs, Vec<(String, u64, u64)>) {
        let fs = SimFs::new(seed);
        let groups = Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
        let mut log = self.key.map_or_else(|| groups.default_log(), |key| groups.add(key)).unwrap();
        let mut batches = Vec::new();
        for entry in self.entries(leaders) {
            let (file, start) = position(&log);
            log.append(&[entry]).unwrap();
            batches.push((file, start, position(&log).1));
        }
        log.save_hard_state(HardState { term: self.term, vote: None, commit }).unwrap();
        log.rotate_now().unwrap();
        drop(log);
        groups.close().unwrap();
        (fs, batches)
    }

    fn damaged(&self, leaders: &[u64], commit: Index, place: fn(u64, u64) -> u64) -> SimFs {
        let (fs, batches) = self.node(1, leaders, commit);
        let (file, start, end) = &batches[usize::try_from(DAMAGED - 1).unwrap()];
        fs.flip_bit(Dir::Root, file, place(*start, *end), 3);
        fs
    }

    fn replica(&self, leaders: &[u64], commit: Index) -> SimFs {
        self.node(2, leaders, commit).0
    }

    /// Returns the entries and the recorded loss after a repair, unless the replica is rejected.
    fn repaired(&self, fs: &SimFs, replica: &SimFs) -> Option<(Vec<Entry>, Option<DataLoss>)> {
        let request = RepairOptions { replica: Some(replica), ..RepairOptions::default() };
        let request = request.for_group(self.key);
        if let Err(RepairError::Refused(Refusal::ReplicaConflicts { .. })) = request.plan(fs) {
            return None;
        }
        repair(fs, request);
        let log = open(fs, self.key);
        let entries = log.entries(1..log.next_log_index(), u64::MAX).map(Result::unwrap);
        Some((entries.collect(), log.data_loss()))
    }
}

#[test]
fn the_entry_of_a_deposed_leader_does_not_replace_a_damaged_one() {
    for cluster in clusters() {
        let replica = cluster.replica(&[1, 1, 1], 2);
        for (leaders, commit) in [(&[1, 1, 2, 2][..], 4), (&[1, 1, 2, 2], 0), (&[1, 1, 2], 3)] {
            let fs = cluster.damaged(leaders, commit, IN_PAYLOAD);
            let expected = (cluster.entries(&[1, 1]), Some(DataLoss::SyncedData));
            assert_eq!(cluster.repaired(&fs, &replica), Some(expected), "{cluster:?} {leaders:?}");
        }
    }
}

/// The repair cannot see such a commit index, and so could not lower it.
#[test]
fn no_unconfirmed_entry_is_copied_below_a_commit_index_in_a_slot() {
    for (cluster, place) in clusters().flat_map(|it| [(it.clone(), IN_HEADER), (it, IN_PAYLOAD)]) {
        let fs = SimFs::new(1);
        let groups = Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
        let mut log =
            cluster.key.map_or_else(|| groups.default_log(), |key| groups.add(key)).unwrap();
        let entries = cluster.entries(&[1, 1, 2]);
        log.append(&entries[..2]).unwrap();
        let (file, start) = position(&log);
        log.append(&entries[2..]).unwrap();
        let end = position(&log).1;
        log.save_meta(1, Class::Ordered, b"commit 3").unwrap();
        drop(log);
        groups.close().unwrap();
        fs.flip_bit(Dir::Root, &file, place(start, end), 3);
        let (kept, loss) = cluster.repaired(&fs, &cluster.replica(&[1; 3], 0)).unwrap();
        assert!(entries[..2].starts_with(&kept), "{cluster:?}");
        assert_eq!(loss, Some(DataLoss::SyncedData), "{cluster:?}");
        assert!(open(&fs, cluster.key).maybe_lost().is_some_and(|it| it <= DAMAGED), "{cluster:?}");
    }
}

#[test]
fn a_replica_that_differs_before_the_snapshot_does_not_continue_it() {
    for cluster in clusters() {
        let fs = SimFs::new(1);
        let groups = Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
        let mut log =
            cluster.key.map_or_else(|| groups.default_log(), |key| groups.add(key)).unwrap();
        let entries = cluster.entries(&[1, 2, 2, 2]);
        log.append(&entries[..2]).unwrap();
        snapshot_at(&mut log, 2);
        let (file, start) = position(&log);
        log.append(&entries[2..]).unwrap();
        drop(log);
        groups.close().unwrap();
        fs.flip_bit(Dir::Root, &file, IN_HEADER(start, 0), 3);
        let replica = cluster.replica(&[1; 4], 0);
        let request = RepairOptions { replica: Some(&replica), ..RepairOptions::default() };
        repair(&fs, request.for_group(cluster.key));
        assert!(open(&fs, cluster.key).next_log_index() <= 3, "{cluster:?}");
    }
}

#[test]
fn later_entries_with_other_bytes_confirm_nothing() {
    for cluster in clusters() {
        let replica = cluster.replica(&[1, 1, 1, 1], 2);
        for place in [IN_HEADER, IN_PAYLOAD] {
            let fs = cluster.damaged(&[1, 1, 2, 2], 4, place);
            assert_eq!(cluster.repaired(&fs, &replica), None, "{cluster:?}");
        }
    }
}

#[test]
fn a_copy_that_may_be_another_entry_is_taken_only_if_the_replica_has_committed_it() {
    for cluster in clusters() {
        for (leaders, replica_commit) in [(&[1, 1, 1][..], 2), (&[1, 1, 1, 1], 3)] {
            let fs = cluster.damaged(leaders, 2, IN_PAYLOAD);
            let replica = cluster.replica(&[1, 1, 2], replica_commit);
            let committed = &[1, 1, 2][..usize::try_from(replica_commit).unwrap()];
            let expected = (cluster.entries(committed), Some(DataLoss::SyncedData));
            assert_eq!(cluster.repaired(&fs, &replica), Some(expected), "{cluster:?} {leaders:?}");
        }
    }
}

#[test]
fn a_replica_of_another_cluster_is_rejected_although_its_ids_are_the_same() {
    for cluster in clusters().map(|cluster| Cluster { term: 1, ..cluster }) {
        let fs = cluster.damaged(&[1; 4], 4, IN_PAYLOAD);
        assert_eq!(cluster.repaired(&fs, &cluster.replica(&[2; 4], 4)), None, "{cluster:?}");
    }
}

#[test]
fn a_term_a_commit_index_or_a_later_entry_confirms_the_copy() {
    for mut cluster in clusters() {
        let leaders = [1, 1, 2, 2];
        for (term, commit, replica_len) in [(1, 0, 3), (0, 3, 3), (0, 0, 4)] {
            cluster.term = term;
            let fs = cluster.damaged(&leaders, commit, IN_PAYLOAD);
            let replica = cluster.replica(&leaders[..replica_len], commit);
            let expected = (cluster.entries(&leaders), None);
            assert_eq!(cluster.repaired(&fs, &replica), Some(expected), "{cluster:?} {commit}");
        }
    }
}

#[test]
fn a_backup_restores_the_last_entry_only_if_it_has_the_same_batch() {
    for (cluster, is_stale) in clusters().zip([false, false, true, true]) {
        let fs = cluster.replica(&[1, 1], 0);
        let mut log = open(&fs, cluster.key);
        let mut backups = Vec::new();
        for leader in [1, 2] {
            let entry = cluster.entries(&[1, 1, leader]).pop();
            log.write(crate::Batch::new().trim_tail(DAMAGED).append(entry)).unwrap();
            log.sync().unwrap();
            backups.push(fs.kill_image());
        }
        let (file, end) = position(&log);
        log.rotate_now().unwrap();
        drop(log);
        fs.flip_bit(Dir::Root, &file, IN_PAYLOAD(0, end), 3);
        let (entries, loss) = cluster.repaired(&fs, &backups[usize::from(!is_stale)]).unwrap();
        assert_eq!(loss, is_stale.then_some(DataLoss::SyncedData), "{cluster:?}");
        assert_eq!(
            entries,
            cluster.entries(&[1, 1, 2][..3 - usize::from(is_stale)]),
            "{cluster:?}"
        );
    }
}

/// The repair of another group replaces the damaged segment, which then exists only among the
/// preserved files. The backup's copy of it went unrecognized, and the entries were dropped.
#[test]
fn a_backup_also_has_the_same_batch_as_a_preserved_segment() {
    let fs = SimFs::new(1);
    let groups = crate::Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
    let [mut log, mut other] = [7, 8].map(|key| groups.add(key).unwrap());
    let ends = [&mut other, &mut log].map(|log| {
        log.append_commands(0, [vec![1; PAYLOAD_LEN]]).unwrap();
        position(log).1
    });
    let (file, start) = position(&log);
    log.append_commands(0, ["last"]).unwrap();
    drop((log, other));
    groups.close().unwrap();
    let backup = fs.kill_image();
    for offset in [IN_PAYLOAD(0, ends[0]), IN_PAYLOAD(0, ends[1]), IN_HEADER(start, 0)] {
        fs.flip_bit(Dir::Root, &file, offset, 3);
    }
    let request = RepairOptions { replica: Some(&backup), ..RepairOptions::default() };
    losses::repair(&fs, request.for_group(Some(8)));
    assert!(!fs.names(Dir::Root).contains(&file));
    let plan = losses::repair(&fs, request.for_group(Some(7))).plan;
    assert_eq!((plan.after, plan.loss), (Some((1, 3)), None));
}

#[test]
fn peers_are_not_asked_for_a_payload_that_only_its_crc_identifies() {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    log.append_commands(0, [vec![1; PAYLOAD_LEN]]).unwrap();
    let (file, end) = position(&log);
    log.save_commit(1).unwrap();
    // The loss of this batch prevents the open.
    let (_, start) = position(&log);
    log.append_commands(0, ["last"]).unwrap();
    log.close().unwrap();
    fs.flip_bit(Dir::Root, &file, IN_PAYLOAD(0, end), 3);
    fs.flip_bit(Dir::Root, &file, IN_HEADER(start, 0), 3);
    let error = Log::examine_on(Arc::new(fs), Arc::new(SimFs::new(5)), options()).unwrap_err();
    assert!(error.to_string().contains("cannot be repaired from peers"), "{error}");
}
