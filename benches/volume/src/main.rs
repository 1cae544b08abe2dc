//! Runs a command on a journaled file system whose device behaves like a network volume.
//!
//! The volume is a model. It shows what round trips, requests and bytes cost, but has none of the
//! variation of a real one.

mod model;
mod volume;

use std::{
    error::Error,
    ffi::OsString,
    num::{NonZeroU32, NonZeroU64},
    process::{Command, ExitCode},
    sync::Arc,
    time::Duration,
};

use clap::Parser;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::{
    model::Limits,
    volume::{FileSystem, Volume},
};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// Creates a file system on a modelled network volume, runs COMMAND, and removes the volume. It
/// needs root and Linux with FUSE. The defaults are about those of a cloud's general-purpose volume.
#[derive(Parser)]
#[command(args_override_self = true)]
struct Args {
    /// The number of volumes, each with its own limits.
    #[arg(long, default_value = "1")]
    volumes: NonZeroU32,
    /// The file system.
    #[arg(long, value_enum, default_value = "ext4")]
    fs: FileSystem,
    /// The time that is added to each read and write; requests overlap.
    #[arg(long, default_value = "600")]
    latency_us: NonZeroU64,
    /// Reads and writes per second, each of up to 256 KiB.
    #[arg(long, default_value = "3000")]
    iops: NonZeroU32,
    /// MiB per second, for reads and writes together.
    #[arg(long, default_value = "125")]
    mibs: NonZeroU32,
    /// The size; written blocks stay in memory.
    #[arg(long, default_value = "3")]
    gib: NonZeroU32,
    /// The command. Each argument `{}` is replaced by the directories of all volumes.
    #[arg(required = true, trailing_var_arg = true)]
    command: Vec<OsString>,
}

fn main() -> ExitCode {
    run(&Args::parse()).unwrap_or_else(|error| {
        eprintln!("modelled-volume: {error}");
        ExitCode::FAILURE
    })
}

fn run(args: &Args) -> Result<ExitCode> {
    // This process serves the device, so it must outlive the command and then unmount it. Ctrl-C
    // still reaches the command.
    for signal in [SIGHUP, SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::default())?;
    }
    let latency = Duration::from_micros(args.latency_us.get());
    let limits = Limits { latency, iops: args.iops.get(), mibs: args.mibs.get() };
    let len = usize::try_from(u64::from(args.gib.get()) << 30)?;
    let mount = |_| Volume::mount(args.fs, limits, len);
    let volumes = (0..args.volumes.get()).map(mount).collect::<Result<Vec<_>>>()?;
    let mut command = Command::new(&args.command[0]);
    for argument in &args.command[1..] {
        if argument == "{}" {
            command.args(volumes.iter().map(Volume::dir));
        } else {
            command.arg(argument);
        }
    }
    let status =
        command.status().map_err(|e| format!("cannot run {}: {e}", args.command[0].display()))?;
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    Ok(code.map_or(ExitCode::FAILURE, ExitCode::from))
}
