//! Reads the entries that the ledgers of a full assessment locate, and verifies their checksums.
//!
//! Groups share segments, batches and compressed blocks. Reading one group after another would read
//! those once per group, so a caller with several groups asks for all of their entries at once:
//!
//! | Entries of | In | Use |
//! |---|---|---|
//! | One log | Index order | [`Wanted::read`] |
//! | Many logs | File order | [`read_unordered`] |
//! | Many logs | Index order, log after log | [`sorter::Sorter`] |

mod pass;
pub(crate) mod sorter;

use std::{
    collections::BTreeMap,
    hash::{BuildHasher, RandomState},
    ops::{ControlFlow, RangeInclusive},
    sync::LazyLock,
};

use super::{AssessedLog, AssessedSegment, Assessment, ledger::EntryRange};
use crate::{
    batch::stored::StoredEntry,
    entry::{Entry, Index, LogId},
    envelope::Decoder,
    error::{Error, Evidence, Reason, Result},
    fs::{Fs, overlay::Overlay},
    layout::SegmentId,
    segment::file::SegmentFile,
};

/// A callback that receives each entry and returns whether to continue.
pub(crate) type EntryVisitor<'a, T> = &'a mut dyn FnMut(T) -> Result<ControlFlow<()>>;

/// The fingerprints of consecutive entries, by the index of the first.
pub(crate) type Fingerprints = BTreeMap<Index, Vec<Fingerprint>>;

/// Stands for the bytes of a plaintext in comparisons within one process.
///
/// A CRC alone cannot do that, because records that end in their own CRC all have the same one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fingerprint {
    /// Its key is random, so no choice of payloads makes a collision likely.
    hash: [u8; 8],
    /// For comparison with a damaged payload, of which only the CRC is known.
    pub(crate) crc: u32,
}

impl Fingerprint {
    pub(crate) fn of(payload: &[u8]) -> Self {
        static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        Self { hash: KEY.hash_one(payload).to_le_bytes(), crc: crc32fast::hash(payload) }
    }
}

/// One group's log in an assessed directory, with everything that is needed to read it.
#[derive(Clone, Copy)]
pub(crate) struct LogSource<'a> {
    pub(crate) fs: &'a dyn Fs,
    pub(crate) store: &'a Assessment,
    pub(crate) log: &'a AssessedLog,
    /// Those that were read in advance, together with other logs'.
    pub(crate) fingerprints: Option<&'a Fingerprints>,
}

/// Entries to read. The ledger must list them as intact.
#[derive(Clone)]
pub(crate) struct Wanted<'a> {
    pub(crate) source: LogSource<'a>,
    pub(crate) indexes: RangeInclusive<Index>,
}

impl<'a> LogSource<'a> {
    pub(crate) const fn new(fs: &'a dyn Fs, store: &'a Assessment, log: &'a AssessedLog) -> Self {
        Self { fs, store, log, fingerprints: None }
    }

    pub(crate) const fn entries(self, indexes: RangeInclusive<Index>) -> Wanted<'a> {
        Wanted { source: self, indexes }
    }

    /// Decrypts or decompresses an entry of this log.
    pub(crate) fn decode(&self, decoder: &mut Decoder, stored: StoredEntry) -> Result<Entry> {
        let StoredEntry { entry: Entry { id, payload }, checksum } = stored;
        let payload = decoder.entry(self.log_id(), id, &payload, Some(checksum));
        Ok(Entry { id, payload: payload.map_err(|_| self.corrupt(Reason::Envelope))? })
    }

    fn corrupt(&self, reason: Reason) -> Error {
        Error::corrupt(self.fs.root(), 0, reason, Evidence::Chain)
    }

    /// Returns the id that the group's snapshot files carry.
    pub(crate) fn log_id(&self) -> LogId {
        self.store.log_id.of_group(self.log.number)
    }

    /// Returns a segment in which the ledger locates entries.
    pub(crate) fn segment(&self, id: SegmentId) -> Option<&'a AssessedSegment> {
        let chain = self.log.preserved.as_ref().map_or(&self.store.segments, |it| &it.segments);
        Some(&chain[chain.binary_search_by_key(&id, |segment| segment.header.id).ok()?])
    }

    /// Opens such a segment. Also returns its sealed length.
    pub(crate) fn open_segment(&self, id: SegmentId) -> Result<(SegmentFile, Option<u64>)> {
        let sealed_len = self.segment(id).and_then(|segment| segment.sealed_len);
        let file = match &self.log.preserved {
            None => SegmentFile::open(self.fs, id)?,
            Some(it) => SegmentFile::open(&Overlay { fs: self.fs, files: &it.files }, id)?,
        };
        let corrections = self.segment(id).map_or(&[][..], |segment| &segment.corrections);
        Ok((file.zero_extended(sealed_len).corrected(corrections), sealed_len))
    }
}

impl Wanted<'_> {
    /// Calls `each` for the stored entries, in index order, until it breaks.
    ///
    /// # Errors
    /// `Io`; `Corrupt` if an entry is not intact or can no longer be read; any error from `each`.
    pub(crate) fn read_stored(&self, each: EntryVisitor<'_, StoredEntry>) -> Result<()> {
        // `Err(None)` ends a pass without an error.
        let mut visit = |_, stored| each(stored)?.continue_ok().map_err(|()| None);
        let read =
            |it: EntryRange| pass::read(&[self.source.entries(it.first..=it.last)], &mut visit);
        self.ranges().try_for_each(read).or_else(|error: Option<Error>| error.map_or(Ok(()), Err))
    }

    /// Like [`Self::read_stored`], but decodes the entries.
    pub(crate) fn read(&self, each: EntryVisitor<'_, Entry>) -> Result<()> {
        let mut decoder = self.source.store.codec.decoder();
        self.read_stored(&mut |stored| each(self.source.decode(&mut decoder, stored)?))
    }

    /// Returns the wanted part of each range of the ledger.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = EntryRange> {
        let (first, last) = self.indexes.clone().into_inner();
        self.source.log.ledger.parts(first..last.saturating_add(1))
    }
}

/// Calls `each` with every wanted entry and the position of its request, and reads each segment at
/// most once. Only the entries within one range of a ledger are certain to arrive in index order.
///
/// # Errors
/// As [`Wanted::read_stored`].
pub(crate) fn read_unordered(
    wanted: &[Wanted<'_>],
    mut each: impl FnMut(usize, Entry) -> Result<()>,
) -> Result<()> {
    let mut decoders = BTreeMap::new();
    pass::read(wanted, &mut |request, stored| {
        let source = wanted[request].source;
        let decoder = decoders.entry(std::ptr::from_ref(source.store));
        let decoder = decoder.or_insert_with(|| source.store.codec.decoder());
        each(request, source.decode(decoder, stored)?)
    })
}
