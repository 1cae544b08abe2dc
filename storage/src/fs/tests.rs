//! Checks that the real and the simulated backend behave identically, so that results on the
//! simulated disk carry over to the real one.

use std::{collections::BTreeMap, fmt::Write as _};

use super::{
    disk::DiskFs,
    sim::{Rng, SimFs},
    *,
};

/// File names to test with. `tmp` is a directory in the root and an ordinary name elsewhere.
const NAMES: [&str; 5] = ["a", "b", "c", "tmp", "../a"];

/// A backend and its open handles, keyed by slot.
struct Backend {
    fs: Arc<dyn Fs>,
    files: BTreeMap<usize, Arc<dyn File>>,
    lock: Option<Box<dyn Any + Send + Sync>>,
}

impl Backend {
    fn new(fs: impl Fs + 'static) -> Self {
        Self { fs: Arc::new(fs), files: BTreeMap::new(), lock: None }
    }

    /// Makes one random call and describes its visible result.
    fn random_call(&mut self, rng: &mut Rng) -> String {
        let (dir, name) = (Dir::ALL[rng.below(4)], NAMES[rng.below(NAMES.len())]);
        let (slot, offset, len) = (rng.below(4), rng.below(9_000) as u64, rng.below(6_000));
        let second = (Dir::ALL[rng.below(4)], NAMES[rng.below(NAMES.len())]);
        let fs = Arc::clone(&self.fs);
        match rng.below(24) {
            0..=2 => {
                let access = [Access::Read, Access::ReadWrite][rng.below(2)];
                self.keep(
                    slot,
                    format!("open {dir:?} {name} {access:?}"),
                    fs.open(dir, name, access),
                )
            }
            3..=5 => self.keep(slot, format!("create {dir:?} {name}"), fs.create(dir, name)),
            // The engine never renames a directory or over one, and the errors for that differ
            // between file systems.
            6..=8 if name != "tmp" && second != (Dir::Root, "tmp") => {
                show(format!("rename {dir:?} {name} {second:?}"), fs.rename((dir, name), second))
            }
            9 => show(format!("unlink {dir:?} {name}"), fs.unlink(dir, name)),
            10 => show(format!("sync {dir:?}"), fs.sync_dir(dir)),
            11 if rng.below(4) == 0 => show("make".to_owned(), fs.make_dirs()),
            12 if rng.below(2) == 0 => {
                self.lock = None;
                show("unlocked".to_owned(), Ok(fs.lock_holder().is_some()))
            }
            12 => {
                let result = fs.lock().map(|lock| {
                    self.lock = Some(lock);
                    fs.lock_holder().is_some()
                });
                show("lock".to_owned(), result)
            }
            13 => show("free".to_owned(), fs.free_space().map(|bytes| bytes > 0)),
            11 | 14 => show("list".to_owned(), list(&*fs, dir)),
            other => self.file_call(other, slot, offset, len),
        }
    }

    fn file_call(&mut self, call: usize, slot: usize, offset: u64, len: usize) -> String {
        let Some(file) = self.files.get(&slot).cloned() else { return "no handle".to_owned() };
        let label = format!("{call} on {slot} at {offset}+{len}");
        match call {
            15..=17 => {
                let bytes = [b'a' + u8::try_from(len % 26).unwrap()].repeat(len);
                show(label, file.write_at(&bytes, offset))
            }
            18 => show(label, file.write_at(&[], offset)),
            19 => show(label, file.sync()),
            20 => show(label, file.allocate(offset / 4)),
            21 => show(label, file.len()),
            22 => show(label, file.map().map(|bytes| bytes.map(|bytes| summary(&bytes)))),
            23 => {
                self.files.remove(&slot);
                label
            }
            _ => {
                let mut bytes = vec![0xAA; len];
                show(label, file.read_at(&mut bytes, offset).map(|n| (n, summary(&bytes))))
            }
        }
    }

    fn keep(&mut self, slot: usize, label: String, result: io::Result<Arc<dyn File>>) -> String {
        show(label, result.map(|file| drop(self.files.insert(slot, file))))
    }

    /// Describes all visible files and their contents.
    fn describe(&self) -> String {
        let mut out = String::new();
        for dir in Dir::ALL {
            for found in list(&*self.fs, dir).unwrap() {
                let file = self.fs.open(dir, &found.name, Access::Read);
                let content = file.map(|file| summary(&file.map().unwrap().unwrap()));
                // The contents of `LOCK` are specific to the backend.
                let content = (found.name != "LOCK").then(|| content.map_err(|e| e.kind()));
                writeln!(out, "{dir:?} {found:?} {content:?}").unwrap();
            }
        }
        out
    }
}

/// Lists a directory in sorted order, with the length of `LOCK` set to 0.
fn list(fs: &dyn Fs, dir: Dir) -> io::Result<Vec<DirEntry>> {
    let mut all = fs.list(dir)?;
    all.sort_by(|a, b| a.name.cmp(&b.name));
    all.iter_mut().filter(|found| found.name == "LOCK").for_each(|found| found.len = 0);
    Ok(all)
}

