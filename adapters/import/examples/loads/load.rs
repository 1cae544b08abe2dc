//! Draws the shape of a load from a seed.

use std::{fmt, ops::RangeInclusive};

use hardlog::fs::sim::Rng;

use crate::payloads::Content;

const ENTRY_LENS: RangeInclusive<usize> = 50..=1 << 20;
const VALUE_LENS: RangeInclusive<usize> = 50..=16 << 10;
const PER_BATCH: RangeInclusive<usize> = 1..=64;
const REGION_COUNTS: RangeInclusive<usize> = 1..=3000;
const DROP_COUNTS: RangeInclusive<usize> = 10..=10_000;
const KEY_COUNTS: RangeInclusive<usize> = 10..=10_000;
/// A load is this many times as long as a file, and as its longest batch.
const FILES_PER_LOAD: usize = 32;
const THRESHOLDS_PER_LOAD: usize = 4;

pub(crate) struct Load {
    pub(crate) seed: u64,
    /// About how many bytes the application writes.
    pub(crate) len: usize,
    pub(crate) entries: Shape,
    /// Other entries, and their percentage.
    pub(crate) mixed: Option<(Shape, usize)>,
    pub(crate) regions_per_batch: usize,
    pub(crate) entries_per_region: usize,
    pub(crate) region_count: usize,
    /// The exponent of Zipf's law for the rates of the regions. With 0, they are even.
    pub(crate) skew: f64,
    /// Above these bytes of entries, the application compacts its largest regions.
    pub(crate) live_len_max: usize,
    /// The entries that a compaction leaves.
    pub(crate) kept_count: u64,
    /// Whether each write of a region also puts its Raft state.
    pub(crate) has_state: bool,
    pub(crate) catalog: Option<Catalog>,
    pub(crate) drops: Option<Drops>,
}

/// A kind of entry or value.
pub(crate) struct Shape {
    pub(crate) lens: RangeInclusive<usize>,
    pub(crate) content: Content,
}

/// Key-values in a region of their own, which are put and deleted at random.
pub(crate) struct Catalog {
    pub(crate) values: Shape,
    pub(crate) key_count: usize,
    /// The percentage of the batches that change a key.
    pub(crate) percent: usize,
}

/// Regions that are dropped, and replaced with new ones.
pub(crate) struct Drops {
    pub(crate) count: usize,
    /// If false, a drop only compacts all entries and deletes the state.
    pub(crate) cleans: bool,
}

impl Load {
    pub(crate) fn draw(seed: u64, len: usize) -> Self {
        let rng = &mut Rng::new(seed);
        let per_batch = |rng: &mut Rng| if one_in(rng, 3) { 1 } else { spread(rng, &PER_BATCH) };
        let regions_per_batch = per_batch(rng);
        Self {
            seed,
            len,
            entries: Shape::draw(rng, &ENTRY_LENS),
            mixed: one_in(rng, 2).then(|| (Shape::draw(rng, &ENTRY_LENS), 1 + rng.below(99))),
            regions_per_batch,
            entries_per_region: per_batch(rng),
            region_count: spread(rng, &REGION_COUNTS).max(regions_per_batch),
            skew: pick(rng, &[0.0, 0.0, 0.7, 1.0, 1.5]),
            live_len_max: len / THRESHOLDS_PER_LOAD / pick(rng, &[1, 2, 4, 16]),
            kept_count: pick(rng, &[0, 0, 1, 10]),
            has_state: one_in(rng, 2),
            catalog: one_in(rng, 4).then(|| Catalog {
                values: Shape::draw(rng, &VALUE_LENS),
                key_count: spread(rng, &KEY_COUNTS),
                percent: spread(rng, &(1..=100)),
            }),
            drops: one_in(rng, 3)
                .then(|| Drops { count: spread(rng, &DROP_COUNTS), cleans: one_in(rng, 2) }),
        }
    }

    /// The `target-file-size`. A batch also ends once it has this length.
    pub(crate) const fn file_len(&self) -> usize {
        self.len / FILES_PER_LOAD
    }

    pub(crate) const fn purge_threshold(&self) -> usize {
        self.len / THRESHOLDS_PER_LOAD
    }
}

impl Shape {
    fn draw(rng: &mut Rng, lens: &RangeInclusive<usize>) -> Self {
        // Most applications have short entries, so those are more likely.
        let shortest = spread(rng, lens).min(spread(rng, lens));
        let longest = (shortest * pick(rng, &[1, 2, 10, 1000])).min(*lens.end());
        Self { lens: shortest..=longest, content: pick(rng, &Content::ALL) }
    }
}

fn one_in(rng: &mut Rng, count: usize) -> bool {
    rng.below(count) == 0
}

fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.below(choices.len())]
}

/// A uniform number from 0 up to but excluding 1.
pub(crate) fn fraction(rng: &mut Rng) -> f64 {
    const STEPS: usize = 1 << 30;
    rng.below(STEPS) as f64 / STEPS as f64
}

/// A number in `range` whose logarithm is uniform.
#[expect(clippy::cast_possible_truncation, reason = "the result is within the range")]
pub(crate) fn spread(rng: &mut Rng, range: &RangeInclusive<usize>) -> usize {
    let start = *range.start() as f64;
    let end = *range.end() as f64 + 1.0;
    ((start * (end / start).powf(fraction(rng))) as usize).min(*range.end())
}

impl fmt::Display for Shape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} of {} to {} B", self.content, self.lens.start(), self.lens.end())
    }
}

impl fmt::Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.entries)?;
        if let Some((shape, percent)) = &self.mixed {
            write!(f, " with {percent}% {shape}")?;
        }
        write!(f, "; {} entries × {}", self.entries_per_region, self.regions_per_batch)?;
        write!(f, " of {} regions, skew {}", self.region_count, self.skew)?;
        write!(f, "; {} KiB live, {} entries kept", self.live_len_max >> 10, self.kept_count)?;
        if self.has_state {
            write!(f, "; states")?;
        }
        if let Some(Catalog { values, key_count, percent }) = &self.catalog {
            write!(f, "; {key_count} keys with {values} in {percent}% of the batches")?;
        }
        if let Some(Drops { count, cleans }) = &self.drops {
            write!(f, "; {count} drops by {}", if *cleans { "Clean" } else { "Compact" })?;
        }
        Ok(())
    }
}
