//! The index builders of all groups, filled while recovery walks the segment chain backwards.
//!
//! `open::sealed` adds the segments and `open::replay` consumes the builders. Does no I/O.

use std::sync::Arc;

use super::outline::SegmentOutline;
use crate::{
    batch::groups::GroupNumber,
    entry::Index,
    group::index::{SegmentIndex, build::EntryIndexBuilder, lazy_rows::LazyRows},
    segment::Segment,
};

/// A segment's index for one group, with lazily loaded rows if the index omits them.
pub(super) type IndexWithRows = (SegmentIndex, Option<Arc<LazyRows>>);

/// One builder per existing group, sorted by group number.
#[derive(Debug)]
pub(crate) struct IndexBuilders(pub(super) Vec<(GroupNumber, EntryIndexBuilder)>);

impl IndexBuilders {
    /// Creates a builder for each group listed in the segment's State.
    pub(super) fn of(outline: &SegmentOutline) -> Self {
        let builders = outline.rows.iter().map(|(&number, row)| {
            // State may not tell where a corrupt log ends, and a repair may need all its entries.
            let is_corrupt = row.corruption.is_some() || outline.lost_rows.contains(&number);
            (number, EntryIndexBuilder::new(if is_corrupt { Index::MAX } else { row.state.next }))
        });
        Self(builders.collect())
    }

    /// Adds the next older segment. `indexes` must be sorted by group number. Groups that have been
    /// removed since are skipped.
    pub(super) fn add(
        &mut self,
        segment: &Arc<Segment>,
        indexes: impl IntoIterator<Item = (GroupNumber, IndexWithRows)>,
    ) {
        let mut builders = self.0.iter_mut().peekable();
        for (number, (index, lazy_rows)) in indexes {
            while builders.next_if(|builder| builder.0 < number).is_some() {}
            if let Some((_, builder)) = builders.next_if(|builder| builder.0 == number) {
                builder.add(segment, index, lazy_rows);
            }
        }
    }
}
