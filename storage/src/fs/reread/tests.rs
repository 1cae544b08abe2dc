//! Tests transient and permanent read errors.

use super::*;
use crate::fs::sim::{Call, EIO, Effect, Fault, SimFs, When};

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

fn open(fs: &Reread) -> Arc<dyn File> {
    fs.open(Dir::Root, "f", Access::Read).unwrap()
}

fn read(file: &dyn File, offset: u64, len: usize) -> io::Result<Vec<u8>> {
    let mut found = vec![0; len];
    let read = file.read_at(&mut found, offset)?;
    found.truncate(read);
    Ok(found)
}

#[test]
fn only_sectors_that_cannot_be_read_are_given_up_and_that_once() {
    let disk = disk(&[9, 21, 39]);
    let fs = Reread::new(Arc::new(disk.clone()));
    let before = disk.now();
    let found = read(&*open(&fs), 100, 2 * LEN).unwrap();
    assert_eq!(found.len(), LEN - 100, "to the end of the file");
    assert_eq!(
        disk.now() - before,
        2 * APART + Duration::from_secs(1),
        "the sectors share their pauses"
    );
    for (at, (is, was)) in (100..).zip(found.iter().zip(&bytes()[100..])) {
        let is_lost = [9, 21, 39].contains(&(at / 512));
        assert_eq!(*is, if is_lost { LOST } else { *was }, "{at}");
    }
    let asked = disk.count(Call::Read);
    assert_eq!(read(&*open(&fs), 9 * 512 + 7, 100).unwrap(), [LOST; 100]);
    assert_eq!(disk.count(Call::Read), asked, "handles share the lost sectors");
    assert!(!open(&fs).is_sole().unwrap() && open(&fs).map().unwrap().is_none());
}

#[test]
fn a_sector_that_comes_back_is_whole() {
    for failures in 1..=4 {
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
fn the_first_sector_that_was_given_up_is_named() {
    let fs = Reread::new(Arc::new(disk(&[9, 21])));
    read(&*open(&fs), 0, LEN).unwrap();
    let (name, error) = fs.given_up().unwrap();
    let said = error.to_string();
    assert!(said.starts_with("the sector at offset 0x1200 cannot be read: "), "{said}");
    assert_eq!(name, "f");
}

#[test]
fn once_settled_it_waits_no_more_and_gives_nothing_up() {
    let disk = disk(&[9]);
    let fs = Reread::new(Arc::new(disk.clone()));
    let file = open(&fs);
    read(&*file, 0, LEN).unwrap();
    fs.settle();
    disk.make_unreadable(Dir::Root, "f", 21);
    assert_eq!(read(&*file, 9 * 512, 512).unwrap(), [LOST; 512]);
    let before = disk.now();
    assert!(read(&*file, 0, LEN).is_err());
    assert_eq!(disk.now() - before, Duration::from_secs(1));
}

#[test]
fn a_disk_that_gives_nothing_is_no_damage() {
    let disk = disk(&[]);
    disk.write_file(Dir::Root, "f", &vec![7; 1 << 20]);
    disk.inject(Fault::from_then_on(When::Kind(Call::Read, 0), Effect::Fail(EIO)));
    let fs = Reread::new(Arc::new(disk.clone()));
    let before = disk.now();
    let failed = (0..256).find(|page| read(&*open(&fs), page * PAGE, 9).is_err());
    assert!(failed.is_some(), "retries must be limited");
    assert!(disk.now() - before < 70 * APART);
}
