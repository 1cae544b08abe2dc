//! Reads each group's entries, hard state and membership from raft-engine's files.
//! Checks that the indexes and the commit index are consistent.

use std::path::Path;

use hardlog::EntryId;
use hardlog_raft_engine::{Config, convert};
use hardlog_raft_rs::raft::eraftpb::{ConfState, Entry, HardState};
use protobuf::{CodedInputStream, Message, rt::unexpected_wire_type, wire_format::WireType};

use crate::{Committed, Error, Plan, Result};

/// Bytes of entries read at a time.
const CHUNK: usize = 4 << 20;

/// The key and format of a group's hard state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StateKey {
    /// TiKV's `RaftLocalState`: a hard state and the last index.
    Local(Vec<u8>),
    /// A `HardState` of raft-rs.
    Bare(Vec<u8>),
}

impl Default for StateKey {
    /// TiKV's key and format.
    fn default() -> Self {
        Self::Local(b"R".to_vec())
    }
}

/// A summary of an imported group.
#[derive(Clone, Debug, PartialEq)]
pub struct Group {
    /// The group's number, which is the region id in TiKV.
    pub id: u64,
    /// First index.
    pub first: u64,
    /// Last index; one less than the first if there are no entries.
    pub last: u64,
    /// Term, vote and commit index.
    pub hard_state: HardState,
}

/// A group that can be copied.
pub(crate) struct SourceGroup {
    pub(crate) group: Group,
    /// The id of the last committed entry, if that entry immediately precedes the first one.
    pub(crate) before: Option<EntryId>,
}

/// An open raft-engine directory.
pub(crate) struct Source {
    files: convert::source::Source,
}

impl Source {
    pub(crate) fn open(from: &[&Path], config: &Config) -> Result<Self> {
        Ok(Self { files: convert::source::Source::open(from, config)? })
    }

    /// All groups, in order.
    pub(crate) fn groups(&self) -> Vec<u64> {
        self.files.regions().collect()
    }

    fn entry(&self, group: u64, index: u64) -> Result<Entry> {
        let mut entry = Entry::default();
        let encoded = self.files.entry(group, index)?;
        entry.merge_from_bytes(&encoded).map_err(raft_engine::Error::from)?;
        if entry.index != index {
            let why = format!("entry {index} is not one of raft-rs; convert it with --regions");
            return Err(Error::Group { group, why });
        }
        Ok(entry)
    }

    /// Reads a group's Raft state. Returns `None` if it has none, and an inner `Err` with the
    /// reason if the group must be skipped because required data is missing.
    ///
    /// # Errors
    /// `Group` if the stored state is inconsistent.
    pub(crate) fn group(
        &self,
        id: u64,
        key: &StateKey,
        known: &[Committed],
    ) -> Result<Option<Result<SourceGroup, String>>> {
        let bad = |why: &str| Error::Group { group: id, why: why.to_owned() };
        let range = self.files.indexes(id).next().zip(self.files.indexes(id).next_back());
        let state = match (range, self.files.get(id, key.bytes())) {
            (None, None) => return Ok(None),
            (Some(_), None) => {
                return Err(bad("it has entries but no hard state under the given key"));
            }
            (_, Some(state)) => state,
        };
        let (hard_state, recorded_last) = key.decode(state).map_err(|e| {
            bad(&format!(
                "cannot decode its hard state: {e}; pass the key of a RaftLocalState with \
                 --local-state, or that of a HardState with --hard-state"
            ))
        })?;
        let commit = hard_state.commit;
        // If there are no entries, all were compacted, and only committed entries are compacted.
        let (first, last) = range.unwrap_or((commit.saturating_add(1), commit));
        // Whether every entry before `first` is committed.
        let prefix_committed = commit.checked_add(1).is_some_and(|next| next >= first);
        if first == 0 || (last < first && range.is_some()) || !prefix_committed || commit > last {
            return Err(bad(&format!(
                "inconsistent log: entries {first} to {last} with commit {commit}"
            )));
        }
        if recorded_last > last {
            return Err(bad(&format!(
                "the entries end at {last}, but its state records {recorded_last}"
            )));
        }
        if let Some(entry) = range.map(|_| self.entry(id, last)).transpose()?
            && entry.term > hard_state.term
        {
            return Err(bad(&format!(
                "its hard state has term {}, but entry {last} has term {}; check the key of the \
                 hard state, or let the node catch up and stop it cleanly",
                hard_state.term, entry.term
            )));
        }
        if last == 0 {
            // Given a membership, this replica could be elected with an empty log.
            let why = "it has a hard state but never had entries; remove the replica and add it \
                       again";
            return Ok(Some(Err(why.to_owned())));
        }
        let group = Group { id, first, last, hard_state };
        let found = before(&group, known).map(|before| SourceGroup { group, before });
        Ok(Some(found))
    }

