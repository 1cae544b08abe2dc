//! The `hardlog-kv` program, which runs a node, a local cluster, a client or the demo.
//!
//! Exit codes: 0 for success, 1 for an error (or an error reply to `client`), and 2 for invalid
//! arguments.

mod args;
mod connector;
mod file_limit;
mod output;
mod own_address;
mod replace;
mod rescue;
mod restore;
mod serve;
mod settings;
mod stop;

use std::{
    io::{self, IsTerminal, Write},
    net::{SocketAddr, ToSocketAddrs},
    process::ExitCode,
    time::Duration,
};

use clap::Parser;
use hardlog::internal::{printable, shell_word};
use hardlog_kv::{
    client::Client,
    demo,
    local::{LocalCluster, NodeOptions},
    render,
    resp::Reply,
};

use crate::args::{Arguments, ClientArgs, ClusterArgs, Command, DemoArgs};

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Names this program in the commands that it prints.
fn program() -> String {
    hardlog::internal::invoked_as("hardlog-kv")
}

fn main() -> ExitCode {
    file_limit::raise();
    let arguments = Arguments::try_parse().unwrap_or_else(|error| {
        // The error quotes an argument, which a wildcard may have supplied.
        Arguments::try_parse_from(std::env::args_os().map(printable)).err().unwrap_or(error).exit()
    });
    let done = match arguments.command {
        Command::Serve(args) => serve::run(*args).map(|()| ExitCode::SUCCESS),
        Command::Cluster(args) => cluster(&args).map(|()| ExitCode::SUCCESS),
        Command::Client(args) => client(&args),
        Command::Demo(args) => demonstrate(&args).map(|()| ExitCode::SUCCESS),
        Command::Rescue(args) => rescue::run(&args).map(|()| ExitCode::SUCCESS),
        Command::Restore(args) => restore::run(&args).map(|()| ExitCode::SUCCESS),
    };
    done.unwrap_or_else(|error| {
        // A failure to write to standard error cannot be reported.
        let _ = writeln!(io::stderr(), "hardlog-kv: {}", printable_lines(with_causes(&*error)));
        ExitCode::FAILURE
    })
}

/// Formats an error and its sources, skipping any source that the text already includes.
fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(source) = cause {
        let message = source.to_string();
        if !text.contains(&message) {
            text.extend([": ", &message]);
        }
        cause = source.source();
    }
    text
}

/// Escapes what a terminal would obey, except for the ends of lines.
fn printable_lines(text: impl std::fmt::Display) -> String {
    text.to_string().split('\n').map(printable).collect::<Vec<_>>().join("\n")
}

/// Prints a line. A closed standard output is ignored, so that it does not abort the command.
fn print_line(line: impl std::fmt::Display) {
    let mut out = io::stdout().lock();
    let _ = writeln!(out, "{}", printable_lines(line)).and_then(|()| out.flush());
}

/// Prints a warning on standard error.
fn warn(text: impl std::fmt::Display) {
    // A failure to write to standard error cannot be reported.
    let _ = writeln!(io::stderr(), "hardlog-kv: warning: {}", printable_lines(text));
}

/// Returns the options for nodes that run as child processes.
fn node_options() -> io::Result<NodeOptions> {
    // The nodes warn too, but their output goes to files.
    if let (_, Some(warning)) = file_limit::clients_max(settings::CLIENTS_MAX, file_limit::RESERVED)
    {
        warn(warning);
    }
    Ok(NodeOptions { program: std::env::current_exe()?, arguments: Vec::new() })
}

/// Starts the nodes, prints their addresses and waits for Ctrl-C.
fn cluster(args: &ClusterArgs) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let _inside = runtime.enter();
    // Install the handlers before starting any node, so that an early signal leaves no orphans.
    let stop = stop::StopSignals::new()?;
    settings::values::directory(&args.dir).map_err(|why| format!("--dir: {why}"))?;
    let mut cluster = LocalCluster::open(&args.dir, args.nodes, node_options()?)?;
    cluster.moved().iter().for_each(print_line);
    let variables = cluster.inherit_access();
    cluster.start_all()?;
    announce(&cluster, args);
    if !variables.is_empty() {
        let names = variables.join(", ");
        print_line(format!("the nodes use {names}: give clients the matching options"));
    }
    runtime.block_on(async {
        let mut stopped = std::pin::pin!(stop.wait());
        let mut poll = tokio::time::interval(Duration::from_millis(200));
        loop {
            tokio::select! {
                () = &mut stopped => return Ok(()),
                _ = poll.tick() => report_ended(&mut cluster)?,
            }
            if cluster.running_count() == 0 {
                return Err(Failure::from("all nodes have exited"));
            }
        }
    })?;
    print_line("stopping");
    cluster.stop_all()?;
    Ok(())
}

