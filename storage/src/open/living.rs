//! The logs of all groups while the batches of a segment are replayed: what each batch means, and who lives.
//!
//! ```text
//!   State: a row for each group ─▶ batches, in their order ─▶ what was heard of promises, also behind X
//! ```
//!
//! Above: `open`, for the last segment; `chain`, for a sealed one alone. Below: `group`. Pure.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use crate::{
    batch::groups::{
        Created, Number, SILENT,
        deeds::{Carried, Deeds},
        harm::{Harm, Harms},
        heard::{self, Heard},
    },
    error::{Error, Evidence, Reason, Result},
    group::{Member, Roster, Version, index::Summary},
    open::{items::Item, maps::Maps, outline::Outline},
    read::recent::Replaced,
    segment::Segment,
};

/// The log of each group as of a place in a segment.
#[derive(Debug)]
pub(crate) struct Living {
    pub(super) segment: Arc<Segment>,
    /// That of group 0, which every directory has.
    pub(crate) own: Version,
    pub(crate) others: BTreeMap<Number, Other>,
    /// Those that are corrupt.
    pub(crate) harms: Harms,
}

/// A group that was added.
#[derive(Debug)]
pub(crate) struct Other {
    pub(crate) key: u64,
    pub(crate) version: Version,
}

impl Living {
    /// As State of `segment` says, with the entries that stand in sealed segments: `maps`, made for `outline`.
    pub(crate) fn begin(outline: &Outline, maps: Maps, segment: Arc<Segment>) -> Self {
        let rows = std::iter::once(&outline.own).chain(outline.others.values());
        let mut all = rows.zip(maps.take()).map(|(row, map)| {
            let mut map = map.build(Arc::clone(&segment));
            map.trim(row.state.first);
            (row, Version { state: row.state.clone(), map, seq: row.wrote })
        });
        let (_, own) = all.next().expect("the map of group 0 comes first");
        let others =
            all.map(|(row, version)| (row.number, Other { key: row.key, version })).collect();
        let mut living = Self { segment, own, others, harms: outline.all_harms() };
        for &number in &outline.lost.rows {
            let Some(Version { state, map, .. }) = living.get_mut(number) else { continue };
            // Nobody reads it. But what is there is kept.
            let (first, next) = map.ends().unwrap_or((state.first, state.first));
            state.first = if number == 0 { first } else { state.first.min(next) };
            state.next = next;
            state.last = if state.is_empty() { None } else { map.id(next - 1) };
        }
        living
    }

    /// The log of a group; None where it does not live.
    pub(crate) fn get(&self, number: Number) -> Option<&Version> {
        match number {
            0 => Some(&self.own),
            _ => self.others.get(&number).map(|other| &other.version),
        }
    }

    fn get_mut(&mut self, number: Number) -> Option<&mut Version> {
        match number {
            0 => Some(&mut self.own),
            _ => self.others.get_mut(&number).map(|other| &mut other.version),
        }
    }

    /// Changes nothing where the group lives: State knows of it, and its beginning stands again behind that.
    fn create(&mut self, number: Number, created: Created) {
        if !self.others.contains_key(&number) {
            let version = Version::empty(created.first, Arc::clone(&self.segment));
            self.others.insert(number, Other { key: created.key, version });
        }
    }

    /// The logs that a batch changes, as they are before it.
    pub(crate) fn before(&self, item: &Item) -> Replaced {
        let mut replaced = Replaced::default();
        for done in item.deeds.iter().flat_map(Deeds::each) {
            let empty =
                |created: &Created| Version::empty(created.first, Arc::clone(&self.segment));
            let created = || done.created.as_deref().map(empty);
            if let Some(version) = self.get(done.number).cloned().or_else(created) {
                replaced.and(done.number, Arc::new(version));
            }
        }
        if let Some(Deeds::Carried(all)) = &item.deeds {
            for number in all.iter().map(Carried::number) {
                if let Some(version) = self.get(number) {
                    replaced.and(number, Arc::new(version.clone()));
                }
            }
        }
        replaced
    }

