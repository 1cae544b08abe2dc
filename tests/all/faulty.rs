//! Faulty entries through refills, rewrites and restarts: the log destroys no payload that may be
//! intact, and a repair lasts.

mod repaired;
mod second_faults;

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicU64, Ordering},
};

use hardlog::{
    Entry, Error, Groups, Log, OnDamage, Options,
    fs::{
        Dir,
        sim::{Call, EMFILE, Effect, Fault, SimFs, When},
    },
    inspect::{Outcome, VerifyOptions, verify},
    internal::layout::{index_name, segment_name},
};
use hardlog_tests::{
    counting::CountingFs,
    files,
    intercept::{CallKind, Intercepted},
};

/// The number of calls to `reclaim` after which a log without a worker abandons a faulty entry.
const ATTEMPTS: usize = 10;
const SECTOR: u64 = 512;

fn options() -> Options {
    let options = Options::new().segment_size(64 << 10).recent_max(0).reuse_files(0);
    options.background(false).on_damage(OnDamage::Faulty)
}

fn entry(index: u64) -> Entry {
    Entry::new(index, 1, format!("<entry {index}>").repeat(150))
}

fn faulty_indexes(log: &Log) -> Vec<u64> {
    log.faulty_entries().iter().map(|faulty| faulty.id.index).collect()
}

