//! Decodes the sections of a multi-group batch from untrusted bytes.

use super::{GroupNumber, NewGroup};
use crate::{
    batch::{
        BATCH_HEADER_LEN, BadPayload, BatchHeader, DecodeError, EntryRun, Section,
        change::AppendedRun,
        decode::{FieldReader, check_bodies, parse, split},
        is_zero, kind,
    },
    entry::EntryId,
};

/// A section and the group that it belongs to.
#[derive(Clone, Debug)]
pub(crate) struct GroupSection<'a> {
    pub(crate) number: GroupNumber,
    pub(crate) link: u32,
    pub(crate) body: SectionBody<'a>,
}

/// The decoded content of a section.
#[derive(Clone, Debug)]
pub(crate) enum SectionBody<'a> {
    /// A kind that the single-log format also has.
    Log(Section<'a>),
    /// A group's State section, and the 32 bytes in it that a single log leaves reserved.
    StateRow(Section<'a>, &'a [u8]),
    Create(NewGroup),
    Destroy,
    Rewrite(EntryRun<'a>),
    RewriteLost(EntryId, Option<u32>),
    /// The unparsed content of a Summary, which starts a marker and ends State.
    Summary(&'a [u8]),
}

/// An iterator over the sections of a multi-group batch whose header CRC has been verified.
///
/// If a section violates the format, it yields `Err(DecodeError::Malformed)` once and ends.
#[derive(Clone, Debug)]
pub(crate) struct GroupSections<'a> {
    sections: &'a [u8],
    /// The offset of the next body from the start of the batch.
    body: usize,
    /// The offset at which the bodies end.
    end: usize,
}

impl<'a> GroupSections<'a> {
    /// Creates the iterator. `bytes` must start with the header and include all sections.
    pub(crate) fn of(header: &BatchHeader, bytes: &'a [u8]) -> Self {
        let sections = bytes.get(BATCH_HEADER_LEN..header.metadata_len()).unwrap_or_default();
        Self { sections, body: header.metadata_len(), end: header.content_len() }
    }

    /// Returns the length of the sections that have not been yielded.
    pub(crate) const fn remaining_len(&self) -> usize {
        self.sections.len()
    }

    /// Returns whether all sections have been yielded and account for all body bytes.
    const fn is_done(&self) -> bool {
        self.sections.is_empty() && self.body == self.end
    }

    fn step(&mut self) -> Option<GroupSection<'a>> {
        let (kind, owner, content, rest) = split(self.sections)?;
        let parsed = SectionBody::parse(kind, content, self.body)?;
        let len = match &parsed {
            SectionBody::Log(section) | SectionBody::StateRow(section, _) => section.body_len()?,
            SectionBody::Rewrite(run) => Section::Entries(*run).body_len()?,
            _ => 0,
        };
        self.sections = rest;
        self.body = self.body.checked_add(len)?;
        #[expect(clippy::cast_possible_truncation, reason = "splits a u64 into its two halves")]
        let (number, link) = (owner as u32, (owner >> 32) as u32);
        (self.body <= self.end).then_some(GroupSection { number, link, body: parsed })
    }
}

impl<'a> Iterator for GroupSections<'a> {
    type Item = Result<GroupSection<'a>, DecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.is_done() {
            return None;
        }
        let item = if self.sections.is_empty() { None } else { self.step() };
        Some(item.ok_or_else(|| {
            (self.sections, self.end) = (&[], self.body);
            DecodeError::Malformed
        }))
    }
}

impl<'a> SectionBody<'a> {
    fn parse(kind: u16, content: &'a [u8], body: usize) -> Option<Self> {
        let mut at = FieldReader::of(content);
        let parsed = match kind {
            kind::CREATE => Self::Create(NewGroup { key: at.u64()?, first: at.u64()? }),
            kind::DESTROY => Self::Destroy,
            kind::REWRITE => Self::Rewrite(at.run(body)?),
            kind::REWRITE_LOST => {
                let (id, crc, known) = (at.id()?, at.u32()?, at.u32()?);
                let fits = known == 1 || (known == 0 && crc == 0);
                fits.then_some(Self::RewriteLost(id, (known == 1).then_some(crc)))?
            }
            kind::SUMMARY => return Some(Self::Summary(content)),
            kind::STATE => {
                let section = parse(kind, content, body)?;
                return Some(Self::StateRow(section, content.get(128..160)?));
            }
            _ => return parse(kind, content, body).map(Self::Log),
        };
        at.is_done().then_some(parsed)
    }
}

/// Returns the payloads that fail their CRC, and the groups with a slot value that fails its CRC.
/// `bytes` is the complete batch, and its header CRC must have been verified.
///
/// # Errors
/// `DecodeError::Malformed` if a section violates the format.
pub(crate) fn bad_payloads(
    header: &BatchHeader,
    bytes: &[u8],
) -> Result<(Vec<BadPayload>, Vec<GroupNumber>), DecodeError> {
    let (mut payloads, mut slots) = (Vec::new(), Vec::new());
    for item in GroupSections::of(header, bytes) {
        let GroupSection { number, body, .. } = item?;
        let mut note = |payload| payloads.push(BadPayload { number, ..payload });
        let slots_valid = match body {
            SectionBody::Log(section) | SectionBody::StateRow(section, _) => {
                check_bodies(&section, bytes, &mut note)
            }
            SectionBody::Rewrite(run) => check_bodies(&Section::Entries(run), bytes, &mut note),
            _ => true,
        };
        if !slots_valid {
            slots.push(number);
        }
    }
    Ok((payloads, slots))
}

/// A batch that only appends one run of entries to one group, as most batches do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PlainAppend {
    pub(crate) number: GroupNumber,
    pub(crate) link: u32,
    pub(crate) run: AppendedRun,
}

/// Verifies all bodies and the padding of a batch. A [`PlainAppend`] is returned in decoded form so
/// that the caller does not have to parse it again.
///
/// # Errors
/// `DecodeError::BodyChecksum` if verification fails; otherwise as for [`bad_payloads`].
pub(crate) fn verify_bodies(
    header: &BatchHeader,
    bytes: &[u8],
) -> Result<Option<PlainAppend>, DecodeError> {
    let mut all = GroupSections::of(header, bytes);
    let first = all.next().transpose()?;
    let only = match first {
        Some(GroupSection { number, link, body: SectionBody::Log(Section::Entries(run)) })
            if all.is_done() =>
        {
            Some((PlainAppend { number, link, run: run.appended() }, run))
        }
        _ => None,
    };
    let is_valid = match &only {
        Some((_, run)) => run.are_payloads_valid(bytes),
        None => bad_payloads(header, bytes)? == (Vec::new(), Vec::new()),
    };
    // The padding was written as zeros together with the batch, so it is verified too.
    let padding = bytes.get(header.content_len()..header.len()).is_some_and(is_zero);
    if is_valid && padding {
        Ok(only.map(|(only, _)| only))
    } else {
        Err(DecodeError::BodyChecksum)
    }
}