    /// Calls `with` for each key of a group.
    pub(crate) fn each_key(&self, id: u64, mut with: impl FnMut(&[u8])) {
        self.files.values(id).for_each(|(key, _)| with(key));
    }

    /// Calls `with` for all entries of a group, in order and in chunks of bounded size.
    ///
    /// # Errors
    /// Those of `with`; `Source` or `Group` if an entry is damaged; `Io`.
    pub(crate) fn each_chunk(
        &self,
        group: &Group,
        mut with: impl FnMut(&[Entry]) -> Result<()>,
    ) -> Result<()> {
        let mut chunk = Vec::new();
        let mut len = 0;
        for index in group.first..=group.last {
            let entry = self.entry(group.id, index)?;
            let entry_len = entry.compute_size() as usize;
            if len + entry_len > CHUNK && !chunk.is_empty() {
                with(&chunk)?;
                chunk.clear();
                len = 0;
            }
            len += entry_len;
            chunk.push(entry);
        }
        if !chunk.is_empty() {
            with(&chunk)?;
        }
        Ok(())
    }
}

/// Returns the id of the last committed entry if that entry immediately precedes the first one and
/// its index is not 0.
///
/// # Errors
/// Instructions for the operator, if `known` does not contain the entry's term.
fn before(group: &Group, known: &[Committed]) -> Result<Option<EntryId>, String> {
    let Group { id, first, hard_state: HardState { commit: index, .. }, .. } = *group;
    if index >= first || index == 0 {
        return Ok(None);
    }
    let find_for_group =
        |of: Option<u64>| known.iter().find(|known| known.group == of && known.index == index);
    match find_for_group(Some(id)).or_else(|| find_for_group(None)) {
        Some(known) => Ok(Some(EntryId::new(index, known.term))),
        None => Err(format!(
            "its last committed entry, {index}, was compacted, and raft-engine does not store its \
             term; pass it with --committed {id}:{index}:TERM"
        )),
    }
}

impl StateKey {
    pub(crate) fn bytes(&self) -> &[u8] {
        match self {
            Self::Local(key) | Self::Bare(key) => key,
        }
    }

    /// Decodes the hard state and the last index, which is 0 if the format does not include it.
    fn decode(&self, bytes: &[u8]) -> Result<(HardState, u64), protobuf::ProtobufError> {
        let (mut hard_state, mut last) = (HardState::default(), 0);
        match self {
            Self::Bare(_) => hard_state.merge_from_bytes(bytes)?,
            Self::Local(_) => {
                let mut input = CodedInputStream::from_bytes(bytes);
                while !input.eof()? {
                    let (field, wire_type) = input.read_tag_unpack()?;
                    match (field, wire_type) {
                        (1, WireType::WireTypeLengthDelimited) => {
                            input.merge_message(&mut hard_state)?;
                        }
                        (2, WireType::WireTypeVarint) => last = input.read_uint64()?,
                        (1 | 2, _) => return Err(unexpected_wire_type(wire_type)),
                        _ => input.skip_field(wire_type)?,
                    }
                }
            }
        }
        Ok((hard_state, last))
    }
}

/// Returns the membership stored under the plan's key, or else the plan's voters, if any.
pub(crate) fn members_of(source: &Source, id: u64, plan: &Plan) -> Result<Option<ConfState>> {
    let stored = plan.members_key.as_ref().and_then(|key| source.files.get(id, key));
    if let Some(bytes) = stored {
        let mut members = ConfState::default();
        members.merge_from_bytes(bytes).map_err(|e| Error::Group {
            group: id,
            why: format!("cannot decode its membership: {e}"),
        })?;
        return Ok(Some(members));
    }
    let voters = Some(&plan.voters).filter(|voters| !voters.is_empty());
    Ok(voters.map(|voters| ConfState::from((voters.clone(), Vec::new()))))
}
