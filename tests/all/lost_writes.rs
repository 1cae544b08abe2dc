//! A disk loses part of a synced batch, and leaves other bytes with the same CRCs in its place.
//!
//! Only the batch's digest shows this. No read, rewrite or repair may pass the old bytes on, even if
//! the loss also cuts a payload, whose CRC then seems to explain the mismatch.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::SeqCst},
};

use hardlog::{
    Batch, Class, Entry, Error, GroupBatch, Groups, HardState, Log, OnDamage, Options,
    fs::{Dir, Fs, sim::SimFs},
    inspect::{Outcome, VerifyOptions, verify},
    internal::layout::segment_name,
    repair::RepairOptions,
};
use hardlog_effort::payloads::Payloads;
use hardlog_tests::{
    evidence, files,
    intercept::{CallKind, Intercepted},
    repair::{accepting, repair},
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
    /// Whether the damage also makes another payload of the batch fail its CRC.
    cuts_record: bool,
}

/// With eight groups, the index locates each entry without its batch header.
fn stores() -> impl Iterator<Item = Store> {
    let flags = [(false, false), (false, true), (true, false), (true, true)];
    [0, 2, 8].into_iter().flat_map(move |group_count| {
        flags.map(|(compression, cuts_record)| Store { group_count, compression, cuts_record })
    })
}

