//! Two rules hold on every route by which entries leave a segment: no bytes are used before the digest
//! of their batch holds, and an error that says nothing about the data leaves no record of damage.

use std::{collections::BTreeSet, sync::Arc};

use hardlog::{
    Entry, GroupBatch, Groups, Log, OnDamage, Options,
    fs::{
        Dir,
        sim::{Call, Effect, Fault, SimFs, When},
    },
};
use hardlog_effort::payloads::Payloads;
use hardlog_tests::files;

/// The group that is read.
const KEY: u64 = 1;

/// Returns the entries that it could read, starting at the given index.
type Route = fn(&Groups, &Log, u64) -> Vec<Entry>;

/// The public functions that return stored entries.
const READS: [(&str, Route); 4] = [
    ("at", |_, log, from| (from..log.next_log_index()).flat_map(|it| log.at(it)).collect()),
    ("entries", |_, log, from| log.entries(from..u64::MAX, u64::MAX).flatten().collect()),
    ("recent_entries", |_, log, from| {
        log.reader().recent_entries(from..u64::MAX, u64::MAX).unwrap_or_default()
    }),
    ("replay", |groups, _, from| groups.replay([(KEY, from)]).flat_map(|(_, it)| it).collect()),
];

/// The background tasks that read them.
const TASKS: [(&str, Route); 2] = [
    ("rewrite", |groups, _, _| groups.carry_now().map_or_default(|()| Vec::new())),
    ("scrub", |_, log, _| {
        log.scrub_now();
        Vec::new()
    }),
];

/// Where the batches are when they are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    Active,
    Sealed,
    Reopened,
}

/// Three batches, in each of which two groups have `count` entries.
#[derive(Clone, Copy, Debug)]
struct Store {
    count: u64,
    compression: bool,
    place: Place,
}

/// Has lone entries, short batches, and batches that are longer than the ring and than one read.
fn stores() -> impl Iterator<Item = Store> {
    let shapes = [(1, false), (1, true), (8, false), (8, true), (180, false)];
    shapes.into_iter().flat_map(|(count, compression)| {
        [Place::Active, Place::Sealed, Place::Reopened].map(|place| Store {
            count,
            compression,
            place,
        })
    })
}

/// All of these have the same CRC.
fn payload(key: u64, index: u64) -> Vec<u8> {
    Payloads::colliding(1).incompressible(key << 32 | index, 800)
}

fn segment_with(fs: &SimFs, payload: &[u8]) -> (String, Vec<u8>, usize) {
    let found = fs.names(Dir::Root).into_iter().find_map(|name| {
        let bytes = fs.read_file(Dir::Root, &name)?;
        let at = files::find_all(&bytes, payload).next()?;
        Some((name, bytes, at))
    });
    found.unwrap()
}

/// Replaces the payload of an entry, which only the digest of its batch shows.
fn lose(fs: &SimFs, index: u64) {
    let (name, mut bytes, at) = segment_with(fs, &payload(KEY, index));
    bytes[at..at + 800].copy_from_slice(&payload(0, 0));
    fs.write_file(Dir::Root, &name, &bytes);
}

impl Store {
    fn options(self) -> Options {
        let options = Options::new().segment_size(2 << 20).recent_max(64 << 10).background(false);
        options.compression(self.compression).on_damage(OnDamage::Faulty)
    }

    /// Calls `while_recent` after the last batch, whose end is then in the ring.
    fn create(self, while_recent: impl FnOnce(&SimFs, &Log)) -> (SimFs, Groups, Log) {
        let fs = SimFs::new(1);
        let groups = Groups::create_on(Arc::new(fs.clone()), self.options()).unwrap();
        drop(groups.add_all([0, KEY]).unwrap());
        for first in [1, self.count + 1, 2 * self.count + 1] {
            let mut batch = GroupBatch::new();
            for key in [0, KEY] {
                let entry = |index| Entry::new(index, 1, payload(key, index));
                batch.group(key).append((first..first + self.count).map(entry));
            }
            groups.writer().write(&batch).unwrap();
        }
        let (mut other, log) = (groups.get(0).unwrap(), groups.get(KEY).unwrap());
        log.sync().unwrap();
        while_recent(&fs, &log);
        // These displace the batches from the ring.
        for key in 2..5 {
            other.append_commands(1, (0..50).map(|at| payload(key, at))).unwrap();
            other.sync().unwrap();
        }
        if self.place != Place::Active {
            other.rotate_now().unwrap();
        }
        if self.place != Place::Reopened {
            return (fs, groups, log);
        }
        drop((other, log));
        groups.close().unwrap();
        let groups = Groups::open_on(Arc::new(fs.clone()), self.options()).unwrap().0;
        let log = groups.get(KEY).unwrap();
        (fs, groups, log)
    }

    const fn last(self) -> u64 {
        3 * self.count
    }

