//! The call that reads many groups at once.

use super::Groups;
use crate::{entry::Index, read::replay::Replay};

impl Groups {
    /// Reads the entries of many groups in one pass over the files, as a node does when it restarts.
    /// If groups have written in turns, this is much faster than reading one after the other.
    /// If reclamation has moved a group's older entries past its newer ones, those take another pass.
    /// Entries that repeated rewrites have scattered further may be read individually.
    ///
    /// `starts` gives the key of each group and the index to start at, or `None` for its first index.
    /// If a key is repeated, its lowest start applies. The entries of each group arrive in index
    /// order, interleaved with those of other groups.
    ///
    /// An error ends only its own group: `Group` for an unknown key, `Corrupt` for a corrupt group,
    /// `Trimmed` for a start before the first index, and otherwise as [`Log::at`](crate::Log::at).
    ///
    /// The call needs no handles, and writes after it do not affect the iterator. That holds one
    /// batch in memory, and about 130 bytes for each group. Like
    /// [`LogReader::entries`](crate::LogReader::entries), it keeps the current segments from being
    /// freed, so drop it soon.
    ///
    /// ```
    /// # let dir = tempfile::tempdir().unwrap();
    /// # let groups = hardlog::Groups::create(dir.path().join("store"), hardlog::Options::new())?;
    /// groups.add(7)?.append_commands(1, ["a", "b"])?;
    /// groups.add(8)?.append_commands(1, ["c"])?;
    /// let applied = [(7, 1), (8, 0)];
    /// let mut replayed = Vec::new();
    /// for (key, entry) in groups.replay(applied.map(|(key, index)| (key, index + 1))) {
    ///     replayed.push((key, entry?.payload));
    /// }
    /// assert_eq!(replayed, [(7, "b".into()), (8, "c".into())]);
    /// # Ok::<(), hardlog::Error>(())
    /// ```
    #[must_use]
    pub fn replay<I: Into<Option<Index>>>(
        &self,
        starts: impl IntoIterator<Item = (u64, I)>,
    ) -> Replay {
        let find = |key| {
            let log = self.table.find(key)?;
            self.table.check_intact(&log).map(|()| log)
        };
        let mut starts: Vec<_> =
            starts.into_iter().map(|(key, start)| (key, start.into())).collect();
        starts.sort_unstable();
        starts.dedup_by_key(|(key, _)| *key);
        let mut logs = Vec::with_capacity(starts.len());
        let mut refusals = Vec::new();
        for (key, start) in starts {
            match find(key) {
                Ok(log) => logs.push((log, start)),
                Err(e) => refusals.push((key, e)),
            }
        }
        Replay::new(logs, refusals)
    }
}
