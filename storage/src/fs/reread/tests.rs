//! Tests transient and permanent read errors.

use super::*;
use crate::fs::{
    PAGE,
    sim::{Call, EIO, Effect, Fault, SimFs, When},
};

const LEN: usize = 20_000;

fn bytes() -> Vec<u8> {
    (0..LEN).map(|at| u8::try_from(at % 251).unwrap()).collect()
}

fn disk(bad: &[u64]) -> SimFs {
    let disk = SimFs::new(1);
    disk.write_file(Dir::Root, "f", &bytes());
    bad.iter().for_each(|&sector| disk.make_unreadable(Dir::Root, "f", sector));
    disk
}

fn open(fs: &dyn Fs) -> Arc<dyn File> {
    fs.open(Dir::Root, "f", Access::Read).unwrap()
}

fn read(file: &dyn File, offset: u64, len: usize) -> io::Result<Vec<u8>> {
    let mut found = vec![0; len];
    let read = file.read_at(&mut found, offset)?;
    found.truncate(read);
    Ok(found)
}

#[test]
fn only_unreadable_sectors_are_lost_and_they_are_not_read_again() {
    let disk = disk(&[9, 21, 39]);
    let fs = Reread::new(Arc::new(disk.clone()));
    let before = disk.now();
    let found = read(&*open(&fs), 100, 2 * LEN).unwrap();
    assert_eq!(found.len(), LEN - 100, "to the end of the file");
    assert_eq!(
        disk.now() - before,
        2 * RETRY_PAUSE + Duration::from_secs(1),
        "the sectors share their pauses"
    );
    for (at, (is, was)) in (100..).zip(found.iter().zip(&bytes()[100..])) {
        let is_lost = [9, 21, 39].contains(&(at / 512));
        assert_eq!(*is, if is_lost { LOST } else { *was }, "{at}");
    }
    let reads = disk.count(Call::Read);
    assert_eq!(read(&*open(&fs), 9 * 512 + 7, 100).unwrap(), [LOST; 100]);
    assert_eq!(disk.count(Call::Read), reads, "handles share the lost sectors");
    assert!(!open(&fs).is_sole().unwrap() && open(&fs).map().unwrap().is_none());
}

#[test]
fn a_failed_folio_is_narrowed_to_its_bad_sectors_if_the_device_can_be_read() {
    for (reads_device, lost) in [(true, 9 * SECTOR..10 * SECTOR), (false, 0..4 * PAGE)] {
        let disk = disk(&[9]);
        disk.set_folio_len(4 * PAGE);
        if !reads_device {
            disk.disable_cache_bypass();
        }
        let plain = open(&disk);
        assert!(read(&*plain, 0, 100).is_err());
        assert_eq!(read_full(&*plain, &mut [0; 100], 0).is_ok(), reads_device);
        let inner = Reread::new(&disk);
        let file = open(&Reread::new(&inner));
        let mut expected = bytes();
        part_of(&mut expected, 0, &lost).fill(LOST);
        assert_eq!(read(&*file, 0, LEN).unwrap(), expected);
        assert_eq!(file.lost_ranges(), [lost]);
    }
}

#[test]
fn a_transient_read_error_loses_nothing() {
    for failures in 1..=u64::from(FAILURES_MAX) {
        let disk = disk(&[]);
        let fs = Reread::new(Arc::new(disk.clone()));
        for number in 0..failures {
            let when = When::Kind(Call::Read, number);
            disk.inject(Fault::once(when, Effect::Fail(EIO)));
        }
        assert_eq!(read(&*open(&fs), 0, 400).unwrap(), bytes()[..400], "{failures}");
    }
}

#[test]
fn the_error_names_the_first_lost_sector() {
    let fs = Reread::new(Arc::new(disk(&[9, 21])));
    read(&*open(&fs), 0, LEN).unwrap();
    let (name, error) = fs.take_first_error().unwrap();
    let message = error.to_string();
    assert!(message.starts_with("the sector at offset 0x1200 cannot be read: "), "{message}");
    assert_eq!(name, "f");
}

#[test]
fn after_retries_stop_new_failures_are_errors() {
    let disk = disk(&[9]);
    let fs = Reread::new(Arc::new(disk.clone()));
    let file = open(&fs);
    read(&*file, 0, LEN).unwrap();
    fs.stop_retrying();
    disk.make_unreadable(Dir::Root, "f", 21);
    assert_eq!(read(&*file, 9 * 512, 512).unwrap(), [LOST; 512]);
    let before = disk.now();
    assert!(is_unreadable(&read(&*file, 0, LEN).unwrap_err()));
    assert_eq!(disk.now() - before, Duration::from_secs(1));
}

#[test]
fn a_disk_that_fails_every_read_returns_an_error() {
    let disk = disk(&[]);
    disk.write_file(Dir::Root, "f", &vec![7; 1 << 20]);
    disk.inject(Fault::from_then_on(When::Kind(Call::Read, 0), Effect::Fail(EIO)));
    let fs = Reread::new(Arc::new(disk.clone()));
    let before = disk.now();
    let failed = (0..256).find(|page| read(&*open(&fs), page * PAGE, 9).is_err());
    assert!(failed.is_some(), "retries must be limited");
    assert!(disk.now() - before < 70 * RETRY_PAUSE);
}
