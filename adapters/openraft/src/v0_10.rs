//! openraft 0.10: [`Node`], [`LogStore`], [`LogReader`] and [`StateMachine`].
//!
//! This module implements openraft's traits on top of the crate's version-independent backend.
//! New applications should import the types from [`message_pack`].

mod log;
mod machine;
mod migrate;
mod node;
mod release;
mod transfer;
mod voters;

pub use log::{LogReader, LogStore};
pub use machine::{SnapshotBuilder, StateMachine};
pub use node::Node;
pub use transfer::receive_verified;

use openraft::{
    NodeId, RaftTypeConfig,
    type_config::alias::{CommittedLeaderIdOf, SnapshotMetaOf, VoteOf},
    vote::{RaftTerm, leader_id_adv, leader_id_std},
};

use crate::codec::{Codec, LeaderTag};

/// The types of this version with the recommended codec, [`MessagePack`](crate::MessagePack).
///
/// Use these in a new application. The generic stores have no default codec.
pub mod message_pack {
    use crate::MessagePack;

    /// A [`LogStore`](super::LogStore) that uses MessagePack.
    pub type LogStore<C> = super::LogStore<C, MessagePack>;
    /// A [`StateMachine`](super::StateMachine) that uses MessagePack.
    pub type StateMachine<C, A> = super::StateMachine<C, A, MessagePack>;
    /// A [`Node`](super::Node) that uses MessagePack.
    pub type Node<C, SM> = super::Node<C, SM, MessagePack>;
}

/// A codec for everything that a node with this type configuration stores. It is implemented for
/// any type that is a [`Codec`] for the entry, the vote and the snapshot metadata.
pub trait Codecs<C: RaftTypeConfig>:
    Codec<C::Entry> + Codec<VoteOf<C>> + Codec<SnapshotMetaOf<C>>
{
}

impl<C: RaftTypeConfig, K> Codecs<C> for K where
    K: Codec<C::Entry> + Codec<VoteOf<C>> + Codec<SnapshotMetaOf<C>>
{
}

/// A type configuration whose leader ids fit the header of an entry; see [`LeaderTag`].
pub trait Config:
    RaftTypeConfig<LeaderId: openraft::vote::RaftLeaderId<Committed: LeaderTag>>
{
}

impl<C> Config for C
where
    C: RaftTypeConfig,
    CommittedLeaderIdOf<C>: LeaderTag,
{
}

impl<T: RaftTerm + TryFrom<u64>> LeaderTag for leader_id_std::CommittedLeaderId<T> {
    fn to_header(&self) -> Option<(u64, u64)> {
        Some((self.term.as_u64()?, 0))
    }

    fn from_header(term: u64, tag: u64) -> Option<Self> {
        (tag == 0).then_some(Self { term: term.try_into().ok()? })
    }
}

impl<T, N> LeaderTag for leader_id_adv::LeaderId<T, N>
where
    T: RaftTerm + TryFrom<u64>,
    N: NodeId + TryFrom<u64> + TryInto<u64>,
{
    fn to_header(&self) -> Option<(u64, u64)> {
        Some((self.term.as_u64()?, self.node_id.clone().try_into().ok()?))
    }

    fn from_header(term: u64, tag: u64) -> Option<Self> {
        Some(Self { term: term.try_into().ok()?, node_id: tag.try_into().ok()? })
    }
}

/// Each store compiles with a codec, and none without.
///
/// ```
/// use hardlog_openraft::{Bincode, v0_10::*};
/// fn f0<C: Config>(_: LogStore<C, Bincode>) {}
/// fn f1<C: Config>(_: LogReader<C, Bincode>) {}
/// fn f2<C: Config>(_: StateMachine<C, (), Bincode>) {}
/// fn f3<C: Config>(_: SnapshotBuilder<C, (), Bincode>) {}
/// ```
/// ```compile_fail
/// use hardlog_openraft::v0_10::*;
/// fn f<C: Config>(_: LogStore<C>) {}
/// ```
/// ```compile_fail
/// use hardlog_openraft::v0_10::*;
/// fn f<C: Config>(_: LogReader<C>) {}
/// ```
/// ```compile_fail
/// use hardlog_openraft::v0_10::*;
/// fn f<C: Config>(_: StateMachine<C, ()>) {}
/// ```
/// ```compile_fail
/// use hardlog_openraft::v0_10::*;
/// fn f<C: Config>(_: SnapshotBuilder<C, ()>) {}
/// ```
#[cfg(doctest)]
mod no_default_codec {}
