//! Random histories of a follower whose entries are replaced by successive leaders. After its files
//! are damaged, repair must restore exactly the same entries. Later rounds damage data that was
//! repaired or refilled earlier.

use super::*;
use crate::entry::Term;

/// A follower and the logs of all leaders so far. A log is modeled as the term of each entry.
struct History {
    rng: Rng,
    fs: SimFs,
    own: Vec<Term>,
    leaders: Vec<Vec<Term>>,
    term: Term,
    committed: usize,
}

/// Returns entries with these terms, starting at index `first + 1`.
fn entries(first: usize, terms: &[Term]) -> Vec<Entry> {
    let index = |at: usize| u64::try_from(first + at + 1).unwrap();
    let text = |index, term| format!("entry {index} of term {term}; ");
    let all = terms.iter().enumerate().map(|(at, &term)| {
        let index = index(at);
        let times = usize::try_from(index * 7 + term).unwrap() % 40;
        Entry::new(index, term, text(index, term).repeat(1 + times))
    });
    all.collect()
}

impl History {
    fn new(seed: u64) -> Self {
        let fs = SimFs::new(seed);
        Log::create_on(Arc::new(fs.clone()), options()).unwrap().close().unwrap();
        let (own, leaders) = (Vec::new(), vec![Vec::new()]);
        Self { rng: Rng::new(seed), fs, own, leaders, term: 0, committed: 0 }
    }

    fn leader(&self) -> &Vec<Term> {
        self.leaders.last().unwrap()
    }

    /// Elects a leader that holds all committed entries. It appends an entry of the new term.
    fn elect(&mut self) {
        let committed = &self.leader()[..self.committed];
        let voted = |log: &&Vec<Term>| log.starts_with(committed);
        let able: Vec<_> = self.leaders.iter().filter(voted).cloned().collect();
        let mut log = able[self.rng.below(able.len())].clone();
        log.truncate(self.committed + self.rng.below(log.len() - self.committed + 1));
        self.term += 1;
        log.push(self.term);
        self.leaders.push(log);
    }

    /// The leader appends entries and may commit one of its own term.
    fn lead(&mut self) {
        let (count, term) = (self.rng.below(5), self.term);
        let log = self.leaders.last_mut().unwrap();
        log.extend(std::iter::repeat_n(term, count));
        let len = log.len();
        let to = self.committed + self.rng.below(len - self.committed + 1);
        if to > 0 && log[to - 1] == term {
            self.committed = to;
        }
    }

    /// The follower replicates some entries. It saves the commit index in the same batch, in a
    /// separate batch, or not at all.
    fn follow(&mut self, log: &mut Log) {
        let leader = self.leader().clone();
        let same = self.own.iter().zip(&leader).take_while(|(a, b)| a == b).count();
        let to = (same + self.rng.below(6)).min(leader.len());
        if log.hard_state().term < self.term {
            log.save_vote(self.term, 1).unwrap();
        }
        let mut batch = log.reconcile(entries(same, &leader[same..to]));
        if to > same {
            self.own = leader[..to].to_vec();
        }
        let old = log.hard_state();
        let commit = u64::try_from(self.committed.min(to)).unwrap().max(old.commit);
        match self.rng.below(3) {
            0 => {
                batch.save_hard_state(HardState { commit, ..old });
                log.write(&batch).unwrap();
            }
            1 => {
                log.write(&batch).unwrap();
                log.save_commit(commit).unwrap();
            }
            _ => {
                log.write(&batch).unwrap();
            }
        }
    }

    fn play(&mut self, mut log: Log) {
        for _ in 0..10 + self.rng.below(30) {
            match self.rng.below(16) {
                _ if self.term == 0 => self.elect(),
                0 => self.elect(),
                1..=4 => self.lead(),
                5 => log.rotate_now().unwrap(),
                6 => log.sync().unwrap(),
                7 => {
                    drop(log);
                    self.fs = self.fs.kill_image();
                    log = self.open();
                }
                _ => self.follow(&mut log),
            }
        }
        // Rotate, so that the undamaged newest segment holds the complete hard state.
        log.rotate_now().unwrap();
        log.close().unwrap();
    }

    fn open(&mut self) -> Log {
        match examine(&self.fs, &SimFs::new(3)) {
            Examined::Open(log, _) => log,
            // The process was killed before an index file recorded a corrupt batch header.
            Examined::Patient(damaged_log) => {
                drop(damaged_log);
                self.heal().0
            }
        }
    }

