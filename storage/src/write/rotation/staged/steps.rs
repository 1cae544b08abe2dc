//! The order of the steps of a staged rotation.

use std::sync::Arc;

use super::{commit::commit, file::StagedFile, replay::Replay, state::StateEncoder};
use crate::{
    batch::groups::SharedState,
    core::{Core, Writer, registry::Logs},
    error::Result,
    segment::build::BlankFile,
    write::rotation::Rotation,
};

/// A staged rotation between two steps.
pub(super) struct StagedRotation {
    file: StagedFile,
    phase: Phase,
}

enum Phase {
    /// Only the list of the groups at the sealed length is known.
    Listed(Logs, SharedState),
    State(Box<StateEncoder>),
    Tail(Box<Replay>),
}

impl StagedRotation {
    /// Starts a rotation that seals the active segment at its current end.
    pub(super) fn new(core: &Core, writer: &Writer, blank: BlankFile) -> Result<Self> {
        // The predecessor is kept even if it has no live entries, for a repair to fall back on.
        let shared = writer.groups.shared_state(writer.stream.active().id());
        let phase = Phase::Listed(Arc::clone(writer.groups.logs()), shared);
        Ok(Self { file: StagedFile::new(core, writer, blank)?, phase })
    }

    /// Runs the next step. Returns `None` if the rotation is committed or has to be cancelled.
    pub(super) fn step(self, rotation: &Rotation) -> Result<Option<Self>> {
        let Self { mut file, phase } = self;
        let phase = match phase {
            Phase::Listed(logs, shared) => {
                Phase::State(Box::new(StateEncoder::new(logs, file.sealed_at.seq, shared)))
            }
            Phase::State(state) if state.is_complete() => {
                Phase::Tail(Box::new(file.end_state(*state)))
            }
            Phase::State(mut state) => {
                state.take_versions(file.rows_per_step);
                let known = file.tail.len();
                if !file.take_tail(rotation) {
                    return Ok(None);
                }
                for write in file.tail.range(known..) {
                    state.record(write);
                }
                file.add_rows(state.encode());
                Phase::State(state)
            }
            Phase::Tail(mut replay) => {
                if !file.take_tail(rotation) {
                    return Ok(None);
                }
                if file.is_nearly_complete() {
                    if file.is_synced {
                        return commit(rotation, file, *replay).map(|()| None);
                    }
                    file.sync_ahead(rotation.core.segment_len())?;
                }
                file.copy_step(&mut replay);
                Phase::Tail(replay)
            }
        };
        file.write_step()?;
        Ok(Some(Self { file, phase }))
    }
}

impl std::fmt::Debug for StagedRotation {
    /// Omits the buffers, which hold the application's data.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StagedRotation").finish_non_exhaustive()
    }
}
