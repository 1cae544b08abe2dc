//! Shared code for the tests in `all/` and `counted/` and for the search programs in `bin/`.
//!
//! A new search needs only its workload and its faults. These modules provide the rest:
//!
//! | Module | Provides |
//! |---|---|
//! | [`view`] | The model of one log |
//! | `history` | The recovery oracle: which of the model's states an open may show |
//! | `store` | An open directory, and each way of reading it back |
//! | [`each_call`] | The drivers that fail or interrupt each file system call in turn |

/// Returns a failure from the enclosing function unless the condition holds.
macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            return Err(format!($($message)+));
        }
    };
}

pub mod combined;
pub mod counting;
pub mod crash;
pub mod damage;
pub mod each_call;
pub mod evidence;
pub mod files;
pub mod groups;
mod history;
pub mod intercept;
pub mod interrupted_copies;
pub mod io_faults;
pub mod mode;
pub mod peer_repair;
pub mod repair;
pub mod round_trip;
mod store;
pub mod view;

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
};

pub(crate) use hardlog::internal::lock_unpoisoned as lock;
use hardlog_effort::files::{name, walk};

/// The result of a check. An error describes a violated guarantee.
pub type Check<T = ()> = Result<T, String>;

/// The repository's root directory.
#[must_use]
pub fn repository() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.parent().map(Path::to_path_buf).unwrap_or_default()
}

/// Runs `check`, and turns a panic into its error.
pub(crate) fn catch_panic<T>(check: impl FnOnce() -> Check<T>) -> Check<T> {
    catch_unwind(AssertUnwindSafe(check)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or(panic.downcast_ref::<&str>().copied());
        Err(format!("panicked: {}", text.unwrap_or_default()))
    })
}

/// The paths in the [`repository`], relative to it, except hidden ones and build output.
#[must_use]
pub fn repository_paths() -> Vec<PathBuf> {
    let is_source = |path: &Path| {
        let name = name(path);
        !name.starts_with('.') && !["target", "node_modules"].contains(&name)
    };
    let root = repository();
    let relative = |path: &PathBuf| path.strip_prefix(&root).expect("it is below").to_owned();
    walk(&root, is_source).iter().map(relative).collect()
}
