//! Checks a store that was just opened, and continues the history from its state.

use hardlog::{DataLoss, Error, Index, fs::Dir};

use super::{
    Check,
    tolerance::Tolerance,
    workload,
    world::{Session, World},
};
use crate::{
    history::{
        Recovered, State,
        losses::{Losses, first_missing},
    },
    store::{Store, reads::Part},
};

impl World {
    /// Continues after an open. Repairs the store if damage has made that fail.
    pub(super) fn resume_or_repair(&mut self, opened: Result<Store, Error>) -> Check {
        match opened {
            Ok(store) => self.resume(store, Losses::default()),
            Err(error) => {
                self.accept_refused_open(&error)?;
                self.repair()
            }
        }
    }

    /// Only damage to the default log may fail an open, and with groups, no damaged payload may.
    pub(super) fn accept_refused_open(&mut self, error: &Error) -> Check {
        let damage = &self.disk.damage;
        let payload = damage.first_entry(None).filter(|_| !self.as_groups);
        let excuse = payload.map(|_| Tolerance::FaultyEntry).or(damage.excuse(None, Part::Group));
        let excuse = excuse.filter(|_| matches!(error, Error::Corrupt(_)));
        self.require(excuse, || format!("the store does not open: {error}"))
    }

    /// `losses` are those that a repair has named.
    pub(super) fn resume(&mut self, store: Store, mut losses: Losses) -> Check {
        self.count("recoveries checked");
        ensure!(store.report.read_only.is_none(), "the store is read-only: {}", store.report);
        if self.mode.confirm(&store.report)? {
            self.count("master keys rotated");
        }
        let damage = self.disk.damage.clone();
        losses.rollback = damage.rollback().map(|(_, position)| position);
        losses.votes = matches!(damage.rollback(), Some((Tolerance::TruncatedSegment, _)));
        losses.groups = damage.faults.iter().any(|fault| fault.cuts_only_state);
        ensure!(losses.votes || !store.report.vote_maybe_lost(), "false alarm: {}", store.report);
        let found = self.read_store(&store, &damage)?;
        self.check_loss_records(&store, &losses)?;
        let complete = self.history.check(self.history.durable(), &found);
        let has_lost_data = complete.is_err();
        let state = complete.or_else(|_| self.accept_losses(&store, &found, &losses))?;
        if losses.votes || self.history.state().keys().any(|key| !found.contains_key(key)) {
            self.disk.orphans.extend(self.snapshots_without_group()?);
        }
        self.history.push(state);
        self.corrupt = found.iter().filter(|(_, it)| it.is_none()).map(|(key, _)| *key).collect();
        self.disk.damage.extend_to(&self.corrupt);
        if let Some((tolerance, _)) = damage.rollback() {
            self.disk.damage.rolled_back.extend(self.corrupt.iter().map(|key| (*key, tolerance)));
        }
        // The next batches reuse the numbers of the dropped ones, and a repair renumbers them all.
        let next = store.default_log().durable().sequence() + 1;
        self.disk.positions.retain(|seq, _| *seq < next);
        self.history.acknowledge(self.history.current());
        self.disk.may_be_torn = false;
        let files = [Dir::Root, Dir::Snapshots].map(|dir| self.disk.fs.names(dir)).concat();
        self.disk.damage.end_for_dropped(&found, &files);
        self.session = Some(Session::new(store));
        if has_lost_data {
            self.raise_terms()?;
        }
        for key in self.corrupt.clone().into_iter().flatten() {
            if self.random.one_in(3) && self.remove_group(key)? {
                self.count("corrupt groups removed");
            }
        }
        Ok(())
    }

    /// Checks that `losses` explain what the store lacks, and that each log reports its own.
    fn accept_losses(&mut self, store: &Store, found: &Recovered, losses: &Losses) -> Check<State> {
        let from = self.history.durable();
        let state = self.history.check_with(from, found, losses)?;
        for (key, log) in &store.logs {
            let view = &state[key];
            let models = || self.history.states()[from..].iter().filter_map(|it| it.get(key));
            let missing =
                models().map(|model| first_missing(view, model).unwrap_or(Index::MAX)).max();
            let missing = missing.filter(|index| *index < Index::MAX);
            let silent = missing.filter(|index| view.lost.is_none_or(|lost| lost > *index));
            ensure!(silent.is_none(), "group {key:?} has silently lost entry {silent:?}");
            // Without a rollback, the files showed that the lost entries had been synced.
            let least =
                (missing.is_some() && losses.rollback.is_none()).then_some(DataLoss::SyncedData);
            ensure!(log.data_loss() >= least, "group {key:?} does not record its synced loss");
            let has_vote = models().any(|model| model.hard_state.hard <= view.hard_state.hard);
            let is_recorded = log.data_loss() == Some(DataLoss::Vote);
            ensure!(has_vote || is_recorded, "group {key:?} has silently lost a vote");
        }
        self.tolerate(self.disk.damage.rollback().map_or(Tolerance::PlannedLoss, |it| it.0));
        Ok(state)
    }

    /// A log must keep its record of a loss until that is acknowledged, and must not invent one.
    fn check_loss_records(&mut self, store: &Store, losses: &Losses) -> Check {
        let torn = self.disk.may_be_torn.then_some(DataLoss::UnprovenTail);
        let truncated = losses.votes.then_some(DataLoss::Vote);
        for (key, log) in &store.logs {
            let record = self.loss_records.entry(*key).or_default();
            let planned = losses.logs.get(key).and_then(|loss| loss.record);
            let undone = record.peak.filter(|_| losses.rollback.is_some());
            let min = record.min.max(planned).max(log.maybe_lost().map(|_| DataLoss::UnprovenTail));
            let max = record.max.max(planned).max(torn).max(truncated).max(undone);
            let found = log.data_loss();
            ensure!(
                (min..=max).contains(&found),
                "group {key:?} records the loss {found:?} instead of {min:?} to {max:?}"
            );
            record.peak = record.peak.max(found);
            record.min = found;
            record.max = found;
        }
        Ok(())
    }

    /// After a loss, an application must enter a new term, so that an id still names one payload.
    fn raise_terms(&mut self) -> Check {
        for key in self.keys() {
            let view = self.view(key);
            if view.lost.is_some() {
                let versions = self.history.states().iter().filter_map(|state| state.get(&key));
                let term = versions.map(|view| workload::term(view)).max().unwrap_or(0);
                self.write(key, vec![workload::enter_term(&view, term + 1)])?;
            }
        }
        self.sync().map(drop)
    }
}
