//! Checks that no nonce is used for two different envelopes under one data key.
//!
//! Two copies of a backup share the data key and every counter, and here also the random numbers of
//! the simulated disk. They then write different data with the same ids at the same offsets.

use std::collections::BTreeMap;

use hardlog::{
    Class, EntryId, Groups, Log, Options,
    fs::{
        Dir,
        sim::{Call, EIO, Effect, Fault, SimFs, When},
    },
};
use hardlog_tests::{
    crash::world::options,
    evidence,
    mode::{key, noise},
};

use super::{append, backed_up_and_restored, shared, write_snapshot};

const KEY_BLOCK_LEN: usize = 84;
/// The lengths of the closing envelope and the trailer, which end a snapshot file.
const CLOSING_LEN: usize = 53;
const TRAILER_LEN: usize = 36;

/// Every envelope and key block that has been seen, by its nonce.
#[derive(Default)]
struct Envelopes {
    by_nonce: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Envelopes {
    /// Records everything on `fs`, and returns the number of new nonces.
    fn collect(&mut self, fs: &SimFs) -> usize {
        let known = self.by_nonce.len();
        for segment in evidence::segments(fs) {
            let bytes = fs.read_file(Dir::Root, &segment.name).unwrap();
            self.record(&bytes[136..][..KEY_BLOCK_LEN], 8);
            let bodies =
                segment.headers.iter().map(|header| evidence::bodies(&bytes, header).unwrap());
            bodies.flatten().for_each(|body| self.record(&bytes[body], 1));
        }
        for name in fs.names(Dir::Snapshots) {
            self.collect_snapshot(&fs.read_file(Dir::Snapshots, &name).unwrap());
        }
        self.by_nonce.len() - known
    }

    fn collect_snapshot(&mut self, bytes: &[u8]) {
        let len_at = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().unwrap()) as usize;
        let (key_block, meta) = bytes[104..][..len_at(92)].split_at(KEY_BLOCK_LEN);
        self.record(key_block, 8);
        self.record(meta, 1);
        let closing = bytes.len() - TRAILER_LEN - CLOSING_LEN;
        for chunk in bytes[104 + len_at(92)..closing].chunks(8 + len_at(88)) {
            self.record(&chunk[8..], 1);
        }
        self.record(&bytes[closing..][..CLOSING_LEN], 1);
    }

    fn record(&mut self, envelope: &[u8], nonce_offset: usize) {
        let nonce = envelope[nonce_offset..][..24].to_vec();
        let known = self.by_nonce.entry(nonce).or_insert_with(|| envelope.to_vec());
        assert!(known == envelope, "a nonce was reused: {known:02x?} and {envelope:02x?}");
    }
}

/// The nonces that one call of [`write_variant`] draws for data that stays on disk: 6 for entries,
/// 2 for slots, and 5 for the metadata, the three chunks and the end of the snapshot.
const NONCES_PER_VARIANT: usize = 13;

fn encrypted() -> Options {
    options().keys([key(1)])
}

/// Makes the same calls for every `variant`, with different data of the same length.
fn write_variant(fs: &SimFs, log: &mut Log, variant: u64) {
    let data = |nth: u64, len| noise(variant << 8 | nth, len);
    log.acknowledge_loss().unwrap();
    let first = log.next_log_index();
    let entry = |nth| hardlog::Entry::new(first + nth, 1, data(nth, 100));
    log.append(&[entry(0), entry(1), entry(2)]).unwrap();
    // The same id again after a truncation.
    log.trim_tail(first + 2).unwrap();
    append(log, data(3, 100));
    log.appender().commit(data(4, 100)).unwrap();
    log.save_meta(1, Class::Promise, &data(5, 20)).unwrap();
    log.save_meta(1, Class::Promise, &data(6, 20)).unwrap();
    // The log copies the batch to a new segment after the failed sync.
    append(log, data(7, 100));
    fs.inject(Fault::once(When::Kind(Call::Sync, fs.count(Call::Sync)), Effect::Fail(EIO)));
    log.sync().unwrap();
    write_snapshot(log, EntryId::new(first, 1), &data(8, 10), &data(9, 10_000));
}

#[test]
fn equal_nonces_imply_equal_envelopes_across_restored_copies() {
    let (original, mut envelopes) = (SimFs::new(1), Envelopes::default());
    let groups = Groups::create_on(shared(&original), encrypted()).unwrap();
    write_variant(&original, &mut groups.add(7).unwrap(), 0);
    groups.close().unwrap();
    assert!(envelopes.collect(&original) >= NONCES_PER_VARIANT);

    for variant in 1..=3 {
        let (_, copy) = backed_up_and_restored(&original);
        assert_eq!(envelopes.collect(&copy), 0, "a restore copies the stored bytes");
        let (groups, _) = Groups::open_on(shared(&copy), encrypted()).unwrap();
        let mut log = groups.get(7).unwrap();
        write_variant(&copy, &mut log, variant);
        let new = envelopes.collect(&copy);
        assert!(new >= NONCES_PER_VARIANT, "copy {variant} has only {new} new nonces");
        groups.carry_now().unwrap();
        log.rotate_now().unwrap();
        assert_eq!(envelopes.collect(&copy), 0, "a rewrite copies the stored bytes");
    }
}
