//! Realistic payloads for every test that compares a log with a model.
//!
//! A [`Payloads`] stands for one application. Its seed selects a mix of contents and one way to
//! frame them. A whole application shares its framing because most framings give all records of one
//! length the same CRC-32, and a read that confuses two records shows only if both are framed.
//!
//! A payload depends only on the seed, its `id` and its length, so a model need not store it.

use std::{io::Write, sync::Arc};

use crate::rng::Rng;

/// A segment with batches of every kind.
const SAMPLE_SEGMENT: &[u8] =
    include_bytes!("../../fixtures/packed/all-kinds/data/00000000000000000002.wal");
/// Batches start at multiples of this length.
const BATCH_ALIGNMENT: usize = 8;
const CRC_LEN: usize = 4;
/// The length of each record of [`Framing::Records`].
const RECORD_LEN: usize = 32;
/// The length of a command of fixed size, such as the renewal of a lease.
const SHORT_LEN: usize = 13;

/// Every row of a JSON payload contains these bytes, so an encrypted directory must not.
pub const CANARY: &[u8] = b"plaintext";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Content {
    /// Like unwritten space.
    Zeros,
    /// The same for every id, and so in every group.
    Identical,
    Json,
    Noise,
    /// Noise followed by JSON. With seven eighths of noise, compression saves just too little.
    PartlyNoise,
    /// The bytes of a segment, as in a log that replicates another log.
    Batches,
}

const MIXES: [&[Content]; 3] = {
    use Content::{Batches, Identical, Json, Noise, PartlyNoise, Zeros};
    [
        &[Zeros, Identical, Json, Json, Noise, Noise, PartlyNoise, Batches],
        &[Zeros, Identical, Json, Json, Json, Json, Json, Json, Json, Noise, Batches],
        &[Json, Noise],
    ]
};

/// Where a payload has its own CRC-32.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Framing {
    None,
    /// At the end. All such payloads have the same CRC.
    Trailer,
    /// At the end, without the final inversion. They all have another one.
    InvertedTrailer,
    /// Before a final line break, which gives a third.
    TrailerAndNewline,
    /// At the end, but it does not cover a leading length. The CRC depends only on that length.
    LengthAndTrailer,
    /// At the end of each of many records. The CRC depends only on the length.
    Records,
    /// At the start.
    Header,
    /// At the end, with the initial value 0 and no final inversion. Zeros are such a payload too, so
    /// no read notices if a media fault zeroes one. No seed therefore selects this.
    Unconditioned,
}

const FRAMINGS: [Framing; 8] = [
    Framing::None,
    Framing::None,
    Framing::Trailer,
    Framing::InvertedTrailer,
    Framing::TrailerAndNewline,
    Framing::LengthAndTrailer,
    Framing::Records,
    Framing::Header,
];

/// The payloads of one application.
#[derive(Clone)]
pub struct Payloads {
    seed: u64,
    mix: &'static [Content],
    framing: Framing,
    /// Replaces [`SAMPLE_SEGMENT`].
    segment: Option<Arc<[u8]>>,
}

