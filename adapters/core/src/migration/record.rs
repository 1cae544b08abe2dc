//! The file with which a log records the state of the old store that it was copied from.
//!
//! A node that runs on the old store changes its vote, its last entry or its commit index. The
//! record shows that, whatever the store and the log have compacted since.
//!
//! It is written before the log is published, or by the first comparison of a log that lacks it, and
//! never changes. It is separate from the [`Origin`](super::origin::Origin), because earlier
//! releases compare all of that file.

use std::{fs, io, path::Path};

use hardlog::{EntryId, Index, Log};

use super::{Result, access::write_file, io_error, sync_parent, with_suffix};

/// The file's name in the log's directory.
pub(super) const RECORD_FILE: &str = "SOURCE";

/// For adapters: what a store itself reports, without anything that the state machine knows. The
/// default is a store that was never used.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreState {
    /// The last entry, even if it is compacted.
    pub last: Option<EntryId>,
    /// The term and the vote, in the adapter's encoding.
    pub vote: Option<Vec<u8>>,
    /// The stored commit index.
    pub commit: Option<Index>,
    /// Whether it holds an entry that is not compacted. This is not recorded.
    pub has_entries: bool,
}

impl StoreState {
    pub(super) fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    /// Whether this can be what deletions have left of `earlier`. A store that shares a database
    /// with the state machine cannot be deleted as a whole.
    fn is_remnant_of(&self, earlier: &Self) -> bool {
        let is_covered =
            |id: EntryId| earlier.last.is_some_and(|it| id.index <= it.index && id.term <= it.term);
        !self.has_entries
            && self.last.is_none_or(is_covered)
            && (self.vote.is_none() || self.vote == earlier.vote)
            && self.commit <= earlier.commit
    }

    /// The inverse of [`Self::describe`].
    fn parse(text: &[u8], log: &Log) -> Option<Self> {
        let text = str::from_utf8(text).ok()?;
        let numbers = |label: &str, radix| -> Option<Vec<u64>> {
            let line = text.lines().find_map(|line| line.strip_prefix(label))?;
            line.split_whitespace().map(|it| u64::from_str_radix(it, radix).ok()).collect()
        };
        let last = match numbers("last entry", 10)?[..] {
            [index, term, tag] => Some(EntryId { index, term, tag }),
            _ => None,
        };
        let vote = numbers("vote", 16)?.into_iter().map(|byte| u8::try_from(byte).ok());
        let vote = Some(vote.collect::<Option<Vec<u8>>>()?).filter(|vote| !vote.is_empty());
        let commit = numbers("commit", 10)?.first().copied();
        let state = Self { last, vote, commit, has_entries: false };
        (state.describe(log) == text).then_some(state)
    }

    /// The record of this state. Later releases must produce the same text.
    fn describe(&self, log: &Log) -> String {
        let last = self.last.map(|id| format!(" {} {} {}", id.index, id.term, id.tag));
        let vote: String = self.vote.iter().flatten().map(|byte| format!(" {byte:02x}")).collect();
        let commit = self.commit.map(|index| format!(" {index}"));
        format!(
            "log {}\nlast entry{}\nvote{vote}\ncommit{}\n",
            log.log_id(),
            last.unwrap_or_default(),
            commit.unwrap_or_default()
        )
    }
}

/// The contents of the file. A damaged one matches no state.
#[derive(Debug)]
pub(super) struct Record(Vec<u8>);

impl Record {
    /// Records `state` in `dir`, which holds `log`.
    pub(super) fn write(dir: &Path, log: &Log, state: &StoreState) -> Result<()> {
        let path = dir.join(RECORD_FILE);
        let unfinished = with_suffix(&path, ".new");
        // DURABILITY: a published log without the contents or the name of this file would refuse an
        // unchanged old store.
        write_file(&unfinished, state.describe(log).as_bytes(), dir)
            .and_then(|()| fs::rename(unfinished, &path))
            .map_err(io_error("write", &path))?;
        sync_parent(&path)
    }

    /// Returns `None` if an earlier release, or a separate command, has created the log in `dir`.
    pub(super) fn read(dir: &Path) -> Result<Option<Self>> {
        let path = dir.join(RECORD_FILE);
        match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => Ok(Some(Self(read.map_err(io_error("read", &path))?))),
        }
    }

    /// Converts the recorded vote, in memory only. It stays as it is if `recode` fails.
    pub(super) fn recode_vote(&mut self, log: &Log, recode: fn(&[u8]) -> Option<Vec<u8>>) {
        if let Some(state) = StoreState::parse(&self.0, log)
            && let Some(vote) = state.vote.as_deref().and_then(recode)
        {
            self.0 = StoreState { vote: Some(vote), ..state }.describe(log).into_bytes();
        }
    }

    /// Whether `state` is the recorded one, or a remnant of it.
    pub(super) fn covers(&self, log: &Log, state: &StoreState) -> bool {
        self.0 == state.describe(log).as_bytes()
            || StoreState::parse(&self.0, log).is_some_and(|it| state.is_remnant_of(&it))
    }
}
