//! A copy from another log replaces a lost entry or snapshot only if it is shown to belong there.

use std::{io::Write, sync::Arc};

use hardlog::{
    Batch, Class, Entry, EntryId, Error, Groups, Log, OnDamage, Options,
    fs::{Dir, sim::SimFs},
    internal::layout::segment_name,
    repair::{Refusal, RepairError, RepairOptions},
};
use hardlog_effort::payloads::Payloads;
use hardlog_tests::{evidence, files, repair::repair};

/// An entry without a term. Those of all leaders have the same CRC.
fn entry(index: u64, leader: u64) -> Entry {
    Entry::new(index, 0, Payloads::colliding(1).incompressible(100 * leader + index, 200))
}

fn options() -> Options {
    Options::new().segment_size(64 << 10).background(false).on_damage(OnDamage::Faulty)
}

fn open(fs: &SimFs) -> Log {
    Log::open_on(Arc::new(fs.clone()), options()).unwrap().0
}

/// Writes entry 1, then 2 and 3 of `leader` in one batch, and then a commit index in a slot.
fn node(seed: u64, leader: u64, options: Options) -> SimFs {
    let fs = SimFs::new(seed);
    let mut log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
    log.append(&[entry(1, 1)]).unwrap();
    log.append(&[entry(2, leader), entry(3, leader)]).unwrap();
    log.save_meta(1, Class::Ordered, b"commit 3").unwrap();
    log.close().unwrap();
    fs
}

/// Inverts the first `len` bytes of each of these entries of leader 1.
fn damage(fs: &SimFs, indexes: &[u64], len: usize) {
    let mut bytes = fs.read_file(Dir::Root, &segment_name(1)).unwrap();
    for &index in indexes {
        let at = files::find_all(&bytes, &entry(index, 1).payload).next().unwrap();
        bytes[at..at + len].iter_mut().for_each(|byte| *byte = !*byte);
    }
    fs.write_file(Dir::Root, &segment_name(1), &bytes);
}

fn entries(log: &Log) -> Vec<Entry> {
    log.entries(1..u64::MAX, u64::MAX).map(Result::unwrap).collect()
}

#[test]
fn without_terms_a_refill_needs_the_digest_to_confirm_it() {
    for (compression, len) in [(false, 1), (false, 20), (true, 1), (true, 20)] {
        let fs = node(1, 1, options().compression(compression));
        damage(&fs, &[3], len);
        let mut log = open(&fs);
        for refused in [log.refill(&entry(3, 2)), log.write(Batch::new().refill(entry(3, 2)))] {
            assert!(matches!(refused, Err(Error::Invalid(_))), "{compression} {len}: {refused:?}");
        }
        log.refill(&entry(3, 1)).unwrap();
        if len > 1 {
            assert!(log.refill(&entry(2, 2)).is_err());
            log.refill(&entry(2, 1)).unwrap();
        }
        assert_eq!(entries(&log), [1, 2, 3].map(|index| entry(index, 1)));
    }
}

#[test]
fn without_terms_the_damaged_entries_of_one_batch_are_refilled_together() {
    let fs = node(1, 1, options());
    damage(&fs, &[2, 3], 20);
    let mut log = open(&fs);
    assert!(log.refill(&entry(2, 1)).is_err());
    assert!(log.write(Batch::new().refill(entry(2, 1)).refill(entry(3, 2))).is_err());
    let twice = log.write(Batch::new().refill(entry(2, 2)).refill(entry(2, 1)).refill(entry(3, 1)));
    assert!(twice.is_err());
    log.write(Batch::new().refill(entry(2, 1)).refill(entry(3, 1))).unwrap();
    assert_eq!(entries(&log), [1, 2, 3].map(|index| entry(index, 1)));
}

