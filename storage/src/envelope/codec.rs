//! Converts between the payloads and the stored bytes of one directory.
//!
//! Encoding an entry takes two steps. [`Codec::compress`] needs no entry id, so an appender runs it
//! in the calling thread. [`Codec::encode_entries`] builds the envelopes once the ids are known.

use std::{fmt, path::Path, sync::Arc};

use bytes::{BufMut, Bytes, BytesMut};

use super::{
    Encoding, InvalidEnvelope, Mode, SUPPORTED_FEATURES, Settings,
    compress::{BlockCompressor, compress, decompress},
    crypto::{BlockCipher, Secret, Xaes},
    encrypt::{
        Context, Decryptor, ENCRYPTED_OVERHEAD, ENCRYPTED_PREFIX_LEN, Encryptor, FORMAT_LZ4,
        TAG_LEN, random,
    },
    key::{KeyBlock, take_secret},
};
use crate::{
    entry::{Entry, EntryId, LogId},
    error::{Error, Result},
};

const ENVELOPE_LABEL: &str = "hardlog v1 envelope key";
const CHECKSUM_LABEL: &str = "hardlog v1 checksum key";

/// The mode and keys of one directory, shared by all its groups. It is cheap to clone.
///
/// The default is the codec of a plain directory, which stores all bytes unchanged.
#[derive(Clone, Default)]
pub(crate) struct Codec {
    scheme: Scheme,
    /// Whether new entries are compressed.
    compression: bool,
}

#[derive(Clone, Default)]
enum Scheme {
    #[default]
    Plain,
    Packed(BlockCompressor),
    Compressed,
    Encrypted(Arc<Keys>),
}

/// The keys derived from a data key, and that key wrapped by the current master key.
struct Keys {
    envelope: Xaes,
    checksum: BlockCipher,
    block: KeyBlock,
}

impl Codec {
    /// Creates the codec of a new directory. An encrypted one gets a random data key.
    ///
    /// # Errors
    /// `Options` if this build lacks the mode; `Io` if no random bytes are available.
    pub(crate) fn create(settings: &Settings, log_id: LogId) -> Result<Self> {
        check_supported(settings)?;
        let scheme = match settings.keys.first() {
            Some(master) => {
                let data_key = take_secret(&mut random()?)?;
                Scheme::encrypted(&data_key, KeyBlock::wrap(&data_key, master, log_id)?)
            }
            None if settings.compression && settings.creates_envelopes => Scheme::Compressed,
            None if settings.compression => Scheme::Packed(BlockCompressor::new(settings)),
            None => Scheme::Plain,
        };
        Ok(Self { scheme, compression: settings.compression })
    }

    /// Creates the codec of the directory `log_id`, whose file `path` records `encoding`.
    ///
    /// # Errors
    /// `NewerFormat` if this build lacks the mode; `Options` if the mode cannot support the
    /// settings; `Key` if no master key unwraps the data key.
    pub(crate) fn open(
        settings: &Settings,
        encoding: &Encoding,
        log_id: LogId,
        path: &Path,
    ) -> Result<Self> {
        let mode = encoding.directory_mode();
        if !mode.is_supported() {
            let found = format!("features {:#x} ({mode})", encoding.features());
            let supported = format!("features {SUPPORTED_FEATURES:#x}");
            return Err(Error::NewerFormat { path: path.into(), found, supported });
        }
        let scheme = match encoding {
            Encoding::Encrypted(block) => {
                let data_key = block.data_key(&settings.keys, log_id);
                let data_key = data_key.map_err(|why| Error::Key { path: path.into(), why })?;
                let rotated = settings.keys.first().filter(|key| key.id() != block.key_id());
                let block =
                    rotated.map_or(Ok(*block), |key| KeyBlock::wrap(&data_key, key, log_id));
                Scheme::encrypted(&data_key, block?)
            }
            _ if !settings.keys.is_empty() => {
                let what = "a key was given, but the log is not encrypted and its mode cannot \
                            change; omit the key, or copy the entries to a new, encrypted log";
                return Err(Error::Options { what });
            }
            Encoding::Plain if !settings.compression => Scheme::Plain,
            Encoding::Plain | Encoding::Packed => {
                check_supported(settings)?;
                Scheme::Packed(BlockCompressor::new(settings))
            }
            Encoding::Compressed => Scheme::Compressed,
        };
        Ok(Self { scheme, compression: settings.compression })
    }

