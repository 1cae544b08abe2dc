//! A log that does not open because damage hides what stood in it: peers give that, and then it opens.
//!
//! ```text
//!   examine ─▶ Open(log)
//!          ╰─▶ Patient ─ wants ─▶ peers ─ take ─▶ a small log of their entries ─ mend ─▶ log
//! ```
//!
//! A mend is a repair whose replica is that small log. It lies in a directory of its own, so it outlives
//! the process, and a patient that is restarted every minute gets on too.
//!
//! Above: a node that starts. Below: `salvage`, `given` (what is wanted), `plan`, `apply`.
//! INVARIANT: the damaged log is not changed before `mend`, and that has one commit point, a rename. A mend
//! that is cut off is planned again, with the same result.
//! INVARIANT: promises are never taken from a peer and never guessed. Where a vote may be forgotten, nothing
//! is mended.

use std::{any::Any, path::Path, sync::Arc};

use bytes::Bytes;

use crate::{
    Batch, Class,
    directory::{self, look},
    entry::{Entry, EntryId, Index, LogId},
    error::{Error, Misfit, Result},
    fs::{Dir, Fs, disk::DiskFs, reread::Reread},
    hard_state::HardState,
    layout::{PEER_REPAIR_DIR, SegmentId},
    log::Log,
    open::report::RecoveryReport,
    options::{OnDamage, Options},
    read::LogReader,
    repair::{
        Ask, Refusal, RepairError,
        apply::execute,
        backup::check_free_space,
        cursor,
        ledger::{EntryStatus, Ledger},
        peer_entries::{Want, accept, accept_entry, accept_snapshot, anchor, next_want, truncate},
        plan::{PlanMode, plan_for},
        reader::reader,
        salvage::{Salvage, salvage},
    },
    snapshot::{SnapshotOffer, SnapshotReceiver, SnapshotStore},
};

/// The slot of the small log that says for which damage it was begun.
const DAMAGE: u64 = 1;
/// Its slot for the entry that others have committed in the place of the anchor, if they have.
const COMMITTED: u64 = 2;
/// Bytes that are copied from the damaged log at once.
const CHUNK: u64 = 1 << 20;

/// What [`Log::examine`] has found.
#[derive(Debug)]
#[non_exhaustive]
pub enum Examined {
    /// The log is open.
    Open(Log, Box<RecoveryReport>),
    /// Damage hides what stood in it.
    Patient(Box<Patient>),
}

/// A damaged log, locked and unchanged; see [`Log::examine`].
#[derive(Debug)]
pub struct Patient {
    /// Where the log lies, and the same without the sectors that cannot be read.
    disk: Arc<dyn Fs>,
    fs: Arc<dyn Fs>,
    /// Where the small log lies.
    staging: Arc<dyn Fs>,
    options: Options,
    lock: Box<dyn Any + Send + Sync>,
    why: Error,
    newest: SegmentId,
    found: Salvage,
    /// What was found, with what the peers' entries say of it.
    ours: Ledger,
    given: Option<Log>,
    /// The log begins behind a snapshot that is missing or bad.
    lacks_snapshot: bool,
    /// What others have committed in the place of the anchor.
    committed: Option<EntryId>,
}

impl Log {
    /// Opens the log, or says what it wants of its peers. Single entries that are damaged keep no log from
    /// opening ([`Log::lacks`] names them), and neither does a missing snapshot
    /// ([`RecoveryReport::lost_snapshot`]).
    ///
    /// What peers give lies in the directory `healing` of the log until it is mended.
    ///
    /// # Errors
    /// `NotALog`, `Locked`, `NewerFormat`, `Io`, `Full`; `Corrupt` where no header of a segment can be read.
    pub fn examine(dir: impl AsRef<Path>, options: Options) -> Result<Examined> {
        let aside = DiskFs::new(dir.as_ref().join(PEER_REPAIR_DIR));
        Self::examine_on(Arc::new(DiskFs::new(dir.as_ref())), Arc::new(aside), options)
    }

