//! The steps that stop the store and open it again.

use std::sync::{Arc, mpsc};

use hardlog::{Error, fs::sim::Model};

use super::{
    Check,
    config::Config,
    history::Tolerance,
    store::Store,
    workload,
    world::{Session, World},
};

/// How a process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stop {
    Close,
    Drop,
    Kill,
    PowerCut,
}

impl World {
    pub(super) fn restart(&mut self) -> Check {
        let stop = self.random.pick(&[Stop::Close, Stop::Drop, Stop::Kill, Stop::PowerCut]);
        self.stop(stop)?;
        for _ in 0..self.random.pick(&[0, 0, 0, 1, 2]) {
            self.interrupt_open()?;
        }
        self.open()
    }

    /// Lets the process die in the middle of one of the next steps.
    pub(super) fn arm_crash(&mut self) {
        let limit = self.random.pick(&[3, 12, 60]);
        let at = self.disk.fs.ops() + self.random.below(limit);
        if self.disk.crash_at.is_none() {
            self.disk.fs.cut_at(at);
            (self.disk.crash_at, self.disk.is_faulty) = (Some(at), true);
        }
    }

    pub(super) fn crash_if_due(&mut self) -> Check {
        let is_due = self.disk.crash_at.is_some_and(|at| self.disk.fs.ops() >= at);
        if is_due && self.session.is_some() { self.restart() } else { Ok(()) }
    }

    /// Ends the session, if there is one, and removes all faults from the disk.
    pub(super) fn stop(&mut self, stop: Stop) -> Check {
        self.trace(format_args!("  {stop:?}"));
        self.collect_acknowledgements();
        if matches!(stop, Stop::Close | Stop::Drop) {
            self.end_session(stop)?;
        }
        let image = if stop == Stop::PowerCut {
            self.count("power cuts");
            let model = self.random.pick(&[Model::Strict, Model::Journal]);
            // The crash campaign covers the images in which a failed writeback destroyed a sector.
            let images = self.disk.fs.crash_images(model, 12, &mut self.random.rng);
            let images = images.filter(|image| image.harmed.is_none()).map(|image| image.fs);
            let image = self.random.pick(&images.collect::<Vec<_>>());
            self.make_room_for_undeleted_files(&image);
            image
        } else {
            self.disk.fs.kill_image()
        };
        // The image is taken, so whatever the old session does now has no effect.
        self.end_session(Stop::Drop)?;
        if self.random.one_in(2) {
            image.evict_clean();
        }
        (self.disk.fs, self.disk.crash_at, self.disk.is_faulty) = (image, None, false);
        self.check_without_key()
    }

    /// Closes or drops the store, and checks that every callback runs.
    pub(super) fn end_session(&mut self, stop: Stop) -> Check {
        let Some(Session { store, callbacks, .. }) = self.session.take() else { return Ok(()) };
        let (syncer, ticket) = (store.default_log().syncer(), store.default_log().written());
        if stop == Stop::Close {
            if self.accept("close", store.close())?.is_some() {
                self.history.acknowledge(self.history.current());
            }
        } else {
            drop(store);
        }
        let (sender, late) = mpsc::channel();
        syncer.notify(ticket, move |result| _ = sender.send(result.is_ok()));
        ensure!(late.try_recv().is_ok(), "a callback registered after the shutdown did not run");
        let have_run = callbacks.iter().all(|(receiver, _)| receiver.try_recv().is_ok());
        ensure!(have_run, "a callback did not run at the shutdown");
        Ok(())
    }

    /// Runs an open during which a call fails or the process dies.
    fn interrupt_open(&mut self) -> Check {
        if self.random.one_in(2) {
            self.arm_crash();
        } else {
            self.inject_fault();
        }
        drop(self.try_open());
        let stop = self.random.pick(&[Stop::Kill, Stop::PowerCut]);
        self.stop(stop)
    }

    pub(super) fn try_open(&mut self) -> Result<Store, Error> {
        if self.features.changes_options {
            self.config = Config::draw(&mut self.random, &self.features);
            self.trace(format_args!("  {:?}", self.config.options));
        }
        self.as_groups |= self.features.groups_max > 0 && self.random.one_in(2);
        self.change_mode_options();
        let store = Store::open(Arc::new(self.disk.fs.clone()), self.options(), self.as_groups);
        match &store {
            Ok(store) => self.trace(format_args!("  {}", store.report)),
            Err(e) => self.trace(format_args!("  open: {e}")),
        }
        store
    }

    /// Opens the store and compares it with the history. Repairs it if the test has corrupted it.
    pub(super) fn open(&mut self) -> Check {
        match self.try_open() {
            Ok(store) => self.resume(store, self.disk.loss),
            Err(Error::Corrupt(_)) if self.disk.loss > Tolerance::Nothing => self.repair(),
            Err(e) => Err(format!("the store does not open: {e}")),
        }
    }

    /// Checks a store that was just opened, and continues the history from its state.
    pub(super) fn resume(&mut self, store: Store, loss: Tolerance) -> Check {
        self.count("recoveries checked");
        if self.mode.confirm(&store.report)? {
            self.count("master keys rotated");
        }
        let may_lack_votes = store.report.vote_maybe_lost();
        ensure!(!may_lack_votes || loss > Tolerance::Nothing, "false alarm: {}", store.report);
        let loss = if may_lack_votes { Tolerance::Votes } else { loss };
        let found = store.read_all(loss)?;
        let state = self.history.check(self.history.durable(), &found, loss)?;
        self.history.push(state);
        if store.report.read_only.is_none() {
            self.history.acknowledge(self.history.current());
        } else {
            ensure!(self.disk.capacity.is_some(), "the store is read-only: {}", store.report);
            self.count("read-only opens");
        }
        self.session = Some(Session::new(store));
        for key in found.iter().filter(|(_, view)| view.is_none()).filter_map(|(key, _)| *key) {
            if self.random.one_in(2) && self.remove_group(key)? {
                self.count("corrupt groups removed");
            }
        }
        Ok(())
    }

    /// Removes all faults and the limit on space. The store must then accept writes again, after
    /// a restart if it has reported that it needs one.
    pub(super) fn clear_faults(&mut self) -> Check {
        self.set_capacity(None);
        self.end_faults()?;
        if self.session.is_none() {
            return Ok(());
        }
        let key = self.random_key();
        let view = self.view(key);
        let ops = workload::append(&mut self.random, &view);
        self.write(key, ops)?;
        self.sync().map(drop)
    }

    /// Stops injecting faults, and restarts the store if they have poisoned it.
    pub(super) fn end_faults(&mut self) -> Check {
        if !self.disk.is_faulty {
            return Ok(());
        }
        self.disk.fs.clear_faults();
        if self.disk.crash_at.is_some() || !self.sync()? {
            return self.restart();
        }
        self.disk.is_faulty = false;
        Ok(())
    }
}
