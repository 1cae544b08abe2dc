//! Preserves the directory as it is when a group is first found corrupt, for the group's repair.
//!
//! The engine stops replaying a corrupt group, so reclamation would destroy its later batches and
//! the evidence of what it lost. The group cannot be written to, so these files describe it for as
//! long as it stays corrupt, and a late repair has the same result as a prompt one.
//!
//! ```text
//!   quarantine/<segment>.wal.at-<N>    hard links or copies; N is the id of the newest segment
//!   quarantine/<segment>.idx.at-<N>
//!   quarantine/groups.at-<N>           the list of these files, and of the groups they describe
//! ```
//!
//! INVARIANT: no open depends on these files, and a repair without them returns no wrong data. They
//! are ignored unless the list and every file that it names exist.
//!
//! The segments are preserved only if twice their size is free, and a backup omits them. The first
//! open after the last such group is repaired or removed deletes them. Without them, a late repair
//! may need a replica for entries that were intact.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, ErrorKind},
};

use crate::{
    batch::groups::{
        GroupNumber,
        corruption::{CorruptGroups, GroupCorruption},
    },
    directory::{Inventory, list},
    error::{Error, Result, unless_lost},
    fs::{Access, Dir, Fs, write_full},
    layout::{SegmentId, index_name, segment_name},
    maintenance::quarantine,
    segment::read_up_to,
};

const SEPARATOR: &str = ".at-";
const LIST: &str = "groups";
/// No more than this many bytes of a list are read.
const LIST_LEN_MAX: usize = 64 << 20;

/// The name in `quarantine/` of each file of a state, by its original name.
type Files = BTreeMap<String, String>;

/// One preserved state of the directory.
pub(crate) struct Preserved {
    /// The id of its newest segment.
    pub(crate) newest: SegmentId,
    /// Its segments and index files.
    pub(crate) files: Files,
    lines: BTreeSet<String>,
}

impl Preserved {
    /// Returns the complete states, oldest first.
    ///
    /// # Errors
    /// `Io`.
    pub(crate) fn all(fs: &dyn Fs) -> Result<Vec<Self>> {
        let states = list_states(fs)?.into_iter();
        states.filter_map(|(newest, files)| Self::read(fs, newest, files).transpose()).collect()
    }

    fn read(fs: &dyn Fs, newest: SegmentId, mut files: Files) -> Result<Option<Self>> {
        let Some(name) = files.remove(LIST) else { return Ok(None) };
        let read = fs.open(Dir::Quarantine, &name, Access::Read).and_then(|file| {
            let len = usize::try_from(file.len()?).unwrap_or(usize::MAX);
            read_up_to(&*file, 0, len.min(LIST_LEN_MAX))
        });
        let read = read.map_err(|e| Error::io("read", fs.file_path(Dir::Quarantine, &name), e));
        let Some(bytes) = unless_lost(read)? else { return Ok(None) };
        let lines: BTreeSet<_> = String::from_utf8_lossy(&bytes).lines().map(Into::into).collect();
        let listed = lines.iter().filter_map(|line: &String| line.strip_prefix("file "));
        let is_complete = listed.eq(files.keys().map(String::as_str));
        Ok(is_complete.then_some(Self { newest, files, lines }))
    }

    /// Returns whether this is the state in which the group was found to have this corruption.
    pub(crate) fn describes(&self, number: GroupNumber, cause: &GroupCorruption) -> bool {
        self.lines.contains(&group_line(number, cause))
    }
}

fn group_line(number: GroupNumber, cause: &GroupCorruption) -> String {
    format!("group {number} segment {} offset {}", cause.segment, cause.offset)
}

/// Lists the files of each state, complete or not.
fn list_states(fs: &dyn Fs) -> Result<BTreeMap<SegmentId, Files>> {
    let mut states: BTreeMap<_, Files> = BTreeMap::new();
    for file in list(fs, Dir::Quarantine)? {
        if let Some((original, newest)) = file.name.rsplit_once(SEPARATOR)
            && let Ok(newest) = newest.parse::<SegmentId>()
        {
            states.entry(newest).or_default().insert(original.to_owned(), file.name);
        }
    }
    Ok(states)
}

