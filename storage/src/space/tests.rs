//! Enumerates full disks at a small scale, and follows the planner from each of them.
//!
//! The model does what the executor, a rotation and an open do to the files, in whole bytes but
//! without contents. Each step of the planner may be followed by a restart.

mod budget;
mod clients;

use std::collections::HashSet;

use super::{
    Layout, SegmentUsage, SpaceClass, Usage,
    formula::StoreSize,
    plan::{Action, Free, FullDisk, Goal},
    reserve::Pass,
};
use crate::{Options, batch::PAGE};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// A rule that the checks must notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Broken {
    /// An open seals a segment with rewritten entries, as it does any other.
    OpenSeals,
    /// A pass stops before the active segment.
    SparesActiveSegment,
    /// A pass rewrites its own output, and expects it to need no new State.
    RewritesOwnOutput,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct File {
    /// The headers and State, and all batches.
    overhead: u64,
    batches: u64,
    live: u64,
    /// The space that it takes.
    len: u64,
    /// Whether it is newer than the application's last write.
    is_own: bool,
}

impl File {
    const fn end(self) -> u64 {
        self.overhead + self.batches
    }
}

/// The files of a store on a full disk. All other space is in the pool, or free if that is complete.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Disk {
    files: Vec<File>,
    /// Whether the active segment takes the place of a standby file.
    uses_standby: bool,
    /// Whether the active segment has no new entries, so that an open can replace it.
    is_replaceable: bool,
    /// The bytes that are left to rewrite in the planner's last choice, or 0.
    left: u64,
}

struct Model {
    layout: Layout,
    volume: u64,
    broken: Option<Broken>,
}

impl Disk {
    fn active(&mut self) -> &mut File {
        self.files.last_mut().unwrap()
    }

    fn live(&self) -> u64 {
        self.files.iter().map(|file| file.live).sum()
    }

    fn used(&self, layout: Layout) -> u64 {
        let standby = (2 - u64::from(self.uses_standby)) * layout.standby_len;
        standby + self.files.iter().map(|file| file.len).sum::<u64>()
    }

    /// The pool that the engine keeps if at most `live` bytes are live.
    fn pool_len(&self, layout: Layout, live: u64) -> u64 {
        let mut pass = Pass::new(layout);
        let lead = layout.pool_step();
        let (active, sealed) = self.files.split_last().unwrap();
        sealed.iter().for_each(|file| pass.add(file.batches, file.len));
        pass.add(active.batches + lead, active.len + lead);
        pass.limit(live.saturating_add(lead));
        pass.pool_len()
    }
}

impl Model {
    /// The pool and the free space.
    fn room(&self, disk: &Disk) -> u64 {
        self.volume.checked_sub(disk.used(self.layout)).expect("the files fit the volume")
    }

    fn free(&self, disk: &Disk) -> Free {
        let layout = self.layout;
        let active = disk.files.last().unwrap();
        let ballast =
            u64::from(disk.uses_standby) * layout.standby_len + disk.pool_len(layout, disk.live());
        let least = layout.resume_len().saturating_sub(active.len - active.end());
        match self.room(disk).checked_sub(ballast) {
            Some(free) if free >= 2 * layout.segment_len => Free::Ample,
            Some(free) if free >= least => Free::Enough,
            _ => Free::TooLittle,
        }
    }

    fn is_copied(&self, disk: &Disk) -> bool {
        disk.uses_standby || disk.files.last().unwrap().batches <= self.layout.copied_len_max()
    }

    fn usage(&self, disk: &Disk) -> Usage {
        let segment = |(id, file): (u64, &File)| {
            let len = if id == disk.files.len() as u64 { file.end() } else { file.len };
            SegmentUsage { id, len, end: file.end(), live: file.live }
        };
        let active = disk.files.last().unwrap();
        let mut usage = Usage {
            layout: self.layout,
            segments: (1..).zip(&disk.files).map(segment).collect(),
            last_written: disk.files.iter().filter(|file| !file.is_own).count() as u64,
            // A full disk must ignore it.
            budget: u64::MAX,
            unused: active.len - active.end(),
            can_seal: !self.is_copied(disk),
            has_new_garbage: true,
            has_failed_read: false,
            uncertain: None,
        };
        match self.broken {
            Some(Broken::SparesActiveSegment) => usage.can_seal = false,
            Some(Broken::RewritesOwnOutput) => {
                usage.last_written = u64::MAX;
                usage.layout.state_len = 0;
            }
            Some(Broken::OpenSeals) | None => {}
        }
        usage
    }

