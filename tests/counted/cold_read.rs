//! The bytes that a point read takes from a sealed segment, whose batches it must check against their
//! digests until the scrubber has done so. `--nocapture` prints them.

use hardlog::{Log, Options, options::ReadMode};

use crate::interleaved::bytes_read;

const PAYLOAD_LEN: u64 = 256;
const ENTRY_COUNT: u64 = 8192;
/// The first read of an index row, and what it takes to count the bytes.
const PROBE_LEN: u64 = 9 << 10;

/// Returns the bytes of a first point read, and the average of the other entries of its batch.
fn point_reads(batch_count: u64, is_scrubbed: bool) -> (u64, u64) {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("log");
    let options = Options::new().segment_size(8 << 20).read_mode(ReadMode::Positioned);
    let options = options.background(false);
    let mut log = Log::create(&dir, options.clone()).unwrap();
    for _ in 0..ENTRY_COUNT / batch_count {
        log.append_commands(1, (0..batch_count).map(|_| vec![7; 256])).unwrap();
    }
    log.rotate_now().unwrap();
    log.close().unwrap();
    let (log, _) = Log::open(&dir, options).unwrap();
    if is_scrubbed {
        log.scrub_now();
    }
    // This loads the index.
    log.at(1).unwrap();
    let first = ENTRY_COUNT / 2 + 1;
    let start = bytes_read();
    log.at(first).unwrap();
    let between = bytes_read();
    (first..first + batch_count).for_each(|index| drop(log.at(index).unwrap()));
    (between - start, (bytes_read() - between) / batch_count)
}

#[test]
fn a_cold_point_read_reads_its_batch_once_unless_the_segment_is_scrubbed() {
    for count in [1, 64, 4096] {
        let (cold, later) = point_reads(count, false);
        let (scrubbed, _) = point_reads(count, true);
        println!("batches of {count}: cold {cold} B, then {later} B each; scrubbed {scrubbed} B");
        let table_len = 8 * count;
        assert!(scrubbed <= PROBE_LEN + table_len + PAYLOAD_LEN, "{count}: {scrubbed}");
        assert!(cold <= scrubbed + table_len + count * PAYLOAD_LEN + 512, "{count}: {cold}");
        assert!(later <= 2 * PAYLOAD_LEN, "{count}: {later}");
    }
}
