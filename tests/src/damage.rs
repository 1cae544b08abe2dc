//! Damages each bit, length, block and file of a small log in turn, and classifies the outcome.
//!
//! The log has every kind of record in two sealed segments and an active one, and a snapshot. It
//! was synced but not closed, so its last batch is acknowledged but not proven durable. Damage to
//! that batch may be reported as an unproven end, unless it is a flipped bit or a cut, and must not
//! go unreported. Each damaged copy is opened with both [`OnDamage`] modes, read back and compared
//! with the original. Faulty entries are refilled, after which nothing may be missing.

pub mod table;

use std::{io::Write, sync::Arc};

use bytes::Bytes;
use hardlog::{
    Class, Entry, EntryId, Error, HardState, Log, OnDamage, Options, RecoveryReport, SnapshotMark,
    fs::{Dir, sim::SimFs},
    internal::Verdict,
};
use hardlog_effort::payloads::Payloads;

use crate::{
    Check,
    crash::world::options,
    history::History,
    mode::{Mode, ModeOptions},
    view::{Op, View, batch_of},
};

const BLOCK: usize = 512;
const PAGE: u64 = 4096;

/// A file of the log.
pub type Name = (Dir, String);

/// One way to damage a log. The first field is an index into the log's list of files.
#[derive(Clone, Debug)]
pub enum Damage {
    /// One bit of a byte is flipped.
    Bit(usize, u64, u32),
    /// A file is truncated to a length.
    Cut(usize, u64),
    /// A block of 512 bytes is zeroed.
    Zero(usize, u64),
    /// A block is copied over the next one.
    Repeat(usize, u64),
    /// A file is missing.
    Missing(usize),
    /// Two files are swapped.
    Swap(usize, usize),
    /// A file is replaced by an older copy of itself.
    Old(usize, usize),
    /// Both copies of a segment's header are zeroed.
    BothHeaders(usize),
}

impl Damage {
    /// The label of this kind of damage in the results.
    #[must_use]
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Bit(..) => "bit flipped",
            Self::Cut(..) => "file truncated",
            Self::Zero(..) => "block zeroed",
            Self::Repeat(..) => "block repeated",
            Self::Missing(_) => "file missing",
            Self::Swap(..) => "two files swapped",
            Self::Old(..) => "older copy of a file",
            Self::BothHeaders(_) => "both headers zeroed",
        }
    }
}

/// The outcome of opening a damaged log.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    /// All data is intact.
    Equal,
    /// The open reports corruption and modifies nothing.
    Refused,
    /// The end is missing, and `maybe_lost` covers it.
    Unproven,
    /// The open succeeds, and reading a damaged entry returns an error.
    EntryRefused,
    /// The log is intact, and reading the damaged snapshot returns an error.
    SnapshotRefused,
    /// The last segment is identical to an earlier version of itself, which is undetectable.
    RolledBack,
}

/// The outcomes of opening damaged logs.
pub type Table = table::Table<Outcome>;

/// The log under test.
pub struct SampleLog {
    /// The settings for opening it, which rotate the master key.
    mode: ModeOptions,
    fs: SimFs,
    files: Vec<Name>,
    /// The state after each batch. The last one is the expected state.
    history: History,
    /// Older copies of its files.
    copies: Vec<Vec<Bytes>>,
    /// The current contents of its files.
    contents: Vec<Vec<u8>>,
}

/// Writes the sample log, one batch at a time.
struct SampleWriter {
    mode: Mode,
    fs: SimFs,
    log: Log,
    history: History,
    images: Vec<SimFs>,
}

impl SampleWriter {
    fn new(seed: u64, mode: &ModeOptions) -> hardlog::Result<Self> {
        let fs = SimFs::new(seed);
        let log = Log::create_on(Arc::new(fs.clone()), mode.apply(options()))?;
        let history = History::of_log(View::new(1));
        Ok(Self { mode: mode.mode, fs, log, history, images: Vec::new() })
    }

    fn write(&mut self, ops: &[Op]) -> hardlog::Result<()> {
        self.log.write(&batch_of(ops))?;
        self.log.sync()?;
        self.history.push(self.history.after(&[(None, ops.to_vec())]));
        self.images.push(self.fs.kill_image());
        Ok(())
    }

