//! A deterministic model of the steps and of the log's expected contents.

use std::collections::BTreeMap;

use hardlog::{Entry, EntryId, HardState, Log, internal::Rng};

/// The operation that a step performs.
#[derive(Debug)]
pub(super) enum Action {
    Append { count: u64 },
    Vote { candidate: u64 },
    TrimTail { from: u64 },
    Snapshot { id: EntryId },
    TrimPrefix { to: u64 },
}

/// The expected state of the log after the steps so far.
#[derive(Clone)]
pub(super) struct Model {
    pub(super) seed: u64,
    pub(super) step: u64,
    pub(super) first: u64,
    pub(super) next: u64,
    /// The term of newly appended entries.
    pub(super) term: u64,
    pub(super) hard_state: HardState,
    /// The term of each entry, by index.
    pub(super) entries: BTreeMap<u64, u64>,
    pub(super) mark: Option<EntryId>,
}

impl Model {
    pub(super) fn new(seed: u64) -> Self {
        let (entries, hard_state) = (BTreeMap::new(), HardState::default());
        Self { seed, step: 0, first: 1, next: 1, term: 0, hard_state, entries, mark: None }
    }

    /// Chooses the next step's action. Falls back to an append if the chosen one is not possible.
    pub(super) fn next_action(&self) -> Action {
        let (kind, size) =
            (self.random_at(self.step + 1, b'K') % 100, self.random_at(self.step + 1, b'N'));
        let append = Action::Append { count: 1 + size % 7 };
        let first_uncommitted = self.first.max(self.hard_state.commit + 1);
        match kind {
            0..12 => Action::Vote { candidate: size % 3 },
            12..20 if first_uncommitted < self.next => Action::TrimTail {
                from: first_uncommitted.max(self.next - 1 - (size % 4).min(self.next - 1)),
            },
            20..25 => match self.entries.last_key_value() {
                Some((&index, &term)) => Action::Snapshot { id: EntryId::new(index, term) },
                None => append,
            },
            25..30 => match self.mark {
                Some(id) if id.index > self.first => Action::TrimPrefix { to: id.index },
                _ => append,
            },
            _ => append,
        }
    }

    /// Applies a step and returns its output line.
    pub(super) fn apply(&mut self, action: &Action) -> String {
        self.step += 1;
        match *action {
            Action::Append { count } => {
                let term = self.term;
                self.entries.extend((self.next..self.next + count).map(|index| (index, term)));
                self.next += count;
                format!("append {} term {term}\n", self.next - 1)
            }
            Action::Vote { candidate } => {
                self.new_term(Some(candidate));
                format!("vote {candidate} term {}\n", self.term)
            }
            Action::TrimTail { from } => {
                self.new_term(None);
                self.next = from;
                drop(self.entries.split_off(&from));
                format!("trim-tail {from}\n")
            }
            Action::Snapshot { id } => {
                self.mark = Some(id);
                self.hard_state.commit = self.hard_state.commit.max(id.index);
                format!("snapshot {}\n", id.index)
            }
            Action::TrimPrefix { to } => {
                self.first = to;
                self.entries = self.entries.split_off(&to);
                format!("trim-prefix {to}\n")
            }
        }
    }

    fn new_term(&mut self, vote: Option<u64>) {
        self.term += 1;
        (self.hard_state.term, self.hard_state.vote) = (self.term, vote);
    }

    /// The hard state to write. It keeps the log's term and vote if those are newer.
    pub(super) fn hard_state(&self, log: &Log) -> HardState {
        let stored = log.hard_state();
        if stored.term > self.hard_state.term {
            HardState { commit: self.hard_state.commit, ..stored }
        } else {
            self.hard_state
        }
    }

    pub(super) fn entry(&self, index: u64, term: u64) -> Entry {
        let mut random = mix(self.seed ^ mix(index ^ mix(term)));
        let len = match random % 16 {
            0 => 0,
            1 => 1300,
            other => 1 + (random >> 8) % (40 * other),
        };
        let mut payload = Vec::new();
        while (payload.len() as u64) < len {
            random = mix(random);
            payload.extend_from_slice(&random.to_le_bytes());
        }
        payload.truncate(usize::try_from(len).unwrap_or(0));
        Entry::new(index, term, payload)
    }

    pub(super) fn snapshot(&self, id: EntryId) -> Vec<u8> {
        let words = mix(self.seed ^ id.index) % 4096;
        (0..words).flat_map(|i| mix(id.index ^ mix(id.term ^ i)).to_le_bytes()).collect()
    }

    /// A pseudo-random number derived from the seed and the last step.
    pub(super) fn random(&self, salt: u8) -> u64 {
        self.random_at(self.step, salt)
    }

    fn random_at(&self, step: u64, salt: u8) -> u64 {
        mix(self.seed ^ mix(step ^ u64::from(salt) << 56))
    }
}

/// Maps each value to a pseudorandom one.
pub(super) fn mix(value: u64) -> u64 {
    Rng::new(value).next_u64()
}
