//! The commands that messages suggest. Every path in one is quoted here.

use std::{fmt, path::Path};

use hardlog::internal::shell_quote;

/// A command for the system's shell. It is displayed between backticks.
#[derive(Clone)]
pub(crate) struct Suggestion(String);

impl Suggestion {
    pub(crate) fn new(start: &'static str, dir: &Path) -> Self {
        Self(format!("{start} {}", shell_quote(dir)))
    }

    pub(crate) fn flag(self, name: &'static str) -> Self {
        Self(format!("{} {name}", self.0))
    }

    /// Adds an option if it has a value.
    pub(crate) fn option(self, name: &'static str, value: Option<impl AsRef<Path>>) -> Self {
        let Some(value) = value else { return self };
        Self(format!("{} {name} {}", self.0, shell_quote(value.as_ref())))
    }

    /// Adds the key of an encrypted log. Only a tool knows its `file`.
    pub(crate) fn key(self, is_encrypted: bool, file: Option<&Path>) -> Self {
        self.option("--key-file", is_encrypted.then(|| file.unwrap_or(Path::new("KEY-FILE"))))
    }

    /// Adds an option with a list of regions, unless that is empty.
    pub(crate) fn ids(self, name: &'static str, ids: impl Iterator<Item = u64>) -> Self {
        let list = ids.map(|id| id.to_string()).collect::<Vec<_>>().join(",");
        if list.is_empty() { self } else { Self(format!("{} {name} {list}", self.0)) }
    }
}

impl fmt::Display for Suggestion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}`", self.0)
    }
}
