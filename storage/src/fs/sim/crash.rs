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
    SimFs,
    content::SECTOR,
    inode::Inode,
    rng::Rng,
    state::{Change, Ino, Names, State},
    variants::{Choice, Variants},
};
use crate::fs::Dir;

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
    pub harmed: Option<Harm>,
}

/// A sector corrupted by a failed writeback. If a whole block is corrupt, its first sector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Harm {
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
const RANDOM_SCENES_MAX: usize = 1 << 12;
/// The fill byte for a corrupt but readable sector.
const GARBAGE: u8 = 0xEE;

/// A lazy iterator over crash states, created by [`SimFs::crash_images`].
#[derive(Debug)]
pub struct CrashImages {
    frozen: Arc<State>,
    scenes: Vec<Scene>,
    picks: std::vec::IntoIter<Pick>,
}

impl CrashImages {
    pub(super) fn new(state: &State, model: Model, limit: usize, rng: &mut Rng) -> Self {
        let scenes = scenes(state, model, limit, rng);
        let count = |sum: u64, scene: &Scene| sum.checked_add(scene.count()?);
        let total = scenes.iter().try_fold(0, count).filter(|total| *total <= limit as u64);
        let mut picks = match total {
            Some(_) => all(&scenes),
            None => sample(&scenes, limit, rng),
        };
        picks.extend(harms(&scenes, state, limit, rng));
        Self { frozen: Arc::new(state.survivor()), scenes, picks: picks.into_iter() }
    }
}

impl Iterator for CrashImages {
    type Item = Image;

    fn next(&mut self) -> Option<Image> {
        let pick = self.picks.next()?;
        let scene = &self.scenes[pick.scene];
        let mut state = (*self.frozen).clone();
        for (ino, file) in &scene.files {
            let content = match &pick.kept {
                Kept::Old => file.content(&file.oldest()),
                Kept::New => file.content(&file.newest()),
                Kept::These(choices) => file.content(&choices[ino]),
            };
            let mut inode = Inode::settled(content);
            inode.unreadable.clone_from(&file.unreadable);
            state.inodes.insert(*ino, inode);
        }
        state.set_names(&scene.names);
        let harmed = pick.harm.map(|harm| harm.inflict(&mut state));
        Some(Image { fs: SimFs::with(state), harmed })
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.picks.size_hint()
    }
}

impl ExactSizeIterator for CrashImages {}

/// One possible set of directory entries, and the possible contents of its files.
#[derive(Debug)]
struct Scene {
    names: Names,
    files: BTreeMap<Ino, Arc<Variants>>,
    how: How,
}

/// How a set of directory entries was chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum How {
    /// By exhaustive enumeration, or as a boundary case: none, all, only one, or all but one.
    Planned,
    /// By random sampling.
    Random,
}

impl Scene {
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
struct Pick {
    scene: usize,
    kept: Kept,
    harm: Option<PickHarm>,
}

/// Which contents survive.
#[derive(Debug, Hash)]
enum Kept {
    /// The durable contents of every file.
    Old,
    /// The newest contents of every file.
    New,
    /// An explicit choice for each file.
    These(BTreeMap<Ino, Choice>),
}

#[derive(Clone, Copy, Debug)]
struct PickHarm {
    ino: Ino,
    sector: u64,
    unreadable: bool,
}

impl PickHarm {
    fn inflict(self, state: &mut State) -> Harm {
        let (sector, unreadable) = (self.sector, self.unreadable);
        let (dir, name) = state.label(self.ino);
        let len = state.whole_block.unwrap_or(SECTOR);
        let inode = state.inode_mut(self.ino);
        let len = len.min(inode.live.len - sector * SECTOR);
        if unreadable {
            inode.unreadable.extend(sector..sector + len.div_ceil(SECTOR));
        } else {
            inode.rot(sector * SECTOR, len, |_, _| GARBAGE);
        }
        Harm { dir, name: name.to_string(), sector, unreadable }
    }
}

impl Pick {
    fn of(scene: usize, kept: Kept) -> Self {
        Self { scene, kept, harm: None }
    }

