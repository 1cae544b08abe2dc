//! Finds the codec for a store that was created without an open log.

use std::path::Path;

use super::{SnapshotReader, SnapshotStore};
use crate::{
    envelope::{Codec, Mode},
    error::{Error, Result},
};

impl SnapshotStore {
    pub(super) fn codec_for_writing(&self) -> Result<Codec> {
        match &self.codec {
            Some(codec) => Ok(codec.clone()),
            None if self.settings.mode() == Mode::Plain => Ok(Codec::default()),
            None => Err(Error::NotALog { path: self.files.fs.root().into() }),
        }
    }

    pub(super) fn codec_for_reading(&self, reader: &SnapshotReader, path: &Path) -> Result<Codec> {
        match &self.codec {
            Some(codec) => Ok(codec.clone()),
            None => Codec::open(&self.settings, &reader.encoding(), self.log_id, path),
        }
    }
}
