//! Repairs each kind of damage from [`crate::damage`] with data from a peer.
//!
//! The damaged log is examined as a starting node would examine it, and the missing data comes from
//! a healthy log with the same entries. Afterwards all entries must be intact.
//!
//! The repaired log may lack its last entries in two cases only. Either it reports the loss through
//! `maybe_lost`, or the damage left its newest segment identical to an earlier version of itself,
//! which no recovery can detect. A log that may have lost a vote is not repaired, and is only
//! checked for serving correct entries. `all/repair.rs` runs these checks.

use std::{io::Read, sync::Arc};

use hardlog::{
    Error, Log, LogReader, SnapshotStore,
    fs::sim::SimFs,
    repair::{DamagedLog, Examined, MissingData},
};

use crate::{
    damage::{Damage, SampleLog},
    repair::{RepairOutcome, Table, allow_rollback},
    view::View,
};

/// A healthy peer.
struct Peer {
    log: LogReader,
    snapshots: SnapshotStore,
}

/// Repairs the sample log from `peer` after each of `damages`.
///
/// # Errors
/// If the peer's log cannot be opened.
pub fn heal(sample: &SampleLog, damages: &[Damage], peer: &SampleLog) -> hardlog::Result<Table> {
    let (log, _) = Log::open_on(Arc::new(peer.fs()), peer.options())?;
    let peer = Peer { log: log.reader(), snapshots: log.snapshots() };
    Ok(Table::of(damages, |damage| Ok((repair_from_peer(sample, damage, &peer)?, 0))))
}

/// Applies `damage` to the sample log, repairs the log from `peer`, and classifies the result.
fn repair_from_peer(
    sample: &SampleLog,
    damage: &Damage,
    peer: &Peer,
) -> Result<RepairOutcome, String> {
    let fs = sample.damaged(damage);
    let staging = Arc::new(SimFs::new(5));
    let examined = Log::examine_on(Arc::new(fs.clone()), staging, sample.options());
    let (log, tail_lost) = match examined {
        Ok(Examined::Open(log, _)) => (log, false),
        Ok(Examined::Patient(damaged)) if damaged.vote_maybe_lost() => {
            // A vote may be lost, so the node must be replaced instead of repaired.
            let reader = damaged.reader().map_err(|e| format!("no reader: {e}"))?;
            return serves_only_valid_entries(&reader, sample.undamaged_view())
                .map(|()| RepairOutcome::Doubtful);
        }
        Ok(Examined::Patient(mut damaged)) => {
            let reader = damaged.reader().map_err(|e| format!("no reader: {e}"))?;
            serves_only_valid_entries(&reader, sample.undamaged_view())?;
            serve(&mut damaged, peer)?;
            let tail_lost = damaged.lost_end();
            let repaired = damaged.repair(&[]).map_err(|e| format!("repair failed: {e}"))?;
            (repaired.0, tail_lost)
        }
        Ok(other) => return Err(format!("{other:?}")),
        // The damage cannot be repaired automatically and needs an operator.
        Err(Error::Corrupt(_)) => return Ok(RepairOutcome::Hopeless),
        Err(e) => return Err(format!("examine failed: {e}")),
    };
    let log = refilled(log, peer)?;
    let found = View::of(&log)?;
    compare(sample.undamaged_view(), &found, tail_lost)
        .map_err(|what| format!("{what}: {}", found.brief()))
        .or_else(|what| allow_rollback(sample, damage, what).map(|(outcome, _)| outcome))
}

/// Refills the faulty entries of an open log.
fn refilled(mut log: Log, peer: &Peer) -> Result<Log, String> {
    // Read every entry, as a scrub does, because an open does not scan indexed segments.
    (log.first_log_index()..log.next_log_index()).for_each(|index| drop(log.at(index)));
    for faulty in log.faulty_entries() {
        let entry = peer.log.at(faulty.id.index).map_err(|e| e.to_string())?;
        log.refill(&entry).map_err(|e| format!("{faulty:?}: {e}"))?;
    }
    Ok(log)
}

/// Supplies the data that a damaged log requests, three entries at a time.
fn serve(damaged: &mut DamagedLog, peer: &Peer) -> Result<(), String> {
    let text = |e: Error| e.to_string();
    while let Some(want) = damaged.missing() {
        match want {
            MissingData::Between { from, anchor } => {
                if peer.log.id_at(anchor.index).ok() != Some(anchor) {
                    return Err(format!("the peer does not have the requested data: {want:?}"));
                }
                let entries = peer.log.entries(from..anchor.index.min(from + 3), u64::MAX);
                let entries = entries.collect::<Result<Vec<_>, _>>().map_err(text)?;
                damaged.stage(&entries).map_err(text)?;
            }
            MissingData::Entry(faulty) => {
                let entry = peer.log.at(faulty.id.index).map_err(text)?;
                damaged.stage(&[entry]).map_err(text)?;
            }
            MissingData::Snapshot { .. } => {
                let mark = peer.log.snapshot_mark().ok_or("no snapshot")?;
                let mut snapshot = peer.snapshots.open(mark.id).map_err(text)?;
                let mut bytes = Vec::new();
                snapshot.read_to_end(&mut bytes).map_err(|e| e.to_string())?;
                let mut receiver = damaged.receive(snapshot.offer()).map_err(text)?;
                receiver.write_chunk(0, &bytes).map_err(text)?;
                damaged.install(receiver).map_err(text)?;
            }
            other => return Err(format!("{other:?}")),
        }
    }
    Ok(())
}

/// Checks that a damaged log serves only entries of the undamaged log, and no replaced ones.
fn serves_only_valid_entries(reader: &LogReader, undamaged: &View) -> Result<(), String> {
    for index in reader.first_log_index()..reader.next_log_index() {
        let Ok(entry) = reader.at(index) else { continue };
        let at = index.checked_sub(undamaged.first).and_then(|at| usize::try_from(at).ok());
        let known = at.and_then(|at| undamaged.entries.get(at));
        // Trimmed entries may still be readable.
        if index >= undamaged.first && known != Some(&(entry.id, Some(entry.payload.clone()))) {
            return Err(format!("the damaged log served a wrong entry {:?}", entry.id));
        }
    }
    Ok(())
}

/// Compares the repaired log with the undamaged one. `tail_lost` tells whether the repair reported
/// that entries with unknown ids may be missing at the end of the log.
fn compare(undamaged: &View, found: &View, tail_lost: bool) -> Result<RepairOutcome, String> {
    if found.first != undamaged.first
        || found.prev != undamaged.prev
        || found.next() > undamaged.next()
    {
        return Err("the index range differs".to_owned());
    }
    if found.entries[..] != undamaged.entries[..found.entries.len()] {
        return Err("the entries differ".to_owned());
    }
    let has_all_entries = found.next() == undamaged.next();
    let reports_loss = found.lost.is_some_and(|lost| lost <= found.next());
    if !has_all_entries && !reports_loss {
        return Err("entries are missing without being reported".to_owned());
    }
    if found.hard_state != undamaged.hard_state && !reports_loss {
        return Err("the hard state differs".to_owned());
    }
    Ok(match (tail_lost, reports_loss) {
        (true, _) => RepairOutcome::Lost,
        (false, true) => RepairOutcome::Unproven,
        (false, false) => RepairOutcome::Complete,
    })
}
