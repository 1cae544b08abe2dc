//! The previous interface, until its callers have moved.

pub(crate) use crate::batch::{GroupSection, GroupSections, SectionBody};