fn summary(bytes: &[u8]) -> (usize, u32) {
    (bytes.len(), crc32fast::hash(bytes))
}

fn show<T: fmt::Debug>(label: String, result: io::Result<T>) -> String {
    match result {
        Ok(value) => format!("{label}: {value:?}"),
        Err(error) => format!("{label}: {:?}", error.kind()),
    }
}

#[test]
fn both_backends_return_the_same_results() {
    let mut outcomes = BTreeMap::new();
    for seed in 0..16 {
        let dir = tempfile::tempdir().unwrap();
        let mut disk = Backend::new(DiskFs::new(dir.path().join("log")));
        let mut sim = Backend::new(SimFs::new(seed));
        let (mut left, mut right) = (Rng::new(seed), Rng::new(seed));
        if seed % 4 != 0 {
            disk.fs.make_dirs().unwrap();
            sim.fs.make_dirs().unwrap();
        }
        for step in 0..150 {
            let (real, simulated) = (disk.random_call(&mut left), sim.random_call(&mut right));
            assert_eq!(real, simulated, "seed {seed}, step {step}: real, simulated");
            let kind = real.rsplit(": ").next().unwrap();
            *outcomes
                .entry(kind.chars().take_while(char::is_ascii_alphabetic).collect())
                .or_insert(0) += 1;
        }
        disk.fs.make_dirs().unwrap();
        sim.fs.make_dirs().unwrap();
        assert_eq!(disk.describe(), sim.describe(), "seed {seed}");
    }
    // A comparison in which everything fails, or nothing does, would prove nothing.
    let outcomes: BTreeMap<String, i32> = outcomes;
    for kind in ["NotFound", "AlreadyExists", "InvalidInput", "IsADirectory", "WouldBlock"] {
        assert!(outcomes.get(kind).is_some_and(|n| *n > 1), "{kind}: {outcomes:?}");
    }
}

/// Creates both backends with empty directories.
fn both() -> (tempfile::TempDir, [Arc<dyn Fs>; 2]) {
    let dir = tempfile::tempdir().unwrap();
    let both: [Arc<dyn Fs>; 2] = [Arc::new(DiskFs::new(dir.path())), Arc::new(SimFs::new(1))];
    both.iter().for_each(|fs| fs.make_dirs().unwrap());
    (dir, both)
}

#[test]
fn a_handle_keeps_a_file_that_was_renamed_replaced_or_removed() {
    let (_dir, both) = both();
    for fs in both {
        let a = fs.create(Dir::Tmp, "a").unwrap();
        let b = fs.create(Dir::Root, "b").unwrap();
        write_full(&*a, b"aaa", 0).unwrap();
        write_full(&*b, b"b", 0).unwrap();
        fs.rename((Dir::Tmp, "a"), (Dir::Root, "b")).unwrap();
        write_full(&*a, b"xx", 3).unwrap();
        assert_eq!((a.len().unwrap(), b.len().unwrap()), (5, 1), "{fs:?}");
        assert_eq!(fs.open(Dir::Root, "b", Access::Read).unwrap().len().unwrap(), 5, "{fs:?}");
        fs.unlink(Dir::Root, "b").unwrap();
        assert_eq!(a.map().unwrap().unwrap(), b"aaaxx"[..], "{fs:?}");
        assert!(fs.open(Dir::Root, "b", Access::Read).is_err(), "{fs:?}");
    }
}

#[test]
fn full_reads_stop_at_the_end_and_holes_read_as_zeros() {
    let (_dir, both) = both();
    for fs in both {
        let file = fs.create(Dir::Root, "a").unwrap();
        write_full(&*file, b"end", 10_000).unwrap();
        let mut bytes = vec![1; 20_000];
        assert_eq!(read_full(&*file, &mut bytes, 0).unwrap(), 10_003, "{fs:?}");
        assert!(bytes[..10_000].iter().all(|byte| *byte == 0), "{fs:?}");
        assert_eq!(&bytes[10_000..10_004], b"end\x01", "{fs:?}");
        assert_eq!(read_full(&*file, &mut bytes, 10_003).unwrap(), 0, "{fs:?}");
    }
}

#[test]
fn a_handle_that_was_opened_for_reading_syncs_and_does_not_write() {
    let (_dir, both) = both();
    for fs in both {
        fs.create(Dir::Root, "file").unwrap().write_at(b"abc", 0).unwrap();
        let file = fs.open(Dir::Root, "file", Access::Read).unwrap();
        assert!(file.write_at(b"x", 0).is_err(), "{fs:?}");
        assert!(file.allocate(10).is_err() && file.allocate(2).is_err(), "{fs:?}");
        assert_eq!(file.len().unwrap(), 3, "{fs:?}");
        file.sync().unwrap();
    }
}

