//! Enumerates the states that a power failure may leave on a simulated disk.
//!
//! Tests use it through [`super::SimFs::crash_images`].
//!
//! A state results from two independent choices. First, the unsynced directory changes survive in
//! any combination ([`Model::Strict`]) or as a prefix ([`Model::Journal`]). Second, in each file
//! that is then linked, the length and every sector written since the last successful sync have
//! either their durable value or any later one. Choices with identical results count once.
//!
//! If the number of states is within the limit, each is yielded once. Otherwise the extremes come
//! first: all four combinations of old or new directory entries with old or new contents. Next is a
//! random subset of the states in which exactly one sector, length or directory change is lost, or
//! exactly one survives. Random combinations fill the rest.
//!
//! In both cases, further states follow for each sector of a page whose writeback failed: one with
//! garbage in that sector and old contents elsewhere, and one with the sector unreadable and new
//! contents elsewhere.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
};

use super::{
    Rng, SimFs,
    inode::Inode,
    state::{DirChange, Ino, Names, State},
    variants::{Choice, Variants, combinations},
};
use crate::fs::{Dir, SECTOR};

/// Which combinations of unsynced directory changes can survive a power failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Model {
    /// Any combination, as POSIX allows. A rename within a directory is atomic. A rename between
    /// directories is an addition and a removal, which may survive independently.
    Strict,
    /// A prefix in call order, and syncing any directory persists all earlier changes. This is how
    /// ext4 and XFS behave in practice. It hides missing directory syncs.
    Journal,
}

/// One state after a power cut.
#[derive(Debug)]
pub struct Image {
    /// The disk after a restart: unlocked, with no unsynced changes and no scheduled faults.
    pub fs: SimFs,
    /// The sector corrupted by a failed writeback, if this state has one.
    pub harmed: Option<CorruptSector>,
}

/// A sector corrupted by a failed writeback. If a whole block is corrupt, its first sector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CorruptSector {
    /// Directory of the file.
    pub dir: Dir,
    /// Name of the file.
    pub name: String,
    /// Number of the 512-byte sector.
    pub sector: u64,
    /// True if the sector is unreadable, false if it contains garbage.
    pub unreadable: bool,
}

/// Limit on the number of random combinations of directory changes.
const RANDOM_NAMESPACES_MAX: usize = 1 << 12;
/// Each boundary case holds a choice for every unsynced sector. If a file has more sectors than
/// this, the cases are therefore sampled before they are built.
const BOUNDARY_SECTORS_MAX: usize = 1 << 10;
/// The fill byte for a corrupt but readable sector.
const GARBAGE: u8 = 0xEE;

/// A lazy iterator over crash states, created by [`SimFs::crash_images`].
#[derive(Debug)]
pub struct CrashImages {
    /// The disk without its files, from which each state is built.
    empty_disk: Arc<State>,
    namespaces: Vec<Namespace>,
    crashes: std::vec::IntoIter<CrashState>,
}

impl CrashImages {
    pub(super) fn new(state: &State, model: Model, limit: usize, rng: &mut Rng) -> Self {
        let namespaces = namespaces(state, model, limit, rng);
        let count = |sum: u64, namespace: &Namespace| sum.checked_add(namespace.count()?);
        let total = namespaces.iter().try_fold(0, count).filter(|total| *total <= limit as u64);
        let mut crashes = match total {
            Some(_) => all(&namespaces),
            None => sample(&namespaces, limit, rng),
        };
        crashes.extend(corrupted_states(&namespaces, state, limit, rng));
        Self {
            empty_disk: Arc::new(state.without_files()),
            namespaces,
            crashes: crashes.into_iter(),
        }
    }
}

impl Iterator for CrashImages {
    type Item = Image;

    fn next(&mut self) -> Option<Image> {
        let crash = self.crashes.next()?;
        let namespace = &self.namespaces[crash.namespace];
        let mut state = (*self.empty_disk).clone();
        for (ino, file) in &namespace.files {
            let mut inode = Inode::with_durable(file.content(&crash.kept.choice(*ino, file)));
            inode.unreadable.clone_from(&file.unreadable);
            state.inodes.insert(*ino, Arc::new(inode));
        }
        state.set_names(&namespace.names);
        let corrupted = crash.corruption.map(|corruption| corruption.apply(&mut state));
        Some(Image { fs: SimFs::with(state), harmed: corrupted })
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.crashes.size_hint()
    }
}

impl ExactSizeIterator for CrashImages {}

/// A *namespace*: one possible set of directory entries, and the possible contents of its files.
#[derive(Debug)]
struct Namespace {
    names: Names,
    files: BTreeMap<Ino, Arc<Variants>>,
    selection: Selection,
}

/// How a set of directory entries was chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Selection {
    /// By exhaustive enumeration, or as a boundary case: none, all, only one, or all but one.
    Planned,
    /// By random sampling.
    Random,
}

impl Namespace {
    /// Returns the number of states with these entries, or `None` on overflow.
    fn count(&self) -> Option<u64> {
        self.files.values().try_fold(1u64, |product, file| product.checked_mul(file.count()?))
    }

