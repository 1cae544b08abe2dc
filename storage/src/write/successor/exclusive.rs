//! Sequences of syncs and rotations that no other thread's write may interrupt.

use std::sync::MutexGuard;

use super::Rotator;
use crate::{
    error::Result,
    fs::SyncPoint,
    group::SpaceClass,
    stream::Room,
    write::{CLOSED, Wait, Writer, full::SpaceRequest},
};

impl<'a> Rotator<'a> {
    /// Makes room for a batch, and returns the writer without having unlocked it. Returns `None` if
    /// `make_request` cancels the write, or if it must wait for reclamation.
    #[cold]
    pub(in crate::write) fn into_room(
        mut self,
        make_request: &mut impl FnMut(&mut Writer) -> Result<Option<SpaceRequest>>,
    ) -> Result<Option<MutexGuard<'a, Writer>>> {
        loop {
            self.writer.stream.health.check_poison()?;
            let Some(request) = make_request(&mut self.writer)? else { return Ok(None) };
            if request.held_mark.is_some() {
                return Ok(None);
            }
            let Writer { space, stream, .. } = &mut *self.writer;
            match space.admit(stream, request, Wait::Yes)? {
                Room::Here => return Ok(Some(self.writer.writer)),
                Room::AfterReclaim => return Ok(None),
                // DURABILITY: the batches in the write window, which this acknowledges.
                Room::AfterSync => self.sync(SyncPoint::Batches)?,
                Room::AfterExtension(_) => space.extend_for(stream, request)?,
                Room::InSuccessor => self.rotate(request.class)?,
            }
        }
    }

    /// Records the durable sequence number in a marker, which the caller syncs, unless a synced one
    /// covers all batches. A successor serves as the proof if the active segment takes no marker.
    pub(in crate::write) fn write_proof(&mut self) -> Result<()> {
        if self.writer.stream.health.is_halted() {
            // The segment may end in a torn write, even if all of its batches are proven.
            return self.replace_failed_segment();
        }
        let offsets = self.writer.stream.offsets();
        let is_proven = offsets.synced_marker_seq() >= offsets.seq();
        // On a full disk, the missing proof is not worth a standby file.
        if is_proven || self.writer.write_marker()? || self.writer.space.is_full() {
            return Ok(());
        }
        self.rotate(SpaceClass::Vote)
    }

    /// Proves all batches durable, and then rejects all writes.
    pub(in crate::write) fn close(mut self) -> Result<()> {
        // DURABILITY: the last batches, before the marker that records them as durable.
        self.sync(SyncPoint::Batches)?;
        self.write_proof()?;
        // DURABILITY: the marker, so that the next open finds no unsynced write.
        self.sync(SyncPoint::Batches)?;
        self.writer.stream.health.poison(CLOSED.to_owned());
        Ok(())
    }
}
