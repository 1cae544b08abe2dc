/// The operator says which start is the first. If a missing log were created
/// automatically, a node whose disk is not mounted could vote twice in one term.
fn start(dir: &Path, is_first_start: bool) -> Result<Log> {
    if is_first_start {
        return Log::create(dir, Options::new());
    }
    let (mut log, report) = Log::open(dir, Options::new())?;
    println!("{report}");
    if log.data_loss() == Some(DataLoss::UnprovenTail) {
        // A power cut has torn a write that was never synced. A full disk may refuse this call,
        // but the node must still start, because only its trims can free space.
        _ = log.acknowledge_loss();
    }
    Ok(log)
}

/// Whether the node may vote and campaign. It may not once synced data is lost.
fn may_vote(log: &Log) -> bool {
    matches!(log.data_loss(), None | Some(DataLoss::UnprovenTail))
}

/// Call this before granting a vote, and before requesting votes.
fn vote(log: &mut Log, term: u64, candidate: u64) -> Result<()> {
    log.save_vote(term, candidate)?;
    log.sync()
}

/// Call this when any other message has a later term, such as a refused vote request.
fn advance_term(log: &mut Log, term: u64) -> Result<()> {
    let current = log.hard_state().term;
    log.save_term(term.max(current))?;
    log.sync()
}

/// Raises the commit index, which needs no sync. The log rejects a lower one, which a new
/// leader may send. On a follower, `index` must not be past the last entry of the request.
fn commit(log: &mut Log, index: u64) -> Result<()> {
    let current = log.hard_state().commit;
    log.save_commit(index.max(current))?;
    Ok(())
}

/// Handles AppendEntries from the leader of `term`. Returns the reply's `success`.
/// The leader must keep a request below `Log::batch_max`, which is 32 MiB by default.
fn follow(log: &mut Log, term: u64, prev: EntryId, entries: Vec<Entry>) -> Result<bool> {
    if term < log.hard_state().term {
        return Ok(false); // the sender is no longer the leader
    }
    log.save_term(term)?;
    let success = match log.term_at(prev.index) {
        Ok(found) => found == prev.term,
        Err(Error::Trimmed { .. }) => true, // index 0, or committed and in a snapshot
        Err(Error::BeyondEnd { .. }) => false,
        Err(error) => return Err(error),
    };
    if success {
        // Keeps matching entries, truncates from the first conflict and appends the rest.
        let batch = log.reconcile(entries);
        log.write(&batch)?;
    }
    log.sync()?; // always before the reply
    Ok(success)
}

/// Saves this node's snapshot or the leader's. `id` is the last entry that it covers.
fn save_snapshot(log: &mut Log, id: EntryId, state: &[u8]) -> Result<()> {
    let older = log.snapshot_mark().map(|mark| mark.id.index);
    if older >= Some(id.index) {
        return Ok(()); // the current snapshot is at least as new
    }
    if id.term > log.hard_state().term {
        log.save_term(id.term)?; // a log must not have entries of a later term than its own
    }
    let mut writer = log.snapshots().begin(id, b"metadata, such as the membership")?;
    writer.write_all(state)?;
    let mut batch = Batch::new(); // the mark and the trim are one atomic write
    batch.mark_snapshot(writer.commit()?);
    if log.id_at(id.index).is_ok_and(|found| found == id) {
        // Keeps the entries after the older snapshot, so that a repair can fall back to it.
        batch.trim_prefix(older.map_or(log.first_log_index(), |index| index + 1));
    } else {
        batch.reset(id.index + 1, Some(id)); // drops all entries
    }
    log.write(&batch)?;
    log.sync()
}

/// Returns the state of the snapshot, and the committed entries to apply to it.
fn restore(log: &Log) -> Result<(Vec<u8>, Vec<Entry>)> {
    let mut state = Vec::new();
    let mut next = log.first_log_index();
    if let Some(mark) = log.snapshot_mark() {
        log.snapshots().open(mark.id)?.read_to_end(&mut state)?;
        next = mark.id.index + 1;
    }
    let end = next.max(log.hard_state().commit + 1);
    let entries = log.entries(next..end, u64::MAX).collect::<Result<_>>()?;
    Ok((state, entries))
}
