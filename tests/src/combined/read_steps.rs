//! The steps that read a running store, and the decision whether a read may fail.

use std::sync::Arc;

use hardlog::{Error, types::Entries};

use super::{Check, damage::Damage, tolerance::Tolerance, world::World};
use crate::{
    history::{Key, Recovered, summary},
    store::{
        Store,
        reads::{Part, ReadPath, Reading, Refusal},
    },
    view::View,
};

/// An iterator, with the log and the damage as of its creation.
pub(super) struct OpenIterator {
    key: Key,
    entries: Entries,
    model: Arc<View>,
    damage: Damage,
}

impl World {
    /// Every read path, in random order.
    fn read_paths(&mut self) -> [ReadPath; 3] {
        let random = &mut self.random;
        let mut paths = [
            random.pick(&[ReadPath::Forwards, ReadPath::Backwards]),
            ReadPath::Pages(random.pick(&[u64::MAX, u64::MAX, 2000])),
            ReadPath::Replay(random.pick(&[0, 0, 1, 7])),
        ];
        random.rng.shuffle(&mut paths);
        paths
    }

    /// Reads all of a store that was just opened. Only what `damage` names may be refused.
    pub(super) fn read_store(&mut self, store: &Store, damage: &Damage) -> Check<Recovered> {
        let Reading { found, refusals } = store.read(&store.keys(), &self.read_paths())?;
        self.accept_refusals(refusals, damage)?;
        Ok(found)
    }

    fn accept_refusals(&mut self, refusals: Vec<Refusal>, damage: &Damage) -> Check {
        for Refusal { key, part, error } in refusals {
            let excuse = match error {
                Error::Io { .. } | Error::Full { .. } if self.disk.is_faulty => {
                    Some(Tolerance::FailingDisk)
                }
                Error::Corrupt(_) | Error::Faulty { .. } => damage.excuse(key, part),
                _ => None,
            };
            self.require(excuse, || format!("group {key:?} refuses {part:?}: {error}"))?;
        }
        Ok(())
    }

    /// Reads one group with all its snapshots, and sometimes the entries of all others.
    pub(super) fn read(&mut self, key: Key) -> Check {
        let keys = if self.random.one_in(4) { self.keys() } else { vec![key] };
        let paths = self.read_paths();
        let mut reading = self.store().read(&keys, &paths)?;
        let listed = self.store().log(key).snapshots().list();
        for file in self.accept("list snapshots", listed)?.into_iter().flatten() {
            match file.damage {
                None => reading.snapshot(key, self.store().log(key), file.id)?,
                Some(error) => {
                    let excuse = self.disk.damage.excuse(key, Part::Snapshot(file.id));
                    self.require(excuse.or(self.disk.failing()), || error.to_string())?;
                }
            }
        }
        self.history.check_written(&reading.found)?;
        for (key, found) in reading.found.iter().filter_map(|(key, it)| Some((key, it.as_ref()?))) {
            let model = self.view(*key);
            ensure!(
                found.matches(&model)
                    && found.hard_state == model.hard_state
                    && found.lost == model.lost,
                "group {key:?} has {} instead of {}",
                summary(found),
                summary(&model)
            );
        }
        self.accept_refusals(reading.refusals, &self.disk.damage.clone())
    }

    /// Reads a group from the files of the running store, as an export does.
    pub(super) fn inspect(&mut self, key: Key) -> Check {
        if self.disk.is_faulty {
            self.tolerate(Tolerance::FailingDisk);
            return Ok(());
        }
        if !self.sync()? {
            return Ok(());
        }
        let model = self.view(key);
        let mut intact = Vec::new();
        self.visit_live_entries(key, |entry| {
            intact.extend(entry.sound.then(|| (entry.id, Some(entry.payload.to_vec().into()))));
        })?;
        let wrong = intact.iter().find(|entry| model.entry(entry.0.index) != Some(entry));
        let wrong = wrong.map(|(id, _)| id);
        ensure!(wrong.is_none(), "wrong data: the files show another {wrong:?} in group {key:?}");
        for (id, _) in &model.entries {
            if intact.binary_search_by_key(&id.index, |(id, _)| id.index).is_err() {
                // A lost batch also puts the entries in doubt that it may have replaced.
                let excuse = |part| self.disk.damage.excuse(key, part);
                let excuse = excuse(Part::Entry(*id)).or(excuse(Part::Group));
                self.require(excuse, || format!("the files lack {id:?} of group {key:?}"))?;
            }
        }
        self.count("groups inspected");
        Ok(())
    }

    /// Creates an iterator, or checks that the earlier one still shows the log as it was then.
    pub(super) fn iterate(&mut self, key: Key) -> Check {
        let Some(OpenIterator { key, mut entries, model, damage }) = self.session().iterator.take()
        else {
            let model = self.view(key);
            let entries = self.store().log(key).entries(model.first..model.next(), u64::MAX);
            let damage = self.disk.damage.clone();
            self.session().iterator = Some(OpenIterator { key, entries, model, damage });
            return Ok(());
        };
        for (id, payload) in &model.entries {
            match entries.next().ok_or_else(|| format!("an iterator ended before {id:?}"))? {
                Ok(entry) => ensure!(
                    entry.id == *id && Some(entry.payload) == *payload,
                    "wrong data: an iterator returned another entry for {id:?}"
                ),
                Err(error) => {
                    let refusal = Refusal { key, part: Part::Entry(*id), error };
                    return self.accept_refusals(vec![refusal], &damage);
                }
            }
        }
        ensure!(entries.next().is_none(), "an iterator continued past its range");
        Ok(())
    }
}
