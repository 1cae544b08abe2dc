//! Saving the Readies of many groups together takes one sync, and has the same effect as separate
//! saves.

use std::sync::Arc;

use hardlog::{
    Error as LogError, Groups,
    fs::{
        Fs,
        sim::{Call, EIO, Effect, Fault, SimFs, When},
    },
};
use hardlog_raft_rs::{
    Error, LogStorage, Result, Update,
    raft::{Config, RawNode, Ready},
    save_all, write_all,
};

use super::fixtures::{
    all_entries, append, entry, hard_state, ids, logger, options, snapshot, voters, with_data,
};

/// Unless `small` is set, the segments are large enough that no rotation adds syncs.
fn create_with(disk: &SimFs, small: bool) -> Groups {
    let fs: Arc<dyn Fs> = Arc::new(disk.clone());
    let options = if small { options() } else { options().segment_size(1 << 20) };
    Groups::create_on(fs, options).unwrap()
}

fn create(disk: &SimFs) -> Groups {
    create_with(disk, false)
}

fn storages(groups: &Groups, count: u64) -> Vec<LogStorage> {
    let logs = groups.add_all(1..=count).unwrap();
    let mut storages: Vec<_> = logs.into_iter().map(|log| LogStorage::new(log).unwrap()).collect();
    storages.iter_mut().for_each(|storage| storage.bootstrap(voters(&[1])).unwrap());
    storages
}

/// Creates groups whose sole voter has just become leader and has one unsaved entry.
fn leaders(groups: &Groups, count: u64) -> Vec<RawNode<LogStorage>> {
    let leader = |storage| {
        let mut node = RawNode::new(&Config::new(1), storage, &logger()).unwrap();
        node.campaign().unwrap();
        node
    };
    storages(groups, count).into_iter().map(leader).collect()
}

fn save(groups: &Groups, nodes: &mut [RawNode<LogStorage>], readies: &[Ready]) -> Result<()> {
    save_all(groups, nodes.iter_mut().map(RawNode::mut_store).zip(readies))
}

fn readies(nodes: &mut [RawNode<LogStorage>]) -> Vec<Ready> {
    nodes.iter_mut().map(RawNode::ready).collect()
}

fn propose(nodes: &mut [RawNode<LogStorage>], data: &str) {
    nodes.iter_mut().for_each(|node| node.propose(vec![], data.into()).unwrap());
}

fn advance(nodes: &mut [RawNode<LogStorage>], readies: Vec<Ready>) {
    for (node, ready) in nodes.iter_mut().zip(readies) {
        let number = ready.number();
        node.advance_append_async(ready);
        node.on_persist_ready(number);
        node.advance_apply();
    }
}

fn is_refused(result: Result<()>) -> bool {
    matches!(result, Err(Error::Log(LogError::Full { .. })))
}

#[test]
fn one_sync_covers_the_readies_of_all_groups() {
    let disk = SimFs::new(1);
    let groups = create(&disk);
    let mut nodes = leaders(&groups, 50);
    for round in 0..3 {
        let (syncs, ready) = (disk.count(Call::Sync), readies(&mut nodes));
        assert!(ready.iter().all(Ready::must_sync));
        save(&groups, &mut nodes, &ready).unwrap();
        assert_eq!(disk.count(Call::Sync), syncs + 1);
        advance(&mut nodes, ready);
        let is_committed = |node: &RawNode<LogStorage>| node.raft.raft_log.committed == 2 + round;
        assert!(nodes.iter().all(is_committed));

        // A new commit index alone needs no sync.
        let (syncs, ready) = (disk.count(Call::Sync), readies(&mut nodes));
        assert!(!ready.iter().any(Ready::must_sync));
        save(&groups, &mut nodes, &ready).unwrap();
        assert_eq!(disk.count(Call::Sync), syncs);
        advance(&mut nodes, ready);
        let commit = |node: &RawNode<LogStorage>| node.store().log().hard_state().commit;
        assert!(nodes.iter().all(|node| commit(node) == 2 + round));
        propose(&mut nodes, "x");
    }
    save_all(&groups, []).unwrap();
}

#[test]
fn a_save_waits_for_earlier_readies_of_its_groups_and_for_no_others() {
    let disk = SimFs::new(2);
    let groups = create(&disk);
    let mut nodes = leaders(&groups, 2);
    let ready = readies(&mut nodes);
    for (node, ready) in nodes.iter_mut().zip(ready) {
        node.mut_store().write(&ready).unwrap();
        node.advance_append_async(ready);
        node.read_index(b"read".to_vec());
    }
    let (written, ready) = (nodes[1].store().log().written(), readies(&mut nodes));
    assert!(!ready.iter().any(Ready::must_sync));
    assert!(nodes[1].store().log().durable() < written);
    save(&groups, &mut nodes, &ready).unwrap();
    assert!(nodes[1].store().log().durable() >= written);
}

