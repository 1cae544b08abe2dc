//! Writes known strings to a directory in every possible way, and searches its files for them after
//! each call that modifies the disk.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use hardlog::{
    Batch, Class, EntryId, Groups, Log, OnDamage, Options,
    fs::{
        Dir,
        sim::{Call, EIO, Effect, Fault, SimFs, When},
    },
    repair::RepairOptions,
};
use hardlog_tests::{
    crash::world::options,
    evidence, files,
    mode::{Mode, ModeOptions, key_bytes, noise},
    repair::repair_with,
};

use super::{append, backed_up_and_restored, shared, write_snapshot};

/// Each canary is this prefix and one byte that identifies its source.
const PREFIX: &[u8] = b"canary:";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    Entry,
    Appender,
    OrderedSlot,
    PromiseSlot,
    Snapshot,
    SnapshotMeta,
    Received,
    ReceivedMeta,
}

const SOURCES: [Source; 8] = [
    Source::Entry,
    Source::Appender,
    Source::OrderedSlot,
    Source::PromiseSlot,
    Source::Snapshot,
    Source::SnapshotMeta,
    Source::Received,
    Source::ReceivedMeta,
];

impl Source {
    /// The canary, `len` incompressible bytes and `len` zeros. LZ4 stores the canary literally.
    fn data(self, len: usize) -> Vec<u8> {
        [PREFIX, &[self as u8], &noise(7, len), &vec![0; len]].concat()
    }
}

/// Collects the canaries that have appeared on the disks that it watches.
#[derive(Clone, Default)]
struct Watcher(Arc<Mutex<BTreeSet<Source>>>);

impl Watcher {
    fn search(&self, fs: &SimFs) {
        for (_, bytes) in files::contents(fs) {
            let hits =
                files::find_all(&bytes, PREFIX).filter_map(|at| bytes.get(at + PREFIX.len()));
            let sources = hits.filter_map(|&source| SOURCES.get(usize::from(source)));
            self.0.lock().unwrap().extend(sources);
        }
    }

    fn watch(&self, fs: SimFs) -> SimFs {
        let watcher = self.clone();
        fs.on_step(move |fs, _| watcher.search(fs));
        fs
    }
}

/// Writes entries, slots and snapshots, and survives a failed sync.
fn write_everything(fs: &SimFs, log: &mut Log) {
    for len in [0, 100, 700] {
        append(log, Source::Entry.data(len));
    }
    log.appender().commit(Source::Appender.data(700)).unwrap();
    log.save_meta(1, Class::Ordered, &Source::OrderedSlot.data(10)).unwrap();
    log.save_meta(2, Class::Promise, &Source::PromiseSlot.data(10)).unwrap();
    append(log, Source::Entry.data(300));
    fs.inject(Fault::once(When::Kind(Call::Sync, fs.count(Call::Sync)), Effect::Fail(EIO)));
    log.sync().unwrap();
    let (meta, payload) = (Source::SnapshotMeta.data(5), Source::Snapshot.data(3000));
    let mark = write_snapshot(log, EntryId::new(1, 1), &meta, &payload);
    log.write(Batch::new().mark_snapshot(mark)).unwrap();

    let mut offer = log.snapshots().open(mark.id).unwrap().offer();
    (offer.id, offer.meta, offer.crc) =
        (EntryId::new(2, 1), Source::ReceivedMeta.data(5).into(), None);
    let mut receiver = log.snapshots().receive(offer).unwrap();
    for piece in Source::Received.data(3000).chunks(1000) {
        receiver.write_chunk(receiver.accepted(), piece).unwrap();
    }
    log.write(Batch::new().mark_snapshot(receiver.commit().unwrap())).unwrap();
}