fn announce(cluster: &LocalCluster, args: &ClusterArgs) {
    let mut list = Vec::new();
    for (id, member) in cluster.members().iter() {
        let address = member.client();
        let process = cluster.process_id(id).unwrap_or(0);
        print_line(format!("node {id}: {address}, process {process}"));
        list.push(address.to_string());
        if let Some(http) = cluster.http_address(id) {
            print_line(format!("  http://{http}/status, /metrics and /healthz"));
        }
        if id == 1 {
            print_line(format!("  redis-cli -c -p {}", member.client_port));
        }
    }
    let program = program();
    print_line(format!("  {program} client --connect {} SET greeting hello", list.join(",")));
    print_line(format!("data in {}; Ctrl-C stops the nodes", printable(&args.dir)));
}

/// Reports nodes that have exited and prints the command to restart each. Does not restart them.
fn report_ended(cluster: &mut LocalCluster) -> io::Result<()> {
    for (id, status) in cluster.take_ended()? {
        let mut words = vec![program()];
        words.extend(cluster.serve_arguments(id).iter().map(shell_word));
        let output = cluster.node_output(id);
        print_line(format!("node {id} exited ({status}); its output is in {}", printable(&output)));
        // Without the variables that it inherited, the node could start without its passwords.
        let variables = settings::environment::assignments(std::env::vars_os());
        if cfg!(unix) {
            words.splice(..0, variables);
        } else if !variables.is_empty() {
            print_line(format!("  first set these variables: {}", variables.join(" ")));
        }
        print_line(format!("  to restart it: {}", words.join(" ")));
    }
    Ok(())
}

/// Sends one command and prints the reply; an error reply is exit code 1.
fn client(args: &ClientArgs) -> Result<ExitCode, Failure> {
    let mut nodes: Vec<SocketAddr> = Vec::new();
    let mut unresolved = None;
    for host in args.connect.split(',').map(str::trim).filter(|host| !host.is_empty()) {
        match host.to_socket_addrs() {
            Ok(found) => nodes.extend(found),
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                return Err(format!("--connect {host}: expected HOST:PORT").into());
            }
            // The name of a node that is down may not resolve.
            Err(error) => unresolved = Some(format!("--connect {host}: {error}")),
        }
    }
    if nodes.is_empty() {
        return Err(unresolved
            .as_deref()
            .unwrap_or("--connect needs at least one HOST:PORT")
            .into());
    }
    let patience = Duration::from_secs_f64(args.patience.clamp(0.0, 3600.0));
    let client = Client::new(nodes, patience).with_connector(connector::load(args)?);
    let reply = client.with_deadline().call(&args.command)?;
    let mut out = io::stdout().lock();
    if out.is_terminal() {
        out.write_all(render::for_person(&reply).as_bytes())?;
    } else {
        out.write_all(&render::for_program(&reply))?;
    }
    out.flush()?;
    Ok(if matches!(reply, Reply::Error(_)) { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

fn demonstrate(args: &DemoArgs) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    Ok(demo::run(args.dir.as_deref(), node_options()?, &mut out)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{text}")]
    struct Chain {
        text: &'static str,
        source: Option<Box<Chain>>,
    }

    #[test]
    fn each_cause_of_an_error_is_printed_once() {
        let chain = |texts: [&'static str; 3]| {
            texts
                .into_iter()
                .rev()
                .fold(None, |source, text| Some(Box::new(Chain { text, source })))
        };
        let message = |texts| with_causes(&*chain(texts).unwrap());
        assert_eq!(message(["the log: no room", "no room", "no room"]), "the log: no room");
        assert_eq!(
            message(["cannot start", "the log", "no room"]),
            "cannot start: the log: no room"
        );
    }
}
