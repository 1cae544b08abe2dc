//! Finds out what a range of bytes holds, before the test damages it.

use std::{
    collections::BTreeSet,
    ops::{ControlFlow, Range},
};

use hardlog::{
    Index,
    inspect::{self, LiveEntries, LiveItem},
    internal::{self, DumpOptions, DumpRow, layout::segment_name},
};

use super::{Check, damage::MediaFault, world::World};
use crate::{
    evidence,
    history::{Key, State},
};

fn overlap(a: &Range<u64>, b: &Range<u64>) -> bool {
    a.start < b.end && b.start < a.end
}

/// Whether a reader must assume that the lost batch was copied from a single log: no added group has
/// written before it, and a batch of the default log without a link follows.
fn may_precede_copy(segments: &[evidence::Segment], fault: &MediaFault) -> bool {
    let headers = segments.iter().filter(|it| it.name == fault.file).flat_map(|it| &it.headers);
    let mut writes = headers.filter(|header| !header.state && !header.marker);
    let mut before = writes.clone().filter(|header| header.end as u64 <= fault.bytes.start);
    before.all(|header| header.groups.keys().all(|number| *number == 0))
        && writes.any(|header| header.at as u64 >= fault.bytes.end && header.is_unlinked)
}

/// Returns the group's number, the index and the term in `[NUMBER-]INDEX-TERM.snap`.
pub(super) fn parse_snapshot_name(name: &str) -> [u64; 3] {
    let mut numbers = [0; 3];
    let fields = name.trim_end_matches(".snap").rsplit('-');
    for (number, field) in numbers.iter_mut().rev().zip(fields) {
        *number = field.parse().expect("a snapshot's name consists of numbers");
    }
    numbers
}

impl World {
    /// Describes the loss of `bytes` of a segment.
    pub(super) fn scope_in_segment(&self, segment: u64, bytes: Range<u64>) -> Check<MediaFault> {
        let file = segment_name(segment);
        let segments = evidence::segments(&self.disk.fs);
        let headers = segments.iter().filter(|it| it.name == file).flat_map(|it| &it.headers);
        let batches: BTreeSet<u64> = headers
            .map(|header| header.at as u64..header.end as u64)
            .filter_map(|batch| overlap(&batch, &bytes).then_some(batch.start))
            .collect();
        let narrow = |offset| usize::try_from(offset).unwrap_or(usize::MAX);
        let affected =
            evidence::affected(&segments, &file, (narrow(bytes.start), narrow(bytes.end)));
        let mut fault = MediaFault { file, bytes, ..MediaFault::default() };
        let mut payloads = BTreeSet::new();
        for &key in affected.keys.iter().filter(|key| self.history.state().contains_key(key)) {
            self.visit_live_entries(key, |entry| {
                if entry.segment == segment && batches.contains(&entry.offset) {
                    fault.entries.insert((key, entry.id.index), entry.id);
                }
            })?;
            if batches.len() == 1 {
                payloads.extend(self.payloads_around(key, segment, &fault.bytes)?);
            }
        }
        if !payloads.is_empty() {
            fault.entries.retain(|entry, _| payloads.contains(entry));
        } else if affected.is_marked || segments.last().is_some_and(|it| it.name != fault.file) {
            fault.groups = affected.keys;
            fault.groups.extend(may_precede_copy(&segments, &fault).then_some(None));
        } else {
            // Only a marker or the next segment tells which groups a lost batch has written to.
            fault.groups = self.history.states().iter().flat_map(State::keys).copied().collect();
            fault.may_hide_votes = true;
        }
        Ok(fault)
    }

    /// Describes the loss of a snapshot file.
    pub(super) fn scope_of_snapshot(&self, file: &str) -> MediaFault {
        let [number, index, term] = parse_snapshot_name(file);
        let segments = evidence::segments(&self.disk.fs);
        let groups = segments.iter().flat_map(|it| &it.headers).flat_map(|it| &it.groups);
        let key = groups.filter(|(it, _)| u64::from(**it) == number).find_map(|(_, key)| *key);
        let mark = self.history.state().get(&key).and_then(|view| view.mark);
        let is_marked = mark.is_some_and(|mark| (mark.id.index, mark.id.term) == (index, term));
        MediaFault {
            file: file.to_owned(),
            bytes: 0..u64::MAX,
            groups: is_marked.then_some(key).into_iter().collect(),
            snapshot: Some((key, index, term)),
            ..MediaFault::default()
        }
    }

    /// Reads a group's entries from the files, as the tools do.
    pub(super) fn visit_live_entries(
        &self,
        key: Key,
        mut visit: impl FnMut(inspect::LiveEntry<'_>),
    ) -> Check {
        let fs = &self.disk.fs;
        let read = LiveEntries::with_keys(fs, key, self.mode.keys()).and_then(|live| {
            live.entries(fs, 0..=Index::MAX, &mut |item| {
                if let LiveItem::Entry(entry) = item {
                    visit(entry);
                }
                ControlFlow::Continue(())
            })
        });
        read.map_err(|e| format!("cannot inspect group {key:?}: {e}"))
    }

    /// The entries of a group, live or not, whose payload or compressed block contains `bytes`.
    fn payloads_around(
        &self,
        key: Key,
        segment: u64,
        bytes: &Range<u64>,
    ) -> Check<Vec<(Key, Index)>> {
        let mut options = DumpOptions::default();
        options.segment = Some(segment);
        options.group = key;
        options.stored = true;
        let mut entries = Vec::new();
        let dumped = internal::dump(&self.disk.fs, &options, &mut |row| {
            if let DumpRow::Entry(entry) = row
                && let (start, len) = entry.stored_at
                && start <= bytes.start
                && bytes.end <= start + len
            {
                entries.push((key, entry.id.index));
            }
            ControlFlow::Continue(())
        });
        dumped.map(|_| entries).map_err(|e| format!("cannot dump group {key:?}: {e}"))
    }
}
