//! Torn writes in a steady log of equally long records that contain their own CRC-32.
//!
//! Every segment of such a log has the same layout. In a recycled file, a sector that a torn write
//! has missed then holds old records with the position, length and CRC of the new ones. In a new file
//! it holds zeros, which have the CRC of any record that ends in an unconditioned one. The other
//! searches vary the lengths of their batches, and so rarely meet this.

use std::{ops::Range, sync::Arc};

use hardlog::{
    Batch, Class, Entry, GroupBatch, Groups, Log, Options,
    fs::{Dir, sim::SimFs},
    internal::layout::segment_name,
};
use hardlog_effort::{budget, payloads::Payloads};
use hardlog_tests::{
    evidence,
    files::find_all,
    mode::{Mode, ModeOptions},
};

const SECTOR: usize = 512;
const SLOT: u64 = 1;
/// Batches start at multiples of 8, so a record starts at one of any five sector boundaries.
const RECORD_LEN: usize = 40;
const RECORD_COUNT: u64 = 72;
/// Indexes from here on take the same space in a packed batch.
const FIRST_INDEX: u64 = 1 << 20;
/// A recycled file has had the same layout before by this segment.
const SEGMENT_MAX: u64 = 30;

/// Where each batch has its records.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Shape {
    /// In the entries of a single log.
    Entries,
    /// In one entry of each group.
    GroupEntries,
    /// In one slot of each group. Recovery also looks for promises after a torn batch.
    Slots(Class),
}

const SHAPES: [Shape; 4] = [
    Shape::Entries,
    Shape::GroupEntries,
    Shape::Slots(Class::Ordered),
    Shape::Slots(Class::Promise),
];

/// What a write replaces.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Background {
    Zeros,
    OldRecords,
}

#[derive(Clone, Debug)]
struct Load {
    shape: Shape,
    background: Background,
    mode: Mode,
    payloads: Payloads,
}

/// A write that is not synced, and the active segment before and after it.
struct PendingWrite {
    round: u64,
    disk: SimFs,
    name: String,
    old: Vec<u8>,
    new: Vec<u8>,
}

impl Load {
    /// Files are recycled by default.
    fn options(&self) -> Options {
        let segment_size = if self.shape == Shape::Entries { 64 << 10 } else { 192 << 10 };
        let options = Options::new().segment_size(segment_size).background(false);
        let options = ModeOptions::new(self.mode, 0).apply(options.first_index(FIRST_INDEX));
        if self.background == Background::Zeros { options.reuse_files(0) } else { options }
    }

    fn record(&self, round: u64, nth: u64) -> Vec<u8> {
        self.payloads.incompressible(round * RECORD_COUNT + nth, RECORD_LEN)
    }

    fn write(&self, groups: &Groups, single: &mut Log, round: u64) {
        let records = (0..RECORD_COUNT).map(|nth| (nth, self.record(round, nth)));
        let mut all = GroupBatch::new();
        match self.shape {
            Shape::Entries => {
                let first = single.next_log_index();
                let entries = records.map(|(nth, record)| Entry::new(first + nth, 1, record));
                single.write(Batch::new().trim_prefix(first).append(entries)).unwrap();
                return;
            }
            Shape::GroupEntries => records.for_each(|(key, record)| {
                let index = FIRST_INDEX + round;
                all.group(key).reset(index, None).append([Entry::new(index, 1, record)]);
            }),
            Shape::Slots(class) => records.for_each(|(key, record)| {
                all.group(key).save_meta(SLOT, class, record);
            }),
        }
        groups.writer().write(&all).unwrap();
    }

    /// Returns the newest records that `groups` has.
    fn read(&self, groups: &Groups) -> Vec<Vec<u8>> {
        let logs = (0..RECORD_COUNT).map(|key| groups.get(key).unwrap());
        let last_entry = |log: Log| log.at(log.last_log_index().unwrap()).unwrap().payload.to_vec();
        match self.shape {
            Shape::Entries => {
                let log = groups.default_log().unwrap();
                let indexes = log.next_log_index() - RECORD_COUNT..log.next_log_index();
                indexes.map(|index| log.at(index).unwrap().payload.to_vec()).collect()
            }
            Shape::GroupEntries => logs.map(last_entry).collect(),
            Shape::Slots(_) => logs.map(|log| log.meta(SLOT).unwrap().to_vec()).collect(),
        }
    }