    #[inline]
    pub(crate) fn mode(&self) -> Mode {
        self.encoding().mode()
    }

    /// Returns the encoding for new files. The current master key wraps its data key.
    #[inline]
    pub(crate) fn encoding(&self) -> Encoding {
        match &self.scheme {
            Scheme::Plain => Encoding::Plain,
            Scheme::Packed(_) => Encoding::Packed,
            Scheme::Compressed => Encoding::Compressed,
            Scheme::Encrypted(keys) => Encoding::Encrypted(keys.block),
        }
    }

    /// Returns the compressor with which to pack new batches, if they are packed.
    #[inline]
    pub(crate) fn compressor(&self) -> Option<&BlockCompressor> {
        match &self.scheme {
            Scheme::Packed(compressor) if self.compression => Some(compressor),
            _ => None,
        }
    }

    /// Computes a payload's CRC, and compresses the payload if that is enabled and worthwhile.
    /// Without envelopes it does neither.
    #[inline]
    pub(crate) fn compress(&self, payload: Bytes) -> Content {
        let plain_len = payload.len();
        if self.mode() == Mode::Plain {
            return Content { bytes: payload, is_lz4: false, plain_len, crc: 0 };
        }
        let crc = crc32fast::hash(&payload);
        let compressed = self.compression.then(|| compress(&payload)).flatten();
        let is_lz4 = compressed.is_some();
        Content { bytes: compressed.map_or(payload, Bytes::from), is_lz4, plain_len, crc }
    }

    /// Builds the envelopes for entries of the log whose id is `log_id`. They share one buffer, and
    /// the key that the cipher derives from their common nonce prefix.
    ///
    /// # Errors
    /// `Io` if no random bytes are available.
    pub(crate) fn encode_entries(
        &self,
        log_id: LogId,
        entries: impl Iterator<Item = (EntryId, Content)>,
    ) -> Result<Vec<Stored>> {
        let mut encryption = match &self.scheme {
            Scheme::Plain | Scheme::Packed(_) => {
                let unchanged = |envelope: Bytes| {
                    let crc = crc32fast::hash(&envelope).to_le_bytes();
                    Stored { envelope, checksum: PlainChecksum::from_slice(&crc) }
                };
                return Ok(entries.map(|(_, content)| unchanged(content.bytes)).collect());
            }
            Scheme::Compressed => None,
            Scheme::Encrypted(keys) => Some((keys, Encryptor::new(&keys.envelope)?)),
        };
        let entries: Vec<_> = entries.collect();
        let overhead = self.mode().envelope_overhead();
        let len = entries.iter().map(|(_, content)| overhead + content.bytes.len()).sum();
        let mut buf = BytesMut::with_capacity(len);
        let encode = |(id, content): (EntryId, Content)| {
            let mut checksum = PlainChecksum::from_slice(&content.crc.to_le_bytes());
            if let Some((_, encryptor)) = &mut encryption {
                buf.put_slice(&[0; ENCRYPTED_PREFIX_LEN]);
                buf.put_slice(&content.bytes);
                buf.put_slice(&[0; TAG_LEN]);
                let nonce = encryptor.encrypt(Context::entry(log_id, id), content.is_lz4, &mut buf);
                checksum.0[4..].copy_from_slice(&nonce);
            } else {
                buf.put_u8(if content.is_lz4 { FORMAT_LZ4 } else { 0 });
                buf.put_slice(&content.bytes);
            }
            Stored { envelope: buf.split().freeze(), checksum }
        };
        let mut stored: Vec<_> = entries.into_iter().map(encode).collect();
        if let Some((keys, _)) = encryption {
            // A call costs about as much as encrypting a short entry, so pass all blocks to one.
            let mut blocks: Vec<_> = stored.iter().map(|entry| entry.checksum.0).collect();
            keys.checksum.encrypt(&mut blocks);
            for (entry, block) in stored.iter_mut().zip(blocks) {
                entry.checksum.0 = block;
            }
        }
        Ok(stored)
    }

