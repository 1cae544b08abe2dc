//! Cuts a real segment file in the middle of its last write, reopens the log and checks it.
//!
//! ```sh
//! cargo run -p hardlog --example torn_write
//! ```
//!
//! Segments are preallocated, so a crash leaves zeros where a write did not arrive, and **keeps the
//! file's length**. The log drops the torn batch, which was never synced, and the node carries on.
//!
//! A **shortened** file was cut by something else, such as an interrupted copy. The missing part may
//! have held synced votes, so the log keeps the same entries, but reports `DataLoss::Vote`.

#![expect(clippy::print_stdout, reason = "an example shows what it does")]

use std::{fs, path::Path};

use hardlog::{DataLoss, Log, Options, Result};

const TORN: &str = "this write is torn";

fn main() -> Result<()> {
    for (keeps_length, expected) in [(true, DataLoss::UnprovenTail), (false, DataLoss::Vote)] {
        let dir = tempfile::tempdir()?;
        write_and_crash(dir.path())?;
        cut(&dir.path().join("00000000000000000001.wal"), keeps_length)?;

        let (mut log, report) = Log::open(dir.path(), Options::new())?;
        let form = if keeps_length { "length kept, as after a crash" } else { "file shortened" };
        println!("== {form}: {expected:?}\n{report}\n");
        assert_eq!(log.last_log_index(), Some(1));
        assert_eq!(log.at(1)?.payload, "this write is synced");
        assert_eq!(log.data_loss(), Some(expected));

        // After `DataLoss::Vote`, this is safe only if the log has no replica. An operator does the
        // same with `wal-tool acknowledge-loss DIR`.
        log.acknowledge_loss()?;
        log.append_commands(1, ["back at work"])?;
        log.close()?;
    }
    Ok(())
}

/// Drops the log without `close`, which would sync the last write.
fn write_and_crash(dir: &Path) -> Result<()> {
    let mut log = Log::create(dir, Options::new())?;
    log.save_vote(1, 1)?;
    log.append_commands(1, ["this write is synced"])?;
    log.sync()?;
    log.append_commands(1, [TORN])?;
    Ok(())
}

fn cut(segment: &Path, keeps_length: bool) -> Result<()> {
    let mut bytes = fs::read(segment)?;
    let payload = bytes.windows(TORN.len()).position(|found| found == TORN.as_bytes());
    let middle = payload.expect("the segment holds the last write") + TORN.len() / 2;
    if keeps_length {
        bytes[middle..].fill(0);
    } else {
        bytes.truncate(middle);
    }
    Ok(fs::write(segment, bytes)?)
}
