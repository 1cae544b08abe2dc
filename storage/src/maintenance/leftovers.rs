//! Deletes the files that a shortage has kept the log from deleting.
//!
//! The shortage that makes an operation fail usually makes its cleanup fail too, and the file would
//! stay until the next open. All calls of an open log therefore pass through [`Leftovers`], which
//! remembers those deletions, so that no caller has to.
//!
//! INVARIANT: a name is forgotten before it can refer to another file.

use std::{
    any::Any,
    collections::BTreeSet,
    io::{self, ErrorKind},
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use crate::{
    error::Error,
    failures::report,
    fs::{
        Access, Dir, DirEntry, File, Fs, LockState, forward::forward, is_shortage,
        lock_unpoisoned as lock,
    },
    layout::{Classified, classify},
};

/// A file system, and the names on it that remain to be deleted.
#[derive(Debug)]
pub(crate) struct Leftovers {
    fs: Arc<dyn Fs>,
    names: Mutex<BTreeSet<(Dir, String)>>,
}

impl Leftovers {
    pub(crate) fn new(fs: Arc<dyn Fs>) -> Self {
        Self { fs, names: Mutex::default() }
    }

    /// Queues a file for deletion.
    pub(crate) fn add(&self, dir: Dir, name: &str) {
        lock(&self.names).insert((dir, name.to_owned()));
    }

    pub(crate) fn is_empty(&self) -> bool {
        lock(&self.names).is_empty()
    }

    /// Deletes the queued temporary files, and the segments and index files if `includes_root`.
    pub(crate) fn delete(&self, includes_root: bool) {
        lock(&self.names).retain(|(dir, name)| {
            if *dir == Dir::Root && !includes_root {
                return true;
            }
            // DURABILITY: no directory sync: if the file reappears, the next open deletes it.
            match self.fs.unlink(*dir, name) {
                Err(e) if e.kind() != ErrorKind::NotFound => {
                    let e = Error::io("delete", self.fs.file_path(*dir, name), e);
                    report(&*self.fs, "delete leftover files", &e);
                    e.is_shortage()
                }
                _ => false,
            }
        });
    }

    /// Runs a call that gives a file the name `to`.
    fn assign<T>(&self, to: (Dir, &str), call: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let was_queued = lock(&self.names).remove(&(to.0, to.1.to_owned()));
        call().inspect_err(|e| {
            if was_queued && (is_shortage(e) || e.kind() == ErrorKind::AlreadyExists) {
                self.add(to.0, to.1);
            }
        })
    }
}

impl Fs for Leftovers {
    fn unlink(&self, dir: Dir, name: &str) -> io::Result<()> {
        self.fs.unlink(dir, name).inspect_err(|e| {
            // A complete snapshot may be marked again, so `group::retention` tracks its deletion.
            if is_shortage(e) && (dir == Dir::Root || classify(dir, name) == Classified::Temporary)
            {
                self.add(dir, name);
            }
        })
    }

    fn create(&self, dir: Dir, name: &str) -> io::Result<Arc<dyn File>> {
        self.assign((dir, name), || self.fs.create(dir, name))
    }

    fn rename(&self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()> {
        self.assign(to, || self.fs.rename(from, to))
    }

    fn link(&self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()> {
        self.assign(to, || self.fs.link(from, to))
    }

    forward! { fs: directory, open }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        failures::test_events::EventCounter,
        fs::sim::{Call, EMFILE, Effect, Fault, SimFs, When},
    };

    fn with_queued_file() -> (SimFs, Leftovers) {
        let fs = SimFs::new(1);
        fs.make_dirs().unwrap();
        fs.create(Dir::Tmp, "old").unwrap();
        let leftovers = Leftovers::new(Arc::new(fs.clone()));
        leftovers.add(Dir::Tmp, "old");
        (fs, leftovers)
    }

    #[test]
    fn a_file_stays_queued_if_its_name_could_not_be_reused() {
        for has_shortage in [false, true] {
            let (fs, leftovers) = with_queued_file();
            if has_shortage {
                let next = When::Kind(Call::Create, fs.count(Call::Create));
                fs.inject(Fault::once(next, Effect::Fail(EMFILE)));
            }
            assert!(leftovers.create(Dir::Tmp, "old").is_err());
            leftovers.delete(false);
            assert!(fs.names(Dir::Tmp).is_empty(), "has_shortage {has_shortage}");
        }
    }

    #[test]
    fn a_file_that_is_already_gone_is_forgotten_without_a_warning() {
        let (fs, leftovers) = with_queued_file();
        fs.unlink(Dir::Tmp, "old").unwrap();
        let warnings = EventCounter::new(tracing::Level::WARN);
        warnings.observe(|| leftovers.delete(false));
        assert_eq!(warnings.take(), 0);
        assert!(leftovers.is_empty());
    }
}
