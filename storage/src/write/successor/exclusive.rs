//! Sequences of syncs and rotations that no other thread's write may interrupt.

use std::sync::MutexGuard;

use super::Rotator;
use crate::{
    error::Result,
    fs::SyncPoint,
    stream::Room,
    write::{Writer, full::SpaceRequest},
};

impl<'a> Rotator<'a> {
    /// Makes room for a batch, and returns the writer without having unlocked it. Returns `None` if
    /// `make_request` cancels the write, or if it must wait for a reclamation pass.
    #[cold]
    pub(in crate::write) fn into_room(
        mut self,
        make_request: &mut impl FnMut(&mut Writer) -> Result<Option<SpaceRequest>>,
    ) -> Result<Option<MutexGuard<'a, Writer>>> {
        loop {
            self.writer.stream.check_poison()?;
            let Some(request) = make_request(&mut self.writer)? else { return Ok(None) };
            let Writer { space, stream, .. } = &mut *self.writer;
            match space.admit(stream, request, true)? {
                Room::Here => return Ok(Some(self.writer.writer)),
                Room::AfterReclaim => return Ok(None),
                // DURABILITY: the batches in the write window, which this acknowledges.
                Room::AfterSync => self.sync(SyncPoint::Batches)?,
                Room::AfterExtension(_) => space.extend_for(stream, request)?,
                Room::InSuccessor => self.rotate(request.class)?,
            }
        }
    }
}
