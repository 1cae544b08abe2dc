//! The staging log, which holds the data from peers until a repair uses it.

use std::{ops::ControlFlow, sync::Arc};

use super::DamagedLog;
use crate::{
    Batch, Class,
    directory::{self, list_files},
    entry::{EntryId, Index},
    envelope::Mode,
    error::{Error, Result},
    fs::{Dir, Fs, Kind},
    layout::{Classified, classify},
    log::Log,
    options::{OnDamage, Options},
    repair::{
        peer_entries::accept,
        salvage::{LogSource, salvage},
    },
};

/// The staging log's slot that identifies the damaged log state it was created for.
const DAMAGE_ID_SLOT: u64 = 1;
/// The staging log's slot for the entry that the cluster committed in place of the anchor, if any.
const COMMITTED_ID_SLOT: u64 = 2;
/// How many payload bytes are copied from the damaged log in one step.
const COPY_LEN: u64 = 1 << 20;

impl DamagedLog {
    /// Reopens the staging log of an earlier run, or deletes it if it is unusable or was created
    /// for an earlier state of the damaged log (see `damage_id`).
    pub(super) fn resume(&mut self) -> Result<()> {
        if !directory::is_log(&*self.staging)? {
            return Ok(());
        }
        let is_current =
            |log: &Log| log.meta(DAMAGE_ID_SLOT).is_some_and(|id| id == self.damage_id());
        let opened = match Log::open_on(Arc::clone(&self.staging), self.staging_options()) {
            // The options open the damaged log, so a staging log that they do not fit is stale.
            Err(Error::Key { .. } | Error::Options { .. }) => None,
            Err(Error::Corrupt(_) | Error::NotALog { .. }) => None,
            opened => Some(opened?.0).filter(is_current),
        };
        let Some(log) = opened else { return delete_staging_log(&*self.staging) };
        self.needs_snapshot &= log.snapshot_mark().is_none();
        if let Some(id) = log.meta(COMMITTED_ID_SLOT).as_deref().and_then(decode_entry_id) {
            self.roll_back_for(id);
        }
        self.staged = Some(log);
        let names = list_files(&*self.staging)?;
        if let Some(theirs) = salvage(&*self.staging, &names, &self.options)? {
            accept(&mut self.ledger, &theirs.readable()?.group0().ledger);
        }
        Ok(())
    }

    /// Returns the options for the staging log, which has no background worker.
    fn staging_options(&self) -> Options {
        let is_compressed = self.salvaged.codec.encoding().directory_mode() == Mode::Compressed;
        let options = self.options.clone().background(false).on_damage(OnDamage::Refuse);
        let options = options.reuse_files(0);
        if is_compressed { options.compression(true) } else { options }
    }

    /// Identifies the damaged log state by the id and salt of its newest segment. These change with
    /// every successful open, and therefore with every repair.
    fn damage_id(&self) -> Vec<u8> {
        let header = self.salvaged.newest().header;
        [header.id, header.salt].map(u64::to_le_bytes).concat()
    }

    /// Returns the staging log, creating it with the first index `first` if necessary.
    pub(super) fn staging_log(&mut self, first: Index) -> Result<&mut Log> {
        if self.staged.is_none() {
            // An earlier attempt may have failed after it had created the log.
            delete_staging_log(&*self.staging)?;
            let options = self.staging_options().first_index(first);
            let mut log = Log::create_on(Arc::clone(&self.staging), options)?;
            let mut batch = Batch::new();
            batch.save_meta(DAMAGE_ID_SLOT, Class::Ordered, self.damage_id());
            if let Some(id) = self.committed {
                let id = [id.index, id.term, id.tag].map(u64::to_le_bytes);
                batch.save_meta(COMMITTED_ID_SLOT, Class::Ordered, id.concat());
            }
            log.write(&batch)?;
            self.staged = Some(log);
        }
        Ok(self.staged.as_mut().expect("the staging log was created above"))
    }

    /// Copies intact entries from the damaged log until the staging log's next index is `to`.
    pub(super) fn stage_local_entries(&mut self, to: Index) -> Result<()> {
        let Some(log) = &mut self.staged else { return Ok(()) };
        let source = LogSource::new(&*self.fs, &self.salvaged, self.salvaged.group0());
        while log.next_log_index() < to {
            let mut entries = Vec::new();
            let mut bytes = 0;
            source.entries(log.next_log_index()..=to - 1).read(&mut |entry| {
                bytes += entry.payload.len() as u64;
                entries.push(entry);
                let is_full = bytes >= COPY_LEN;
                Ok(if is_full { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
            })?;
            log.append(&entries)?;
        }
        Ok(())
    }
}

/// Decodes the entry id stored in the slot [`COMMITTED_ID_SLOT`].
fn decode_entry_id(bytes: &[u8]) -> Option<EntryId> {
    let (&[index, term, tag], []) = bytes.as_chunks() else { return None };
    let [index, term, tag] = [index, term, tag].map(u64::from_le_bytes);
    Some(EntryId { index, term, tag })
}

/// Deletes the files of a staging log that is no longer needed. A staging log quarantines nothing,
/// and other programs' files are kept.
pub(super) fn delete_staging_log(staging: &dyn Fs) -> Result<()> {
    for dir in [Dir::Snapshots, Dir::Tmp, Dir::Root] {
        let found = match directory::list(staging, dir) {
            Err(e) if e.is_not_found() => continue,
            found => found?,
        };
        let files = found.iter().filter(|file| file.kind == Kind::File);
        for file in files.filter(|file| classify(dir, &file.name) != Classified::Foreign) {
            // DURABILITY: no directory sync. A staging log that reappears after a crash has an
            // outdated `damage_id`, so it is deleted again.
            let removed = staging.unlink(dir, &file.name);
            removed.map_err(|e| Error::io("remove", staging.file_path(dir, &file.name), e))?;
        }
    }
    Ok(())
}
