//! Determines which groups wrote the batches that one segment has lost.

use std::ops::ControlFlow;

use super::{SegmentScan, read_linked};
use crate::{
    assess::{
        chain::{Link, Writers, last_write_seqs},
        defect::{Defect, Scope},
        finding::{Code, Finding},
        site::Site,
    },
    batch::groups::{attribution::GapAttribution, corruption::CorruptGroups},
    envelope::Codec,
    error::{Evidence, Reason, Result},
    fs::Fs,
    segment::{
        file::SegmentFile,
        header::{Predecessor, SegmentHeader},
        verdict::Verdict,
    },
};

impl SegmentScan {
    /// Sets the writers of each gap. `with_successor` also has the evidence of the next State.
    pub(super) fn attribute_gaps(
        &mut self,
        header: &SegmentHeader,
        with_successor: Option<&GapAttribution>,
    ) {
        let attribution = with_successor.unwrap_or(&self.attribution);
        let unattributed = attribution.first_unattributed();
        let lacks_group0 = self.groups.get(&0).is_none_or(|group0| group0.initial.is_none());
        for Defect { scope, site, reason, .. } in &mut self.defects {
            let (Scope::Batches(writers) | Scope::Invalid(writers)) = scope else { continue };
            let in_state = *reason == Reason::State;
            let is_unattributed = unattributed.is_some_and(|gap| gap.from <= site.offset);
            *writers = if !header.format.records_writers() {
                Writers::of([0])
            } else if is_unattributed && (in_state || with_successor.is_none()) {
                // The gap may even hide that a group exists.
                Writers::UNKNOWN
            } else {
                let group0 = (in_state && lacks_group0).then_some(0);
                Writers::of(attribution.writers_in(site.offset).chain(group0))
            };
        }
    }

    /// Compares a sealed segment with what its successor records.
    pub(super) fn consult_successor(
        &mut self,
        fs: &dyn Fs,
        file: &SegmentFile,
        link: &Link,
    ) -> Result<()> {
        if self.attribution.first_unattributed().is_some() {
            let mut attribution = self.attribution.clone();
            // The next State shows which groups wrote in the gaps that no later marker covers.
            if let Some(rows) = last_write_seqs(fs, link.successor)? {
                attribution.begin_segment();
                rows.into_iter().for_each(|(number, seq)| attribution.observe_row(number, seq));
                attribution.end_state();
            }
            self.attribute_gaps(&file.header, Some(&attribution));
        }
        let Predecessor { id, sealed_len, last_seq, .. } = link.record;
        if file.len < sealed_len {
            let writers = Writers::after(fs, self.last_whole_seq, link)?;
            let writers = writers.and(self.cut_rewrites.iter().copied());
            self.defects.push(cut_short(file, link, writers));
        }
        let seq = self.ending.seq;
        if seq != last_seq && self.ending.verdict != Verdict::Corrupt {
            let detail = format!(
                "the last batch has sequence {seq} but the next segment records {last_seq}"
            );
            let finding = Finding::error(Code::W205, &file.path, detail);
            let is_confined = file.header.confines_damage();
            let reason = if is_confined { Reason::BatchHead } else { Reason::MissingBatch };
            let defect = Defect::within(id, finding.at(self.ending.valid_end, 0))
                .because(reason, Evidence::SealedEnd(sealed_len))
                .destroying(Scope::Batches(Writers::after(fs, seq, link)?));
            self.defects.push(defect);
        }
        Ok(())
    }
}

/// Returns the defect of a sealed segment whose file is shorter than `link` records.
fn cut_short(file: &SegmentFile, link: &Link, writers: Writers) -> Defect {
    let SegmentFile { ref header, ref path, len, .. } = *file;
    let Link { successor, record: Predecessor { id, sealed_len, .. } } = *link;
    let detail = format!(
        "the file has {len} bytes, but segment {successor} records that {sealed_len} were durable"
    );
    let finding = Finding::error(Code::W302, path, detail).at(len, sealed_len - len);
    let defect = match header.confines_damage() {
        true => Defect::within(id, finding),
        // A single log can use no part of the file.
        false => {
            Defect::new(Site::of(id), finding).because(Reason::MissingSegment, Evidence::Chain)
        }
    };
    defect.destroying(Scope::Batches(writers))
}

/// Returns the groups that have lost a change in a segment, each with its first loss, whether or
/// not they still need the segment. `link` is set if it is sealed.
///
/// # Errors
/// `Corrupt` if the damage cannot be confined to some groups; `Io`.
pub(crate) fn losses_in(
    fs: &dyn Fs,
    file: &SegmentFile,
    link: Option<Link>,
) -> Result<CorruptGroups> {
    let ignore = &mut |_| ControlFlow::Continue(());
    let mut defects = read_linked(fs, file.clone(), link, &Codec::default(), ignore)?.defects;
    defects.sort_by_key(|defect| defect.site);
    let mut losses = CorruptGroups::new();
    for defect in &defects {
        let Some(writers) = defect.scope.writers() else { continue };
        let is_confined =
            file.header.confines_damage() && !matches!(defect.scope, Scope::Invalid(_));
        for &number in writers.known().filter(|_| is_confined).ok_or_else(|| defect.error())? {
            losses.entry(number).or_insert(defect.cause());
        }
    }
    Ok(losses)
}
