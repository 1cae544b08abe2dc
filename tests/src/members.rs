//! Repairs each kind of damage from [`crate::damage`] with data from a peer.
//!
//! The damaged log is examined as a starting node would examine it, and the missing data comes from
//! a healthy log with the same entries. Afterwards all entries must be intact. The log may be
//! shorter only if it reports a possibly or certainly lost end, or if its newest segment was rolled
//! back undetectably. A log that may have lost a vote is not repaired. `all/repair.rs` runs these
//! checks.

use std::{io::Read, sync::Arc};

use hardlog::{
    Error, Log, LogReader, SnapshotStore,
    fs::sim::SimFs,
    repair::{Examined, Patient, Want},
};

use crate::{
    crash::world::options,
    damage::{Harm, Specimen},
    repair::{Came, Table, at_once, each},
    view::View,
};

/// A healthy peer.
struct Member {
    log: LogReader,
    snapshots: SnapshotStore,
}

/// Repairs the sample log from a peer after each of `harms`.
///
/// # Errors
/// If the peer's log cannot be created.
pub fn heal(specimen: &Specimen, harms: &[Harm]) -> hardlog::Result<Table> {
    let (log, _) = Log::open_on(Arc::new(Specimen::seeded(77)?.fs()), options())?;
    let member = Member { log: log.reader(), snapshots: log.snapshots() };
    Ok(each(harms, &|harm| Ok((healed(specimen, harm, &member)?, 0))))
}

fn healed(specimen: &Specimen, harm: &Harm, member: &Member) -> Result<Came, String> {
    let fs = specimen.harmed(harm);
    let examined = Log::examine_on(Arc::new(fs.clone()), Arc::new(SimFs::new(5)), options());
    let (log, lost_end) = match examined {
        Ok(Examined::Open(log, _)) => (log, false),
        Ok(Examined::Patient(patient)) if patient.vote_in_doubt() => {
            let reader = patient.reader().map_err(|e| format!("no reader: {e}"))?;
            return gives_only_what_is_sound(&reader, specimen.whole()).map(|()| Came::Doubtful);
        }
        Ok(Examined::Patient(mut patient)) => {
            let reader = patient.reader().map_err(|e| format!("no reader: {e}"))?;
            gives_only_what_is_sound(&reader, specimen.whole())?;
            serve(&mut patient, member)?;
            let lost_end = patient.lost_end();
            let mended = patient.mend(&[]).map_err(|e| format!("repair failed: {e}"))?;
            (mended.0, lost_end)
        }
        Ok(other) => return Err(format!("{other:?}")),
        // The damage cannot be repaired automatically and needs an operator.
        Err(Error::Corrupt(_)) => return Ok(Came::Hopeless),
        Err(e) => return Err(format!("examine failed: {e}")),
    };
    let log = refilled(log, member)?;
    let found = View::of(&log)?;
    compare(specimen.whole(), &found, lost_end)
        .map_err(|what| format!("{what}: {}", found.brief()))
        .or_else(|what| at_once(specimen, harm, what).map(|(came, _)| came))
}

/// Refills the faulty entries of an open log.
fn refilled(mut log: Log, member: &Member) -> Result<Log, String> {
    // Read every entry, as a scrub does, because an open does not scan indexed segments.
    (log.first_log_index()..log.next_log_index()).for_each(|index| drop(log.at(index)));
    for lack in log.lacks() {
        let entry = member.log.at(lack.id.index).map_err(|e| e.to_string())?;
        log.refill(&entry).map_err(|e| format!("{lack:?}: {e}"))?;
    }
    Ok(log)
}

/// Supplies the data that a damaged log requests, three entries at a time.
fn serve(patient: &mut Patient, member: &Member) -> Result<(), String> {
    let text = |e: Error| e.to_string();
    while let Some(want) = patient.wants() {
        match want {
            Want::Between { from, anchor } => {
                if member.log.id_at(anchor.index).ok() != Some(anchor) {
                    return Err(format!("the peer does not have the requested data: {want:?}"));
                }
                let given = member.log.entries(from..anchor.index.min(from + 3), u64::MAX);
                let given = given.collect::<Result<Vec<_>, _>>().map_err(text)?;
                patient.take(&given).map_err(text)?;
            }
            Want::Entry(lack) => {
                let entry = member.log.at(lack.id.index).map_err(text)?;
                patient.take(&[entry]).map_err(text)?;
            }
            Want::Snapshot { .. } => {
                let mark = member.log.snapshot_mark().ok_or("no snapshot")?;
                let mut snapshot = member.snapshots.open(mark.id).map_err(text)?;
                let mut bytes = Vec::new();
                snapshot.read_to_end(&mut bytes).map_err(|e| e.to_string())?;
                let mut receiver = patient.receive(snapshot.offer()).map_err(text)?;
                receiver.write_chunk(0, &bytes).map_err(text)?;
                patient.install(receiver).map_err(text)?;
            }
            other => return Err(format!("{other:?}")),
        }
    }
    Ok(())
}

/// Checks that a damaged log serves only entries of the undamaged log, and no replaced ones.
fn gives_only_what_is_sound(reader: &LogReader, whole: &View) -> Result<(), String> {
    for index in reader.first_log_index()..reader.next_log_index() {
        let Ok(entry) = reader.at(index) else { continue };
        let at = index.checked_sub(whole.first).and_then(|at| usize::try_from(at).ok());
        let known = at.and_then(|at| whole.entries.get(at));
        // Trimmed entries may still be readable.
        if index >= whole.first && known != Some(&(entry.id, Some(entry.payload.clone()))) {
            return Err(format!("the damaged log served a wrong entry {:?}", entry.id));
        }
    }
    Ok(())
}

fn compare(whole: &View, found: &View, lost_end: bool) -> Result<Came, String> {
    if found.first != whole.first || found.prev != whole.prev || found.next() > whole.next() {
        return Err("the index range differs".to_owned());
    }
    if found.entries[..] != whole.entries[..found.entries.len()] {
        return Err("the entries differ".to_owned());
    }
    let is_whole = found.next() == whole.next();
    let says = found.lost.is_some_and(|lost| lost <= found.next());
    if !is_whole && !says {
        return Err("entries are missing without being reported".to_owned());
    }
    if found.vows != whole.vows && !says {
        return Err("the hard state differs".to_owned());
    }
    Ok(match (lost_end, says) {
        (true, _) => Came::Lost,
        (false, true) => Came::Unproven,
        (false, false) => Came::Whole,
    })
}
