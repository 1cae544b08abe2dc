//! Plain `cargo bench`: append and fsync throughput beside the raw disk, on one screen.
//!
//! `cargo bench -- --help` lists the options.

use std::{
    env,
    io::{self, Write},
    path::{Path, PathBuf},
    process::ExitCode,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use hardlog::internal::printable;
use hardlog_benches::{
    detail,
    summary::{
        self,
        args::{self, Args, Command},
        disk::Disk,
    },
};
use signal_hook::{
    consts::{SIGINT, SIGTERM},
    flag,
};

/// The directories to measure by default. The first that is on a disk is chosen.
const DEFAULT_DIRS: [&str; 3] =
    [env!("CARGO_TARGET_TMPDIR"), env!("CARGO_MANIFEST_DIR"), "/var/tmp"];
const EXIT_INTERRUPTED: u8 = 130;

fn main() -> ExitCode {
    if let Some(code) = detail::child() {
        return code;
    }
    // Cargo runs a benchmark in its package's directory, but leaves the shell's `PWD` alone.
    let base = PathBuf::from(env::var_os("PWD").unwrap_or_default());
    let result = match args::parse() {
        Command::Detail(args) => return detail::main(*args, &base, default_dir()),
        Command::Summary(Args { dir, time, .. }) => {
            measure(&dir.map_or_else(|| default_dir().to_owned(), |dir| base.join(dir)), time)
        }
    };
    let Err(error) = result else { return ExitCode::SUCCESS };
    eprintln!("error: {}", printable(error.to_string()));
    if error.kind() == io::ErrorKind::Interrupted {
        return ExitCode::from(EXIT_INTERRUPTED);
    }
    ExitCode::FAILURE
}

fn default_dir() -> &'static Path {
    let dirs = DEFAULT_DIRS.map(Path::new);
    let is_on_disk = |dir: &&Path| Disk::of(dir).is_ok_and(|disk| !disk.is_memory());
    dirs.into_iter().find(is_on_disk).unwrap_or(dirs[0])
}

fn measure(dir: &Path, time: Duration) -> io::Result<()> {
    let disk = Disk::of(dir)?;
    disk.check_space()?;
    // The first signal lets the benchmark remove its files. A second one ends it at once.
    let interrupt = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        flag::register_conditional_default(signal, Arc::clone(&interrupt))?;
        flag::register(signal, Arc::clone(&interrupt))?;
    }
    let report = summary::run(disk, time, &interrupt)?;
    write!(io::stdout(), "\n{report}")
}
