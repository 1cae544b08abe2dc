//! The previous interface, until its callers have moved.

use super::GroupNumber;
use crate::batch::{BadPayload, BatchHeader, DecodeError, Format};
pub(crate) use crate::batch::{GroupSection, GroupSections, PlainAppend, SectionBody};

pub(crate) fn bad_payloads(
    h: &BatchHeader,
    b: &[u8],
) -> Result<(Vec<BadPayload>, Vec<GroupNumber>), DecodeError> {
    Format::Groups.bad_bodies(h, b).map(|bad| (bad.payloads, bad.slots))
}
pub(crate) fn verify_bodies(h: &BatchHeader, b: &[u8]) -> Result<Option<PlainAppend>, DecodeError> {
    Format::Groups.verify_bodies(h, b)
}
