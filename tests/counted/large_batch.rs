//! The cost of reading entries must not depend on the size of the batch that they are in.

use allocation_counter::measure;
use hardlog::{Entry, EntryId, Log, MasterKey, Options};

use crate::interleaved::bytes_read;

const PAGE_LEN: u64 = 8 << 10;

/// One batch of entries.
#[derive(Clone, Copy, Debug)]
struct Shape {
    count: u64,
    payload_len: usize,
    /// The number of consecutive entries with the same tag.
    run_len: u64,
    is_encrypted: bool,
}

const SMALL_ENTRIES: Shape =
    Shape { count: 3000, payload_len: 200, run_len: u64::MAX, is_encrypted: false };

impl Shape {
    fn entries(self) -> Vec<Entry> {
        let entry = |index: u64| {
            let id = EntryId { index, term: 1, tag: index / self.run_len % 2 };
            Entry::with_id(id, index.to_le_bytes().repeat(self.payload_len / 8))
        };
        (1..=self.count).map(entry).collect()
    }

    /// Writes the batch, reopens the log and reads all entries with `read`. Checks the bytes that
    /// this reads from the disk, and those that the entries keep in memory.
    fn assert_linear(self, read: fn(&Log) -> Vec<Entry>) {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("log");
        let keys = self.is_encrypted.then(|| MasterKey::new([1; 32]));
        let options = Options::new().segment_size(4 << 20).background(false).keys(keys);
        let expected = self.entries();
        let mut log = Log::create(&dir, options.clone()).unwrap();
        log.append(&expected).unwrap();
        log.close().unwrap();
        let (log, _) = Log::open(&dir, options).unwrap();

        let before = bytes_read();
        let mut entries = read(&log);
        let read = bytes_read() - before;
        assert!(entries == expected, "{self:?}");
        drop(log);
        let held = measure(|| entries.clear()).bytes_current.unsigned_abs();
        let payload = self.count * self.payload_len as u64;
        println!("{self:?}: read {read} and held {held} bytes for {payload}");
        assert!(read <= 4 * payload, "{self:?}: read {read} bytes for {payload}");
        assert!(held <= 2 * payload, "{self:?}: held {held} bytes for {payload}");
    }
}

fn by_page(log: &Log) -> Vec<Entry> {
    let mut entries = Vec::new();
    while entries.len() as u64 + 1 < log.next_log_index() {
        entries
            .extend(log.entries(entries.len() as u64 + 1..u64::MAX, PAGE_LEN).map(Result::unwrap));
    }
    entries
}

fn by_range(log: &Log) -> Vec<Entry> {
    let page = |first| log.entries(first..first + 10, u64::MAX).map(Result::unwrap);
    (1..log.next_log_index()).step_by(10).flat_map(page).collect()
}

fn by_index(log: &Log) -> Vec<Entry> {
    (1..log.next_log_index()).map(|index| log.at(index).unwrap()).collect()
}

#[test]
fn pages_of_a_large_batch_read_and_hold_only_their_own_entries() {
    SMALL_ENTRIES.assert_linear(by_page);
    SMALL_ENTRIES.assert_linear(by_range);
    Shape { count: 200, payload_len: 4000, ..SMALL_ENTRIES }.assert_linear(by_range);
}

#[test]
fn pages_of_a_large_batch_are_cheap_with_alternating_tags_and_with_encryption() {
    Shape { count: 1000, run_len: 1, ..SMALL_ENTRIES }.assert_linear(by_page);
    Shape { count: 1000, is_encrypted: true, ..SMALL_ENTRIES }.assert_linear(by_page);
}

#[test]
fn point_reads_of_a_large_batch_read_its_header_once() {
    Shape { count: 500, run_len: 2, ..SMALL_ENTRIES }.assert_linear(by_index);
    Shape { count: 500, is_encrypted: true, ..SMALL_ENTRIES }.assert_linear(by_index);
}

#[test]
fn the_first_read_does_not_hold_its_batch_in_memory() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options::new().background(false);
    let mut log = Log::create(dir.path().join("log"), options).unwrap();
    log.append_commands(1, std::iter::repeat_n(vec![7; 16_000], 500)).unwrap();
    // Later syncs displace its start from the ring.
    for _ in 0..2 {
        log.append_commands(1, [vec![8; 16_000]]).unwrap();
        log.sync().unwrap();
    }
    for index in [1, 2] {
        let before = bytes_read();
        let peak = measure(|| drop(log.at(index).unwrap())).bytes_max;
        assert!(peak < 1 << 20, "{peak} bytes");
        assert_eq!(bytes_read() - before > 8_000_000, index == 1, "the digest is checked once");
    }
}
