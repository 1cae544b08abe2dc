//! A truncated or corrupt snapshot transfer is rejected and replaces nothing.

use std::{
    fs,
    io::{self, Cursor, ErrorKind, Read},
    path::Path,
};

use hardlog::{SnapshotReader, SnapshotStore, fs::sim::SimFs};
use hardlog_openraft::{Bincode, SnapshotDigest, v0_9, v0_10};
use openraft::{
    RaftSnapshotBuilder, storage::RaftStateMachine, type_config::alias::SnapshotMetaOf,
};
use openraft09::{RaftSnapshotBuilder as _, storage::RaftStateMachine as _};

use crate::{
    app::{Advanced as C, Config09, Lines},
    log::entry,
    now,
    power_cuts::open,
};

/// Stores `data` as a complete transfer.
pub(crate) fn receive<T: v0_10::Config, K: v0_10::Codecs<T>>(
    files: &SnapshotStore,
    meta: &SnapshotMetaOf<T>,
    mut data: &[u8],
) -> io::Result<SnapshotReader> {
    let digest = SnapshotDigest { len: data.len() as u64, crc: crc32fast::hash(data) };
    v0_10::receive_verified::<T, K>(files, meta, digest, &mut data)
}

fn machine(disk: &SimFs) -> v0_10::StateMachine<C, Lines, Bincode> {
    v0_10::StateMachine::open(&v0_10::LogStore::inline(open(disk)), Lines::default()).unwrap()
}

/// A snapshot of 100 lines, and the disk of the node that receives it.
struct Transfer {
    meta: SnapshotMetaOf<C>,
    digest: SnapshotDigest,
    data: Vec<u8>,
    disk: SimFs,
}

impl Transfer {
    fn new() -> Self {
        let mut leader = machine(&SimFs::new(1));
        let entries = (0..100).map(|index| Ok((entry(1, 1, index), None)));
        now(leader.apply(futures_util::stream::iter(entries))).unwrap();
        let mut built = now(now(leader.get_snapshot_builder()).build_snapshot()).unwrap();
        let mut data = Vec::new();
        built.snapshot.read_to_end(&mut data).unwrap();
        Self {
            meta: built.meta,
            digest: SnapshotDigest::of(&built.snapshot),
            data,
            disk: SimFs::new(2),
        }
    }

    fn verified(&self, mut data: &[u8]) -> io::Result<SnapshotReader> {
        let machine = machine(&self.disk);
        v0_10::receive_verified::<C, Bincode>(
            &machine.snapshots(),
            &self.meta,
            self.digest,
            &mut data,
        )
    }

    fn install(&self, file: SnapshotReader) {
        now(machine(&self.disk).install_snapshot(&self.meta, file)).unwrap();
    }

    fn lines_after_restart(&self) -> usize {
        machine(&self.disk).app().read().unwrap().0.len()
    }
}

#[test]
fn a_verified_transfer_accepts_only_the_exact_data() {
    let transfer = Transfer::new();
    let data = &transfer.data;
    for lines in [0, 100] {
        for len in [0, data.len() / 2, data.len() - 1] {
            assert_eq!(
                transfer.verified(&data[..len]).unwrap_err().kind(),
                ErrorKind::UnexpectedEof
            );
        }
        let corrupt = data.to_ascii_uppercase();
        assert_eq!(transfer.verified(&corrupt).unwrap_err().kind(), ErrorKind::InvalidData);
        assert_eq!(transfer.lines_after_restart(), lines);
        transfer.install(transfer.verified(data).unwrap());
    }
}

/// A function that reads a peer's stream must be given the length and the checksum to expect.
#[test]
fn every_public_function_that_reads_a_stream_takes_a_digest() {
    let adapters = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut paths =
        ["core", "openraft", "raft-rs"].map(|it| adapters.join(it).join("src")).to_vec();
    let mut found = Vec::new();
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
            continue;
        }
        let text = fs::read_to_string(path).unwrap().replace("pub async fn ", "pub fn ");
        for item in text.split("pub fn ").skip(1) {
            let signature = item.split('{').next().unwrap();
            let mut words = signature.split(|it: char| !it.is_alphanumeric() && it != '_');
            let name = words.next().unwrap();
            if words.any(|word| word.ends_with("Read")) {
                found.push((name.to_owned(), signature.contains("SnapshotDigest")));
            }
        }
    }
    found.sort();
    // Under openraft 0.9, the digest is in the snapshot's id; see the next test.
    let expected = [("install_snapshot", false), ("receive_verified", true)];
    assert_eq!(found, expected.map(|(name, has_digest)| (name.to_owned(), has_digest)));
}

#[test]
fn openraft_0_9_verifies_the_digest_in_the_snapshot_id() {
    let machine = |disk: &SimFs, notes| {
        v0_9::StateMachine::open(&v0_9::LogStore::<Config09, Bincode>::inline(open(disk)), notes)
            .unwrap()
    };
    let mut leader = machine(&SimFs::new(1), Lines(vec!["line".to_owned(); 100]));
    let built = now(now(leader.get_snapshot_builder()).build_snapshot()).unwrap();
    let (data, disk) = (built.snapshot.into_inner(), SimFs::new(2));
    for lines in [0, 100] {
        for wrong in [data[..250].to_vec(), data.to_ascii_uppercase()] {
            assert!(v0_9::verify_snapshot(&built.meta, &wrong).is_err());
            let mut follower = machine(&disk, Lines::default());
            assert!(
                now(follower.install_snapshot(&built.meta, Cursor::new(wrong).into())).is_err()
            );
        }
        let mut follower = machine(&disk, Lines::default());
        assert_eq!(follower.app().read().unwrap().0.len(), lines);
        now(follower.install_snapshot(&built.meta, Cursor::new(data.clone()).into())).unwrap();
        assert_eq!(now(follower.get_current_snapshot()).unwrap().unwrap().meta, built.meta);
    }
}
