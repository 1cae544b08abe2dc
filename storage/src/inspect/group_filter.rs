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
    frame: &ReadContext,
    group: GroupNumber,
    (head, bytes): (&BatchHeader, &'a [u8]),
) -> Box<dyn Iterator<Item = SectionBody<'a>> + 'a> {
    if frame.groups {
        let all = GroupSections::of(head, bytes).map_while(Result::ok);
        return Box::new(all.filter(move |told| told.number == group).map(|told| told.body));
    }
    let own =
        (group == 0).then(|| Sections::of(head, bytes).map_while(Result::ok).map(SectionBody::Log));
    Box::new(own.into_iter().flatten())
}

/// Decodes the state of `group` from a State batch.
pub(super) fn state(
    frame: &ReadContext,
    group: GroupNumber,
    (head, bytes): (&BatchHeader, &[u8]),
) -> Option<LogState> {
    if frame.groups {
        let (all, _) = rows::decode(head, bytes).ok()?;
        return all.into_iter().find(|row| row.number == group).map(|row| row.state);
    }
    decode_state(head, bytes).ok().flatten().filter(|_| group == 0)
}

/// Like [`concerns`], for a batch that has not been decoded yet.
pub(super) fn bytes_concern(
    frame: &ReadContext,
    group: GroupNumber,
    (head, bytes): (&BatchHeader, &[u8]),
) -> bool {
    !frame.groups || head.is_marker() || sections(frame, group, (head, bytes)).next().is_some()
}

/// Returns whether a batch changes `group` or is a marker, which applies to all groups.
pub(super) fn concerns(deeds: &GroupChanges, group: GroupNumber) -> bool {
    match deeds {
        GroupChanges::One(done) => done.number == group,
        GroupChanges::Many(all) => all.iter().any(|done| done.number == group),
        GroupChanges::Rewritten(all) => all.iter().any(|carried| carried.number() == group),
        GroupChanges::Marker(_) => true,
    }
}
