//! How entries and values are encoded.

use protobuf::Message;

use crate::Result;

/// Describes a type of log entry, which the codec `C` encodes.
pub trait MessageExt<C = ProtobufCodec>: Send + Sync {
    /// The entry. With the default codec, it is any protobuf message.
    type Entry: EncodedBy<C> + Clone + PartialEq;

    /// Returns an entry's index in its log.
    fn index(e: &Self::Entry) -> u64;
}

/// Encodes and decodes values of type `T`.
pub trait ValueCodec<T> {
    /// Appends the encoded value to `buf`, whose other bytes must stay unchanged.
    ///
    /// # Errors
    /// If the value cannot be encoded.
    fn encode_to(v: &T, buf: &mut Vec<u8>) -> Result<()>;

    /// Decodes exactly one value.
    ///
    /// # Errors
    /// If `bytes` is not an encoded `T`.
    fn decode(bytes: &[u8]) -> Result<T>;

    /// Returns the encoded value.
    ///
    /// # Errors
    /// As [`Self::encode_to`].
    fn encode_to_vec(v: &T) -> Result<Vec<u8>> {
        let mut encoded = Vec::new();
        Self::encode_to(v, &mut encoded).map(|()| encoded)
    }
}

/// Implemented for every type that has the [`ValueCodec`] `C`.
///
/// Unlike `C: ValueCodec<M::Entry>`, this bound follows from `M: MessageExt<C>`. Generic code that
/// was written for raft-engine 0.4 therefore needs no `where` clause.
pub trait EncodedBy<C>: Sized {
    /// The codec `C`.
    type Codec: ValueCodec<Self>;
}

impl<T, C: ValueCodec<T>> EncodedBy<C> for T {
    type Codec = C;
}

/// The codec `C`, as the entries of `M` imply it.
pub(crate) type CodecOf<M, C> = <<M as MessageExt<C>>::Entry as EncodedBy<C>>::Codec;

/// The codec of protobuf messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProtobufCodec;

impl<T: Message> ValueCodec<T> for ProtobufCodec {
    fn encode_to(v: &T, buf: &mut Vec<u8>) -> Result<()> {
        // protobuf grows an empty buffer in several steps, and finally asks for one spare byte.
        if buf.is_empty() {
            buf.reserve(v.compute_size() as usize + 1);
        }
        Ok(v.write_to_vec(buf)?)
    }

    fn decode(bytes: &[u8]) -> Result<T> {
        // protobuf 2.8 lacks `Message::parse_from_bytes`, and later releases deprecate the
        // function.
        let mut message = T::new();
        message.merge_from_bytes(bytes)?;
        message.check_initialized()?;
        Ok(message)
    }

    fn encode_to_vec(v: &T) -> Result<Vec<u8>> {
        Ok(v.write_to_bytes()?)
    }
}

/// The codec of prost's messages. Cargo gives it the newest prost; the README says how to select
/// an older one.
#[cfg(feature = "prost-codec")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProstCodec;

#[cfg(feature = "prost-codec")]
impl<T: prost::Message + Default> ValueCodec<T> for ProstCodec {
    fn encode_to(v: &T, buf: &mut Vec<u8>) -> Result<()> {
        prost::Message::encode(v, buf).map_err(crate::Error::other)
    }

    fn decode(bytes: &[u8]) -> Result<T> {
        prost::Message::decode(bytes).map_err(crate::Error::other)
    }
}

/// Encodes serde types with the default options of bincode 1.
#[cfg(feature = "serde-bincode")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BincodeCodec;

#[cfg(feature = "serde-bincode")]
impl<T: serde::Serialize + serde::de::DeserializeOwned> ValueCodec<T> for BincodeCodec {
    fn encode_to(v: &T, buf: &mut Vec<u8>) -> Result<()> {
        bincode::serialize_into(buf, v).map_err(crate::Error::other)
    }

    fn decode(bytes: &[u8]) -> Result<T> {
        bincode::deserialize(bytes).map_err(crate::Error::other)
    }
}

/// Encodes serde types as JSON.
#[cfg(feature = "serde-json")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JsonCodec;

#[cfg(feature = "serde-json")]
impl<T: serde::Serialize + serde::de::DeserializeOwned> ValueCodec<T> for JsonCodec {
    fn encode_to(v: &T, buf: &mut Vec<u8>) -> Result<()> {
        serde_json::to_writer(buf, v).map_err(crate::Error::other)
    }

    fn decode(bytes: &[u8]) -> Result<T> {
        serde_json::from_slice(bytes).map_err(crate::Error::other)
    }
}