#[test]
fn allocated_space_is_zero_and_never_shrinks() {
    let (_dir, both) = both();
    for fs in both {
        let file = fs.create(Dir::Root, "file").unwrap();
        file.write_at(b"abc", 0).unwrap();
        file.allocate(1 << 16).unwrap();
        file.allocate(100).unwrap();
        assert_eq!(file.len().unwrap(), 1 << 16, "{fs:?}");
        let mut bytes = vec![1; 1 << 17];
        assert_eq!(read_full(&*file, &mut bytes, 0).unwrap(), 1 << 16, "{fs:?}");
        assert_eq!(&bytes[..3], b"abc", "{fs:?}");
        assert!(bytes[3..1 << 16].iter().all(|byte| *byte == 0), "{fs:?}");
    }
}

/// The engine recycles a file only if nothing else can read it.
#[test]
fn a_file_with_a_map_or_a_second_name_is_not_sole() {
    let (_dir, both) = both();
    for fs in both {
        let file = fs.create(Dir::Root, "a").unwrap();
        write_full(&*file, &[7; 10_000], 0).unwrap();
        assert!(file.is_sole().unwrap(), "{fs:?}");
        let map = file.map().unwrap().unwrap();
        assert_eq!(map, [7; 10_000][..], "{fs:?}");
        assert!(!file.is_sole().unwrap(), "{fs:?}");
        drop(map);
        assert!(file.is_sole().unwrap(), "{fs:?}");
        fs.link((Dir::Root, "a"), (Dir::Tmp, "b")).unwrap();
        assert!(!file.is_sole().unwrap(), "{fs:?}");
    }
}

#[test]
fn syncs_space_randomness_and_time_come_from_the_system() {
    let (_dir, [disk, _]) = both();
    let file = disk.create(Dir::Tmp, "file").unwrap();
    file.write_at(b"abc", 0).unwrap();
    file.sync().unwrap();
    Dir::ALL.into_iter().for_each(|dir| disk.sync_dir(dir).unwrap());
    assert!(disk.free_space().unwrap() > 0);
    assert_ne!(disk.random().unwrap(), disk.random().unwrap());
    assert!(disk.now() > Duration::from_secs(1_700_000_000));
}

#[test]
fn write_full_continues_after_short_writes_and_fails_on_an_empty_one() {
    use sim::{Call, Effect, Fault, When};
    let sim = SimFs::new(1);
    sim.make_dirs().unwrap();
    let file = sim.create(Dir::Root, "a").unwrap();
    for (n, len) in [(0, 3), (1, 1)] {
        sim.inject(Fault::once(When::Kind(Call::Write, n), Effect::Short(len)));
    }
    write_full(&*file, b"abcdef", 0).unwrap();
    assert_eq!(sim.read_file(Dir::Root, "a").unwrap(), b"abcdef");
    assert_eq!(sim.count(Call::Write), 3);
    sim.inject(Fault::once(When::Kind(Call::Write, 3), Effect::Short(0)));
    let error = write_full(&*file, b"x", 0).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::WriteZero);
}

#[test]
fn a_full_disk_is_distinguished_from_other_errors() {
    use sim::{EDQUOT, EIO, EMFILE, ENOSPC, EROFS};
    let full = |errno| is_full(&io::Error::from_raw_os_error(errno));
    assert!([ENOSPC, EDQUOT, Errno::FBIG.raw_os_error()].into_iter().all(full));
    assert!(![EIO, EMFILE, EROFS].into_iter().any(full));
}

/// Simulates a network volume on macOS.
#[test]
fn a_file_system_with_weak_syncs_is_rejected_unless_allowed() {
    use crate::{Error, Log, Options};
    let options = || Options::new().background(false);
    let sim = SimFs::new(1);
    sim.set_weak_sync();
    let on = |sim: &SimFs| Arc::new(sim.clone());
    let refused = |result: Result<(), Error>| match result {
        Err(Error::Io { source, .. }) => assert_eq!(source.kind(), io::ErrorKind::Unsupported),
        other => panic!("{other:?}"),
    };
    refused(Log::create_on(on(&sim), options()).map(drop));
    Log::create_on(on(&sim), options().weak_sync(true)).unwrap().close().unwrap();
    let next = sim.kill_image();
    let before = next.list(Dir::Root).unwrap();
    refused(Log::open_on(on(&next), options()).map(drop));
    assert_eq!(next.list(Dir::Root).unwrap(), before, "nothing was changed");
    Log::open_on(on(&next), options().weak_sync(true)).unwrap();
}

#[test]
fn pins_are_shared_visible_to_the_writer_and_do_not_keep_it_from_starting() {
    let (home, sim) = (tempfile::tempdir().unwrap(), SimFs::new(1));
    let disks = [DiskFs::new(home.path()), DiskFs::new(home.path())];
    let pairs: [[&dyn Fs; 2]; 2] = [[&disks[0], &disks[1]], [&sim, &sim]];
    for [writer, reader] in pairs {
        writer.make_dirs().unwrap();
        drop(writer.lock().unwrap());
        assert!(!writer.is_pinned());
        let pins = [reader.pin().unwrap(), reader.pin().unwrap()];
        assert_eq!(reader.lock_state(), LockState::Free);
        let _lock = writer.lock().unwrap();
        for pin in pins {
            assert!(writer.is_pinned());
            drop(pin);
        }
        assert!(!writer.is_pinned());
    }
}
