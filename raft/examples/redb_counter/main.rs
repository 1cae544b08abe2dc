//! One node of a replicated counter whose state is on disk, in redb. `counter.rs` has the state
//! machine.
//!
//! `cargo run -p hardlog-raft --example redb_counter -- ID DIR init|join|restart ADDRESS...`
//!
//! The addresses are those of nodes 1, 2 and so on. The node answers each line of its input:
//!
//! | Line | Effect |
//! |---|---|
//! | `open` | Opens a session, and prints its id |
//! | `add SESSION SERIAL` | Increments the counter once, however often the line is repeated |
//! | `get` | Prints the counter. Only the leader does, because the read is linearizable |
//! | `local` | Prints this node's counter, which may lag |
//! | `member ID ADDRESS` | Adds a node that was started with `join` |

mod counter;
#[cfg(test)]
#[cfg(unix)]
mod tests;

use std::{
    error::Error,
    io::{self, BufRead, Write},
    path::Path,
};

use hardlog_raft::{
    Handle, Node, NodeConfig,
    membership::{Change, Member},
    sessions::{Limits, Session, SessionError, Sessions},
};

use self::counter::Counter;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

fn main() {
    if let Err(error) = run() {
        eprintln!("{error}");
        std::process::exit(1);
    }
}

fn run() -> Result<()> {
    let args: Vec<_> = std::env::args().skip(1).collect();
    serve(config(&args)?, io::stdin().lock(), io::stdout())
}

fn config(args: &[String]) -> Result<NodeConfig> {
    let [id, dir, mode, addresses @ ..] = args else {
        return Err("usage: redb_counter ID DIR init|join|restart ADDRESS...".into());
    };
    std::fs::create_dir_all(dir)?;
    let peers = (1..).zip(addresses).map(|(id, address)| Ok((id, address.parse()?)));
    let peers = peers.collect::<Result<Vec<_>>>()?;
    let config = NodeConfig::new(id.parse()?, 42, peers, Path::new(dir).join("log"));
    match mode.as_str() {
        "init" => Ok(config.first_start(true)),
        "join" => Ok(config.first_start(true).joining()),
        "restart" => Ok(config),
        _ => Err(format!("unknown mode {mode}: use init, join or restart").into()),
    }
}

fn serve(config: NodeConfig, input: impl BufRead, mut output: impl Write) -> Result<()> {
    let counter = Counter::open(&config.dir.with_file_name("counter.redb"))?;
    let node = Node::builder(config).start(Sessions::new(counter.clone(), Limits::default()))?;
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    for line in input.lines() {
        match runtime.block_on(answer(&line?, &node.handle(), &counter)) {
            Ok(answer) => writeln!(output, "ok {answer}")?,
            Err(error) => writeln!(output, "error: {error}")?,
        }
        if let Some(error) = node.handle().status().error {
            return Err(error.into());
        }
    }
    Ok(node.shutdown()?)
}

async fn answer(line: &str, raft: &Handle, counter: &Counter) -> Result<String> {
    match line.split_whitespace().collect::<Vec<_>>()[..] {
        ["open"] => Ok(Session::open(raft).await?.id().to_string()),
        ["add", session, serial] => {
            let request = Session::resume(session.parse()?, serial.parse()?).command("add");
            match request.propose(raft).await {
                // This node has restarted since the first attempt, and `Counter` stores no replies.
                Err(SessionError::ReplyNotKept) => Ok("already added".to_owned()),
                reply => Ok(String::from_utf8(reply?.to_vec())?),
            }
        }
        ["get"] => {
            raft.read_async().await?;
            Ok(counter.get()?.to_string())
        }
        ["local"] => Ok(counter.get()?.to_string()),
        ["member", id, address] => {
            let member = Member::at(address.parse()?);
            let change = Change::AddLearner { id: id.parse()?, member, promote: true };
            Ok(raft.change_membership_async(change).await?.to_string())
        }
        _ => Err("unknown request: use open, add, get, local or member".into()),
    }
}
