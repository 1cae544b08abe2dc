//! Translates operations into sections, in the ordinary or the [compact](super::compact) form.

use super::{
    Class, Op, SnapshotMark, crc,
    groups::{GroupNumber, NewGroup},
    kind, narrow,
    places::Places,
    stored::{Lost, StoredEntries},
};
use crate::{
    entry::{Entry, EntryId},
    envelope::Mode,
    hard_state::HardState,
};

/// Returns the word that holds two fields of 32 bits.
pub(super) const fn pair(first: u32, second: u32) -> u64 {
    first as u64 | (second as u64) << 32
}

/// Returns the words that describe a slot value.
pub(super) fn slot_words(key: u64, class: Class, value: &[u8]) -> [u64; 3] {
    [key, pair((class == Class::Promise).into(), crc::hash(value)), value.len() as u64]
}

/// Splits entries into runs with the same term and tag.
#[inline(always)]
fn runs(entries: &[Entry]) -> impl Iterator<Item = &[Entry]> {
    entries.chunk_by(|a, b| (a.id.term, a.id.tag) == (b.id.term, b.id.tag))
}

/// One form of sections. The required methods define the form, and the others the contents.
pub(super) trait SectionWriter {
    /// Sets the group of the following sections. Their links are set later.
    fn set_group(&mut self, number: GroupNumber);

    /// Starts a section. The caller appends its last `tail_len` bytes to [`Self::buf`].
    fn words<const N: usize>(&mut self, kind: u16, words: [u64; N], tail_len: usize);

    fn meta(&mut self, key: u64, class: Class, value: &[u8]);

    /// The sections so far.
    fn buf(&mut self) -> &mut Vec<u8>;

    fn places(&mut self) -> &mut Places;

    // Inlined because it is on the path of every append.
    #[inline(always)]
    fn op(&mut self, op: &Op<'_>) {
        match op {
            Op::Entries(entries) => {
                for run in runs(entries) {
                    self.run(kind::ENTRIES, Mode::Plain, run);
                }
            }
            Op::Stored(stored) => self.stored(kind::ENTRIES, stored),
            Op::HardState(hs) => self.hard_state(hs),
            Op::Meta { key, class, value } => self.meta(*key, *class, value),
            Op::TruncateFrom(from) => self.words(kind::TRUNCATE_FROM, [*from], 0),
            Op::TrimBefore { first, prev } => self.log_start(kind::TRIM_BEFORE, *first, *prev),
            Op::Reset { first, prev } => self.log_start(kind::RESET, *first, *prev),
            Op::SnapshotMark(mark) => self.words(kind::SNAPSHOT_MARK, mark_words(mark), 0),
            Op::Refill(entry) => self.refill(entry, &[]),
            Op::StoredRefill(one) => self.refill(&one.entries[0], &one.checksums),
            Op::AcknowledgeLoss => self.words(kind::ACKNOWLEDGE_LOSS, [], 0),
        }
    }

    fn create(&mut self, NewGroup { key, first }: NewGroup) {
        self.words(kind::CREATE, [key, first], 0);
    }

    /// Writes one section for each run of entries with the same term and tag.
    #[inline(never)]
    fn stored(&mut self, kind: u16, stored: &StoredEntries) {
        let mut checksums = &stored.checksums[..];
        for run in runs(&stored.entries) {
            self.run(kind, stored.mode, run);
            let (own, rest) = checksums.split_at(run.len() * stored.mode.checksum_len());
            self.buf().extend_from_slice(own);
            checksums = rest;
        }
        debug_assert_eq!(checksums.len(), 0, "there are more checksums than entries");
    }

    /// Writes the section for one run, up to its plaintext checksums.
    #[inline(always)]
    fn run(&mut self, kind: u16, mode: Mode, run: &[Entry]) {
        let first = run[0].id;
        let codec = match mode {
            Mode::Plain => 0,
            Mode::Compressed => 1,
            Mode::Encrypted => 2,
        };
        let words = [first.index, first.term, first.tag, pair(narrow(run.len()), codec)];
        self.words(kind, words, (8 + mode.checksum_len()) * run.len());
        let (mut end, mut crc) = (0, 0);
        for entry in run {
            end += entry.payload.len();
            crc = crc::hash(&entry.payload);
            self.buf().extend_from_slice(&pair(narrow(end), crc).to_le_bytes());
        }
        self.places().push_run(mode, end, crc);
    }

    fn refill(&mut self, entry: &Entry, checksum: &[u8]) {
        let EntryId { index, term, tag } = entry.id;
        let payload = pair(crc::hash(&entry.payload), narrow(entry.payload.len()));
        self.words(kind::REFILL, [index, term, tag, payload], checksum.len());
        self.buf().extend_from_slice(checksum);
        self.places().body_len += entry.payload.len();
    }

    fn rewrite_lost(&mut self, id: &EntryId, lost: Lost) {
        let len = lost.mode.checksum_len();
        let payload = pair(lost.crc().unwrap_or(0), lost.checksum.is_some().into());
        self.words(kind::REWRITE_LOST, [id.index, id.term, id.tag, payload], len);
        self.buf().extend_from_slice(&lost.checksum.unwrap_or_default().0[..len]);
    }

    #[inline(always)]
    fn hard_state(&mut self, hs: &HardState) {
        let words = [hs.term, hs.vote.unwrap_or(0), hs.commit, hs.vote.is_some().into()];
        self.words(kind::HARD_STATE, words, 0);
    }

    fn log_start(&mut self, kind: u16, first: u64, prev: Option<EntryId>) {
        let EntryId { term, tag, .. } = prev.unwrap_or_default();
        self.words(kind, [first, prev.is_some().into(), term, tag], 0);
    }
}

/// Returns the words that describe a snapshot mark.
pub(super) fn mark_words(mark: &SnapshotMark) -> [u64; 5] {
    [mark.id.index, mark.id.term, mark.id.tag, mark.size, mark.crc.into()]
}
