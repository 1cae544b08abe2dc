//! Runs a workload once for each of its file system calls, and fails that call or stops there.

use std::{collections::BTreeMap, fmt::Debug};

use hardlog::fs::sim::{Effect, Fault, Model, Rng, SimFs, When};
use hardlog_effort::budget;

use crate::{Check, catch_panic};

/// The fault of one run. `E` says how a call fails.
#[derive(Clone, Copy, Debug)]
pub struct Injection<E> {
    /// The number of the first call that fails.
    pub call: u64,
    /// How it fails.
    pub effect: E,
    /// Whether later calls fail too.
    pub is_lasting: bool,
}

impl From<Injection<Effect>> for Fault {
    fn from(Injection { call, effect, is_lasting }: Injection<Effect>) -> Self {
        Self { when: When::Any(call), effect, lasting: is_lasting }
    }
}

/// Each of the `effects` at each of the `calls`, first once and then lasting.
pub fn injections<E: Copy>(
    calls: impl Iterator<Item = u64>,
    effects: &[E],
) -> impl Iterator<Item = Injection<E>> {
    let pairs = calls.flat_map(move |call| effects.iter().map(move |&effect| (call, effect)));
    pairs.flat_map(|(call, effect)| {
        [false, true].map(|is_lasting| Injection { call, effect, is_lasting })
    })
}

/// Calls `run` with each of the `injections`, on this thread, and returns the results.
///
/// # Errors
/// The number of runs that failed or panicked, and one run with each kind of failure. A search
/// without any run fails too.
pub fn fail<E: Copy + Debug, T>(
    injections: impl Iterator<Item = Injection<E>>,
    run: impl Fn(Injection<E>) -> Check<T>,
) -> Check<Vec<T>> {
    const SHOWN_MAX: usize = 20;
    let mut results = Vec::new();
    let mut failure_count = 0;
    let mut failures = BTreeMap::new();
    for injection in injections {
        match catch_panic(|| run(injection)) {
            Ok(result) => results.push(result),
            Err(why) => {
                failure_count += 1;
                let kind = why.replace(|c: char| c.is_ascii_digit(), "");
                failures.entry(kind).or_insert_with(|| format!("{injection:?}: {why}"));
            }
        }
    }
    let run_count = results.len() + failure_count;
    let failures = failures.into_values().take(SHOWN_MAX).collect::<Vec<_>>().join("\n");
    ensure!(failure_count == 0, "{failure_count} of {run_count} runs fail:\n{failures}");
    ensure!(run_count > 0, "no call can fail");
    Ok(results)
}

/// An operation that must survive a crash at any call that modifies the disk.
pub(crate) struct Operation<'a> {
    /// Returns a new copy of the disk on which it starts.
    pub(crate) disk: &'a dyn Fn() -> SimFs,
    pub(crate) run: &'a dyn Fn(&SimFs) -> Check,
    /// A quick run stops at only this many calls, which are evenly spaced and include the end.
    pub(crate) quick_cut_count: u64,
    /// The most power-cut states to check at each call.
    pub(crate) states_max: usize,
}

/// What [`Operation::interrupt`] has covered.
#[derive(Default)]
pub(crate) struct Interruptions {
    pub(crate) call_count: u64,
    pub(crate) cut_count: u64,
    pub(crate) state_count: u64,
}

impl Operation<'_> {
    /// Returns the disk after an uninterrupted run.
    pub(crate) fn finish(&self) -> Check<SimFs> {
        let fs = (self.disk)();
        (self.run)(&fs)?;
        Ok(fs)
    }

    /// Stops at each call, and passes `check` what SIGKILL or a power cut leaves, and whether the
    /// operation had reported success.
    pub(crate) fn interrupt(
        &self,
        mut check: impl FnMut(&SimFs, bool) -> Check,
    ) -> Check<Interruptions> {
        let first = (self.disk)().ops();
        let end = self.finish()?.ops();
        let mut counts = Interruptions { call_count: end - first, ..Interruptions::default() };
        let step = budget((end - first + 1).div_ceil(self.quick_cut_count), 1);
        for cut in (first..=end).filter(|cut| (end - cut).is_multiple_of(step)) {
            let fs = (self.disk)();
            fs.cut_at(cut);
            let result = (self.run)(&fs);
            let is_finished = cut == end;
            ensure!(result.is_ok() == is_finished, "call {cut} of {end}: unexpected {result:?}");
            counts.cut_count += 1;
            let crashed = fs.crash_images(Model::Strict, self.states_max, &mut Rng::new(cut));
            let images = std::iter::once(fs.kill_image()).chain(crashed.map(|image| image.fs));
            for (nth, image) in images.enumerate() {
                counts.state_count += 1;
                check(&image, is_finished)
                    .map_err(|why| format!("call {cut} of {end}, state {nth}: {why}"))?;
            }
        }
        Ok(counts)
    }
}
