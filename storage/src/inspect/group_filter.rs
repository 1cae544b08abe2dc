//! What a batch says of the log of one group, whether its segment holds one log or those of many.
//!
//! Above: `dump`, `window`. Below: the two codecs.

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

/// The sections of a batch that are of `group`, in their order. `bytes` is the whole batch, its head checked.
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

/// What a batch of State says of `group`.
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

/// As [`concerns`], of a batch that nobody has read yet.
pub(super) fn bytes_concern(
    frame: &ReadContext,
    group: GroupNumber,
    (head, bytes): (&BatchHeader, &[u8]),
) -> bool {
    !frame.groups || head.is_marker() || sections(frame, group, (head, bytes)).next().is_some()
}

/// Whether a batch does anything to `group`, or is a marker, which speaks of all.
pub(super) fn concerns(deeds: &GroupChanges, group: GroupNumber) -> bool {
    match deeds {
        GroupChanges::One(done) => done.number == group,
        GroupChanges::Many(all) => all.iter().any(|done| done.number == group),
        GroupChanges::Rewritten(all) => all.iter().any(|carried| carried.number() == group),
        GroupChanges::Marker(_) => true,
    }
}