    /// As [`Log::examine`], on any file system. `aside` is a place of its own for what peers give.
    ///
    /// # Errors
    /// As [`Log::examine`].
    pub fn examine_on(fs: Arc<dyn Fs>, aside: Arc<dyn Fs>, options: Options) -> Result<Examined> {
        let mut options = options.on_damage(OnDamage::Faulty);
        options.needs_snapshot = false;
        match Self::open_on(Arc::clone(&fs), options.clone()) {
            Ok((log, report)) => {
                clear(&*aside)?;
                Ok(Examined::Open(log, Box::new(report)))
            }
            Err(why @ Error::Corrupt(_)) => {
                let disk = Arc::clone(&fs);
                let fs: Arc<dyn Fs> = Arc::new(Reread::new(fs));
                let lock = directory::lock(&*fs)?;
                let names = look(&*fs)?;
                let found = salvage(&*fs, &names)?;
                // Where there are many groups, peers give nothing here: `wal-tool repair` has to.
                let Some(found) = found.filter(|found| found.groups.is_none()) else {
                    return Err(why);
                };
                let found = found.readable()?;
                let newest = names.segments.keys().chain(names.indexes.keys()).max();
                let newest = newest.copied().unwrap_or(0);
                let ours = found.ledger.clone();
                let mut patient = Patient {
                    disk,
                    fs,
                    staging: aside,
                    options,
                    lock,
                    why,
                    newest,
                    found,
                    ours,
                    given: None,
                    lacks_snapshot: false,
                    committed: None,
                };
                patient.look_for_snapshot();
                patient.resume()?;
                Ok(Examined::Patient(Box::new(patient)))
            }
            Err(e) => Err(e),
        }
    }
}

impl Patient {
    /// Why the log does not open.
    #[must_use]
    pub fn why(&self) -> &Error {
        &self.why
    }

    /// Names the log.
    #[must_use]
    pub fn log_id(&self) -> LogId {
        self.found.log_id
    }

    /// Number of the newest segment that is known, as [`Log::incarnation`].
    #[must_use]
    pub fn incarnation(&self) -> u64 {
        self.newest
    }

