//! Random histories keep their entry IDs and payloads across a reopen. After the loss of a sealed
//! segment, each group is either corrupt or unchanged.

use hardlog_effort::payloads::Payloads;

use super::*;
use crate::{
    EntryId,
    fs::sim::Rng,
    layout::{Classified, classify, index_name},
};

const STEPS: usize = 80;
const KEYS: [u64; 2] = [1, 2];

/// The expected contents of a group.
struct Model {
    first: u64,
    term: u64,
    entries: Vec<Entry>,
}

impl Model {
    /// Applies one random change to both the model and the log.
    fn change(&mut self, log: &mut Log, rng: &mut Rng) {
        let kept = rng.below(self.entries.len() + 1);
        match rng.below(16) {
            0..=2 => {
                self.entries.truncate(kept.max(rng.below(self.entries.len() + 1)));
                log.trim_tail(self.next()).unwrap();
            }
            3 | 4 => {
                self.first += self.entries.drain(..kept).count() as u64;
                log.trim_prefix(self.first).unwrap();
            }
            5 => {
                self.first = 1 + rng.below(usize::try_from(self.next()).unwrap() + 3) as u64;
                self.entries.clear();
                log.reset(self.first, None).unwrap();
            }
            _ => (0..=rng.below(2)).for_each(|_| self.append(log, rng)),
        }
    }

    fn append(&mut self, log: &mut Log, rng: &mut Rng) {
        self.term += u64::from(rng.below(5) == 0);
        let (start, tag) = (self.entries.len(), rng.below(2) as u64);
        for _ in 0..=rng.below(4) {
            let id = EntryId { index: self.next(), term: self.term, tag };
            // Two of the large payloads fill a rewrite batch.
            let payload = Payloads::colliding(0).distinct(rng.next_u64(), [13, 2000][rng.below(2)]);
            self.entries.push(Entry::with_id(id, payload));
        }
        log.append(&self.entries[start..]).unwrap();
    }

    fn next(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    fn check(&self, log: &Log, case: &str) {
        assert_eq!(log.first_log_index()..log.next_log_index(), self.first..self.next(), "{case}");
        for entry in &self.entries {
            let index = entry.id.index;
            assert_eq!(log.id_at(index).unwrap(), entry.id, "{case}");
            let found = log.at(index).unwrap_or_else(|error| panic!("{case}: {error}"));
            assert!(found == *entry, "{case}: entry {index} differs");
        }
    }
}

fn sealed_segments(fs: &SimFs) -> Vec<u64> {
    let id = |name: &String| match classify(Dir::Root, name) {
        Classified::Segment(id) => Some(id),
        _ => None,
    };
    let mut ids: Vec<_> = fs.names(Dir::Root).iter().filter_map(id).collect();
    ids.sort_unstable();
    ids.pop();
    ids
}

/// Opens a copy of the directory without each sealed segment in turn.
fn check_losses(fs: &SimFs, models: &[Model], rng: &mut Rng, case: &str) {
    for segment in sealed_segments(fs) {
        let (fs, loses_index) = (Arc::new(fs.kill_image()), rng.below(2) == 0);
        let case = format!("{case}, lost segment {segment}, loses_index={loses_index}");
        fs.unlink(Dir::Root, &segment_name(segment)).unwrap();
        if loses_index && fs.names(Dir::Root).contains(&index_name(segment)) {
            fs.unlink(Dir::Root, &index_name(segment)).unwrap();
        }
        let (groups, _) =
            Groups::open_on(fs, options()).unwrap_or_else(|error| panic!("{case}: {error}"));
        for (key, model) in KEYS.into_iter().zip(models) {
            match groups.get(key) {
                Ok(log) => model.check(&log, &case),
                Err(error) => assert!(matches!(error, Error::Corrupt(_)), "{case}: {error}"),
            }
        }
    }
}

fn run(seed: u64) {
    let rng = &mut Rng::new(seed);
    let (mut fs, mut groups) = create();
    let mut logs = groups.add_all(KEYS).unwrap();
    let mut models = KEYS.map(|_| Model { first: 1, term: 1, entries: Vec::new() });
    for step in 1..=STEPS {
        let (case, group) = (format!("seed {seed}, step {step}"), rng.below(KEYS.len()));
        match rng.below(20) {
            0..=2 => logs[group].rotate_now().unwrap(),
            3..=7 => {
                // Prefer old segments, as reclamation does.
                let sealed = sealed_segments(&fs);
                let Some(&from) = sealed.iter().find(|_| rng.below(2) == 0) else { continue };
                for _ in 0..=rng.below(4) {
                    groups.engine.wal().reclaimer().rewrite_readable(from).unwrap();
                }
            }
            8 => logs[group].reclaim().unwrap(),
            _ => models[group].change(&mut logs[group], rng),
        }
        if step == STEPS || rng.below(30) == 0 {
            logs.iter().zip(&models).for_each(|(log, model)| model.check(log, &case));
            logs.into_iter().for_each(|log| log.sync().unwrap());
            drop(groups);
            check_losses(&fs, &models, rng, &case);
            fs = Arc::new(fs.kill_image());
            groups = Groups::open_on(fs.clone(), options()).unwrap().0;
            logs = KEYS.map(|key| groups.get(key).expect(&case)).into();
            let case = format!("{case}, reopened");
            logs.iter().zip(&models).for_each(|(log, model)| model.check(log, &case));
        }
    }
}

#[test]
fn recovery_never_changes_ids_or_payloads() {
    (0..hardlog_effort::budget(2, 8)).for_each(run);
}
