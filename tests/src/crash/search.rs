//! Runs all short histories and then random longer ones in parallel, and shrinks a failing one.

use std::{
    collections::VecDeque,
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use hardlog::fs::sim::{Model, Rng};

use super::{
    explore::{Found, Opts, Outcome, Tally, explore},
    world::OPS,
};
use crate::lock;

/// The parameters of a search.
#[derive(Clone, Debug)]
pub struct Campaign {
    /// The number of states after which to stop. All short histories run regardless.
    pub states: u64,
    /// The seed of all random choices.
    pub seed: u64,
    /// All histories up to this length run first.
    pub depth: usize,
    /// The maximum length of the random histories.
    pub length: usize,
    /// The maximum number of power-cut states per call, and of states with a corrupt sector.
    pub limit_max: usize,
    /// The letters to use; see [`OPS`].
    pub letters: String,
    /// The options shared by all histories.
    pub base: Opts,
    /// Whether to check each short history in all three ways, or to alternate between them.
    pub thorough: bool,
    /// Whether to print progress.
    pub progress: bool,
}

/// The result of a search.
#[derive(Clone, Debug, Default)]
pub struct Result {
    /// The states checked.
    pub tally: Tally,
    /// Histories run.
    pub histories: u64,
    /// The shrunk failing history, its options, and the violation.
    pub found: Option<(String, Opts, Found)>,
}

impl Campaign {
    /// A search of `states` states with the default parameters.
    #[must_use]
    pub fn new(states: u64, seed: u64) -> Self {
        // A full disk has a separate test, because many other operations need free space.
        let letters = OPS.iter().map(|(letter, _)| letter).filter(|l| **l != 'D').collect();
        let base = Opts { seed, ..Opts::default() };
        Self {
            states,
            seed,
            depth: 2,
            length: 7,
            limit_max: usize::MAX,
            letters,
            base,
            thorough: false,
            progress: false,
        }
    }

    /// Runs until enough states have been checked or a history fails.
    #[must_use]
    pub fn run(&self) -> Result {
        let shared = Mutex::new(Shared {
            jobs: self.short_histories(),
            rng: Rng::new(self.seed),
            result: Result::default(),
            last_progress: Instant::now(),
        });
        let threads = thread::available_parallelism().map_or(1, usize::from);
        thread::scope(|scope| {
            for _ in 0..threads {
                scope.spawn(|| while self.step(&shared) {});
            }
        });
        let mut result = shared.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner);
        if let Some((history, opts, found)) = result.result.found.take() {
            result.result.found = Some(shorten(&history, opts, found));
        }
        result.result
    }

    /// Returns all histories up to `depth`, shortest first, each with its options.
    fn short_histories(&self) -> VecDeque<(String, Opts)> {
        let mut jobs = VecDeque::new();
        for depth in 0..=self.depth {
            for (n, history) in all_histories(&self.letters, depth).iter().enumerate() {
                // Longer histories are numerous, so each runs in only one of the three ways.
                let ways = [
                    Opts { corrupt_states: 10, limit: 12, ..self.base.clone() },
                    Opts { nested: true, limit: 12, ..self.base.clone() },
                    Opts { model: Model::Journal, ..self.base.clone() },
                ];
                let pick = ways.into_iter().enumerate();
                let all = depth < 2 || self.thorough;
                let pick = pick.filter(|(way, _)| all || n % 3 == *way);
                let replace_tail = |way| self.base.replace_tail || (way + n) % 2 == 1;
                jobs.extend(pick.map(|(way, opts)| {
                    (
                        history.clone(),
                        Opts { replace_tail: !self.thorough && replace_tail(way), ..opts },
                    )
                }));
            }
        }
        jobs
    }

    fn random(&self, rng: &mut Rng) -> (String, Opts) {
        let length = 3 + rng.below(self.length.saturating_sub(2).max(1));
        let history = random_history(&self.letters, length, rng);
        let seed = rng.next_u64();
        // The number is always drawn, so that the option does not change a seed's histories.
        let replace_tail = rng.below(2) == 1 || self.base.replace_tail;
        let base = Opts { check_every_op: true, seed, replace_tail, limit: 8, ..self.base.clone() };
        let opts = match rng.below(4) {
            0 => Opts { corrupt_states: 6, ..base },
            1 => Opts { nested: true, limit: 4, ..base },
            2 => Opts { model: Model::Journal, corrupt_states: 3, ..base },
            _ => Opts { limit: 16, ..base },
        };
        (history, opts)
    }

    /// Runs one history. Returns false when the search is over.
    fn step(&self, shared: &Mutex<Shared>) -> bool {
        let (history, opts) = {
            let mut shared = lock(shared);
            let enough = shared.jobs.is_empty() && shared.result.tally.states >= self.states;
            if enough || shared.result.found.is_some() {
                return false;
            }
            match shared.jobs.pop_front() {
                Some(job) => job,
                None => self.random(&mut shared.rng),
            }
        };
        let limit = opts.limit.min(self.limit_max);
        let opts = Opts { limit, corrupt_states: opts.corrupt_states.min(self.limit_max), ..opts };
        let Outcome { tally, found, used } = explore(&history, &opts);
        let mut shared = lock(shared);
        shared.result.tally.add(tally);
        shared.result.histories += u64::from(used);
        if let (Some(found), None) = (found, &shared.result.found) {
            shared.result.found = Some((history, opts, found));
        }
        if self.progress && shared.last_progress.elapsed() > Duration::from_secs(10) {
            shared.last_progress = Instant::now();
            let (histories, states) = (shared.result.histories, shared.result.tally.states);
            eprintln!("  {histories} histories, {states} states");
        }
        true
    }
}

