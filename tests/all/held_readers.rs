//! Fails each file system call in turn, and checks what readers see during and after the recovery.
//! Each step also starts an iterator for each group, which must keep its view to the end.

use std::sync::Arc;

use hardlog::{
    Batch, Class, Entry, Groups, Log, Options,
    fs::{
        Dir,
        sim::{EIO, ENOSPC, Effect, Fault, Rng, SimFs, When},
    },
    internal::layout::segment_name,
};
use hardlog_effort::budget;
use hardlog_tests::each_call::{Injection, fail, injections};

const STEP_COUNT: u64 = 50;

/// A group, and what its successful writes have left in it.
struct Member {
    log: Log,
    entries: Vec<Entry>,
    slot: Option<Vec<u8>>,
}

#[test]
fn readers_and_held_iterators_see_their_entries_whichever_call_fails() {
    let effects = [Effect::Fail(EIO), Effect::Fail(ENOSPC), Effect::Torn(700, EIO)];
    for seed in 0..budget(4, 8) {
        let calls = (seed % budget(47, 1)..run(seed, None).ops()).step_by(budget(47, 1));
        let struck =
            fail(injections(calls, &effects), |it| Ok(run(seed, Some(it)).faults_triggered()));
        let struck = struck.unwrap_or_else(|why| panic!("seed {seed}: {why}"));
        assert!(struck.iter().any(|count| *count > 0), "seed {seed}");
    }
}

/// Runs the workload of `seed`. Reads are not failed, so that each must succeed.
fn run(seed: u64, fault: Option<Injection<Effect>>) -> SimFs {
    let fs = SimFs::new(seed);
    let options = Options::new().segment_size(128 << 10).background(false);
    let options = options.gather_always(seed & 1 > 0).recent_max((seed & 2) << 19);
    let options = options.compression(seed & 4 > 0);
    let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
    let logs = groups.add_all(1..=3).unwrap().into_iter();
    let mut members: Vec<_> = logs.map(|log| Member { log, entries: vec![], slot: None }).collect();
    let mut rng = Rng::new(seed);
    let mut held = Vec::new();
    let mut is_failing = false;
    for term in 1..=STEP_COUNT {
        let before = (members[0].log.incarnation(), fs.faults_triggered());
        // A lasting fault fails all calls of a few steps.
        if let Some(fault) = fault.filter(|it| before.1 == 0 || it.is_lasting && is_failing) {
            fs.inject(Fault { when: When::Mutating(fault.call), ..fault.into() });
        }
        let member = &mut members[rng.below(3)];
        let _ = match rng.below(12) {
            0..3 => member.log.sync(),
            3 => groups.carry_now(),
            // The injected fault may then hit a segment that starts with copied batches.
            4 => member.log.rotate_after_failure(),
            _ => member.write(term / 10, &mut rng),
        };
        fs.clear_faults();
        is_failing = fs.faults_triggered() > before.1 && term % 4 > 0;
        if members[0].log.incarnation() != before.0 {
            erase_after_sealed_len(&fs, before.0);
        }
        fs.evict_clean();
        for member in &members {
            member.check(term);
            held.push((member.log.entries(member.indexes(), u64::MAX), member.entries.clone()));
        }
    }
    for (at, (entries, expected)) in held.into_iter().enumerate() {
        assert_eq!(entries.collect::<Result<Vec<_>, _>>().unwrap(), expected, "iterator {at}");
    }
    fs
}

/// A failed writeback may have destroyed anything that the successor of `id` has left out.
fn erase_after_sealed_len(fs: &SimFs, id: u64) {
    let name = segment_name(id);
    let files = [&name, &segment_name(id + 1)].map(|name| fs.read_file(Dir::Root, name));
    if let [Some(old), Some(successor)] = files {
        let sealed_len = u64::from_le_bytes(successor[104..112].try_into().unwrap());
        fs.garble(Dir::Root, &name, sealed_len..old.len() as u64, id);
    }
}

impl Member {
    fn indexes(&self) -> std::ops::Range<u64> {
        self.log.first_log_index()..self.log.next_log_index()
    }

    fn write(&mut self, term: u64, rng: &mut Rng) -> hardlog::Result<()> {
        let (mut entries, mut slot) = (self.entries.clone(), self.slot.clone());
        let mut next = self.log.next_log_index();
        let mut batch = Batch::new();
        let byte = rng.next_u64().to_le_bytes()[0];
        match rng.below(8) {
            0 if entries.len() > 1 => next = entries.pop().unwrap().id.index,
            1 if entries.len() > 1 => _ = batch.trim_prefix(entries.remove(0).id.index + 1),
            2 | 3 => _ = batch.save_meta(1, Class::Ordered, slot.insert(vec![byte; 60]).clone()),
            _ => {}
        }
        if next < self.log.next_log_index() {
            batch.trim_tail(next);
        }
        entries.push(Entry::new(
            next,
            term,
            vec![byte; [30, 30, 30, 700, 5000, 20_000][rng.below(6)]],
        ));
        self.log.write(batch.append(entries.last().cloned()))?;
        (self.entries, self.slot) = (entries, slot);
        Ok(())
    }

    fn check(&self, step: u64) {
        let found: Vec<_> = self.indexes().map(|index| self.log.at(index).unwrap()).collect();
        assert_eq!(found, self.entries, "step {step}");
        assert_eq!(self.log.meta(1).map(Vec::from), self.slot, "step {step}");
        let recent = self.log.reader().recent_entries(self.indexes(), u64::MAX);
        assert!(recent.is_none_or(|recent| recent == found), "step {step}");
    }
}
