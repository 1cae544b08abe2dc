//! Measures the codecs on a command of 1 MiB of random bytes in a `Vec<u8>`, and prints a Markdown
//! table. The codecs take turns, and each time is the median of the rounds.

use std::{hint::black_box, time::Instant};

use hardlog_benches::{data::Rng, stats::median, store::Result};
use hardlog_openraft::{
    Bincode, Codec, MessagePack,
    v0_10::{Codecs, LogStore},
};
use openraft::{entry::RaftEntry, testing::log_id, type_config::alias::EntryOf};

openraft::declare_raft_types!(pub C: D = Command, R = ());

const COMMAND_LEN: usize = 1 << 20;
const ROUND_COUNT: usize = 51;
const STEPS: [&str; 4] = ["`check`", "encode", "encode and verify, as in an append", "decode"];

#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct Command {
    value: Vec<u8>,
}

impl std::fmt::Display for Command {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes", self.value.len())
    }
}

/// The milliseconds of each of [`STEPS`].
type Round = [f64; STEPS.len()];

fn main() -> Result<()> {
    let command = Command { value: Rng::new(1).bytes(COMMAND_LEN).to_vec() };
    let entry = EntryOf::<C>::new_normal(log_id::<C>(1, 1, 1), command.clone());
    let mut message_pack = Vec::new();
    let mut bincode = Vec::new();
    for _ in 0..ROUND_COUNT {
        message_pack.push(measure::<MessagePack>(&command, &entry)?);
        bincode.push(measure::<Bincode>(&command, &entry)?);
    }
    println!("| | MessagePack | Bincode | ratio |\n|---|--:|--:|--:|");
    for (step, name) in STEPS.iter().enumerate() {
        let of = |rounds: &[Round]| median(rounds.iter().map(|round| round[step]).collect());
        let first = of(&message_pack);
        let second = of(&bincode);
        println!("| {name} | {first:.2} ms | {second:.2} ms | {:.2} |", first / second);
    }
    let first = MessagePack::encode(&command)?.len();
    let second = Bincode::encode(&command)?.len();
    println!("| bytes | {first} | {second} | {:.2} |", first as f64 / second as f64);
    Ok(())
}

fn measure<K: Codecs<C> + Codec<Command>>(command: &Command, entry: &EntryOf<C>) -> Result<Round> {
    let encoded = <K as Codec<EntryOf<C>>>::encode(entry)?;
    Ok([
        millis(|| Ok(LogStore::<C, K>::check(command)?))?,
        millis(|| <K as Codec<EntryOf<C>>>::encode(entry))?,
        millis(|| Ok(LogStore::<C, K>::encode(entry)?))?,
        millis(|| <K as Codec<EntryOf<C>>>::decode(&encoded))?,
    ])
}

fn millis<T>(step: impl FnOnce() -> Result<T>) -> Result<f64> {
    let started = Instant::now();
    black_box(step()?);
    Ok(started.elapsed().as_secs_f64() * 1000.0)
}
