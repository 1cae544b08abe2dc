//! A search that a corrupt header has led past its entry finds no other entry with that index.

use super::*;
use crate::{
    batch::BATCH_HEADER_LEN,
    fs::{
        Dir,
        sim::{Call, EIO, Effect, Fault, SimFs, When},
    },
    layout::segment_name,
};

fn options() -> Options {
    Options::new().segment_size(64 << 10).background(false).recent_max(0)
}

/// Creates a log of four entries, each in its own batch.
fn create() -> (Arc<SimFs>, Log) {
    let fs = Arc::new(SimFs::new(1));
    let mut log = Log::create_on(fs.clone(), options()).unwrap();
    for index in 1..=4 {
        log.append_commands(1, [payload(index)]).unwrap();
    }
    log.sync().unwrap();
    (fs, log)
}

/// Replaces entry 3 with one that has the same id.
fn replace(log: &mut Log) -> Result<()> {
    let mut batch = Batch::new();
    batch.trim_tail(3).append([Entry::new(3, 1, "replacement")]);
    log.write(&batch)?;
    log.sync()
}

/// Flips each bit of the header of entry 3 in turn, and checks what `read` returns for that entry.
fn assert_original_or_error(fs: &SimFs, log: &Log, mut read: impl FnMut() -> Vec<Result<Entry>>) {
    let name = segment_name(1);
    let content = fs.read_file(Dir::Root, &name).unwrap();
    let position = |wanted: &[u8]| content.windows(wanted.len()).position(|it| it == wanted);
    assert!(position(b"replacement").is_some());
    let start = position(&payload(2)).unwrap() + payload(2).len();
    let end = position(&payload(3)).unwrap();
    assert!(end - start > BATCH_HEADER_LEN);
    let mut error_count = 0;
    for (at, bit) in (start..end).flat_map(|at| (0..8).map(move |bit| (at as u64, bit))) {
        fs.flip_bit(Dir::Root, &name, at, bit);
        log.wal().clear_caches();
        for result in read() {
            match result {
                Ok(entry) => assert_eq!(entry.payload, payload(3), "bit {bit} at {at}"),
                Err(_) => error_count += 1,
            }
        }
        fs.flip_bit(Dir::Root, &name, at, bit);
        assert_eq!(read().pop().unwrap().unwrap().payload, payload(3));
    }
    assert!(error_count >= 8 * (end - start));
}

#[test]
fn a_write_that_failed_is_never_read() {
    let (fs, mut log) = create();
    // The batches in the block of a failed write move to the next segment.
    log.append_commands(1, [vec![0; 5000]]).unwrap();
    log.save_term(1).unwrap();
    log.sync().unwrap();
    let next_write = When::Kind(Call::Write, fs.count(Call::Write));
    fs.inject(Fault::once(next_write, Effect::DoneButFail(EIO)));
    replace(&mut log).unwrap_err();
    log.append_commands(1, [payload(6)]).unwrap();
    log.sync().unwrap();
    let read = || vec![log.entries(2..4, u64::MAX).last().unwrap(), log.at(3)];
    assert_original_or_error(&fs, &log, read);
}

#[test]
fn an_iterator_never_reads_a_later_write() {
    let (fs, mut log) = create();
    let mut earlier: Vec<_> = (0..2000).map(|n| log.entries(2 + n / 2 % 2..4, u64::MAX)).collect();
    replace(&mut log).unwrap();
    let read = || vec![earlier.pop().unwrap().last().unwrap()];
    assert_original_or_error(&fs, &log, read);
}
