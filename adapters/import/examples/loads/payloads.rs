//! Copies payloads from prepared pools, so that nearly all CPU time is that of the engine.

use hardlog::fs::sim::Rng;

/// Far more than the 64 KiB within which LZ4 finds repetitions, and more than the longest payload.
const POOL_LEN: usize = 4 << 20;
/// The distance between the shared parts of two regions in a pool.
const REGION_STRIDE: usize = 65_537;
const WORDS: [&str; 12] = [
    "request", "client", "server", "duration", "status", "session", "trace", "node", "query",
    "error", "cache", "version",
];

#[derive(Clone, Copy, Debug)]
pub(crate) enum Content {
    /// Incompressible bytes.
    Noise,
    /// Log lines in JSON.
    Text,
    /// Rows in which most columns are empty.
    Sparse,
    /// The first half is the same text in every payload, like a schema. The rest is noise.
    SharedText,
    /// Incompressible on its own, but seven eighths are the same in every payload of a region.
    SharedNoise,
}

impl Content {
    pub(crate) const ALL: [Self; 5] =
        [Self::Noise, Self::Text, Self::Sparse, Self::SharedText, Self::SharedNoise];
}

pub(crate) struct Payloads {
    noise: Pool,
    text: Pool,
    sparse: Pool,
}

/// Bytes that are handed out in order, so that neighbours never overlap by chance.
struct Pool {
    bytes: Vec<u8>,
    offset: usize,
}

impl Payloads {
    pub(crate) fn new(rng: &mut Rng) -> Self {
        Self {
            noise: Pool::new(|out| out.extend(rng.next_u64().to_le_bytes())),
            text: Pool::new(|out| add_line(rng, out)),
            sparse: Pool::new(|out| add_column(rng, out)),
        }
    }

    /// Appends `len` bytes for the region in the place `slot`.
    pub(crate) fn add(&mut self, content: Content, slot: usize, len: usize, out: &mut Vec<u8>) {
        let shared = match content {
            Content::Noise | Content::Text | Content::Sparse => &[][..],
            Content::SharedText => &self.text.bytes[..len / 2],
            Content::SharedNoise => {
                let start = slot * REGION_STRIDE % (POOL_LEN / 2);
                &self.noise.bytes[start..][..len - len / 8]
            }
        };
        out.extend_from_slice(shared);
        let rest_len = len - shared.len();
        let pool = match content {
            Content::Noise | Content::SharedText | Content::SharedNoise => &mut self.noise,
            Content::Text => &mut self.text,
            Content::Sparse => &mut self.sparse,
        };
        out.extend_from_slice(pool.take(rest_len));
    }
}

impl Pool {
    fn new(mut add: impl FnMut(&mut Vec<u8>)) -> Self {
        // With room for the last addition, no copy raises the peak memory before the run.
        let mut bytes = Vec::with_capacity(2 * POOL_LEN);
        while bytes.len() < POOL_LEN {
            add(&mut bytes);
        }
        Self { bytes, offset: 0 }
    }

    fn take(&mut self, len: usize) -> &[u8] {
        let start = if self.offset + len > POOL_LEN { 0 } else { self.offset };
        self.offset = start + len;
        &self.bytes[start..self.offset]
    }
}

fn add_line(rng: &mut Rng, out: &mut Vec<u8>) {
    let [service, path] = [(); 2].map(|()| WORDS[rng.below(WORDS.len())]);
    let line = format!(
        r#"{{"time":{},"service":"{service}","path":"/v1/{path}/{}","trace":"{:016x}"}}"#,
        1_800_000_000_000 + out.len() as u64 / 100,
        rng.below(5000),
        rng.next_u64()
    );
    out.extend_from_slice(line.as_bytes());
}

/// Appends a field of protobuf, which usually is empty.
fn add_column(rng: &mut Rng, out: &mut Vec<u8>) {
    let value = rng.next_u64().to_le_bytes();
    let len = if rng.below(20) == 0 { 8 } else { 0 };
    out.extend([0x0a, len]);
    out.extend_from_slice(&value[..len.into()]);
}
