//! A ballast file on a file system whose `allocate` leaves the holes of a file as they are.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;

use super::*;
use crate::{
    fs::sim::{Model, Rng, SimFs},
    space::reserve::STANDBY_LEN_MIN,
    stream::ballast::Ballast,
};

const NAME: &str = "spare-ballast-1";
const LEN: u64 = 16 * PAGE;

/// A file of which only the first page and the bytes written through this handle occupy space.
#[derive(Debug)]
struct SparseFile {
    file: Arc<dyn File>,
    written: AtomicU64,
    stores_zeros: bool,
}

impl File for SparseFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buf, offset)
    }
    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        self.written.fetch_add(buf.len() as u64, Relaxed);
        self.file.write_at(buf, offset)
    }
    fn sync(&self) -> io::Result<()> {
        panic!("the owner of a ballast file syncs it")
    }
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
    fn allocate(&self, _: u64) -> io::Result<()> {
        Ok(())
    }
    fn allocated(&self) -> io::Result<u64> {
        Ok(PAGE + if self.stores_zeros { self.written.load(Relaxed) } else { 0 })
    }
    fn map(&self) -> io::Result<Option<Bytes>> {
        Ok(None)
    }
    fn is_sole(&self) -> io::Result<bool> {
        self.file.is_sole()
    }
}

#[test]
fn an_audit_writes_zeros_into_the_holes_once_and_keeps_the_contents() {
    for stores_zeros in [true, false] {
        let sim = SimFs::new(1);
        sim.write_file(Dir::Tmp, NAME, b"a replaced segment");
        sim.truncate_file(Dir::Tmp, NAME, LEN);
        let contents = sim.read_file(Dir::Tmp, NAME);
        let file = sim.open(Dir::Tmp, NAME, Access::ReadWrite).unwrap();
        let file = Arc::new(SparseFile { file, written: AtomicU64::new(0), stores_zeros });
        let fs: Arc<dyn Fs> = Arc::new(sim.clone());
        let mut ballast = BallastFile::new(&fs, NAME);
        ballast.file = Some(file.clone());
        ballast.len = LEN;

        ballast.audit();
        ballast.audit();
        assert_eq!(file.written.load(Relaxed), LEN - PAGE);
        assert!(sim.read_file(Dir::Tmp, NAME) == contents);
    }
}

#[test]
fn a_standby_file_that_an_audit_has_repaired_survives_a_power_cut() {
    let changes: [fn(&SimFs); 3] = [
        |sim| sim.unlink(Dir::Tmp, NAME).unwrap(),
        |sim| sim.truncate_file(Dir::Tmp, NAME, PAGE),
        |sim| sim.link((Dir::Tmp, NAME), (Dir::Root, "copy")).unwrap(),
    ];
    for change in changes {
        let sim = SimFs::new(1);
        sim.make_dirs().unwrap();
        let mut ballast = Ballast::new(&(Arc::new(sim.clone()) as Arc<dyn Fs>), STANDBY_LEN_MIN);
        ballast.create_standby(0).unwrap();
        ballast.sync_standby();
        change(&sim);
        sim.settle();
        ballast.audit();
        for image in sim.crash_images(Model::Strict, 100, &mut Rng::new(1)) {
            assert_eq!(Ballast::standby_len_in(&image.fs), Some(STANDBY_LEN_MIN));
        }
    }
}
