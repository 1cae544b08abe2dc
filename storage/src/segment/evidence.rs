//! What proves, or does not prove, that the bytes missing at X were durable.
//!
//! Above: `walk`. Below: `scan`, `verdict`. Reads only.

use std::{collections::BTreeSet, ops::ControlFlow};

use crate::{
    batch::{
        HEAD_LEN, Head, PAGE,
        end_mark::{END_MARK_LEN, EndMark, untouched_from},
        groups::{Number, deeds::Deeds},
        is_zero, marker_at,
    },
    error::{Evidence, Result},
    fs::read_full,
    segment::{
        file::SegmentFile,
        scan::{Found, Frame, HeadAt, content_end, search},
        sums::Sums,
        verdict::{Observed, Row, Verdict, judge},
    },
};

/// A place where no valid batch of the expected sequence stands, or one with bad bodies.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Suspect {
    pub(crate) x: u64,
    /// A zero head stands at X.
    pub(crate) zero_head: bool,
    /// The sequence that was expected.
    pub(crate) seq: u64,
    /// State was read before.
    pub(crate) begun: bool,
    /// The last batch changed a promise, and its marker has not come yet.
    pub(crate) vow: bool,
}

/// The verdict on X and what was seen beyond.
#[derive(Debug)]
pub(crate) struct Judged {
    pub(crate) row: Row,
    pub(crate) verdict: Verdict,
    pub(crate) evidence: Evidence,
    pub(crate) beyond: Beyond,
}

impl SegmentFile {
    /// The verdict on a suspect place, where the file is read as for [`Self::frame`].
    pub(crate) fn judge(&self, sealed: Option<u64>, at: Suspect) -> Result<Judged> {
        let frame = self.frame(sealed);
        let end = frame.end;
        let born_end = self.header.born_end;
        let before_born_end = at.x < born_end || !at.begun;
        let before_sealed_end = sealed.is_some() && at.x < end;
        // What was stated durable needs no more proof: the first head behind X is enough then.
        let stated = before_born_end || before_sealed_end;
        let rest = if stated { Rest::Other(end) } else { self.rest(&frame, at)? };
        let known = match rest {
            // Where old bytes may stand, nobody knows which of them are a loss.
            Rest::Other(content) if !self.header.reused => content,
            _ => at.x,
        };
        let mut beyond = Beyond { end: known, ..Beyond::default() };
        if matches!(rest, Rest::Unsummed | Rest::Other(_)) {
            search(&*self.file, frame, at.x, at.seq, |found| {
                beyond.take(&frame, at, found);
                if stated && beyond.first.is_some() {
                    return ControlFlow::Break(());
                }
                ControlFlow::Continue(())
            })
            .map_err(|e| self.io(e))?;
        }
        beyond.go_on = self.after_markers(sealed, at, &beyond)?;
        let untouched = match rest {
            // A writer gives a file a whole number of pages; at any other length it was cut.
            Rest::Zeros => self.len.is_multiple_of(PAGE),
            Rest::AsMarked => true,
            Rest::Unsummed => beyond.newest.is_none_or(|seq| seq < at.seq),
            Rest::Other(_) => false,
        };
        let observed = Observed {
            before_born_end,
            before_sealed_end,
            stated_durable: beyond.durable.is_some_and(|(_, durable)| durable >= at.seq),
            only_markers_missing: beyond.go_on.is_some(),
            untouched,
            marker_was_due: at.vow,
        };
        let (row, verdict) = judge(&observed);
        let evidence = match row {
            Row::BornEnd => Evidence::BornEnd(born_end),
            Row::SealedEnd => Evidence::SealedEnd(end),
            Row::StatedDurable => beyond.durable.map_or(Evidence::Chain, |(offset, durable)| {
                Evidence::LaterBatch { offset, durable }
            }),
            Row::Zeros | Row::Otherwise => Evidence::Chain,
        };
        Ok(Judged { row, verdict, evidence, beyond })
    }

    /// Returns the offset at which reading can continue if the corruption hit only markers.
    fn after_markers(
        &self,
        sealed: Option<u64>,
        at: Suspect,
        beyond: &Beyond,
    ) -> Result<Option<u64>> {
        if !at.begun || beyond.here.is_some_and(|here| !here.head.is_marker()) {
            return Ok(None);
        }
        let last_seq = at.seq.wrapping_sub(1);
        if let Some(next) = beyond.first {
            let expected = if next.head.is_marker() { last_seq } else { at.seq };
            return Ok((next.head.seq == expected).then_some(next.offset));
        }
        match sealed {
            Some(end) => Ok((end <= self.len && self.last_seq == Some(last_seq)).then_some(end)),
            None => Ok(self.is_initial_marker_next(at)?.then_some(self.header.born_end)),
        }
    }

