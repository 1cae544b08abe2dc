//! Proves the tail of the newest segment durable in place, for a disk that has no room for a copy.
//!
//! A successful sync alone is no proof. If an earlier process saw a writeback fail, the page cache
//! can hold clean pages that never reached the device. So the tail is synced and then compared with
//! a direct read. If it differs, or if the file system has no direct reads, it is written again
//! from memory.

use std::io::{self, ErrorKind};

use crate::{
    batch::block_start,
    core::tail::TailBatch,
    fs::{Access, Dir, File, Fs, read_full, write_full},
    layout::segment_name,
    stream::{Stream, offsets::DurablePoint},
    write::rotation::handover::Handover,
};

/// Returns a handover that seals the active segment after the batches that `next` would copy.
pub(super) fn verify_in_place(
    fs: &dyn Fs,
    stream: &Stream,
    next: &Handover,
) -> io::Result<Handover> {
    let segment = stream.active();
    let last = next.tail.last();
    let point = last.map_or(next.sealed_at, |last| DurablePoint { end: last.end, seq: last.seq });
    let block = fs.block();
    let start = block_start(next.sealed_at.end, block);
    let position = |offset: u64| usize::try_from(offset - start).expect("the tail is in memory");
    let place = |batch: &TailBatch| position(batch.offset)..position(batch.end);
    let name = segment_name(segment.id());
    // Some file systems accept a direct read, and serve it from a cache.
    let has_direct_reads = fs.open(Dir::Root, &name, Access::Read)?.bypass_cache();
    let file = fs.open(Dir::Root, &name, Access::ReadWrite)?;
    let mut tail = vec![0; position(point.end.next_multiple_of(block))];
    let is_on_device = |tail: &mut [u8]| -> io::Result<bool> {
        // DURABILITY: the successor will record that the tail is durable.
        file.sync()?;
        if !has_direct_reads {
            return Err(ErrorKind::Unsupported.into());
        }
        read_direct(&*file, tail, start)?;
        Ok(next.tail.iter().all(|batch| tail[place(batch)] == *batch.bytes(segment)))
    };
    // A tail that cannot be read from the device is written again.
    if !is_on_device(&mut tail).unwrap_or(false) {
        // The ring may lack a marker between the batches, so read those from the page cache.
        // Recovery tolerates their loss, so a read error is ignored.
        let _ = read_full(&*file, &mut tail, start);
        for batch in &next.tail {
            tail[place(batch)].copy_from_slice(&batch.bytes(segment));
        }
        // A torn write is harmless, because it changes no byte of an intact batch. But a failed
        // writeback damages whole blocks, so skip the durable ones, which the next open trusts.
        let durable_end = stream.offsets().sealable_end().max(next.sealed_at.end);
        let from = durable_end.next_multiple_of(block).min(point.end);
        write_full(&*file, &tail[position(from)..position(point.end)], from)?;
        match is_on_device(&mut tail) {
            Ok(true) => {}
            // The sync has covered pages that this process wrote, so it is proof enough.
            Err(e) if e.kind() == ErrorKind::Unsupported => {}
            Ok(false) => return Err(io::Error::other("the device does not keep the tail")),
            Err(e) => return Err(e),
        }
    }
    Ok(Handover::sealing(segment, point, Vec::new()))
}