impl Payloads {
    /// The application that `seed` selects. This is cheap.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut random = Rng::new(seed);
        Self {
            seed,
            mix: pick(&mut random, &MIXES),
            framing: pick(&mut random, &FRAMINGS),
            segment: None,
        }
    }

    /// Like [`Self::new`], but framed payloads of one length always have the same CRC-32. For tests
    /// with too few seeds to leave that to chance.
    #[must_use]
    pub fn colliding(seed: u64) -> Self {
        let payloads = Self::new(seed);
        match payloads.framing {
            Framing::None | Framing::Header => Self { framing: Framing::Trailer, ..payloads },
            _ => payloads,
        }
    }

    /// Like [`Self::colliding`], but the payloads also have the CRC-32 of as many zeros.
    #[must_use]
    pub fn unconditioned(seed: u64) -> Self {
        Self { framing: Framing::Unconditioned, ..Self::new(seed) }
    }

    /// Like [`Self::new`], with each of the framings.
    pub fn each_framing(seed: u64) -> impl Iterator<Item = Self> {
        let framings = FRAMINGS.into_iter().filter(|framing| *framing != Framing::None);
        let framings = framings.chain([Framing::None, Framing::Unconditioned]);
        framings.map(move |framing| Self { framing, ..Self::new(seed) })
    }

    /// Takes the copies of batches from `segment`, a file of the log under test.
    pub fn copy_batches_from(&mut self, segment: &[u8]) {
        self.segment = (!segment.is_empty()).then(|| segment.into());
    }

    /// A payload of at most `len_max` bytes. Some are empty, and a third are short.
    #[must_use]
    pub fn up_to(&self, id: u64, len_max: usize) -> Vec<u8> {
        let mut random = self.random(!id);
        match random.below(12) {
            0 => Vec::new(),
            1..=4 => {
                // With a common start, the compressor stores one as a match of another.
                let mut bytes = [&b"lease"[..], &random.next_u64().to_le_bytes()].concat();
                bytes.truncate(SHORT_LEN.min(len_max));
                self.framing.apply(bytes)
            }
            _ => self.of_len(id, random.below(len_max + 1)),
        }
    }

    /// A payload of `len` bytes, which may equal that of another id.
    #[must_use]
    pub fn of_len(&self, id: u64, len: usize) -> Vec<u8> {
        let mut random = self.random(id);
        let content = pick(&mut random, self.mix);
        let bytes = self.content(content, &mut random, len);
        if content == Content::Zeros { bytes } else { self.framing.apply(bytes) }
    }

    /// Like [`Self::of_len`], for a test that must tell its payloads apart, or find them in a file.
    /// From 16 bytes on, no other id has the same payload. Shorter ones are rarely equal.
    #[must_use]
    pub fn distinct(&self, id: u64, len: usize) -> Vec<u8> {
        let mut random = self.random(id);
        let stamp = random.next_u64().to_le_bytes();
        let mut bytes = self.content(pick(&mut random, self.mix), &mut random, len);
        // A framing may overwrite the first four bytes.
        let stamped = bytes.iter_mut().take(CRC_LEN + stamp.len());
        stamped.zip(stamp.iter().cycle()).for_each(|(byte, stamp)| *byte = *stamp);
        self.framing.apply(bytes)
    }

    /// Like [`Self::distinct`], for a test that needs the payload to occupy `len` bytes on disk.
    #[must_use]
    pub fn incompressible(&self, id: u64, len: usize) -> Vec<u8> {
        Self { mix: &[Content::Noise], ..self.clone() }.distinct(id, len)
    }

    fn random(&self, id: u64) -> Rng {
        Rng::new(Rng::new(self.seed).next_u64() ^ Rng::new(!id).next_u64())
    }

    fn content(&self, content: Content, random: &mut Rng, len: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(len);
        match content {
            Content::Zeros => bytes.resize(len, 0),
            Content::Identical => extend_with_json(&mut bytes, &mut Rng::new(self.seed), len),
            Content::Json => extend_with_json(&mut bytes, random, len),
            Content::Noise => extend_with_noise(&mut bytes, random, len),
            Content::PartlyNoise => {
                let noise_len = pick(random, &[len / 2, len / 8 * 7]);
                extend_with_noise(&mut bytes, random, noise_len);
                extend_with_json(&mut bytes, random, len);
            }
            Content::Batches => {
                let segment = self.segment.as_deref().unwrap_or(SAMPLE_SEGMENT);
                extend_with_batches(&mut bytes, random, len, segment);
            }
        }
        bytes.truncate(len);
        bytes.shrink_to_fit();
        bytes
    }
}

impl std::fmt::Debug for Payloads {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "payloads of {:?}, with the framing {:?}", self.mix, self.framing)
    }
}

