//! Checks the result of a repair before it replaces anything, in release builds too.
//!
//! The new segments are replayed from `tmp/`, together with the files that stay. Each resulting log
//! is compared with the log before the repair and with what the plan has told the caller:
//!
//! | Subject | Requirement |
//! |---|---|
//! | Vote | It has not gone back |
//! | Rebuilt log | It has the planned range, and every entry is usable |
//! | Usable committed entry | It has the same id and payload, or its loss was announced |
//! | Entry that was not usable | It is committed only if the replica supplied it |
//! | Any other group | It still exists, and has all of its usable committed entries |

use std::{
    borrow::Cow,
    ops::{ControlFlow, Range, RangeInclusive},
};

use crate::{
    assess::ledger::Ledger,
    directory::list,
    entry::Index,
    error::Result,
    fs::{
        Dir, Fs, Kind,
        overlay::{Overlay, RootFiles},
    },
    layout::{Classified, classify},
    repair::{
        Plan, Refusal, RepairError, Step, cursor,
        plan::{LogPlan, RepairWork},
        salvage::{LogSource, read_store},
    },
};

/// The directories of a repair. `to` is `from` for a repair in place.
pub(super) struct Check<'a> {
    pub(super) plan: &'a Plan,
    pub(super) work: &'a RepairWork,
    pub(super) from: &'a dyn Fs,
    pub(super) to: &'a dyn Fs,
}

impl Check<'_> {
    /// Checks the directory that results if the segments `staged` are moved out of `tmp/`.
    ///
    /// # Errors
    /// `Refused` if a requirement is not met; `Io`.
    pub(super) fn run(&self, staged: &[String]) -> Result<(), RepairError> {
        let RepairWork { local, write: Some(spec), .. } = self.work else { return Ok(()) };
        let fs = &Overlay { fs: self.to, files: &self.files_after(staged)? };
        let store = &read_store(fs, &local.codec)?;
        let rebuilt = spec.logs.iter().map(|log| (log.number, log.new_number, Some(log)));
        let copied = spec.copied.iter().map(|&number| (number, number, None));
        for (number, new_number, planned) in rebuilt.chain(copied) {
            let old = LogSource { fs: self.from, store: local, log: &local.logs[&number] };
            let violation = match store.logs.get(&new_number) {
                Some(log) => self.compare(old, LogSource { fs, store, log }, planned)?,
                None => Some("be missing".to_owned()),
            };
            if let Some(violation) = violation {
                let name = old.log.key.map_or("the log".to_owned(), |key| format!("group {key}"));
                let why = format!(
                    "the repair failed its check and replaced no segment: {name} would \
                     {violation}; check the disk, or replace the node"
                );
                return Err(Refusal::Hopeless(why).into());
            }
        }
        Ok(())
    }

    fn files_after(&self, staged: &[String]) -> Result<RootFiles> {
        let mut files = RootFiles::new();
        for file in list(self.to, Dir::Root)?.into_iter().filter(|file| file.kind == Kind::File) {
            if let Classified::Segment(_) | Classified::Index(_) = classify(Dir::Root, &file.name) {
                files.insert(file.name.clone(), (Dir::Root, file.name));
            }
        }
        for step in &self.plan.steps {
            if let Step::Remove(name) = step {
                files.remove(name);
            }
        }
        files.extend(staged.iter().map(|name| (name.clone(), (Dir::Tmp, name.clone()))));
        Ok(files)
    }

    /// Returns what is wrong with the log `new`. `planned` is set if it was rebuilt.
    fn compare(
        &self,
        old: LogSource<'_>,
        new: LogSource<'_>,
        planned: Option<&LogPlan>,
    ) -> Result<Option<String>> {
        let before = old.log.ledger.state.hard_state;
        let after = new.log.ledger.state.hard_state;
        let is_later = after.term > before.term && after.vote.is_none();
        if !(after.same_promise(&before) || is_later) {
            return Ok(Some(format!("lose its vote of term {}", before.term)));
        }
        let Some(planned) = planned else {
            return match (old.log.corruption(), new.log.corruption()) {
                (None, None) => first_changed(old, new, 0..Index::MAX),
                (Some(_), Some(_)) => Ok(None),
                (None, Some(_)) => Ok(Some("become corrupt".to_owned())),
                (Some(_), None) => Ok(Some("open although it is corrupt".to_owned())),
            };
        };
        let ledger = &new.log.ledger;
        let first = planned.state.first;
        let next = planned.end();
        if (ledger.state.first, ledger.state.next, ledger.first_unusable()) != (first, next, next) {
            return Ok(Some(format!("not hold the planned entries from {first} to before {next}")));
        }
        let theirs = self.work.replica.as_ref().zip(planned.replica_number);
        let replica = theirs.map(|(store, number)| &store.logs[&number].ledger);
        let mut ours = Cow::Borrowed(&old.log.ledger);
        if let Some(id) = planned.confirmed_suspect {
            ours.to_mut().confirm_through(id);
        }
        if let Some(index) = first_unfounded(ledger, &ours, replica) {
            return Ok(Some(format!("commit entry {index}, which is in doubt")));
        }
        // A snapshot from a peer replaces the entries that it covers without an announcement.
        let is_covered =
            ledger.state.mark.is_some_and(|mark| mark.id.index >= first.saturating_sub(1));
        let start = if is_covered || planned.trimmed.is_some() { first } else { 0 };
        first_changed(old, new, start..planned.loss.map_or(Index::MAX, |loss| loss.first))
    }
}