    /// The payloads do not depend on the seed, because a peer must have the same ones.
    fn entry(&self, index: u64, term: u64, len: usize) -> Entry {
        let payload = self.mode.spanning(&Payloads::colliding(0), term << 32 | index, len);
        Entry::new(index, term, payload)
    }

    fn append(&mut self, first: u64, term: u64, lens: &[usize]) -> hardlog::Result<()> {
        let entries = (first..).zip(lens).map(|(index, len)| self.entry(index, term, *len));
        self.write(&[Op::Entries(entries.collect())])
    }

    fn snapshot(&self, id: EntryId) -> hardlog::Result<SnapshotMark> {
        let mut writer = self.log.snapshots().begin(id, b"about it")?;
        // `commit` reports any write error.
        let _ = writer.write_all(&[7; 900]);
        writer.commit()
    }
}

impl SampleLog {
    /// A log with all kinds of records.
    ///
    /// # Errors
    /// If it cannot be written.
    pub fn new() -> hardlog::Result<Self> {
        Self::seeded(9)
    }

    /// The same entries with a different log id and salts, as on a peer.
    ///
    /// # Errors
    /// If the log cannot be written.
    pub fn seeded(seed: u64) -> hardlog::Result<Self> {
        Self::in_mode(seed, Mode::Plain)
    }

    /// Like [`Self::seeded`], in any mode. Each seed has its own master key. The entries are the
    /// same in all modes except plain.
    ///
    /// # Errors
    /// If the log cannot be written.
    pub fn in_mode(seed: u64, mode: Mode) -> hardlog::Result<Self> {
        Self::written(seed, mode, false)
    }

    /// The same log with a newer snapshot that has not been marked yet.
    ///
    /// # Errors
    /// If the log cannot be written.
    pub fn with_another_snapshot() -> hardlog::Result<Self> {
        Self::written(9, Mode::Plain, true)
    }

    fn written(seed: u64, mode: Mode, another: bool) -> hardlog::Result<Self> {
        let mut mode = ModeOptions::new(mode, seed << 8);
        let mut s = SampleWriter::new(seed, &mode)?;
        mode.rotate();
        let hard = |term, vote, commit| Op::Hard(HardState { term, vote, commit });
        s.append(1, 1, &[10, 20])?;
        s.write(&[Op::Reset(10, Some(EntryId::new(9, 1)))])?;
        s.append(10, 1, &[30, 0, 700])?;
        s.write(&[hard(2, Some(1), 10)])?;
        s.write(&[Op::Meta(Class::Ordered, Bytes::from_static(b"slot"))])?;
        s.write(&[Op::Meta(Class::Promise, Bytes::from_static(b"vow"))])?;
        s.append(13, 2, &[5])?;
        s.log.rotate_now()?;
        s.append(14, 2, &[100, 40])?;
        s.append(16, 2, &[8])?;
        let mark = s.snapshot(EntryId::new(10, 1))?;
        s.write(&[Op::Mark(mark), Op::Trim(11)])?;
        let other = s.entry(16, 3, 300);
        s.write(&[hard(3, None, 12), Op::Truncate(16), Op::Entries(vec![other])])?;
        s.write(&[Op::Acknowledge])?;
        s.log.marker_now()?;
        s.append(17, 3, &[60])?;
        s.log.rotate_now()?;
        s.append(18, 3, &[33, 0, 44])?;
        s.log.marker_now()?;
        s.write(&[hard(4, Some(2), 15)])?;
        s.append(21, 4, &[20])?;
        s.append(22, 4, &[900])?;
        if another {
            s.snapshot(EntryId::new(15, 2))?;
        }
        let fs = s.fs.kill_image();
        fs.settle();
        drop(s.log);
        let mut files = Vec::new();
        for dir in [Dir::Root, Dir::Snapshots] {
            files.extend(fs.names(dir).into_iter().filter(|n| n != "LOCK").map(|n| (dir, n)));
        }
        let copies = files.iter().map(|(dir, name)| {
            let mut copies: Vec<Bytes> = Vec::new();
            for image in &s.images {
                let copy = image.read_file(*dir, name).map(Bytes::from);
                copies.extend(copy.filter(|copy| copies.last() != Some(copy)));
            }
            copies
        });
        let copies = copies.collect();
        let read = |(dir, name): &Name| fs.read_file(*dir, name).unwrap_or_default();
        let contents = files.iter().map(read).collect();
        Ok(Self { mode, copies, contents, fs, files, history: s.history })
    }