    /// Runs both encoding steps for one entry.
    pub(crate) fn encode_entry(&self, log_id: LogId, entry: &Entry) -> Result<Stored> {
        let content = self.compress(entry.payload.clone());
        let mut stored = self.encode_entries(log_id, std::iter::once((entry.id, content)))?;
        Ok(stored.pop().expect("each entry has an envelope"))
    }

    /// Returns a decoder. Use one for all entries of a read, so that they share subkeys.
    pub(crate) fn decoder(&self) -> Decoder {
        Decoder { codec: self.clone(), decryptor: Decryptor::default() }
    }

    /// Returns the CRC of an entry's payload. It needs no envelope, so it works for a faulty entry.
    /// The result reveals short payloads: keep it out of logs and error messages.
    pub(crate) fn plain_crc(&self, PlainChecksum(mut block): PlainChecksum) -> u32 {
        if let Scheme::Encrypted(keys) = &self.scheme {
            keys.checksum.decrypt(&mut block);
        }
        u32::from_le_bytes(*block.first_chunk().expect("the block starts with the CRC"))
    }

    /// Returns `value` in an uncompressed envelope if the directory is encrypted, or else as it is.
    pub(crate) fn encrypt(&self, context: Context, value: Bytes) -> Result<Bytes> {
        if self.mode() != Mode::Encrypted {
            return Ok(value);
        }
        let mut envelope = vec![0; ENCRYPTED_OVERHEAD + value.len()];
        envelope[ENCRYPTED_PREFIX_LEN..][..value.len()].copy_from_slice(&value);
        self.encrypt_in_place(context, &mut envelope)?;
        Ok(envelope.into())
    }

    /// Reverses [`Codec::encrypt`].
    pub(crate) fn decrypt(
        &self,
        context: Context,
        stored: &Bytes,
    ) -> Result<Bytes, InvalidEnvelope> {
        if self.mode() != Mode::Encrypted {
            return Ok(stored.clone());
        }
        let mut envelope = stored.to_vec();
        self.decrypt_in_place(context, &mut envelope).map(|()| content_of(envelope))
    }

    /// Like [`Codec::encrypt`], for a value that has room for the rest of its envelope around it.
    pub(crate) fn encrypt_in_place(&self, context: Context, envelope: &mut [u8]) -> Result<()> {
        if let Scheme::Encrypted(keys) = &self.scheme {
            Encryptor::new(&keys.envelope)?.encrypt(context, false, envelope);
        }
        Ok(())
    }

    /// Reverses [`Codec::encrypt_in_place`].
    pub(crate) fn decrypt_in_place(
        &self,
        context: Context,
        envelope: &mut [u8],
    ) -> Result<(), InvalidEnvelope> {
        let Scheme::Encrypted(keys) = &self.scheme else { return Ok(()) };
        let (_, is_lz4) = Decryptor::default().decrypt(&keys.envelope, context, envelope)?;
        if is_lz4 { Err(InvalidEnvelope) } else { Ok(()) }
    }
}

/// Returns the content of an envelope that was decrypted in place.
fn content_of(envelope: Vec<u8>) -> Bytes {
    let end = envelope.len() - TAG_LEN;
    Bytes::from(envelope).slice(ENCRYPTED_PREFIX_LEN..end)
}

fn check_supported(settings: &Settings) -> Result<()> {
    let what = "cannot compress: this build lacks hardlog's Cargo feature `compression`";
    if settings.mode().is_supported() { Ok(()) } else { Err(Error::Options { what }) }
}

