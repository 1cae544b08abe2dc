//! Reads the runs of entries in a segment in the order of the file, for replays and rewrites.
//!
//! A scan only speeds up reads. It omits the entries that need more than their batch: those that are
//! faulty or refilled, or have a damaged header. The caller reads those in the usual way.
//!
//! INVARIANT: an entry is taken only from the section in which a read would find it, and only if its
//! payload matches its CRC. The digest of the batch must confirm that.

use std::{fmt, io, ops::Range};

use bytes::Bytes;

use crate::{
    batch::{
        EntryRun, GroupRun, Payloads, crc, groups::GroupNumber, replaced::exclude_replaced,
        stored::StoredEntry,
    },
    entry::{Entry, Index},
    error::{Error, Result},
    fs::shows_loss,
    group::{Version, index::extent::LiveExtent},
    layout::SegmentId,
    read::published::PublishedLog,
    segment::{
        Segment,
        header::BATCHES_OFFSET,
        scan::{Buffer, CHUNK, FoundBatch, Scan, ScanStep},
    },
};

/// A position in one segment. It keeps no file open.
#[derive(Default)]
pub(crate) struct RunScan {
    /// The offset of the next batch and the sequence number before it, or `None` at the start.
    position: Option<(u64, u64)>,
    /// The same for the last batch.
    previous: Option<(u64, u64)>,
    buffer: Buffer,
    pub(super) is_done: bool,
    /// Whether the scan has skipped any part of a sealed segment.
    pub(super) has_gap: bool,
}

impl RunScan {
    /// Returns a scan from `offset`, at which no batch need start; see [`Scan::skip_damage`].
    pub(super) fn near(offset: u64) -> Self {
        Self { position: (offset > BATCHES_OFFSET).then_some((offset, 0)), ..Self::default() }
    }

    /// Makes the last batch the next one. It is still buffered.
    pub(super) const fn step_back(&mut self) {
        self.position = self.previous;
    }

    /// Passes the runs and the payloads of the next batch to `visit`. Returns the end of that batch,
    /// or `None` once there is no further batch with a readable, valid header.
    ///
    /// # Errors
    /// `Io` if that shows no loss. The scan must then not continue.
    pub(super) fn next_batch(
        &mut self,
        segment: &Segment,
        visit: impl FnOnce(&[SectionRun<'_>], &mut Payloads<'_>),
    ) -> Result<Option<u64>> {
        let io = |e| Error::io("read", &segment.path, e);
        let context = segment.read_context(scanned_len(segment)).without_bodies();
        let (offset, seq) = self.position.unwrap_or((BATCHES_OFFSET, segment.header.first_seq()));
        let mut scan = Scan::new(&*segment.file, context, offset, seq).in_steps(CHUNK as u64);
        scan.swap_buffer(&mut self.buffer);
        while !self.is_done {
            match scan.next() {
                Ok((ScanStep::Batch(at), bytes)) => {
                    let is_usable = context.trusts_crcs(&at.header, bytes);
                    match is_usable {
                        true => segment.record_verified(at.offset..at.end()),
                        false => reject(segment, &at).map_err(io)?,
                    }
                    let runs = is_usable.then(|| runs_of(segment, &at, bytes)).flatten();
                    self.has_gap |= runs.is_none();
                    visit(&runs.unwrap_or_default(), &mut Payloads::of(bytes));
                    self.previous = Some((at.offset, at.prev_seq()));
                    self.position = Some((scan.offset, scan.seq));
                    scan.swap_buffer(&mut self.buffer);
                    return Ok(Some(at.end()));
                }
                Err(e) if !shows_loss(&e) => return Err(io(e)),
                _ => self.has_gap |= scan.offset < context.end,
            }
            self.is_done = segment.sealed().is_none() || !scan.skip_damage().map_err(io)?;
        }
        Ok(None)
    }
}

impl fmt::Debug for RunScan {
    /// Omits the buffer, which holds the application's data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RunScan({:?})", self.position)
    }
}

/// The most bytes that a scan of `segment` reads.
pub(super) fn scanned_len(segment: &Segment) -> u64 {
    segment.sealed().map_or_else(|| segment.preallocated_len(), |sealed| sealed.len)
}

/// Makes the ordinary reads of a batch fail too, after it has failed its digest in a scan.
///
/// # Errors
/// One that shows no loss.
#[cold]
fn reject(segment: &Segment, at: &FoundBatch) -> io::Result<()> {
    // The scan may have read the batch while it was being written, so read it again.
    match segment.check_file(at.offset) {
        Err(e) if !shows_loss(&e) => return Err(e),
        // The ordinary reads of its entries check it again, and report the error.
        Err(_) => segment.verified.distrust_all(),
        Ok(_) => {}
    }
    Ok(())
}

