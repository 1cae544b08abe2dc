//! Reads the live entries of many groups, one group after another, in two passes over the segments:
//! one locates the entries, and one sorts them.

use std::{
    collections::VecDeque,
    io,
    ops::{ControlFlow, Range},
};

use super::LiveEntries;
use crate::{
    assess::{
        Assessment, Depth, Request,
        entries::{
            LogSource, Wanted,
            sorter::{Scratch, Sorter},
        },
    },
    directory::list_files,
    entry::{EntryId, Index},
    error::{Error, Result},
    fs::{Dir, Fs},
    inspect::report::GroupSummary,
};

/// The locations of the live entries of all groups.
pub struct AllLogs<'a> {
    fs: &'a dyn Fs,
    store: Assessment,
}

/// Yields the logs that were passed to [`AllLogs::in_order`].
pub struct OrderedLogs<'a> {
    /// The index range of each unread log, and its usable parts.
    logs: VecDeque<(Range<Index>, Vec<Wanted<'a>>)>,
    sorter: Sorter<'a>,
}

/// An item yielded by [`OrderedLogs::next_log`].
pub enum LogItem<'a> {
    /// An intact entry and its plaintext.
    Entry(EntryId, &'a [u8]),
    /// The first and last index of entries that are unreadable, or that a lost batch may have
    /// replaced.
    Missing(Index, Index),
}

impl LiveEntries {
    /// Reads every segment, to locate the entries of the groups in [`Self::report`].
    ///
    /// # Errors
    /// `Io`, also if the log was opened or has started a segment since this view was created.
    #[doc(hidden)]
    pub fn all_logs<'a>(&self, fs: &'a dyn Fs) -> Result<AllLogs<'a>> {
        let store = Request::new(fs, &list_files(fs)?, &self.codec, Depth::Entries).run();
        if list_files(fs)?.segments.keys().next_back() != self.segments.keys().next_back() {
            let why = "the log changed while it was read; stop its process, or read a backup";
            return Err(Error::io("read", fs.root(), io::Error::other(why)));
        }
        store.troubles.check()?;
        Ok(AllLogs { fs, store })
    }
}

impl AllLogs<'_> {
    /// Prepares to read `groups`. Entries that do not fit in memory are sorted in a file without a
    /// name, which this call creates in the empty directory `scratch`. Without one, they take more
    /// passes.
    #[must_use]
    pub fn in_order(&self, groups: &[&GroupSummary], scratch: Option<&dyn Fs>) -> OrderedLogs<'_> {
        let mut logs = VecDeque::new();
        let mut wanted = Vec::new();
        for group in groups {
            let (first, next) = group.log.window.unwrap_or_default();
            let mut usable = Vec::new();
            if let Some(log) = self.store.logs.get(&group.number) {
                let source = LogSource::new(self.fs, &self.store, log);
                let ranges = log.ledger.certain_ranges(first).take_while(|it| it.first < next);
                for range in ranges.filter(|range| range.is_intact()) {
                    usable.push(source.entries(range.first..=range.last.min(next - 1)));
                }
            }
            wanted.extend_from_slice(&usable);
            logs.push_back((first..next, usable));
        }
        let scratch = scratch.and_then(|fs| Scratch::create(fs, Dir::Root, 0));
        OrderedLogs { logs, sorter: Sorter::new(wanted, scratch) }
    }
}

impl OrderedLogs<'_> {
    /// Gives up the scratch file's space whenever the caller's output may need it. `fs` is any
    /// directory on the same file system, and `reserved` the space for output other than entries.
    pub fn share_disk(&mut self, fs: impl Fs + 'static, reserved: u64) {
        self.sorter.share_disk(Box::new(fs), reserved);
    }

    /// Calls `each` for the entries of the next log, in order. If it breaks, or after an error, no
    /// further log is yielded.
    ///
    /// # Errors
    /// `Io`; `Corrupt` if an entry that was intact can no longer be read.
    pub fn next_log(&mut self, each: &mut dyn FnMut(LogItem<'_>) -> ControlFlow<()>) -> Result<()> {
        let mut logs = std::mem::take(&mut self.logs);
        let Some((mut unread, usable)) = logs.pop_front() else { return Ok(()) };
        for Wanted { source, indexes } in usable {
            let (first, last) = indexes.into_inner();
            if unread.start < first && each(LogItem::Missing(unread.start, first - 1)).is_break() {
                return Ok(());
            }
            let mut decoder = source.store.codec.decoder();
            let mut flow = ControlFlow::Continue(());
            self.sorter.read_next(&mut |stored| {
                let entry = source.decode(&mut decoder, stored)?;
                flow = each(LogItem::Entry(entry.id, &entry.payload));
                Ok(flow)
            })?;
            if flow.is_break() {
                return Ok(());
            }
            unread.start = last + 1;
        }
        if unread.is_empty() || each(LogItem::Missing(unread.start, unread.end - 1)).is_continue() {
            self.logs = logs;
        }
        Ok(())
    }
}
