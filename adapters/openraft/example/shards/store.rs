//! The state of one shard, which is a map, and the openraft type configuration.

use std::{
    collections::BTreeMap,
    fmt,
    io::{Read, Result, Write},
    ops::Range,
};

use hardlog_openraft::App;
use openraft::{EntryPayload, type_config::alias::EntryOf};
use serde::{Deserialize, Serialize};

/// A client's command.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    Set {
        key: String,
        value: String,
    },
    /// The keys from `at` on become the shard `child`.
    Split {
        at: String,
        child: u64,
    },
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Set { key, .. } => write!(f, "set {key}"),
            Self::Split { at, child } => write!(f, "split at {at} into {child}"),
        }
    }
}

// The response is true if the shard owns the key and has executed the command.
openraft::declare_raft_types!(pub(crate) C: D = Command, R = bool);

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Store {
    /// The keys that belong to this shard.
    pub(crate) range: Range<String>,
    pub(crate) map: BTreeMap<String, String>,
    /// The applied splits for which the node has not yet created a shard.
    pub(crate) splits: Vec<Split>,
}

/// Moves the upper part of a shard's range to a new shard.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Split {
    pub(crate) child: u64,
    /// The keys that move to the child.
    pub(crate) given: Range<String>,
    /// The keys that stay in the parent.
    pub(crate) kept: Range<String>,
    pub(crate) map: BTreeMap<String, String>,
}

impl App<EntryOf<C>, bool> for Store {
    fn apply(&mut self, entry: &EntryOf<C>) -> bool {
        let EntryPayload::Normal(command) = &entry.payload else { return true };
        match command {
            // The key moved to another shard after this entry was proposed, or before a restart
            // replayed it.
            Command::Set { key, .. } | Command::Split { at: key, .. }
                if !self.range.contains(key) =>
            {
                return false;
            }
            Command::Set { key, value } => drop(self.map.insert(key.clone(), value.clone())),
            // A retry of a completed split succeeds without effect.
            Command::Split { at, .. } if *at == self.range.start => {}
            Command::Split { at, child } => {
                let given = at.clone()..self.range.end.clone();
                self.range.end.clone_from(at);
                let (kept, map) = (self.range.clone(), self.map.split_off(at));
                self.splits.push(Split { child: *child, given, kept, map });
            }
        }
        true
    }

    fn write_to(&self, out: &mut dyn Write) -> Result<()> {
        Ok(serde_json::to_writer(out, self)?)
    }

    fn read_from(input: &mut dyn Read) -> Result<Self> {
        Ok(serde_json::from_reader(input)?)
    }
}
