//! Adds nodes to a running local cluster.
//!
//! A new node has ports and a process, but is not a member until `RAFT ADD` succeeds. Only then
//! should the caller save it to the cluster file, so that a reopened cluster does not wait for a
//! node that never joined.

use std::{
    io,
    net::{IpAddr, Ipv4Addr},
};

use super::{LocalCluster, file, ports::bind};
use crate::members::{Member, Members};

impl LocalCluster {
    /// Reserves an id and ports for a new node, and returns the id. The node will start with
    /// `--create --join`. Call [`Self::save_node`] once `RAFT ADD` has succeeded, or
    /// [`Self::discard_node`] if it has failed.
    ///
    /// # Errors
    /// Fails if the ports cannot be bound.
    pub fn reserve_node(&mut self) -> io::Result<u64> {
        let id = self.file.members.iter().map(|(id, _)| id).max().unwrap_or(0) + 1;
        let [http, client, raft] = [bind(0)?, bind(0)?, bind(0)?];
        let (client_port, raft_port) = (client.local_addr()?.port(), raft.local_addr()?.port());
        let http_port = http.local_addr()?.port();
        [http, client, raft].into_iter().for_each(|bound| self.hold_port(bound));
        let member = Member { ip: IpAddr::V4(Ipv4Addr::LOCALHOST), client_port, raft_port };
        self.set_members(self.file.members.iter().chain([(id, member)]).collect());
        if self.file.http_ports.len() + 1 == self.file.members.len() {
            self.file.http_ports.push(http_port);
        }
        self.joining.insert(id);
        Ok(id)
    }

    /// Adds a node from [`Self::reserve_node`] to the cluster file. Later starts use its existing
    /// log.
    ///
    /// # Errors
    /// Fails if the cluster file cannot be written.
    pub fn save_node(&mut self, id: u64) -> io::Result<()> {
        if self.joining.remove(&id) {
            file::save(&self.dir, &self.file)?;
        }
        Ok(())
    }

    /// Kills a node from [`Self::reserve_node`], releases its id and deletes its directory. Does
    /// nothing if the node has been saved.
    ///
    /// # Errors
    /// Fails if the process cannot be killed or the directory cannot be deleted.
    pub fn discard_node(&mut self, id: u64) -> io::Result<()> {
        if !self.joining.remove(&id) {
            return Ok(());
        }
        self.kill(id)?;
        self.started.remove(&id);
        let position = self.file.members.iter().position(|(member, _)| member == id);
        if let Some(position) = position.filter(|at| *at < self.file.http_ports.len()) {
            self.file.http_ports.remove(position);
        }
        self.set_members(self.file.members.iter().filter(|(member, _)| *member != id).collect());
        match std::fs::remove_dir_all(self.node_dir(id)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    fn set_members(&mut self, members: Vec<(u64, Member)>) {
        if let Some(members) = Members::new(members) {
            self.file.members = members;
        }
    }
}
