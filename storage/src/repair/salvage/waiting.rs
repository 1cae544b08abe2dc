//! Assesses each corrupt group from the files that were preserved when its damage was found. See
//! `open::preserved`.

use std::sync::Arc;

use super::read_store;
use crate::{
    assess::{AssessedLog, Assessment, group::PreservedFiles},
    batch::hard_state::GroupHardState,
    directory::Inventory,
    error::Result,
    fs::{
        Dir, Fs,
        overlay::{Overlay, RootFiles},
    },
    hard_state::data_loss::DataLoss,
    layout::segment_name,
    open::preserved::Preserved,
};

/// Replaces the log of each group that State records as corrupt, if its files were preserved.
pub(super) fn reassess(fs: &dyn Fs, names: &Inventory, store: &mut Assessment) -> Result<()> {
    if !store.logs.values().any(|log| log.is_marked_corrupt()) {
        return Ok(());
    }
    for state in Preserved::all(fs)? {
        let files = root_files(&state, names);
        let mut then = read_store(&Overlay { fs, files: &files }, &store.codec)?;
        let preserved = Arc::new(PreservedFiles { files, segments: then.segments });
        for log in store.logs.values_mut().filter(|log| log.is_marked_corrupt()) {
            let hard_state = log.ledger.state.hard_state;
            if then.log_id == store.log_id
                && log.corruption().is_some_and(|cause| state.describes(log.number, &cause))
                && let Some(mut earlier) = then.logs.remove(&log.number)
                && earlier.ledger.state.hard_state.same_promise(&hard_state)
            {
                earlier.preserved = Some(Arc::clone(&preserved));
                adopt(log, *earlier);
            }
        }
    }
    Ok(())
}

fn root_files(state: &Preserved, names: &Inventory) -> RootFiles {
    let kept = state.files.iter().map(|(name, at)| (name.clone(), (Dir::Quarantine, at.clone())));
    // An operator may have put an intact copy of a sealed segment back.
    let sealed = names.segments.range(..state.newest).map(|(&id, _)| segment_name(id));
    kept.chain(sealed.map(|name| (name.clone(), (Dir::Root, name)))).collect()
}

/// Takes the contents of `log` from `earlier`, and keeps its place in the current segments.
fn adopt(log: &mut AssessedLog, mut earlier: AssessedLog) {
    // An open or a repair may have recorded a loss since.
    let state = &mut earlier.ledger.state;
    GroupHardState::of(&log.ledger.state).copy_to(state);
    if earlier.unproven.is_some() && log.initial.data_loss().is_none() {
        // The open that preserved the files found their end intact, so this is no torn write.
        state.record_loss(DataLoss::SyncedData);
    }
    state.maybe_lost = state.maybe_lost.into_iter().chain(log.initial.maybe_lost).min();
    state.loss = state.loss.max(log.initial.loss);
    earlier.take_place_of(log);
    *log = earlier;
}
