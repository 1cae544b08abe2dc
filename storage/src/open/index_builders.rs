//! The index builders of all groups, filled while recovery walks the segment chain backwards.
//!
//! `open::chain` adds the segments and `open::replay` consumes the builders. Does no I/O.

use std::sync::Arc;

use super::outline::SegmentOutline;
use crate::{
    batch::groups::GroupNumber,
    group::index::{SegmentIndex, build::EntryIndexBuilder, lazy_rows::LazyRows},
    segment::Segment,
};

/// A segment's index for one group, with lazily loaded rows if the index omits them.
pub(super) type IndexWithRows = (SegmentIndex, Option<Arc<LazyRows>>);

/// One builder per existing group, sorted by group number.
#[derive(Debug)]
pub(crate) struct IndexBuilders(Vec<(GroupNumber, EntryIndexBuilder)>);

impl IndexBuilders {
    /// Creates a builder for each group listed in the segment's State.
    pub(super) fn of(outline: &SegmentOutline) -> Self {
        let numbers = std::iter::once(0).chain(outline.others.keys().copied());
        Self(numbers.map(|number| (number, EntryIndexBuilder::default())).collect())
    }

    /// Adds the next older segment. `indexes` must be sorted by group number. Groups that have been
    /// removed since are skipped.
    pub(super) fn add(
        &mut self,
        segment: &Arc<Segment>,
        brought: impl IntoIterator<Item = (GroupNumber, IndexWithRows)>,
    ) {
        let mut maps = self.0.iter_mut().peekable();
        for (number, (summary, stored)) in brought {
            while maps.next_if(|map| map.0 < number).is_some() {}
            if let Some((_, map)) = maps.next_if(|map| map.0 == number) {
                map.add(segment, summary, stored);
            }
        }
    }

    /// Returns the builders, starting with that of group 0.
    pub(super) fn into_builders(self) -> impl Iterator<Item = EntryIndexBuilder> {
        self.0.into_iter().map(|(_, map)| map)
    }
}
