//! A disk loses part of a synced batch, and leaves other bytes with the same CRCs in its place.
//!
//! Only the batch's digest shows this. Once a scan has seen that, no read, rewrite or repair may
//! pass the old bytes on.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::SeqCst},
};

use hardlog::{
    Entry, Error, GroupBatch, Groups, HardState, Log, OnDamage, Options,
    fs::{Dir, sim::SimFs},
    inspect::{Outcome, VerifyOptions, verify},
    layout::segment_name,
    repair::RepairOptions,
};
use hardlog_effort::payloads::Payloads;
use hardlog_tests::{
    files,
    intercept::{CallKind, Intercepted},
    repair::repair,
};

const PAYLOAD_LEN: usize = 200;
const ROUNDS: u64 = 3;
const DAMAGED_ROUND: u64 = 1;

/// Each round writes one batch of eight entries.
#[derive(Clone, Copy, Debug)]
struct Store {
    /// With 0, the default log has all entries. Otherwise the groups share them.
    group_count: u64,
    compression: bool,
}

/// With eight groups, the index locates each entry without its batch header.
fn stores() -> impl Iterator<Item = Store> {
    let both = |group_count| [false, true].map(|compression| Store { group_count, compression });
    [0, 2, 8].into_iter().flat_map(both)
}

fn payload(id: u64) -> Vec<u8> {
    Payloads::colliding(1).incompressible(id, PAYLOAD_LEN)
}

impl Store {
    fn options(self) -> Options {
        let options = Options::new().segment_size(64 << 10).background(false);
        options.compression(self.compression).on_damage(OnDamage::Faulty)
    }

    fn keys(self) -> std::ops::RangeInclusive<u64> {
        self.group_count.min(1)..=self.group_count
    }

    fn log(groups: &Groups, key: u64) -> Log {
        if key == 0 { groups.default_log() } else { groups.get(key) }.unwrap()
    }

    fn entries(self, key: u64, round: u64) -> Vec<Entry> {
        let count = 8 / self.group_count.max(1);
        let indexes = round * count + 1..=(round + 1) * count;
        indexes.map(|index| Entry::new(index, 1, payload(100 * key + index))).collect()
    }

    fn all_entries(self, key: u64) -> Vec<Entry> {
        (0..ROUNDS).flat_map(|round| self.entries(key, round)).collect()
    }

    fn create(self, seed: u64, is_sealed: bool) -> SimFs {
        let fs = SimFs::new(seed);
        let groups = Groups::create_on(Arc::new(fs.clone()), self.options()).unwrap();
        drop(groups.add_all(1..=self.group_count).unwrap());
        for round in 0..ROUNDS {
            let mut batch = GroupBatch::new();
            for key in self.keys() {
                let entries = self.entries(key, round);
                let commit = entries.last().unwrap().id.index;
                batch.group(key).append(entries);
                batch.group(key).save_hard_state(HardState { term: 1, vote: None, commit });
            }
            match self.group_count {
                0 => groups.default_log().unwrap().write(batch.group(0)).unwrap(),
                _ => groups.writer().write(&batch).unwrap(),
            };
        }
        if is_sealed {
            groups.default_log().unwrap().rotate_now().unwrap();
        }
        groups.close().unwrap();
        fs
    }

    /// Replaces one payload of the damaged round with another that has the same CRC.
    fn damaged(self, is_sealed: bool) -> SimFs {
        let fs = self.create(1, is_sealed);
        let lost = self.entries(self.group_count, DAMAGED_ROUND).remove(0).payload;
        let name = segment_name(if self.group_count == 0 { 1 } else { 2 });
        let mut bytes = fs.read_file(Dir::Root, &name).unwrap();
        let at = files::find_all(&bytes, &lost).next().unwrap();
        bytes[at..at + PAYLOAD_LEN].copy_from_slice(&payload(u64::MAX));
        fs.write_file(Dir::Root, &name, &bytes);
        fs
    }

    fn open(self, fs: &SimFs) -> Groups {
        Groups::open_on(Arc::new(fs.clone()), self.options()).unwrap().0
    }

    /// Checks that exactly the entries of the damaged round are faulty, for each way to read them.
    fn assert_faulty(self, groups: &Groups) {
        for key in self.keys() {
            let log = Self::log(groups, key);
            let lost: Vec<_> = self.entries(key, DAMAGED_ROUND).iter().map(|it| it.id).collect();
            for entry in self.all_entries(key) {
                let index = entry.id.index;
                let expected = Some(entry).filter(|entry| !lost.contains(&entry.id));
                assert_eq!(log.at(index).ok(), expected, "{self:?}");
                let mut scanned = log.entries(index..log.next_log_index(), u64::MAX);
                assert_eq!(scanned.next().unwrap().ok(), expected, "{self:?}");
            }
            let faulty: Vec<_> = log.faulty_entries().iter().map(|it| it.id).collect();
            assert_eq!(faulty, lost, "{self:?}");
        }
    }

