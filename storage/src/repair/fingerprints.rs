//! Computes the payload fingerprints by which logs are compared with a replica's.
//!
//! Planning takes one group at a time, and may compare its entries several times. The fingerprints
//! of many groups are therefore read in advance, in one pass over each directory.

use std::ops::{ControlFlow, RangeInclusive};

use crate::{
    assess::entries::{Fingerprint, Fingerprints, LogSource, Wanted, read_unordered},
    entry::Index,
    error::Result,
};

/// The most fingerprints that are read in advance. They take 128 MiB.
pub(super) const FINGERPRINTS_MAX: u64 = (128 << 20) / size_of::<Fingerprint>() as u64;

/// A local log, and the replica's if it has that group.
pub(super) type Pair<'a> = (LogSource<'a>, Option<LogSource<'a>>);

/// Returns the number of fingerprints that planning may need.
pub(super) fn count(pair: Pair<'_>) -> u64 {
    shared(pair).iter().map(|(_, wanted)| len(&wanted.indexes)).fold(0, u64::saturating_add)
}

fn len(indexes: &RangeInclusive<Index>) -> u64 {
    indexes.end() - indexes.start() + 1
}

/// Returns the intact ranges of each side (0 or 1) within the index range of the other.
fn shared((ours, theirs): Pair<'_>) -> Vec<(usize, Wanted<'_>)> {
    let mut shared = Vec::new();
    let Some(theirs) = theirs else { return shared };
    for (side, own, other) in [(0, ours, theirs), (1, theirs, ours)] {
        let state = &other.log.ledger.state;
        let Some(last) = state.next.checked_sub(1) else { continue };
        for range in own.entries(state.first..=last).ranges().filter(|range| range.is_intact()) {
            shared.push((side, own.entries(range.first..=range.last)));
        }
    }
    shared
}

/// Reads the fingerprints of both sides of each pair. It omits a single log, which shares its
/// segments with no other, and a pair that alone exceeds [`FINGERPRINTS_MAX`].
pub(super) fn read_ahead(pairs: &[Pair<'_>]) -> Result<Vec<[Fingerprints; 2]>> {
    let mut wanted = Vec::new();
    let mut found = Vec::new();
    for (at, &pair) in pairs.iter().enumerate() {
        if pair.0.store.logs.len() == 1 || count(pair) > FINGERPRINTS_MAX {
            continue;
        }
        for (side, range) in shared(pair) {
            let capacity = usize::try_from(len(&range.indexes)).unwrap_or(0);
            found.push(((at, side), Vec::with_capacity(capacity)));
            wanted.push(range);
        }
    }
    read_unordered(&wanted, |request, entry| {
        let (_, run) = &mut found[request];
        debug_assert_eq!(wanted[request].indexes.start() + run.len() as u64, entry.id.index);
        run.push(Fingerprint::of(&entry.payload));
        Ok(())
    })?;
    let mut all = vec![<[Fingerprints; 2]>::default(); pairs.len()];
    for (range, ((at, side), run)) in wanted.iter().zip(found) {
        all[at][side].insert(*range.indexes.start(), run);
    }
    Ok(all)
}

/// Returns the payload fingerprints of intact entries.
pub(super) fn fingerprints(
    log: LogSource<'_>,
    indexes: RangeInclusive<Index>,
) -> Result<Vec<Fingerprint>> {
    let (first, last) = indexes.clone().into_inner();
    if let Some(known) = log.fingerprints.and_then(|known| look_up(known, first, last)) {
        return Ok(known.to_vec());
    }
    let mut run = Vec::new();
    log.entries(indexes).read(&mut |entry| {
        run.push(Fingerprint::of(&entry.payload));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(run)
}

fn look_up(known: &Fingerprints, first: Index, last: Index) -> Option<&[Fingerprint]> {
    let (start, run) = known.range(..=first).next_back()?;
    let position = |index: Index| usize::try_from(index - start).ok();
    run.get(position(first)?..=position(last)?)
}
