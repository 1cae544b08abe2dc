//! Batches with one entry for each of many regions, as a multi-Raft node writes them.

use hardlog::fs::sim::{Rng, SimFs};
use hardlog_effort::{budget, payloads::Payloads};
use hardlog_raft_engine::{Engine, LogBatch, MessageExt, Resolution, Result, ValueCodec};

use crate::model::{self, Entry};

const REGION_COUNT: u64 = 64;
const BATCH_COUNT: u64 = 30;

/// A codec with a short index, like protobuf. A longer one would make every entry start with an LZ4
/// match, and no entry would fit in the 18 bytes that a decoder copies at once.
struct Compact;

impl ValueCodec<Entry> for Compact {
    fn encode_to((index, payload): &Entry, buf: &mut Vec<u8>) -> Result<()> {
        buf.extend(u16::try_from(*index).unwrap().to_le_bytes());
        buf.extend_from_slice(payload);
        Ok(())
    }

    fn decode(bytes: &[u8]) -> Result<Entry> {
        let (index, payload) = bytes.split_first_chunk().unwrap();
        Ok((u16::from_le_bytes(*index).into(), payload.to_vec()))
    }
}

impl MessageExt<Self> for Compact {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.0
    }
}

fn entry(payloads: &Payloads, region: u64, index: u64) -> Entry {
    let id = region << 32 | index;
    let mut rng = Rng::new(id);
    let payload = match rng.below(3) {
        0 => payloads.of_len(id, 14),
        1 => payloads.incompressible(id, 200 + rng.below(800)),
        // The longer ones make long blocks.
        _ => payloads.up_to(id, if index.is_multiple_of(4) { 9000 } else { 3000 }),
    };
    (index, payload)
}

fn open(fs: &SimFs) -> Engine {
    let options = model::options().segment_size(1 << 20).compression(true);
    model::open_with(fs, options.create_if_missing(true), &Resolution::default()).unwrap()
}

/// Reads single entries and then ranges. Consecutive reads are of different batches.
fn check(engine: &Engine, payloads: &Payloads, what: &str) {
    for id in 0..REGION_COUNT {
        let expected: Vec<_> = (1..=BATCH_COUNT).map(|index| entry(payloads, id, index)).collect();
        for entry in &expected {
            let found = engine.get_entry_with::<Compact, Compact>(id, entry.0).unwrap();
            assert!(found.as_ref() == Some(entry), "{what}: entry {} of region {id}", entry.0);
        }
        let mut found = Vec::new();
        let end = BATCH_COUNT + 1;
        engine.fetch_entries_to_with::<Compact, Compact>(id, 1, end, None, &mut found).unwrap();
        assert!(found == expected, "{what}: entries of region {id}");
    }
}

/// Short and incompressible entries share compressed blocks, and the short ones have equal CRCs.
#[test]
fn each_region_reads_its_own_entries_from_shared_blocks() {
    for seed in 0..budget(3, 12) {
        let payloads = Payloads::colliding(seed);
        let fs = SimFs::new(seed);
        let engine = open(&fs);
        for index in 1..=BATCH_COUNT {
            let mut batch = LogBatch::default();
            for id in 0..REGION_COUNT {
                let entries = [entry(&payloads, id, index)];
                batch.add_entries_with::<Compact, Compact>(id, &entries).unwrap();
            }
            engine.write(&mut batch, true).unwrap();
        }
        check(&engine, &payloads, &format!("seed {seed}"));
        engine.close().unwrap();
        check(&open(&fs), &payloads, &format!("seed {seed}, after a restart"));
    }
}
