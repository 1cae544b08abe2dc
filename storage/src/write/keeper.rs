//! What is done ahead and behind: prepare the next segment, fill space, write index files and idle
//! markers.
//!
//! With `Options::background` a thread does it; without, the calls that need it do. Nothing here is
//! needed for correctness, only for speed and space.
//!
//! Above: nobody waits for the keeper. Below: the flows of `write`.

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use crate::{
    batch::{end_mark::untouched_from, groups::Number},
    error::{Error, Result},
    fs::{Dir, SyncPoint, write_full},
    group::{
        Need,
        index::{
            Summary,
            file::{Identity, encode as encode_index},
            groups,
            load::{read_as, read_index},
        },
    },
    layout::{index_name, segment_name},
    segment::{STEP, Segment, build::Blank, fill, sums::Sums},
    stream::spares::reuse,
    write::{Wal, Writer, carry::Carrying},
};

/// Where at least so many zeros are due, the keeper writes so many at once and waits for the disk: a sync
/// of batches can meet as many.
const ROUND: u64 = 256 << 10;
/// Above this backlog the keeper writes [`ROUND_MAX`] at once: else a fast writer would need the spare
/// before it is whole.
const FAR: u64 = 8 << 20;
const ROUND_MAX: u64 = 1 << 20;

/// How many zeros come next where `due` of them are, and whether the keeper waits for the disk then.
/// A writer that comes back from a pause, being `idle`, should not meet the longest rounds.
const fn round(due: u64, idle: bool) -> (u64, bool) {
    if due < ROUND {
        (STEP, false)
    } else if due < FAR || idle {
        (ROUND, true)
    } else {
        (ROUND_MAX, true)
    }
}

/// What the keeper knows from one round to the next.
struct Seen {
    /// How many writes it saw last, and when.
    writes: u64,
    at: Instant,
    /// A spare in the making; its length is what is filled and synced.
    spare: Option<Blank>,
    carrying: Carrying,
}

/// The keeper's thread. It holds the log only while it works, so that the log can end.
pub(crate) fn run(wal: &Weak<Wal>) {
    let carrying = Carrying::default();
    let mut seen = Seen { writes: 0, at: Instant::now(), spare: None, carrying };
    loop {
        let Some(wal) = wal.upgrade() else { return };
        if !wal.wake.wait(wal.options.idle_marker.min(Duration::from_millis(100))) {
            return;
        }
        if let Err(e) = wal.keep_house(&mut seen) {
            // Nothing depends on it: what cannot be prepared ahead is done when it is needed.
            tracing::debug!(error = %e, "the keeper could not do all of its work");
        }
    }
}

impl Wal {
    /// One round of the keeper's work.
    fn keep_house(&self, seen: &mut Seen) -> Result<()> {
        self.make_room()?;
        {
            let mut writer = self.writer();
            if writer.stream.halted().is_some() {
                return Ok(());
            }
            if writer.chores.writes() != seen.writes {
                (seen.writes, seen.at) = (writer.chores.writes(), Instant::now());
            }
            let reach = writer.stream.reach();
            if reach.unsynced() > self.options.write_window / 2 {
                drop(writer);
                self.sync()?;
            } else if seen.at.elapsed() >= self.options.idle_marker
                && reach.durable() > reach.said()
            {
                self.marker(&mut writer)?;
                drop(writer);
                self.check_name()?;
            }
        }
        self.look_back();
        self.fill_ahead()?;
        self.writer().spares.ballast.restock(&*self.fs);
        self.reuse_trimmed(seen)?;
        self.prepare_spare(seen)?;
        self.sum_active()?;
        let queue = std::mem::take(&mut self.writer().chores.unindexed);
        for (segment, identity, summaries) in &queue {
            self.write_index(segment.id(), &self.index_of(segment, *identity, summaries));
            // The segment may have been removed meanwhile, and its index file before it was there.
            if !self.writer().stream.chain().iter().any(|kept| kept.id() == segment.id()) {
                let _ = self.fs.unlink(Dir::Root, &index_name(segment.id()));
            }
        }
        self.retire_marked();
        self.let_go();
        self.mark_damaged();
        let would_free = if self.writer().members.are_many() {
            self.make_space(&mut seen.carrying)
        } else {
            let Writer { needs, stream, .. } = &*self.writer();
            needs.would_free(stream.chain())
        };
        if would_free { self.reclaim() } else { Ok(()) }
    }

    /// What is left of the last rotations where there are many groups, who would all have to wait for it.
    fn look_back(&self) {
        /// Groups that are looked at while the others wait.
        const SOME: usize = 64;
        let turns = std::mem::take(&mut self.writer().chores.turns);
        if turns.is_empty() {
            return;
        }
        let mut from = Some(0);
        while let Some(number) = from {
            from = self.writer().follow_all(number, SOME);
        }
        drop(self.memory.recent().take_versions());
        for turn in turns {
            let filed = turn.filed();
            self.writer().chores.file(filed);
        }
    }

