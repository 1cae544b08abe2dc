//! Runs a command on a journaled file system whose device behaves like a network volume.
//!
//! The volume is a model. It shows what round trips, requests and bytes cost, but has none of the
//! variation of a real one.

mod model;
mod volume;

use std::{
    error::Error,
    process::{Command, ExitCode},
    sync::Arc,
    time::Duration,
};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::{
    model::Limits,
    volume::{FileSystem, Volume},
};

const USAGE: &str = "\
usage: modelled-volume [OPTION]... COMMAND [ARGUMENT]...

Creates a file system on a modelled network volume, runs COMMAND, and removes the volume. Each
argument `{}` is replaced by the directories of all volumes. It needs root and Linux with FUSE.

  --volumes 1        the number of volumes, each with its own limits
  --fs ext4          the file system: ext4 or xfs
  --latency-us 600   the time that is added to each read and write; requests overlap
  --iops 3000        reads and writes per second, each of up to 256 KiB
  --mibs 125         MiB per second, for reads and writes together
  --gib 3            the size; written blocks stay in memory";

type Result<T> = std::result::Result<T, Box<dyn Error>>;

struct Settings<'a> {
    file_system: FileSystem,
    limits: Limits,
    len: usize,
    volume_count: u32,
    program: &'a str,
    arguments: &'a [String],
}

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let Some(settings) = parse(&words) else {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    };
    run(&settings).unwrap_or_else(|error| {
        eprintln!("modelled-volume: {error}");
        ExitCode::FAILURE
    })
}

/// Returns `None` if the arguments are invalid.
fn parse(mut words: &[String]) -> Option<Settings<'_>> {
    let mut file_system = FileSystem::Ext4;
    let mut limits = Limits::DEFAULT;
    let mut gib = 3;
    let mut volume_count = 1;
    while let [option, value, rest @ ..] = words
        && option.starts_with('-')
    {
        let positive = || value.parse::<u32>().ok().filter(|&number| number > 0);
        match option.as_str() {
            "--fs" => file_system = FileSystem::named(value)?,
            "--latency-us" => limits.latency = Duration::from_micros(positive()?.into()),
            "--iops" => limits.iops = positive()?,
            "--mibs" => limits.mibs = positive()?,
            "--volumes" => volume_count = positive()?,
            "--gib" => gib = positive()?,
            _ => return None,
        }
        words = rest;
    }
    let (program, arguments) = words.split_first().filter(|(first, _)| !first.starts_with('-'))?;
    let len = usize::try_from(u64::from(gib) << 30).ok()?;
    Some(Settings { file_system, limits, len, volume_count, program, arguments })
}

fn run(settings: &Settings<'_>) -> Result<ExitCode> {
    // This process serves the device, so it must outlive the command and then unmount it. Ctrl-C
    // still reaches the command.
    for signal in [SIGHUP, SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::default())?;
    }
    let mount = |_| Volume::mount(settings.file_system, settings.limits, settings.len);
    let volumes = (0..settings.volume_count).map(mount).collect::<Result<Vec<_>>>()?;
    let mut command = Command::new(settings.program);
    for argument in settings.arguments {
        if argument == "{}" {
            command.args(volumes.iter().map(Volume::dir));
        } else {
            command.arg(argument);
        }
    }
    let status = command.status().map_err(|e| format!("cannot run {}: {e}", settings.program))?;
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    Ok(code.map_or(ExitCode::FAILURE, ExitCode::from))
}