impl Framing {
    /// Overwrites the ends of `bytes`, unless that would leave too little of them.
    fn apply(self, mut bytes: Vec<u8>) -> Vec<u8> {
        let len = bytes.len();
        if len < 3 * CRC_LEN {
            return bytes;
        }
        match self {
            Self::None => {}
            Self::Trailer => end_with_crc(&mut bytes, 0),
            Self::InvertedTrailer => end_with_crc(&mut bytes, u32::MAX),
            Self::TrailerAndNewline => {
                end_with_crc(&mut bytes[..len - 1], 0);
                bytes[len - 1] = b'\n';
            }
            Self::LengthAndTrailer => {
                let (header, body) = bytes.split_at_mut(CRC_LEN);
                header.copy_from_slice(&len.to_le_bytes()[..CRC_LEN]);
                end_with_crc(body, 0);
            }
            Self::Records => bytes.chunks_mut(RECORD_LEN).for_each(|it| end_with_crc(it, 0)),
            Self::Unconditioned => {
                end_with_crc(&mut bytes, crc32fast::hash(&vec![0; len - CRC_LEN]));
            }
            Self::Header => {
                let (header, body) = bytes.split_at_mut(CRC_LEN);
                header.copy_from_slice(&crc32fast::hash(body).to_le_bytes());
            }
        }
        bytes
    }
}

/// Ends `record` with the CRC of its other bytes. A record without room for that becomes padding.
fn end_with_crc(record: &mut [u8], mask: u32) {
    match record.split_last_chunk_mut() {
        Some((body, crc)) => *crc = (crc32fast::hash(body) ^ mask).to_le_bytes(),
        None => record.fill(0),
    }
}

fn extend_with_noise(bytes: &mut Vec<u8>, random: &mut Rng, len_min: usize) {
    while bytes.len() < len_min {
        bytes.extend(random.next_u64().to_le_bytes());
    }
}

fn extend_with_json(bytes: &mut Vec<u8>, random: &mut Rng, len_min: usize) {
    while bytes.len() < len_min {
        let id = random.below(1_000_000);
        let state = pick(random, &["pending", "paid", "shipped"]);
        write!(bytes, r#"{{"id":{id},"format":"plaintext","table":"orders","state":"{state}"}},"#)
            .expect("a vector accepts every write");
    }
}

/// Copies `segment` from a random place on, without most of its padding and unwritten space.
fn extend_with_batches(bytes: &mut Vec<u8>, random: &mut Rng, len_min: usize, segment: &[u8]) {
    const ZEROS: [u8; 128] = [0; 128];
    let start = random.below(segment.len()) / BATCH_ALIGNMENT * BATCH_ALIGNMENT;
    let pieces = segment[start..].chunks(ZEROS.len()).chain(segment.chunks(ZEROS.len()));
    let mut written = pieces.filter(|piece| *piece != ZEROS).cycle();
    while bytes.len() < len_min {
        bytes.extend_from_slice(written.next().unwrap_or(&ZEROS));
    }
}

fn pick<T: Copy>(random: &mut Rng, choices: &[T]) -> T {
    choices[random.below(choices.len())]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::{CANARY, Payloads};

    #[test]
    fn colliding_payloads_differ_but_share_one_of_several_crcs() {
        for len in [16, 33, 100, 5000] {
            let mut all_crcs = BTreeSet::new();
            for seed in 0..40 {
                let payloads = Payloads::colliding(seed);
                let drawn: BTreeSet<_> = (0..50).map(|id| payloads.distinct(id, len)).collect();
                let crcs: BTreeSet<_> = drawn.iter().map(|it| crc32fast::hash(it)).collect();
                assert_eq!((drawn.len(), crcs.len()), (50, 1), "{payloads:?}");
                assert!(drawn.iter().all(|payload| payload.len() == len));
                all_crcs.extend(crcs);
            }
            assert!(all_crcs.len() >= 4, "{all_crcs:x?}");
        }
    }

    #[test]
    fn unconditioned_payloads_have_the_crc_of_zeros() {
        let payload = Payloads::unconditioned(1).distinct(1, 40);
        assert_ne!(payload, [0; 40]);
        assert_eq!(crc32fast::hash(&payload), crc32fast::hash(&[0; 40]));
    }

    #[test]
    fn the_seeds_reach_empty_zeroed_json_and_copied_payloads() {
        let drawn: Vec<_> = (0..2000).map(|id| Payloads::new(id % 20).up_to(id, 600)).collect();
        assert!(drawn.iter().any(Vec::is_empty));
        assert!(drawn.iter().any(|it| it.len() > 100 && it.iter().all(|byte| *byte == 0)));
        for text in [CANARY, b"hardlog\n"] {
            assert!(drawn.iter().any(|it| it.windows(text.len()).any(|found| found == text)));
        }
    }
}
