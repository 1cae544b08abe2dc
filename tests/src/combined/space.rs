//! The steps that fill the disk, and check that trimmed space is freed.

use std::time::Duration;

use hardlog::{
    DataLoss,
    fs::{Dir, Fs, sim::SimFs},
    inspect::{self, VerifyOptions},
};

use super::{
    Check, restart::Stop, scope::parse_snapshot_name, tolerance::Tolerance, workload, world::World,
};
use crate::{evidence, history::Key, store::reads::Part, view::Op};

impl World {
    pub(super) fn set_capacity(&mut self, capacity: Option<u64>) {
        self.disk.fs.set_capacity(capacity);
        self.disk.capacity = capacity;
    }

    /// Shrinks the disk so that little or nothing is free.
    pub(super) fn fill_disk(&mut self) -> Check {
        // A failing call can cost the store its ballast, and it needs free space to replace that.
        if self.disk.capacity.is_none() && !self.disk.is_faulty {
            let free = self.random.pick(&[0, 0, 4096, 20 << 10, 3 * self.config.segment_size]);
            // The restart ends holds and iterators, which limit the use of the ballast.
            let checks_votes = self.random.one_in(4) && self.disk.damage.faults.is_empty();
            if checks_votes {
                self.restart()?;
            }
            self.set_capacity(Some(self.disk.fs.used() + free));
            if checks_votes {
                self.vote_four_times()?;
            }
        }
        Ok(())
    }

    /// Every group can vote four times on a full disk, across restarts.
    fn vote_four_times(&mut self) -> Check {
        for round in 1..=4 {
            for key in self.keys() {
                if self.store().log(key).data_loss() == Some(DataLoss::Vote) {
                    continue; // It refuses to vote on any disk.
                }
                let view = self.view(key);
                let vote = workload::vote(&mut self.random, &view);
                ensure!(self.write(key, vec![vote])?, "vote {round} of group {key:?} was refused");
            }
            if self.random.one_in(2) {
                self.stop(Stop::Kill)?;
                self.open()?;
            }
        }
        self.count("elections on a full disk");
        Ok(())
    }

    /// Grows the disk of a crash image by the files whose deletion the power cut has undone. A real
    /// file system does not reuse their blocks before the deletion is durable, but this one does.
    pub(super) fn make_room_for_undeleted_files(&mut self, image: &SimFs) {
        let Some(capacity) = &mut self.disk.capacity else { return };
        for dir in Dir::ALL {
            let live = self.disk.fs.names(dir);
            let files = image.list(dir).into_iter().flatten();
            let undeleted = files.filter(|file| !live.contains(&file.name));
            *capacity += undeleted.map(|file| file.len.next_multiple_of(4096)).sum::<u64>();
        }
        image.set_capacity(Some(*capacity));
    }

    pub(super) fn reclaim(&mut self) -> Check {
        let result = self.store().log(None).reclaim();
        if self.accept("reclaim", result)?.is_none() {
            return Ok(());
        }
        self.history.acknowledge(self.history.current());
        let is_deferred = self.session().hold.is_some() || self.disk.fs.is_pinned();
        let excuse = self.disk.failing().or(is_deferred.then_some(Tolerance::Hold));
        self.check_snapshots_deleted().or_else(|why| self.require(excuse, || why))
    }

    fn check_snapshots_deleted(&mut self) -> Check {
        let mut listed = 0;
        for key in self.keys() {
            let files = self.store().log(key).snapshots().list().map_err(|e| e.to_string())?;
            let marked = self.view(key).mark.map_or(0, |mark| mark.id.index);
            let older = files.iter().filter(|file| file.id.index < marked).count();
            if older >= self.config.snapshots_kept {
                // An open deletes none while the marked one is corrupt.
                let mark = self.view(key).mark;
                let excuse =
                    mark.and_then(|it| self.disk.damage.excuse(key, Part::Snapshot(it.id)));
                self.require(excuse, || format!("group {key:?} has {older} old snapshots"))?;
            }
            listed += files.len();
        }
        let names = self.disk.fs.names(Dir::Snapshots);
        let count = names.iter().filter(|name| name.ends_with(".snap")).count();
        if count != listed {
            for name in self.snapshots_without_group()? {
                let excuse =
                    self.disk.orphans.contains(&name).then_some(Tolerance::OrphanedSnapshot);
                self.require(excuse, || format!("{name} of a removed group remains"))?;
            }
        }
        Ok(())
    }

    pub(super) fn snapshots_without_group(&self) -> Check<Vec<String>> {
        let report = inspect::verify(&self.disk.fs, VerifyOptions::new().quick(true), &mut |_| {});
        let groups = report.map_err(|e| e.to_string())?.groups;
        let numbers: Vec<_> =
            groups.iter().map(|group| u64::from(group.number)).chain([0]).collect();
        let mut names = self.disk.fs.names(Dir::Snapshots);
        names.retain(|it| it.ends_with(".snap") && !numbers.contains(&parse_snapshot_name(it)[0]));
        Ok(names)
    }

