//! The log under tokio: tasks await durability without blocking a runtime thread on the sync.
//!
//! ```sh
//! cargo run -p hardlog --example tokio -- DIR
//! ```

#![expect(clippy::print_stdout, reason = "an example shows what it does")]

use std::sync::{Arc, Mutex};

use hardlog::{Entry, Log, Options, Result, types::Index};

/// The log, shared by all tasks.
#[derive(Clone)]
struct Shared(Arc<Mutex<Log>>);

impl Shared {
    /// Appends a command; the future resolves once it is durable.
    async fn append(&self, command: String) -> Result<Index> {
        let (index, durable) = {
            let mut log = self.0.lock().expect("no task panicked");
            let index = log.next_log_index();
            let ticket = log.append(&[Entry::new(index, 1, command)])?;
            (index, log.syncer().wait_async(ticket))
        };
        durable.await?;
        Ok(index)
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let dir = std::env::args().nth(1).expect("usage: tokio DIR");
    // Opening blocks on I/O, so it runs on the blocking pool. `create_if_missing` is for demos
    // only. A real node calls `create` on its first start and `open` afterwards.
    let open = move || Log::open(&dir, Options::new().create_if_missing(true));
    let (log, report) = tokio::task::spawn_blocking(open).await.expect("opening did not panic")?;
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
    log.into_inner().expect("no task panicked").close()
}
