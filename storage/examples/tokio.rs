//! The log under tokio: no runtime thread ever waits for the disk.
//!
//! Even a write can block, during a rotation or on a frozen file system, so it runs on tokio's
//! blocking pool. Waiting for the sync needs no thread, and concurrent tasks share one.
//!
//! ```sh
//! cargo run -p hardlog --example tokio -- DIR --init   # later runs omit --init
//! ```

#![expect(clippy::print_stdout, reason = "an example shows what it does")]

use std::sync::{Arc, Mutex};

use hardlog::{Entry, Log, Options, Result, types::Index};
use tokio::task::spawn_blocking;

/// The log, shared by all tasks.
#[derive(Clone)]
struct Shared(Arc<Mutex<Log>>);

impl Shared {
    /// Appends a command; the future resolves once it is durable.
    async fn append(&self, command: String) -> Result<Index> {
        let log = Arc::clone(&self.0);
        let write = move || {
            let mut log = log.lock().expect("no task panicked");
            let index = log.next_log_index();
            let ticket = log.append(&[Entry::new(index, 1, command)])?;
            Ok::<_, hardlog::Error>((index, log.syncer().wait_async(ticket)))
        };
        let (index, durable) = spawn_blocking(write).await.expect("writing did not panic")?;
        durable.await?;
        Ok(index)
    }
}

#[tokio::main]
async fn main() {
    if let Err(error) = run().await {
        eprintln!("{error}");
        std::process::exit(1);
    }
}

async fn run() -> Result<()> {
    let dir = std::env::args().nth(1).expect("usage: tokio DIR [--init]");
    let open = move || {
        // Create the log only on a node's first start. A missing log must otherwise be an error.
        if std::env::args().any(|arg| arg == "--init") {
            Log::create(&dir, Options::new())?.close()?;
        }
        Log::open(&dir, Options::new())
    };
    let (log, report) = spawn_blocking(open).await.expect("opening did not panic")?;
    println!("{report}");

    let log = Shared(Arc::new(Mutex::new(log)));
    let tasks: Vec<_> = (1..=8)
        .map(|client| {
            let log = log.clone();
            tokio::spawn(async move { log.append(format!("from client {client}")).await })
        })
        .collect();
    for task in tasks {
        println!("durable: entry {}", task.await.expect("no task panicked")?);
    }
    let log = Arc::into_inner(log.0).expect("every task has ended");
    let log = log.into_inner().expect("no task panicked");
    spawn_blocking(move || log.close()).await.expect("closing did not panic")
}