    /// The disk after the executor's next step, or `None` if the pass has ended.
    fn step(&self, disk: &Disk) -> Option<Disk> {
        if disk.left > 0 {
            // If the pool is used up, the executor asks the planner once more.
            return self.rewrite(disk).or_else(|| self.step(&Disk { left: 0, ..disk.clone() }));
        }
        let usage = self.usage(disk);
        let missing = u64::from(disk.uses_standby) * self.layout.standby_len;
        let spare = (self.room(disk) + usage.unused).saturating_sub(missing);
        match usage.plan(Goal::Resume(FullDisk { free: self.free(disk), spare, is_held: false })) {
            Action::Rewrite(source) => self.rewrite(&Disk { left: source.live, ..disk.clone() }),
            Action::Seal | Action::Release => Some(self.rotate(disk.clone())),
            Action::Done | Action::Held | Action::TooLittleGarbage | Action::NoRoomForCopy => None,
            Action::Postpone(_) => unreachable!("a full disk does not wait"),
            Action::Measure(_) => unreachable!("the model's sizes are exact"),
        }
    }

    /// Moves a part of the oldest live segment. Returns `None` if there is no space.
    fn rewrite(&self, disk: &Disk) -> Option<Disk> {
        let mut disk = Disk { uses_standby: false, ..disk.clone() };
        let len = disk.left.min(self.layout.segment_len / 4);
        if disk.active().end() + len > self.layout.long_segment_len() {
            disk = Disk { left: disk.left, uses_standby: false, ..self.rotate(disk) };
        }
        disk.files.iter_mut().find(|file| file.live > 0).unwrap().live -= len;
        disk.left -= len;
        let active = disk.active();
        active.live += len;
        active.batches += len;
        active.len = active.len.max(active.end().next_multiple_of(PAGE));
        (disk.used(self.layout) <= self.volume).then_some(disk)
    }

    /// Continues in a standby file, and deletes the segments that its State releases.
    fn rotate(&self, mut disk: Disk) -> Disk {
        let overhead = self.layout.overhead();
        let len = self.layout.standby_len;
        let replaces = self.is_copied(&disk);
        let old = disk.active();
        if replaces {
            *old = File { overhead, len, ..*old };
        } else {
            old.len = (old.end() + PAGE).next_multiple_of(PAGE).min(old.len);
            disk.files.push(File { overhead, batches: 0, live: 0, len, is_own: true });
        }
        self.settle(Disk { uses_standby: true, ..disk }, if replaces { 1 } else { 2 })
    }

    /// Deletes the dead segments but the newest `kept`, and recreates the standby file if it fits.
    fn settle(&self, mut disk: Disk, kept: usize) -> Disk {
        let older = &disk.files[..disk.files.len() - kept];
        let dead_count = older.iter().take_while(|file| file.live == 0).count();
        disk.files.drain(..dead_count);
        disk.uses_standby &= self.room(&disk) < self.layout.standby_len;
        Disk { is_replaceable: true, left: 0, ..disk }
    }

    fn restart(&self, disk: &Disk) -> Disk {
        let layout = self.layout;
        let mut disk = disk.clone();
        disk.files.iter_mut().for_each(|file| file.is_own = false);
        let old = *disk.active();
        let fits = |len: &u64| len - layout.standby_len <= self.room(&disk);
        let len = layout.replacement_lens(old.batches).into_iter().find(fits);
        let may_replace = disk.is_replaceable && self.broken != Some(Broken::OpenSeals);
        let Some(len) = len.filter(|_| may_replace && !self.is_copied(&disk)) else {
            return self.rotate(disk);
        };
        *disk.active() = File { overhead: layout.overhead(), len, ..old };
        self.settle(disk, 1)
    }

    /// Checks that the pass ends in a writable log, after any sequence of steps and restarts.
    fn check(&self, start: Disk) -> Result<usize, String> {
        let mut seen = HashSet::from([start.clone()]);
        let mut pending = vec![start];
        while let Some(disk) = pending.pop() {
            let next = self.step(&disk);
            if next.is_none() && self.free(&disk) == Free::TooLittle {
                return Err(format!("stays full on {} bytes: {disk:?}", self.volume));
            }
            // Once entries fit, the promise is kept.
            if self.free(&disk) == Free::TooLittle {
                let all = next.into_iter().chain([self.restart(&disk)]);
                pending.extend(all.filter(|disk| seen.insert(disk.clone())));
                if seen.len() > 100_000 {
                    return Err(format!("never settles: {disk:?}"));
                }
            }
        }
        // No path may be a cycle, whether the process stays up or is restarted after every step.
        for (start, restarts) in seen.iter().flat_map(|disk| [(disk, false), (disk, true)]) {
            let step = |disk: &Disk| {
                let next = self.step(disk)?;
                Some(if restarts { self.restart(&next) } else { next })
            };
            let mut path = std::iter::successors(Some(start.clone()), step);
            if let Some(disk) = path.nth(500) {
                return Err(format!("never rests, with restarts {restarts}: {disk:?}"));
            }
        }
        Ok(seen.len())
    }
}

