//! Converts openraft values to bytes, and leader ids to the term and tag of an entry header.
//!
//! `v0_10` and `v0_9` pass whole entries, votes and snapshot metadata; this module does not depend
//! on the openraft version. Decoding is bounded by the input, so a length prefix that exceeds the
//! input cannot cause a large allocation.

mod byte_lists;
mod fingerprint;
mod message_pack;
mod nested_options;
mod omitted;

use std::{
    any::{TypeId, type_name},
    collections::BTreeMap,
};

use bincode::Options as _;
use hardlog::{EntryId, Index};
use serde::{
    Serialize,
    de::{DeserializeOwned, IgnoredAny},
};

pub use crate::error::BoxError;
use crate::error::{Error, ValueKind};

/// `Log::large_batch_max` if the application has not set `batch_max`.
pub(crate) const DEFAULT_LARGE_BATCH_MAX: u64 = 512 << 20;

/// The on-disk encoding of values of type `T`.
///
/// A codec is a type parameter of the log store, so it has no state. Stored bytes must remain
/// readable for the lifetime of the log. Changing the encoding, or changing a type under
/// [`Bincode`], requires a new log or a codec that reads both formats.
///
/// ```
/// use hardlog_openraft::{BoxError, Codec};
///
/// /// Stores text as UTF-8.
/// struct Plain;
/// impl Codec<String> for Plain {
///     fn encode(value: &String) -> Result<Vec<u8>, BoxError> {
///         Ok(value.clone().into_bytes())
///     }
///     fn decode(bytes: &[u8]) -> Result<String, BoxError> {
///         Ok(std::str::from_utf8(bytes)?.to_owned())
///     }
/// }
/// assert_eq!(Plain::decode(&Plain::encode(&"set x 1".to_owned())?)?, "set x 1");
/// assert!(<Plain as Codec<String>>::decode(&[0xFF]).is_err());
/// # Ok::<(), BoxError>(())
/// ```
///
/// # Changing the command type
///
/// This is how an old entry is read after a change to the command type. The `MessagePack` column
/// assumes named fields, and enums that are not `untagged`:
///
/// | change | `MessagePack` | `Bincode` |
/// |---|---|---|
/// | add a variant at the end | unchanged | unchanged |
/// | insert, remove or reorder variants | unchanged, unless its own variant was removed | **as another variant**, or an error |
/// | rename a variant | an error, unless you add `#[serde(alias)]` | unchanged |
/// | add a field that is an `Option` or has `#[serde(default)]` | unchanged | an error, or **wrong values** |
/// | remove a field | unchanged | an error, or **wrong values** |
/// | reorder fields | unchanged | an error, or **wrong values** |
/// | rename a field | **`None` or the default** if it has one, otherwise an error. Add `#[serde(alias)]` | unchanged |
/// | make an unsigned integer signed | unchanged if the value fits | **another number** |
///
/// The results in bold raise no error. An error stops the node when it reads the entry.
///
/// `MessagePack` stores no names for two kinds of type. An untagged enum is read as the first
/// variant that fits, so an inserted `Refund` can **replay a `Withdraw`** with the same fields. The
/// fields of a tuple or a tuple variant are read by position, so a change to them gives an error or
/// **shifted values**.
///
/// Do not move an existing `Vec<u8>` field into a tagged or untagged enum or a flattened struct,
/// where serde cannot read the bytes that [`MessagePack`] has stored.
pub trait Codec<T>: Send + Sync + 'static {
    /// Encodes a value.
    ///
    /// # Errors
    /// If the value cannot be encoded. The log store then writes nothing.
    fn encode(value: &T) -> Result<Vec<u8>, BoxError>;

    /// Decodes the output of [`Codec::encode`]. Must not panic on any input.
    ///
    /// # Errors
    /// If the bytes are not a valid encoding.
    fn decode(bytes: &[u8]) -> Result<T, BoxError>;

    /// Like [`Codec::decode`], but also fails if the value would not decode as part of an entry.
    #[doc(hidden)]
    fn decode_as_command(bytes: &[u8]) -> Result<T, BoxError> {
        Self::decode(bytes)
    }
}

/// The recommended codec: MessagePack with field and variant names.
///
/// It is self-describing, so `skip_serializing_if`, `flatten`, tagged and untagged enums and
/// `serde_json::Value` work, and structs may gain fields that have defaults. Unlike JSON, it tells
/// `Some(None)` and `Some(())` from `None`, with extension type 83.
///
/// If a `deserialize_with` function cannot read that extension, the whole value is stored without
/// it. `check` rejects the value if that would change one of its other fields.
///
/// A `Vec<u8>` is stored as bytes, unless the value has one inside a tagged or untagged enum or a
/// flattened struct. serde can read only a list of numbers there, which takes up to twice the
/// space, so use `bytes::Bytes` or `serde_bytes` in those places.
///
/// `check` rejects a command with more than 1,000 levels of sequences, maps and structs. Only the
/// stack limits the nesting of enums.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MessagePack;