/// Rewrites the entries of the default log, and writes to a group until segments are recycled.
fn rewrite_and_recycle(fs: &SimFs, groups: &Groups) {
    let mut busy = groups.add(1).unwrap();
    let is_recycled = || files::contents(fs).iter().any(|(_, bytes)| evidence::is_recycled(bytes));
    for _ in 0..4 {
        let entry = append(&mut busy, Source::Entry.data(2000));
        busy.rotate_now().unwrap();
        groups.carry_now().unwrap();
        busy.trim_prefix(entry.index() + 1).unwrap();
        busy.reclaim().unwrap();
    }
    assert!(
        !fs.names(Dir::Root).contains(&hardlog::internal::layout::segment_name(1)),
        "no rewrite"
    );
    assert!(is_recycled(), "no segment was recycled");
}

/// Appends an entry to the default log, closes the directory and corrupts that entry.
fn corrupt_new_entry(fs: &SimFs, options: &Options) -> hardlog::Entry {
    let (groups, _) = Groups::open_on(shared(fs), options.clone()).unwrap();
    let entry = append(&mut groups.default_log().unwrap(), Source::Entry.data(600));
    groups.close().unwrap();
    let newest = evidence::segments(fs).pop().unwrap();
    let batch = newest.headers.iter().rfind(|header| !header.marker).unwrap();
    fs.flip_bit(Dir::Root, &newest.name, batch.end as u64 - 100, 0);
    entry
}

/// Runs the scenario, and returns the sources whose canaries appeared in any file.
fn canaries_in(mode: Mode) -> BTreeSet<Source> {
    let (watcher, mut mode) = (Watcher::default(), ModeOptions::new(mode, 0));
    let fs = watcher.watch(SimFs::new(1));
    let groups = Groups::create_on(shared(&fs), mode.apply(options().reuse_files(2))).unwrap();
    write_everything(&fs, &mut groups.default_log().unwrap());
    write_everything(&fs, &mut groups.add(2).unwrap());
    rewrite_and_recycle(&fs, &groups);
    groups.close().unwrap();
    mode.rotate();
    let options = mode.apply(options());

    let entry = corrupt_new_entry(&fs, &options);
    let tolerant = options.clone().on_damage(OnDamage::Faulty);
    let (groups, _) = Groups::open_on(shared(&fs), tolerant).unwrap();
    groups.default_log().unwrap().refill(&entry).unwrap();
    groups.close().unwrap();

    let (saved, replica) = backed_up_and_restored(&fs);
    let (mut peer, _) = Log::open_on(shared(&replica), options.clone()).unwrap();
    let entry = corrupt_new_entry(&fs, &options);
    peer.append(&[entry]).unwrap();
    peer.close().unwrap();
    fs.flip_bit(Dir::Snapshots, "00000000000000000002-0000000001.snap", 2000, 0);
    let repair_options = RepairOptions { replica: Some(&replica), ..RepairOptions::default() };
    let (plan, _) = repair_with(&fs, &repair_options, &options).unwrap();
    assert!(plan.loss.is_none() && !fs.names(Dir::Quarantine).is_empty(), "{:?}", plan.steps);
    let recovered = watcher.watch(SimFs::new(4));
    RepairOptions::default()
        .for_group(Some(2))
        .recover(&fs, &shared(&recovered), &options)
        .unwrap();

    for disk in [&fs, &saved, &replica, &recovered] {
        watcher.search(disk);
        for number in [0, 1] {
            assert_eq!(files::containing(disk, &key_bytes(number)), [""; 0], "master key {number}");
        }
    }
    watcher.0.lock().unwrap().clone()
}

#[test]
fn no_file_of_an_encrypted_directory_or_its_backup_ever_contains_plaintext() {
    for mode in [Mode::Encrypted, Mode::EncryptedCompressed] {
        assert_eq!(canaries_in(mode), BTreeSet::new(), "{mode}");
    }
}

/// The negative control: compression alone hides none of the canaries from the search.
#[test]
fn the_search_finds_every_canary_without_encryption() {
    assert_eq!(canaries_in(Mode::Compressed), BTreeSet::from(SOURCES));
}