    /// Trims or removes all groups except for a tenth of the data. That must work on a full disk,
    /// the files must be deleted, and appends must resume if the disk is not tiny.
    pub(super) fn recover_space(&mut self) -> Check {
        (self.session().hold, self.session().iterator) = (None, None);
        self.end_faults()?;
        if self.session.is_some() {
            self.remove_corrupt_groups()?;
        }
        if self.session.is_none() {
            return Ok(());
        }
        // Only groups can keep old entries, because a single log cannot rewrite them.
        let live: u64 = self.keys().into_iter().map(|key| self.live_bytes(key)).sum();
        let (size, kept) = (self.segment_len_max(), live / 10);
        self.release_and_reclaim(kept)?;
        let limit = 5 * size + (128 << 10) + self.space_factor() * kept;
        let (segments, others) = (self.bytes_in(Dir::Root)?, self.bytes_in(Dir::Snapshots)?);
        ensure!(segments <= limit, "{segments} bytes remain: {:?}", self.disk.fs.names(Dir::Root));
        let Some(capacity) = self.disk.capacity else { return Ok(()) };
        // The ballast, the remaining segments, and the new segment.
        if capacity
            >= others
                + self.bytes_in(Dir::Tmp)?
                + self.bytes_in(Dir::Quarantine)?
                + segments
                + 5 * size
        {
            ensure!(self.fill_segment()?, "appends did not resume after the space was freed");
            self.count("recoveries from a full disk");
        } else {
            self.tolerate(Tolerance::FullDisk);
        }
        Ok(())
    }

    /// Deleting a segment that is preserved for a corrupt group frees nothing, and only an open
    /// removes those links.
    fn remove_corrupt_groups(&mut self) -> Check {
        for key in self.corrupt.clone().into_iter().flatten() {
            ensure!(self.remove_group(key)?, "the corrupt group {key} could not be removed");
        }
        let has_links = self.disk.fs.names(Dir::Quarantine).iter().any(|it| it.contains(".at-"));
        if has_links && self.disk.capacity.is_some() {
            self.tolerate(Tolerance::Hold);
            self.stop(Stop::Close)?;
            self.open()?;
        }
        Ok(())
    }

    /// The disk space that the store may use for each live byte. The engine stops rewriting once
    /// entries fill a third of the space that is available to them. With a large State, that space
    /// can be as little as an eighth of each segment.
    fn space_factor(&self) -> u64 {
        if !self.as_groups {
            return 0;
        }
        let newest = evidence::segments(&self.disk.fs).pop();
        let state = newest.iter().flat_map(|segment| &segment.headers).filter(|batch| batch.state);
        let state_len: usize = state.map(|batch| batch.end - batch.at).sum();
        if state_len as u64 > self.config.segment_size / 8 { 30 } else { 10 }
    }

    fn release_and_reclaim(&mut self, kept: u64) -> Check {
        self.release_most(kept)?;
        if !self.config.has_worker || self.random.one_in(2) {
            // The first call may rewrite entries to a segment that only the second one can free.
            for _ in 0..2 {
                let result = self.store().log(None).reclaim();
                result.map_err(|e| format!("reclaim failed: {e}"))?;
            }
        }
        (0..40).for_each(|_| self.run_worker());
        Ok(())
    }

    /// Runs the worker until it has nothing left to do. An idle store must not write forever.
    pub(super) fn idle(&mut self) -> Check {
        // On a full disk the worker keeps probing for free space.
        if !self.config.has_worker || !self.checks_bounds() {
            return Ok(());
        }
        for _ in 0..300 {
            let calls = self.disk.fs.ops();
            (0..2).for_each(|_| self.store().default_log().run_worker(Duration::from_secs(2)));
            if self.disk.fs.ops() == calls {
                return Ok(());
            }
        }
        Err("the worker of an idle store keeps writing".to_owned())
    }

    /// Trims or removes groups until at most `budget` bytes are live.
    fn release_most(&mut self, mut budget: u64) -> Check {
        for key in self.keys() {
            let view = self.view(key);
            let live = self.live_bytes(key);
            // An unreadable entry cannot be rewritten.
            let is_movable = key.is_some() && self.disk.damage.first_entry(key).is_none();
            if live == 0 || is_movable && live <= budget {
                budget -= live;
                continue;
            }
            let is_released = match key {
                Some(key) if self.random.one_in(3) => self.remove_group(key)?,
                _ => self.write(key, vec![Op::Trim(view.next())])?,
            };
            ensure!(is_released, "group {key:?} could be neither trimmed nor removed");
        }
        Ok(())
    }

    pub(super) fn bytes_in(&self, dir: Dir) -> Check<u64> {
        let files = self.disk.fs.list(dir).map_err(|e| e.to_string())?;
        Ok(files.iter().map(|file| file.len.next_multiple_of(4096)).sum())
    }

    /// The space that a group's entries need without compression.
    fn live_bytes(&self, key: Key) -> u64 {
        let (view, overhead) = (self.view(key), self.mode.mode.of_directory().entry_overhead());
        let lens = view.entries.iter().map(|(_, payload)| payload.as_ref().map_or(0, |p| p.len()));
        lens.map(|len| len as u64 + 64 + overhead).sum()
    }
}