#[test]
fn a_combined_write_equals_separate_writes() {
    let (disk, alone) = (SimFs::new(3), SimFs::new(3));
    let (groups, apart) = (create_with(&disk, true), create_with(&alone, true));
    let (mut together, mut one_by_one) = (storages(&groups, 3), storages(&apart, 3));
    let long = "x".repeat(7000);
    // Covers term changes, replaced tails, repeated entries, and updates larger than a batch.
    for (from, term, commit, data) in
        [(2, 1, 1, "a"), (3, 2, 2, "b"), (3, 2, 3, "b"), (4, 5, 3, &long), (4, 6, 4, &long)]
    {
        let entries: Vec<_> = (0..3)
            .map(|group| {
                (from..from + 1 + group).map(|i| with_data(i, term, data)).collect::<Vec<_>>()
            })
            .collect();
        let hs = hard_state(term, 1, commit);
        let update = |entries| Update { entries, hard_state: Some(&hs), ..Update::default() };
        let updates = entries.iter().map(|entries| update(entries));
        let ticket = write_all(&groups, together.iter_mut().zip(updates)).unwrap();
        for (storage, entries) in one_by_one.iter_mut().zip(&entries) {
            storage.write(update(entries)).unwrap();
        }
        for (a, b) in together.iter().zip(&one_by_one) {
            assert_eq!(
                (all_entries(a), a.log().hard_state()),
                (all_entries(b), b.log().hard_state())
            );
        }
        assert_eq!(together.iter().map(|storage| storage.log().written()).max(), Some(ticket));
    }
}

#[test]
fn snapshots_of_the_same_entry_are_installed_in_several_groups() {
    let groups = create(&SimFs::new(8));
    let mut storages = storages(&groups, 3);
    let state = |group: usize| format!("state of {group}");
    let sent: Vec<_> = (0..3).map(|group| snapshot(9, 4, &[1, 2], &state(group))).collect();
    let update = |snapshot| Update { snapshot: Some(snapshot), ..Update::default() };
    write_all(&groups, storages.iter_mut().zip(sent.iter().map(update))).unwrap();
    for (group, storage) in storages.iter().enumerate() {
        let (meta, file) = storage.restore().unwrap().unwrap();
        assert_eq!((meta.index, storage.log().first_log_index()), (9, 10));
        assert_eq!(std::io::read_to_string(file).unwrap(), state(group));
    }
}

#[test]
fn a_save_that_fails_on_a_full_disk_changes_no_group_and_can_be_retried() {
    let disk = SimFs::new(4);
    let groups = create_with(&disk, true);
    let mut nodes = leaders(&groups, 3);
    disk.set_capacity(Some(disk.used()));
    let all = |nodes: &[RawNode<LogStorage>]| {
        nodes.iter().map(|node| ids(node.store())).collect::<Vec<_>>()
    };
    let (before, ready) = (0..50)
        .find_map(|_| {
            let (before, ready) = (all(&nodes), readies(&mut nodes));
            let result = save(&groups, &mut nodes, &ready);
            if result.is_err() {
                assert!(is_refused(result));
                return Some((before, ready));
            }
            advance(&mut nodes, ready);
            propose(&mut nodes, &"x".repeat(3 << 10));
            None
        })
        .expect("the disk eventually fills up");
    assert_eq!(all(&nodes), before);
    disk.set_capacity(None);
    save(&groups, &mut nodes, &ready).unwrap();
    advance(&mut nodes, ready);
    for node in &nodes {
        assert_eq!(node.store().log().last_log_index(), Some(node.raft.raft_log.committed));
    }
}

#[test]
fn a_permanent_sync_failure_is_reported_and_nothing_becomes_durable() {
    let disk = SimFs::new(5);
    let groups = create(&disk);
    let mut nodes = leaders(&groups, 3);
    let ready = readies(&mut nodes);
    disk.inject(Fault::from_then_on(
        When::Kind(Call::Sync, disk.count(Call::Sync)),
        Effect::Fail(EIO),
    ));
    save(&groups, &mut nodes, &ready).unwrap_err();
    for log in nodes.iter().map(|node| node.store().log()) {
        assert!(log.durable() < log.written());
    }
    save(&groups, &mut nodes, &ready).unwrap_err();
}

#[test]
fn a_foreign_log_or_an_index_gap_fails_the_write_for_all_groups() {
    let (groups, others) = (create(&SimFs::new(6)), create(&SimFs::new(7)));
    let mut mixed: Vec<_> = storages(&groups, 1).into_iter().chain(storages(&others, 1)).collect();
    let entries = [entry(2, 1)];
    let update = Update { entries: &entries, ..Update::default() };
    let refused = write_all(&groups, mixed.iter_mut().map(|storage| (storage, update)));
    assert!(matches!(refused, Err(Error::Log(LogError::Invalid(_)))), "{refused:?}");
    assert!(mixed.iter().all(|storage| ids(storage).is_empty()));

    let mut two =
        others.add_all([8, 9]).unwrap().into_iter().map(|log| LogStorage::new(log).unwrap());
    let (mut valid, mut gap) = (two.next().unwrap(), two.next().unwrap());
    append(&mut valid, &[entry(1, 1)]).unwrap();
    let both = [(&mut valid, update), (&mut gap, update)];
    let refused = write_all(&others, both);
    assert!(matches!(refused, Err(Error::Log(LogError::Invalid(_)))), "{refused:?}");
    assert_eq!((ids(&valid), ids(&gap)), (vec![(1, 1)], vec![]));
}
