//! Tries a bad sector, then runs a control that must lose data, and then seeds for a given time.

use std::{
    error::Error,
    io::{self, Write},
    time::{Duration, Instant},
};

use hardlog_tests::combined::{
    Coverage, add_coverage, admission,
    volume::{self, DATA_LOST},
};

use crate::machine::Machine;

/// The control fails if this many seeds without syncs lose nothing.
const CONTROL_SEEDS: u64 = 10;

pub(crate) fn run(
    system: &str,
    seconds: &str,
    first_seed: &str,
    checks_admission: bool,
) -> Result<(), Box<dyn Error>> {
    let number = |text: &str| text.parse::<u64>().map_err(|_| crate::USAGE);
    let duration = Duration::from_secs(number(seconds)?);
    let first_seed = number(first_seed)?;
    // btrfs reads nothing smaller than a block.
    if system != "btrfs" {
        crate::bad_sector::run(system)?;
    }
    run_control(system)?;
    let started = Instant::now();
    let mut coverage = Coverage::new();
    for seed in first_seed.. {
        let result = volume::run(seed, &mut Machine::new(system)?);
        add_coverage(&mut coverage, result.map_err(|why| format!("{system}, seed {seed}: {why}"))?);
        if checks_admission {
            let result = admission::run(seed, &mut Machine::new(system)?);
            let failed = |why| format!("{system}, admission, seed {seed}: {why}");
            add_coverage(&mut coverage, result.map_err(failed)?);
        }
        *coverage.entry("seeds").or_default() += 1;
        if started.elapsed() >= duration {
            break;
        }
    }
    writeln!(io::stdout(), "{system}: only the control lost data; {coverage:?}")?;
    Ok(())
}

fn run_control(system: &str) -> Result<(), Box<dyn Error>> {
    for seed in 0..CONTROL_SEEDS {
        let mut machine = Machine::new(system)?;
        machine.omits_syncs = true;
        match volume::run(seed, &mut machine) {
            Ok(_) => {}
            Err(why) if why.starts_with(DATA_LOST) => return Ok(()),
            Err(why) => return Err(format!("{system}, control {seed}: {why}").into()),
        }
    }
    Err(format!("{system}: the power cuts lose nothing even without syncs").into())
}
