//! Lists and applies the single faults of a directory.

use hardlog::fs::{Dir, sim::SimFs};
use hardlog_tests::evidence::{self, Segment};

pub(super) const PAGE: u64 = 4096;
pub(super) const SECTOR: u64 = 512;
/// Units in which Linux fails a read through the page cache.
pub(super) const FOLIO_LENS: [u64; 3] = [PAGE, 64 << 10, 1 << 20];

/// One fault in one file.
#[derive(Clone, Debug)]
pub(super) struct Fault {
    pub(super) dir: Dir,
    pub(super) name: String,
    pub(super) kind: Kind,
}

/// The numbers are offsets in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Deleted,
    Truncated(u64),
    ZeroedPage(u64),
    GarbledPage(u64),
    /// The page's sectors have their previous contents.
    StalePage(u64),
    UnreadableSector(u64),
    /// An unreadable sector, which makes reads through the page cache fail for a whole folio.
    UnreadableFolio {
        offset: u64,
        folio_len: u64,
        reads: Reads,
    },
    ZeroedSector(u64),
    GarbledSector(u64),
    FlippedBit(u64),
}

/// How a system can read a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reads {
    CachedOrDirect,
    OnlyCached,
}

impl Fault {
    pub(super) fn in_segment(id: u64, kind: Kind) -> Self {
        Self { dir: Dir::Root, name: format!("{id:020}.wal"), kind }
    }

    pub(super) fn all(fs: &SimFs) -> Vec<Self> {
        let mut all = Vec::new();
        for dir in [Dir::Root, Dir::Snapshots] {
            for name in fs.names(dir) {
                let bytes = fs.read_file(dir, &name).unwrap();
                let Some(last) = bytes.iter().rposition(|byte| *byte != 0) else { continue };
                let last = last as u64;
                // A newest segment of whole pages can pass for an earlier state of the log.
                let half = (last / 2) | u64::from(is_newest_segment(fs, &name));
                let mut kinds = vec![Kind::Deleted, Kind::Truncated(0), Kind::Truncated(half)];
                for page in (0..=last / PAGE).map(|number| number * PAGE) {
                    kinds.extend([
                        Kind::ZeroedPage(page),
                        Kind::GarbledPage(page),
                        Kind::StalePage(page),
                        Kind::UnreadableSector(page),
                        Kind::FlippedBit(last.min(page + 17)),
                    ]);
                }
                all.extend(kinds.into_iter().map(|kind| Self { dir, name: name.clone(), kind }));
            }
        }
        all
    }

    /// Lists cuts of the newest segment in the header and at the end of each batch.
    pub(super) fn cuts_of_newest(fs: &SimFs) -> Vec<Self> {
        let newest = evidence::segments(fs).into_iter().find(|it| is_newest_segment(fs, &it.name));
        let Segment { name, headers, .. } = newest.unwrap();
        let lens = headers.iter().flat_map(|header| [header.at + 9, header.end - 1]);
        let kinds = lens.map(|len| Kind::Truncated(len as u64));
        kinds.map(|kind| Self { dir: Dir::Root, name: name.clone(), kind }).collect()
    }

    /// Lists faults at the start of every batch, and at the edges and in each page of every State
    /// and first marker.
    pub(super) fn at_batches(fs: &SimFs) -> Vec<Self> {
        let mut all = Vec::new();
        for segment in evidence::segments(fs) {
            let fault = |kind| Self { dir: Dir::Root, name: segment.name.clone(), kind };
            all.extend(batch_faults(&segment).into_iter().map(fault));
        }
        all
    }

    /// Lists an unreadable sector for each sector that holds data, for the two pages after the data
    /// and for a sample of the others, with each size of folio.
    pub(super) fn all_sectors(fs: &SimFs) -> Vec<Self> {
        let mut all = Vec::new();
        for dir in [Dir::Root, Dir::Snapshots] {
            for name in fs.names(dir) {
                let bytes = fs.read_file(dir, &name).unwrap();
                let kinds = unreadable_sectors(&bytes).into_iter();
                all.extend(kinds.map(|kind| Self { dir, name: name.clone(), kind }));
            }
        }
        all
    }

    /// Returns whether the fault destroys several pages of the newest segment, and so perhaps every
    /// copy of a vote.
    pub(super) fn may_destroy_votes(&self, fs: &SimFs) -> bool {
        let is_wide = match self.kind {
            Kind::Deleted | Kind::Truncated(_) => true,
            Kind::UnreadableFolio { folio_len, reads: Reads::OnlyCached, .. } => folio_len > PAGE,
            _ => false,
        };
        is_wide && is_newest_segment(fs, &self.name)
    }

