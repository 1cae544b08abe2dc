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
    BoxError, fingerprint,
    nested_options::{self, Input, Marked, Restoring},
};

/// The initial size of an encoder's buffer. Growing it from nothing costs more than the encoding.
const ENCODED_LEN_GUESS: usize = 512;

/// A longer value gets a decoder of its own, so that no thread keeps large buffers.
const REUSE_LEN_MAX: usize = 16 << 10;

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
    let marked = serialize(&Marked::new(value))?;
    if !nested_options::may_occur_in(&marked) {
        return Ok(marked);
    }
    let plain = serialize(value)?;
    if plain == marked {
        return Ok(marked);
    }
    let original = fingerprint::of(value);
    let is_unchanged =
        |bytes: &[u8]| decode::<T>(bytes, DEPTH_MAX).map(|it| fingerprint::of(&it) == original);
    let needs_plain = match is_unchanged(&marked) {
        Ok(true) => false,
        Ok(false) => is_unchanged(&plain).unwrap_or(false),
        Err(_) => true,
    };
    Ok(if needs_plain { plain } else { marked })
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
    if nested_options::may_occur_in(bytes) {
        let rest = Cell::new(bytes);
        let input = Input(&rest);
        let mut decoder = Deserializer::new(input).with_human_readable();
        return decode_all(&mut decoder, depth_max, |it| T::deserialize(Restoring::new(it, input)));
    }
    if bytes.len() > REUSE_LEN_MAX {
        let mut decoder = Deserializer::new(bytes).with_human_readable();
        return decode_all(&mut decoder, depth_max, |it| T::deserialize(it));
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
