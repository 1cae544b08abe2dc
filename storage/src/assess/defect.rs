//! A piece of damage: where it is, what it has destroyed, and how it is reported.

use super::{
    chain::Writers,
    effect::Effect,
    finding::{Code, Finding, Subject},
    site::Site,
};
use crate::{
    batch::groups::{GroupNumber, corruption::GroupCorruption},
    entry::EntryId,
    error::{Error, Evidence, Reason},
    layout::SegmentId,
};

/// What a defect has destroyed.
#[derive(Clone, Debug)]
pub(crate) enum Scope {
    /// Only padding, or data of which there is another copy.
    Nothing,
    /// The payload of this entry.
    Payload(GroupNumber, EntryId),
    /// Whole batches, which these groups wrote.
    Batches(Writers),
    /// Slot values or changes of these groups, in a batch that is otherwise readable.
    Changes(Writers),
    /// Like `Batches`, but the checksums are valid, so no disk fault explains it.
    Invalid(Writers),
    /// Two records of this group contradict each other in a way that an open does not check.
    Contradiction(GroupNumber),
}

impl Scope {
    /// Returns the groups that have lost more than a payload.
    pub(crate) const fn writers(&self) -> Option<&Writers> {
        match self {
            Self::Batches(writers) | Self::Changes(writers) | Self::Invalid(writers) => {
                Some(writers)
            }
            Self::Nothing | Self::Payload(..) | Self::Contradiction(_) => None,
        }
    }
}

/// A piece of damage.
#[derive(Clone, Debug)]
pub(crate) struct Defect {
    pub(crate) site: Site,
    /// What verification reports.
    pub(crate) finding: Finding,
    /// The reason and the evidence that an open reports.
    pub(crate) reason: Reason,
    pub(crate) evidence: Evidence,
    pub(crate) scope: Scope,
    /// The worst effect on any group. `judge` sets it.
    pub(crate) effect: Effect,
}

impl Defect {
    /// Returns a defect that has destroyed nothing.
    pub(super) fn new(site: Site, finding: Finding) -> Self {
        let evidence = finding.evidence.unwrap_or(Evidence::Chain);
        let reason = Reason::BatchHead;
        Self { site, finding, reason, evidence, scope: Scope::Nothing, effect: Effect::Harmless }
    }

    /// Returns a defect at the offset of `finding`.
    pub(super) fn within(segment: SegmentId, finding: Finding) -> Self {
        Self::new(Site { segment, offset: finding.offset }, finding)
    }

    pub(super) fn because(self, reason: Reason, evidence: Evidence) -> Self {
        Self { reason, evidence, ..self }
    }

    pub(super) fn destroying(self, scope: Scope) -> Self {
        Self { scope, ..self }
    }

    /// Returns the cause that State records for a group that this defect makes corrupt.
    pub(crate) const fn cause(&self) -> GroupCorruption {
        let Site { segment, offset } = self.site;
        GroupCorruption { segment, offset, reason: self.reason }
    }

    /// Returns the error with which this defect fails an open.
    pub(crate) fn error(&self) -> Error {
        let Self { site, ref finding, reason, evidence, .. } = *self;
        let mut error = Error::corrupt(&finding.file, site.offset, reason, evidence);
        let is_mismatch = match reason {
            Reason::MissingSegment => finding.code == Code::W302,
            Reason::Header => finding.detail != reason.to_string(),
            _ => finding.subject == Subject::TruncatedEnd,
        };
        if is_mismatch {
            error = error.with_mismatch(&finding.detail);
        }
        match &self.scope {
            Scope::Batches(writers) if !writers.are_known() && finding.is_gap() => {
                error.with_damage(|damage| damage.is_unattributed = true)
            }
            _ if reason == Reason::Entries => error.with_entries(finding.indexes),
            _ => error,
        }
    }
}