#[test]
fn without_terms_a_repair_copies_only_what_the_digest_confirms() {
    for (leader, len) in [(1, 1), (1, 20), (2, 1), (2, 20)] {
        let fs = node(1, 1, options());
        damage(&fs, &[2, 3], len);
        let replica = node(2, leader, options());
        repair(&fs, &RepairOptions { replica: Some(&replica), ..RepairOptions::default() })
            .unwrap();
        let log = open(&fs);
        let kept = (1..=if leader == 1 { 3 } else { 1 }).map(|index| entry(index, 1));
        assert_eq!(entries(&log), kept.collect::<Vec<_>>(), "{leader} {len}");
        assert_eq!(log.data_loss().is_some(), leader == 2, "{leader} {len}");
    }
}

/// Commits `count` entries, of which only entry 20 depends on `owner`, and takes a snapshot.
fn shard(key: Option<u64>, term: u64, owner: u64, count: u64) -> SimFs {
    let fs = SimFs::new(owner);
    let groups = Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
    let mut log = key.map_or_else(|| groups.default_log(), |key| groups.add(key)).unwrap();
    let payload = |index| entry(index, if index == 20 { owner } else { 0 }).payload;
    log.append_commands(term, (1..=count).map(payload)).unwrap();
    log.save_commit(count).unwrap();
    let mut file = log.snapshots().begin(EntryId::new(30, term), b"").unwrap();
    write!(file, "the state of {owner}").unwrap();
    log.write(Batch::new().mark_snapshot(file.commit().unwrap()).trim_prefix(11)).unwrap();
    drop(log);
    groups.close().unwrap();
    fs
}

#[test]
fn a_replica_that_differs_in_one_committed_entry_supplies_no_snapshot() {
    for (key, term) in [(None, 0), (None, 1), (Some(7), 0), (Some(7), 1)] {
        let fs = shard(key, term, 1, 150);
        for name in fs.names(Dir::Snapshots) {
            fs.remove_file(Dir::Snapshots, &name);
        }
        let plan = |replica: &SimFs| {
            let request = RepairOptions { replica: Some(replica), ..RepairOptions::default() };
            request.for_group(key).plan(&fs)
        };
        assert_eq!(plan(&shard(key, term, 1, 50)).unwrap().hopeless, None);
        let foreign = plan(&shard(key, term, 2, 50));
        let is_refused = matches!(
            foreign,
            Err(RepairError::Refused(Refusal::ReplicaConflicts { index: 20, .. }))
        );
        assert!(is_refused, "{key:?} {term}: {foreign:?}");
    }
}

/// The application in this test keeps its commit index in a slot.
#[test]
fn replaced_entries_without_terms_return_only_with_the_slots_of_their_time() {
    for (changes_slot, is_sealed) in [(false, false), (true, false), (false, true), (true, true)] {
        let fs = SimFs::new(1);
        let options = Options::new().background(false);
        let mut log = Log::create_on(Arc::new(fs.clone()), options.clone()).unwrap();
        log.append_commands(0, ["old"; 20]).unwrap();
        log.sync().unwrap();
        let new = (10..=20).map(|index| Entry::new(index, 0, "new"));
        log.write(Batch::new().trim_tail(10).append(new)).unwrap();
        log.sync().unwrap();
        let newest = evidence::segments(&fs).pop().unwrap();
        let replacing = newest.headers.iter().rfind(|it| !it.marker).unwrap().at as u64;
        if changes_slot {
            log.save_meta(1, Class::Ordered, b"commit 20").unwrap();
        }
        if is_sealed {
            // The next segment repeats all slots, so the damage itself hides none.
            log.rotate_now().unwrap();
        }
        log.close().unwrap();
        for name in fs.names(Dir::Root).iter().filter(|name| name.ends_with(".idx")) {
            fs.remove_file(Dir::Root, name);
        }
        fs.flip_bit(Dir::Root, &newest.name, replacing + 20, 0);
        let plan = hardlog::repair::plan(&fs, &RepairOptions::default()).unwrap();
        let rewind = hardlog::repair::Step::Rewind(1, 20, changes_slot.into());
        assert!(plan.steps.contains(&rewind), "{:?}", plan.steps);
        assert_eq!(plan.slots_doubtful, changes_slot || !is_sealed);
    }
}
