//! Records the changes of a real directory tree, and builds the states that a power cut can leave.
//!
//! A creation, move or removal is atomic, and may be lost on its own until its directory is synced;
//! for a move, that is the target. A new file is empty until it is synced. What the log does to its
//! own files counts as durable, because the engine's tests cover that.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, fs, io,
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use tracing::{Dispatch, Event, field::Field};
use tracing_subscriber::{Layer, Registry, layer::Context, prelude::*};

type Inode = u64;
/// A directory and a name in it.
type Place = (Inode, String);

/// With more unsynced changes, only the subsets that keep or lose at most one are tried.
const EXHAUSTIVE_MAX: usize = 4;

/// Every path with its inode, or with `None` for a file that has lost its contents.
pub(crate) type State = BTreeMap<PathBuf, Option<Inode>>;

#[derive(Clone)]
struct Change {
    inode: Inode,
    to: Option<Place>,
    /// The directory whose sync it awaits.
    awaits: Option<Inode>,
}

#[derive(Default)]
pub(crate) struct History {
    root: PathBuf,
    /// They keep the contents of deleted files, and their numbers from being reused.
    handles: BTreeMap<Inode, fs::File>,
    places: BTreeMap<Inode, Place>,
    changes: Vec<Change>,
    unsynced_files: BTreeSet<Inode>,
    /// These include the states after a kill.
    pub(crate) states: BTreeSet<State>,
    /// The states after the work has returned.
    pub(crate) last_states: BTreeSet<State>,
}

struct Syncs(Arc<Mutex<History>>);

impl Layer<Registry> for Syncs {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, Registry>) {
        event.record(&mut |_: &Field, value: &dyn fmt::Debug| {
            if let Some(path) = format!("{value:?}").strip_prefix("synced /") {
                self.0.lock().unwrap().sync(&Path::new("/").join(path));
            }
        });
    }
}

impl History {
    /// Runs `work`, which calls its argument before each change below `root`.
    pub(crate) fn record(
        root: &Path,
        work: impl FnOnce(&mut dyn FnMut() -> io::Result<()>),
    ) -> Self {
        let shared = Arc::new(Mutex::new(Self { root: root.to_owned(), ..Self::default() }));
        // With a single subscriber, another test's thread could disable the events for all.
        let _second = Dispatch::new(Registry::default());
        let _first = Registry::default().with(Syncs(Arc::clone(&shared))).set_default();
        work(&mut || {
            shared.lock().unwrap().observe();
            Ok(())
        });
        let mut history = shared.lock().unwrap();
        history.observe();
        std::mem::take(&mut history)
    }

    fn sync(&mut self, path: &Path) {
        self.observe();
        let inode = fs::metadata(path).unwrap().ino();
        self.unsynced_files.remove(&inode);
        self.changes.iter_mut().for_each(|change| _ = change.awaits.take_if(|dir| *dir == inode));
    }

    fn observe(&mut self) {
        let is_first = self.places.is_empty();
        let before = std::mem::take(&mut self.places);
        self.list(&self.root.clone());
        for (&inode, (dir, _)) in before.iter().filter(|(it, _)| !self.places.contains_key(it)) {
            self.changes.push(Change { inode, to: None, awaits: Some(*dir) });
        }
        for (&inode, place) in self.places.iter().filter(|(it, to)| before.get(it) != Some(to)) {
            let is_new = !before.contains_key(&inode);
            let is_of_log = [".wal", ".idx", "spare-"].iter().any(|part| place.1.contains(part));
            let is_durable = is_first || is_new && is_of_log;
            if is_new && !is_durable && self.handles[&inode].metadata().unwrap().is_file() {
                self.unsynced_files.insert(inode);
            }
            let awaits = (!is_durable).then_some(place.0);
            self.changes.push(Change { inode, to: Some(place.clone()), awaits });
        }
        self.add_states();
    }

    fn list(&mut self, dir: &Path) {
        let parent = fs::metadata(dir).unwrap().ino();
        for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
            let inode = entry.metadata().unwrap().ino();
            self.handles.entry(inode).or_insert_with(|| fs::File::open(entry.path()).unwrap());
            self.places.insert(inode, (parent, entry.file_name().into_string().unwrap()));
            if entry.path().is_dir() {
                self.list(&entry.path());
            }
        }
    }

    fn add_states(&mut self) {
        let all = self.state(&[]);
        let pending = (0..self.changes.len()).filter(|at| self.changes[*at].awaits.is_some());
        let pending: Vec<_> = pending.collect();
        let without = |kept| pending.iter().copied().filter(|at| *at != kept).collect::<Vec<_>>();
        let none = self.state(&pending);
        let mut losses: Vec<_> = pending.iter().flat_map(|at| [vec![*at], without(*at)]).collect();
        // Changes within a directory that is durably removed have no effect.
        let matters = |at: &usize| self.state(&[*at]) != all || self.state(&without(*at)) != none;
        let visible: Vec<_> = pending.iter().copied().filter(matters).collect();
        if visible.len() <= EXHAUSTIVE_MAX {
            for bits in 0..1 << visible.len() {
                let lost = (0..visible.len()).filter(|bit| bits >> bit & 1 == 1);
                losses.push(lost.map(|bit| visible[bit]).collect());
            }
        }
        self.last_states = losses.iter().map(|lost| self.state(lost)).chain([all, none]).collect();
        self.states.extend(self.last_states.clone());
    }

    /// The tree without the changes at the positions `lost`.
    fn state(&self, lost: &[usize]) -> State {
        let mut entries = BTreeMap::new();
        for (_, change) in self.changes.iter().enumerate().filter(|(at, _)| !lost.contains(at)) {
            entries.retain(|_, inode| *inode != change.inode);
            entries.extend(change.to.as_ref().map(|to| (to, change.inode)));
        }
        let mut state = State::new();
        let mut dirs = vec![(fs::metadata(&self.root).unwrap().ino(), PathBuf::new())];
        while let Some((dir, path)) = dirs.pop() {
            for ((_, name), inode) in entries.iter().filter(|((parent, _), _)| *parent == dir) {
                state.insert(
                    path.join(name),
                    Some(*inode).filter(|it| !self.unsynced_files.contains(it)),
                );
                dirs.push((*inode, path.join(name)));
            }
        }
        state
    }

    /// Creates the files of `state` in the empty directory `to`.
    pub(crate) fn restore(&self, state: &State, to: &Path) {
        for (path, inode) in state {
            let mut bytes = Vec::new();
            if let Some(file) = inode.map(|inode| &self.handles[&inode]) {
                let metadata = file.metadata().unwrap();
                if metadata.is_dir() {
                    fs::create_dir(to.join(path)).unwrap();
                    continue;
                }
                bytes = vec![0; metadata.len().try_into().unwrap()];
                file.read_exact_at(&mut bytes, 0).unwrap();
            }
            fs::write(to.join(path), bytes).unwrap();
        }
    }
}
