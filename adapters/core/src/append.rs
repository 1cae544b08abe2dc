//! Appends entries that a leader has accepted, and that a node therefore cannot refuse.

use hardlog::{Batch, Entry, Error, Log, Result, Ticket};

/// As `Log::append`, with the limit `Log::large_batch_max` for each entry.
///
/// # Errors
/// Those of `Log::append`. `Log::next_log_index` shows how much was written.
pub fn append_any_size(log: &mut Log, entries: &[Entry]) -> Result<Ticket> {
    match (log.append(entries), entries) {
        (Err(Error::TooLarge { .. }), [entry]) => {
            log.write_large(Batch::new().append([entry.clone()]))
        }
        (Err(Error::TooLarge { .. }), [_, _, ..]) => {
            let (head, tail) = entries.split_at(entries.len() / 2);
            append_any_size(log, head)?;
            append_any_size(log, tail)
        }
        (appended, _) => appended,
    }
}
