//! The maps of all groups in the making, while an open goes back along the chain.
//!
//! Above: `open::chain`, which adds segments; `open::living`, which takes the maps. Below: `group::index`. Pure.

use std::sync::Arc;

use super::outline::SegmentOutline;
use crate::{
    batch::groups::GroupNumber,
    group::index::{SegmentIndex, build::EntryIndexBuilder, lazy_rows::LazyRows},
    segment::Segment,
};

/// What a segment brought to a group, and its rows, where they are not in the summary.
pub(super) type IndexWithRows = (SegmentIndex, Option<Arc<LazyRows>>);

/// A map for each group that lives, in the order of their numbers.
#[derive(Debug)]
pub(crate) struct IndexBuilders(Vec<(GroupNumber, EntryIndexBuilder)>);

impl IndexBuilders {
    /// Those of the groups that State names.
    pub(super) fn of(outline: &SegmentOutline) -> Self {
        let numbers = std::iter::once(0).chain(outline.others.keys().copied());
        Self(numbers.map(|number| (number, EntryIndexBuilder::default())).collect())
    }

    /// Adds the segment before those that were added. `brought` is in the order of the numbers. Groups that were
    /// destroyed since are left out.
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

    /// The maps, that of group 0 first.
    pub(super) fn into_builders(self) -> impl Iterator<Item = EntryIndexBuilder> {
        self.0.into_iter().map(|(_, map)| map)
    }
}
