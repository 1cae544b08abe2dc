//! Carries the record of losses over to a log that was rebuilt from an export.

use std::{collections::BTreeMap, io, sync::Arc};

use crate::{
    error::{Error, Result},
    fs::Fs,
    hard_state::data_loss::InheritedLoss,
    log::groups::Groups,
    options::Options,
};

/// Durably records `losses` in the closed directory `fs`, by the key of their group. Only State
/// holds that record, so this opens the directory once.
///
/// # Errors
/// As [`Groups::open_on`]; `Io` if no new segment can be written.
pub fn inherit_losses(
    fs: Arc<dyn Fs>,
    mut options: Options,
    losses: BTreeMap<Option<u64>, InheritedLoss>,
) -> Result<()> {
    let path = fs.root().to_path_buf();
    options.open_arguments.inherited_losses = losses;
    let (groups, report) = Groups::open_on(fs, options)?;
    if let Some(why) = report.read_only {
        return Err(Error::io("record the losses in", path, io::Error::other(why)));
    }
    groups.close()
}