/// An Entries or Rewrite section, and the position of its batch.
pub(super) struct SectionRun<'a> {
    pub(super) number: GroupNumber,
    pub(super) run: EntryRun<'a>,
    pub(super) is_rewritten: bool,
    /// The entries that no later section of the batch replaces.
    pub(super) indexes: Range<Index>,
    segment: SegmentId,
    pub(super) offset: u64,
    seq: u64,
}

/// Returns the runs of a batch, or `None` if it is malformed.
fn runs_of<'a>(segment: &Segment, at: &FoundBatch, bytes: &'a [u8]) -> Option<Vec<SectionRun<'a>>> {
    let mut runs = Vec::new();
    let mut sections = segment.header.format.sections(&at.header, bytes);
    while !at.state
        && let Some(GroupRun { number, run, is_rewritten }) = sections.next_run().ok()?
    {
        runs.push(SectionRun {
            number,
            run: Some(run).filter(|run| run.mode == segment.header.mode())?,
            is_rewritten,
            indexes: run.first.index..run.last() + 1,
            segment: segment.id(),
            offset: at.offset,
            seq: at.header.seq,
        });
    }
    for own in runs.chunk_by_mut(|a, b| a.number == b.number) {
        exclude_replaced(own.iter_mut().map(|it| (it.indexes.start, &mut it.indexes.end)));
    }
    Some(runs)
}

impl SectionRun<'_> {
    /// Whether this section has the live copies of those of its entries that are in `extent`.
    #[inline]
    pub(super) fn is_in(&self, extent: &LiveExtent) -> bool {
        (self.segment, self.is_rewritten) == (extent.segment, extent.is_rewritten)
            && extent.offsets.contains(&self.offset)
            && self.seq <= extent.seq_max
    }

    /// Returns a copy of the entry `index`, which must be in this section and live in `version`, if
    /// this is its live copy and is intact. `extent` is the last one that was looked up for `log`.
    #[inline]
    pub(super) fn read_live(
        &self,
        (log, version): (&PublishedLog, &Version),
        extent: &mut LiveExtent,
        index: Index,
        payloads: &mut Payloads<'_>,
    ) -> Option<StoredEntry> {
        if !extent.indexes.contains(&index) {
            // After an error, the entries get ordinary reads, which report it.
            let none = || LiveExtent { indexes: 0..Index::MAX, ..LiveExtent::default() };
            *extent = log.extent(version, index).unwrap_or_else(|_| none());
        }
        self.is_in(extent).then(|| self.read(index, payloads))?
    }

    /// Returns the plain range of the payload of `index`, which must be in this section.
    pub(super) fn payload_range(&self, index: Index) -> Range<usize> {
        self.run.payload(self.position(index)).0
    }

    /// Returns a copy of the entry `index`, which must be in this section, unless it is damaged.
    #[inline]
    pub(super) fn read(&self, index: Index, payloads: &mut Payloads<'_>) -> Option<StoredEntry> {
        let position = self.position(index);
        let (range, stored_crc) = self.run.payload(position);
        let payload = payloads.get(range).filter(|payload| crc::hash(payload) == stored_crc)?;
        let entry = Entry { id: self.run.id(index), payload: Bytes::copy_from_slice(payload) };
        Some(StoredEntry { entry, checksum: self.run.checksum(position) })
    }

    fn position(&self, index: Index) -> u32 {
        u32::try_from(index - self.run.first.index).expect("the index is in the run")
    }
}

impl PublishedLog {
    /// Returns the extent that starts with the live entry `index`. If no scan may supply that entry,
    /// the extent has no batches.
    ///
    /// # Errors
    /// `Io` or `Corrupt` if index rows are needed and cannot be loaded.
    pub(super) fn extent(&self, version: &Version, index: Index) -> Result<LiveExtent> {
        let end = version.index.next_refill(index).min(self.faulty.next_from(index));
        let found = version.index.extent(index..version.state.next, version.seq)?;
        let single = index..index + 1;
        let Some(all) = found.filter(|_| index < end) else {
            return Ok(LiveExtent { indexes: single, ..LiveExtent::default() });
        };
        // The index of a corrupt group omits the batches after the damage.
        if !all.is_rewritten && self.corruption.is_some_and(|it| it.segment <= all.segment) {
            return Ok(LiveExtent { indexes: single, seq_max: version.seq, ..all });
        }
        Ok(LiveExtent { indexes: index..all.indexes.end.min(end), ..all })
    }
}
