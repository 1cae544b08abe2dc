//! Master keys and envelopes, for tools that read a directory without opening it.
//!
//! A tool adopts the mode of each directory that it reads, and one set of keys may serve several
//! directories. Unlike an open, it therefore ignores the order of the keys, and keys that a
//! directory does not need.
//!
//! The default [`Codec`] decodes nothing. It is used for an encrypted directory whose key was not
//! given.

use bytes::Bytes;

use crate::{
    assess::stored_entry::StoredEntry,
    directory::list_files,
    entry::LogId,
    envelope::{Codec, Decoder, Encoding, MasterKey, Mode},
    error::{Result, unless_lost},
    fs::Fs,
    open,
    options::Options,
    segment::{file::SegmentFile, header::SegmentHeader},
};

/// Checks that one of `keys` opens the log in `fs`, and returns that key. Returns `None` if the log
/// is not encrypted, or if it has no readable segment header. Reads only segment headers.
///
/// # Errors
/// `Key` if the log is encrypted with another master key; `NotALog`, `NewerFormat`, `Io`.
pub fn check_keys(fs: &dyn Fs, keys: &[MasterKey]) -> Result<Option<MasterKey>> {
    let mut newest_first = list_files(fs)?.segments.into_keys().rev();
    let open = |id| unless_lost(SegmentFile::open(fs, id)).transpose();
    let Some(newest) = newest_first.find_map(open).transpose()? else {
        return Ok(None);
    };
    unlock(fs, &newest.header, &Options::new().keys(keys.iter().cloned()))?;
    Ok(keys.iter().find(|key| Some(key.id()) == newest.header.encoding.key_id()).cloned())
}

/// Adapts `options` to the directory that has this encoding, so that an open neither fails
/// because of the mode nor rotates the master key. If no key matches, all are kept for the error.
pub(crate) fn options_for(encoding: &Encoding, options: &Options) -> Options {
    let adapted = options.clone();
    let keys = options.master_keys();
    match encoding.directory_mode() {
        Mode::Plain => adapted.keys([]).compression(false),
        Mode::Compressed => adapted.keys([]).compression(true),
        Mode::Encrypted => match keys.iter().find(|k| Some(k.id()) == encoding.key_id()) {
            Some(key) => adapted.keys([key.clone()]),
            None => adapted,
        },
    }
}

/// Returns the codec of the directory `fs`, whose newest readable segment has this header. Unlike
/// an open, it first [adapts](options_for) `options` to the directory.
///
/// # Errors
/// `Key`.
pub(crate) fn unlock(fs: &dyn Fs, header: &SegmentHeader, options: &Options) -> Result<Codec> {
    open::keys::unlock(fs, header, &options_for(&header.encoding, options))
}

/// Decodes the entries of one group.
pub(super) struct GroupDecoder {
    decoder: Decoder,
    log_id: LogId,
}

impl GroupDecoder {
    /// Returns `None` if `codec` leaves payloads as they are stored.
    pub(super) fn new(codec: &Codec, log_id: Option<LogId>) -> Option<Self> {
        let log_id = log_id.filter(|_| codec.mode() != Mode::Plain)?;
        Some(Self { decoder: codec.decoder(), log_id })
    }

    /// Returns the plaintext, or `None` if the envelope is invalid.
    pub(super) fn decode(&mut self, entry: &StoredEntry<'_>) -> Option<Bytes> {
        let envelope = Bytes::copy_from_slice(entry.payload);
        self.decoder.entry(self.log_id, entry.id, &envelope, Some(entry.checksum)).ok()
    }
}