    /// Damages some of the sealed segments.
    fn damage(&mut self) {
        let (fs, rng) = (&self.fs, &mut self.rng);
        for _ in 0..1 + rng.below(3) {
            let names = segments(fs);
            let Some(sealed) = names.len().checked_sub(1).filter(|count| *count > 0) else {
                return;
            };
            let name = &names[rng.below(sealed)];
            let len = fs.read_file(Dir::Root, name).unwrap().len();
            let at = u64::try_from(rng.below(len)).unwrap();
            match rng.below(5) {
                0 | 1 => fs.remove_file(Dir::Root, name),
                // Destroy both copies of the segment header.
                2 => fs.zero(Dir::Root, name, 0..8192),
                3 => fs.flip_bit(Dir::Root, name, at, 1),
                _ => fs.zero(Dir::Root, name, at..(at + 600).min(len as u64)),
            }
            let index = name.replace(".wal", ".idx");
            if rng.below(3) > 0 && fs.names(Dir::Root).contains(&index) {
                fs.remove_file(Dir::Root, &index);
            }
        }
    }

    /// Opens the damaged log using a peer with the same entries. Also returns whether it needed a
    /// repair.
    fn heal(&mut self) -> (Log, bool) {
        let mut all = entries(0, &self.own);
        let mut peer = Log::create_on(Arc::new(SimFs::new(7)), options()).unwrap();
        peer.append(&all).unwrap();
        let staging = SimFs::new(2);
        let (mut log, repaired, loses) = match examine(&self.fs, &staging) {
            Examined::Open(log, _) => (log, false, false),
            Examined::Patient(damaged_log) => {
                drop(damaged_log);
                let restarts = self.rng.below(4) == 0;
                let damaged_log = heal(&self.fs, &staging, &peer.reader(), restarts);
                assert!(!damaged_log.vote_maybe_lost());
                let loses = damaged_log.lost_end();
                (damaged_log.repair(&[]).unwrap().0, true, loses)
            }
        };
        if loses {
            // No entry survived after the damage, so the leader has to resend the rest.
            all.retain(|entry| entry.id.index < log.next_log_index());
            self.own.truncate(all.len());
        }
        let ids = |entries: &[Entry]| entries.iter().map(|entry| entry.id).collect::<Vec<_>>();
        let held: Vec<_> = (1..log.next_log_index()).map(|at| log.id_at(at).unwrap()).collect();
        assert_eq!(held, ids(&all));
        for entry in &all {
            if !repaired && log.at(entry.id.index).is_err() {
                log.refill(entry).unwrap();
            }
            assert_eq!(log.at(entry.id.index).unwrap(), *entry);
        }
        assert_eq!((log.faulty_entries(), log.maybe_lost().is_some()), (vec![], loses));
        if loses {
            log.write(Batch::new().acknowledge_loss()).unwrap();
        }
        (log, repaired)
    }
}

/// Runs three rounds of writes, damage and repair. Returns how many rounds needed a repair.
fn rounds(seed: u64) -> u32 {
    let mut history = History::new(seed);
    let (mut log, mut repaired) = (history.open(), 0);
    for _ in 0..3 {
        history.play(log);
        history.damage();
        let healed = history.heal();
        repaired += u32::from(healed.1);
        log = healed.0;
    }
    repaired
}

/// Set `HARDLOG_MENDS=A..B` to run other seeds.
#[test]
fn a_repaired_log_holds_its_original_entries_and_no_replaced_ones() {
    let seeds = std::env::var("HARDLOG_MENDS").ok().map(|text| {
        let (from, to) = text.split_once("..").expect("A..B");
        from.parse().expect("parse the number")..to.parse().expect("parse the number")
    });
    let seeds: std::ops::Range<u64> = seeds.unwrap_or(0..hardlog_effort::budget(12, 400));
    let (count, mut repaired, mut failed) = (seeds.end - seeds.start, 0, Vec::new());
    for seed in seeds {
        match std::panic::catch_unwind(|| rounds(seed)) {
            Ok(more) => repaired += u64::from(more),
            Err(_) => failed.push(seed),
        }
    }
    assert!(failed.is_empty(), "seeds {failed:?}");
    assert!(repaired >= count, "only {repaired} logs were repaired");
}