/// Fills `buf` up to the end of the file, bypassing the page cache.
fn read_direct(file: &dyn File, buf: &mut [u8], start: u64) -> io::Result<()> {
    const CHUNK: usize = 1 << 20;
    for (chunk, offset) in buf.chunks_mut(CHUNK).zip((start..).step_by(CHUNK)) {
        file.read_direct(chunk, offset)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use crate::{
        Log, Options,
        fs::sim::{Call, EIO, Effect, Fault, Model, Rng, SimFs, When},
    };

    /// Opens a killed log with a long unsynced tail on a full disk, and counts the writes.
    fn writes_of_open(has_direct_reads: bool) -> u64 {
        let options = Options::new().segment_size(4 << 20).background(false);
        let disk = SimFs::new(1);
        let mut log = Log::create_on(Arc::new(disk.clone()), options.clone()).unwrap();
        log.append_commands(1, [vec![7; 1 << 20]]).unwrap();
        let disk = disk.kill_image();
        disk.set_capacity(Some(disk.used()));
        if !has_direct_reads {
            disk.disable_cache_bypass();
        }
        let before = disk.count(Call::Write);
        let (log, report) = Log::open_on(Arc::new(disk.clone()), options).unwrap();
        assert_eq!((report.read_only, log.next_log_index()), (None, 2));
        disk.count(Call::Write) - before
    }

    /// The simulated disk accepts direct reads in both cases.
    #[test]
    fn the_tail_is_written_again_if_a_direct_read_may_come_from_a_cache() {
        assert_eq!(writes_of_open(false), writes_of_open(true) + 1);
    }

    /// An open seals at the marker, whose block also holds the start of the long batch.
    #[test]
    fn a_failed_sync_of_the_rewritten_tail_damages_nothing_that_the_next_open_trusts() {
        let options = Options::new().segment_size(4 << 20).background(false);
        for (block, has_direct_reads, len) in
            [(4096, false, 200_000), (65536, false, 200_000), (4096, true, 900_000)]
        {
            let open = |disk: &SimFs| {
                if !has_direct_reads {
                    disk.disable_cache_bypass();
                }
                let options = options.clone().create_if_missing(true);
                Log::open_on(Arc::new(disk.clone()), options).unwrap().0
            };
            let disk = SimFs::new(1);
            disk.set_block(block, block);
            let mut log = open(&disk);
            // With either block size, the marker starts a block.
            let last = log.next_log_index() + 200;
            while log.next_log_index() < last
                || log.wal().writer().stream.offsets().end() % 65536 < 62000
            {
                log.append_commands(1, [vec![7; 3000]]).unwrap();
            }
            log.sync().unwrap();
            log.marker_now().unwrap();
            let long = log.next_log_index();
            log.append_commands(1, [vec![8; len]]).unwrap();
            log.sync().unwrap();
            log.append_commands(1, [vec![9; 100]]).unwrap();
            disk.set_capacity(Some(disk.used()));
            for number in (disk.count(Call::Sync)..).take(4) {
                disk.inject(Fault::once(When::Kind(Call::Sync, number), Effect::Fail(EIO)));
            }
            log.sync().unwrap_err();
            let disk = disk.kill_image();
            let mut log = open(&disk);
            log.save_vote(2, 1).unwrap();
            log.sync().unwrap();
            for image in disk.crash_images(Model::Strict, 12, &mut Rng::new(1)) {
                image.fs.set_capacity(None);
                assert_eq!(open(&image.fs).at(long).unwrap().payload.len(), len, "block {block}");
            }
        }
    }

    /// The successor copies the tail after such a failure, but not the batches before it.
    #[test]
    fn a_failed_sync_of_the_rewritten_tail_damages_no_sealed_batch() {
        let options = Options::new().segment_size(4 << 20).background(false);
        for (is_killed, failure_count) in [(true, 1), (true, 2), (false, 2), (false, 3)] {
            let mut disk = SimFs::new(1);
            let mut log = Log::create_on(Arc::new(disk.clone()), options.clone()).unwrap();
            (0..600).for_each(|_| _ = log.append_commands(1, [vec![7; 3000]]).unwrap());
            log.sync().unwrap();
            log.append_commands(1, [vec![7; 100]]).unwrap();
            log.sync().unwrap();
            log.append_commands(1, [vec![8; 200_000]]).unwrap();
            if is_killed {
                disk = disk.kill_image();
                disk.disable_cache_bypass();
            }
            disk.set_capacity(Some(disk.used()));
            let first = disk.count(Call::Sync) + u64::from(is_killed);
            for number in first..first + failure_count {
                disk.inject(Fault::once(When::Kind(Call::Sync, number), Effect::Fail(EIO)));
            }
            if is_killed {
                log = Log::open_on(Arc::new(disk.clone()), options.clone()).unwrap().0;
            } else {
                let _ = log.sync();
            }
            disk.clear_faults();
            log.save_vote(2, 1).unwrap();
            log.sync().unwrap();
            for image in disk.crash_images(Model::Strict, 12, &mut Rng::new(1)) {
                image.fs.set_capacity(None);
                let (log, _) = Log::open_on(Arc::new(image.fs), options.clone()).unwrap();
                let lost = (590..=601).find(|index| log.at(*index).is_err());
                assert_eq!(lost, None, "killed: {is_killed}, {failure_count} failures");
            }
        }
    }
}
