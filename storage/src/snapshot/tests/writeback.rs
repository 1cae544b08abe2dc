//! Tests that a large snapshot is written back in steps. The simulated disk ignores writeback
//! requests, so these tests observe them in a wrapper.

use std::{any::Any, ops::Range, path::Path, sync::Mutex, time::Duration};

use super::{receive::offer, *};
use crate::{
    fs::forward::forward,
    fs::{Access, File},
};

const ID: EntryId = EntryId { index: 40, term: 5, tag: 1 };
const STEP: u64 = 128 << 10;

/// A disk or a new file that records each wait for writeback, and fails it if `fails`.
#[derive(Debug)]
struct Observed<T> {
    inner: T,
    waits: Arc<Mutex<Vec<Range<u64>>>>,
    fails: bool,
}

fn observed_store(fails: bool) -> (Arc<Observed<SimFs>>, SnapshotStore) {
    let fs = Arc::new(Observed { inner: disk(), waits: Arc::default(), fails });
    let store = SnapshotStore::new(fs.clone(), LOG, &Options::new().snapshot_chunk(4096));
    (fs, store)
}

#[test]
fn written_and_received_snapshots_are_written_back_in_steps_before_the_commit() {
    let bytes = vec![7; 7 << 19];
    let steps: Vec<_> = (0..28).map(|step| step * STEP..(step + 1) * STEP).collect();

    let (fs, store) = observed_store(false);
    let mut writer = store.begin(ID, b"").unwrap();
    writer.write_all(&bytes).unwrap();
    assert_eq!(*fs.waits.lock().unwrap(), steps);

    let (fs, store) = observed_store(false);
    let mut receiver = store.receive(offer(&bytes)).unwrap();
    receiver.write_chunk(0, &bytes).unwrap();
    assert_eq!(*fs.waits.lock().unwrap(), steps);
}

#[test]
fn a_failed_writeback_fails_the_snapshot_although_a_later_sync_would_succeed() {
    let (fs, store) = observed_store(true);
    let mut writer = store.begin(ID, b"").unwrap();
    writer.write_all(&vec![7; 512 << 10]).unwrap_err();
    assert_eq!(fs.waits.lock().unwrap().len(), 1, "the first failure ends the write");
    writer.commit().unwrap_err();
    assert_eq!(fs.inner.names(Dir::Snapshots), [""; 0]);
}

impl File for Observed<Arc<dyn File>> {
    fn write_back_and_wait(&self, offset: u64, len: u64) -> io::Result<()> {
        assert!(offset + len <= self.inner.len()?, "the range is not written yet");
        self.waits.lock().unwrap().push(offset..offset + len);
        if self.fails { Err(io::Error::from_raw_os_error(EIO)) } else { Ok(()) }
    }

    forward! { inner: read_at, write_at, sync, len, allocate, map }
}

impl Fs for Observed<SimFs> {
    fn create(&self, dir: Dir, name: &str) -> io::Result<Arc<dyn File>> {
        let inner = self.inner.create(dir, name)?;
        Ok(Arc::new(Observed { inner, waits: Arc::clone(&self.waits), fails: self.fails }))
    }

    forward! {
        inner: root, make_dirs, list, open, rename, unlink, sync_dir, lock, lock_holder, free_space,
        random, now,
    }
}
