//! The steps that stop the store and open it again.

use std::sync::{Arc, mpsc};

use hardlog::{
    Error,
    fs::{
        Dir,
        sim::{Call, EIO, Effect, Fault, Model, When},
    },
};

use super::{
    Check,
    config::Config,
    tolerance::Tolerance,
    workload,
    world::{Session, World},
};
use crate::store::Store;

/// How a process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stop {
    Close,
    Drop,
    Kill,
    PowerCut,
}

const fn is_lasting_read_error(Fault { when, effect, lasting }: Fault) -> bool {
    let is_eio = matches!(effect, Effect::Fail(EIO) | Effect::DoneButFail(EIO) | Effect::Torn(..));
    lasting && is_eio && matches!(when, When::Kind(Call::Read, _))
}

impl World {
    pub(super) fn restart(&mut self) -> Check {
        let stop = self.random.pick(&[Stop::Close, Stop::Drop, Stop::Kill, Stop::PowerCut]);
        let interruptions = self.random.pick(&[0, 0, 0, 1, 2]);
        let is_killed_once = stop == Stop::Kill && interruptions == 0;
        if is_killed_once && self.config.write_through && self.checks_bounds() {
            // The kernel has every write, and the next open makes it durable.
            self.history.acknowledge(self.history.current());
            self.count("kills with write_through");
        }
        self.stop(stop)?;
        for _ in 0..interruptions {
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
        self.disk.may_be_torn |= stop == Stop::PowerCut || self.disk.is_faulty;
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
            self.disk.damage.restore_undeleted(&image.names(Dir::Snapshots));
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
        self.embed_newest_segment();
        self.check_without_key()
    }

    /// Lets later payloads contain batches of this very log.
    fn embed_newest_segment(&mut self) {
        let fs = &self.disk.fs;
        let name = fs.names(Dir::Root).into_iter().rfind(|name| name.ends_with(".wal"));
        // Ciphertext differs in each run, and a seed must be repeatable.
        let name = name.filter(|_| !self.mode.mode.is_encrypted());
        if let Some(segment) = name.and_then(|name| fs.read_file(Dir::Root, &name)) {
            self.random.payloads.copy_batches_from(&segment[..segment.len().min(64 << 10)]);
        }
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
        let fault = self.random.one_in(2).then(|| self.inject_fault());
        if fault.is_none() {
            self.arm_crash();
        }
        // A sector that stays unreadable counts as corrupt.
        let is_unreadable = fault.is_some_and(is_lasting_read_error);
        match self.try_open() {
            Err(Error::Corrupt(_)) if is_unreadable => self.tolerate(Tolerance::FailingDisk),
            Err(error @ Error::Corrupt(_)) => self.accept_refused_open(&error)?,
            opened => drop(self.accept("open", opened)?),
        }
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
        let opened = self.try_open();
        self.resume_or_repair(opened)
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