impl Scheme {
    fn encrypted(data_key: &Secret, block: KeyBlock) -> Self {
        let envelope = Xaes::new(&data_key.derive(ENVELOPE_LABEL));
        let checksum = BlockCipher::new(&data_key.derive(CHECKSUM_LABEL));
        Self::Encrypted(Arc::new(Keys { envelope, checksum, block }))
    }
}

impl fmt::Debug for Codec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut codec = f.debug_struct("Codec");
        codec.field("encoding", &self.encoding()).field("compression", &self.compression).finish()
    }
}

/// Decodes entries; see [`Codec::decoder`].
pub(crate) struct Decoder {
    codec: Codec,
    decryptor: Decryptor,
}

impl fmt::Debug for Decoder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Decoder").field("codec", &self.codec).finish_non_exhaustive()
    }
}

impl Decoder {
    /// Returns the payload of the entry `id` in the log whose id is `log_id`.
    ///
    /// The caller has verified the CRC of `envelope`, which does not cover the result of
    /// decompression. A decompressed payload is therefore compared with `checksum`, if given.
    pub(crate) fn entry(
        &mut self,
        log_id: LogId,
        id: EntryId,
        envelope: &Bytes,
        checksum: Option<PlainChecksum>,
    ) -> Result<Bytes, InvalidEnvelope> {
        let payload = match (&self.codec.scheme, &envelope[..]) {
            (Scheme::Plain | Scheme::Packed(_), _) => return Ok(envelope.clone()),
            (Scheme::Compressed, [0, ..]) => return Ok(envelope.slice(1..)),
            (Scheme::Compressed, [FORMAT_LZ4, content @ ..]) => decompress(content)?,
            (Scheme::Compressed, _) => return Err(InvalidEnvelope),
            (Scheme::Encrypted(keys), envelope) => {
                let (context, mut envelope) = (Context::entry(log_id, id), envelope.to_vec());
                match self.decryptor.decrypt(&keys.envelope, context, &mut envelope)? {
                    (content, true) => decompress(content)?,
                    (_, false) => return Ok(content_of(envelope)),
                }
            }
        };
        let differs = |checksum| self.codec.plain_crc(checksum) != crc32fast::hash(&payload);
        if checksum.is_some_and(differs) { Err(InvalidEnvelope) } else { Ok(payload.into()) }
    }
}

/// A payload that may be compressed, but is not yet in its envelope.
#[derive(Clone)]
pub(crate) struct Content {
    bytes: Bytes,
    is_lz4: bool,
    plain_len: usize,
    crc: u32,
}

impl Content {
    /// Returns the content's bytes. In a plain directory they are the payload.
    #[inline]
    pub(crate) fn into_bytes(self) -> Bytes {
        self.bytes
    }

    /// Returns the length of the original payload.
    pub(crate) const fn plain_len(&self) -> usize {
        self.plain_len
    }
}

impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Content").field("plain_len", &self.plain_len).finish_non_exhaustive()
    }
}

/// An entry's payload as the log stores it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Stored {
    pub(crate) envelope: Bytes,
    pub(crate) checksum: PlainChecksum,
}

/// The CRC of an entry's original payload, which the batch header stores so that a refill can be
/// checked after the envelope is destroyed. Only the first [`Mode::checksum_len`] bytes are used.
///
/// A visible CRC would reveal short payloads and confirm guesses. In an encrypted directory the
/// value is therefore one AES block, which holds the CRC and the last 12 bytes of the nonce.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PlainChecksum(pub(crate) [u8; 16]);

impl PlainChecksum {
    /// Extends the stored bytes, at most 16, with zeros.
    pub(crate) fn from_slice(stored: &[u8]) -> Self {
        let mut checksum = Self::default();
        checksum.0[..stored.len()].copy_from_slice(stored);
        checksum
    }
}