    /// Returns whether only padding and one marker appear to lie between X and the initial synced
    /// length. No later batch confirms this, so the walk goes on to report an unproven tail.
    fn is_initial_marker_next(&self, at: Suspect) -> Result<bool> {
        let (marker, end) = (marker_at(at.x), self.header.born_end);
        let io = |e| self.io(e);
        if marker >= end
            || end > self.len
            || content_end(&*self.file, at.x, marker).map_err(io)? > at.x
        {
            return Ok(false);
        }
        let mut bytes = [0; HEAD_LEN];
        read_full(&*self.file, &mut bytes, marker).map_err(io)?;
        let is_recognizable = Head::peek_any(&bytes).is_some_and(|head| {
            head.len() as u64 == end - marker
                || head.is_marker() && head.seq.wrapping_add(1) == at.seq
        });
        Ok(is_recognizable || end - marker <= PAGE)
    }

    /// What stands from X to the end of the file.
    fn rest(&self, frame: &Frame, at: Suspect) -> Result<Rest> {
        let io = |e| self.io(e);
        if at.zero_head
            && let Some(mark) = self.end_mark(frame, at).map_err(io)?
        {
            if mark.rest == 0 {
                return Ok(Rest::Unsummed);
            }
            let page = untouched_from(at.x);
            let sums = Sums::read(&*self.file, page, frame.end, |_| true).map_err(io)?;
            let same = sums.is_some_and(|sums| sums.at(page) == mark.rest);
            return Ok(if same { Rest::AsMarked } else { Rest::Other(at.x) });
        }
        let content = content_end(&*self.file, at.x, frame.end).map_err(io)?;
        let empty = at.zero_head && content == at.x;
        Ok(if empty { Rest::Zeros } else { Rest::Other(content) })
    }

    /// The end mark behind the zero head at X, if it is that of the last batch. One that states a sum has
    /// nothing but zeros behind it in its page.
    fn end_mark(&self, frame: &Frame, at: Suspect) -> std::io::Result<Option<EndMark>> {
        let (from, to) = (at.x + HEAD_LEN as u64, untouched_from(at.x).min(frame.end));
        let mut bytes = vec![0; usize::try_from(to.saturating_sub(from)).unwrap_or_default()];
        let read = read_full(&*self.file, &mut bytes, from)?;
        let mark = EndMark::decode(&bytes[..read], frame.salt, from);
        let mark = mark.filter(|mark| mark.seq.wrapping_add(1) == at.seq);
        Ok(mark.filter(|mark| mark.rest == 0 || is_zero(&bytes[END_MARK_LEN..read])))
    }
}

/// What stands from X to the end of the file.
enum Rest {
    /// Nothing but zeros.
    Zeros,
    /// The end mark of the last batch, and behind it what that says.
    AsMarked,
    /// The end mark of the last batch, which does not say what stands behind it.
    Unsummed,
    /// Anything else, up to this offset.
    Other(u64),
}

/// What the search from X on found.
#[derive(Debug, Default)]
pub(crate) struct Beyond {
    /// Valid heads.
    pub(crate) heads: u64,
    /// The highest sequence of a valid head or end mark.
    newest: Option<u64>,
    /// End of the last byte other than zero, or of the last valid batch.
    pub(crate) end: u64,
    /// The head that states the highest sequence durable: its offset, and that sequence.
    pub(crate) durable: Option<(u64, u64)>,
    /// The offset at which reading continues if only markers are missing.
    pub(crate) go_on: Option<u64>,
    /// The valid head at X itself, whose sequence is another one or whose bodies are bad.
    pub(crate) here: Option<HeadAt>,
    /// The first valid head strictly after X.
    pub(crate) first: Option<HeadAt>,
    /// What the heads say of promises, in their order.
    pub(crate) vows: Vec<Deeds>,
    /// Groups that wrote there, or of which a marker there says that they wrote.
    pub(crate) groups: BTreeSet<Number>,
}

impl Beyond {
    fn take(&mut self, frame: &Frame, x: Suspect, found: Found<'_>) {
        match found {
            Found::Head(at, bytes) => {
                self.newest = self.newest.max(Some(at.head.seq));
                self.head(x.x, at);
                let deeds = frame.deeds(&at.head, bytes).ok();
                self.groups.extend(deeds.iter().flat_map(Deeds::writers));
                self.vows.extend(deeds.and_then(|deeds| deeds.vows(at.bodies.is_ok())));
            }
            Found::EndMark(mark) => self.newest = self.newest.max(Some(mark.seq)),
        }
    }

    fn head(&mut self, x: u64, at: HeadAt) {
        self.heads += 1;
        self.end = self.end.max(at.end());
        if self.durable.is_none_or(|(_, durable)| at.head.durable > durable) {
            self.durable = Some((at.offset, at.head.durable));
        }
        if at.offset == x {
            self.here = Some(at);
        } else if self.first.is_none() {
            self.first = Some(at);
        }
    }
}

#[cfg(test)]
mod tests;
