//! Read commands.
//!
//! A read outside a transaction is never written to the log. Inside a transaction, it is encoded
//! among the writes and evaluated at that position:
//!
//! ```text
//! query    kind u8, then by kind   32 GET string · 33 MGET count u32, count × string
//!                                  34 EXISTS count u32, count × string · 35 DBSIZE
//!                                  36 STRLEN string · 37 TYPE string
//! ```
//! SCAN has no encoding, because it is not allowed in a transaction.

use bytes::{BufMut, Bytes, BytesMut};

use crate::{
    limits::ELEMENTS_MAX,
    wire::{DecodeError, put_len, put_string, take_key, take_list},
};

/// A read command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Query {
    /// The value of a key.
    Get(Bytes),
    /// The values of keys.
    MGet(Vec<Bytes>),
    /// The number of these keys that exist. Duplicates are counted each time.
    Exists(Vec<Bytes>),
    /// The number of keys in the store.
    DbSize,
    /// The length of a value in bytes, or 0 if the key is missing.
    StrLen(Bytes),
    /// `string` or `none`.
    Type(Bytes),
    /// One page of keys, and the cursor for the next page.
    Scan(Scan),
}

/// The arguments of SCAN.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scan {
    /// The position to resume from, or 0 to start.
    pub cursor: u64,
    /// A glob pattern that keys must match.
    pub pattern: Option<Bytes>,
    /// The approximate number of keys to examine.
    pub count: usize,
    /// Whether TYPE names a type other than `string`, so that no key can match.
    pub other_type: bool,
}

pub(crate) const GET: u8 = 32;
pub(crate) const MGET: u8 = 33;
pub(crate) const EXISTS: u8 = 34;
pub(crate) const DBSIZE: u8 = 35;
pub(crate) const STRLEN: u8 = 36;
pub(crate) const TYPE: u8 = 37;

impl Query {
    /// Returns the approximate number of request bytes that the query keeps in memory.
    #[must_use]
    pub fn request_len(&self) -> usize {
        match self {
            Self::Get(key) | Self::StrLen(key) | Self::Type(key) => key.len(),
            Self::MGet(keys) | Self::Exists(keys) => keys.iter().map(|key| key.len() + 32).sum(),
            Self::Scan(scan) => scan.pattern.as_ref().map_or(0, Bytes::len),
            Self::DbSize => 0,
        }
    }

    /// Copies a small query out of the receive buffer, so that a few waiting bytes do not keep the
    /// entire buffer alive. Large queries are returned unchanged.
    #[must_use]
    pub fn detached(self) -> Self {
        const COPIED_MAX: usize = 4 << 10;
        if self.request_len() > COPIED_MAX {
            return self;
        }
        let own = |bytes: Bytes| Bytes::copy_from_slice(&bytes);
        let own_all = |keys: Vec<Bytes>| keys.into_iter().map(own).collect();
        match self {
            Self::Get(key) => Self::Get(own(key)),
            Self::MGet(keys) => Self::MGet(own_all(keys)),
            Self::Exists(keys) => Self::Exists(own_all(keys)),
            Self::DbSize => Self::DbSize,
            Self::StrLen(key) => Self::StrLen(own(key)),
            Self::Type(key) => Self::Type(own(key)),
            Self::Scan(scan) => Self::Scan(Scan { pattern: scan.pattern.map(own), ..scan }),
        }
    }

    /// Returns whether the query is allowed in a transaction.
    #[must_use]
    pub fn is_transactional(&self) -> bool {
        !matches!(self, Self::Scan(_))
    }

    /// Appends the query to an entry.
    ///
    /// # Panics
    /// Panics if the query is a SCAN.
    pub(crate) fn put(&self, out: &mut BytesMut) {
        let one = |out: &mut BytesMut, kind, key: &Bytes| {
            out.put_u8(kind);
            put_string(out, key);
        };
        let many = |out: &mut BytesMut, kind, keys: &[Bytes]| {
            out.put_u8(kind);
            put_len(out, keys.len());
            keys.iter().for_each(|key| put_string(out, key));
        };
        match self {
            Self::Get(key) => one(out, GET, key),
            Self::MGet(keys) => many(out, MGET, keys),
            Self::Exists(keys) => many(out, EXISTS, keys),
            Self::DbSize => out.put_u8(DBSIZE),
            Self::StrLen(key) => one(out, STRLEN, key),
            Self::Type(key) => one(out, TYPE, key),
            Self::Scan(_) => panic!("SCAN is not allowed in a transaction"),
        }
    }

    /// Decodes a query. The caller has already read `kind`.
    pub(crate) fn take(kind: u8, from: &mut Bytes) -> Result<Self, DecodeError> {
        Ok(match kind {
            GET => Self::Get(take_key(from)?),
            MGET => Self::MGet(take_list(from, ELEMENTS_MAX, take_key)?),
            EXISTS => Self::Exists(take_list(from, ELEMENTS_MAX, take_key)?),
            DBSIZE => Self::DbSize,
            STRLEN => Self::StrLen(take_key(from)?),
            TYPE => Self::Type(take_key(from)?),
            _ => return Err(DecodeError("unknown kind")),
        })
    }
}
