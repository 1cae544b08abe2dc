//! The names that renamed methods have in release 0.1.0. Each calls the method that replaced it.
//!
//! They stay in the documentation, because `cargo semver-checks` treats hiding one as removing it.

use std::{future::Future, io};

use crate::{
    local::{LocalCluster, proxy::Proxy},
    server::Server,
};

impl LocalCluster {
    /// The name of [`Self::reserve_node`] in release 0.1.0.
    ///
    /// # Errors
    /// The same as that method.
    pub fn invite(&mut self) -> io::Result<u64> {
        self.reserve_node()
    }

    /// The name of [`Self::save_node`] in release 0.1.0.
    ///
    /// # Errors
    /// The same as that method.
    pub fn keep(&mut self, id: u64) -> io::Result<()> {
        self.save_node(id)
    }

    /// The name of [`Self::discard_node`] in release 0.1.0.
    ///
    /// # Errors
    /// The same as that method.
    pub fn send_away(&mut self, id: u64) -> io::Result<()> {
        self.discard_node(id)
    }

    /// The name of [`Self::move_raft_listener`] in release 0.1.0.
    ///
    /// # Errors
    /// The same as that method.
    pub fn step_back(&mut self, id: u64) -> io::Result<u16> {
        self.move_raft_listener(id)
    }
}

impl Proxy {
    /// The name of [`Self::add_front`] in release 0.1.0.
    ///
    /// # Errors
    /// The same as that method.
    pub fn stand_before(&mut self, node: u64, port: u16, at: u16) -> io::Result<u16> {
        self.add_front(node, port, at)
    }
}

impl Server {
    /// The name of [`Self::with_write_limit`] in release 0.1.0.
    #[must_use]
    pub fn with_write_room(self, kib: u32) -> Self {
        self.with_write_limit(kib)
    }

    /// The name of [`Self::redirect_clients`] in release 0.1.0.
    pub async fn give_way<T>(&self, hand_over: impl Future<Output = T>) -> T {
        self.redirect_clients(hand_over).await
    }
}
