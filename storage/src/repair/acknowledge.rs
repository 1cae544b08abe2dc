//! Clears the record of losses in a closed directory, for a log that has no other copy.

use std::sync::Arc;

use crate::{
    assess::headers::SegmentHeaders, batch::Batch, clients::losses::clear_lost_vote,
    directory::list_files, error::Result, fs::Fs, log::groups::Groups, options::Options,
    repair::opened::offline_options,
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
