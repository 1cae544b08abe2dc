//! The steps that write to one log.

use hardlog::{
    DataLoss, Entry, Error, Ticket,
    error::{HardStateError, InvalidBatch},
};

use super::{
    Check,
    config::Step,
    tolerance::Tolerance,
    waits::encoded_len,
    workload,
    world::{Remedy, World},
};
use crate::{
    history::Key,
    store::write_snapshot,
    view::{Op, batch_of},
};

/// A batch needs at most this many bytes beside the payload of its only entry.
const BATCH_OVERHEAD_MAX: u64 = 160;

impl World {
    pub(super) fn take_write_step(&mut self, step: Step, key: Key) -> Check {
        let (view, random) = (self.view(key), &mut self.random);
        let ops = match step {
            Step::Append => workload::append(random, &view),
            Step::Vote => vec![workload::vote(random, &view)],
            Step::Meta => workload::meta(random),
            Step::Commit => workload::commit(random, &view),
            Step::Truncate if random.one_in(4) => workload::append_and_truncate(random, &view),
            Step::Truncate => workload::truncate(random, &view),
            Step::Trim => workload::trim(random, &view),
            Step::AcknowledgeLoss => return self.acknowledge_loss(key),
            Step::Appender => return self.commit_with_appender(key),
            Step::AppendAtLimit => return self.append_at_limit(key),
            Step::FillSegment => return self.fill_segment().map(drop),
            Step::Elections => return self.hold_elections(),
            Step::Snapshot | Step::InstallSnapshot => return self.snapshot(step, key),
            Step::WriteTogether => return self.write_together(),
            Step::WriteToMany => return self.write_to_many(),
            Step::WriteToReclaim => return self.write_to_reclaim(key),
            Step::Add => return self.add_groups(),
            Step::Remove => return key.map_or(Ok(()), |key| self.remove_group(key).map(drop)),
            other => unreachable!("{other:?} does not write"),
        };
        self.write(key, ops).map(drop)
    }

    /// Writes one batch, sometimes through `try_write`. Returns whether the log accepted it.
    pub(super) fn write(&mut self, key: Key, ops: Vec<Op>) -> Check<bool> {
        let batch = [batch_of(&ops)];
        let tries = self.random.one_in(4) && !self.disk.is_faulty;
        let result = self.with_bounded_wait(&batch, |world| match tries {
            true => world.try_until_answered(key, &batch[0]),
            false => world.store().log(key).write(&batch[0]),
        })?;
        self.record(&[(key, ops)], result)
    }

    /// Adds a write to the history according to its result.
    pub(super) fn record(
        &mut self,
        batch: &[(Key, Vec<Op>)],
        result: Result<Ticket, Error>,
    ) -> Check<bool> {
        if matches!(result, Err(Error::HardState(HardStateError::VoteMaybeLost))) {
            return self.check_lost_vote(batch.iter().map(|(key, _)| *key)).map(|()| false);
        }
        let after = self.history.after(batch);
        let Some(ticket) = self.accept("write", result)? else {
            if self.disk.is_faulty {
                self.history.push_unknown(after);
            }
            return Ok(false);
        };
        self.history.push(after);
        let position = self.history.current();
        self.session().unsynced.push_back((ticket, position));
        self.disk.positions.insert(ticket.sequence(), position);
        self.count("batches written");
        Ok(true)
    }

    /// Checks the reason for a refusal: one of the logs `keys` may have lost a vote.
    pub(super) fn check_lost_vote(&mut self, keys: impl IntoIterator<Item = Key>) -> Check {
        let mut losses = keys.into_iter().map(|key| self.store().log(key).data_loss());
        ensure!(losses.any(|it| it == Some(DataLoss::Vote)), "refused without a lost vote");
        self.count("calls refused after a lost vote");
        Ok(())
    }

    pub(super) fn acknowledge_loss(&mut self, key: Key) -> Check {
        self.loss_records.entry(key).or_default().min = None;
        if self.write(key, vec![Op::Acknowledge])? {
            let log = self.store().log(key);
            ensure!(log.data_loss().is_none(), "an acknowledged loss is still recorded");
            let ticket = log.written();
            self.session().remedies.push((ticket, Remedy::Acknowledgement(key)));
        }
        Ok(())
    }