    /// Applies a batch of the segment.
    ///
    /// # Errors
    /// `Corrupt` where a valid batch does not fit what came before.
    pub(crate) fn replay(&mut self, item: &Item, path: &Path) -> Result<()> {
        let deeds = match &item.deeds {
            None => {
                if !item.marker {
                    // Readers look for an entry from the beginning of its row on, and not behind a gap.
                    self.versions().for_each(|version| version.map.end_row());
                }
                return Ok(());
            }
            Some(Deeds::Carried(all)) => {
                for carried in all {
                    if let Some(version) = self.get_mut(carried.number()) {
                        version.carry(&carried.run(), item.offset);
                    }
                }
                return Ok(());
            }
            Some(deeds) => deeds,
        };
        for done in deeds.each() {
            if let Some(created) = &done.created {
                self.create(done.number, **created);
            }
            // What stood behind P was written again, also of a group that was destroyed since.
            let (segment, offset) = (self.segment.id(), item.offset);
            let stops = |harm: &Harm| harm.segment != segment || harm.offset <= offset;
            let is_stopped = self.harms.get(&done.number).is_some_and(stops);
            let Some(version) = self.get_mut(done.number) else { continue };
            if !is_stopped && let Err(e) = version.add(&done.changes, item.seq, offset) {
                tracing::error!(error = %e, offset, number = done.number, "a valid batch does not fit");
                if !self.segment.header.groups {
                    return Err(Error::corrupt(path, offset, Reason::Entries, Evidence::Chain));
                }
                self.harms.insert(done.number, Harm { segment, offset, reason: Reason::Entries });
            }
            if done.is_destroyed {
                self.others.remove(&done.number);
                self.harms.remove(&done.number);
            }
        }
        Ok(())
    }

    /// Who lives and what was promised is as the newest head says, wherever that stands. `lost`: batches from
    /// this sequence on are lost, and nothing proves that they were not durable.
    pub(crate) fn settle(&mut self, heard: &Heard, lost: Option<u64>) {
        self.others.retain(|number, _| heard.others.contains_key(number));
        self.harms.retain(|number, _| *number == 0 || heard.others.contains_key(number));
        for (&number, heard::Member { created, .. }) in &heard.others {
            self.create(number, *created);
        }
        let others = self.others.iter_mut().zip(heard.others.values());
        let others =
            others.map(|((&number, other), member)| (number, &mut other.version, &member.promises));
        let own = std::iter::once((0, &mut self.own, &heard.own));
        for (number, Version { state, seq, .. }, promises) in own.chain(others) {
            // Had it been silent for longer, a marker would stand behind its next batch.
            let may_lose = |lost: u64| {
                lost.saturating_sub(*seq) <= SILENT.into() || heard.behind.contains(&number)
            };
            if lost.is_some_and(may_lose) {
                // What a valid head at X says of the commit index raises nothing: what else was lost behind
                // it is not known.
                state.lose_end();
            }
            promises.give(state);
        }
    }

    /// What the segment brought to each other group that it changed.
    pub(crate) fn summaries(&self) -> impl Iterator<Item = (Number, Summary)> {
        let all = self.others.iter().map(|(&number, other)| (number, other.version.summary()));
        all.filter(|(_, summary)| !summary.is_empty())
    }

    /// The logs of all groups, with their numbers.
    pub(crate) fn each(&mut self) -> impl Iterator<Item = (Number, &mut Version)> {
        let others = self.others.iter_mut().map(|(&number, other)| (number, &mut other.version));
        std::iter::once((0, &mut self.own)).chain(others)
    }

    pub(crate) fn versions(&mut self) -> impl Iterator<Item = &mut Version> {
        let others = self.others.values_mut().map(|other| &mut other.version);
        std::iter::once(&mut self.own).chain(others)
    }

    /// What the writer goes on with; `next` is the number that the next group gets, where there are any.
    pub(crate) fn roster(self, next: Option<Number>) -> Roster {
        let harms = self.harms;
        let member = |number, key, version| {
            let harm = harms.get(&number).copied();
            Member { number, key, harm, version: Arc::new(version) }
        };
        let own = member(0, 0, self.own);
        let others = self.others.into_iter();
        let others = others.map(|(number, Other { key, version })| member(number, key, version));
        let members = std::iter::once(own).chain(others).collect();
        Roster { members, next }
    }
}

#[cfg(test)]
mod tests;