    /// The options that open it. If it is encrypted, they also rotate the master key.
    #[must_use]
    pub fn options(&self) -> Options {
        self.mode.apply(options())
    }

    /// The names of its files.
    #[must_use]
    pub fn files(&self) -> &[Name] {
        &self.files
    }

    /// Whether the block of 512 bytes around `at` holds nothing but zeros.
    #[must_use]
    pub fn is_empty_block(&self, file: usize, at: u64) -> bool {
        let block = usize::try_from(at).unwrap_or(0) / BLOCK * BLOCK;
        let rest = &self.contents[file][block..];
        [0; BLOCK].starts_with(&rest[..rest.len().min(BLOCK)])
    }

    /// The offset of the payload of entry `index` in a file of a plain log.
    #[must_use]
    pub fn find_payload(&self, file: usize, index: u64) -> Option<u64> {
        let (_, payload) =
            self.undamaged_view().entries.iter().find(|(id, _)| id.index == index)?;
        crate::files::find_all(&self.contents[file], payload.as_ref()?).next().map(|at| at as u64)
    }

    fn bytes(&self, file: usize) -> Vec<u8> {
        let (dir, name) = &self.files[file];
        self.fs.read_file(*dir, name).unwrap_or_default()
    }

    /// The contents of the undamaged log.
    #[must_use]
    pub fn undamaged_view(&self) -> &View {
        &self.history.state()[&None]
    }

    /// The log without damage.
    #[must_use]
    pub fn fs(&self) -> SimFs {
        self.fs.kill_image()
    }

    /// The index of the active segment in [`Self::files`].
    #[must_use]
    pub fn last(&self) -> usize {
        let wal = |(_, name): &Name| name.ends_with(".wal");
        self.files.iter().rposition(wal).unwrap_or(0)
    }

    /// Lists all ways to damage the log. Unless `every` is set, only one bit per byte is flipped in
    /// blocks that are all zeros.
    #[must_use]
    pub fn damages(&self, every: bool) -> Vec<Damage> {
        let mut damages = Vec::new();
        for file in 0..self.files.len() {
            let bytes = self.bytes(file);
            let len = bytes.len() as u64;
            for (block, content) in (0u64..).zip(bytes.chunks(BLOCK)) {
                let from = block * BLOCK as u64;
                let empty = !every && content.iter().all(|byte| *byte == 0);
                for at in from..from + content.len() as u64 {
                    let bits = (0u32..8).filter(|bit| !empty || at % 8 == u64::from(*bit));
                    damages.extend(bits.map(|bit| Damage::Bit(file, at, bit)));
                }
            }
            damages.extend((0..len).map(|at| Damage::Cut(file, at)));
            damages.extend((0..len / BLOCK as u64).map(|block| Damage::Zero(file, block)));
            damages.extend((1..len / BLOCK as u64).map(|block| Damage::Repeat(file, block - 1)));
            damages.push(Damage::Missing(file));
            damages.extend((0..file).map(|other| Damage::Swap(other, file)));
            damages.extend((0..self.copies[file].len()).map(|copy| Damage::Old(file, copy)));
            let segment = self.files[file].1.ends_with(".wal");
            damages.extend(segment.then_some(Damage::BothHeaders(file)));
        }
        damages
    }

    /// Returns a copy of the log with the damage applied.
    #[must_use]
    pub fn damaged(&self, damage: &Damage) -> SimFs {
        let fs = self.fs.kill_image();
        let of = |file: usize| (self.files[file].0, self.files[file].1.as_str());
        match *damage {
            Damage::Bit(file, at, bit) => fs.flip_bit(of(file).0, of(file).1, at, bit),
            Damage::Cut(file, len) => fs.truncate_file(of(file).0, of(file).1, len),
            Damage::Zero(file, block) => {
                let from = block * BLOCK as u64;
                fs.zero(of(file).0, of(file).1, from..from + BLOCK as u64);
            }
            Damage::Repeat(file, block) => {
                let mut bytes = self.bytes(file);
                let from = usize::try_from(block).unwrap_or(0) * BLOCK;
                bytes.copy_within(from..from + BLOCK, from + BLOCK);
                fs.write_file(of(file).0, of(file).1, &bytes);
            }
            Damage::BothHeaders(file) => fs.zero(of(file).0, of(file).1, 0..2 * PAGE),
            Damage::Missing(file) => fs.remove_file(of(file).0, of(file).1),
            Damage::Swap(a, b) => fs.swap_files(of(a), of(b)),
            Damage::Old(file, copy) => {
                fs.write_file(of(file).0, of(file).1, &self.copies[file][copy]);
            }
        }
        fs
    }

