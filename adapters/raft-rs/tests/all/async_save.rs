//! `save_async` invokes its callbacks in order, and only once the Ready is durable.

use std::sync::{Arc, Mutex};

use hardlog::fs::sim::{Call, EIO, Effect, Fault, SimFs, When};
use hardlog_raft_rs::{
    LogStorage,
    raft::{Config, RawNode, Ready},
};

use super::fixtures::{logger, open, voters};

/// A sole voter that has just become leader and has one unsaved entry.
fn leader(disk: &SimFs) -> RawNode<LogStorage> {
    let mut storage = open(disk);
    storage.bootstrap(voters(&[1])).unwrap();
    let mut node = RawNode::new(&Config::new(1), storage, &logger()).unwrap();
    node.campaign().unwrap();
    node
}

/// The results that the callbacks have received, in order.
type Persisted = Arc<Mutex<Vec<Result<u64, String>>>>;

fn save(node: &mut RawNode<LogStorage>, persisted: &Persisted) -> Ready {
    let ready = node.ready();
    let persisted = Arc::clone(persisted);
    let done = move |result: hardlog::Result<u64>| {
        persisted.lock().unwrap().push(result.map_err(|e| e.to_string()));
    };
    node.mut_store().save_async(&ready, done).unwrap();
    ready
}

#[test]
fn callbacks_run_in_order_once_a_sync_covers_their_readies() {
    let disk = SimFs::new(1);
    let (mut node, persisted) = (leader(&disk), Persisted::default());
    let mut numbers = Vec::new();
    for i in 0..5 {
        let ready = save(&mut node, &persisted);
        assert!(ready.must_sync());
        numbers.push(ready.number());
        node.advance_append_async(ready);
        // The entry is readable immediately, as raft-rs requires, but not yet durable.
        assert_eq!(node.store().log().last_log_index(), Some(2 + i));
        node.propose(vec![], format!("{i}").into()).unwrap();
    }
    assert_eq!(*persisted.lock().unwrap(), []);
    assert_eq!(node.raft.raft_log.committed, 1, "nothing is durable anywhere");
    let syncs = disk.count(Call::Sync);
    node.store().log().sync().unwrap();
    assert_eq!(disk.count(Call::Sync), syncs + 1, "one sync covers all Readies");
    let expected: Vec<_> = numbers.iter().map(|number| Ok(*number)).collect();
    assert_eq!(*persisted.lock().unwrap(), expected);
    node.on_persist_ready(*numbers.last().unwrap());
    assert_eq!(node.raft.raft_log.committed, 6);
}

#[test]
fn a_commit_only_ready_waits_for_earlier_readies_but_needs_no_sync() {
    let disk = SimFs::new(2);
    let (mut node, persisted) = (leader(&disk), Persisted::default());
    let first = save(&mut node, &persisted);
    let number = first.number();
    node.advance_append_async(first);
    node.store().log().sync().unwrap();
    node.on_persist_ready(number);
    let second = save(&mut node, &persisted);
    assert!(!second.must_sync() && second.hs().is_some());
    let number = second.number();
    node.advance_append_async(second);
    // The callback succeeds at the next sync attempt, even if the Ready's own write is not synced.
    disk.inject(Fault::from_then_on(When::Kind(Call::Sync, 0), Effect::Fail(EIO)));
    assert!(node.store().log().sync().is_err());
    assert_eq!(persisted.lock().unwrap().last(), Some(&Ok(number)));
}

/// Checks that `save` first syncs a Ready that `earlier` wrote without waiting, because `advance`
/// commits its entries.
fn saved_after(earlier: impl Fn(&mut RawNode<LogStorage>, &Ready)) {
    let disk = SimFs::new(5);
    let mut node = leader(&disk);
    let first = node.ready();
    assert!(first.must_sync());
    earlier(&mut node, &first);
    let written = node.store().log().written();
    node.advance_append_async(first);
    node.read_index(b"read".to_vec());
    let second = node.ready();
    assert!(!second.must_sync(), "this Ready has no entries or vote");
    assert!(node.store().log().durable() < written);
    node.mut_store().save(&second).unwrap();
    assert!(node.store().log().durable() >= written);
    let light = node.advance(second);
    assert_eq!(light.commit_index(), Some(2));
    node.mut_store().save_light(&light).unwrap();

    // With no write outstanding, `save` does not sync.
    let syncs = disk.count(Call::Sync);
    node.read_index(b"read".to_vec());
    let third = node.ready();
    assert!(!third.must_sync());
    node.mut_store().save(&third).unwrap();
    node.advance(third);
    assert_eq!(disk.count(Call::Sync), syncs);
}

#[test]
fn a_save_waits_for_earlier_asynchronous_writes() {
    saved_after(|node, ready| node.mut_store().save_async(ready, |_| ()).unwrap());
    saved_after(|node, ready| {
        node.mut_store().write(ready).unwrap();
    });
}

#[test]
fn a_failed_sync_is_reported_to_the_callback() {
    let disk = SimFs::new(3);
    let (mut node, persisted) = (leader(&disk), Persisted::default());
    let ready = save(&mut node, &persisted);
    node.advance_append_async(ready);
    disk.inject(Fault::from_then_on(When::Mutating(disk.ops()), Effect::Fail(EIO)));
    assert!(node.store().log().sync().is_err());
    let _ = node.store().log().sync();
    let persisted = persisted.lock().unwrap();
    assert!(matches!(persisted[..], [Err(_)]), "{persisted:?}");
}

#[test]
fn a_save_that_failed_on_a_full_disk_can_be_retried() {
    let disk = SimFs::new(4);
    let mut node = leader(&disk);
    disk.set_capacity(Some(disk.used()));
    let data = "x".repeat(8 << 10);
    let (ready, error) = (0..20)
        .find_map(|_| {
            let ready = node.ready();
            let error = node.mut_store().save(&ready).err();
            if let Some(error) = error {
                return Some((ready, error));
            }
            node.advance(ready);
            node.advance_apply();
            node.propose(vec![], data.clone().into()).unwrap();
            None
        })
        .expect("the disk eventually fills up");
    assert!(matches!(error, hardlog_raft_rs::Error::Log(hardlog::Error::Full { .. })), "{error}");
    disk.set_capacity(None);
    node.mut_store().save(&ready).unwrap();
    node.advance(ready);
    let (log, raft) = (node.store().log(), &node.raft.raft_log);
    assert_eq!((log.last_log_index(), raft.committed), (Some(raft.persisted), raft.persisted));
}
