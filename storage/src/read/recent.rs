//! Reads from the active segment's ring alone, for a thread that must not wait for the disk.
//!
//! INVARIANT: nothing here reads a file or a memory map. Whatever is unusual about an entry is left
//! to an ordinary read, which diagnoses it.

use std::ops::Range;

use super::{
    LogReader, PROBE_LEN, check_in_range,
    cursor::RunCursor,
    fetch::{ReadLens, search_row},
    lookup::Region,
    missing_entry,
    published::PublishedLog,
};
use crate::{
    entry::{Entry, Index},
    group::Version,
};

impl LogReader {
    /// Returns the same entries as [`Self::entries`] if all of them were written recently and are
    /// still in memory, and otherwise `None`. Does no I/O, so an async task can call it, and pass
    /// only the other reads to a thread that may block.
    #[must_use]
    pub fn recent_entries(&self, range: Range<Index>, max_bytes: u64) -> Option<Vec<Entry>> {
        let log = &self.published;
        let version = log.version();
        let mut decoder = None;
        let mut cursor: Option<RunCursor> = None;
        let mut entries = Vec::new();
        let mut budget = max_bytes;
        for index in range.start..range.end.min(version.state.next) {
            if log.needs_lookup(&version, index) {
                return None;
            }
            if !cursor.as_mut().is_some_and(|cursor| cursor.seek(index)) {
                cursor = log.recent_cursor(&version, index);
            }
            let run = cursor.as_mut()?;
            let payload = run.payload(index);
            let is_verified = run.payloads.is_verified(&run.segment, payload.batch);
            let held = || payload.bytes_in(&run.payloads, run.copies).filter(|_| is_verified);
            let recent = || run.segment.recent(payload.range.start, payload.len()).map(Into::into);
            let read = || held().or_else(recent).ok_or(());
            let stored = payload.verified(&mut run.last_block, read).ok()??;
            let entry = log.try_decode(stored, &mut decoder)?;
            let len = entry.payload.len() as u64;
            if len > budget && !entries.is_empty() {
                break;
            }
            budget = budget.saturating_sub(len);
            entries.push(entry);
        }
        Some(entries)
    }
}

impl PublishedLog {
    /// Returns a cursor at `index` if its batch is in the ring.
    fn recent_cursor(&self, version: &Version, index: Index) -> Option<RunCursor> {
        check_in_range(version, index).ok()?;
        // The index rows of a sealed segment may have to be loaded, and the segment may be mapped.
        if version.index.sealed_at(index).is_some() {
            return None;
        }
        let location = self.locate(version, index).ok().filter(|location| !location.sealed)?;
        let segment = location.segment;
        if !segment.is_recent(location.row.offset.into()) {
            return None;
        }
        if let Some(cursor) = self.cursor_with_cached_header(&location, index) {
            return Some(cursor);
        }
        let lens = ReadLens { first: location.probe_len(PROBE_LEN), later: 0 };
        let read = |offset, len| {
            let bytes = segment.recent(offset, len).ok_or_else(|| missing_entry(self, index))?;
            Ok(Region { recent_from: offset, ..self.region(segment, bytes.into(), offset) })
        };
        let (region, run) = search_row(&location, lens, index, read).ok()?;
        let copies = region.bytes.len() > run.footprint();
        let mut cursor = self.cursor(&location, (region, run), index, false);
        cursor.copies = copies;
        Some(cursor)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use hardlog_effort::payloads::Payloads;

    use crate::{
        Groups, Options,
        error::Result,
        fs::sim::{Rng, SimFs},
    };

    #[test]
    fn recent_entries_can_be_read_while_another_thread_writes() {
        let options = Options::new().segment_size(256 << 10).background(false);
        let mut log = crate::Log::create_on(Arc::new(SimFs::new(1)), options).unwrap();
        let reader = log.reader();
        std::thread::scope(|scope| {
            let writer = scope.spawn(move || {
                (1..5000)
                    .for_each(|index| _ = log.append_commands(1, [format!("{index}")]).unwrap());
            });
            while !writer.is_finished() {
                let last = reader.next_log_index() - 1;
                for entry in reader.recent_entries(last..last + 1, 0).into_iter().flatten() {
                    assert_eq!(entry.payload, format!("{last}"));
                }
            }
        });
    }

    #[test]
    fn an_entry_after_the_copied_batches_of_a_restart_is_recent() {
        let fs = SimFs::new(1);
        let options = || Options::new().background(false);
        let mut log = crate::Log::create_on(Arc::new(fs.clone()), options()).unwrap();
        log.append_commands(1, ["copied"]).unwrap();
        let (mut log, _) = crate::Log::open_on(Arc::new(fs.kill_image()), options()).unwrap();
        log.append_commands(1, ["new"]).unwrap();
        assert_eq!(log.reader().recent_entries(1..3, u64::MAX).unwrap().len(), 2);
    }

    #[test]
    fn recent_entries_equal_an_ordinary_read_and_need_no_io() {
        let fs = SimFs::new(1);
        let options = Options::new().segment_size(256 << 10).recent_max(64 << 10).background(false);
        let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
        let mut logs = groups.add_all([1, 2]).unwrap();
        let mut rng = Rng::new(1);
        let mut miss_count = 0;
        for term in 1..200 {
            let log = &mut logs[rng.below(2)];
            if rng.below(8) == 0 && log.next_log_index() > 2 {
                log.trim_tail(log.next_log_index() - 2).unwrap();
            }
            let appended = log.next_log_index();
            let (count, len) = [(1, 0), (1, 70_000), (3, 100), (600, 10)][rng.below(4)];
            let payloads = (0..count).map(|_| Payloads::colliding(0).of_len(rng.next_u64(), len));
            log.append_commands(term, payloads).unwrap();
            assert!(log.reader().recent_entries(appended..u64::MAX, u64::MAX).is_some());
            log.sync().unwrap();

            let range = appended.saturating_sub(rng.below(20) as u64).max(1)..appended + 400;
            let max = [0, 250, u64::MAX][rng.below(3)];
            let calls = fs.calls();
            let recent = log.reader().recent_entries(range.clone(), max);
            assert_eq!(fs.calls(), calls);
            let read = log.entries(range, max).collect::<Result<Vec<_>>>().unwrap();
            assert!(recent.as_ref().is_none_or(|recent| *recent == read), "term {term}");
            miss_count += u32::from(recent.is_none());
        }
        assert!((20..180).contains(&miss_count), "{miss_count}");
    }
}
