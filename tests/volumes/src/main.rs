//! Runs the model test `hardlog_tests::combined::volume` on ext4, XFS or btrfs, and tries a bad
//! sector below the first two. Needs Linux, root and `/dev/fuse`.
//!
//! ```text
//!   log ─▶ file system ─▶ loop device ─▶ FUSE ─▶ drive with a volatile cache (a child process)
//! ```

#[cfg(target_os = "linux")]
mod bad_sector;
#[cfg(target_os = "linux")]
mod drive;
#[cfg(target_os = "linux")]
mod machine;
#[cfg(target_os = "linux")]
mod search;

use std::process::ExitCode;

const USAGE: &str =
    "usage, as root on Linux: volumes ext4|xfs|btrfs SECONDS [FIRST_SEED [--admission]]";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let result: Result<(), Box<dyn std::error::Error>> = match args[..] {
        #[cfg(target_os = "linux")]
        ["drive", image] => drive::serve(image),
        #[cfg(target_os = "linux")]
        [system, seconds] => search::run(system, seconds, "0", false),
        #[cfg(target_os = "linux")]
        [system, seconds, seed] => search::run(system, seconds, seed, false),
        #[cfg(target_os = "linux")]
        [system, seconds, seed, "--admission"] => search::run(system, seconds, seed, true),
        _ => Err(USAGE.into()),
    };
    let Err(e) = result else { return ExitCode::SUCCESS };
    eprintln!("{e}");
    ExitCode::FAILURE
}
