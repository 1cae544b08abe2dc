//! Cuts a real segment file at many lengths, reopens the log, finds a prefix of its writes, and
//! continues after one call.
//!
//! ```sh
//! cargo run -p hardlog --example torn_write
//! ```
//!
//! Segments are preallocated, so a crash leaves zeros where a write did not arrive, and **keeps the
//! file's length**. The log drops the torn batch, which was never synced, and the node carries on.
//!
//! A **shortened** file was cut by something else, such as an interrupted copy. The missing part may
//! have held synced votes, so the log keeps the same entries, but reports `DataLoss::Vote` and
//! refuses to vote until that is acknowledged. A file that is cut within what it was created
//! with (the header, the checkpoint and any batches that an open copied) fails to open with `Corrupt`.

#![allow(clippy::print_stdout, reason = "an example, which is also built as test code")]

use std::{fs, path::Path};

use hardlog::{DataLoss, Log, Options, Result};

const SEGMENT: &str = "00000000000000000001.wal";
const COUNT: usize = 20;

fn command(number: usize) -> String {
    format!("command {number:02}.").repeat(60)
}

fn main() -> Result<()> {
    let whole = write_and_crash(tempfile::tempdir()?.path())?;
    let find = |text: String| whole.windows(text.len()).position(|found| found == text.as_bytes());
    let first = find(command(0)).expect("the segment holds the first write");
    let last = find(command(COUNT - 1)).expect("the segment holds the last write");

    let mut torn = whole.clone();
    torn[last + 100..].fill(0);
    println!("== the last write is torn, as after a crash");
    assert_eq!(reopen(&torn)?, Some(DataLoss::UnprovenTail));

    // Copies tend to stop at a multiple of 4 KiB, but any length has the same result.
    for len in (first.next_multiple_of(4096)..last).step_by(4096).chain([first + 1, last + 333]) {
        println!("== the file is cut to {len} bytes");
        assert_eq!(reopen(&whole[..len])?, Some(DataLoss::Vote));
    }
    Ok(())
}

/// Returns the segment of a log that was dropped without `close`, which would sync the last write.
fn write_and_crash(dir: &Path) -> Result<Vec<u8>> {
    let mut log = Log::create(dir, Options::new())?;
    log.save_vote(1, 1)?;
    for number in 0..COUNT {
        log.sync()?;
        log.append_commands(1, [command(number)])?;
    }
    drop(log);
    Ok(fs::read(dir.join(SEGMENT))?)
}

/// Opens a log that consists of `segment`, uses it, and returns the loss that it has reported.
fn reopen(segment: &[u8]) -> Result<Option<DataLoss>> {
    let dir = tempfile::tempdir()?;
    fs::write(dir.path().join(SEGMENT), segment)?;
    let (mut log, report) = Log::open(dir.path(), Options::new())?;
    println!("{report}\n");
    for (number, entry) in log.entries(1..log.next_log_index(), u64::MAX).enumerate() {
        assert_eq!(entry?.payload, command(number));
    }
    let loss = log.data_loss();

    // After `DataLoss::Vote`, this is safe only if the log has no replica. An operator does the same
    // with `wal-tool acknowledge-loss DIR`.
    log.acknowledge_loss()?;
    log.save_vote(2, 1)?;
    log.append_commands(2, ["back at work"])?;
    log.close()?;
    Ok(loss)
}
