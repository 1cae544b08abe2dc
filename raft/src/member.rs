//! The address and other data of a member, as the cluster stores them.
//!
//! This data is stored in configuration entries and snapshots, so every node can reach the others
//! without a configuration file. It is opaque to the core: the transport reads the address, and the
//! application reads the rest.

use std::net::SocketAddr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The maximum length of [`Member::about`], in bytes.
pub const ABOUT_MAX: usize = 48;

/// The replicated information about one member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The member's Raft address, or `None` if each node is configured with it at start-up.
    pub address: Option<SocketAddr>,
    /// Application-defined data, at most [`ABOUT_MAX`] bytes.
    pub about: Bytes,
}

impl Member {
    /// A node that listens at `address`.
    #[must_use]
    pub fn at(address: SocketAddr) -> Self {
        Self { address: Some(address), about: Bytes::new() }
    }
}
