//! Encodes MessagePack, and decodes it with one decoder per thread.
//!
//! rmp-serde offers its human-readable mode only for readers, and copies each string from a reader
//! into a buffer. Growing a new buffer for every entry costs more than the rest of the decoding.

use std::{cell::Cell, io::Cursor};

use rmp_serde::{
    Deserializer, Serializer,
    config::{DefaultConfig, HumanReadableConfig},
    decode::{Error, ReadReader},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{
    BoxError,
    byte_lists::Role,
    fingerprint,
    nested_options::{self, Changes, Input, Marked, Restoring, Source},
};

/// The initial size of an encoder's buffer. Growing it from nothing costs more than the encoding.
const ENCODED_LEN_GUESS: usize = 512;

/// A longer value gets a decoder of its own, so that no thread keeps large buffers.
const REUSE_LEN_MAX: usize = 16 << 10;
/// The first bytes of the binary values within that length. The reused decoder is slow at turning
/// them into lists.
const BINARY_MARKERS: [u8; 2] = [0xc4, 0xc5];

/// The deepest nesting of a stored value, which is rmp-serde's default.
pub(super) const DEPTH_MAX: usize = 1023;
/// The deepest nesting of a command. Its entry adds a few levels.
pub(super) const COMMAND_DEPTH_MAX: usize = 1000;

type Decoder<R> = Deserializer<ReadReader<R>, HumanReadableConfig<DefaultConfig>>;

thread_local! {
    /// Empty while it is in use, and after an error, which leaves its state unknown.
    static IDLE: Cell<Option<Decoder<Cursor<Vec<u8>>>>> = const { Cell::new(None) };
}

/// Marks nested options, unless the type only understands the plain encoding. That is so for a field
/// that omits `None`, and whose `deserialize_with` function reads a nil as `Some(None)`.
pub(super) fn encode<T: Serialize + DeserializeOwned>(value: &T) -> Result<Vec<u8>, BoxError> {
    let (marked, has_marks) = encode_as(value, Options::Marked)?;
    if !has_marks {
        return Ok(marked);
    }
    let (plain, _) = encode_as(value, Options::Plain)?;
    let is_unchanged = |bytes: &[u8]| {
        let decode = || decode::<T>(bytes, DEPTH_MAX);
        decode().map(|decoded| fingerprint::is_same(value, &decoded, || decode().ok()))
    };
    let needs_plain = match is_unchanged(&marked) {
        Ok(true) => false,
        Ok(false) => is_unchanged(&plain).unwrap_or(false),
        Err(_) => true,
    };
    Ok(if needs_plain { plain } else { marked })
}

/// How `Some(None)` and `Some(())` are written.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Options {
    Marked,
    Plain,
}

/// Stores lists of bytes as binary values if the type reads all of them back as lists. Also returns
/// whether it has marked an option.
fn encode_as<T: Serialize + DeserializeOwned>(
    value: &T,
    options: Options,
) -> Result<(Vec<u8>, bool), BoxError> {
    let may_mark_options = options == Options::Marked;
    let mut changes = Changes { may_mark_options, may_pack_bytes: true, ..Changes::default() };
    let mut bytes = serialize(&Marked::new(value, &changes))?;
    let written = changes.binaries.take();
    if written.contains(&Role::Sequence)
        && !decode_restoring::<T>(&bytes, DEPTH_MAX).is_ok_and(|(_, read)| read == written)
    {
        changes.may_pack_bytes = false;
        bytes = serialize(&Marked::new(value, &changes))?;
    }
    Ok((bytes, changes.has_marked_options.get()))
}

/// serde decodes tagged and flattened values through a buffer that always claims to be
/// human-readable. Types such as `IpAddr` only survive that buffer if they were encoded in the same
/// mode.
fn serialize(value: &impl Serialize) -> Result<Vec<u8>, BoxError> {
    let mut bytes = Vec::with_capacity(ENCODED_LEN_GUESS);
    value.serialize(&mut Serializer::new(&mut bytes).with_struct_map().with_human_readable())?;
    Ok(bytes)
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8], depth_max: usize) -> Result<T, BoxError> {
    let may_have_binary = || BINARY_MARKERS.iter().any(|marker| bytes.contains(marker));
    if bytes.len() > REUSE_LEN_MAX || may_have_binary() || nested_options::may_occur_in(bytes) {
        return Ok(decode_restoring(bytes, depth_max)?.0);
    }
    let idle = IDLE.try_with(Cell::take).ok().flatten();
    let mut decoder =
        idle.unwrap_or_else(|| Deserializer::new(Cursor::default()).with_human_readable());
    let input = decoder.get_mut();
    input.set_position(0);
    bytes.clone_into(input.get_mut());
    let value = decode_all(&mut decoder, depth_max, |it| T::deserialize(it))?;
    // This fails only while the thread exits.
    let _ = IDLE.try_with(|idle| idle.set(Some(decoder)));
    Ok(value)
}

/// Decodes nested options too. Also returns the role of each binary value.
fn decode_restoring<T: DeserializeOwned>(
    bytes: &[u8],
    depth_max: usize,
) -> Result<(T, Vec<Role>), BoxError> {
    let source = Source::new(bytes);
    let input = Input(&source);
    let mut decoder = Deserializer::new(input).with_human_readable();
    let value =
        decode_all(&mut decoder, depth_max, |it| T::deserialize(Restoring::new(it, input)))?;
    Ok((value, source.binaries.take()))
}

/// Decodes one value, which must end the input.
fn decode_all<T, R: std::io::Read>(
    decoder: &mut Decoder<R>,
    depth_max: usize,
    decode_value: impl FnOnce(&mut Decoder<R>) -> Result<T, Error>,
) -> Result<T, BoxError> {
    // The decoder's limit is exclusive.
    decoder.set_max_depth(depth_max + 1);
    let value = decode_value(decoder)?;
    match u8::deserialize(decoder) {
        Err(Error::InvalidMarkerRead(_)) => Ok(value),
        _ => Err("unexpected bytes follow the value".into()),
    }
}
