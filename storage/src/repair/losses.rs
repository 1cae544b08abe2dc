//! Edits the record of losses in a closed directory, by opening it once.

use std::{collections::BTreeMap, io, sync::Arc};

use crate::{
    assess::headers::SegmentHeaders,
    batch::Batch,
    clients::losses::clear_lost_vote,
    directory::list_files,
    envelope::Encoding,
    error::{Error, Result},
    fs::Fs,
    hard_state::data_loss::InheritedLoss,
    inspect::envelopes::options_for,
    log::groups::Groups,
    options::Options,
};

/// Durably acknowledges the losses of the logs with these keys. It opens the directory once, so it
/// includes a loss that only this open records.
///
/// # Errors
/// As [`Groups::open_on`], [`Groups::get`] and [`Log::write`](crate::Log::write).
pub fn acknowledge_losses(fs: Arc<dyn Fs>, options: &Options, keys: &[Option<u64>]) -> Result<()> {
    let headers = SegmentHeaders::read(&*fs, &list_files(&*fs)?);
    let encoding = headers.newest_valid().map(|header| header.encoding).unwrap_or_default();
    let mut options = offline_options(&encoding, options);
    options.open_arguments.keeps_backup_marker = false;
    let (groups, _) = Groups::open_on(fs, options)?;
    for key in keys {
        let mut log = key.map_or_else(|| groups.default_log(), |key| groups.get(key))?;
        log.acknowledge_loss()?;
        let mut batch = Batch::new();
        clear_lost_vote(log.data_loss(), |slot| log.meta(slot), &mut batch);
        log.write(&batch)?;
    }
    groups.close()
}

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

/// Returns the options with which a tool opens a directory that has this encoding.
pub(super) fn offline_options(encoding: &Encoding, options: &Options) -> Options {
    let mut options = options_for(encoding, options).background(false);
    options.open_arguments.keeps_backup_marker = true;
    // Only the application knows how many snapshots it keeps, and no plan lists their deletion.
    options.snapshots_kept(usize::MAX)
}