    /// Opens a damaged copy for each of `damages`, in parallel, and counts the outcomes.
    #[must_use]
    pub fn run_all(&self, damages: &[Damage], on_damage: OnDamage) -> Table {
        Table::of(damages, |damage| Ok((self.outcome(damage, on_damage)?, 0)))
    }

    /// Whether the damage can make the last segment identical to an earlier version of itself.
    pub(crate) fn is_rollback(&self, damage: &Damage) -> bool {
        matches!(*damage, Damage::Old(file, _) if file == self.last())
    }

    fn outcome(&self, damage: &Damage, on_damage: OnDamage) -> Check<Outcome> {
        let fs = self.damaged(damage);
        let before = fs.digest();
        match Log::open_on(Arc::new(fs.clone()), self.options().on_damage(on_damage)) {
            Ok((log, report)) => {
                self.opened(damage, log, &report).map_err(|why| format!("{why}; {report}"))
            }
            // A failed open may modify nothing but the LOCK file.
            Err(Error::Corrupt(_)) if fs.digest() == before => Ok(Outcome::Refused),
            Err(Error::Corrupt(e)) => Err(format!("a failed open modified files: {e}")),
            Err(e) => Err(format!("unexpected kind of error: {e}")),
        }
    }

    fn opened(&self, damage: &Damage, mut log: Log, report: &RecoveryReport) -> Check<Outcome> {
        let view = View::of(&log)?;
        let undamaged = self.undamaged_view();
        let sound = match log.snapshot_mark().map(|mark| log.snapshots().verify(mark.id)) {
            Some(Ok(_)) => true,
            Some(Err(Error::Corrupt(_))) => false,
            other => return Err(format!("snapshot: {other:?}")),
        };
        if view.matches(undamaged) && view.hard_state == undamaged.hard_state {
            return match (view.refused(), sound) {
                (0, true) => Ok(Outcome::Equal),
                (0, false) => Ok(Outcome::SnapshotRefused),
                _ => refill(&mut log, &view, undamaged).map(|()| Outcome::EntryRefused),
            };
        }
        self.history.check(0, &[(None, Some(view.clone()))].into())?;
        let low = (view.commit + 1).max(view.first);
        if report.verdict == Some(Verdict::Unproven) && report.maybe_lost.is_some_and(|l| l <= low)
        {
            ensure!(!matches!(damage, Damage::Bit(..)), "a flipped bit counts as a torn write");
            let hides_cut = matches!(damage, Damage::Cut(..)) && !report.vote_maybe_lost();
            ensure!(!hides_cut, "a truncation counts as a torn write");
            return Ok(Outcome::Unproven);
        }
        ensure!(self.is_rollback(damage), "data is silently lost: {}", view.brief());
        Ok(Outcome::RolledBack)
    }
}

/// Refills the entries that the log reports as faulty, and checks that it is then complete.
fn refill(log: &mut Log, view: &View, undamaged: &View) -> Check {
    let faulty =
        view.entries.iter().zip(&undamaged.entries).filter(|((_, bytes), _)| bytes.is_none());
    for ((id, _), (_, bytes)) in faulty {
        match log.at(id.index) {
            Err(Error::Faulty { .. }) => {
                let payload = bytes.clone().unwrap_or_default();
                let refilled = log.refill(&Entry { id: *id, payload });
                refilled.map_err(|e| format!("refill of {}: {e}", id.index))?;
            }
            Err(Error::Corrupt(_)) => return Ok(()),
            other => return Err(format!("at({}) is {other:?}", id.index)),
        }
    }
    let refilled = View::of(log)?;
    if refilled == *undamaged {
        Ok(())
    } else {
        Err(format!("after the refill the log holds {}", refilled.brief()))
    }
}
