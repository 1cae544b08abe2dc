//! Checks the result of a repair before it replaces anything, in release builds too.
//!
//! The new segments are replayed from `tmp/`, together with the files that stay. Each resulting log
//! is compared with the log before the repair and with what the plan has told the caller:
//!
//! | Subject | Requirement |
//! |---|---|
//! | Vote | It has not gone back |
//! | Rebuilt log | It has the planned range, and every entry is usable |
//! | Usable entry | It has the same id and payload, or its loss was announced. If it is not committed, its replacement may be announced instead |
//! | Entry that was not usable | It is committed only if the replica supplied it |
//! | Any other group | It still exists, and has its usable entries. If it had lost a batch, only the committed ones count |

use std::{
    borrow::Cow,
    hash::{DefaultHasher, Hash, Hasher},
    ops::Range,
};

use crate::{
    assess::{
        entries::{Wanted, read_unordered},
        ledger::Ledger,
    },
    directory::list,
    entry::Index,
    error::Result,
    fs::{
        Dir, Kind,
        overlay::{Overlay, RootFiles},
    },
    layout::{Classified, classify},
    repair::{
        Refusal, RepairError, Step,
        apply::Rebuild,
        plan::{LogPlan, RepairWork},
        salvage::{LogSource, read_store},
    },
    snapshot::continuity::leaves_gap,
};

/// Entries that the repair has written again, in the old and in the new log.
type Moved<'a> = Vec<[Wanted<'a>; 2]>;

impl Rebuild<'_> {
    /// Checks the directory that results if the segments `staged` are moved out of `tmp/`.
    ///
    /// # Errors
    /// `Refused` if a requirement is not met; `Io`.
    pub(super) fn check(&self, staged: &[String]) -> Result<(), RepairError> {
        let RepairWork { local, write: Some(spec), .. } = self.work else { return Ok(()) };
        let fs = &Overlay { fs: &**self.to, files: &self.files_after(staged)? };
        let store = &read_store(fs, &local.codec)?;
        let rebuilt = spec.logs.iter().map(|log| (log.number, log.new_number, Some(log)));
        let copied = spec.copied.iter().map(|&number| (number, number, None));
        let mut moved = Moved::new();
        for (number, new_number, planned) in rebuilt.chain(copied) {
            let old = LogSource::new(self.from, local, &local.logs[&number]);
            let violation = match store.logs.get(&new_number) {
                Some(log) => self.compare(old, LogSource::new(fs, store, log), planned, &mut moved),
                None => Some("be missing".to_owned()),
            };
            if let Some(violation) = violation {
                return Err(refusal(old, &violation));
            }
        }
        compare_moved(&moved)
    }

    fn files_after(&self, staged: &[String]) -> Result<RootFiles> {
        let mut files = RootFiles::new();
        for file in list(&**self.to, Dir::Root)?.into_iter().filter(|file| file.kind == Kind::File)
        {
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
    fn compare<'a>(
        &self,
        old: LogSource<'a>,
        new: LogSource<'a>,
        planned: Option<&LogPlan>,
        moved: &mut Moved<'a>,
    ) -> Option<String> {
        let before = old.log.ledger.state.hard_state;
        let after = new.log.ledger.state.hard_state;
        let is_later = after.term > before.term && after.vote.is_none();
        if !(after.same_promise(&before) || is_later) {
            return Some(format!("lose its vote of term {}", before.term));
        }
        let first_uncommitted = old.log.ledger.state.first_uncommitted();
        let Some(planned) = planned else {
            // After a gap, `old` may owe its uncommitted entries to what only a repair assumes.
            let has_gap = old.log.ledger.commit_before_gap.is_some();
            let end = if has_gap { first_uncommitted } else { Index::MAX };
            return match (old.log.corruption(), new.log.corruption()) {
                (None, None) => first_lost(old, new, 0..end, moved),
                (Some(_), Some(_)) => None,
                (None, Some(_)) => Some("become corrupt".to_owned()),
                (Some(_), None) => Some("open although it is corrupt".to_owned()),
            };
        };
        let ledger = &new.log.ledger;
        let first = planned.state.first;
        let next = planned.end();
        if (ledger.state.first, ledger.state.next, ledger.first_unusable()) != (first, next, next) {
            return Some(format!("not hold the planned entries from {first} to before {next}"));
        }
        let replica = self.in_replica(planned).map(|theirs| &theirs.log.ledger);
        let mut ours = Cow::Borrowed(&old.log.ledger);
        if let Some(id) = planned.confirmed_suspect {
            ours.to_mut().confirm_through(id);
        }
        if let Some(index) = first_unfounded(ledger, &ours, replica) {
            return Some(format!("commit entry {index}, which is in doubt"));
        }
        // A snapshot from a peer replaces the entries that it covers without an announcement.
        let is_covered = ledger.state.mark.is_some_and(|mark| !leaves_gap(mark.id, first));
        let start = if is_covered || planned.trimmed.is_some() { first } else { 0 };
        let replaced = planned.replaced_from.map(|from| from.max(first_uncommitted));
        let end = planned.loss.map(|loss| loss.first).into_iter().chain(replaced).min();
        first_lost(old, new, start..end.unwrap_or(Index::MAX), moved)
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

/// Describes the first usable entries of `old` within `kept` that `new` lacks. Adds those
/// that have another location to `moved`.
fn first_lost<'a>(
    old: LogSource<'a>,
    new: LogSource<'a>,
    kept: Range<Index>,
    moved: &mut Moved<'a>,
) -> Option<String> {
    let before = &old.log.ledger;
    let after = &new.log.ledger;
    let end = kept.end;
    let ranges = before.certain_ranges(kept.start).take_while(|range| range.first < end);
    for range in ranges.filter(|range| range.is_intact()) {
        let last = range.last.min(end - 1);
        if !after.are_usable(range.first, last) {
            return Some(format!("lose intact entries among {}..{last}", range.first));
        }
        let now = after.range_at(range.first);
        if now.is_none_or(|now| now.status != range.status || now.last < last) {
            moved.push([old, new].map(|log| log.entries(range.first..=last)));
        }
    }
    None
}

/// Checks that the ids and the payloads of the moved entries have not changed.
fn compare_moved(moved: &Moved<'_>) -> Result<(), RepairError> {
    // A sum of hashes does not depend on the order in which the entries are stored.
    let mut digests = vec![[0_u64; 2]; moved.len()];
    read_unordered(moved.as_flattened(), |request, entry| {
        let mut hasher = DefaultHasher::new();
        (entry.id, &entry.payload).hash(&mut hasher);
        let digest = &mut digests.as_flattened_mut()[request];
        *digest = digest.wrapping_add(hasher.finish());
        Ok(())
    })?;
    let Some(at) = digests.iter().position(|[old, new]| old != new) else { return Ok(()) };
    let [old, _] = &moved[at];
    let (first, last) = old.indexes.clone().into_inner();
    Err(refusal(old.source, &format!("change intact entries among {first}..{last}")))
}

fn refusal(old: LogSource<'_>, violation: &str) -> RepairError {
    let name = old.log.key.map_or("the log".to_owned(), |key| format!("group {key}"));
    let why = format!(
        "the repair failed its check and replaced no segment: {name} would {violation}; check the \
         disk, or replace the node"
    );
    Refusal::Hopeless(why).into()
}

#[cfg(test)]
mod tests;