/// Returns the first committed entry of `new` that is usable in neither `old` nor `replica`.
fn first_unfounded(new: &Ledger, old: &Ledger, replica: Option<&Ledger>) -> Option<Index> {
    let mut at = new.state.first;
    while at < new.state.first_uncommitted().min(new.state.next) {
        let mut sources = [old].into_iter().chain(replica);
        let Some(source) = sources.find(|it| it.is_usable(at) && it.id(at) == new.id(at)) else {
            return Some(at);
        };
        at = source.same_status_until(at).min(new.same_status_until(at)) + 1;
    }
    None
}

/// Describes the first usable committed entries of `old` within `kept` that `new` lacks.
fn first_changed(
    old: LogSource<'_>,
    new: LogSource<'_>,
    kept: Range<Index>,
) -> Result<Option<String>> {
    let before = &old.log.ledger;
    let after = &new.log.ledger;
    let end = kept.end.min(before.state.first_uncommitted());
    let ranges = before.certain_ranges(kept.start).take_while(|range| range.first < end);
    let ranges = ranges.filter(|range| range.is_intact());
    // Adjacent ranges are joined, so that each new batch is read once.
    let mut moved: Vec<RangeInclusive<Index>> = Vec::new();
    for range in ranges {
        let last = range.last.min(end - 1);
        if !after.are_usable(range.first, last) {
            return Ok(Some(format!("lose committed entries among {}..{last}", range.first)));
        }
        let now = after.range_at(range.first);
        if now.is_none_or(|now| now.status != range.status || now.last < last) {
            let before = moved.pop_if(|before| before.end() + 1 == range.first);
            moved.push(before.map_or(range.first, |before| *before.start())..=last);
        }
    }
    for indexes in moved {
        if checksum(old, indexes.clone())? != checksum(new, indexes.clone())? {
            let (first, last) = indexes.into_inner();
            return Ok(Some(format!("change committed entries among {first}..{last}")));
        }
    }
    Ok(None)
}

/// Returns a checksum of the ids and the payloads of usable entries.
fn checksum(log: LogSource<'_>, indexes: RangeInclusive<Index>) -> Result<u32> {
    let mut hasher = crc32fast::Hasher::new();
    cursor::read(log, indexes, &mut |entry| {
        for word in [entry.id.index, entry.id.term, entry.id.tag, entry.payload.len() as u64] {
            hasher.update(&word.to_le_bytes());
        }
        hasher.update(&entry.payload);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(hasher.finalize())
}

#[cfg(test)]
mod tests;
