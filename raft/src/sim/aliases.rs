//! The released names of renamed methods. Each calls the method that replaced it.

use bytes::Bytes;

use super::{
    Micros,
    lab::{Applied, Lab, control::NodeStatus},
    network::NetworkConditions,
    watch::Violation,
};
use crate::call::ProposeError;

impl Lab {
    #[doc(hidden)]
    pub fn pass(&mut self, micros: Micros) -> Option<&Violation> {
        self.run_for(micros)
    }

    #[doc(hidden)]
    pub fn offer(
        &mut self,
        server: usize,
        command: &Bytes,
        done: impl FnOnce(Result<Bytes, ProposeError>) + Send + 'static,
    ) -> bool {
        self.send_proposal(server, command, done)
    }

    #[doc(hidden)]
    pub fn ask(
        &mut self,
        server: usize,
        done: impl FnOnce(Result<(), ProposeError>) + Send + 'static,
    ) -> bool {
        self.send_read(server, done)
    }

    #[doc(hidden)]
    pub fn heal_damage(&mut self) {
        self.enable_peer_repair();
    }

    #[doc(hidden)]
    pub fn mend(&mut self, server: usize) {
        self.clear_disk_faults(server);
    }

    #[doc(hidden)]
    #[must_use]
    pub fn sight(&self, server: usize) -> Option<NodeStatus> {
        self.status(server)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn everything(&self) -> Applied {
        self.all_applied()
    }
}

impl NetworkConditions {
    #[doc(hidden)]
    #[must_use]
    pub fn fine() -> Self {
        Self::reliable()
    }
}