/// Returns all histories of exactly `length` letters.
#[must_use]
pub fn all_histories(letters: &str, length: usize) -> Vec<String> {
    (0..length).fold(vec![String::new()], |histories, _| {
        let longer = histories
            .iter()
            .flat_map(|history| letters.chars().map(move |letter| format!("{history}{letter}")));
        longer.collect()
    })
}

/// Returns a random history of `length` letters.
#[must_use]
pub fn random_history(letters: &str, length: usize, rng: &mut Rng) -> String {
    let letters: Vec<char> = letters.chars().collect();
    (0..length).map(|_| letters[rng.below(letters.len())]).collect()
}

struct Shared {
    jobs: VecDeque<(String, Opts)>,
    rng: Rng,
    result: Result,
    last_progress: Instant,
}

/// Shrinks a failing history by removing operations for as long as it still fails.
#[must_use]
pub fn shorten(history: &str, opts: Opts, found: Found) -> (String, Opts, Found) {
    let opts = Opts { check_every_op: true, ..opts };
    let mut best = (history.to_owned(), found);
    let mut at = 0;
    while at < best.0.chars().count() {
        let less = best.0.chars().enumerate().filter(|(n, _)| *n != at).map(|(_, c)| c);
        let less: String = less.collect();
        match explore(&less, &opts).found {
            Some(found) => (best, at) = ((less, found), 0),
            None => at += 1,
        }
    }
    (best.0, opts, best.1)
}

/// Formats a counter-example with the command that reproduces it.
#[must_use]
pub fn format_failure((history, opts, found): &(String, Opts, Found)) -> String {
    let mut out = String::from("COUNTER-EXAMPLE\n");
    for letter in history.chars() {
        let what = OPS.iter().find(|(of, _)| *of == letter).map_or("", |(_, what)| *what);
        out.push_str(&format!("  {letter}  {what}\n"));
    }
    let model = if opts.model == Model::Journal { " --journal" } else { "" };
    let switches = [
        (opts.buffer, " --gather"),
        (opts.recycle, " --reuse"),
        (opts.replace_tail, " --carry"),
        (opts.groups, " --groups"),
    ];
    let engine: String =
        switches.iter().filter(|(is_on, _)| *is_on).map(|(_, flag)| *flag).collect();
    let block = opts.block.map(|(bytes, _)| format!(" --block {bytes}")).unwrap_or_default();
    let omit = opts.omit.map(|point| format!(" --without {point:?}")).unwrap_or_default();
    let nested = if opts.nested { " --nested" } else { "" };
    out.push_str(&format!(
        "  violation: {}\n  state: {}\n  rerun: cargo run --profile ci --bin campaign -- \
         --history '{history}' --mode {} --seed {} --limit {} --rot {}\
         {model}{nested}{omit}{engine}{block}\n",
        found.broken, found.state, opts.mode, opts.seed, opts.limit, opts.corrupt_states
    ));
    out
}

/// Formats the number of states for each verdict.
#[must_use]
pub fn table(result: &Result) -> String {
    let mut out = format!("{} states of {} histories\n", result.tally.states, result.histories);
    for (row, count) in &result.tally.rows {
        out.push_str(&format!("{count:>9}  {row}\n"));
    }
    out
}
