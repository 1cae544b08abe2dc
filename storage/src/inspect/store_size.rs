//! Measures a verified directory for `Options::space_needed`.

use super::report::VerifyReport;
use crate::{
    batch::Class,
    space::{formula::StoreSize, live::LiveEntries},
};

/// What a slot counts beside its value.
const SLOT_LEN: u64 = 32;

impl VerifyReport {
    /// For wal-tool: the contents of the directory, as [`StoreSize`] defines them.
    #[doc(hidden)]
    #[must_use]
    pub fn store_size(&self) -> StoreSize {
        let mut size = StoreSize::default();
        if self.groups.is_empty() {
            let needed = self.segments.iter().skip_while(|segment| segment.live.is_none());
            size.live_bytes = needed.fold(0, |sum, segment| sum.saturating_add(segment.end));
            return size;
        }
        // The list includes the default log.
        size.group_count = (self.groups.len() as u64 - 1).max(1);
        for group in &self.groups {
            let entries = LiveEntries {
                count: group.log.window.map_or(0, |(first, next)| next.saturating_sub(first)),
                payload_len: group.bytes,
                change_count: group.change_count,
            };
            size.live_bytes = size.live_bytes.saturating_add(entries.live_bytes(self.mode));
            for (_, class, value) in &group.log.meta {
                let copies = if *class == Class::Promise { 2 } else { 1 };
                size.slot_bytes += copies * (SLOT_LEN + value.len() as u64);
            }
        }
        size
    }
}