/// State is tiny, a fiftieth of a segment, and so large that it lengthens the segments.
fn layouts() -> [Layout; 3] {
    let layout = |size, group_count| {
        Options::new()
            .segment_size(size)
            .layout_for(StoreSize { group_count, ..Default::default() })
    };
    [layout(8 * MIB, 1), layout(64 * MIB, 5000), layout(64 * MIB, 100_000)]
}

/// Segments that are full or were sealed early, with all, some or none of their entries live, and
/// with the current State or that of a store with fewer groups.
fn sealed_files(layout: Layout) -> Vec<File> {
    let full = layout.segment_len - layout.reserve();
    let file = |overhead: u64, batches: u64, live, len: Option<u64>| {
        let len = len.unwrap_or((overhead + batches + PAGE).next_multiple_of(PAGE));
        File { overhead, batches, live, len, is_own: false }
    };
    let overhead = layout.overhead();
    let batches = full - overhead;
    let regular = [0, 100, batches / 2, batches / 8 * 7, batches];
    let regular = regular.map(|live| file(overhead, batches, live, Some(layout.segment_len)));
    let others = [
        file(overhead, 100 * KIB, 100 * KIB, None),
        file(overhead, batches / 3, batches / 4, None),
        file(16 * KIB, full - 16 * KIB, full - 16 * KIB, Some(layout.segment_len)),
    ];
    regular.into_iter().chain(others).collect()
}

/// The ends of the chain: a regular segment that is filled or mostly unused, and then perhaps a
/// standby file that votes and trims have filled.
fn endings(layout: Layout) -> Vec<(Vec<File>, bool)> {
    let overhead = layout.overhead();
    let full = layout.segment_len - layout.reserve() - overhead;
    let file = |batches, live, len| File { overhead, batches, live, len, is_own: false };
    let votes = file(layout.standby_capacity(), 0, layout.standby_len);
    let mut endings = Vec::new();
    for (batches, live) in [(full, 100), (full, full / 2), (full, full), (full / 8, full / 16)] {
        endings.push((vec![file(batches, live, layout.segment_len)], false));
        let shortened = (overhead + batches + PAGE).next_multiple_of(PAGE);
        endings.push((vec![file(batches, live, shortened), votes], true));
    }
    endings
}

/// Every full disk with up to `count` more sealed segments. Each may also be repeated six times.
fn full_disks(layout: Layout, count: usize) -> Vec<Disk> {
    let runs: Vec<Vec<File>> =
        sealed_files(layout).into_iter().flat_map(|file| [vec![file], vec![file; 6]]).collect();
    let mut chains = vec![Vec::new()];
    let mut longest = chains.clone();
    for _ in 0..count {
        let extend =
            |chain: &Vec<File>| runs.iter().map(|run| [&chain[..], run].concat()).collect();
        longest = longest.iter().flat_map::<Vec<_>, _>(extend).collect();
        chains.extend(longest.clone());
    }
    let mut disks = Vec::new();
    for (chain, (ending, uses_standby)) in
        chains.iter().flat_map(|chain| endings(layout).into_iter().map(move |end| (chain, end)))
    {
        let files = [&chain[..], &ending].concat();
        disks.push(Disk { files, uses_standby, is_replaceable: uses_standby, left: 0 });
    }
    disks
}

/// Checks each full disk on the smallest volume that holds its files, its pool and what the formula
/// asks for. Returns the numbers of disks and of states.
fn enumerate(count: usize, broken: Option<Broken>) -> Result<(usize, usize), String> {
    let mut counts = (0, 0);
    for layout in layouts().into_iter().rev() {
        for disk in full_disks(layout, count) {
            let held = disk.used(layout) + disk.pool_len(layout, disk.live());
            let volume = held.max(layout.space_needed(disk.live()));
            let model = Model { layout, volume, broken };
            let states = model.check(disk.clone());
            counts.1 += states.map_err(|why| format!("{why}\nfrom {disk:?}\nin {layout:?}"))?;
            counts.0 += 1;
        }
    }
    Ok(counts)
}

