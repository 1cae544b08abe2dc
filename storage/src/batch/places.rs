//! What the encoder notes about a batch, so that the writer can complete and index it without parsing.

use byteorder::{ByteOrder, LittleEndian as LE};
use smallvec::SmallVec;

use super::{change::AppendedRun, header_field, lone::LoneEntry, narrow, packed::Blocks};
use crate::envelope::Mode;

/// The links and the runs of a batch, in order.
#[derive(Debug, Default)]
pub(crate) struct Places {
    /// The position of the part whose sections are being written.
    pub(super) part: u32,
    /// The length of the bodies that the sections describe so far. In a packed batch, that is the
    /// plain length of the payloads.
    pub(super) body_len: usize,
    /// The offset of each link in the writer's buffer, and the position of its part.
    links: SmallVec<(u32, u32), 2>,
    runs: SmallVec<RunPlace, 1>,
    /// The offsets of that buffer and of those bodies in the finished batch.
    pub(super) starts: (usize, usize),
}

#[derive(Clone, Copy, Debug)]
struct RunPlace {
    /// The offset among the bodies.
    start: u32,
    last_crc: u32,
    mode: Mode,
}

impl Places {
    #[inline(always)]
    pub(super) fn push_link(&mut self, offset: usize) {
        self.links.push((narrow(offset), self.part));
    }

    /// Notes a run whose payloads are the next `len` bytes of the bodies.
    #[inline(always)]
    pub(super) fn push_run(&mut self, mode: Mode, len: usize, last_crc: u32) {
        self.runs.push(RunPlace { start: narrow(self.body_len), last_crc, mode });
        self.body_len += len;
    }

    /// Sets the links of each part to the value that `link_of` returns for its position.
    #[inline(always)]
    pub(crate) fn link(&self, batch: &mut [u8], link_of: impl Fn(usize) -> u32) {
        let sections = &mut batch[self.starts.0..];
        for &(offset, part) in &self.links {
            LE::write_u32(&mut sections[offset as usize..], link_of(part as usize));
        }
    }

    /// Returns a function that adds to each planned run of a group, in order, what the index records
    /// about it.
    #[inline(always)]
    pub(crate) fn run_locator(&self, batch: &[u8]) -> impl FnMut(u32, &mut AppendedRun) {
        let blocks = Blocks::of(batch);
        let sections_len = LE::read_u32(&batch[header_field::SECTIONS_LEN]);
        let mut places = self.runs.iter();
        move |number, run| {
            let place = places.next().expect("each planned run is encoded");
            let start = self.starts.1 + place.start as usize;
            let plain = start..start + usize::try_from(run.bytes).expect("a run is in memory");
            if !blocks.is_empty() {
                run.bytes = blocks.share(plain.clone()).into();
            }
            if run.can_be_lone(place.mode, number, sections_len) {
                run.lone = LoneEntry::of((plain, place.last_crc), blocks);
            }
        }
    }
}