    fn commit_with_appender(&mut self, key: Key) -> Check {
        let view = self.view(key);
        let len = self.random.below(1500);
        let payload = workload::payload(&mut self.random, len);
        let entry = Entry::new(view.next(), workload::term(&view), payload);
        let log = self.store().log(key);
        let result = log.appender().commit(entry.payload.clone());
        let ticket = log.written();
        let batch = [(key, vec![Op::Entries(vec![entry.clone()])])];
        if log.next_log_index() == view.next() {
            let error = result.err().ok_or("a committed entry is not in the log")?;
            return self.record(&batch, Err(error)).map(drop);
        }
        // The entry is in the log even if its sync has failed.
        self.record(&batch, Ok(ticket))?;
        if let Some(id) = self.accept("commit", result)? {
            ensure!(id == entry.id, "an appender returned {id:?} instead of {:?}", entry.id);
            self.history.acknowledge(self.history.current());
            self.count("entries committed by an appender");
        }
        Ok(())
    }

    /// Appends an entry whose batch is within a few bytes of the limit, on either side.
    fn append_at_limit(&mut self, key: Key) -> Check {
        let max = self.store().default_log().batch_max();
        let (view, len) = (self.view(key), max - self.random.below(BATCH_OVERHEAD_MAX + 40));
        let ops = vec![workload::entries(&mut self.random, &view, 1, len)];
        let batch = [batch_of(&ops)];
        match self.with_bounded_wait(&batch, |world| world.store().log(key).write(&batch[0]))? {
            Err(Error::TooLarge { .. }) if encoded_len(&batch[0]) > max => Ok(()),
            result => self.record(&[(key, ops)], result).map(drop),
        }
    }

    /// Appends about one segment of entries to random groups. Returns whether all were accepted.
    pub(super) fn fill_segment(&mut self) -> Check<bool> {
        let len = (self.config.segment_size / 12).min(self.store().default_log().batch_max() / 2);
        for _ in 0..(self.config.segment_size / len).min(40) {
            let key = self.random_key();
            let view = self.view(key);
            let entries = workload::entries(&mut self.random, &view, 2, len / 2);
            if !self.write(key, vec![entries])? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Lets every group vote several times.
    fn hold_elections(&mut self) -> Check {
        let keys = self.keys();
        let count = keys.len() * self.random.pick(&[1, 4]) + self.random.pick(&[0, 30]);
        for key in keys.into_iter().cycle().take(count.min(300)) {
            let view = self.view(key);
            let vote = workload::vote(&mut self.random, &view);
            self.write(key, vec![vote])?;
        }
        Ok(())
    }

    pub(super) fn snapshot(&mut self, step: Step, key: Key) -> Check {
        let view = self.view(key);
        let id = match step {
            Step::InstallSnapshot => Some(workload::remote_snapshot_point(&mut self.random, &view)),
            _ => workload::snapshot_point(&mut self.random, &view),
        };
        let Some(id) = id else { return Ok(()) };
        let written = write_snapshot(key, self.store().log(key), id);
        let Some(mark) = self.accept("snapshot", written)? else { return Ok(()) };
        if self.random.one_in(2) {
            self.run_worker();
        }
        let ops = match step {
            Step::InstallSnapshot => workload::install(mark),
            _ => workload::mark(&mut self.random, &view, mark),
        };
        self.write(key, ops).map(drop)
    }

    /// Refills faulty entries from the model, as a peer would.
    pub(super) fn refill(&mut self) -> Check {
        for key in self.keys() {
            let view = self.view(key);
            for fault in self.store().log(key).faulty_entries() {
                let known = view.entry(fault.id.index).filter(|(id, _)| *id == fault.id);
                let Some((id, Some(payload))) = known else {
                    return Err(format!("{fault:?} is not an entry of group {key:?}"));
                };
                self.refill_entry(key, &Entry::with_id(*id, payload.clone()))?;
            }
        }
        Ok(())
    }

    fn refill_entry(&mut self, key: Key, entry: &Entry) -> Check {
        let log = self.store().log(key);
        let result = log.refill(entry);
        let is_oversized = entry.payload.len() as u64 + BATCH_OVERHEAD_MAX > log.batch_max();
        if is_oversized && matches!(result, Err(Error::TooLarge { .. })) {
            self.tolerate(Tolerance::OversizedRefill);
        } else if entry.term() == 0
            && matches!(result, Err(Error::Invalid(InvalidBatch::Unconfirmed(_))))
        {
            self.tolerate(Tolerance::UnconfirmedRefill);
        } else if let Some(ticket) = self.accept("refill", result)? {
            self.count("entries refilled");
            self.session().remedies.push((ticket, Remedy::Refill(key, entry.index())));
            let read = self.store().log(key).at(entry.index());
            let read = self.accept("read a refilled entry", read)?;
            ensure!(read.is_none_or(|read| read == *entry), "wrong data after a refill");
        }
        Ok(())
    }
}
