//! The log of group 0 in a directory of many: what each of its entries is worth, as `salvage` says it of a single
//! log.
//!
//! A gap is a loss of group 0 only if a batch of it is missing: the next thing that is said of the group shows that.
//!
//! Above: `salvage`. Below: `read`, for the end of the log; `ledger`.

use std::{collections::BTreeSet, ops::ControlFlow};

use super::read::read;
use crate::{
    batch::{
        BadPayload,
        change::Change,
        groups::{
            ago,
            deeds::{Carried, Deeds},
            whose::{Missing, Whose},
        },
        promises::Promises,
    },
    error::Result,
    fs::Fs,
    group::index::load::read_front,
    inspect::{ahead::Member, chain::indexed_end},
    layout::SegmentId,
    open::tail::ends_early,
    repair::salvage::{Hidden, Part, Salvage},
    segment::{
        file::SegmentFile,
        header::{BATCHES_AT, Header, Predecessor},
        scan::HeadAt,
        walk::{BadBody, Gap, Met},
    },
};

/// The log of group 0, and what is left of all others. `members` is the chain, the newest first; `is_newest`: its first
/// segment is the newest file that there is.
pub(crate) fn salvage(
    fs: &dyn Fs,
    found: Salvage,
    (members, is_newest): (&[Member], bool),
) -> Result<Salvage> {
    let Some(top) = members.first() else { return Ok(found) };
    // Where somebody else knows the end, there was a successor.
    let gone = indexed_end(fs, &top.header).filter(|_| is_newest);
    let mut own = Own { found, groups: false, wrote: None, whose: Whose::default() };
    for (at, member) in members.iter().enumerate().rev() {
        let newer = at.checked_sub(1).map(|at| members[at].header);
        let named = newer.and_then(|newer| newer.predecessor);
        let sealed = member.sealed.or(gone.filter(|gone| gone.id == member.header.id));
        own.part(fs, (member.header, sealed), named)?;
    }
    let is_newest = is_newest && gone.is_none();
    let mut groups = read(fs, top.header, (gone.map(|gone| gone.end), is_newest))?;
    let believed = members[1..].iter().filter(|member| is_believed(fs, member));
    let believed: BTreeSet<SegmentId> = believed.map(|member| member.header.id).collect();
    let is_read = |id| id != top.header.id && !believed.contains(&id);
    let hits = own.whose.hits().iter().filter(|(_, gap)| is_read(gap.segment));
    groups.hits = hits.map(|(&number, gap)| (number, gap.segment)).collect();
    let mut found = own.found;
    if let Some(group) = groups.members.get(&0) {
        let ledger = &mut found.ledger;
        if group.harm.is_some() && group.is_doubtful {
            ledger.gap();
            ledger.vouch(group.now.hard_state.term);
        } else if group.is_doubtful {
            found.unproven = Some(ledger.state.first_uncommitted());
            ledger.state.lose_end();
        }
        if group.hides_promise {
            (found.hidden, found.slots_doubtful) = (Hidden::ALL, true);
        }
        found.promises = Promises::of(&group.now);
        found.promises.give(&mut ledger.state);
    }
    if found.ledger.adrift {
        found.ledger.begin_anew();
    }
    found.groups = Some(Box::new(groups));
    Ok(found)
}

/// Whether an open takes what the index file of an older segment says, whatever stands in that.
fn is_believed(fs: &dyn Fs, member: &Member) -> bool {
    let Some(sealed) = member.sealed.filter(|_| member.indexed) else { return false };
    let last = read_front(fs, sealed.id).map_or(0, |front| front.last).max(BATCHES_AT);
    let is_whole = |segment: &SegmentFile| !ends_early(segment, last, &sealed).unwrap_or(false);
    !member.header.groups || SegmentFile::open_any(fs, sealed.id).is_ok_and(|s| is_whole(&s))
}

struct Own {
    found: Salvage,
    /// The segment on its way is one of many groups.
    groups: bool,
    /// Sequence of the last batch of group 0; None before anything was said of it.
    wrote: Option<u64>,
    whose: Whose,
}

impl Own {
    /// `named` is what the next newer segment says of the one before it. That may be another one, which is missing.
    fn part(
        &mut self,
        fs: &dyn Fs,
        (header, sealed): (Header, Option<Predecessor>),
        named: Option<Predecessor>,
    ) -> Result<()> {
        let segment = SegmentFile::open_any(fs, header.id)?.sealed_by(sealed);
        self.whose.begin();
        self.groups = header.groups;
        self.found.ledger.pause();
        let (ending, _) = segment.walk(sealed.map(|sealed| sealed.end), true, |met| {
            met.tell(header.id, &mut self.whose);
            self.met(header.id, met);
            ControlFlow::Continue(())
        })?;
        if let Some(named) = named.filter(|named| named.last_seq != ending.seq) {
            let (from, before) = (ending.x, Some(ending.seq));
            self.whose.gap(Missing { segment: named.id, from, to: named.end, before });
        }
        let found = &mut self.found;
        found.batch_max = found.batch_max.max(header.batch_max);
        found.last_seq = found.last_seq.max(ending.seq);
        found.x = ending.x.max(header.born_end);
        let (end, after) = (ending.x, found.ledger.state.clone());
        found.parts.push(Part { header, sealed, sound: true, end, after });
        Ok(())
    }

