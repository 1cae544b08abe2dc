//! What a raft-engine directory holds of each group: entries, hard state, membership.
//!
//! Above: the import. Below: `raft-engine`, on a `view` of the directory. Nothing is believed: indexes
//! and commit must fit.

use hardlog::EntryId;
use hardlog_raft_rs::raft::eraftpb::{ConfState, Entry, HardState};
use protobuf::{CodedInputStream, Message};
use raft_engine::{Config, Engine, MessageExt};

use crate::{Committed, Error, Plan, Result, view::View};

/// Bytes of entries that are held at once.
const CHUNK: usize = 4 << 20;

/// Under which key a group keeps its hard state, and in which form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StateKey {
    /// TiKV's `RaftLocalState`: a hard state and the last index.
    Local(Vec<u8>),
    /// A `HardState` of raft-rs.
    Bare(Vec<u8>),
}

impl Default for StateKey {
    /// As TiKV keeps it.
    fn default() -> Self {
        Self::Local(b"R".to_vec())
    }
}

/// What was found of a group, and copied.
#[derive(Clone, Debug, PartialEq)]
pub struct Group {
    /// Its number: the region's.
    pub id: u64,
    /// First index.
    pub first: u64,
    /// Last index; one less than the first where there are no entries.
    pub last: u64,
    /// Term, vote and commit.
    pub hard_state: HardState,
}

/// A group that can be copied.
pub(crate) struct Found {
    pub(crate) group: Group,
    /// Id of the last committed entry, where that is the one before the first.
    pub(crate) before: Option<EntryId>,
}

/// Tells raft-engine what an entry is.
struct Entries;

impl MessageExt for Entries {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

/// An open raft-engine directory.
pub(crate) struct Source {
    engine: Engine,
    /// Behind the engine, which ends first.
    view: View,
}

impl Source {
    pub(crate) fn open(view: View) -> Result<Self> {
        let dir = view.dir().to_string_lossy().into_owned();
        Ok(Self { engine: Engine::open(Config { dir, ..Config::default() })?, view })
    }

    /// Ends it.
    ///
    /// # Errors
    /// `Io` where something of the view is left.
    pub(crate) fn close(self) -> Result<()> {
        drop(self.engine);
        self.view.remove()
    }

    /// All groups, in order.
    pub(crate) fn groups(&self) -> Vec<u64> {
        let mut groups = self.engine.raft_groups();
        groups.sort_unstable();
        groups
    }

    /// A group, if there is anything of Raft in it; or why it is refused: what it needs is not here.
    ///
    /// # Errors
    /// `Group` where what is here contradicts itself.
    pub(crate) fn group(
        &self,
        id: u64,
        key: &StateKey,
        known: &[Committed],
    ) -> Result<Option<Result<Found, String>>> {
        let bad = |why: &str| Error::Group { group: id, why: why.to_owned() };
        let window = self.engine.first_index(id).zip(self.engine.last_index(id));
        let state = match (window, self.engine.get(id, key.bytes())) {
            (None, None) => return Ok(None),
            (Some(_), None) => return Err(bad("entries and no hard state under the given key")),
            (_, Some(state)) => state,
        };
        let (hard_state, told) =
            key.decode(&state).map_err(|e| bad(&format!("its hard state: {e}")))?;
        let commit = hard_state.commit;
        // Without entries all were compacted, and only committed ones are.
        let (first, last) = window.unwrap_or((commit.saturating_add(1), commit));
        let committed = commit.checked_add(1).is_some_and(|next| next >= first);
        if first == 0 || (last < first && window.is_some()) || !committed || commit > last {
            return Err(bad(&format!("entries {first} to {last} with commit {commit}")));
        }
        if told > last {
            return Err(bad(&format!("entries up to {last}, and its state tells of {told}")));
        }
        if last == 0 {
            // With the members of others it could be elected, and bring an empty log.
            let why = "a hard state and no entries, nor were there any: remove the replica and add \
                       it again";
            return Ok(Some(Err(why.to_owned())));
        }
        let group = Group { id, first, last, hard_state };
        let found = before(&group, known).map(|before| Found { group, before });
        Ok(Some(found))
    }

