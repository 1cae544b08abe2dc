//! Healthy nodes may store one entry with different bytes, and still repair each other.

use std::{collections::HashMap, fmt, sync::Arc};

use hardlog::{
    Entry, Log, OnDamage, Options,
    fs::{Dir, Fs, sim::SimFs},
    internal,
    repair::{self, ApplyOptions, RepairOptions},
};
use hardlog_openraft::{Error, v0_10::message_pack::LogStore};
use openraft::{
    RaftLogReader,
    entry::RaftEntry,
    storage::{IOFlushed, RaftLogStorage},
    type_config::alias::{EntryOf, VoteOf},
};
use serde::{Deserialize, Serialize};

use crate::{log::id, now};

const COUNT: u64 = 20;
const DAMAGED: u64 = 10;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Command {
    key: String,
    labels: HashMap<u64, u64>,
    /// Only a newer release of the application has this field.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    added: String,
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.key)
    }
}

openraft::declare_raft_types!(C: D = Command);

fn open(disk: &SimFs, on_damage: OnDamage) -> Log {
    let options = Options::new().segment_size(64 << 10).background(false).on_damage(on_damage);
    Log::open_on(Arc::new(disk.clone()), options.create_if_missing(true)).unwrap().0
}

/// The disk of a node that has committed the entries of `term`.
fn replica(seed: u64, term: u64, added: &str) -> SimFs {
    let disk = SimFs::new(seed);
    let mut store = LogStore::<C>::inline(open(&disk, OnDamage::Faulty));
    now(store.save_vote(&VoteOf::<C>::new_committed(term, 1))).unwrap();
    for index in 0..COUNT {
        let labels = (0..16).map(|label| (label, index)).collect();
        let command = Command { key: format!("key-{index}"), labels, added: added.to_owned() };
        let entry = EntryOf::<C>::new_normal(id(term, 1, index), command);
        now(store.append([entry], IOFlushed::noop())).unwrap();
        now(store.save_committed(Some(id(term, 1, index)))).unwrap();
    }
    let handle = store.handle();
    drop(store);
    now(handle.close()).unwrap();
    disk.settle();
    disk
}

/// Flips a bit `distance` bytes before the key of one command.
fn damage(disk: &SimFs, distance: u64) {
    let key = format!("key-{DAMAGED}");
    for name in disk.names(Dir::Root) {
        let bytes = disk.read_file(Dir::Root, &name).unwrap();
        if let Some(at) = bytes.windows(key.len()).position(|found| found == key.as_bytes()) {
            disk.flip_bit(Dir::Root, &name, at as u64 - distance, 0);
        }
    }
}

fn assert_complete(disk: &SimFs) {
    let mut store = LogStore::<C>::inline(open(disk, OnDamage::default()));
    let read = now(async { store.get_log_reader().await.try_get_log_entries(..).await });
    assert_eq!(read.unwrap().len() as u64, COUNT);
}

#[test]
fn a_refill_takes_any_encoding_of_the_same_entry_and_nothing_else() {
    let copy = |disk: SimFs, index| open(&disk, OnDamage::Faulty).at(index).unwrap();
    for (own, other) in [("", ""), ("", "longer"), ("shorter", "")] {
        let disk = replica(1, 1, own);
        damage(&disk, 0);
        let store = LogStore::<C>::inline(open(&disk, OnDamage::Faulty));
        let right = copy(replica(2, 1, other), DAMAGED);
        assert!(store.faulty_entries()[0].matches(&right));

        let of_other_leader = copy(replica(3, 2, other), DAMAGED);
        let relabelled = Entry::with_id(right.id, of_other_leader.payload.clone());
        let truncated = Entry::with_id(right.id, right.payload.slice(..20));
        assert!(matches!(store.refill(&[of_other_leader]), Err(Error::Log(_))));
        assert!(matches!(store.refill(&[relabelled]), Err(Error::OtherEntry { .. })));
        assert!(matches!(store.refill(&[truncated]), Err(Error::Decode { .. })));
        store.refill(&[right]).unwrap();
        drop(store);
        assert_complete(&disk);
    }
}

#[test]
fn a_repair_copies_a_payload_or_a_batch_from_a_replica_with_other_bytes() {
    let peer = replica(2, 1, "longer");
    let options = RepairOptions { replica: Some(&peer), ..RepairOptions::default() };
    for distance in [0, 100] {
        let disk = replica(1, 1, "");
        damage(&disk, distance);
        let plan = repair::plan(&disk, &options).unwrap();
        assert!(!plan.is_empty() && plan.to_accept().is_none(), "{plan:?}");
        let fs: Arc<dyn Fs> = Arc::new(disk.clone());
        repair::apply(&fs, &options, &ApplyOptions::default()).unwrap();
        assert_complete(&disk);
    }
}

#[test]
fn a_comparison_ignores_the_bytes_only_of_entries_that_have_a_leader() {
    for (term, are_equal) in [(1, true), (0, false)] {
        let report =
            internal::diff(&[&replica(1, term, ""), &replica(2, term, "longer")], None, &[])
                .unwrap();
        assert_eq!(report.differences.is_empty(), are_equal);
    }
}