    /// Whether the write of `round`, which has changed `old` to `new`, has the wanted background.
    fn has_background(&self, round: u64, old: &[u8], new: &[u8]) -> bool {
        let is_recycled = evidence::is_recycled(new);
        if self.background == Background::Zeros {
            return !is_recycled;
        }
        let has_replaced_its_like = |nth: u64| {
            let mut offsets = find_all(new, &self.record(round, nth)).collect::<Vec<_>>();
            let is_old =
                |at: usize| (0..round).any(|it| old[at..].starts_with(&self.record(it, nth)));
            offsets.pop().is_some_and(is_old)
        };
        // Records cannot be located if they are encrypted, or in a packed batch's compressed sections.
        let is_hidden = self.mode.is_encrypted()
            || self.mode == Mode::Compressed && matches!(self.shape, Shape::Slots(_));
        // The previous write has zeroed the rest of its page, which may be where this one starts.
        is_recycled && (is_hidden || [0, RECORD_COUNT - 1].into_iter().all(has_replaced_its_like))
    }

    /// Runs the load until it has the wanted background, and returns its next `count` writes.
    fn pending_writes(&self, count: usize) -> Vec<PendingWrite> {
        let fs = SimFs::new(1);
        let groups = Groups::create_on(Arc::new(fs.clone()), self.options()).unwrap();
        if self.shape != Shape::Entries {
            drop(groups.add_all(0..RECORD_COUNT).unwrap());
        }
        let mut single = groups.default_log().unwrap();
        let mut writes = Vec::new();
        for round in 0.. {
            let segment = single.incarnation();
            assert!(segment <= SEGMENT_MAX, "no write of {self:?} has the wanted background");
            let name = segment_name(segment);
            let mut old = fs.read_file(Dir::Root, &name).unwrap();
            self.write(&groups, &mut single, round);
            if round > 0 && single.incarnation() == segment {
                let new = fs.read_file(Dir::Root, &name).unwrap();
                old.resize(new.len(), 0);
                if self.has_background(round, &old, &new) {
                    writes.push(PendingWrite { round, disk: fs.kill_image(), name, old, new });
                }
            }
            if writes.len() == count {
                break;
            }
            single.sync().unwrap();
        }
        writes
    }

    /// Tears a few writes at every sector, and returns the number of crash states in which a record
    /// is neither the synced nor the written one. `edit` changes the segment before the open.
    fn count_wrong_states(&self, edit: fn(&mut [u8])) -> usize {
        let mut wrong_count = 0;
        for write in self.pending_writes(budget(1, 3)) {
            let [synced, written] = [write.round - 1, write.round].map(|round| {
                (0..RECORD_COUNT).map(|nth| self.record(round, nth)).collect::<Vec<_>>()
            });
            for lost in write.lost_ranges() {
                let mut torn = write.new.clone();
                torn[lost.clone()].copy_from_slice(&write.old[lost.clone()]);
                edit(&mut torn);
                let disk = write.disk.kill_image();
                disk.write_file(Dir::Root, &write.name, &torn);
                let (groups, _) = Groups::open_on(Arc::new(disk), self.options()).unwrap();
                let found = self.read(&groups);
                assert!(!lost.is_empty() || found == written, "{self:?} drops a complete write");
                wrong_count += usize::from(found != synced && found != written);
            }
        }
        wrong_count
    }
}

impl PendingWrite {
    /// Returns the ranges that may keep their old contents: none, and for each sector that the
    /// write changes, that sector, those from it on, and those before it.
    fn lost_ranges(&self) -> Vec<Range<usize>> {
        let sectors = (0..self.new.len()).step_by(SECTOR).map(|at| at..at + SECTOR);
        let changed = sectors.filter(|it| self.old[it.clone()] != self.new[it.clone()]);
        let around = |it: Range<usize>| [it.start..self.new.len(), 0..it.start, it];
        changed.flat_map(around).chain(std::iter::once(0..0)).collect()
    }
}

/// Each framing of the payload generator, in each shape.
fn loads(background: Background, mode: Mode) -> impl Iterator<Item = Load> {
    SHAPES.into_iter().flat_map(move |shape| {
        Payloads::each_framing(1).map(move |payloads| Load { shape, background, mode, payloads })
    })
}

fn assert_no_wrong_record(background: Background) {
    for mode in [Mode::Plain, Mode::Compressed, Mode::Encrypted] {
        // A quick run meets each of the eight framings in plain mode.
        let stride = if mode == Mode::Plain { 3 } else { 17 };
        for load in loads(background, mode).step_by(budget(stride, 1)) {
            assert_eq!(load.count_wrong_states(|_| {}), 0, "{load:?}");
        }
    }
}

#[test]
fn a_torn_write_never_brings_back_an_old_record() {
    assert_no_wrong_record(Background::OldRecords);
}

#[test]
fn a_torn_write_never_turns_a_record_into_zeros() {
    assert_no_wrong_record(Background::Zeros);
}

/// The negative control.
#[test]
fn the_search_finds_both_faults_in_each_shape_without_the_digests() {
    for background in [Background::Zeros, Background::OldRecords] {
        for shape in SHAPES {
            let payloads = Payloads::unconditioned(1);
            let load = Load { shape, background, mode: Mode::Plain, payloads };
            assert!(load.count_wrong_states(evidence::remove_digests) > 0, "{load:?}");
        }
    }
}
