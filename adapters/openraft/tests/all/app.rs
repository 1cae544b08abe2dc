//! The application used in these tests: a list of lines.

use std::io::{BufRead, BufReader, Cursor, Read, Result, Write};

use hardlog_openraft::App;
use openraft::{
    EntryPayload, Membership,
    impls::BasicNode,
    vote::{RaftCommittedLeaderId, leader_id_std},
};

openraft::declare_raft_types!(
    /// Leader ids with a node id, which is stored in the tag of the entry header.
    pub(crate) Advanced:
        D = String,
        R = usize,
);

openraft::declare_raft_types!(
    /// Leader ids that consist of a term only.
    pub(crate) Standard:
        D = String,
        R = usize,
        LeaderId = leader_id_std::LeaderId<u64, u64>,
);

openraft09::declare_raft_types!(
    /// The type configuration for openraft 0.9.
    pub(crate) Config09:
        D = String,
        R = usize,
);

/// Turns a generated payload into a command of the same length. Zeros and JSON stay as they are,
/// but an embedded CRC does not.
pub(crate) fn to_ascii(mut payload: Vec<u8>) -> String {
    payload.iter_mut().for_each(|byte| *byte &= 0x7F);
    String::from_utf8(payload).unwrap()
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Lines(pub(crate) Vec<String>);

impl Lines {
    fn append(&mut self, line: Option<&String>) -> usize {
        self.0.extend(line.cloned());
        self.0.len()
    }

    fn write(&self, out: &mut dyn Write) -> Result<()> {
        self.0.iter().try_for_each(|line| writeln!(out, "{line}"))
    }

    fn read(input: &mut dyn Read) -> Result<Self> {
        BufReader::new(input).lines().collect::<Result<_>>().map(Self)
    }
}

pub(crate) type Line<L> = openraft::Entry<L, EntryPayload<String, Membership<u64, BasicNode>>>;

impl<L: RaftCommittedLeaderId> App<Line<L>, usize> for Lines {
    fn apply(&mut self, entry: &Line<L>) -> usize {
        let EntryPayload::Normal(line) = &entry.payload else { return self.append(None) };
        self.append(Some(line))
    }

    fn write_to(&self, out: &mut dyn Write) -> Result<()> {
        self.write(out)
    }

    fn read_from(input: &mut dyn Read) -> Result<Self> {
        Self::read(input)
    }
}

impl App<openraft09::Entry<Config09>, usize> for Lines {
    fn apply(&mut self, entry: &openraft09::Entry<Config09>) -> usize {
        let openraft09::EntryPayload::Normal(line) = &entry.payload else {
            return self.append(None);
        };
        self.append(Some(line))
    }

    fn write_to(&self, out: &mut dyn Write) -> Result<()> {
        self.write(out)
    }

    fn read_from(input: &mut dyn Read) -> Result<Self> {
        Self::read(input)
    }
}
