//! Makes the calls of a load. They never depend on a result, so both engines get the same ones.
//!
//! A load has a fixed number of ticks. In each, the application writes its share of the batches without
//! a sync, drops regions, compacts the largest ones, and syncs. After some ticks it also purges.

use std::cmp::Reverse;

use hardlog::fs::sim::Rng;
use protobuf::well_known_types::BytesValue;

use crate::{
    Result,
    engines::Engine,
    load::{Load, fraction, spread},
    payloads::Payloads,
};

const TICK_COUNT: usize = 256;
const TICKS_PER_PURGE: usize = 8;
/// A batch counts as this much longer, which limits the run time of loads with tiny batches.
const BATCH_OVERHEAD: usize = 256;
const CATALOG_REGION: u64 = 0;
const STATE_KEY: &[u8] = b"state";
const INDEX_LEN: usize = size_of::<u64>();

pub(crate) struct Application<'a> {
    load: &'a Load,
    rng: Rng,
    payloads: Payloads,
    /// A new region takes the place, and so the rate, of a dropped one.
    regions: Vec<Region>,
    /// For each place, the sum of the rates up to and including its own.
    rate_sums: Vec<f64>,
    dropped_count: usize,
}

#[derive(Clone, Copy)]
struct Region {
    id: u64,
    next_index: u64,
    /// The bytes of the entries since its last compaction.
    live_len: usize,
}

impl Region {
    const fn new(number: usize) -> Self {
        Self { id: CATALOG_REGION + 1 + number as u64, next_index: 1, live_len: 0 }
    }
}

impl<'a> Application<'a> {
    pub(crate) fn new(load: &'a Load) -> Self {
        let mut rng = Rng::new(!load.seed);
        let rate_sums = (1..=load.region_count).scan(0.0, |sum, rank| {
            *sum += (rank as f64).powf(-load.skew);
            Some(*sum)
        });
        Self {
            load,
            payloads: Payloads::new(&mut rng),
            rng,
            regions: (0..load.region_count).map(Region::new).collect(),
            rate_sums: rate_sums.collect(),
            dropped_count: 0,
        }
    }

    /// Runs the load, and calls `sample` whenever the disk usage may be at a peak.
    pub(crate) fn run(&mut self, engine: &mut impl Engine, sample: &mut dyn FnMut()) -> Result<()> {
        let mut written_len = 0;
        for tick in 1..=TICK_COUNT {
            while written_len < self.load.len / TICK_COUNT * tick {
                written_len += self.write_batch(engine)?;
            }
            self.drop_regions(engine, tick)?;
            self.compact(engine)?;
            // DURABILITY: a database syncs at intervals, and the syncs are part of its costs.
            engine.sync()?;
            sample();
            if tick.is_multiple_of(TICKS_PER_PURGE) {
                engine.purge()?;
                sample();
            }
        }
        self.verify(engine)
    }

    /// Returns about how long the batch was.
    fn write_batch(&mut self, engine: &mut impl Engine) -> Result<usize> {
        let load = self.load;
        let mut len = BATCH_OVERHEAD + self.change_catalog(engine)?;
        let mut slots: Vec<_> = (0..load.regions_per_batch).map(|_| self.draw_slot()).collect();
        slots.sort_unstable();
        slots.dedup();
        self.rng.shuffle(&mut slots);
        for slot in slots {
            let mut entries = Vec::with_capacity(load.entries_per_region);
            while entries.len() < load.entries_per_region && len < load.file_len() {
                let entry = self.next_entry(slot);
                len += entry.value.len();
                entries.push(entry);
            }
            let Region { id, next_index, .. } = self.regions[slot];
            engine.append(id, &entries)?;
            if load.has_state && !entries.is_empty() {
                let state = [1, id, next_index, next_index - 1].map(u64::to_le_bytes).concat();
                len += state.len();
                engine.put(id, STATE_KEY.to_vec(), state)?;
            }
        }
        engine.write().map(|()| len)
    }

    fn draw_slot(&mut self) -> usize {
        let point = fraction(&mut self.rng) * self.rate_sums[self.rate_sums.len() - 1];
        self.rate_sums.partition_point(|sum| *sum < point)
    }

    fn next_entry(&mut self, slot: usize) -> BytesValue {
        let shape = match &self.load.mixed {
            Some((shape, percent)) if self.rng.below(100) < *percent => shape,
            _ => &self.load.entries,
        };
        let len = spread(&mut self.rng, &shape.lens);
        let region = &mut self.regions[slot];
        let mut value = Vec::with_capacity(len);
        value.extend(region.next_index.to_le_bytes());
        self.payloads.add(shape.content, slot, len - INDEX_LEN, &mut value);
        region.next_index += 1;
        region.live_len += len;
        BytesValue { value, ..BytesValue::default() }
    }

    /// Returns the length of the value that it has put, if any.
    fn change_catalog(&mut self, engine: &mut impl Engine) -> Result<usize> {
        let catalog = self.load.catalog.as_ref();
        let Some(catalog) = catalog.filter(|it| self.rng.below(100) < it.percent) else {
            return Ok(0);
        };
        let key = format!("/catalog/table/{}", self.rng.below(catalog.key_count)).into_bytes();
        if self.rng.below(4) == 0 {
            engine.delete(CATALOG_REGION, key);
            return Ok(0);
        }
        let len = spread(&mut self.rng, &catalog.values.lens);
        let mut value = Vec::with_capacity(len);
        self.payloads.add(catalog.values.content, 0, len, &mut value);
        engine.put(CATALOG_REGION, key, value).map(|()| len)
    }

    fn drop_regions(&mut self, engine: &mut impl Engine, tick: usize) -> Result<()> {
        let Some(drops) = &self.load.drops else { return Ok(()) };
        while self.dropped_count < drops.count * tick / TICK_COUNT {
            let slot = self.rng.below(self.regions.len());
            let Region { id, next_index, .. } = self.regions[slot];
            if drops.cleans {
                engine.clean(id);
            } else {
                engine.compact(id, next_index);
                engine.delete(id, STATE_KEY.to_vec());
            }
            engine.write()?;
            self.regions[slot] = Region::new(self.regions.len() + self.dropped_count);
            self.dropped_count += 1;
        }
        Ok(())
    }

    fn compact(&mut self, engine: &mut impl Engine) -> Result<()> {
        let mut live_len: usize = self.regions.iter().map(|region| region.live_len).sum();
        let mut largest: Vec<_> = self.regions.iter_mut().collect();
        largest.sort_by_key(|region| Reverse(region.live_len));
        for region in largest {
            if live_len <= self.load.live_len_max {
                break;
            }
            engine.compact(region.id, region.next_index.saturating_sub(self.load.kept_count));
            engine.write()?;
            live_len -= region.live_len;
            region.live_len = 0;
        }
        Ok(())
    }

    /// Fails if a region lacks its last entry, because the costs of such a run would mean nothing.
    fn verify(&self, engine: &impl Engine) -> Result<()> {
        let is_wrong =
            |it: &&Region| it.live_len > 0 && engine.last_index(it.id) != Some(it.next_index - 1);
        let Some(Region { id, .. }) = self.regions.iter().find(is_wrong) else { return Ok(()) };
        Err(format!("cannot verify region {id}: it lacks its last entry; report this seed").into())
    }
}
