//! The `hardlog-resolve` program, which applies an operator's decision about damaged regions.

use std::{
    ffi::OsString,
    io::{self, Write},
    path::Path,
    process::ExitCode,
};

use hardlog::{MasterKey, internal::printable};
use hardlog_raft_engine::{Config, Engine, Resolution};

const USAGE: &str = "\
usage: hardlog-resolve DIR [options]

Lets a damaged directory of hardlog-raft-engine open again, at the cost of data. Stop the node, and
try `wal-tool repair` first. No region is changed unless the options cover all damage. Without
options, it shows what each region would lose, and with them what it has lost.

  --discard 7,8      remove these regions if they are damaged; each must then join its peers as a
                     new member
  --accept-loss      keep the other regions that have lost synced writes or have damaged values;
                     they may lack entries and keys, and have deleted keys, other values and an
                     older vote, so keep only those without peers. A restored directory always
                     needs this option, because it may lack whole regions
  --key-file FILE    the master key of an encrypted log; needs the Cargo feature `encryption`

Exit status: 0 the directory opens, 1 it does not, 2 invalid arguments.
";

fn main() -> ExitCode {
    let Some(command) = parse(std::env::args_os().skip(1)) else {
        let _ = io::stderr().write_all(USAGE.as_bytes());
        return ExitCode::from(2);
    };
    let Err(error) = run(command) else { return ExitCode::SUCCESS };
    let _ = writeln!(io::stderr(), "{}", printable(error.to_string()));
    ExitCode::FAILURE
}

struct Command {
    dir: OsString,
    resolution: Resolution,
    key_file: Option<OsString>,
}

fn parse(mut args: impl Iterator<Item = OsString>) -> Option<Command> {
    let dir = args.next().filter(|dir| !dir.as_encoded_bytes().starts_with(b"-"))?;
    let mut command = Command { dir, resolution: Resolution::default(), key_file: None };
    while let Some(arg) = args.next() {
        match arg.to_str()? {
            "--discard" => {
                for id in args.next()?.to_str()?.split(',') {
                    command.resolution.discard.push(id.parse().ok()?);
                }
            }
            "--accept-loss" => command.resolution.accepts_loss = true,
            "--key-file" => command.key_file = Some(args.next()?),
            _ => return None,
        }
    }
    Some(command)
}

fn run(command: Command) -> Result<(), Box<dyn std::error::Error>> {
    let dir = command.dir.into_string().map_err(|dir| {
        format!("cannot open {}: the engine takes only paths in UTF-8; rename it", dir.display())
    })?;
    let config = Config { dir, ..Config::default() };
    let key_file = command.key_file.as_deref().map(Path::new);
    let options = config.to_options().keys(key_file.map(MasterKey::from_file).transpose()?);
    // The node's own configuration decides whether the directory becomes a compressed one.
    let options = options.compression(false);
    let announce = |loss: &str| _ = writeln!(io::stdout(), "{loss}");
    Engine::resolve_in_tool(config, options, &command.resolution, key_file, &announce)?;
    let _ = writeln!(io::stdout(), "The directory opens. Start the node.");
    Ok(())
}
