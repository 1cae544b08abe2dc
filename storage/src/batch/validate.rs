//! The previous interface, until its callers have moved.

pub(crate) fn is_decodable(batch: &[u8], groups: bool) -> bool {
    super::Format::of(groups).is_decodable(batch)
}