    fn assert_intact(self, groups: &Groups) {
        for key in self.keys() {
            let log = Self::log(groups, key);
            let found: Result<Vec<_>, _> = log.entries(1..log.next_log_index(), u64::MAX).collect();
            assert_eq!(found.unwrap(), self.all_entries(key), "{self:?}");
        }
    }
}

#[test]
fn verify_names_the_digest() {
    for (store, is_sealed) in stores().flat_map(|it| [(it, false), (it, true)]) {
        let report = verify(&store.damaged(is_sealed), VerifyOptions::new(), &mut |_| {}).unwrap();
        assert_eq!(report.outcome(), Outcome::Damaged, "{store:?}");
        assert!(report.findings.iter().any(|it| it.detail.contains("digest")), "{store:?}");
    }
}

#[test]
fn an_open_serves_no_log_with_such_a_batch_in_the_newest_segment() {
    for store in stores() {
        let opened = Groups::open_on(Arc::new(store.damaged(false)), store.options());
        let log = opened.and_then(|(groups, _)| groups.get(store.group_count));
        assert!(matches!(log, Err(Error::Corrupt(_))), "{store:?}: {log:?}");
    }
}

#[test]
fn after_a_scrub_the_entries_are_faulty_until_they_are_refilled() {
    for store in stores() {
        let fs = store.damaged(true);
        let groups = store.open(&fs);
        // These reads fill the caches. One of them cannot notice the fault.
        for key in store.keys() {
            let log = Store::log(&groups, key);
            assert!((1..log.next_log_index()).all(|index| log.at(index).is_ok()));
        }
        groups.default_log().unwrap().scrub_now();
        store.assert_faulty(&groups);
        groups.close().unwrap();
        let groups = store.open(&fs);
        store.assert_faulty(&groups);
        for key in store.keys() {
            let mut log = Store::log(&groups, key);
            for entry in store.entries(key, DAMAGED_ROUND) {
                log.refill(&entry).unwrap();
            }
        }
        store.assert_intact(&groups);
        groups.close().unwrap();
        store.assert_intact(&store.open(&fs));
    }
}

#[test]
fn a_rewrite_after_a_scrub_does_not_give_the_old_bytes_a_valid_digest() {
    for store in stores().filter(|store| store.group_count > 0) {
        let fs = store.damaged(true);
        let groups = store.open(&fs);
        groups.default_log().unwrap().scrub_now();
        groups.carry_now().unwrap();
        groups.default_log().unwrap().rotate_now().unwrap();
        store.assert_faulty(&groups);
    }
}

#[test]
fn a_repair_takes_the_whole_batch_from_the_replica() {
    for (store, is_sealed) in stores().flat_map(|it| [(it, false), (it, true)]) {
        let fs = store.damaged(is_sealed);
        let replica = store.create(2, true);
        repair(&fs, &RepairOptions { replica: Some(&replica), ..RepairOptions::default() })
            .unwrap();
        store.assert_intact(&store.open(&fs));
    }
}

/// After a failed writeback, the scan of an open can see pages that are gone when it copies them.
#[test]
fn an_open_copies_no_unsynced_batch_that_changes_between_its_reads() {
    let options = Options::new().background(false);
    for replacement in [payload(100), vec![0; PAYLOAD_LEN]] {
        let fs = SimFs::new(1);
        let mut log = Log::create_on(Arc::new(fs.clone()), options.clone()).unwrap();
        log.append_commands(1, (1..=8).map(payload)).unwrap();
        let name = segment_name(log.incarnation());
        let mut stale = fs.read_file(Dir::Root, &name).unwrap();
        let at = stale.windows(PAYLOAD_LEN).position(|it| it == payload(4)).unwrap();
        stale[at..at + PAYLOAD_LEN].copy_from_slice(&replacement);
        let mut failure_count = 0;
        for evicted_at in 0.. {
            let disk = fs.kill_image();
            let read_count = Arc::new(AtomicU64::new(0));
            let state = (disk.clone(), name.clone(), stale.clone(), Arc::clone(&read_count));
            let evicting = Intercepted::new(disk.clone(), move |call| {
                let (disk, name, stale, read_count) = &state;
                let is_due =
                    call == CallKind::Read && read_count.fetch_add(1, SeqCst) == evicted_at;
                if is_due
                    && disk.read_file(Dir::Root, name).is_some_and(|it| it.len() == stale.len())
                {
                    disk.write_file(Dir::Root, name, stale);
                }
                Ok(())
            });
            let opened = Log::open_on(Arc::new(evicting), options.clone());
            failure_count += u32::from(opened.is_err());
            drop(opened);
            if read_count.load(SeqCst) <= evicted_at {
                break;
            }
            let (log, _) = Log::open_on(Arc::new(disk.kill_image()), options.clone()).unwrap();
            for index in 1..log.next_log_index() {
                assert!(log.at(index).unwrap().payload == payload(index), "read {evicted_at}");
            }
        }
        assert!(failure_count > 0, "no open has noticed the change");
    }
}
