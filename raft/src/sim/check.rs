//! The result of checking a rule.

use std::fmt;

/// A violation of a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The rule's number in [`watch`](super::watch), or 0 for a panic.
    pub rule: u8,
    /// A description of the violation.
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "rule {}: {}", self.rule, self.what)
    }
}

/// The result of a check.
pub(super) type Check = Result<(), Violation>;

/// Returns a violation of `rule` as an error.
pub(super) fn violation<T>(rule: u8, what: impl Into<String>) -> Result<T, Violation> {
    Err(Violation { rule, what: what.into() })
}
