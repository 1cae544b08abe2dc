//! Reads a store back through each of its read paths, which must agree with each other.

use std::io::Read;

use hardlog::{Entry, EntryId, Error, Groups, Index, Log};

use crate::{
    Check,
    history::{Key, Recovered},
    store::{Store, snapshot_meta, snapshot_payload},
    view::View,
};

/// A way to read entries. The first one after an open meets cold caches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadPath {
    /// `Log::at`, in ascending order.
    Forwards,
    Backwards,
    /// `Log::entries`, with this limit in bytes.
    Pages(u64),
    /// `Groups::replay`, from this many entries after the first. It cannot read the default log.
    Replay(u64),
}

/// Something of a group that a store can refuse to return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    Group,
    Entry(EntryId),
    Snapshot(EntryId),
}

#[derive(Debug)]
pub(crate) struct Refusal {
    pub(crate) key: Key,
    pub(crate) part: Part,
    pub(crate) error: Error,
}

/// What a store has returned, and what it has refused on at least one path.
#[derive(Default)]
pub(crate) struct Reading {
    pub(crate) found: Recovered,
    pub(crate) refusals: Vec<Refusal>,
}

/// Reads back a directory whose handles are not taken. Unlike a [`Store`], it may have a corrupt
/// default log.
pub(crate) fn read_back(groups: &Groups) -> Check<Recovered> {
    let keys = groups.list().into_iter().map(|info| Some(info.key));
    let view = |key: Key| match key.map_or_else(|| groups.default_log(), |key| groups.get(key)) {
        Ok(log) => Ok((key, Some(View::of(&log)?))),
        Err(Error::Corrupt(_)) => Ok((key, None)),
        Err(e) => Err(format!("group {key:?} does not open: {e}")),
    };
    [None].into_iter().chain(keys).map(view).collect()
}

impl Store {
    /// Reads every entry and every marked snapshot. Nothing may be refused.
    pub(crate) fn read_all(&self) -> Check<Recovered> {
        let paths = [ReadPath::Forwards, ReadPath::Pages(u64::MAX), ReadPath::Replay(0)];
        let Reading { found, refusals } = self.read(&self.keys(), &paths)?;
        ensure!(refusals.is_empty(), "a read failed: {:?}", refusals[0]);
        Ok(found)
    }

    /// Reads the marked snapshots of these groups, and their entries on each of the `paths`.
    pub(crate) fn read(&self, keys: &[Key], paths: &[ReadPath]) -> Check<Reading> {
        let mut reading = Reading::default();
        let mut logs = Vec::new();
        for &key in keys {
            let Some(log) = self.logs.get(&key) else {
                let error = self.groups.as_ref().zip(key).and_then(|(it, key)| it.get(key).err());
                let error =
                    error.ok_or(format!("group {key:?} opens, but is listed as corrupt"))?;
                reading.refusals.push(Refusal { key, part: Part::Group, error });
                reading.found.insert(key, None);
                continue;
            };
            reading.found.insert(key, Some(View::without_payloads(log)?));
            if let Some(mark) = log.snapshot_mark() {
                reading.snapshot(key, log, mark.id)?;
            }
            logs.push((key, log));
        }
        for &path in paths {
            let read = reading.entries(path, &logs, self.groups.as_ref());
            read.map_err(|why| format!("{path:?}: {why}"))?;
        }
        Ok(reading)
    }
}

impl Reading {
    pub(crate) fn snapshot(&mut self, key: Key, log: &Log, id: EntryId) -> Check {
        let mut payload = Vec::new();
        let read = log.snapshots().open(id).and_then(|mut file| {
            file.read_to_end(&mut payload)?;
            Ok(file.offer().meta)
        });
        let written = snapshot_payload(key, id);
        let is_right = match read {
            Ok(meta) => payload == written && meta == snapshot_meta(key),
            Err(error) => {
                self.refusals.push(Refusal { key, part: Part::Snapshot(id), error });
                written.starts_with(&payload)
            }
        };
        ensure!(is_right, "wrong data: group {key:?} never wrote this snapshot {id:?}");
        Ok(())
    }

    fn entries(&mut self, path: ReadPath, logs: &[(Key, &Log)], groups: Option<&Groups>) -> Check {
        let mut points = logs.iter().flat_map(|&(key, log)| {
            (log.first_log_index()..log.next_log_index()).map(move |index| (key, log, index))
        });
        let read = |(key, log, index): (Key, &Log, Index)| self.record(key, index, log.at(index));
        match path {
            ReadPath::Forwards => points.try_for_each(read),
            ReadPath::Backwards => points.rev().try_for_each(read),
            ReadPath::Pages(len) => logs.iter().try_for_each(|it| self.pages(it.0, it.1, len)),
            ReadPath::Replay(skipped) => groups.map_or(Ok(()), |it| self.replay(it, skipped)),
        }
    }

    /// Continues after each page and each error.
    fn pages(&mut self, key: Key, log: &Log, len_max: u64) -> Check {
        let mut index = log.first_log_index();
        while index < log.next_log_index() {
            let mut may_end_early = false;
            for entry in log.entries(index..log.next_log_index(), len_max) {
                may_end_early = entry.is_err() || len_max < u64::MAX;
                self.record(key, index, entry)?;
                index += 1;
            }
            let is_complete = index == log.next_log_index();
            ensure!(is_complete || may_end_early, "group {key:?} ends before entry {index}");
        }
        Ok(())
    }

    fn replay(&mut self, groups: &Groups, skipped: u64) -> Check {
        let mut pending = std::collections::BTreeMap::new();
        for (key, view) in &self.found {
            if let (Some(key), Some(view)) = (key, view) {
                pending.insert(*key, (view.first + skipped).min(view.next())..view.next());
            }
        }
        let starts = pending.iter().map(|(key, it)| (*key, (skipped > 0).then_some(it.start)));
        for (key, entry) in groups.replay(starts) {
            let index = pending.get_mut(&key).and_then(Iterator::next);
            let index = index.ok_or_else(|| format!("group {key} continues with {entry:?}"))?;
            if entry.is_err() {
                pending.remove(&key);
            }
            self.record(Some(key), index, entry)?;
        }
        pending.retain(|_, indexes| !indexes.is_empty());
        ensure!(pending.is_empty(), "these entries were left out: {pending:?}");
        Ok(())
    }

    fn record(&mut self, key: Key, index: Index, read: Result<Entry, Error>) -> Check {
        let view = self.found.get_mut(&key).and_then(Option::as_mut);
        let known = view.and_then(|it| it.entries.get_mut(usize::try_from(index - it.first).ok()?));
        let (id, payload) = known.ok_or_else(|| format!("group {key:?} has no entry {index}"))?;
        match read {
            Ok(entry) => {
                let earlier = payload.get_or_insert_with(|| entry.payload.clone());
                let is_same = entry.id == *id && entry.payload == *earlier;
                ensure!(is_same, "wrong data: two reads of {id:?} in group {key:?} differ");
            }
            Err(error) => self.refusals.push(Refusal { key, part: Part::Entry(*id), error }),
        }
        Ok(())
    }
}