impl<T: Serialize + DeserializeOwned> Codec<T> for MessagePack {
    fn encode(value: &T) -> Result<Vec<u8>, BoxError> {
        message_pack::encode(value)
    }

    fn decode(bytes: &[u8]) -> Result<T, BoxError> {
        message_pack::decode(bytes, message_pack::DEPTH_MAX)
    }

    fn decode_as_command(bytes: &[u8]) -> Result<T, BoxError> {
        message_pack::decode(bytes, message_pack::COMMAND_DEPTH_MAX)
    }
}

/// bincode 1.3 with variable-length integers, for the logs that were written with it.
///
/// It is compact but not self-describing. Structs may not gain, lose or reorder fields, and enums
/// may only gain variants at the end. `skip_serializing_if`, `flatten`, tagged and untagged enums
/// and `serde_json::Value` do not work; use [`MessagePack`] for them. Trailing bytes are rejected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bincode;

impl<T: Serialize + DeserializeOwned> Codec<T> for Bincode {
    fn encode(value: &T) -> Result<Vec<u8>, BoxError> {
        omitted::check(value)?;
        Ok(bincode::DefaultOptions::new().serialize(value)?)
    }

    fn decode(bytes: &[u8]) -> Result<T, BoxError> {
        Ok(bincode::DefaultOptions::new().with_limit(bytes.len() as u64).deserialize(bytes)?)
    }
}

/// Encodes a value and decodes it again: once stored, an undecodable value prevents every restart.
pub(crate) fn encode_checked<T, K: Codec<T>>(value: &T, what: ValueKind) -> Result<Vec<u8>, Error> {
    Ok(round_trip::<T, K>(value, what)?.0)
}

/// As [`encode_checked`], and also fails if the value decodes as a different one. An append does not
/// check this, because openraft stops a node whose append fails.
pub(crate) fn encode_unchanged<T: Serialize, K: Codec<T>>(
    value: &T,
    what: ValueKind,
) -> Result<Vec<u8>, Error> {
    let (bytes, decoded) = round_trip::<T, K>(value, what)?;
    if !fingerprint::is_same(value, &decoded, || K::decode(&bytes).ok()) {
        return Err(Error::Changed { what, codec: type_name::<K>() });
    }
    Ok(bytes)
}

/// Checks that `command` is stored unchanged, and returns the length of its encoding.
pub(crate) fn command_len<D: Serialize, K: Codec<D>>(command: &D) -> Result<u64, Error> {
    Ok(encode_unchanged::<D, K>(command, ValueKind::Command)?.len() as u64)
}

/// Warns if a new log gets a codec that cannot notice a changed type.
pub(crate) fn warn_if_positional<K: 'static>() {
    if TypeId::of::<K>() == TypeId::of::<Bincode>() {
        tracing::warn!(
            "this new log uses the Bincode codec, which stores no names, so a later change to a \
             command type can replay its entries as other commands; import LogStore from the \
             message_pack module instead"
        );
    }
}

fn round_trip<T, K: Codec<T>>(value: &T, what: ValueKind) -> Result<(Vec<u8>, T), Error> {
    let bytes = K::encode(value).map_err(|e| Error::encode(what, e))?;
    let decode = if what == ValueKind::Command { K::decode_as_command } else { K::decode };
    let decoded = decode(&bytes).map_err(|source| Error::Undecodable {
        what,
        codec: type_name::<K>(),
        source,
    })?;
    Ok((bytes, decoded))
}

/// Checks that stored bytes decode. If not, the error names the codec that probably wrote them.
pub(crate) fn check_stored<T, K: Codec<T>>(bytes: &[u8], what: ValueKind) -> Result<(), Error> {
    K::decode(bytes).map(drop).map_err(|source| {
        let fields = rmp_serde::from_slice::<BTreeMap<String, IgnoredAny>>(bytes);
        let is_named = fields.is_ok_and(|fields| !fields.is_empty());
        let stored = if is_named { "MessagePack" } else { "Bincode or a custom codec" };
        Error::CodecMismatch { what, codec: type_name::<K>(), stored, source }
    })
}