fn offset_of(fs: &SimFs, segment: u64, bytes: &[u8]) -> u64 {
    let file = fs.read_file(Dir::Root, &segment_name(segment)).unwrap();
    files::find_all(&file, bytes).next().unwrap() as u64
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Damage {
    Payload,
    Header,
}

impl Damage {
    /// Damages the entry `index`, which must be the only one in its batch.
    fn apply(self, fs: &SimFs, segment: u64, index: u64) {
        let at = offset_of(fs, segment, &entry(index).payload);
        let name = segment_name(segment);
        match self {
            Self::Payload => fs.flip_bit(Dir::Root, &name, at + 3, 0),
            Self::Header => fs.flip_bit(Dir::Root, &name, at - 1, 0),
        }
    }
}

/// A directory in which a lagging group has three entries in an old segment, and a third group
/// has one.
struct Store {
    fs: SimFs,
    groups: Groups,
    late: Log,
    busy: Log,
    /// The segment of the lagging group's entries.
    old: u64,
}

impl Store {
    fn new() -> Self {
        let fs = SimFs::new(1);
        let groups = Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
        let [mut late, mut busy, mut third] =
            groups.add_all([1, 2, 3]).unwrap().try_into().unwrap();
        (1..=3).for_each(|index| _ = late.append(&[entry(index)]).unwrap());
        third.append_commands(1, ["the entry of the third group"]).unwrap();
        // An open reads the entries after the commit index in any case.
        late.save_commit(3).unwrap();
        let old = late.incarnation();
        // The last row of an index file is checked on open, so give it to the other group.
        (0..2).for_each(|_| _ = busy.append_commands(1, [vec![7; 5000]]).unwrap());
        let mut store = Self { fs, groups, late, busy, old };
        store.churn(1);
        store
    }

    /// Fills `count` segments with trimmed entries.
    fn churn(&mut self, count: u64) {
        let until = self.busy.incarnation() + count;
        while self.busy.incarnation() < until {
            self.busy.append_commands(1, [vec![7; 26_000]]).unwrap();
            self.busy.trim_prefix(self.busy.next_log_index()).unwrap();
        }
        self.busy.sync().unwrap();
    }

    /// Fills the disk, and then trims everything but the lagging group's entries.
    fn fill_disk(&mut self) {
        self.fs.set_capacity(Some(self.fs.used() + (256 << 10)));
        while self.busy.append_commands(1, [vec![7; 26_000]]).is_ok() {}
        self.fs.set_capacity(Some(self.fs.used()));
        self.busy.trim_prefix(self.busy.next_log_index()).unwrap();
        self.busy.sync().unwrap();
    }

    fn reclaim_until_abandoned(&mut self) {
        (0..=ATTEMPTS).for_each(|_| self.busy.reclaim().unwrap());
    }

    fn has_old_segment(&self) -> bool {
        self.fs.names(Dir::Root).contains(&segment_name(self.old))
    }

    /// Closes the directory, and opens it again with `open`.
    fn restart_with(self, open: impl FnOnce(&SimFs) -> Groups) -> Self {
        let Self { fs, groups, late, busy, old } = self;
        drop((late, busy));
        groups.close().unwrap();
        let groups = open(&fs);
        let [late, busy] = [1, 2].map(|key| groups.get(key).unwrap());
        Self { fs, groups, late, busy, old }
    }

    fn restart(self) -> Self {
        self.restart_with(|fs| Groups::open_on(Arc::new(fs.clone()), options()).unwrap().0)
    }

    fn assert_intact(&self) {
        (1..=3).for_each(|index| assert_eq!(self.late.at(index).unwrap(), entry(index)));
        assert_eq!(faulty_indexes(&self.late), [0; 0]);
    }
}

/// Makes every read fail with `errno` until the faults are cleared.
fn fail_reads(fs: &SimFs, errno: i32) {
    let when = When::Kind(Call::Read, fs.count(Call::Read));
    fs.inject(Fault::from_then_on(when, Effect::Fail(errno)));
}

/// A closed single log with three sealed entries and a commit index.
fn single_log() -> SimFs {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
    log.append(&[entry(1)]).unwrap();
    log.save_vote(1, 1).unwrap();
    (2..=9).for_each(|index| _ = log.append(&[entry(index)]).unwrap());
    log.rotate_now().unwrap();
    log.close().unwrap();
    fs
}

fn open_single(fs: &SimFs) -> Log {
    Log::open_on(Arc::new(fs.clone()), options()).unwrap().0
}

#[test]
fn a_lack_of_descriptors_never_makes_an_entry_faulty() {
    let mut store = Store::new();
    store.late.append(&[entry(4)]).unwrap();
    store.churn(1);
    // Taking a handle reads the uncommitted entries, and retries failed reads three times.
    let Store { fs, groups, late, busy, .. } = store;
    drop((late, busy));
    groups.close().unwrap();
    let (groups, _) = Groups::open_on(Arc::new(fs.clone()), options()).unwrap();
    fail_reads(&fs, EMFILE);
    assert!(groups.get(1).unwrap_err().is_shortage());
    fs.clear_faults();
    let late = groups.get(1).unwrap();
    fail_reads(&fs, EMFILE);
    assert!(matches!(late.at(4), Err(Error::Io { .. })));
    assert_eq!(faulty_indexes(&late), [0; 0]);
}

#[test]
fn a_good_read_or_a_refill_clears_an_entry_that_is_readable_again() {
    type Clear = fn(&mut Log);
    let ways: [Clear; 3] = [
        |log| _ = log.at(3).unwrap(),
        |log| assert_eq!(log.entries(2..6, u64::MAX).flatten().count(), 4),
        |log| _ = log.refill(&entry(3)).unwrap(),
    ];
    for (way, clear) in ways.into_iter().enumerate() {
        let fs = single_log();
        let mut log = open_single(&fs);
        log.at(3).unwrap();
        let at = offset_of(&fs, 1, &entry(3).payload);
        fs.flip_bit(Dir::Root, &segment_name(1), at, 0);
        assert!(log.at(3).is_err());
        fs.flip_bit(Dir::Root, &segment_name(1), at, 0);
        assert_eq!(faulty_indexes(&log), [3]);
        clear(&mut log);
        assert_eq!(faulty_indexes(&log), [0; 0], "way {way}");
    }
}

#[test]
fn a_full_disk_abandons_a_payload_that_failed_its_checksum() {
    let mut store = Store::new();
    Damage::Payload.apply(&store.fs, store.old, 2);
    store.fill_disk();
    store.reclaim_until_abandoned();
    assert!(!store.has_old_segment());
    store.late.refill(&entry(2)).unwrap();
    store.restart().assert_intact();
}

#[test]
fn a_full_disk_keeps_a_payload_that_may_be_intact_and_names_its_entry() {
    let mut store = Store::new();
    Damage::Header.apply(&store.fs, store.old, 2);
    store.fill_disk();
    store.reclaim_until_abandoned();
    assert!(store.has_old_segment());
    let error = store.busy.append_commands(1, [vec![7; 26_000]]).unwrap_err();
    assert!(matches!(error, Error::Full { .. }), "{error}");
    assert!(error.to_string().contains("entry 2 of group 1 blocks reclamation"), "{error}");
    store.late.trim_prefix(4).unwrap();
    store.busy.reclaim().unwrap();
    assert!(!store.has_old_segment());
    store.busy.append_commands(1, [vec![7; 26_000]]).unwrap();
}

#[test]
fn a_refill_of_an_abandoned_entry_survives_restarts() {
    let mut store = Store::new();
    Damage::Payload.apply(&store.fs, store.old, 2);
    store.churn(9);
    store.reclaim_until_abandoned();
    // Put the entry without its payload and its refill into one segment.
    store.late.rotate_now().unwrap();
    while store.groups.list()[0].oldest.is_some() {
        store.groups.carry_now().unwrap();
    }
    store.late.refill(&entry(2)).unwrap();
    store.late.rotate_now().unwrap();
    for _ in 0..2 {
        store = store.restart();
        store.assert_intact();
    }
}

#[test]
fn a_refill_survives_an_abandonment_that_was_prepared_before_it() {
    // The refill happens at each read of the abandoning call in turn.
    for refill_at in 0.. {
        let mut store = Store::new();
        store.churn(9);
        Damage::Payload.apply(&store.fs, store.old, 2);
        // The third group's entry is read after entry 2, for the same batch.
        let at = offset_of(&store.fs, store.old, b"the entry of the third group");
        store.fs.flip_bit(Dir::Root, &segment_name(store.old), at, 0);
        let pending: Arc<Mutex<Option<(u64, Log)>>> = Arc::default();
        let hooked = Arc::clone(&pending);
        let refilled = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&refilled);
        let before = move |kind| {
            let Ok(mut pending) = hooked.try_lock() else { return Ok(()) };
            if let (CallKind::Read, Some((reads_left, late))) = (kind, &mut *pending) {
                if *reads_left == 0 {
                    late.refill(&entry(2)).unwrap();
                    counter.fetch_add(1, Ordering::Relaxed);
                }
                *reads_left = reads_left.wrapping_sub(1);
            }
            Ok(())
        };
        let Store { late, mut busy, groups, .. } = store.restart_with(|fs| {
            Groups::open_on(Arc::new(Intercepted::new(fs.clone(), before)), options()).unwrap().0
        });
        (1..ATTEMPTS).for_each(|_| busy.reclaim().unwrap());
        *pending.lock().unwrap() = Some((refill_at, late));
        busy.reclaim().unwrap();
        let (_, late) = pending.lock().unwrap().take().unwrap();
        if refilled.load(Ordering::Relaxed) == 0 {
            assert!(refill_at > 3 && late.at(2).is_err(), "the entry was not abandoned");
            break;
        }
        assert_eq!(late.at(2).unwrap(), entry(2), "refilled at read {refill_at}");
        drop(groups);
    }
}