    fn assert_right(self, route: &str, entries: Vec<Entry>) {
        let wrong = entries.iter().find(|it| it.payload != payload(KEY, it.id.index));
        assert_eq!(wrong.map(|it| it.id), None, "{route}, {self:?}");
    }
}

#[test]
fn every_public_function_that_returns_stored_entries_is_a_route() {
    let root = hardlog_tests::repository();
    let mut found = BTreeSet::new();
    for path in hardlog_tests::repository_paths() {
        if (path.starts_with("storage/src/log") || path.starts_with("storage/src/read"))
            && root.join(&path).is_file()
        {
            let text = std::fs::read_to_string(root.join(path)).unwrap();
            for function in text.split("\n    pub fn ").skip(1) {
                let signature = function.split(" {\n").next().unwrap();
                let returned = signature.rsplit_once("->").map_or("", |(_, returned)| returned);
                let mut words = returned.split(|c: char| !c.is_alphanumeric());
                if words.any(|word| ["Entry", "Entries", "Replay"].contains(&word)) {
                    found.insert(signature.split(['(', '<']).next().unwrap().to_owned());
                }
            }
        }
    }
    assert_eq!(found, READS.map(|(name, _)| name.to_owned()).into());
}

#[test]
fn no_route_uses_a_batch_that_the_disk_has_lost_a_part_of() {
    for store in stores() {
        for (name, route) in READS.into_iter().chain(TASKS) {
            for from in [1, store.last()] {
                let (_, groups, log) = store.create(|fs, log| {
                    lose(fs, store.last());
                    // The ring hides the loss, and so must not vouch for the file.
                    store.assert_right("the ring", vec![log.at(store.last()).unwrap()]);
                    let first_of_batch = log.at(store.last() + 1 - store.count);
                    store.assert_right("the ring", vec![first_of_batch.unwrap()]);
                });
                store.assert_right(name, route(&groups, &log, from));
                assert!(log.at(store.last()).is_err(), "{name}, {store:?}");
            }
        }
    }
}

/// The earlier check may have read the page cache.
#[test]
fn a_rewrite_checks_a_batch_again() {
    for store in stores().filter(|store| store.place != Place::Active) {
        let (fs, groups, log) = store.create(|_, _| ());
        assert_eq!(log.entries(1..u64::MAX, u64::MAX).flatten().count() as u64, store.last());
        lose(&fs, store.last());
        groups.carry_now().unwrap();
        assert!(log.at(store.last()).is_err(), "{store:?}");
    }
}

#[test]
fn no_route_takes_a_shortage_or_a_denied_permission_for_damage() {
    let index_files = |fs: &SimFs| {
        let mut all = files::contents(fs);
        all.retain(|(name, _)| name.contains(".idx"));
        all
    };
    for store in stores().filter(|store| store.count == 8) {
        let routes = READS.into_iter().chain(TASKS);
        for ((name, route), errno) in routes.flat_map(|it| [(it, libc::ENOMEM), (it, libc::EACCES)])
        {
            for skipped in 0.. {
                let (fs, groups, log) = store.create(|_, _| ());
                let before = index_files(&fs);
                assert!(!before.is_empty());
                let when = When::Kind(Call::Read, fs.count(Call::Read) + skipped);
                fs.inject(Fault::from_then_on(when, Effect::Fail(errno)));
                store.assert_right(name, route(&groups, &log, 1));
                let has_struck = fs.faults_triggered() > 0;
                fs.clear_faults();
                assert_eq!(log.faulty_entries(), [], "{name}, {store:?}");
                log.sync().unwrap();
                let after = index_files(&fs);
                let changed =
                    before.iter().find(|it| after.iter().any(|now| now.0 == it.0 && now != *it));
                assert_eq!(changed.map(|it| &it.0), None, "{name}, {store:?}, read {skipped}");
                if !has_struck || skipped == hardlog_effort::budget(2, 30) {
                    break;
                }
            }
        }
    }
}

/// A node must not acknowledge an entry that it has lost, so the check cannot be skipped.
#[test]
fn a_shortage_fails_the_check_of_uncommitted_entries() {
    let store = Store { count: 8, compression: false, place: Place::Sealed };
    let (fs, groups, mut log) = store.create(|_, _| ());
    log.save_commit(1).unwrap();
    drop(log);
    groups.close().unwrap();
    lose(&fs, store.last());
    let groups = Groups::open_on(Arc::new(fs.clone()), store.options()).unwrap().0;
    let when = When::Kind(Call::Read, fs.count(Call::Read));
    fs.inject(Fault::from_then_on(when, Effect::Fail(libc::ENOMEM)));
    assert!(groups.get(KEY).unwrap_err().is_shortage());
    fs.clear_faults();
    assert_eq!(groups.get(KEY).unwrap().faulty_entries().len() as u64, store.count);
}