    /// Returns a copy of `intact` with this fault.
    pub(super) fn apply(&self, intact: &SimFs) -> SimFs {
        let fs = intact.kill_image();
        let Self { dir, ref name, kind } = *self;
        let mut bytes = fs.read_file(dir, name).unwrap();
        let len = bytes.len() as u64;
        let page = |start: u64| start..len.min(start + PAGE);
        match kind {
            Kind::Deleted => fs.remove_file(dir, name),
            Kind::Truncated(len) => fs.truncate_file(dir, name, len),
            Kind::ZeroedPage(start) => fs.zero(dir, name, page(start)),
            Kind::GarbledPage(start) => fs.garble(dir, name, page(start), start),
            Kind::UnreadableSector(offset) => fs.make_unreadable(dir, name, offset / SECTOR),
            Kind::UnreadableFolio { offset, folio_len, reads } => {
                fs.make_unreadable(dir, name, offset / SECTOR);
                fs.set_folio_len(folio_len);
                if reads == Reads::OnlyCached {
                    fs.disable_cache_bypass();
                }
            }
            Kind::ZeroedSector(start) => fs.zero(dir, name, start..len.min(start + SECTOR)),
            Kind::GarbledSector(start) => {
                fs.garble(dir, name, start..len.min(start + SECTOR), start);
            }
            Kind::FlippedBit(offset) => fs.flip_bit(dir, name, offset, 0),
            Kind::StalePage(start) => {
                for (sector, old) in intact.replaced(dir, name) {
                    if page(start).contains(&(sector * SECTOR)) {
                        let rest = &mut bytes[usize::try_from(sector * SECTOR).unwrap()..];
                        rest.iter_mut().zip(old).for_each(|(byte, old)| *byte = old);
                    }
                }
                fs.write_file(dir, name, &bytes);
            }
        }
        fs
    }
}

fn batch_faults(segment: &Segment) -> Vec<Kind> {
    let sector_of = |offset: u64| offset / SECTOR * SECTOR;
    let mut kinds = Vec::new();
    for header in &segment.headers {
        let start = header.at as u64;
        let end = header.end as u64;
        let is_first_marker = header.marker && end == segment.initial_synced_len;
        let mut own = vec![Kind::ZeroedSector(sector_of(start))];
        if header.state || is_first_marker {
            own.extend([
                Kind::GarbledSector(sector_of(start)),
                Kind::UnreadableSector(sector_of(start)),
                Kind::GarbledSector(sector_of(end - 1)),
            ]);
            own.extend((start / PAGE..end.div_ceil(PAGE)).map(|it| Kind::ZeroedPage(it * PAGE)));
        } else if !header.marker {
            // The header's checksum.
            own.push(Kind::FlippedBit(start + 4));
        }
        own.retain(|kind| !kinds.contains(kind));
        kinds.extend(own);
    }
    kinds
}

fn unreadable_sectors(bytes: &[u8]) -> Vec<Kind> {
    let data_end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1);
    let mut kinds = Vec::new();
    for (number, sector) in (0..).zip(bytes.chunks(usize::try_from(SECTOR).unwrap())) {
        let offset = number * SECTOR;
        let has_data = sector.iter().any(|byte| *byte != 0);
        let is_after_data = (data_end..data_end + 2 * PAGE).contains(&offset);
        let fault = |folio_len, reads| Kind::UnreadableFolio { offset, folio_len, reads };
        if has_data || is_after_data || number % 13 == 0 {
            kinds.extend(FOLIO_LENS.map(|len| fault(len, Reads::CachedOrDirect)));
        }
        // Without direct reads, all sectors of a folio have the same effect. The additional size
        // hits the end of a small segment, and spares its header.
        for len in FOLIO_LENS.into_iter().chain([4 * PAGE]) {
            if offset.is_multiple_of(len) && offset < data_end + len {
                kinds.push(fault(len, Reads::OnlyCached));
            }
        }
    }
    kinds
}

fn is_newest_segment(fs: &SimFs, name: &str) -> bool {
    fs.names(Dir::Root)
        .into_iter()
        .rfind(|name| name.ends_with(".wal"))
        .is_some_and(|it| it == name)
}