    /// Calls `with` for each key of a group.
    pub(crate) fn each_key(&self, id: u64, mut with: impl FnMut(&[u8])) -> Result<()> {
        Ok(self.engine.scan_raw_messages(id, None, None, false, |key, _| {
            with(key);
            true
        })?)
    }

    /// Calls `with` with all entries of a group, a few at a time, in order and without a hole.
    ///
    /// # Errors
    /// Of raft-engine, of `with`; `Group` where one is missing.
    pub(crate) fn each_chunk(
        &self,
        group: &Group,
        mut with: impl FnMut(&[Entry]) -> Result<()>,
    ) -> Result<()> {
        let mut next = group.first;
        let mut chunk = Vec::new();
        while next <= group.last {
            chunk.clear();
            let end = group.last + 1;
            self.engine.fetch_entries_to::<Entries>(
                group.id,
                next,
                end,
                Some(CHUNK),
                &mut chunk,
            )?;
            let expected = next..;
            let in_order = chunk.iter().zip(expected).all(|(entry, index)| entry.index == index);
            if chunk.is_empty() || !in_order {
                let why = format!("entry {next} is missing");
                return Err(Error::Group { group: group.id, why });
            }
            with(&chunk)?;
            next += chunk.len() as u64;
        }
        Ok(())
    }
}

/// Id of the last committed entry of a group where that is the one before the first, and 0 is none.
///
/// # Errors
/// What to do where nobody has told its term.
fn before(group: &Group, known: &[Committed]) -> Result<Option<EntryId>, String> {
    let Group { id, first, hard_state: HardState { commit: index, .. }, .. } = *group;
    if index >= first || index == 0 {
        return Ok(None);
    }
    let fits =
        |of: Option<u64>| known.iter().find(|known| known.group == of && known.index == index);
    match fits(Some(id)).or_else(|| fits(None)) {
        Some(known) => Ok(Some(EntryId::new(index, known.term))),
        None => Err(format!(
            "its last committed entry, {index}, was compacted, and raft-engine does not hold the \
             term of that: give it with --committed {id}:{index}:TERM"
        )),
    }
}

impl StateKey {
    pub(crate) fn bytes(&self) -> &[u8] {
        match self {
            Self::Local(key) | Self::Bare(key) => key,
        }
    }

    /// The hard state, and the last index where that stands beside it, else 0.
    fn decode(&self, bytes: &[u8]) -> Result<(HardState, u64), protobuf::ProtobufError> {
        let (mut hard_state, mut last) = (HardState::default(), 0);
        match self {
            Self::Bare(_) => hard_state.merge_from_bytes(bytes)?,
            Self::Local(_) => {
                let mut input = CodedInputStream::from_bytes(bytes);
                while !input.eof()? {
                    let (field, wire_type) = input.read_tag_unpack()?;
                    match field {
                        1 => input.merge_message(&mut hard_state)?,
                        2 => last = input.read_uint64()?,
                        _ => input.skip_field(wire_type)?,
                    }
                }
            }
        }
        Ok((hard_state, last))
    }
}

/// The membership of a group, if there is one: under the plan's key, else the plan's voters.
pub(crate) fn members_of(source: &Source, id: u64, plan: &Plan) -> Result<Option<ConfState>> {
    let kept = plan.members_key.as_ref().and_then(|key| source.engine.get(id, key));
    if let Some(bytes) = kept {
        let mut members = ConfState::default();
        members
            .merge_from_bytes(&bytes)
            .map_err(|e| Error::Group { group: id, why: format!("its membership: {e}") })?;
        return Ok(Some(members));
    }
    let voters = Some(&plan.voters).filter(|voters| !voters.is_empty());
    Ok(voters.map(|voters| ConfState::from((voters.clone(), Vec::new()))))
}
