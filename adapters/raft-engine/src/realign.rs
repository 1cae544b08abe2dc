//! Makes a region and its companion agree again, once an operator has accepted lost writes.
//!
//! A repair returns a region that has lost a batch to its entries and its head of that time. It does
//! not know where the companion ended then, but that head does.
//!
//! INVARIANT: a region never keeps entries that the lost batch may have replaced beside values that
//! were written after that batch, because one of those could commit the replacements.

use hardlog::{Batch, Class, Groups, Index, LogReader};
use hardlog_adapter_core::key_values::{CompanionLink, Header, OWNER_SLOT};

use crate::{encode::replace_head, region::head_of};

/// One change to the group with this key.
pub(crate) enum Step {
    /// Drops the entries from this index on.
    Truncate(u64, Index),
    /// Stores another reference to the companion in a region's head, which may have been lost.
    Link(u64, Option<CompanionLink>),
    /// Stores the id of a companion's region again.
    Own(u64, u64),
    Remove(u64),
}

/// The first of the entries that a lost batch may have replaced. A repair sets the same mark if only
/// the slots may be outdated, but no value then follows the range in the head.
pub(crate) fn first_suspect(log: &LogReader) -> Option<Index> {
    log.maybe_lost().filter(|index| *index < log.next_log_index())
}

/// Writes `steps` in order. After a crash, the losses are still recorded, and give the remaining ones.
pub(crate) fn apply(groups: &Groups, steps: Vec<Step>) -> hardlog::Result<()> {
    for step in steps {
        // DURABILITY: no sync. The acknowledgement of the losses follows in the same log.
        match step {
            Step::Truncate(key, from) => _ = groups.get(key)?.trim_tail(from)?,
            Step::Own(key, id) => {
                groups.get(key)?.save_meta(OWNER_SLOT, Class::Ordered, &id.to_le_bytes())?;
            }
            Step::Remove(key) => groups.remove(key)?,
            Step::Link(key, companion) => {
                let old = groups.group(key).map(|group| head_of(&group.state()).into_owned());
                let old = old.unwrap_or_default();
                let (header, records) = Header::split(&old).unwrap_or_default();
                let mut new = Vec::new();
                Header { companion, ..header }.encode(&mut new);
                records.for_each(|record| record.encode(&mut new));
                let mut batch = Batch::new();
                replace_head(&old, &new, &mut batch);
                groups.get(key)?.write(&batch)?;
            }
        }
    }
    Ok(())
}
