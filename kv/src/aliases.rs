//! The released names of renamed methods. Each calls the method that replaced it.

use std::{future::Future, io};

use crate::{
    local::{LocalCluster, proxy::Proxy},
    server::Server,
};

impl LocalCluster {
    /// The released name of [`Self::reserve_node`].
    ///
    /// # Errors
    /// The same as that method.
    pub fn invite(&mut self) -> io::Result<u64> {
        self.reserve_node()
    }

    /// The released name of [`Self::save_node`].
    ///
    /// # Errors
    /// The same as that method.
    pub fn keep(&mut self, id: u64) -> io::Result<()> {
        self.save_node(id)
    }

    /// The released name of [`Self::discard_node`].
    ///
    /// # Errors
    /// The same as that method.
    pub fn send_away(&mut self, id: u64) -> io::Result<()> {
        self.discard_node(id)
    }

    /// The released name of [`Self::move_raft_listener`].
    ///
    /// # Errors
    /// The same as that method.
    pub fn step_back(&mut self, id: u64) -> io::Result<u16> {
        self.move_raft_listener(id)
    }
}

impl Proxy {
    /// The released name of [`Self::add_front`].
    ///
    /// # Errors
    /// The same as that method.
    pub fn stand_before(&mut self, node: u64, port: u16, at: u16) -> io::Result<u16> {
        self.add_front(node, port, at)
    }
}

impl Server {
    /// The released name of [`Self::with_write_limit`].
    #[must_use]
    pub fn with_write_room(self, kib: u32) -> Self {
        self.with_write_limit(kib)
    }

    /// The released name of [`Self::redirect_clients`].
    pub async fn give_way<T>(&self, hand_over: impl Future<Output = T>) -> T {
        self.redirect_clients(hand_over).await
    }
}