/// A leader id that fits an entry header: a term and a tag of 64 bits each.
///
/// The engine compares terms and treats the tag as opaque. openraft's standard leader id contains
/// only a term. Its advanced one also contains a node id, which must be numeric. An integer
/// counts as a term. Implement this trait for a custom leader id;
/// distinct ids must map to distinct pairs.
pub trait LeaderTag: Sized {
    /// Returns the term and the tag, or `None` if the id does not fit. A greater id must not have a
    /// smaller term.
    fn to_header(&self) -> Option<(u64, u64)>;

    /// Returns the id with this term and tag, or `None` if there is no such id.
    fn from_header(term: u64, tag: u64) -> Option<Self>;
}

/// Implements the trait for leader ids that are plain terms.
macro_rules! term_as_leader {
    ($($term:ty),*) => {$(
        impl LeaderTag for $term {
            fn to_header(&self) -> Option<(u64, u64)> {
                Some((u64::try_from(*self).ok()?, 0))
            }

            fn from_header(term: u64, tag: u64) -> Option<Self> {
                if tag == 0 { Self::try_from(term).ok() } else { None }
            }
        }
    )*};
}

term_as_leader!(u8, u16, u32, u64, u128, usize, i8, i16, i32, i64, i128, isize);

/// Builds the engine's id for an entry created by `leader`.
pub(crate) fn entry_id<L: LeaderTag>(leader: &L, index: Index) -> Result<EntryId, Error> {
    let (term, tag) = leader.to_header().ok_or(Error::Leader { index })?;
    Ok(EntryId { index, term, tag })
}

/// Extracts the leader id from the engine's entry id.
pub(crate) fn leader<L: LeaderTag>(id: &EntryId) -> Result<L, Error> {
    L::from_header(id.term, id.tag).ok_or(Error::Leader { index: id.index })
}

/// Encodes an id for a metadata slot: index, term and tag, little-endian. `None` is empty.
pub(crate) fn encode_id(id: Option<EntryId>) -> Vec<u8> {
    let words = id.map(|id| [id.index, id.term, id.tag]);
    words.iter().flatten().flat_map(|word| word.to_le_bytes()).collect()
}

/// The reverse of [`encode_id`].
pub(crate) fn decode_id(bytes: &[u8]) -> Result<Option<EntryId>, Error> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let bytes: &[u8; 24] = bytes.try_into().map_err(|e| Error::decode(ValueKind::Committed, e))?;
    let word = |at: usize| {
        let mut word = [0; 8];
        word.copy_from_slice(&bytes[at..at + 8]);
        u64::from_le_bytes(word)
    };
    Ok(Some(EntryId { index: word(0), term: word(8), tag: word(16) }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_round_trips_and_other_lengths_are_rejected() {
        let id = EntryId { index: 1, term: u64::MAX, tag: 3 };
        for id in [None, Some(id)] {
            assert_eq!(decode_id(&encode_id(id)).unwrap(), id);
        }
        for len in [1, 8, 23, 25] {
            let refused = decode_id(&vec![0; len]);
            assert!(
                matches!(refused, Err(Error::Decode { what: ValueKind::Committed, .. })),
                "{len}"
            );
        }
    }

    #[test]
    fn message_pack_rejects_any_trailing_byte_and_a_truncated_value() {
        let decode = <MessagePack as Codec<Vec<String>>>::decode;
        let good = MessagePack::encode(&vec!["a".to_owned(), "bc".to_owned()]).unwrap();
        assert_eq!(decode(&good).unwrap(), ["a", "bc"]);
        for byte in 0..=u8::MAX {
            assert!(decode(&[good.as_slice(), &[byte]].concat()).is_err(), "{byte:#x}");
        }
        assert!((0..good.len()).all(|len| decode(&good[..len]).is_err()));
        // No error, and no longer or shorter value, affects the next one.
        for len in [300, 0, 20_000, 1] {
            let value = vec!["x".repeat(len)];
            assert_eq!(decode(&MessagePack::encode(&value).unwrap()).unwrap(), value);
        }
    }

    #[test]
    fn oversized_length_prefixes_and_trailing_bytes_are_rejected() {
        let good = <Bincode as Codec<Vec<u64>>>::encode(&vec![7, 8, 1 << 40]).unwrap();
        assert_eq!(<Bincode as Codec<Vec<u64>>>::decode(&good).unwrap(), [7, 8, 1 << 40]);
        let longer = [good.as_slice(), &[0]].concat();
        let huge = [&[0xFD], u64::MAX.to_le_bytes().as_slice()].concat();
        for bad in [&good[..good.len() - 1], &longer, &huge, &[]] {
            assert!(<Bincode as Codec<Vec<u64>>>::decode(bad).is_err(), "{bad:?}");
            assert!(<Bincode as Codec<String>>::decode(bad).is_err(), "{bad:?}");
        }
    }
}