    /// Term and vote, and the commit index as it was before the first gap: a later one may count entries
    /// that the gap replaced.
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        HardState { commit: self.found.safe_commit(), ..self.found.ledger.state.hard_state }
    }

    /// A metadata slot. One that is no promise may be out of date.
    #[must_use]
    pub fn meta(&self, key: u64) -> Option<Bytes> {
        self.found.ledger.state.slots.get(&key).map(|slot| slot.value.clone())
    }

    /// Whether a newer vote may be forgotten. Then the log is never mended, and only gives what it has.
    #[must_use]
    pub fn vote_in_doubt(&self) -> bool {
        self.found.hidden.vote
    }

    /// Whether entries at the end are gone that nothing here can name. Their node may have acknowledged them.
    #[must_use]
    pub fn lost_end(&self) -> bool {
        let last =
            self.ours.state.next.checked_sub(1).filter(|last| *last >= self.ours.state.first);
        let is_held = |last| {
            let known = self.ours.range_at(last).map(|piece| piece.status);
            !self.ours.may_be_replaced(last) && !matches!(known, None | Some(EntryStatus::Missing))
        };
        let is_given = |last| self.given.as_ref().is_some_and(|log| log.next_log_index() > last);
        // What nothing proves may have gone with the same damage. Or it was lost before, and committed.
        let committed = self.found.commit_seen;
        let is_short = committed >= self.ours.state.next && !is_given(committed);
        let is_open = self.ours.lost || self.found.unproven.is_some() || is_short;
        is_open || last.is_some_and(|last| !is_held(last) && !is_given(last))
    }

    /// What peers are to be asked for. None where everything is there that they can be asked for: then
    /// [`Patient::mend`] opens the log.
    #[must_use]
    pub fn wants(&self) -> Option<Want> {
        if self.lacks_snapshot {
            let reaches = self.ours.state.first.saturating_sub(1);
            return Some(Want::Snapshot { reaches });
        }
        let from = self.given.as_ref().map_or(0, Log::next_log_index);
        if let Some(anchor) = self.committed.filter(|id| id.index >= from) {
            let from = if from == 0 { self.ours.state.next } else { from };
            return Some(if from == anchor.index {
                Want::Entry(crate::Lack::new(anchor, None))
            } else {
                Want::Between { from, anchor }
            });
        }
        next_want(&self.ours, from)
    }

    /// The first entry behind the gap in which `index` lies. Whoever gives a snapshot that ends there has to
    /// be sure that this entry follows it. None where the log surely holds `index`: then
    /// [`Patient::install`] compares. None also where nothing stands behind the gap.
    #[must_use]
    pub fn behind_gap(&self, index: Index) -> Option<EntryId> {
        let held = self.ours.id(index).filter(|_| !self.ours.may_be_replaced(index));
        let is_gap = index >= self.ours.state.first && held.is_none();
        is_gap.then(|| anchor(&self.ours, index)).flatten()
    }

    /// Reads the snapshot behind which the log begins.
    fn look_for_snapshot(&mut self) {
        let state = &self.found.ledger.state;
        let is_needed = state.first > 1 || state.prev.is_some();
        let is_usable = |id| self.snapshots().usable(id, state.first).is_ok();
        let is_lost = match state.mark {
            Some(mark) => !is_usable(mark.id),
            None => self.found.is_stateless,
        };
        self.lacks_snapshot = is_needed && is_lost;
    }

    /// Takes entries that a peer gave, in order from the first that is wanted on. They are durable when
    /// this returns.
    ///
    /// # Errors
    /// `Invalid` for an entry that is not wanted next: those before it were taken; `Full`, `Io`.
    pub fn take(&mut self, entries: &[Entry]) -> Result<()> {
        for entry in entries {
            let id = entry.id;
            let fits = match self.wants() {
                Some(Want::Between { from, anchor }) => {
                    id.index == from && (self.last_term(from)..=anchor.term).contains(&id.term)
                }
                Some(Want::Entry(lack)) => lack.fits(entry),
                _ => false,
            };
            if !fits {
                return Err(Error::Invalid(Misfit::NotFaulty(id.index)));
            }
            self.copy_own(id.index)?;
            self.given(id.index)?.append(std::slice::from_ref(entry))?;
            accept_entry(&mut self.ours, id);
        }
        let next = self.given.as_ref().map_or(0, Log::next_log_index);
        if let Some(committed) = self.committed.take_if(|id| id.index < next) {
            self.given(next)?.save_commit(committed.index)?;
        } else if self.is_whole(next) {
            // The anchor vouches for what stands before it.
            self.copy_own(next + 1)?;
        }
        // DURABILITY: a restart goes on from here.
        self.given.as_ref().map_or(Ok(()), Log::sync)
    }

    /// Nobody holds the anchor of what is wanted, and a member has *committed* this entry in its place. So
    /// the entries of the members replace everything that was not committed here before the gap.
    ///
    /// # Errors
    /// `Io` where what was taken for the anchor cannot be removed.
    pub fn replace(&mut self, committed: EntryId) -> Result<()> {
        if let Some(log) = self.given.take() {
            drop(log);
            clear(&*self.staging)?;
        }
        self.go_back(committed);
        Ok(())
    }

    /// Whoever holds that entry gives all before it, too.
    fn go_back(&mut self, committed: EntryId) {
        self.ours = self.found.ledger.clone();
        let sure = self.found.safe_commit().saturating_add(1).min(self.ours.first_unusable());
        truncate(&mut self.ours, sure);
        self.committed = Some(committed);
    }

    /// Begins to receive a snapshot from a peer, which [`Patient::install`] takes once it is complete.
    ///
    /// # Errors
    /// `Full`, `Io`.
    pub fn receive(&mut self, offer: SnapshotOffer) -> Result<SnapshotReceiver> {
        // Until it is whole, nothing that is missing has come.
        let from = match self.wants() {
            Some(Want::Between { from, .. }) => from,
            Some(Want::Entry(lack)) => lack.id.index,
            _ => self.ours.state.first,
        };
        self.given(from)?.snapshots().receive(offer)
    }

    /// Takes a snapshot that was received. The log begins behind it then, if it reaches so far.
    ///
    /// # Errors
    /// `Invalid` where it is not what was offered; `Full`, `Io`.
    pub fn install(&mut self, received: SnapshotReceiver) -> Result<()> {
        let mark = received.commit()?;
        let (next, mut batch) = (mark.id.index.saturating_add(1), Batch::new());
        let log = self.given(next)?;
        log.write(batch.reset(next, Some(mark.id)).mark_snapshot(mark))?;
        // DURABILITY: a restart goes on from here.
        log.sync()?;
        accept_snapshot(&mut self.ours, mark);
        self.lacks_snapshot = false;
        Ok(())
    }

    /// Reads what is sound here, for peers that ask.
    ///
    /// # Errors
    /// `Io`, `Corrupt` where a segment cannot be opened any more.
    pub fn reader(&self) -> Result<LogReader> {
        reader(&*self.fs, &self.found, &self.options)
    }

    /// The snapshot files beside the log.
    #[must_use]
    pub fn snapshots(&self) -> SnapshotStore {
        SnapshotStore::new(Arc::clone(&self.fs), self.found.log_id, &self.options)
    }

    /// Puts what peers gave in the place of what is damaged, and opens the log. `promises` are metadata slots
    /// of the class promise. They stand in the segment whose rename commits the mend.
    ///
    /// After an error [`Log::examine`] begins again, with everything that was taken.
    ///
    /// # Errors
    /// `Refused` where a vote is in doubt, something is still wanted, or more would have to be written than
    /// fits a segment; `Full`, `Io`.
    pub fn mend(self, promises: &[(u64, Bytes)]) -> Result<(Log, RecoveryReport), RepairError> {
        let refuse = |why: &str| Err(Refusal::Hopeless(why.to_owned()).into());
        if self.vote_in_doubt() {
            return refuse("cannot repair from peers: a vote may be lost");
        }
        if self.wants().is_some() {
            return refuse("cannot repair from peers: some data has not been received yet");
        }
        let loses_end = self.lost_end();
        let Self { disk, fs, staging: aside, options, lock, given, .. } = self;
        // A log that is locked is taken for one that is written: it would be read several times.
        drop(lock);
        let replica = given.is_some().then_some(&*aside);
        given.map_or(Ok(()), Log::close)?;
        let ask = Ask { replica, ..Ask::default() };
        let plan =
            plan_for(&*fs, &ask, PlanMode { rewrite_all: false, peer_slots: Some(promises) })?;
        if let Some(why) = &plan.hopeless {
            return refuse(why);
        }
        if plan.loss.is_some() && !loses_end {
            return refuse("cannot repair from peers: entries would be lost");
        }
        let lock = directory::lock(&*fs)?;
        if let Some(work) = &plan.work {
            if look(&*fs)?.segments.keys().next_back() != work.newest.as_ref() {
                return refuse("another process opened the log during the repair; try again");
            }
            check_free_space(&*fs, plan.bytes)?;
            execute(&fs, &ask, (&plan, work), &options)?;
        }
        drop(lock);
        let opened = Log::open_on(disk, options)?;
        clear(&*aside)?;
        Ok(opened)
    }

    // ---- the small log

    /// Goes on with what peers gave before a restart, if it was for this damage.
    fn resume(&mut self) -> Result<()> {
        if !directory::is_log(&*self.staging)? {
            return Ok(());
        }
        let opened = Log::open_on(Arc::clone(&self.staging), self.small());
        match opened {
            Ok((log, _)) if log.meta(DAMAGE).as_deref() == Some(&self.damage()) => {
                self.lacks_snapshot &= log.snapshot_mark().is_none();
                if let Some(committed) = log.meta(COMMITTED).as_deref().and_then(id_of) {
                    self.go_back(committed);
                }
                self.given = Some(log);
                if let Some(theirs) = salvage(&*self.staging, &look(&*self.staging)?)? {
                    accept(&mut self.ours, &theirs.readable()?.ledger);
                }
                Ok(())
            }
            Ok(_) | Err(Error::Corrupt(_) | Error::NotALog { .. }) => {
                drop(opened);
                clear(&*self.staging)
            }
            Err(e) => Err(e),
        }
    }

    /// Options of the small log: nothing runs beside it.
    fn small(&self) -> Options {
        self.options.clone().background(false).on_damage(OnDamage::Refuse).reuse_files(0)
    }

    /// Names the damage: each open, and so each mend, begins a new segment.
    fn damage(&self) -> [u8; 16] {
        let header = self.found.segments.last().map(|part| part.header);
        let (id, salt) = header.map_or((0, 0), |header| (header.id, header.salt));
        let mut name = [0; 16];
        name[..8].copy_from_slice(&id.to_le_bytes());
        name[8..].copy_from_slice(&salt.to_le_bytes());
        name
    }

    /// The small log; if there is none yet, it begins at `first`.
    fn given(&mut self, first: Index) -> Result<&mut Log> {
        if self.given.is_none() {
            let options = self.small().first_index(first);
            let mut log = Log::create_on(Arc::clone(&self.staging), options)?;
            let mut batch = Batch::new();
            batch.save_meta(DAMAGE, Class::Ordered, self.damage().to_vec());
            if let Some(id) = self.committed {
                let id = [id.index, id.term, id.tag].map(u64::to_le_bytes);
                batch.save_meta(COMMITTED, Class::Ordered, id.concat());
            }
            log.write(&batch)?;
            self.given = Some(log);
        }
        Ok(self.given.as_mut().expect("made above"))
    }

    /// Copies sound entries of the damaged log into the small one, which goes on at `to` then.
    fn copy_own(&mut self, to: Index) -> Result<()> {
        let Some(log) = &mut self.given else { return Ok(()) };
        while log.next_log_index() < to {
            let (mut entries, mut bytes) = (Vec::new(), 0);
            let range = (log.next_log_index(), to - 1);
            cursor::read((&*self.fs, &self.found), range, &mut |entry| {
                bytes += entry.payload.len() as u64;
                entries.push(entry);
                Ok(if bytes < CHUNK {
                    std::ops::ControlFlow::Continue(())
                } else {
                    std::ops::ControlFlow::Break(())
                })
            })?;
            log.append(&entries)?;
        }
        Ok(())
    }

    /// Whether the entry at `index` is whole in the damaged log.
    fn is_whole(&self, index: Index) -> bool {
        let piece = self.ours.range_at(index);
        piece.is_some_and(super::ledger::EntryRange::is_intact) && !self.ours.may_be_replaced(index)
    }

    /// Term of the entry before `index`, as far as it is known.
    fn last_term(&self, index: Index) -> u64 {
        let given = self.given.as_ref().and_then(Log::last_id);
        let before = index.checked_sub(1).and_then(|before| self.ours.id(before));
        given.filter(|id| id.index + 1 == index).or(before).map_or(0, |id| id.term)
    }
}

/// The id in the slot [`COMMITTED`].
fn id_of(bytes: &[u8]) -> Option<EntryId> {
    let (words, []) = bytes.as_chunks() else { return None };
    let [index, term, tag] = *words else { return None };
    let [index, term, tag] = [index, term, tag].map(u64::from_le_bytes);
    Some(EntryId { index, term, tag })
}

/// Removes a small log that is needed no more.
fn clear(aside: &dyn Fs) -> Result<()> {
    for dir in [Dir::Snapshots, Dir::Tmp, Dir::Quarantine, Dir::Root] {
        let found = match directory::list(aside, dir) {
            Err(e) if e.is_not_found() => continue,
            found => found?,
        };
        for file in found.iter().filter(|file| file.kind == crate::fs::Kind::File) {
            // DURABILITY: no directory sync: what comes back was begun for another damage, and goes again.
            aside
                .unlink(dir, &file.name)
                .map_err(|e| Error::io("remove", aside.root().join(&file.name), e))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
