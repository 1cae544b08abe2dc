//! The previous interface of index files, until its callers have moved.

pub(crate) use super::file::{
    GroupListing, IndexFile as IndexPrefix, RowsInfo, encode_v2 as encode,
};
