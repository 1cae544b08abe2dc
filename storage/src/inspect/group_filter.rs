//! Extracts one group's data from a batch, in either the single-log or the multi-group format.

use crate::{
    batch::{
        BatchHeader, Sections,
        groups::{
            GroupNumber,
            changes::GroupChanges,
            read::{GroupSections, SectionBody},
            rows,
        },
        state::{LogState, decode_state},
    },
    segment::scan::ReadContext,
};

/// Returns the sections of `group`, in order. `bytes` is a complete batch with a verified header.
pub(super) fn sections<'a>(
    context: &ReadContext,
    group: GroupNumber,
    (header, bytes): (&BatchHeader, &'a [u8]),
) -> Box<dyn Iterator<Item = SectionBody<'a>> + 'a> {
    if context.groups {
        let all = GroupSections::of(header, bytes).map_while(Result::ok);
        return Box::new(
            all.filter(move |section| section.number == group).map(|section| section.body),
        );
    }
    let single_log = (group == 0)
        .then(|| Sections::of(header, bytes).map_while(Result::ok).map(SectionBody::Log));
    Box::new(single_log.into_iter().flatten())
}

/// Decodes the state of `group` from a State batch.
pub(super) fn state(
    context: &ReadContext,
    group: GroupNumber,
    (header, bytes): (&BatchHeader, &[u8]),
) -> Option<LogState> {
    if context.groups {
        let (all, _) = rows::decode(header, bytes).ok()?;
        return all.into_iter().find(|row| row.number == group).map(|row| row.state);
    }
    decode_state(header, bytes).ok().flatten().filter(|_| group == 0)
}

/// Like [`concerns`], for a batch that has not been decoded yet.
pub(super) fn bytes_concern(
    context: &ReadContext,
    group: GroupNumber,
    (header, bytes): (&BatchHeader, &[u8]),
) -> bool {
    !context.groups
        || header.is_marker()
        || sections(context, group, (header, bytes)).next().is_some()
}

/// Returns whether a batch changes `group` or is a marker, which applies to all groups.
pub(super) fn concerns(group_changes: &GroupChanges, group: GroupNumber) -> bool {
    match group_changes {
        GroupChanges::One(change) => change.number == group,
        GroupChanges::Many(all) => all.iter().any(|change| change.number == group),
        GroupChanges::Rewritten(all) => all.iter().any(|record| record.number() == group),
        GroupChanges::Marker(_) => true,
    }
}