    fn choice(&self, mut choose: impl FnMut(&Variants) -> Choice) -> BTreeMap<Ino, Choice> {
        self.files.iter().map(|(ino, file)| (*ino, choose(file))).collect()
    }
}

/// One crash state: a namespace and the surviving contents of its files.
#[derive(Debug)]
struct CrashState {
    namespace: usize,
    kept: Surviving,
    corruption: Option<Corruption>,
}

/// Which contents survive.
#[derive(Debug)]
enum Surviving {
    /// The durable contents of every file.
    Old,
    /// The newest contents of every file.
    New,
    /// An explicit choice for each file.
    Chosen(BTreeMap<Ino, Choice>),
}

impl Surviving {
    fn choice(&self, ino: Ino, file: &Variants) -> Choice {
        match self {
            Self::Old => file.oldest(),
            Self::New => file.newest(),
            Self::Chosen(choices) => choices[&ino].clone(),
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Corruption {
    ino: Ino,
    sector: u64,
    unreadable: bool,
}

impl Corruption {
    fn apply(self, state: &mut State) -> CorruptSector {
        let sector = self.sector;
        let unreadable = self.unreadable;
        let (dir, name) = state.last_name(self.ino);
        let len = state.whole_block.unwrap_or(SECTOR);
        let inode = state.inode_mut(self.ino);
        let len = len.min(inode.live.len - sector * SECTOR);
        if unreadable {
            inode.unreadable.extend(sector..sector + len.div_ceil(SECTOR));
        } else {
            inode.corrupt(sector * SECTOR, len, |_, _| GARBAGE);
        }
        CorruptSector { dir, name: name.to_string(), sector, unreadable }
    }
}

impl CrashState {
    fn of(namespace: usize, kept: Surviving) -> Self {
        Self { namespace, kept, corruption: None }
    }

    fn digest(&self, namespaces: &[Namespace]) -> u64 {
        let namespace = &namespaces[self.namespace];
        let mut hasher = DefaultHasher::new();
        self.namespace.hash(&mut hasher);
        for (ino, file) in &namespace.files {
            file.canonical(&self.kept.choice(*ino, file)).hash(&mut hasher);
        }
        hasher.finish()
    }
}

/// Returns the distinct namespaces, from no surviving change to all of them.
fn namespaces(state: &State, model: Model, limit: usize, rng: &mut Rng) -> Vec<Namespace> {
    let mut base = state.durable_names.clone();
    let mut pending: Vec<&DirChange> = Vec::new();
    for change in &state.changes {
        match model {
            Model::Journal if state.is_committed(change) => change.apply(&mut base),
            Model::Journal | Model::Strict => pending.push(change),
        }
    }
    let mut variants: BTreeMap<Ino, Arc<Variants>> = BTreeMap::new();
    let mut seen: HashSet<Names> = HashSet::new();
    let mut namespaces: Vec<Namespace> = Vec::new();
    let masks = match model {
        Model::Strict => masks(&pending, limit, rng),
        Model::Journal => prefixes(&pending, |change| state.disk(change.dir)),
    };
    for (mask, selection) in masks {
        let mut names = base.clone();
        for (c, _) in pending.iter().zip(&mask).filter(|(_, kept)| **kept) {
            c.apply(&mut names);
        }
        if mask.iter().all(|kept| *kept) {
            // The visible namespace must come last, even if an earlier choice equals it.
            namespaces.retain(|namespace| namespace.names != names);
        } else if !seen.insert(names.clone()) {
            continue;
        }
        let files: BTreeSet<Ino> = names.values().copied().collect();
        let file = |ino: Ino| {
            let known = variants.entry(ino);
            (ino, Arc::clone(known.or_insert_with(|| Arc::new(Variants::of(state.inode(ino))))))
        };
        namespaces.push(Namespace {
            files: files.into_iter().map(file).collect(),
            names,
            selection,
        });
    }
    namespaces
}

/// Chooses which directory changes survive: all combinations if there are few, otherwise boundary
/// cases and random ones. The first mask keeps none and the last keeps all.
fn masks(pending: &[&DirChange], limit: usize, rng: &mut Rng) -> Vec<(Vec<bool>, Selection)> {
    let n = pending.len();
    if n < 16 && 1 << n <= limit.max(1) {
        let subset = |bits: u32| (0..n).map(|i| bits >> i & 1 == 1).collect();
        return (0..1 << n).map(|bits| (subset(bits), Selection::Planned)).collect();
    }
    let mut masks = vec![(vec![false; n], Selection::Planned)];
    for i in 0..n {
        masks.push(((0..n).map(|k| k == i).collect(), Selection::Planned));
        masks.push(((0..n).map(|k| k != i).collect(), Selection::Planned));
    }
    for _ in 0..limit.min(RANDOM_NAMESPACES_MAX) {
        masks.push(((0..n).map(|_| rng.next_u64() & 1 == 1).collect(), Selection::Random));
    }
    masks.push((vec![true; n], Selection::Planned));
    masks
}

/// Like [`masks`], for the journal model. On each disk, the changes up to some call survive, and
/// the parts of one call survive together.
fn prefixes(
    pending: &[&DirChange],
    disk: impl Fn(&DirChange) -> Dir,
) -> Vec<(Vec<bool>, Selection)> {
    let disks: BTreeSet<Dir> = pending.iter().map(|change| disk(change)).collect();
    // For each disk, the possible numbers of the first call that is lost.
    let ends = disks.iter().map(|&one| {
        let calls = pending.iter().filter(|change| disk(change) == one).map(|c| c.call + 1);
        std::iter::once(0).chain(calls).map(|end| (one, end)).collect()
    });
    let masks = combinations(ends).into_iter().map(|ends| {
        let ends = BTreeMap::from_iter(ends);
        pending.iter().map(|change| change.call < ends[&disk(change)]).collect()
    });
    masks.map(|mask| (mask, Selection::Planned)).collect()
}

/// Enumerates every state once.
fn all(namespaces: &[Namespace]) -> Vec<CrashState> {
    let mut crashes = Vec::new();
    for (at, namespace) in namespaces.iter().enumerate() {
        for choices in combinations(namespace.files.values().map(|file| file.all())) {
            let choices = namespace.files.keys().copied().zip(choices).collect();
            crashes.push(CrashState::of(at, Surviving::Chosen(choices)));
        }
    }
    crashes
}

/// Samples up to `limit` states.
fn sample(namespaces: &[Namespace], limit: usize, rng: &mut Rng) -> Vec<CrashState> {
    let old = |at| CrashState::of(at, Surviving::Old);
    let new = |at| CrashState::of(at, Surviving::New);
    let last = namespaces.len() - 1;
    let mut crashes = vec![old(0), new(last)];
    if last > 0 {
        crashes.extend([new(0), old(last)]);
    }
    let mut boundary = Vec::new();
    for (at, namespace) in namespaces.iter().enumerate() {
        if namespace.selection == Selection::Planned {
            boundary.extend([old(at), new(at)]);
        }
    }
    for (ino, file) in &namespaces[last].files {
        let lens = usize::from(file.lens.len() > 1);
        let mut slots: Vec<usize> = (0..lens + file.sectors.len()).collect();
        if slots.len() > limit.max(BOUNDARY_SECTORS_MAX) {
            rng.shuffle(&mut slots);
            slots.truncate(limit);
        }
        for slot in slots {
            let put = |choice: &mut Choice, from: &Choice| match slot.checked_sub(lens) {
                Some(at) => choice.sectors[at] = from.sectors[at],
                None => choice.len = from.len,
            };
            let mut all_but = namespaces[last].choice(Variants::newest);
            all_but.entry(*ino).and_modify(|choice| put(choice, &file.oldest()));
            let mut only = namespaces[last].choice(Variants::oldest);
            only.entry(*ino).and_modify(|choice| put(choice, &file.newest()));
            boundary.extend(
                [all_but, only].map(|choice| CrashState::of(last, Surviving::Chosen(choice))),
            );
        }
    }
    let mut seen: HashSet<u64> = HashSet::new();
    crashes.retain(|crash| seen.insert(crash.digest(namespaces)));
    crashes.truncate(limit.max(1));
    boundary.retain(|crash| !seen.contains(&crash.digest(namespaces)));
    rng.shuffle(&mut boundary);
    boundary.truncate((limit / 4 * 3).saturating_sub(crashes.len()));
    crashes.extend(boundary.into_iter().filter(|crash| seen.insert(crash.digest(namespaces))));
    // More than `limit` states exist, but random draws may keep repeating, so bound the attempts.
    for _ in 0..limit.saturating_mul(4) {
        if crashes.len() >= limit {
            break;
        }
        let at = rng.below(namespaces.len());
        let random = namespaces[at].choice(|file| file.random(rng));
        let crash = CrashState::of(at, Surviving::Chosen(random));
        if seen.insert(crash.digest(namespaces)) {
            crashes.push(crash);
        }
    }
    crashes
}

/// Returns up to `limit` states with one corrupt sector or block.
fn corrupted_states(
    namespaces: &[Namespace],
    state: &State,
    limit: usize,
    rng: &mut Rng,
) -> Vec<CrashState> {
    let mut crashes = Vec::new();
    let step = state.whole_block.map_or(1, |block| block / SECTOR);
    for (at, namespace) in namespaces.iter().enumerate() {
        for (ino, file) in &namespace.files {
            let at_risk = &state.inode(*ino).at_risk;
            for sector in at_risk.iter().filter(|sector| sector.is_multiple_of(step)) {
                for unreadable in [false, true] {
                    let len = file.lens[if unreadable { file.newest_len } else { 0 }];
                    if sector * SECTOR >= len {
                        continue;
                    }
                    let kept = if unreadable { Surviving::New } else { Surviving::Old };
                    let corruption = Some(Corruption { ino: *ino, sector: *sector, unreadable });
                    crashes.push(CrashState { namespace: at, kept, corruption });
                }
            }
        }
    }
    if crashes.len() > limit {
        rng.shuffle(&mut crashes);
        crashes.truncate(limit);
    }
    crashes
}