#[test]
fn a_group_remembers_a_faulty_entry_across_restarts_until_it_is_refilled() {
    for (damage, is_abandoned) in [Damage::Payload, Damage::Header]
        .into_iter()
        .flat_map(|damage| [(damage, false), (damage, true)])
    {
        let mut store = Store::new().restart();
        damage.apply(&store.fs, store.old, 2);
        assert!(store.late.at(2).is_err());
        if is_abandoned {
            store.churn(9);
            store.reclaim_until_abandoned();
            assert!(store.fs.names(Dir::Quarantine).contains(&segment_name(store.old)));
        }
        assert_eq!(store.has_old_segment(), !is_abandoned);
        for _ in 0..2 {
            store = store.restart();
            assert!(faulty_indexes(&store.late).contains(&2), "{damage:?}, {is_abandoned}");
        }
        for index in faulty_indexes(&store.late) {
            store.late.refill(&entry(index)).unwrap();
        }
        store.restart().restart().assert_intact();
    }
}

/// The next open scanned the flagged segment, and failed at damage that affected no entry.
#[test]
fn a_log_opens_after_its_refills_whatever_else_is_damaged_in_their_segment() {
    for other in ["nothing", "a batch header", "a sector"] {
        let fs = single_log();
        let intact_index = fs.read_file(Dir::Root, &index_name(1));
        let start = offset_of(&fs, 1, &entry(1).payload);
        let mut log = open_single(&fs);
        Damage::Payload.apply(&fs, 1, 1);
        assert!(log.at(1).is_err());
        log.refill(&entry(1)).unwrap();
        log.close().unwrap();
        assert_ne!(fs.read_file(Dir::Root, &index_name(1)), intact_index, "the damage flag");
        // The batch with the vote follows entry 1.
        let vote = (start + entry(1).payload.len() as u64).next_multiple_of(8);
        match other {
            "a batch header" => fs.flip_bit(Dir::Root, &segment_name(1), vote + 8, 0),
            "a sector" => fs.make_unreadable(Dir::Root, &segment_name(1), vote / SECTOR - 1),
            _ => {}
        }
        for _ in 0..2 {
            let log = open_single(&fs);
            (1..=9).for_each(|index| assert_eq!(log.at(index).unwrap(), entry(index), "{other:?}"));
            log.close().unwrap();
            let is_flagged = fs.read_file(Dir::Root, &index_name(1)) != intact_index;
            assert_eq!(
                is_flagged,
                other != "nothing",
                "{other}: only a scannable segment is cleared"
            );
        }
        if other == "nothing" {
            let report = verify(&fs, VerifyOptions::new(), &mut |_| {}).unwrap();
            assert_ne!(report.outcome(), Outcome::Damaged);
        }
    }
}

#[test]
fn many_entries_are_abandoned_in_a_few_batches() {
    const COUNT: u64 = 100;
    let mut store = Store::new();
    store.late.trim_prefix(4).unwrap();
    store
        .late
        .append(&(4..4 + COUNT).map(|i| Entry::new(i, 1, "sixteen bytes...")).collect::<Vec<_>>())
        .unwrap();
    store.old = store.late.incarnation();
    store.churn(9);
    let at = offset_of(&store.fs, store.old, b"sixteen bytes...");
    store.fs.garble(Dir::Root, &segment_name(store.old), at..at + 16 * COUNT, 1);
    let counting = CountingFs::new(store.fs.clone());
    let mut store =
        store.restart_with(|_| Groups::open_on(counting.fs.clone(), options()).unwrap().0);
    let ((), calls) = counting.during(|| store.reclaim_until_abandoned());
    assert_eq!(faulty_indexes(&store.late).len() as u64, COUNT);
    assert!(!store.has_old_segment());
    assert!(calls.syncs < COUNT / 2 && calls.writes < COUNT / 2, "{calls:?}");
}
