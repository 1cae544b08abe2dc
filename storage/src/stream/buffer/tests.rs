use std::sync::{Arc, Mutex};

use super::*;
use crate::{
    Entry, Log, LogReader, Options, Syncer,
    batch::end_mark::END_TRAILER_LEN,
    fs::sim::{Call, EIO, Effect, Fault, SimFs, When},
};

fn batch(fill: u8, len: usize) -> Vec<u8> {
    let mut bytes = vec![fill; len];
    bytes.resize(len + END_TRAILER_LEN, 0);
    bytes
}

fn add(buffer: &mut WriteBuffer, fill: u8, len: usize, offset: u64) {
    buffer.add(&batch(fill, len), offset..offset + len as u64);
}

#[test]
fn batches_overwrite_the_previous_trailer_and_markers_follow_it() {
    let mut buffer = WriteBuffer::default();
    add(&mut buffer, 1, 8, 4000);
    add(&mut buffer, 2, 16, 4008);
    add(&mut buffer, 3, 8, 8192);
    let mut file = vec![7; 9000];
    let mut calls = 0;
    let written: Result<(), ()> = buffer.flush(|bytes, batches| {
        calls += 1;
        assert_eq!(batches, 4000..8200);
        file[usize::try_from(batches.start).unwrap()..][..bytes.len()].copy_from_slice(bytes);
        Ok(())
    });
    assert_eq!((written, calls, buffer.is_empty()), (Ok(()), 1, true));
    let mut whole = vec![7; 4000];
    whole.extend([1; 8]);
    whole.extend([2; 16]);
    whole.resize(8192, 0);
    whole.extend(batch(3, 8));
    whole.resize(9000, 7);
    assert_eq!(file, whole);
}

#[test]
fn a_failed_flush_clears_the_buffer_and_an_empty_buffer_writes_nothing() {
    let mut buffer = WriteBuffer::default();
    add(&mut buffer, 1, 8, 64);
    assert_eq!(buffer.flush(|_, _| Err("no")), Err("no"));
    assert_eq!(buffer.flush(|_, _| Err("never called")), Ok(()));
    add(&mut buffer, 2, 8, 128);
    buffer.clear();
    assert_eq!(buffer.flush(|_, _| Err("never called")), Ok(()));
}

#[test]
fn large_batches_and_batches_beyond_the_limit_are_not_buffered() {
    let mut buffer = WriteBuffer::default();
    assert!(buffer.accepts(LARGE_BATCH_LEN - 1) && !buffer.accepts(LARGE_BATCH_LEN));
    let mut at = 0;
    while buffer.accepts(4096) {
        add(&mut buffer, 1, 4096 - END_TRAILER_LEN, at);
        at += 4096;
    }
    assert!(at <= BUFFER_MAX as u64 && at > (BUFFER_MAX - 2 * 4096) as u64);
}

#[test]
#[should_panic(expected = "only increases")]
fn overlapping_batches_panic() {
    let mut buffer = WriteBuffer::default();
    add(&mut buffer, 1, 64, 64);
    add(&mut buffer, 2, 8, 96);
}

/// A log that a hook can use during a call to the simulated disk.
struct Fixture {
    fs: SimFs,
    log: Arc<Mutex<Option<Log>>>,
    reader: LogReader,
    syncer: Syncer,
}

fn options() -> Options {
    Options::new().segment_size(64 << 10).background(false)
}

fn append(log: &mut Log) {
    let index = log.next_log_index();
    log.append(&[Entry::new(index, 1, format!("payload {index}"))]).unwrap();
}

impl Fixture {
    /// Writes one entry, and arranges for `during_sync` to run during the next sync. If `quiet` is
    /// set, `during_sync` must not write to the disk.
    fn new(quiet: bool, during_sync: impl Fn(&mut Option<Log>) + Send + 'static) -> Self {
        let fs = SimFs::new(5);
        let mut log = Log::create_on(Arc::new(fs.clone()), options()).unwrap();
        append(&mut log);
        let (reader, syncer) = (log.reader(), log.syncer());
        let log = Arc::new(Mutex::new(Some(log)));
        let (inner, mut due) = (Arc::clone(&log), true);
        fs.on_step(move |fs, step| {
            if step.call == Call::Sync && std::mem::take(&mut due) {
                let before = fs.count(Call::Write);
                during_sync(&mut inner.lock().unwrap());
                assert!(!quiet || fs.count(Call::Write) == before, "written during a sync");
            }
        });
        Self { fs, log, reader, syncer }
    }

