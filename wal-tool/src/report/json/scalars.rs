//! The small values that occur in the output and in the files that are read back.

use hardlog::EntryId;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

use crate::base::number;

/// The id of an entry.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Id {
    index: u64,
    term: u64,
    tag: u64,
}

impl From<EntryId> for Id {
    fn from(EntryId { index, term, tag }: EntryId) -> Self {
        Self { index, term, tag }
    }
}

impl From<Id> for EntryId {
    fn from(Id { index, term, tag }: Id) -> Self {
        Self { index, term, tag }
    }
}

/// A checksum, as eight hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Crc(pub(crate) u32);

impl Serialize for Crc {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&format!("{:08x}", self.0))
    }
}

impl<'de> Deserialize<'de> for Crc {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let crc = u32::from_str_radix(&String::deserialize(deserializer)?, 16);
        crc.map(Self).map_err(|_| D::Error::custom("a checksum is not a hexadecimal number"))
    }
}

/// Bytes, as padded base64.
#[derive(Debug)]
pub(crate) struct Base64(pub(crate) Vec<u8>);

impl Serialize for Base64 {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&number::base64(&self.0))
    }
}

impl<'de> Deserialize<'de> for Base64 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = number::decode_base64(&String::deserialize(deserializer)?);
        bytes.map(Self).ok_or_else(|| D::Error::custom("a value is not valid base64"))
    }
}