    fn met(&mut self, segment: u64, met: Met<'_>) {
        match met {
            Met::State(_, stated) => {
                let Some(row) = stated.rows.into_iter().find(|row| row.number == 0) else { return };
                self.compare(row.wrote);
                let ledger = &mut self.found.ledger;
                let _ = ledger.reconcile(&row.state);
                if row.harm.is_some() {
                    // An open found the damage. The log is as it was before that.
                    ledger.gap();
                    ledger.vouch(row.state.hard_state.term);
                }
                self.see_commit(row.state.hard_state.commit);
            }
            Met::Batch(at, _, deeds) => self.batch((segment, at), &deeds, |_| true),
            Met::BadBody(bad) => self.bad_body(segment, &bad),
            Met::Gap(gap) => self.gap(&gap),
            Met::MarkersMissing { .. } => self.found.ledger.pause(),
            Met::NotZero { .. } => {}
        }
    }

    fn see_commit(&mut self, commit: u64) {
        self.found.commit_seen = self.found.commit_seen.max(commit);
    }

    /// The last batch of the group has the sequence `wrote`. If that is not the one that was read, it is lost.
    fn compare(&mut self, wrote: u64) {
        if self.wrote.replace(wrote).is_some_and(|before| before != wrote) {
            self.found.ledger.gap();
            self.found.slots_doubtful = true;
        }
    }

    fn batch(
        &mut self,
        (segment, at): (u64, &HeadAt),
        deeds: &Deeds,
        counts: impl Fn(&Change) -> bool,
    ) {
        let seq = at.head.seq;
        match deeds {
            Deeds::Marker(summary) => {
                if let Some((_, back)) = summary.wrote.iter().find(|(number, _)| *number == 0) {
                    let wrote = self.wrote.filter(|wrote| ago(seq, seq.min(*wrote)) == *back);
                    self.compare(wrote.unwrap_or_else(|| seq.saturating_sub((*back).into())));
                }
                let own = summary.promises.iter().find(|(number, _)| *number == 0);
                if let Some((term, _)) = own.and_then(|(_, promises)| promises.hard) {
                    self.found.ledger.vouch(term);
                }
            }
            Deeds::Carried(all) => {
                for carried in all {
                    match carried {
                        Carried::Entries(0, run) => {
                            self.found.ledger.carry(run, segment, at.offset);
                        }
                        Carried::Lost(0, id, crc) => {
                            self.found.ledger.spoil(*id, crc.unwrap_or_default());
                        }
                        Carried::Entries(..) | Carried::Lost(..) => {}
                    }
                }
            }
            Deeds::One(_) | Deeds::Many(_) => {
                let Some(own) = deeds.each().iter().find(|done| done.number == 0) else { return };
                if at.head.is_marker() {
                    return;
                }
                let before = self.wrote.filter(|wrote| *wrote < seq);
                if own.link != 0 && before.is_some_and(|before| ago(seq, before) != own.link) {
                    self.compare(seq.saturating_sub(own.link.into()));
                }
                self.wrote = Some(seq);
                let changes: Vec<Change> =
                    own.changes.iter().filter(|change| counts(change)).cloned().collect();
                let _ = self.found.ledger.replay(&changes, segment, at.offset);
                self.see_commit(self.found.ledger.state.hard_state.commit);
            }
        }
    }

    fn bad_body(&mut self, segment: u64, bad: &BadBody<'_>) {
        if bad.at.state {
            return;
        }
        // Of a slot the value may be bad. All else stands in the head.
        let is_known = bad.is_known;
        self.batch((segment, bad.at), &bad.deeds, |change| {
            is_known || !matches!(change, Change::Meta(..))
        });
        self.found.slots_doubtful |= !is_known;
        for BadPayload { number, id, stored, .. } in &bad.payloads {
            if *number == 0 {
                self.found.ledger.spoil(*id, *stored);
            }
        }
    }

    fn gap(&mut self, gap: &Gap) {
        self.found.ledger.pause();
        if !self.groups && gap.lost != Some(0) {
            // All batches there were of this log.
            self.found.ledger.gap();
            self.found.slots_doubtful = true;
        }
    }
}