    /// What `try_write` could not wait for.
    fn make_room(&self) -> Result<()> {
        let (sync, rotate) = self.writer().chores.take_due();
        if sync {
            self.sync()?;
        }
        rotate.map_or(Ok(()), |(full, need)| self.leave(full, need))
    }

    fn fill_ahead(&self) -> Result<()> {
        loop {
            let (segment, offset, ahead) = {
                let stream = &self.writer().stream;
                (Arc::clone(stream.active()), stream.reach().end(), stream.ahead())
            };
            let (size, from) = (self.options.segment_size, segment.fence());
            if from >= size.min(offset + ahead) || self.wake.is_stopped() {
                return Ok(());
            }
            // Where much was written already, few syncs that take much along.
            segment.fill_step(size, (ahead / 4).max(STEP))?;
            // DURABILITY: a hint: the next sync of batches has less to do for what is begun now.
            segment.file.write_back(from, segment.fence() - from);
        }
    }

    /// Makes the next spare of a trimmed file, as soon as there is one: nothing of it need be filled.
    fn reuse_trimmed(&self, seen: &mut Seen) -> Result<()> {
        let newest = {
            let writer = self.writer();
            writer.spares.wants_sync(writer.stream.active().id())
        };
        if let Some(newest) = newest {
            // DURABILITY: the loss of the old names, before anybody writes over the files.
            if self.options.omit_sync != Some(SyncPoint::LostName) {
                self.fs.sync_dir(Dir::Root).map_err(|e| Error::io("sync", self.root(), e))?;
            }
            self.writer().spares.synced(newest);
        }
        if self.writer().spares.is_ready() || seen.spare.as_ref().is_some_and(|half| half.reused) {
            return Ok(());
        }
        let Some(mut spare) = reuse(&*self.fs, || self.writer().take_unnamed()) else {
            return Ok(());
        };
        if let Some(half) = seen.spare.take() {
            // DURABILITY: none needed: nobody relies on a name in tmp/.
            let _ = self.fs.unlink(Dir::Tmp, &half.name);
        }
        if let Err(e) = spare.read_sums(&*self.fs, |read| self.may_read_on(read)) {
            let _ = self.fs.unlink(Dir::Tmp, &spare.name);
            return Err(e);
        }
        if spare.len >= self.options.segment_size {
            self.writer().spares.put(spare);
        } else {
            seen.spare = Some(spare);
        }
        Ok(())
    }

    /// Reads what stands behind the end of the active segment, where its file was used before and nobody
    /// has read it yet.
    fn sum_active(&self) -> Result<()> {
        let (segment, end) = {
            let stream = &self.writer().stream;
            (Arc::clone(stream.active()), stream.reach().end())
        };
        if !segment.header.reused || segment.sums.get().is_some() {
            return Ok(());
        }
        // Meanwhile the writer goes on. What it writes over counts for no later mark.
        let from = untouched_from(end);
        let read = segment.file.len();
        let read = read
            .and_then(|len| Sums::read(&*segment.file, from, len, |read| self.may_read_on(read)));
        match read {
            Ok(sums) => {
                sums.and_then(|sums| segment.sums.set(Arc::new(sums)).err());
                Ok(())
            }
            Err(e) => {
                // The next open would fail there.
                let e = Error::io("read", &segment.path, e);
                tracing::error!(error = %e, "the log goes on in another file");
                {
                    let mut writer = self.writer();
                    if writer.stream.active().id() != segment.id() {
                        return Ok(());
                    }
                    writer.stream.spend(e.to_string());
                }
                self.rotate(Need::Room)
            }
        }
    }

    /// Whether the keeper goes on reading an old file. Other work does not wait for that.
    fn may_read_on(&self, read: u64) -> bool {
        if read % (4 << 20) < 256 << 10
            && let Err(e) = self.make_room().and_then(|()| self.fill_ahead())
        {
            tracing::debug!(error = %e, "the keeper could not do all of its work");
        }
        !self.wake.is_stopped()
    }

    /// Makes the file that the next rotation will use, in step with the writer: begun when three
    /// eighths of the segment are used, complete at seven, or as soon as the writer pauses. Whatever
    /// is on its way to the disk holds up the writer's next sync, so each step is small, and handed
    /// to the disk at once.
    fn prepare_spare(&self, seen: &mut Seen) -> Result<()> {
        // Some of the keeper's other work takes longer than a pause.
        let idle = seen.at.elapsed() >= self.options.idle_marker
            && self.writer().chores.writes() == seen.writes;
        let Some(due) = self.spare_due(idle) else { return Ok(()) };
        let mut half = match seen.spare.take() {
            Some(half) => half,
            None => self.begin_spare()?,
        };
        let len = self.options.segment_size;
        while half.len < due && !self.wake.is_stopped() {
            let (step, is_late) = round(due - half.len, idle);
            let to = len.min(half.len + step);
            let filled = fill(&*half.file, half.len, to).and_then(|()| {
                half.file.write_back(half.len, to - half.len);
                // DURABILITY: for speed only: the zeros are on disk before batches replace them, and
                // no sync of batches waits behind more than one round.
                if is_late || to == len { half.file.sync() } else { Ok(()) }
            });
            if let Err(e) = filled {
                let _ = self.fs.unlink(Dir::Tmp, &half.name);
                let path = self.root().join(Dir::Tmp.name()).join(&half.name);
                return Err(Error::io("prepare", path, e));
            }
            half.len = to;
        }
        if half.len >= len {
            self.writer().spares.put(half);
        } else {
            seen.spare = Some(half);
        }
        Ok(())
    }

