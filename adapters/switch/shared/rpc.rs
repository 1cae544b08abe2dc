//! Calls between openraft nodes, over standard input and output.
//!
//! Each line is `PEER JSON`, and `run.py` delivers it. The JSON is `[NUMBER, IS_REPLY, BODY]`.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::sync::oneshot;

const TIMEOUT: Duration = Duration::from_secs(2);

static CALL_COUNT: AtomicU64 = AtomicU64::new(0);
static PENDING: Mutex<BTreeMap<u64, oneshot::Sender<Value>>> = Mutex::new(BTreeMap::new());

pub async fn call<R: DeserializeOwned>(peer: u64, request: impl Serialize) -> io::Result<R> {
    // The process id keeps a reply to an earlier run from matching.
    let number = u64::from(std::process::id()) << 32 | CALL_COUNT.fetch_add(1, Ordering::Relaxed);
    let (sender, reply) = oneshot::channel();
    PENDING.lock().unwrap().insert(number, sender);
    println!("{peer} {}", json!([number, false, request]));
    let reply = tokio::time::timeout(TIMEOUT, reply).await?.map_err(io::Error::other)?;
    Ok(serde_json::from_value(reply)?)
}

/// Answers requests until the input ends. A request for which `handle` returns `None` has failed.
pub fn serve<Q, F>(handle: impl Fn(Q) -> F + Send + 'static)
where
    Q: DeserializeOwned,
    F: Future<Output = Option<Value>> + Send + 'static,
{
    tokio::task::spawn_blocking(move || {
        for line in io::stdin().lines().map_while(Result::ok) {
            let (peer, text) = line.split_once(' ').unwrap();
            let (number, is_reply, body): (u64, bool, Value) = serde_json::from_str(text).unwrap();
            if is_reply {
                let sender = PENDING.lock().unwrap().remove(&number);
                drop(sender.map(|sender| sender.send(body)));
                continue;
            }
            let peer = peer.to_owned();
            let reply = handle(serde_json::from_value(body).unwrap());
            tokio::spawn(async move {
                let reply = reply.await;
                println!("{peer} {}", json!([number, true, reply]));
            });
        }
        std::process::exit(0);
    });
}
