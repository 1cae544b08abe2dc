//! A truncated or corrupt snapshot transfer is rejected and replaces nothing.

use std::io::{self, Cursor, ErrorKind, Read};

use hardlog::{SnapshotReader, fs::sim::SimFs};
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

    fn unverified(&self, mut data: &[u8]) -> io::Result<SnapshotReader> {
        let machine = machine(&self.disk);
        v0_10::receive::<C, Bincode>(&machine.snapshots(), &self.meta, &mut data)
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

#[test]
fn an_unverified_transfer_never_replaces_the_installed_snapshot() {
    let transfer = Transfer::new();
    let data = &transfer.data;
    transfer.install(transfer.unverified(data).unwrap());
    assert!(transfer.unverified(&data[..100]).is_err());
    for wrong in [vec![b'x'; data.len()], data.repeat(2)] {
        transfer.install(transfer.unverified(&wrong).unwrap());
        assert_eq!(transfer.lines_after_restart(), 100);
    }
}

#[test]
fn an_abandoned_unverified_transfer_does_not_block_its_retry() {
    let transfer = Transfer::new();
    transfer.unverified(&transfer.data[..100]).unwrap();
    transfer.install(transfer.unverified(&transfer.data).unwrap());
    assert_eq!(transfer.lines_after_restart(), 100);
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