    fn with<T>(&self, f: impl FnOnce(&mut Log) -> T) -> T {
        f(self.log.lock().unwrap().as_mut().unwrap())
    }

    /// Checks that the entries up to `last` survive a power cut.
    fn survives(self, last: u64) {
        self.fs.clear_hook();
        self.fs.clear_faults();
        self.syncer.sync().unwrap();
        drop(self.log.lock().unwrap().take());
        let mut images = self.fs.crash_images(
            crate::fs::sim::Model::Strict,
            1,
            &mut crate::fs::sim::Rng::new(1),
        );
        let image = images.next().unwrap().fs;
        let (log, _) = Log::open_on(Arc::new(image), options()).unwrap();
        assert_eq!(log.last_log_index(), Some(last));
        for index in 1..=last {
            assert_eq!(log.at(index).unwrap().payload, format!("payload {index}"));
        }
    }
}

fn three(log: &mut Option<Log>) {
    let log = log.as_mut().unwrap();
    (0..3).for_each(|_| append(log));
    assert_eq!(log.at(4).expect("a buffered batch is readable").payload, "payload 4");
}

#[test]
fn batches_during_a_sync_are_visible_at_once_and_written_in_one_call_after_it() {
    let fixture = Fixture::new(true, three);
    let before = fixture.fs.count(Call::Write);
    fixture.syncer.sync().unwrap();
    assert_eq!(fixture.fs.count(Call::Write), before + 1);
    assert_eq!(fixture.syncer.durable().sequence(), 1, "the sync started before the later writes");
    fixture.with(append);
    assert_eq!(fixture.fs.count(Call::Write), before + 2, "no sync is running, so no buffering");
    assert!((1..=5).all(|index| fixture.reader.at(index).is_ok()));
    fixture.survives(5);
}

#[test]
fn a_large_batch_flushes_the_buffer_during_a_sync() {
    let fixture = Fixture::new(false, |log| {
        three(log);
        let large = Entry::new(5, 1, vec![7; LARGE_BATCH_LEN]);
        log.as_mut().unwrap().append(&[large]).unwrap();
    });
    let before = fixture.fs.count(Call::Write);
    fixture.syncer.sync().unwrap();
    assert_eq!(fixture.fs.count(Call::Write), before + 1, "one call for all four");
    assert_eq!(fixture.reader.at(5).unwrap().payload.len(), LARGE_BATCH_LEN);
}

#[test]
fn a_failed_sync_copies_buffered_batches_to_the_successor() {
    let fixture = Fixture::new(true, three);
    let when = When::Kind(Call::Sync, fixture.fs.count(Call::Sync));
    fixture.fs.inject(Fault::once(when, Effect::Fail(EIO)));
    fixture.syncer.sync().expect("continues in a successor");
    assert_eq!(
        (fixture.with(|log| log.incarnation()), fixture.with(|log| log.halted())),
        (2, None)
    );
    assert_eq!(fixture.syncer.durable().sequence(), 4);
    fixture.survives(4);
}

#[test]
fn a_failed_flush_copies_buffered_batches_to_a_successor() {
    let fixture = Fixture::new(true, three);
    let when = When::Kind(Call::Write, fixture.fs.count(Call::Write));
    fixture.fs.inject(Fault::once(when, Effect::Short(100)));
    fixture.syncer.sync().expect("the batches it covered are durable");
    assert_eq!(
        (fixture.with(|log| log.incarnation()), fixture.with(|log| log.halted())),
        (2, None)
    );
    fixture.survives(4);
}

#[test]
fn dropping_a_log_during_a_sync_flushes_the_buffer() {
    // The drop waits for the sync, so it has to run on another thread.
    let (started, dropper) = std::sync::mpsc::channel();
    let fixture = Fixture::new(false, move |log| {
        three(log);
        let log = log.take();
        started.send(std::thread::spawn(move || drop(log))).expect("the test is waiting");
    });
    fixture.syncer.sync().expect("only the flush after the sync fails");
    dropper.recv().expect("the sync ran the hook").join().unwrap();
    let (log, _) = Log::open_on(Arc::new(fixture.fs.kill_image()), options()).unwrap();
    assert_eq!(log.last_log_index(), Some(4));
}
