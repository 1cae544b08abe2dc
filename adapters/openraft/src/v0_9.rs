//! openraft 0.9 with `storage-v2`: [`LogStore`], [`LogReader`], [`StateMachine`] and, with the
//! feature `v0_9`, `Node`.
//!
//! This module implements openraft's traits on top of the crate's version-independent backend.
//! New applications should import the types from [`message_pack`].
//!
//! An application that enables openraft's `single-term-leader` feature must also enable this
//! crate's feature of the same name, because it changes the leader id type.

mod log;
mod machine;
mod migrate;
#[cfg(feature = "v0_9")]
mod node;
mod resume;
mod transfer;

pub use log::{LogReader, LogStore};
pub use machine::{SnapshotBuilder, StateMachine};
#[cfg(feature = "v0_9")]
pub use node::Node;
pub use transfer::verify_snapshot;

use openraft09::{CommittedLeaderId, NodeId, RaftTypeConfig, SnapshotMeta, Vote};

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
    #[cfg(feature = "v0_9")]
    pub type Node<C> = super::Node<C, MessagePack>;
}

/// A codec for everything that a node with this type configuration stores. It is implemented for
/// any type that is a [`Codec`] for the entry, the vote and the snapshot metadata.
pub trait Codecs<C: RaftTypeConfig>:
    Codec<C::Entry> + Codec<Vote<C::NodeId>> + Codec<SnapshotMeta<C::NodeId, C::Node>>
{
}

impl<C: RaftTypeConfig, K> Codecs<C> for K where
    K: Codec<C::Entry> + Codec<Vote<C::NodeId>> + Codec<SnapshotMeta<C::NodeId, C::Node>>
{
}

/// A type configuration whose node ids are numbers, so that a leader id fits the header of an
/// entry.
pub trait Config: RaftTypeConfig<NodeId: TryFrom<u64> + TryInto<u64>> {}

impl<C: RaftTypeConfig<NodeId: TryFrom<u64> + TryInto<u64>>> Config for C {}

impl<N: NodeId + TryFrom<u64> + TryInto<u64>> LeaderTag for CommittedLeaderId<N> {
    #[cfg(not(feature = "single-term-leader"))]
    fn to_header(&self) -> Option<(u64, u64)> {
        Some((self.term, self.node_id.clone().try_into().ok()?))
    }

    #[cfg(not(feature = "single-term-leader"))]
    fn from_header(term: u64, tag: u64) -> Option<Self> {
        Some(Self::new(term, tag.try_into().ok()?))
    }

    #[cfg(feature = "single-term-leader")]
    fn to_header(&self) -> Option<(u64, u64)> {
        Some((self.term, 0))
    }

    #[cfg(feature = "single-term-leader")]
    fn from_header(term: u64, tag: u64) -> Option<Self> {
        (tag == 0).then(|| Self::new(term, N::default()))
    }
}

/// Each store compiles with a codec, and none without.
///
/// ```
/// use hardlog_openraft::{Bincode, v0_9::*};
/// fn f0<C: Config>(_: LogStore<C, Bincode>) {}
/// fn f1<C: Config>(_: LogReader<C, Bincode>) {}
/// fn f2<C: Config>(_: StateMachine<C, (), Bincode>) {}
/// fn f3<C: Config>(_: SnapshotBuilder<C, (), Bincode>) {}
/// ```
/// ```compile_fail
/// use hardlog_openraft::v0_9::*;
/// fn f<C: Config>(_: LogStore<C>) {}
/// ```
/// ```compile_fail
/// use hardlog_openraft::v0_9::*;
/// fn f<C: Config>(_: LogReader<C>) {}
/// ```
/// ```compile_fail
/// use hardlog_openraft::v0_9::*;
/// fn f<C: Config>(_: StateMachine<C, ()>) {}
/// ```
/// ```compile_fail
/// use hardlog_openraft::v0_9::*;
/// fn f<C: Config>(_: SnapshotBuilder<C, ()>) {}
/// ```
#[cfg(doctest)]
mod no_default_codec {}