#[test]
fn every_full_disk_that_satisfies_the_formula_becomes_writable_and_comes_to_rest() {
    let counts = enumerate(hardlog_effort::budget(1, 2), None);
    let (disk_count, state_count) = counts.unwrap_or_else(|why| panic!("{why}"));
    println!("{disk_count} disks, {state_count} states");
    assert!(state_count > 2 * disk_count, "most disks were writable from the start");
}

#[test]
fn an_open_that_seals_the_rewrites_is_noticed() {
    assert!(enumerate(2, Some(Broken::OpenSeals)).unwrap_err().starts_with("stays full"));
}

#[test]
fn a_pass_that_spares_the_active_segment_is_noticed() {
    assert!(enumerate(2, Some(Broken::SparesActiveSegment)).unwrap_err().starts_with("stays full"));
}

#[test]
fn a_pass_that_rewrites_its_own_output_is_noticed() {
    assert!(enumerate(1, Some(Broken::RewritesOwnOutput)).unwrap_err().starts_with("never"));
}

/// With room on the disk, a rewrite moves a whole segment and a rotation seals the active one.
#[test]
fn every_store_with_room_comes_to_rest_when_writes_stop() {
    let tidy = |can_wait| Goal::Tidy { can_wait, postponed: None };
    for layout in layouts() {
        let model = Model { layout, volume: u64::MAX, broken: None };
        for disk in full_disks(layout, 2) {
            for goal in [tidy(false), tidy(true), Goal::CatchUp, Goal::Shrink { has_room: true }] {
                let usage = Usage { can_seal: true, budget: 0, ..model.usage(&disk) };
                let step_count = std::iter::successors(Some(usage), |it| apply(it, goal)).take(99);
                assert!(step_count.count() < 4 * disk.files.len() + 4, "{goal:?} of {disk:?}");
            }
        }
    }
}

fn apply(usage: &Usage, goal: Goal) -> Option<Usage> {
    let mut after = usage.clone();
    let overhead = usage.layout.overhead();
    let (moved, rotates) = match usage.plan(goal) {
        Action::Rewrite(source) => {
            after.segments.iter_mut().find(|it| it.id == source.id).unwrap().live = 0;
            (source.live, usage.active().end + source.live > usage.layout.segment_len)
        }
        Action::Seal | Action::Release => (0, true),
        Action::Measure(_)
        | Action::Postpone(_)
        | Action::Done
        | Action::Held
        | Action::TooLittleGarbage
        | Action::NoRoomForCopy => return None,
    };
    if rotates {
        after.segments.drain(..usage.split().0.len());
        let id = usage.active().id + 1;
        after.segments.push(SegmentUsage { id, len: overhead, end: overhead, live: 0 });
    }
    let active = after.segments.last_mut().unwrap();
    *active = SegmentUsage {
        len: active.len + moved,
        end: active.end + moved,
        live: active.live + moved,
        ..*active
    };
    after.has_new_garbage = moved > 0;
    Some(after)
}

#[test]
fn a_standby_file_holds_four_votes_and_a_trim_of_every_group() {
    const BATCH_LEN: u64 = 88;
    for size in [32 * KIB, MIB, 64 * MIB] {
        for group_count in (0..21).map(|power| 1 << power).chain([0, 10_000, 100_000]) {
            let store = StoreSize { group_count, ..Default::default() };
            let layout = Options::new().segment_size(size).layout_for(store);
            let layout = Layout { standby_len: layout.standby_len_min(), ..layout };
            let votes = layout.standby_share(SpaceClass::Vote);
            let all = layout.standby_share(SpaceClass::Reclaim);
            assert!(votes >= layout.copied_len_max() + 4 * BATCH_LEN * (group_count + 1));
            assert!(all - votes >= BATCH_LEN * (group_count + 1), "{layout:?}");
        }
    }
}

#[test]
fn the_formula_accepts_any_size() {
    for value in [0, 1, u64::MAX] {
        let size = StoreSize { live_bytes: value, group_count: value, slot_bytes: value };
        for size in [size, StoreSize { group_count: 1, ..size }] {
            for segment_size in [0, 32 * KIB, 64 * MIB, u64::MAX] {
                let needed = Options::new().segment_size(segment_size).space_needed(size);
                assert!(needed > value.min(1 << 56));
            }
        }
    }
}
