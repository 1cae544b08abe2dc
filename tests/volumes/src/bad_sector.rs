//! Makes one sector below the file system unreadable, near the end of a closed log. The kernel then
//! fails reads of its whole folio, but the log may lose only that sector.

use std::{
    error::Error,
    fs,
    io::{self, Write},
    os::unix::fs::FileExt,
    path::Path,
    sync::Arc,
};

use hardlog::{
    Entry, Log, OnDamage, Options, backup,
    fs::{Fs, sim::SimFs},
    inspect::Outcome,
    repair::{ApplyOptions, RepairOptions, apply, retry_reads},
};
use hardlog_tests::{combined::volume::Volume, files::find_all, mode::noise};

use crate::{drive::SECTOR, machine::Machine};

type Checked<T = ()> = Result<T, Box<dyn Error>>;

/// Enough for the kernel's read-ahead to reach its largest folios.
const COUNT: u64 = 4000;
/// The entry with the bad sector. The last vote follows it within a few pages.
const DAMAGED: u64 = COUNT - 12;

fn entry(index: u64) -> Entry {
    Entry::new(index, 1, noise(index, 1500))
}

fn options() -> Options {
    Options::new().segment_size(8 << 20).on_damage(OnDamage::Faulty).background(false)
}

pub(crate) fn run(system: &str) -> Checked {
    in_entry(&mut Machine::new(system)?).map_err(|e| format!("{system}, bad payload: {e}"))?;
    in_last_marker(&mut Machine::new(system)?).map_err(|e| format!("{system}, bad marker: {e}"))?;
    writeln!(io::stdout(), "{system}: a bad sector cost no vote and no other entry")?;
    Ok(())
}

fn in_entry(machine: &mut Machine) -> Checked {
    write_and_damage(machine, |bytes| {
        Some(find_all(bytes, &entry(DAMAGED).payload).next()?.next_multiple_of(SECTOR))
    })?;
    let (mut log, report) = Log::open_on(machine.fs(), options())?;
    if report.faulty != [entry(DAMAGED).id] || log.data_loss().is_some() {
        return Err(format!("the open does not report exactly one faulty entry: {report}").into());
    }
    log.refill(&entry(DAMAGED))?;
    log.close()?;
    machine.reboot(0)?;
    check_complete(machine.fs())?;
    let copy = SimFs::new(1);
    let made = backup::backup(&*machine.fs(), &copy, &mut |_| {})?;
    if !matches!(made.report.outcome(), Outcome::Clean | Outcome::Heals) {
        return Err(format!("the backup is not good: {}", made.report).into());
    }
    check_complete(Arc::new(copy))
}

fn in_last_marker(machine: &mut Machine) -> Checked {
    write_and_damage(machine, |bytes| {
        Some(bytes.iter().rposition(|byte| *byte != 0)? / SECTOR * SECTOR)
    })?;
    let how = ApplyOptions { options: options(), ..ApplyOptions::default() };
    apply(&retry_reads(machine.fs()), &RepairOptions::default(), &how)?;
    check_complete(machine.fs())
}

/// Writes a log, and makes the sector unreadable whose offset `find` chooses in its only segment.
fn write_and_damage(machine: &mut Machine, find: impl Fn(&[u8]) -> Option<usize>) -> Checked {
    let mut log = Log::create_on(machine.fs(), options())?;
    log.save_vote(1, 1)?;
    for index in 1..=COUNT {
        if index == COUNT - 2 {
            log.save_vote(2, 3)?;
        }
        log.append(&[entry(index)])?;
    }
    log.save_commit(COUNT)?;
    log.sync()?;
    let segment = machine.fs().root().join(format!("{:020}.wal", log.incarnation()));
    log.close()?;
    let bytes = fs::read(&segment)?;
    let offset = find(&bytes).ok_or("the segment lacks the bytes to damage")?;
    machine.make_unreadable(&bytes[offset..offset + SECTOR])?;
    // As a control, a plain read of the next sector in the same page must fail too.
    if is_readable(&segment, offset ^ SECTOR)? {
        return Err("the bad sector does not affect its page".into());
    }
    // The log's own read-ahead must choose the folios.
    Ok(machine.reboot(0)?)
}

fn is_readable(path: &Path, offset: usize) -> io::Result<bool> {
    Ok(fs::File::open(path)?.read_exact_at(&mut [0; SECTOR], offset as u64).is_ok())
}

fn check_complete(fs: Arc<dyn Fs>) -> Checked {
    let (log, report) = Log::open_on(fs, options())?;
    let hard_state = log.hard_state();
    if (hard_state.term, hard_state.vote) != (2, Some(3)) {
        return Err(format!("the vote went back to {hard_state:?}: {report}").into());
    }
    for index in 1..=COUNT {
        if log.at(index)? != entry(index) {
            return Err(format!("entry {index} has changed").into());
        }
    }
    Ok(log.close()?)
}