/// Preserves the files in `found` for `groups`, which State is about to record as corrupt. A
/// failure is only logged, because it must not stop the other groups.
pub(crate) fn preserve(fs: &dyn Fs, found: &Inventory, groups: &CorruptGroups) {
    let Some((&newest, _)) = found.segments.last_key_value().filter(|_| !groups.is_empty()) else {
        return;
    };
    // An interrupted attempt may have left files.
    let discard = || {
        let files = list_states(fs).ok().and_then(|mut states| states.remove(&newest));
        unlink_all(fs, &files.unwrap_or_default());
    };
    discard();
    if let Err(error) = write_state(fs, found, groups, newest) {
        tracing::warn!(%error, "failed to preserve the files of corrupt groups; repair them soon");
        discard();
    }
}

fn write_state(
    fs: &dyn Fs,
    found: &Inventory,
    groups: &CorruptGroups,
    newest: SegmentId,
) -> io::Result<()> {
    // Deleting a preserved segment frees no space, so the log needs as much again, and room to
    // reclaim in.
    if fs.free_space()? / 2 < found.segments.values().sum() {
        return Err(ErrorKind::StorageFull.into());
    }
    fs.make_dirs()?;
    let mut text = String::new();
    let segments = found.segments.keys().copied().map(segment_name);
    for name in segments.chain(found.indexes.keys().copied().map(index_name)) {
        let target = format!("{name}{SEPARATOR}{newest}");
        fs.link((Dir::Root, &name), (Dir::Quarantine, &target)).or_else(|_| {
            quarantine::copy(fs, &*fs.open(Dir::Root, &name, Access::Read)?, &target)
        })?;
        text.push_str(&format!("file {name}\n"));
    }
    text.extend(groups.iter().map(|(&number, cause)| group_line(number, cause) + "\n"));
    let list = fs.create(Dir::Quarantine, &format!("{LIST}{SEPARATOR}{newest}"))?;
    write_full(&*list, text.as_bytes(), 0)?;
    // DURABILITY: the list and the names, before State releases the originals.
    list.sync()?;
    fs.sync_dir(Dir::Quarantine)
}

/// Deletes the states that describe none of the `corrupt` groups. A durable State must show that
/// no other group is corrupt. After a failure, the next open tries again.
pub(super) fn release(fs: &dyn Fs, corrupt: &CorruptGroups) {
    let is_needed = |it: Preserved| corrupt.iter().any(|(&n, cause)| it.describes(n, cause));
    for (newest, files) in list_states(fs).unwrap_or_default() {
        let state = Preserved::read(fs, newest, files.clone());
        if state.is_ok_and(|state| !state.is_some_and(is_needed)) {
            unlink_all(fs, &files);
        }
    }
}

fn unlink_all(fs: &dyn Fs, files: &Files) {
    for name in files.values() {
        // DURABILITY: no directory sync. If the file reappears, the next open removes it again.
        if let Err(error) = fs.unlink(Dir::Quarantine, name) {
            tracing::warn!(name, %error, "failed to delete a preserved file");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{directory::list_files, error::Reason, fs::sim::SimFs};

    #[test]
    fn segments_are_preserved_only_if_twice_their_length_is_free() {
        for (free, state_count) in [(124 << 10, 0), (128 << 10, 1)] {
            let fs = SimFs::new(1);
            fs.make_dirs().unwrap();
            fs.write_file(Dir::Root, &segment_name(1), &vec![1; 64 << 10]);
            fs.set_capacity(Some(fs.used() + free));
            let cause = GroupCorruption { segment: 1, offset: 0, reason: Reason::Entries };
            preserve(&fs, &list_files(&fs).unwrap(), &CorruptGroups::from([(1, cause)]));
            assert_eq!(Preserved::all(&fs).unwrap().len(), state_count, "{free} bytes are free");
        }
    }
}
