//! Finds the codec for a store that was created without an open log.
//!
//! The newest segment header is preferred to a snapshot's own key block, because a rotation does
//! not rewrite snapshots: their blocks may need a master key that has been retired.

use std::path::Path;

use super::{SnapshotReader, SnapshotStore};
use crate::{
    directory,
    envelope::{Codec, Encoding, Mode},
    error::{Error, Result},
    fs::{Dir, segment_id},
    segment::file::SegmentFile,
};

impl SnapshotStore {
    /// Returns the codec for a new snapshot.
    ///
    /// # Errors
    /// `Key` if the log is encrypted and the store lacks its key. `NotALog` if the store has keys
    /// but no segment holds a data key.
    pub(super) fn codec_for_writing(&self) -> Result<Codec> {
        match self.directory_codec()? {
            Some(codec) => Ok(codec),
            None if self.settings.mode() == Mode::Plain => Ok(Codec::default()),
            None => Err(Error::NotALog { path: self.files.fs.root().into() }),
        }
    }

    /// Returns the codec for the snapshot that `reader` has opened at `path`.
    pub(super) fn codec_for_reading(&self, reader: &SnapshotReader, path: &Path) -> Result<Codec> {
        if reader.encoding == Encoding::Plain && self.settings.mode() == Mode::Plain {
            return Ok(self.codec.clone().unwrap_or_default());
        }
        match self.directory_codec()? {
            Some(codec) => Ok(codec),
            None => Codec::open(&self.settings, &reader.encoding, self.log_id, path),
        }
    }

    /// Returns the store's codec, or else that of the newest segment with a valid header.
    fn directory_codec(&self) -> Result<Option<Codec>> {
        if self.codec.is_some() {
            return Ok(self.codec.clone());
        }
        let fs = &*self.files.fs;
        let files = directory::list(fs, Dir::Root)?;
        let mut ids: Vec<_> = files.iter().filter_map(|file| segment_id(&file.name)).collect();
        ids.sort_unstable();
        for id in ids.into_iter().rev() {
            let SegmentFile { header, path, .. } = match SegmentFile::open(fs, id) {
                Err(e) if e.is_not_found() || matches!(e, Error::Corrupt(_)) => continue,
                segment => segment?,
            };
            return Codec::open(&self.settings, &header.encoding, header.log_id, &path).map(Some);
        }
        Ok(None)
    }
}
