//! Deletion of the staging log.

use super::*;
use crate::layout::{Classified, classify};

#[test]
fn deleting_the_staging_log_keeps_foreign_files() {
    let staging = healthy(2);
    Dir::ALL.into_iter().for_each(|dir| staging.write_file(dir, "notes.txt", b"keep"));
    delete_staging_log(&staging).unwrap();
    for dir in Dir::ALL {
        let mut names = staging.names(dir);
        names.retain(|name| classify(dir, name) != Classified::Directory);
        assert_eq!(names, ["notes.txt"], "{dir:?}");
    }
}

#[test]
fn a_repair_without_room_fails_with_a_shortage_and_can_be_repeated() {
    let peer = open(&healthy(2)).reader();
    let fs = healthy(1);
    fs.remove_file(Dir::Root, &crate::layout::segment_name(2));
    let staging = SimFs::new(3);
    let mut damaged = damaged_log(&fs, &staging);
    while let Some(want) = damaged.missing() {
        damaged.stage(&fetch(&peer, want, COUNT)).unwrap();
    }
    fs.set_capacity(Some(fs.used()));
    let failed = damaged.repair(&[]).map(drop);
    assert!(matches!(&failed, Err(RepairError::Log(e)) if e.is_shortage()), "{failed:?}");
    fs.set_capacity(None);
    let (log, _) = damaged_log(&fs, &staging).repair(&[]).unwrap();
    assert!((1..=COUNT).all(|index| log.at(index).unwrap() == entry(index)));
}