    fn digest(&self, scenes: &[Scene]) -> u64 {
        let scene = &scenes[self.scene];
        let mut hasher = DefaultHasher::new();
        self.scene.hash(&mut hasher);
        for (ino, file) in &scene.files {
            let choice = match &self.kept {
                Kept::Old => file.canonical(&file.oldest()),
                Kept::New => file.canonical(&file.newest()),
                Kept::These(choices) => file.canonical(&choices[ino]),
            };
            choice.hash(&mut hasher);
        }
        hasher.finish()
    }
}

/// Returns the distinct namespaces, from no surviving change to all of them.
fn scenes(state: &State, model: Model, limit: usize, rng: &mut Rng) -> Vec<Scene> {
    let mut base = state.durable_names.clone();
    let mut open: Vec<&Change> = Vec::new();
    for change in &state.changes {
        match model {
            Model::Journal if state.is_committed(change) => change.apply(&mut base),
            Model::Journal | Model::Strict => open.push(change),
        }
    }
    let mut variants: BTreeMap<Ino, Arc<Variants>> = BTreeMap::new();
    let mut seen: HashSet<Names> = HashSet::new();
    let mut scenes: Vec<Scene> = Vec::new();
    let masks = match model {
        Model::Strict => masks(&open, limit, rng),
        Model::Journal => prefixes(&open, |change| state.disk(change.dir)),
    };
    for (mask, how) in masks {
        let mut names = base.clone();
        open.iter().zip(&mask).filter(|(_, kept)| **kept).for_each(|(c, _)| c.apply(&mut names));
        if mask.iter().all(|kept| *kept) {
            // The visible namespace must come last, even if an earlier choice equals it.
            scenes.retain(|scene| scene.names != names);
        } else if !seen.insert(names.clone()) {
            continue;
        }
        let files: BTreeSet<Ino> = names.values().copied().collect();
        let file = |ino: Ino| {
            let known = variants.entry(ino);
            (ino, Arc::clone(known.or_insert_with(|| Arc::new(Variants::of(state.inode(ino))))))
        };
        scenes.push(Scene { files: files.into_iter().map(file).collect(), names, how });
    }
    scenes
}

/// Chooses which directory changes survive: all combinations if there are few, otherwise boundary
/// cases and random ones. The first mask keeps none and the last keeps all.
fn masks(open: &[&Change], limit: usize, rng: &mut Rng) -> Vec<(Vec<bool>, How)> {
    let n = open.len();
    if n < 16 && 1 << n <= limit.max(1) {
        let subset = |bits: u32| (0..n).map(|i| bits >> i & 1 == 1).collect();
        return (0..1 << n).map(|bits| (subset(bits), How::Planned)).collect();
    }
    let mut masks = vec![(vec![false; n], How::Planned)];
    for i in 0..n {
        masks.push(((0..n).map(|k| k == i).collect(), How::Planned));
        masks.push(((0..n).map(|k| k != i).collect(), How::Planned));
    }
    for _ in 0..limit.min(RANDOM_SCENES_MAX) {
        masks.push(((0..n).map(|_| rng.next_u64() & 1 == 1).collect(), How::Random));
    }
    masks.push((vec![true; n], How::Planned));
    masks
}

/// Like [`masks`], for the journal model. On each disk, the changes up to some call survive, and
/// the parts of one call survive together.
fn prefixes(open: &[&Change], disk: impl Fn(&Change) -> Dir) -> Vec<(Vec<bool>, How)> {
    let disks: BTreeSet<Dir> = open.iter().map(|change| disk(change)).collect();
    let mut masks = vec![vec![false; open.len()]];
    for one in disks {
        let here = |change: &&Change| disk(change) == one;
        let calls = open.iter().copied().filter(here).map(|change| change.call + 1);
        let ends: Vec<u64> = std::iter::once(0).chain(calls).collect();
        let extended = |mask: &Vec<bool>, end: u64| {
            let kept =
                |(kept, change): (&bool, &&Change)| *kept || here(change) && change.call < end;
            mask.iter().zip(open).map(kept).collect()
        };
        masks = masks.iter().flat_map(|m| ends.iter().map(move |end| extended(m, *end))).collect();
    }
    masks.into_iter().map(|mask| (mask, How::Planned)).collect()
}

/// Enumerates every state once.
fn all(scenes: &[Scene]) -> Vec<Pick> {
    let mut picks = Vec::new();
    for (at, scene) in scenes.iter().enumerate() {
        let mut choices = vec![BTreeMap::new()];
        for (ino, file) in &scene.files {
            let mut longer = Vec::new();
            for choice in &choices {
                for one in file.all() {
                    let mut more: BTreeMap<Ino, Choice> = choice.clone();
                    more.insert(*ino, one);
                    longer.push(more);
                }
            }
            choices = longer;
        }
        picks.extend(choices.into_iter().map(|choice| Pick::of(at, Kept::These(choice))));
    }
    picks
}

/// Samples up to `limit` states.
fn sample(scenes: &[Scene], limit: usize, rng: &mut Rng) -> Vec<Pick> {
    let old = |at| Pick::of(at, Kept::Old);
    let new = |at| Pick::of(at, Kept::New);
    let last = scenes.len() - 1;
    let mut picks = vec![old(0), new(last)];
    if last > 0 {
        picks.extend([new(0), old(last)]);
    }
    let mut telling = Vec::new();
    for (at, scene) in scenes.iter().enumerate() {
        if scene.how == How::Planned {
            telling.extend([old(at), new(at)]);
        }
    }
    for (ino, file) in &scenes[last].files {
        let lens = usize::from(file.lens.len() > 1);
        for slot in 0..lens + file.sectors.len() {
            let put = |choice: &mut Choice, from: &Choice| match slot.checked_sub(lens) {
                Some(at) => choice.sectors[at] = from.sectors[at],
                None => choice.len = from.len,
            };
            let mut all_but = scenes[last].choice(Variants::newest);
            all_but.entry(*ino).and_modify(|choice| put(choice, &file.oldest()));
            let mut only = scenes[last].choice(Variants::oldest);
            only.entry(*ino).and_modify(|choice| put(choice, &file.newest()));
            telling.extend([all_but, only].map(|choice| Pick::of(last, Kept::These(choice))));
        }
    }
    let mut seen: HashSet<u64> = HashSet::new();
    picks.retain(|pick| seen.insert(pick.digest(scenes)));
    picks.truncate(limit.max(1));
    telling.retain(|pick| !seen.contains(&pick.digest(scenes)));
    rng.shuffle(&mut telling);
    telling.truncate((limit / 4 * 3).saturating_sub(picks.len()));
    picks.extend(telling.into_iter().filter(|pick| seen.insert(pick.digest(scenes))));
    // More than `limit` states exist, but random draws may keep repeating, so bound the attempts.
    for _ in 0..limit.saturating_mul(4) {
        if picks.len() >= limit {
            break;
        }
        let at = rng.below(scenes.len());
        let random = scenes[at].choice(|file| file.random(rng));
        let pick = Pick::of(at, Kept::These(random));
        if seen.insert(pick.digest(scenes)) {
            picks.push(pick);
        }
    }
    picks
}

/// Returns up to `limit` states with one corrupt sector or block.
fn harms(scenes: &[Scene], state: &State, limit: usize, rng: &mut Rng) -> Vec<Pick> {
    let mut picks = Vec::new();
    let step = state.whole_block.map_or(1, |block| block / SECTOR);
    for (at, scene) in scenes.iter().enumerate() {
        for (ino, file) in &scene.files {
            let harmed = &state.inode(*ino).harmed;
            for sector in harmed.iter().filter(|sector| sector.is_multiple_of(step)) {
                for unreadable in [false, true] {
                    let len = file.lens[if unreadable { file.newest_len } else { 0 }];
                    if sector * SECTOR >= len {
                        continue;
                    }
                    let kept = if unreadable { Kept::New } else { Kept::Old };
                    let harm = Some(PickHarm { ino: *ino, sector: *sector, unreadable });
                    picks.push(Pick { scene: at, kept, harm });
                }
            }
        }
    }
    if picks.len() > limit {
        rng.shuffle(&mut picks);
        picks.truncate(limit);
    }
    picks
}