    /// How much of a spare should be made by now; None where none is needed yet.
    fn spare_due(&self, idle: bool) -> Option<u64> {
        let writer = self.writer();
        let size = self.options.segment_size;
        // A segment that is hardly used needs no successor yet.
        let room = size - self.options.reserve();
        let used = writer
            .stream
            .reach()
            .end()
            .checked_sub(3 * room / 8)
            // Where syncs bring much, zeros cost more than they spare.
            .filter(|_| !writer.spares.is_ready() && (idle || !writer.stream.brings_much()))?;
        Some(if idle { size } else { (2 * used * size / room).min(size) })
    }

    /// An empty file in `tmp/` that will be a spare.
    fn begin_spare(&self) -> Result<Blank> {
        let name = format!("spare-{}", segment_name(self.writer().stream.active().id() + 1));
        // DURABILITY: names in tmp/ need no directory sync; the next open removes what is left there.
        let blank = Blank::create(&*self.fs, name)?;
        blank.file.allocate(self.options.segment_size).map_err(|e| {
            let _ = self.fs.unlink(Dir::Tmp, &blank.name);
            Error::io("create", self.root().join(Dir::Tmp.name()).join(&blank.name), e)
        })?;
        Ok(blank)
    }

    /// Writes the index files of all segments sealed since the last time.
    pub(crate) fn write_indexes(&self, writer: &mut Writer) {
        for (segment, identity, summaries) in std::mem::take(&mut writer.chores.unindexed) {
            self.write_index(segment.id(), &self.index_of(&segment, identity, &summaries));
        }
    }

    fn index_of(
        &self,
        segment: &Segment,
        identity: Identity,
        summaries: &[(Number, Summary)],
    ) -> Vec<u8> {
        let identity = self.stated(identity);
        match summaries {
            [(_, own), ..] if !segment.header.groups => encode_index(&identity, own),
            _ => groups::encode(&identity, summaries),
        }
    }

    /// What the index file of a segment says of its state.
    fn stated(&self, identity: Identity) -> Identity {
        if self.published.holes.is_marked(identity.id) { identity.damaged() } else { identity }
    }

    /// The index file of a sealed segment, with what is known of its state now.
    fn index_again(&self, segment: &Segment) -> Option<Vec<u8>> {
        // What the file states may be of a damaged segment already.
        let identity = self.stated(Identity::of(&segment.header, segment.sealed()?));
        if segment.header.groups {
            return read_as(&*self.fs, segment.id(), &identity);
        }
        let (_, summary) = read_index(&*self.fs, segment.id())?;
        Some(encode_index(&identity, &summary))
    }

    /// Has the index files of segments with bad payloads say so, so that the next open finds them again.
    /// It also finds out whether they were refilled: here the segments stay marked.
    pub(crate) fn mark_damaged(&self) {
        let unwritten = self.published.holes.unwritten();
        if unwritten.is_empty() {
            return;
        }
        for segment in self.sealed_segments().iter().filter(|s| unwritten.contains(&s.id())) {
            let (id, is_scanned) = (segment.id(), self.published.holes.is_marked(segment.id()));
            if let Some(index) = self.index_again(segment) {
                self.write_index(id, &index);
                // DURABILITY: else a power cut may bring back the old file, and with it the belief that
                // the segment is whole.
                if let Err(e) = self.fs.sync_dir(Dir::Root) {
                    tracing::warn!(segment = id, error = %e, "a power cut may hide damage for now");
                    continue;
                }
            }
            self.published.holes.wrote(id, is_scanned);
        }
    }

    fn write_index(&self, id: u64, bytes: &[u8]) {
        let name = index_name(id);
        let written = (|| {
            let _ = self.fs.unlink(Dir::Tmp, &name);
            let file = self.fs.create(Dir::Tmp, &name)?;
            write_full(&*file, bytes, 0)?;
            // DURABILITY: no sync of file or directory is needed for correctness: an index that is
            // torn or missing is made again from the segment. This one spares the next open a scan.
            file.sync()?;
            self.fs.rename((Dir::Tmp, &name), (Dir::Root, &name))
        })();
        if let Err(e) = written {
            let _ = self.fs.unlink(Dir::Tmp, &name);
            tracing::debug!(segment = id, error = %e, "no index file");
        }
    }
}

#[cfg(test)]
mod tests;