/// Replaces the first occurrence of `old` in a segment with `new`, or its start if that is shorter.
fn overwrite(fs: &SimFs, segment: u64, old: &[u8], new: &[u8]) {
    let name = segment_name(segment);
    let mut bytes = fs.read_file(Dir::Root, &name).unwrap();
    let at = files::find_all(&bytes, old).next().unwrap();
    bytes[at..at + new.len()].copy_from_slice(new);
    fs.write_file(Dir::Root, &name, &bytes);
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

    fn damaged(self, is_sealed: bool) -> SimFs {
        let fs = self.create(1, is_sealed);
        self.damage(&fs);
        fs
    }

    /// Replaces one payload of the damaged round with another that has the same CRC.
    fn damage(self, fs: &SimFs) {
        let segment = if self.group_count == 0 { 1 } else { 2 };
        let lost = self.entries(self.group_count, DAMAGED_ROUND).remove(0).payload;
        overwrite(fs, segment, &lost, &payload(u64::MAX));
        if self.cuts_record {
            overwrite(fs, segment, &self.cut_entry().1.payload, &[0; 20]);
        }
    }

    fn cut_entry(self) -> (u64, Entry) {
        let key = *self.keys().start();
        (key, self.entries(key, DAMAGED_ROUND).pop().unwrap())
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
    for store in stores().filter(|store| !store.cuts_record) {
        let opened = Groups::open_on(Arc::new(store.damaged(false)), store.options());
        let log = opened.and_then(|(groups, _)| groups.get(store.group_count));
        assert!(matches!(log, Err(Error::Corrupt(_))), "{store:?}: {log:?}");
    }
}

#[test]
fn after_a_scrub_the_entries_are_faulty_until_they_are_refilled() {
    for store in stores() {
        let fs = store.create(1, true);
        let groups = store.open(&fs);
        // These reads fill the caches, and verify the batch while it is intact.
        for key in store.keys() {
            let log = Store::log(&groups, key);
            assert!((1..log.next_log_index()).all(|index| log.at(index).is_ok()));
        }
        store.damage(&fs);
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
fn the_first_read_of_any_kind_notices_the_loss() {
    type Read<'a> = &'a dyn Fn(&Groups, &Log) -> bool;
    for store in stores() {
        let fs = store.damaged(true);
        let key = store.group_count;
        let lost = store.entries(key, DAMAGED_ROUND)[0].id.index;
        let reads: [Read<'_>; 4] = [
            &|_, log| log.at(lost).is_err(),
            &|_, log| log.entries(lost..lost + 1, u64::MAX).any(|it| it.is_err()),
            &|_, log| log.entries(1..u64::MAX, u64::MAX).flatten().count() as u64 == lost - 1,
            &|groups, _| {
                let own = groups.replay([(key, 1)]).filter(|(_, entry)| entry.is_ok());
                key == 0 || own.count() as u64 == lost - 1
            },
        ];
        for (at, is_noticed) in reads.into_iter().enumerate() {
            let groups = store.open(&fs.kill_image());
            assert!(is_noticed(&groups, &Store::log(&groups, key)), "{store:?}, read {at}");
            store.assert_faulty(&groups);
        }
    }
}

#[test]
fn a_failed_crc_makes_reads_verify_a_batch_again() {
    for store in stores().filter(|store| store.cuts_record) {
        let fs = store.create(1, true);
        let groups = store.open(&fs);
        store.assert_intact(&groups);
        store.damage(&fs);
        let (key, cut) = store.cut_entry();
        assert!(Store::log(&groups, key).at(cut.id.index).is_err(), "{store:?}");
        store.assert_faulty(&groups);
    }
}

/// An open copies the last batches of the newest segment, and gives them new digests.
#[test]
fn the_refill_of_a_cut_payload_does_not_vouch_for_the_others() {
    let stores = stores().filter(|store| store.cuts_record);
    for (store, is_sealed) in stores.flat_map(|it| [(it, false), (it, true)]) {
        let fs = store.damaged(is_sealed);
        let groups = store.open(&fs);
        let (key, cut) = store.cut_entry();
        Store::log(&groups, key).refill(&cut).unwrap();
        groups.close().unwrap();
        let groups = store.open(&fs);
        let lost = store.entries(store.group_count, DAMAGED_ROUND)[0].id.index;
        assert!(Store::log(&groups, store.group_count).at(lost).is_err(), "{store:?} {is_sealed}");
        assert_eq!(Store::log(&groups, key).at(cut.id.index).unwrap(), cut);
    }
}

#[test]
fn the_copy_of_a_damaged_batch_does_not_give_the_old_bytes_a_valid_digest() {
    let options = Options::new().background(false).on_damage(OnDamage::Faulty);
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options.clone()).unwrap();
    log.append_commands(1, [1, 2].map(payload)).unwrap();
    log.sync().unwrap();
    // This batch proves the first one durable, and is itself unproven. They share a block.
    log.append_commands(1, [payload(3)]).unwrap();
    let fs = fs.kill_image();
    overwrite(&fs, 1, &payload(1), &payload(u64::MAX));
    overwrite(&fs, 1, &payload(2), &[0; 20]);
    for _ in 0..2 {
        let (log, _) = Log::open_on(Arc::new(fs.clone()), options.clone()).unwrap();
        assert_eq!([1, 2, 3].map(|index| log.at(index).is_ok()), [false, false, true]);
        log.close().unwrap();
    }
}

#[test]
fn a_repair_of_one_group_does_not_give_the_old_bytes_of_another_a_valid_digest() {
    for store in stores().filter(|store| store.cuts_record && store.group_count == 2) {
        let fs = store.damaged(false);
        let request = RepairOptions::default().for_group(Some(1));
        let plan = request.plan(&fs).unwrap();
        let disk: Arc<dyn Fs> = Arc::new(fs.clone());
        request.apply(&disk, &accepting(&plan)).unwrap();
        let lost = store.entries(2, DAMAGED_ROUND)[0].id.index;
        assert!(Store::log(&store.open(&fs), 2).at(lost).is_err(), "{store:?}");
    }
}

#[test]
fn an_entry_that_the_index_locates_is_not_read_past_a_damaged_header() {
    for store in stores().filter(|store| !store.cuts_record && store.group_count == 8) {
        let fs = store.damaged(true);
        let segment =
            evidence::segments(&fs).into_iter().find(|it| it.name == segment_name(2)).unwrap();
        let bytes = fs.read_file(Dir::Root, &segment.name).unwrap();
        let at = files::find_all(&bytes, &payload(u64::MAX)).next().unwrap();
        let batch = segment.headers.iter().find(|it| (it.at..it.end).contains(&at)).unwrap();
        fs.flip_bit(Dir::Root, &segment.name, batch.at as u64 + 4, 0);
        let lost = store.entries(8, DAMAGED_ROUND)[0].id.index;
        assert!(Store::log(&store.open(&fs), 8).at(lost).is_err(), "{store:?}");
    }
}

#[test]
fn the_writer_of_a_sealed_segment_notices_the_loss_too() {
    let options = Options::new().segment_size(64 << 10).recent_max(64 << 10).background(false);
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
    for id in 1..=1000 {
        log.append_commands(1, [payload(id)]).unwrap();
    }
    log.sync().unwrap();
    overwrite(&fs, 1, &payload(2), &payload(u64::MAX));
    assert_eq!([1, 2, 3].map(|index| log.at(index).is_ok()), [true, false, true]);
}

#[test]
fn a_read_from_memory_does_not_vouch_for_the_file() {
    let options = Options::new().segment_size(64 << 10).background(false);
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
    log.append_commands(1, [payload(1)]).unwrap();
    log.sync().unwrap();
    overwrite(&fs, 1, &payload(1), &payload(u64::MAX));
    assert_eq!(log.at(1).unwrap().payload, payload(1), "the batch is in the ring");
    for id in 2..=300 {
        log.append_commands(1, [payload(id)]).unwrap();
    }
    log.sync().unwrap();
    assert!(log.at(1).ok().is_none_or(|entry| entry.payload == payload(1)));
}

#[test]
fn a_slot_beside_a_cut_payload_is_not_used() {
    let options = Options::new().background(false).on_damage(OnDamage::Faulty);
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options.clone()).unwrap();
    let mut batch = Batch::new();
    batch.append([Entry::new(1, 1, payload(1))]).save_meta(1, Class::Ordered, payload(2));
    log.write(&batch).unwrap();
    log.close().unwrap();
    overwrite(&fs, 1, &payload(1), &[0; 20]);
    overwrite(&fs, 1, &payload(2), &payload(u64::MAX));
    let slot = Log::open_on(Arc::new(fs), options).map(|(log, _)| log.meta(1));
    assert!(matches!(slot, Err(Error::Corrupt(_))), "{slot:?}");
}

#[test]
fn one_wrong_byte_costs_only_its_payload() {
    for store in stores().filter(|store| store.cuts_record) {
        let fs = store.create(1, true);
        let (key, cut) = store.cut_entry();
        overwrite(&fs, store.group_count.min(1) + 1, &cut.payload, &[!cut.payload[0]]);
        let groups = store.open(&fs);
        assert!(Store::log(&groups, key).at(cut.id.index).is_err(), "{store:?}");
        Store::log(&groups, key).refill(&cut).unwrap();
        store.assert_intact(&groups);
    }
}

#[test]
fn a_rewrite_does_not_give_the_old_bytes_a_valid_digest() {
    let stores = stores().filter(|store| store.group_count > 0);
    for (store, is_scrubbed) in stores.flat_map(|it| [(it, false), (it, true)]) {
        let fs = store.damaged(true);
        let groups = store.open(&fs);
        if is_scrubbed {
            groups.default_log().unwrap().scrub_now();
        }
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
