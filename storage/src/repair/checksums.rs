//! Computes the payload checksums by which logs are compared with a replica's.
//!
//! Planning takes one group at a time, and may compare its entries several times. The checksums of
//! many groups are therefore read in advance, in one pass over each directory.

use std::ops::{ControlFlow, RangeInclusive};

use crate::{
    assess::entries::{Checksums, LogSource, Wanted, read_unordered},
    entry::Index,
    error::Result,
};

/// The most checksums that are read in advance. They take 128 MiB, and cover both copies of as many
/// entries of 128 bytes as one repair can write.
pub(super) const CHECKSUMS_MAX: u64 = 32 << 20;

/// A local log, and the replica's if it has that group.
pub(super) type Pair<'a> = (LogSource<'a>, Option<LogSource<'a>>);

/// Returns the number of checksums that planning may need.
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

/// Reads the checksums of both sides of each pair. It omits a single log, which shares its segments
/// with no other, and a pair that alone exceeds [`CHECKSUMS_MAX`].
pub(super) fn read_ahead(pairs: &[Pair<'_>]) -> Result<Vec<[Checksums; 2]>> {
    let mut wanted = Vec::new();
    let mut found = Vec::new();
    for (at, &pair) in pairs.iter().enumerate() {
        if pair.0.store.logs.len() == 1 || count(pair) > CHECKSUMS_MAX {
            continue;
        }
        for (side, range) in shared(pair) {
            let capacity = usize::try_from(len(&range.indexes)).unwrap_or(0);
            found.push(((at, side), Vec::with_capacity(capacity)));
            wanted.push(range);
        }
    }
    read_unordered(&wanted, |request, entry| {
        let (_, crcs) = &mut found[request];
        debug_assert_eq!(wanted[request].indexes.start() + crcs.len() as u64, entry.id.index);
        crcs.push(crc32fast::hash(&entry.payload));
        Ok(())
    })?;
    let mut all = vec![<[Checksums; 2]>::default(); pairs.len()];
    for (range, ((at, side), crcs)) in wanted.iter().zip(found) {
        all[at][side].insert(*range.indexes.start(), crcs);
    }
    Ok(all)
}

/// Returns the payload checksums of intact entries.
pub(super) fn checksums(log: LogSource<'_>, indexes: RangeInclusive<Index>) -> Result<Vec<u32>> {
    if let Some(known) = log.checksums.and_then(|known| look_up(known, &indexes)) {
        return Ok(known.to_vec());
    }
    let mut crcs = Vec::new();
    log.entries(indexes).read(&mut |entry| {
        crcs.push(crc32fast::hash(&entry.payload));
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(crcs)
}

fn look_up<'a>(known: &'a Checksums, indexes: &RangeInclusive<Index>) -> Option<&'a [u32]> {
    let (first, crcs) = known.range(..=*indexes.start()).next_back()?;
    let position = |index: &Index| usize::try_from(index - first).ok();
    crcs.get(position(indexes.start())?..=position(indexes.end())?)
}
