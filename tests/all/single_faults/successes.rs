//! Counts the results of operations that may be refused, so that no test passes on refusals alone.

use std::collections::BTreeMap;

/// The counts of each operation, by name.
#[derive(Debug, Default)]
pub(super) struct Successes(BTreeMap<&'static str, Counts>);

#[derive(Debug, Default)]
struct Counts {
    tried: usize,
    succeeded: usize,
}

impl Successes {
    pub(super) fn record(&mut self, operation: &'static str, has_succeeded: bool) {
        let counts = self.0.entry(operation).or_default();
        counts.tried += 1;
        counts.succeeded += usize::from(has_succeeded);
    }

    /// Checks that each operation succeeded at least half of the time.
    #[track_caller]
    pub(super) fn assert_usual(&self) {
        println!("{self:?}");
        assert!(!self.0.is_empty(), "nothing was tried");
        for (operation, Counts { tried, succeeded }) in &self.0 {
            assert!(2 * succeeded >= *tried, "{operation}: only {succeeded} of {tried} succeeded");
        }
    }
}
